"""The interface of a storage tier below DRAM: local disk or shared storage.

Methods documented as blocking perform I/O and must be called from worker threads. All other methods return immediately
and may be called from any thread.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from p2pkv.store.base import Pinned
from p2pkv.types import Layout


class StoredBlock(Protocol):
    """A block in the disk or shared-storage tier. The interface exposes only the block's length in bytes."""

    @property
    def length(self) -> int: ...


B = TypeVar("B", bound=StoredBlock)


class LowerTier(Protocol[B]):
    """A storage tier below DRAM. Blocks are demoted to it, and read back from it on a DRAM miss."""

    @property
    def paused(self) -> bool:
        """Whether the tier is temporarily out of use after consecutive errors."""
        ...

    @property
    def full(self) -> bool:
        """Whether the tier currently rejects writes."""
        ...

    @property
    def write_failing(self) -> bool:
        """Whether the latest write to the tier, or to one of its devices, failed with an I/O error."""
        ...

    def register(self, layout: Layout) -> bool:
        """Prepare the storage tier to store blocks with the given KV cache layout. Return False if the tier cannot
        store such blocks. Performs blocking I/O.
        """
        ...

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return one byte per key: 1 if the tier has the block, else 0."""
        ...

    def pin(self, namespace: int, keys: Sequence[bytes], ttl_s: float) -> Pinned[B]:
        """Look up blocks for reading and, if the tier supports it, protect them from eviction until :meth:`release`."""
        ...

    def release(self, lease_id: int) -> None:
        """Release a lease once its blocks have been read."""
        ...

    def read(self, block: B, into: memoryview) -> bytes:
        """Read a KV block into a buffer whose length is a multiple of the memory page size. Performs blocking I/O.

        Return the checksum that was computed when the block was first stored, or ``b""`` if the read failed. The caller
        must verify the data against this checksum.
        """
        ...

    def record_timeout(self) -> None:
        """Record a read timeout: a read missed its deadline and took more than a second."""
        ...

    def discard_corrupt(self, namespace: int, key: bytes) -> None:
        """Delete a block that failed checksum verification, and increment the corrupt block counter. Blocking."""
        ...

    def write(
        self, namespace: int, key: bytes, data: memoryview, checksum: bytes, still_good: Callable[[], bool]
    ) -> bool:
        """Write a block to the tier, and return whether it was written. Blocking.

        The length of ``data`` must be a multiple of the page size. ``still_good`` is called after ``data`` has been
        read, to check that the source is still valid. If it returns False, the write is discarded.
        """
        ...
