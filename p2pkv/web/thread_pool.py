"""A bounded, first-in-first-out thread pool that keeps slow request handling off the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from p2pkv.errors import Busy

WAIT_S: Final = 10.0
"""Maximum time in seconds that an HTTP request waits for a concurrency slot before it is rejected.

Routers that query this server use much shorter timeouts, so they have already given up on a request that waits this
long.
"""

_T = TypeVar("_T")


class ClientDisconnected(Exception):
    """Raised when the client disconnected before its request was processed."""


async def never_disconnected() -> bool:
    """Return False. This is the default disconnect check, for callers that cannot disconnect."""
    return False


async def acquire_slot(slots: asyncio.Semaphore) -> None:
    """Acquire a concurrency-limiting semaphore, with a timeout. The caller must release the semaphore.

    Raises:
        Busy: the semaphore could not be acquired within ``WAIT_S`` seconds.
    """
    try:
        async with asyncio.timeout(WAIT_S):
            await slots.acquire()
    except TimeoutError:
        raise busy() from None


def busy() -> Busy:
    """Return the error for a request that is rejected because the server is overloaded."""
    return Busy("too many concurrent requests", hint="Retry later, or query another agent.")


class ThreadPool:
    """A thread pool in which tasks wait on the event loop until a thread is free.

    Args:
        threads: the maximum number of threads. They are started on demand.
    """

    def __init__(self, threads: int) -> None:
        self._slots = asyncio.Semaphore(threads)
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="p2pkv-http", initializer=_use_batch_scheduling)

    async def run(
        self, work: Callable[[], _T], is_disconnected: Callable[[], Awaitable[bool]] = never_disconnected
    ) -> _T:
        """Run ``work`` in a pool thread as soon as a thread is free, and return its result.

        Args:
            is_disconnected: async callback that returns True if the HTTP client has disconnected. It is called just
                before the work starts.

        Raises:
            ClientDisconnected: the client has disconnected, so the work was skipped.
            Busy: no thread became free in time.
        """
        await acquire_slot(self._slots)
        try:
            if await is_disconnected():
                raise ClientDisconnected
            return await asyncio.get_running_loop().run_in_executor(self._pool, work)
        finally:
            self._slots.release()


def _use_batch_scheduling() -> None:
    """Set the SCHED_BATCH scheduling policy on the calling thread.

    Under the default policy, a pool thread that wakes up while all CPUs are busy preempts the event loop thread for 1
    ms.
    """
    with contextlib.suppress(OSError):  # a sandbox may forbid it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def threads_for_hashing() -> int:
    """Return the number of hashing threads: one per eight CPUs, from 1 to 8, to leave CPUs for the engines."""
    return max(1, min(8, len(os.sched_getaffinity(0)) // 8))
