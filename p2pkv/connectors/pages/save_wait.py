"""An engine's wait for the agent's saves, before its pages are lost. A hung or absent agent ends the wait."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Final

from p2pkv.client.connection import Connection
from p2pkv.errors import Busy, P2PKVError
from p2pkv.wire.engine import Ok
from p2pkv.wire.pages import FinishSaves

STOP_S: Final = 60.0
"""Maximum time in seconds that a stopping engine waits for saves. Its ``--shutdown-timeout`` usually ends sooner."""
HUNG_S: Final = 3.0
"""The time in seconds after which a wait ends if the agent does not answer probes."""
CHECK_INTERVAL_S: Final = 0.005


class SaveWait:
    """Consecutive waits on one connection, which share a deadline.

    Args:
        is_pointless: callback that returns whether the pages can no longer be saved.
    """

    def __init__(
        self, connection: Connection, timeout_s: float, is_pointless: Callable[[], bool] = lambda: False
    ) -> None:
        self._connection = connection
        self._is_pointless = is_pointless
        self._started_at = time.monotonic()
        self._deadline = self._started_at + timeout_s

    @property
    def waited_s(self) -> float:
        """The time since the first wait began."""
        return time.monotonic() - self._started_at

    def until(self, is_done: Callable[[], object]) -> bool:
        """Wait for a condition that depends on the agent, and return whether it has come true."""
        connection = self._connection
        while not is_done():
            has_lost_agent = connection.broken is not None or connection.silent_s() > HUNG_S
            if has_lost_agent or self._is_pointless() or time.monotonic() >= self._deadline:
                return False
            connection.probe(self._started_at)
            time.sleep(CHECK_INTERVAL_S)
            connection.pump()
        return True

    def until_finished(self) -> bool:
        """Send FINISH_SAVES, and return whether the agent has confirmed it."""
        responses: list[object] = []

        def try_to_send() -> bool:
            try:
                self._connection.submit(FinishSaves(), responses.append)
            except Busy:  # reports or loads have filled the connection
                return False
            return True

        with contextlib.suppress(P2PKVError):
            return self.until(try_to_send) and self.until(lambda: responses) and isinstance(responses[0], Ok)
        return False
