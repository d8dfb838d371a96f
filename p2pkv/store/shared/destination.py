"""The arena slot of a block that several requests may be reading at once.

A request cannot be interrupted, so one that has lost may receive its bytes long after the slot was verified or reused.
Backends therefore write only inside :func:`writable`, which refuses them once another request has claimed the slot.
"""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, nullcontext

from p2pkv import _native


class Superseded(Exception):
    """Raised in a request whose destination another request has claimed."""


class _Gate:
    """The state that all slices of a destination share."""

    def __init__(self) -> None:
        self.writing = threading.Lock()
        self.is_closed = False
        self.is_arriving = False


class Destination:
    """Memory that requests may write to until one of them claims it. Thread-safe."""

    def __init__(self, memory: memoryview, gate: _Gate | None = None) -> None:
        self._memory = memory
        self._gate = gate or _Gate()

    def __len__(self) -> int:
        return len(self._memory)

    def __getitem__(self, part: slice) -> Destination:
        return Destination(self._memory[part], self._gate)

    def __enter__(self) -> memoryview:
        # If a write hangs in a file system, the pull ends at its deadline and quarantines the slot.
        self._gate.writing.acquire()
        if self._gate.is_closed:
            self._gate.writing.release()
            raise Superseded
        return self._memory

    def __exit__(self, *_: object) -> None:
        self._gate.writing.release()

    @property
    def is_claimed(self) -> bool:
        return self._gate.is_closed

    @property
    def is_being_written(self) -> bool:
        return self._gate.writing.locked()

    @property
    def is_arriving(self) -> bool:
        return self._gate.is_arriving

    def on_response(self) -> None:
        """Record that the storage has begun to send the block. Only for requests that time out by themselves."""
        self._gate.is_arriving = True

    def claim(self) -> memoryview:
        """Wait for a write that has begun, refuse further ones, and return the memory.

        Raises:
            Superseded: another request was first.
        """
        with self as memory:
            self._gate.is_closed = True
        return memory


ReadBuffer = memoryview | Destination


def writable(buffer: ReadBuffer) -> AbstractContextManager[memoryview]:
    """Return a context that provides a buffer's memory for one write, or raises :class:`Superseded`."""
    return buffer if isinstance(buffer, Destination) else nullcontext(buffer)


def scatter(content: memoryview, *buffers: ReadBuffer) -> None:
    """Copy consecutive parts of ``content`` into the buffers, without holding the GIL."""
    start = 0
    for buffer in buffers:
        with writable(buffer) as memory:
            if not _native.copy(memory, content[start : start + len(memory)]):
                raise OSError("a memory fault interrupted the copy of a block")
        start += len(buffer)
