"""The interface of a storage tier below DRAM: local disk or shared storage. Reads and writes cover ranges of blocks.

Methods documented as blocking perform I/O and must be called from worker threads. All other methods return immediately.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from p2pkv.store.base import BlockRange
from p2pkv.types import Layout

REPORT_BYTES: Final = 128 << 20
"""Number of bytes after which a read reports progress. A report costs the event loop about 0.5 ms."""
BATCH_BLOCKS_MAX: Final = 256
BATCH_BYTES_MAX: Final = 128 << 20
"""Maximum size of the range that one thread writes at a time. Each batch costs the event loop about 0.2 ms."""


class Priority(enum.IntEnum):
    """Why a block waits, the most urgent reason first. Mirrors native/disk/write_queue.hpp.

    A block is *due* when its policy demands the write. An *early* write only uses a disk that has nothing else to do.
    """

    REQUIRED = 0  # written as given, whatever the policy
    REUSED_DUE = 1
    REUSED_EARLY = 2
    DUE = 3
    EARLY = 4


class FollowUp(enum.IntEnum):
    """What the queue does with a block after a write attempt. Mirrors native/disk/write_queue.hpp."""

    FORGET = 0
    RETRY_NOW = 1
    RETRY_IF_OFFERED = 2  # it is lost if it leaves memory before that
    NEVER_AGAIN = 3  # for as long as it stays in memory
    LOST = 4
    REMEMBER = 5  # it is written again if it is offered, but not for the sake of later blocks


class WriteOutcome(enum.IntEnum):
    """The result of writing one block of a range. Mirrors native/disk/block_file.hpp."""

    POSTPONED = 0  # not attempted
    WRITTEN = 1
    DECLINED = 2  # the tier has the block already, or has no room for it
    EVICTED = 3  # the block left memory before its write ended
    FAILED = 4


class ReadState(enum.IntEnum):
    """The state of one block of a :class:`RangeRead`. Mirrors native/disk/readers.hpp."""

    MISSING = 0  # absent or unreadable
    QUEUED = 1
    READING = 2  # a thread may write to the slot
    READ = 3  # in its slot, but not verified
    BUSY = 4  # other reads have used up the tier's pin limit
    CANCELLED = 5


def has_ended(states: bytes | bytearray) -> bool:
    """Return whether no block of a read is queued or being read."""
    return ReadState.QUEUED not in states and ReadState.READING not in states


class RangeRead(Protocol):
    """A read of blocks into their arena slots."""

    @property
    def checksums(self) -> bytes | bytearray:
        """The stored checksum of each block that is READ, by position. The caller must verify the slots with them."""
        ...

    @property
    def first_block_at(self) -> float:
        """The monotonic time at which the first block had been read, or 0."""
        ...

    def is_receiving(self) -> bool:
        """Return whether the tier is known to be sending blocks, for any read, that are not complete yet."""
        ...

    def poll(self) -> bytes:
        """Return a :class:`ReadState` per block. The caller must poll after each report, until the read has ended."""
        ...

    def cancel(self) -> None:
        """Cancel the queued blocks. Those that are being read continue."""
        ...


class TierReader(Protocol):
    """The threads that read a tier's blocks into the arena. Used from the event loop thread."""

    def start(self, slots: BlockRange, wanted: bytes, ttl_s: float, on_report: Callable[[], None]) -> RangeRead:
        """Start reading the blocks for which ``slots`` are reserved, except those whose flag in ``wanted`` is 0.

        A tier that can do so protects them from eviction for up to ``ttl_s`` seconds. ``on_report`` is called on the
        event loop after every :data:`REPORT_BYTES`, and when a thread ends the read.
        """
        ...

    async def stop(self, timeout_s: float) -> None:
        """End the threads. Abandon those that are still reading after the timeout."""
        ...


class LowerTier(Protocol):
    """A storage tier below DRAM. Blocks are demoted to it, and read back from it on a DRAM miss. Thread-safe."""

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
        """Return one byte per block hash: 1 if the tier has the block, else 0."""
        ...

    def has_copies(self, blocks: BlockRange) -> bytes:
        """Return one byte per arena block: 1 if the tier has a copy, else 0."""
        ...

    def record_timeout(self) -> None:
        """Record a read timeout: a read missed its deadline and took more than a second."""
        ...

    def discard_corrupt(self, namespace: int, key: bytes) -> None:
        """Delete a block that failed checksum verification, and increment the corrupt block counter. Blocking."""
        ...

    def write_range(self, blocks: BlockRange, memory: memoryview, seconds: float) -> bytes:
        """Write blocks of the arena ``memory`` in order, and return a :class:`WriteOutcome` for each. Blocking.

        The blocks need no lease: a write is discarded if its block is evicted meanwhile. After an error, or after
        ``seconds``, the remaining blocks are postponed.
        """
        ...
