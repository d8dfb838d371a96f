"""Runs a worker's KV loads on background threads, in the order of their requests' priorities."""

from __future__ import annotations

import heapq
import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Final

LOADS: Final = 4
"""Maximum number of concurrent KV loads of one priority. A single load can saturate a network link. Running several
hides latency, and keeps a load from a slow source from blocking the others.
"""
THREADS: Final = 2 * LOADS
"""Maximum number of concurrent KV loads. A load cannot be interrupted, so a more urgent one needs a spare thread."""


class LoadQueue:
    """A thread-safe priority queue of loads. It is bounded by the engine's pages, because every load holds some.

    Args:
        threads: an executor with :data:`THREADS` threads. The queue shuts it down.
    """

    def __init__(self, threads: Executor) -> None:
        self._threads = threads
        self._lock = threading.Lock()
        self._arrivals = itertools.count()
        self._waiting: list[tuple[int, int, Callable[[], bool], Future[bool]]] = []
        self._running: list[int] = []  # priorities

    def submit(self, priority: int, load: Callable[[], bool]) -> Future[bool]:
        """Queue a load. As in vLLM, a lower ``priority`` is more urgent."""
        result: Future[bool] = Future()
        with self._lock:
            heapq.heappush(self._waiting, (priority, next(self._arrivals), load, result))
            self._start_next()
        return result

    def close(self) -> None:
        """Discard the queued loads, and wait for the running ones."""
        with self._lock:
            self._waiting.clear()
        self._threads.shutdown()

    def _start_next(self) -> None:
        while self._waiting and len(self._running) < THREADS:
            if sum(each <= self._waiting[0][0] for each in self._running) >= LOADS:
                return
            priority, _, load, result = heapq.heappop(self._waiting)
            self._running.append(priority)
            self._threads.submit(self._run, priority, load, result)

    def _run(self, priority: int, load: Callable[[], bool], result: Future[bool]) -> None:
        try:
            result.set_result(load())
        except Exception as error:  # the caller gets it from the future
            result.set_exception(error)
        with self._lock:
            self._running.remove(priority)
            self._start_next()
