"""Sends one request for each of many objects, a bounded number at a time.

Requests go out in *rounds*: the next round begins when all requests of the previous one have ended.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, TypeVar

Item = TypeVar("Item", bound=Hashable)

THROTTLED_PAUSE_S: Final = 0.1
"""Pause after a round in which the storage throttled a request. It doubles with each round without a success."""
THROTTLED_ROUNDS_MAX: Final = 4
"""Number of consecutive rounds without a success after which throttled requests are given up."""


class FanOut:
    """The threads for at most ``in_flight_max`` concurrent requests, which are started on demand. Thread-safe."""

    def __init__(self, in_flight_max: int) -> None:
        self._in_flight_max = in_flight_max
        self._threads = ThreadPoolExecutor(in_flight_max, thread_name_prefix="p2pkv-fan-out")

    def run(
        self,
        request: Callable[[Item], object],
        items: Iterable[Item],
        is_throttled: Callable[[OSError], bool] = lambda error: False,
    ) -> dict[Item, OSError]:
        """Call ``request`` for each item, and return the error of each item that has not succeeded. Blocking.

        Throttled requests are repeated in smaller rounds. Another error does not affect the other items, unless a
        whole round fails. The storage is then probably unusable, so the remaining items fail without a request.
        """
        waiting = deque(items)
        failures: dict[Item, OSError] = {}
        round_size = self._in_flight_max
        failed_rounds = 0
        while waiting:
            sent = [waiting.popleft() for _ in range(min(round_size, len(waiting)))]
            errors = self._run_round(request, sent)
            throttled = [item for item, error in errors.items() if is_throttled(error)]
            failures.update((item, error) for item, error in errors.items() if not is_throttled(error))
            waiting.extend(throttled)

            has_success = len(errors) < len(sent)
            failed_rounds = 0 if has_success else failed_rounds + 1
            if failed_rounds >= (THROTTLED_ROUNDS_MAX if throttled else 1):
                first_error = next(iter(errors.values()))
                return failures | dict.fromkeys(waiting, first_error)
            if throttled:
                round_size = max(1, round_size // 2)
                time.sleep(THROTTLED_PAUSE_S * 2**failed_rounds)
            else:
                round_size = min(2 * round_size, self._in_flight_max)
        return failures

    def select(
        self,
        request: Callable[[Item], bool],
        items: Sequence[Item],
        is_throttled: Callable[[OSError], bool] = lambda error: False,
    ) -> list[Item]:
        """Return the items for which ``request`` returns True, in their order. Raise the first error of :meth:`run`."""
        selected: set[Item] = set()

        def ask(item: Item) -> None:
            if request(item):
                selected.add(item)

        for error in self.run(ask, items, is_throttled).values():
            raise error
        return [item for item in items if item in selected]

    def _run_round(self, request: Callable[[Item], object], items: Sequence[Item]) -> dict[Item, OSError]:
        attempt = partial(_error_of, request)
        errors = [attempt(items[0])] if len(items) == 1 else self._threads.map(attempt, items)
        return {item: error for item, error in zip(items, errors, strict=True) if error is not None}

    def close(self) -> None:
        """Let the threads exit, without waiting for them."""
        self._threads.shutdown(wait=False)


def _error_of(request: Callable[[Item], object], item: Item) -> OSError | None:
    try:
        request(item)
    except OSError as error:
        return error
    return None
