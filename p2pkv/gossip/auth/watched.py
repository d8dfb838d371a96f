"""Keeps keys, tokens and certificates current while their files change, without file access on the event loop."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

from p2pkv.errors import ConfigError
from p2pkv.file_threads import FileThreads
from p2pkv.gossip.tasks import Tasks

log = logging.getLogger(__name__)

HUNG_S: Final = 2.0
"""Time in seconds after which a file system that has not responded is reported, and no request waits for it."""

_T = TypeVar("_T")


class Watched(Generic[_T]):
    """A value that is loaded from files: first by the constructor, which blocks, and then in a thread of its own.

    Args:
        what: the value's name in messages.
        load: reads the files, or raises ConfigError.
        on_change: callback on the event loop, with the previous and the new value.
        if_invalid: the value while the files are unreadable or invalid. If None, the last valid one stays.

    Attributes:
        value: the current value. It does not change while the file system hangs.
        problem: why the files cannot be reloaded, or "".
    """

    def __init__(
        self,
        what: str,
        paths: Sequence[str | Path],
        load: Callable[[], _T],
        on_change: Callable[[_T, _T], None] = lambda old, new: None,
        if_invalid: _T | None = None,
    ) -> None:
        self._what = what
        self._paths = paths
        self._load = load
        self._on_change = on_change
        self._if_invalid = if_invalid
        self._stamps = list(map(_stamp_of, paths))
        self.value = load()
        self.problem = ""
        self._thread = FileThreads("reload")
        self._checks = Tasks()
        self._hung_at = 0.0

    def poll(self) -> None:
        """Start a check of the files, unless one is running."""
        if not self._checks:
            self._hung_at = time.monotonic() + HUNG_S
            self._checks.start(self._check(), "p2pkv-reload")

    async def refresh(self) -> None:
        """Wait until :attr:`value` reflects all earlier changes to the files, unless their file system hangs."""
        for _ in range(1 + len(self._checks)):  # a running check may have missed a change
            self.poll()
            await self._checks.wait(max(0.0, self._hung_at - time.monotonic()))

    async def stop(self) -> None:
        """Stop checking the files."""
        await self._checks.stop()
        self._thread.close()

    async def _check(self) -> None:
        cause = f"the file system of {', '.join(map(str, self._paths))} does not respond"
        overdue = asyncio.get_running_loop().call_later(HUNG_S, self._report, "the current ones stay in use", cause)
        try:
            value = await self._thread.run(self._load_if_changed)
        except ConfigError as error:
            if self._if_invalid is not None:
                self.value = self._if_invalid
            self._report("the current ones stay in use" if self._if_invalid is None else "all are rejected", str(error))
            return
        finally:
            overdue.cancel()
        if self.problem:
            log.info("%s can be reloaded again", self._what)
        old, self.value, self.problem = self.value, value, ""
        if value != old:
            self._on_change(old, value)

    def _load_if_changed(self) -> _T:
        if (stamps := list(map(_stamp_of, self._paths))) == self._stamps:
            return self.value
        self._stamps = []  # so that a failure is retried: an I/O error can end without a change to the file
        value = self._load()
        self._stamps = stamps
        return value

    def _report(self, consequence: str, cause: str) -> None:
        if (problem := f"cannot reload {self._what}, so {consequence}: {cause}") != self.problem:
            self.problem = problem
            log.error("%s", problem)


class WatchedFiles:
    """All watched values of an agent or a router."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._all: list[Watched[Any]] = []

    def add(self, watched: Watched[Any]) -> None:
        """Check a value's files at every tick."""
        self._all.append(watched)

    def tick(self) -> None:
        """Start checking all files, and count those that fail. Called about once a second."""
        for each in self._all:
            each.poll()
            if each.problem:
                self._counters["file_reload_failures"] += 1

    def problems(self) -> list[str]:
        """Return a sentence for each value that cannot be reloaded."""
        return [each.problem for each in self._all if each.problem]

    async def stop(self) -> None:
        """Stop checking the files."""
        for each in self._all:
            await each.stop()


def _stamp_of(path: str | Path) -> tuple[int, ...]:
    """Return a file's device, inode, mtime and size for detecting changes, or () if the file is inaccessible."""
    try:
        found = os.stat(path)
    except OSError:
        return ()
    return found.st_dev, found.st_ino, found.st_mtime_ns, found.st_size
