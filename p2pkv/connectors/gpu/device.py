"""Defines the interface to the device (GPU or CPU) that holds an engine's KV pages, and implements the interface for
pages in host memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from p2pkv import _native
from p2pkv.connectors.gpu.runs import Overlap, Runs, runs_of
from p2pkv.wire.pages import Memory, PagePart


class PageCopy(NamedTuple):
    """A copy between a worker's parts of some pages and the corresponding blocks, which lie in one mapping.

    ``blocks`` has the address of each page's block in host memory.
    """

    is_load: bool
    parts: Sequence[PagePart]
    pages: npt.NDArray[np.int64]
    blocks: npt.NDArray[np.int64]

    @classmethod
    def load(cls, parts: Sequence[PagePart], pages: npt.ArrayLike, base: int, offsets: npt.ArrayLike) -> PageCopy:
        """Return the copy into pages from the blocks at ``offsets`` from the address ``base``."""
        return cls(True, parts, np.ascontiguousarray(pages, np.int64), base + np.asarray(offsets, np.int64))

    @classmethod
    def save(cls, parts: Sequence[PagePart], pages: npt.ArrayLike, base: int, offsets: npt.ArrayLike) -> PageCopy:
        """Return the opposite of :meth:`load`."""
        return cls.load(parts, pages, base, offsets)._replace(is_load=False)

    def runs(self) -> Runs:
        """Return the byte ranges, as rows of (destination address, source address, length)."""
        # With a stride of 1, a block's address serves as its page number.
        shared = [Overlap(part.length, part.address, part.stride, part.offset, 1) for part in self.parts]
        runs = runs_of(shared, self.pages, self.blocks)
        return runs if self.is_load else runs[:, (1, 0, 2)]


class Registration(Protocol):
    """A handle on a range of host memory that is being registered for DMA in the background."""

    @property
    def registered_bytes(self) -> int:
        """The number of bytes of host memory that are currently registered for DMA."""

    @property
    def problem(self) -> str:
        """Why registration has stopped before the end of the memory, or ""."""

    def wait(self, timeout_s: float) -> bool:
        """Wait until registering the host memory for DMA has finished or stopped. Return True if all of the memory is
        registered.
        """

    def release(self) -> None:
        """Start unregistering the host memory from the device, without waiting for completion."""


class Device(Protocol):
    """The device that holds an engine worker's KV pages. ``pci_address`` is empty for a non-PCI device such as the
    CPU."""

    memory: Memory
    index: int
    pci_address: str

    def enter(self) -> None:
        """Initialize the calling thread for this device. Each thread must call this before using the device.
        Idempotent.
        """

    def pin(self, address: int, length: int, *, owner: object = None) -> Registration:
        """Start registering a range of host memory for DMA in the background.

        Copies may use the memory before registration finishes. A reference to ``owner`` is held until the memory is
        unregistered.
        """

    def copy(self, copy: PageCopy) -> None:
        """Copy pages between host memory and the device. No memory is written after this call returns or raises."""

    def take_slow_copies(self) -> Counter[str]:
        """Return and reset the number of copies that fell back to a slower method, keyed by the reason for the
        fallback.
        """


class _NoRegistration(NamedTuple):
    registered_bytes: int
    problem: str = ""

    def wait(self, timeout_s: float) -> bool:
        return True

    def release(self) -> None:
        pass


class HostDevice:
    """The device of an engine that runs on a CPU and keeps its pages in host memory."""

    memory: Memory = "DRAM"
    index = 0
    pci_address = ""

    def enter(self) -> None:
        """Do nothing, because host memory copies need no per-thread initialization."""

    def pin(self, address: int, length: int, *, owner: object = None) -> Registration:
        """Return a no-op registration, because CPU copies do not require memory to be registered for DMA."""
        return _NoRegistration(length)

    def copy(self, copy: PageCopy) -> None:
        """Copy pages within host memory, without holding the GIL."""
        copy_on_host(copy.runs())

    def take_slow_copies(self) -> Counter[str]:
        """Return an empty counter, because host copies have no slow path."""
        return Counter()


def copy_on_host(runs: Runs) -> None:
    """Copy byte ranges within host memory in one native call. Each row is (destination address, source address,
    length).

    Raises:
        MemoryError: the host has no physical memory left to back the shared-memory arena.
    """
    if not _native.copy_runs(np.ascontiguousarray(runs).data):
        raise MemoryError("cannot copy KV pages: the host is out of memory to back the arena")
