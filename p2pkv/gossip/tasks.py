"""Tracking of background asyncio tasks, so that their owner can limit them and cancel them on shutdown."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine

from p2pkv.errors import Busy

log = logging.getLogger(__name__)


class Tasks:
    """A set of running asyncio tasks that can be cancelled together. Use only on the event loop's thread.

    An exception that ends a task is logged with the task's name.

    Args:
        limit: the maximum number of running tasks, or None if the owner bounds them in another way.
    """

    def __init__(self, limit: int | None = None) -> None:
        self._limit = limit
        self._running: set[asyncio.Task[None]] = set()

    @property
    def full(self) -> bool:
        """Whether the limit is reached, so that :meth:`start` would raise Busy."""
        return self._limit is not None and len(self._running) >= self._limit

    def start(self, work: Coroutine[object, None, None], name: str) -> asyncio.Task[None]:
        """Run a coroutine as a task, and keep a reference to it until it finishes.

        Raises:
            Busy: the limit is reached. The coroutine is closed.
        """
        if self.full:
            work.close()
            raise Busy("too many background tasks are running", task=name, limit=self._limit)
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def wait(self, timeout_s: float) -> None:
        """Wait until the running tasks have finished, or until the timeout. Cancel none of them."""
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancel all running tasks and wait for them to finish."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def __len__(self) -> int:
        return len(self._running)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        log_failure(task)


def log_failure(task: asyncio.Task[object]) -> None:
    """Log the exception that has ended a task, if any."""
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("the background task %s failed", task.get_name(), exc_info=error)
