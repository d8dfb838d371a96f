"""Threads for calls that can hang on a file system.

Each user has its own, so that a hung mount blocks neither the event loop, nor its default executor, nor other mounts.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

log = logging.getLogger(__name__)

SLOW_S: Final = 0.5
"""Maximum time in seconds that a caller waits for a write."""
HUNG_S: Final = 5.0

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


class FileWriter:
    """Writes a file on its own thread whenever its content has changed. Used on the event loop.

    Args:
        prepare: returns the blocking function that writes the current content.
    """

    def __init__(self, path: Path, prepare: Callable[[], Callable[[], None]]) -> None:
        self._path = path
        self._prepare = prepare
        self._thread = ThreadPoolExecutor(1, "p2pkv-writer")
        self._next: asyncio.Future[None] | None = None  # the end of the write that has yet to start
        self._running: asyncio.Future[None] | None = None
        self._began_at = 0.0
        self.error = ""

    @property
    def problem(self) -> str:
        """Why the file is not up to date, if it fails or hangs."""
        hangs = self._running is not None and time.monotonic() - self._began_at > HUNG_S
        return f"a write to {self._path} has not finished within {HUNG_S:g} s" if hangs else self.error

    def on_changed(self) -> None:
        """Write the file now, or after the write in flight."""
        self._next = self._next or asyncio.get_running_loop().create_future()
        if self._running is None:
            self._running, self._next, self._began_at = self._next, None, time.monotonic()
            asyncio.get_running_loop().run_in_executor(self._thread, self._prepare()).add_done_callback(
                self._on_written
            )

    def tick(self) -> None:
        """Retry a failed write."""
        if self.error:
            self.on_changed()

    async def flush(self, extra_s: float = 0.0) -> bool:
        """Return whether all changes so far are written before the write in flight has taken ``SLOW_S + extra_s``."""
        if (last := self._next or self._running) is not None:
            await asyncio.wait([last], timeout=max(0.0, self._began_at + SLOW_S + extra_s - time.monotonic()))
        return (last is None or last.done()) and not self.error

    def _on_written(self, write: asyncio.Future[None]) -> None:
        error = None if write.cancelled() else write.exception()
        before, self.error = self.error, f"cannot write {self._path}: {error}" if error else ""
        if self.error and not before:
            log.warning("%s", self.error)
        assert self._running is not None
        self._running.set_result(None)
        self._running = None
        if self._next is not None:
            self.on_changed()
