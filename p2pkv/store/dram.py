"""The DRAM tier: maps KV blocks to slots in the shared-memory arena, tracks leases, and evicts blocks to make space.

This module performs no I/O. It manages arena offsets and never accesses the block bytes. The caller writes into a
reserved slot and reads from a pinned slot. No call blocks. Every ``now`` argument is the caller's monotonic time in
seconds.

The metadata lives in a thread-safe C++ store (``p2pkv/store/core``, :attr:`DramStore.core`), so that I/O threads can
pin, reserve and commit without Python. This module adds what the event loop needs: KV cache layout registration, typed
results and errors, and the tracking of quarantined slots. A slot is quarantined when its write was cancelled but a
transfer may still write to it.

The store maintains these invariants, each of which is covered by a test:

1. A slot that is being written, leased or quarantined is never reallocated.
2. A slot gets a new generation number every time it is reused.
3. A block is written once: it has a single writer, and is never overwritten after commit.
4. Eviction removes the least recently used block that no lease holds, and protected blocks last.
5. Releasing an expired lease reports the expiry, even if its blocks are still stored.
6. An uncommitted block is never visible, and aborting a reservation frees its slot.
7. A block's removal is queued for announcement to peers before its slot can be reused.
8. A new block is queued for announcement to peers only when it is committed.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from p2pkv import _native
from p2pkv.errors import InvalidArgument, LayoutMismatch, LocalProtocolError, OutOfSpace
from p2pkv.store.base import (
    Block,
    BlockRange,
    LeaseLimits,
    PinnedRange,
    Reservation,
    StoreStats,
    extent_bytes_for,
    slot_bytes_for,
)
from p2pkv.types import CHECKSUM_BYTES, Layout, Status

NAMESPACES_MAX: Final = 1024
"""Maximum number of namespaces in a block store. Each namespace corresponds to one KV cache layout, so this equals the
maximum number of layouts that an agent may advertise (``wire.peer.LAYOUTS_MAX``).
"""

TOKENS_FROM: Final = 1 << 63
"""First ID that :class:`DramStore` may assign to a group of quarantined arena slots. A slot is quarantined when its
write was cancelled but a transfer may still write to it.

Lower IDs are reserved for slots that C++ threads quarantine.
"""

BYTES_MAX: Final = 1 << 62
"""Upper bound for byte limits passed to the C++ store, which uses 64-bit counters. Effectively means unlimited."""

UNNEEDED_KEPT_ONE_IN: Final = 256
"""The newest unneeded blocks, up to one in this many live blocks, outlast the queued ones (``core/lru.hpp``)."""

_ALREADY_ENDED: Final = 2

ALWAYS_ACCEPTED_BYTES: Final = 128 << 20
"""Block size in bytes up to which a KV cache layout can be registered regardless of the per-reader limit on pinned
bytes. This exemption keeps compatibility with p2pkv 1.0.0.

A layout with larger blocks is rejected if one block exceeds the number of bytes that a single reader may pin.
"""


class StoreChanges(NamedTuple):
    """The index keys of the KV blocks that were removed from or added to a block store.

    ``gone`` holds the keys of removed blocks, and ``dram`` holds the keys of added blocks. Both are ``array('Q')``.
    Each key appears in only one of the two fields, according to the block's latest state.
    """

    gone: array[int]
    dram: array[int]
    namespaces: array[int]
    """The namespace of each added block, in the same order as the index keys in ``dram``."""


class HotBlocksPage(NamedTuple):
    """One page of block hashes, most recently used first. ``place`` is the next page's cursor, empty at the end."""

    keys: list[bytes]
    place: bytes


