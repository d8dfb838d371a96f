"""Threads for calls that can hang on a file system.

Each user has its own, so that a hung mount blocks neither the event loop, nor its default executor, nor other mounts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class FileThreads:
    """Up to ``count`` threads, started on demand. Further calls wait on the event loop, where they can be cancelled."""

    def __init__(self, name: str, count: int = 1) -> None:
        self._pool = ThreadPoolExecutor(count, f"p2pkv-{name}")
        self._free = asyncio.Semaphore(count)

    async def run(self, work: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Return the result of a blocking call. A call that has started continues if the caller is cancelled."""
        await self._free.acquire()
        try:
            call = asyncio.get_running_loop().run_in_executor(self._pool, partial(work, *args, **kwargs))
        except RuntimeError:  # closed, or the process cannot start another thread
            self._free.release()
            raise
        call.add_done_callback(self._on_done)
        return await asyncio.shield(call)

    def _on_done(self, call: asyncio.Future[_T]) -> None:
        self._free.release()
        call.exception()  # a cancelled caller does not retrieve it

    def close(self) -> None:
        """Let the threads exit, without waiting for them."""
        self._pool.shutdown(wait=False)
