"""Tracking of background asyncio tasks, so that their owner can cancel them on shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine


class Tasks:
    """A set of running asyncio tasks that can be cancelled together. Use only on the event loop's thread."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[object, object, None], name: str) -> asyncio.Task[None]:
        """Run a coroutine as a task, and keep a reference to it until it finishes."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def stop(self) -> None:
        """Cancel all running tasks and wait for them to finish."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def __len__(self) -> int:
        return len(self._running)
