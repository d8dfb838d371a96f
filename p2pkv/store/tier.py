"""The contract of a tier below memory: how its blocks are found, read into memory, and written.

Methods that read and write block: they are for threads. All others return at once, on any thread.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from p2pkv.store.base import Pinned
from p2pkv.types import Layout


class Stored(Protocol):
    """A block of the tier, as far as a reader looks at it."""

    @property
    def length(self) -> int: ...


B = TypeVar("B", bound=Stored)


class LowerTier(Protocol[B]):
    """What demotion writes to, and what reads come from."""

    @property
    def paused(self) -> bool:
        """It has failed several times in a row, and is left alone for a while."""
        ...

    @property
    def full(self) -> bool:
        """It takes no blocks at the moment."""
        ...

    def register(self, layout: Layout) -> bool:
        """Take blocks of this layout from now on. Blocks. False: it cannot."""
        ...

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """One byte per key: 1 = here."""
        ...

    def pin(self, namespace: int, keys: Sequence[bytes], ttl_s: float) -> Pinned[B]:
        """Hold those of these blocks that are here until :meth:`release`, where the tier can."""
        ...

    def release(self, lease_id: int) -> None:
        """What was pinned has been read."""
        ...

    def read(self, block: B, into: memoryview) -> bytes:
        """Read a block into whole pages. Blocks. Returns the checksum of its first put, for whoever proves the bytes;
        nothing: it could not be read."""
        ...

    def late(self) -> None:
        """A read did not end by its deadline, nor within a second."""
        ...

    def bad(self, namespace: int, key: bytes) -> None:
        """Its bytes are not those that were written. Blocks."""
        ...

    def write(
        self, namespace: int, key: bytes, data: memoryview, checksum: bytes, still_good: Callable[[], bool]
    ) -> bool:
        """Write a block, out of whole pages. Blocks.

        ``still_good``: asked once its bytes have been read; if it says no, nothing was written. False: nothing was."""
        ...