class DramStore:
    """Manages the DRAM tier's metadata for all KV cache layouts in one shared-memory arena.

    This class must be used only from the event loop thread. Its ``core`` attribute is thread-safe.

    A *holder* is a 64-bit ID for the owner of a lease: a peer's node ID, or a small number assigned to an engine's
    connection. Lease limits apply per holder, and a holder can release only its own leases.

    Args:
        capacity_bytes: size of the arena.
        extent_bytes: size of the chunks in which arena memory is assigned to KV cache layouts. Derived from the
            capacity by default.
        evict: whether a full store evicts the least recently used block. If False, reservations fail with NO_SPACE.
        leases: limits on the duration, number and size of leases. The default lets one holder pin half of the arena.
        pinned_bytes_max: maximum total size of all pinned blocks, counting each block once. The default is 3/4 of the
            arena, so that readers cannot block all writes.
        lease_seed: random seed that makes lease IDs predictable, for tests. By default the IDs come from the kernel's
            random number generator, so that peers cannot guess them.
        copy: function that copies a block's bytes to a reserved slot. With it, retained and protected blocks are moved
            when a layout with another block size needs their extent.

    Attributes:
        core: the C++ metadata store, for use by native threads. It may outlive this object.
        fences: the running evictions by ID, each with a function that selects the layouts that accept no new blocks.

    Raises:
        InvalidArgument: the sizes or the lease limits are inconsistent.
    """

    def __init__(
        self,
        capacity_bytes: int,
        *,
        extent_bytes: int | None = None,
        evict: bool = True,
        leases: LeaseLimits | None = None,
        pinned_bytes_max: int | None = None,
        lease_seed: int | None = None,
        copy: Callable[[Block, Reservation], None] | None = None,
    ) -> None:
        limits = LeaseLimits(bytes_per_holder_max=max(1, capacity_bytes // 2)) if leases is None else leases
        limits.check()
        self.evicts = evict
        self.quota_evictions = 0
        """Number of blocks that were deleted to enforce quotas. ``evictions_total`` does not include them."""
        self._quota_needed_bytes = 0
        self._pinned_bytes_max = _byte_limit(pinned_bytes_max, capacity_bytes * 3 // 4)
        self.fences: dict[int, Callable[[Layout], bool]] = {}
        try:
            self.core: Final = _native.Store(
                capacity_bytes=capacity_bytes,
                extent_bytes=extent_bytes_for(capacity_bytes) if extent_bytes is None else extent_bytes,
                evict=evict,
                ttl_min_s=limits.ttl_min_s,
                ttl_max_s=limits.ttl_max_s,
                leases_max=limits.leases_max,
                leases_per_holder_max=limits.leases_per_holder_max,
                bytes_per_holder_max=min(limits.bytes_per_holder_max, BYTES_MAX),
                pinned_bytes_max=self._pinned_bytes_max,
                lease_seed=lease_seed,
            )
        except ValueError as error:
            raise InvalidArgument(str(error), capacity_bytes=capacity_bytes, extent_bytes=extent_bytes) from error
        self._lease_bytes_max = limits.bytes_per_holder_max
        self._layouts: dict[int, Layout] = {}
        self._tokens: dict[Hashable, int] = {}
        self._next_token = count(TOKENS_FROM)
        self._mover = None if copy is None else partial(_move, self.core, copy)

    # ---- layouts

    def register(self, layout: Layout) -> int:
        """Register a KV layout so that its blocks can be stored, and return its namespace ID. Idempotent.

        Raises:
            InvalidArgument: the layout is malformed.
            LayoutMismatch: a different layout has the same namespace ID.
            OutOfSpace: a block is too large for the arena, or there are too many namespaces.
        """
        namespace = layout.namespace
        known = self._layouts.get(namespace)
        if known == layout:
            return namespace
        problems = layout.problems()
        if problems:
            raise InvalidArgument("the layout is malformed: " + "; ".join(problems))
        if known is not None:
            raise LayoutMismatch("another layout has the same namespace ID", namespace=f"{namespace:016x}")
        if len(self._layouts) >= NAMESPACES_MAX:
            raise OutOfSpace("too many namespaces", hint="Drop those that no engine uses", namespaces=NAMESPACES_MAX)
        slot_bytes = slot_bytes_for(layout.block_bytes)
        if layout.block_bytes > max(self._lease_bytes_max, ALWAYS_ACCEPTED_BYTES):
            raise OutOfSpace(
                "a block of this layout exceeds half of the arena, which is the most that one reader may hold",
                hint="Give the agent a larger arena, or the engine smaller blocks",
                block_bytes=layout.block_bytes,
                lease_bytes_max=self._lease_bytes_max,
            )
        if not self.core.open(namespace, layout.block_bytes, slot_bytes):
            raise OutOfSpace(
                "a block of this layout does not fit into the arena",
                hint="Give the agent a larger arena, or the engine smaller blocks",
                slot_bytes=slot_bytes,
            )
        self._layouts[namespace] = layout
        return namespace

    def block_bytes(self, namespace: int) -> int:
        """Return the block size of a namespace in bytes, or 0 if the namespace is not registered."""
        layout = self._layouts.get(namespace)
        return 0 if layout is None else layout.block_bytes

    def layout(self, namespace: int) -> Layout | None:
        """Return the KV cache layout of a namespace, or None if the namespace is not registered."""
        return self._layouts.get(namespace)

    def layouts(self) -> list[Layout]:
        """Return the KV cache layouts that are registered with the DRAM tier, oldest first."""
        return list(self._layouts.values())

    def drop_namespace(self, namespace: int) -> int:
        """Unregister a KV cache layout and remove its blocks. Return the number of blocks removed.

        Leased and reserved arena slots stay allocated until their lease or write ends. The store is locked for the
        whole call, which stalls native I/O threads for about 0.5 s per 300,000 blocks.
        """
        self._layouts.pop(namespace, None)
        return self.core.drop(namespace)

    def clear(self, namespace: int) -> None:
        """Remove a namespace's blocks like :meth:`drop_namespace`, but keep its layout. Writes in flight are voided."""
        if (layout := self._layouts.get(namespace)) is not None:
            self.core.drop(namespace)
            self.core.open(namespace, layout.block_bytes, slot_bytes_for(layout.block_bytes))

    def is_retired(self, namespace: int) -> bool:
        """Return whether a namespace's blocks are of weights that no engine has any more."""
        return self.core.is_retired(namespace)

    def is_fenced(self, namespace: int) -> bool:
        """Return whether an eviction keeps new blocks out of a namespace. Thread-safe."""
        layout = self._layouts.get(namespace) if self.fences else None
        return layout is not None and any(selects(layout) for selects in list(self.fences.values()))

    # ---- writing

    def reserve_range(self, namespace: int, keys: Sequence[bytes], now: float) -> tuple[BlockRange, bytes]:
        """Reserve an arena slot for each new block, evicting others if necessary. Return an entry and a status per key.

        The caller must commit, abort or quarantine every slot. A reservation never expires, because a transfer may be
        writing to the slot. An entry is a hole unless its status is OK:

        * EXISTS: the block is already stored. It is marked as recently used.
        * BUSY: another writer, or an earlier entry, has reserved a slot for this block.
        * NO_SPACE: no block can be evicted.
        * MISS: the namespace is fenced, so a load must not wait for space.
        * INVALID: the namespace is unknown, or the key is not 8 to 64 bytes long.
        """
        if self.is_fenced(namespace):
            return BlockRange([None] * len(keys)), bytes([Status.MISS]) * len(keys)
        return self.core.reserve_range(namespace, keys, now, self._mover)

    def commit_range(self, slots: BlockRange, checksums: bytes, now: float) -> bytes:
        """Make fully written blocks visible and immutable. ``checksums`` has an xxh3_128 per entry, also for holes.

        Return a byte per entry: 1 if the block is now stored. Slots of a dropped namespace are freed instead.

        Raises:
            InvalidArgument: the checksums do not match the entries in number; nothing is committed.
            LocalProtocolError: a reservation had already ended; the others are committed.
        """
        if len(checksums) != len(slots) * CHECKSUM_BYTES:
            raise InvalidArgument("each reservation needs a checksum of 16 bytes", length=len(checksums))
        stored = self.core.commit_range(slots, checksums, now)
        if _ALREADY_ENDED in stored:
            raise LocalProtocolError("the slot reservation has already ended", entry=stored.index(_ALREADY_ENDED))
        return stored

    def abort_range(self, slots: BlockRange) -> int:
        """Free the slots whose reservations are still open, and return their number. No transfer may write to them."""
        return self.core.abort_range(slots)

    def quarantine_range(self, slots: BlockRange, token: Hashable) -> int:
        """Cancel the open reservations but keep their slots, which a transfer may still write to. Return their number.

        ``clear_quarantine(token)`` frees the slots later. ``token`` identifies the possible writer: a transfer handle,
        a connection, or an instance of the NIXL worker process. The keys can be reserved again at once, in other slots.
        """
        number = self._tokens.get(token) or next(self._next_token)
        if parked := self.core.park_range(slots, number):
            self._tokens[token] = number
        return parked

    def clear_quarantine(self, token: Hashable) -> int:
        """Free the arena slots of cancelled writes that were quarantined under ``token``, and return the number of
        slots freed.

        Call this only when no transfer can write to the slots any more.
        """
        number = self._tokens.pop(token, None)
        return 0 if number is None else self.core.clear(number)

    # ---- reading

    def pin_range(
        self,
        namespace: int,
        keys: Sequence[bytes],
        ttl_s: float,
        now: float,
        holder: int,
        *,
        verified_only: bool = False,
    ) -> PinnedRange:
        """Take a lease that protects the requested blocks from eviction. Blocks that are not stored are skipped.

        The lease lasts until ``release`` is called or for ``ttl_s`` seconds, clamped to the configured range.
        ``holder`` is the lease's owner, and lease limits apply per holder.

        The blocks are marked as recently used in reverse key order. A prompt's blocks are therefore evicted from the
        end, which leaves a usable prefix.

        ``verified_only`` also skips adopted blocks that have yet to be verified. Set it unless the reader compares the
        bytes with their checksum itself.
        """
        return PinnedRange(*self.core.pin_range(namespace, keys, ttl_s, now, holder, verified_only))

    def share(self, lease_id: int, ttl_s: float, now: float, holder: int) -> int:
        """Take another lease on the blocks of a valid lease, in constant time. The two end independently.

        Return its ID, or 0 if that lease has ended or expired, or if ``holder`` has reached a limit.
        """
        return self.core.share(lease_id, ttl_s, now, holder)

    def holdable(self, namespace: int) -> int | None:
        """Return how many more blocks may be held beside the fenced slots, or None if there are none.

        Holds become fenced slots at a restart, so without this limit a few restarts could fence the whole arena.
        """
        if not (fenced := self.core.fenced_slots()):
            return None
        stats = self.stats()
        mean_bytes = (stats.live_bytes + stats.quarantined_bytes) // max(
            1, stats.blocks_live + stats.blocks_quarantined
        )
        room = self._pinned_bytes_max - stats.pinned_bytes - fenced * mean_bytes
        return max(0, room) // max(1, self.block_bytes(namespace))

    def release(self, lease_id: int, now: float, holder: int | None = None) -> bool:
        """End a lease. Return True if it was still valid, which means that the bytes read under it are correct.

        Return False if the lease has expired, is unknown, or does not belong to ``holder`` (if one is given).
        """
        return self.core.release(lease_id, now, holder)

    def expire(self, now: float) -> int:
        """Release all expired leases, and return the number released.

        Call this about once a second. The call is cheap if no lease has expired. Expired leases are also released when
        pinning or reserving runs out of space.
        """
        return self.core.expire(now)

    def lookup_range(self, namespace: int, keys: Sequence[bytes]) -> BlockRange:
        """Find stored blocks without updating the LRU order or pinning them. Their slots may be reused at any time."""
        return self.core.lookup_range(namespace, keys)

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return one byte per key: 1 if the block is in the DRAM tier, else 0."""
        return self.core.present(namespace, keys)

    def touch(self, namespace: int, keys: Sequence[bytes], now: float) -> int:
        """Mark blocks as recently used, and return how many of them are stored. Keys are processed in reverse order, so
        that a prompt's last blocks are evicted first.
        """
        return self.core.touch(namespace, keys, now)

    def spare_unevictable(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return a byte per key: 1 if its block is retained or pinned. Mark retained ones as most recently used."""
        return self.core.spare_unevictable(namespace, keys)

    def delete_range(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Delete blocks, and return a byte per key: 1 if it existed. A slot is freed when its leases have ended."""
        return self.core.delete_range(namespace, keys)

    def evict_for_quota(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Delete blocks of a tenant that exceeds its quota, and count them unless they are retired."""
        self._quota_needed_bytes += self.core.needed(namespace, keys).count(1) * self.block_bytes(namespace)
        self.delete_range(namespace, keys)
        if not self.is_retired(namespace):
            self.quota_evictions += len(keys)

    @property
    def evicted_needed_bytes(self) -> int:
        """The size of the blocks that were needed when the store or a quota evicted them."""
        return self.core.evicted_needed_bytes() + self._quota_needed_bytes

    # ---- the ownership log

    def take_changes(self) -> StoreChanges | None:
        """Drain the queue of block additions and removals, and return only the latest state of each block. Return None
        if the queue is empty.
        """
        changes = self.core.take_changes()
        return None if changes is None else StoreChanges(*map(_unpack_u64, changes))

    def count(self, namespace: int) -> int:
        """Return the number of stored blocks of a namespace."""
        return self.core.count(namespace)

    def keys(self, namespace: int, limit: int) -> list[bytes]:
        """Return the hashes of at most ``limit`` blocks of a namespace, in insertion order."""
        return self.core.keys(namespace, limit)

    def evictable(self, namespace: int, most: int) -> list[bytes]:
        """Return the hashes of up to ``most`` blocks that are not pinned, retained or protected, coldest first."""
        return self.core.evictable(namespace, most).hashes()

    def hot_page(self, namespace: int, limit: int, place: bytes = b"") -> HotBlocksPage | None:
        """Return a page of block hashes, most recently used first, starting at the cursor ``place`` (empty for the
        first page).

        Return None if the block that the cursor points to has been evicted.

        A page may be empty even though more pages follow. Namespaces with the same slot size share one LRU list, and
        each call scans a limited number of blocks so that the store's lock is held only briefly.
        """
        found = self.core.hot(namespace, limit, place)
        return HotBlocksPage(found[:-1], found[-1]) if found else None

    @staticmethod
    def place_of(namespace: int, key: bytes) -> bytes:
        """Return a block's store-wide id (namespace plus hash), which is also a cursor for :meth:`hot_page`."""
        return namespace.to_bytes(8, "little") + key

    def apply_direct_reads(self, namespace: int, from_key: bytes, most: int, now: float) -> bytes:
        """Update the LRU order for blocks that engines have read directly from shared memory, without a request to the
        agent.

        Each call scans up to ``most`` blocks, starting at ``from_key``. Pass an empty key to start a scan. Return the
        key to resume from, which is empty when the scan is complete.
        """
        return self.core.count_marks(namespace, from_key, most, now)

    def index_keys(self) -> Iterator[int]:
        """Return the index keys of all stored blocks, in any order. Used to initialize the log of blocks announced to
        peers.
        """
        return iter(_unpack_u64(self.core.index_keys()))

    # ---- statistics and checks

    def stats(self) -> StoreStats:
        """Return the DRAM tier's statistics. The cost is linear in the number of namespaces."""
        return StoreStats(**self.core.stats())

    def check_integrity(self) -> None:
        """Raise AssertionError if the arena slots, blocks, leases and LRU list are inconsistent. This scans the whole
        store, and is intended for tests.
        """
        self.core.check_integrity()


def _move(
    core: _native.Store, copy: Callable[[Block, Reservation], None], moves: Sequence[tuple[Block, Reservation]]
) -> None:
    for block, slot in moves:
        copy(block, slot)
        core.commit_move(block, slot)


def _byte_limit(limit: int | None, default: int) -> int:
    return default if limit is None else min(limit, BYTES_MAX)


def _unpack_u64(packed: bytes) -> array[int]:
    words = array("Q")
    words.frombytes(packed)
    return words
