"""The operations that depend on the kind of memory that an engine's pages are in."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple, Protocol

import numpy as np

from p2pkv import _native
from p2pkv.connectors.pages.runs import Runs
from p2pkv.wire.pages import Memory


class Registration(Protocol):
    """Host memory that is registered for DMA in the background."""

    @property
    def registered_bytes(self) -> int:
        """How much is registered now."""

    def wait(self, timeout_s: float) -> bool:
        """Wait until registration has finished or failed. Return whether all of the memory is registered."""

    def release(self) -> None:
        """Start unregistering, without waiting."""


class Device(Protocol):
    """The device that holds a worker's pages. ``pci_address`` is empty if it has none."""

    memory: Memory
    index: int
    pci_address: str

    def enter(self) -> None:
        """Prepare the calling thread. Call this before the thread uses the device in any way. Idempotent."""

    def pin(self, address: int, length: int, *, owner: object = None) -> Registration:
        """Start registering host memory. Copies may use it at once. ``owner`` is kept until it is unregistered."""

    def copy(self, runs: Runs) -> None:
        """Copy each run from its second address to its first. No write happens after this returns or raises.

        All runs go in the same direction, and their host addresses lie in the same memory.
        """

    def take_slow_copies(self) -> Counter[str]:
        """Return and reset the count of copies that took a slower path, by reason."""


class _NoRegistration(NamedTuple):
    registered_bytes: int

    def wait(self, timeout_s: float) -> bool:
        return True

    def release(self) -> None:
        pass


class Host:
    """Pages in host memory, as engines on CPUs have them."""

    memory: Memory = "DRAM"
    index = 0
    pci_address = ""

    def enter(self) -> None:
        """Do nothing: any thread may copy."""

    def pin(self, address: int, length: int, *, owner: object = None) -> Registration:
        """Do nothing: a CPU needs no registration."""
        return _NoRegistration(length)

    def copy(self, runs: Runs) -> None:
        """Copy without holding the GIL."""
        copy_on_host(runs)

    def take_slow_copies(self) -> Counter[str]:
        """Return no copies: there is only one path."""
        return Counter()


def copy_on_host(runs: Runs) -> None:
    """Copy each run from its second address to its first, in one native call.

    Raises:
        MemoryError: the host could not back a page of the arena.
    """
    if not _native.copy_runs(np.ascontiguousarray(runs).data):
        raise MemoryError("the host has no page for a part of the arena")
