"""Runs coroutines in virtual time: the event loop's clock starts at 0, and jumps to each timer without waiting."""

from __future__ import annotations

import asyncio
import math
import selectors
from collections.abc import Coroutine
from typing import TypeVar

T = TypeVar("T")


class _JumpingSelector(selectors.SelectSelector):
    """A selector that reports no I/O, and advances a clock by the time that it was asked to wait."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Advance the clock past the next timer. Raise RuntimeError if there is none."""
        if timeout is None:
            raise RuntimeError("the simulation is deadlocked: every task waits, and no timer is pending")
        # The loop runs only timers that are strictly in the past if the time is too large for its clock resolution.
        self.now = math.nextafter(self.now + timeout, math.inf)
        return []


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _JumpingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        """Return the virtual time in seconds."""
        return self._clock.now


def run(main: Coroutine[None, None, T]) -> T:
    """Run a coroutine to its end, and return its result. It must use neither sockets nor threads."""
    with asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner:
        return runner.run(main)
