"""The arena slot of a block that several requests may be reading at once.

A request cannot be interrupted, so one that has lost may receive its bytes long after the slot was verified or reused.
Backends therefore write only inside :func:`writable`, which refuses them once another request has claimed the slot.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from p2pkv import _native


class Superseded(Exception):
    """Raised in a request whose destination another request has claimed."""


class _Gate:
    """The state that all slices of a destination share."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.writers = 0
        self.is_closed = False


class Destination:
    """Memory that requests may write to until one of them claims it. Thread-safe."""

    def __init__(self, memory: memoryview, gate: _Gate | None = None) -> None:
        self._memory = memory
        self._gate = gate or _Gate()

    def __len__(self) -> int:
        return len(self._memory)

    def __getitem__(self, part: slice) -> Destination:
        return Destination(self._memory[part], self._gate)

    @property
    def is_claimed(self) -> bool:
        return self._gate.is_closed

    @property
    def is_being_written(self) -> bool:
        return self._gate.writers > 0

    def claim(self) -> memoryview:
        """Refuse further writes, wait for those that have begun, and return the memory.

        Raises:
            Superseded: another request was first.
        """
        gate = self._gate
        with gate.changed:
            if gate.is_closed:
                raise Superseded
            gate.is_closed = True
            # If a write hangs in a file system, the pull ends at its deadline and quarantines the slot.
            while gate.writers:
                gate.changed.wait()
        return self._memory


ReadBuffer = memoryview | Destination


@contextmanager
def writable(buffer: ReadBuffer) -> Iterator[memoryview]:
    """Yield a buffer's memory for one write, or raise :class:`Superseded`."""
    if not isinstance(buffer, Destination):
        yield buffer
        return
    gate = buffer._gate
    with gate.changed:
        if gate.is_closed:
            raise Superseded
        gate.writers += 1
    try:
        yield buffer._memory
    finally:
        with gate.changed:
            gate.writers -= 1
            gate.changed.notify()


def scatter(content: memoryview, *buffers: ReadBuffer) -> None:
    """Copy consecutive parts of ``content`` into the buffers, without holding the GIL."""
    start = 0
    for buffer in filter(None, buffers):
        with writable(buffer) as memory:
            if not _native.copy(memory, content[start : start + len(memory)]):
                raise OSError("a memory fault interrupted the copy of a block")
        start += len(buffer)
