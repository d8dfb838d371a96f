"""Loads the KV cache groups of one request concurrently.

Each group needs its own round trips to the agent, a peer or a disk. In turn, they would take longer than the bytes of a
model with many small groups.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Final

from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.direct import LateRead

GROUP_THREADS: Final = 4
"""Number of threads that all loads of a worker share. With the caller's thread, they cover DeepSeek-V4's five groups.
"""

GroupLoad = Callable[[threading.Event], bool]
"""Loads one group and returns whether it succeeded. It should give up once the event is set."""


class GroupLoads:
    """The threads that load groups beside their callers. This class is thread-safe.

    A caller loads the groups for which no thread is free, so one request never waits for another.
    """

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(GROUP_THREADS, thread_name_prefix="p2pkv-load-group")
        self._free_threads = threading.Semaphore(GROUP_THREADS)

    def run(self, loads: Sequence[GroupLoad]) -> bool:
        """Run the loads of a request's groups, and return whether all succeeded. A failure ends the other loads.

        This returns or raises only when all started loads have ended, because they write to the request's pages.

        Raises:
            LateRead: one or more reads timed out and may still write to the pages.
        """
        failed = threading.Event()
        started: list[Future[None]] = []
        for number, load in enumerate(loads, start=1):
            if failed.is_set():
                break
            is_last = number == len(loads)
            on_thread = None if is_last else self._submit(load, failed)
            started.append(on_thread or _run(load, failed, Future()))
        wait(started)
        outcomes = [future.exception() for future in started]
        errors = [error for error in outcomes if error is not None]
        late_reads = [ended for error in errors if isinstance(error, LateRead) for ended in error.ended]
        unexpected = [error for error in errors if not isinstance(error, LateRead)]
        if late_reads:
            for error in unexpected:
                log.error("p2pkv: loading a KV cache group failed", exc_info=error)
            raise LateRead(*late_reads)
        if unexpected:
            raise unexpected[0]
        return not failed.is_set()

    def close(self) -> None:
        """Wait for the threads' loads, and end the threads. Callers then load all groups themselves. Idempotent."""
        self._threads.shutdown()

    def _submit(self, load: GroupLoad, failed: threading.Event) -> Future[None] | None:
        """Start a load on a free thread, in the caller's trace. Return None if there is no such thread."""
        if not self._free_threads.acquire(blocking=False):
            return None
        result: Future[None] = Future()
        result.add_done_callback(lambda _: self._free_threads.release())
        try:
            self._threads.submit(contextvars.copy_context().run, _run, load, failed, result)
        except RuntimeError:
            # The executor is closed, or cannot start a thread. In the latter case, it has still queued the load.
            if result.cancel():
                return None
        return result


def _run(load: GroupLoad, failed: threading.Event, result: Future[None]) -> Future[None]:
    if not result.set_running_or_notify_cancel():
        return result
    try:
        if not load(failed):
            failed.set()
    except Exception as error:  # raised again once the other groups have ended
        failed.set()
        result.set_exception(error)
    else:
        result.set_result(None)
    return result
