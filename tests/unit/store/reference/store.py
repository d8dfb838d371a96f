"""A plain Python model of the DRAM tier, against which the C++ core (``p2pkv/store/core``) is tested.

:class:`ReferenceStore` returns exactly what :class:`p2pkv.store.dram.DramStore` does: the same slots, generations,
leases and events, in the same order. It serves as a readable specification, and no agent runs it. Not thread-safe.

:mod:`p2pkv.store.dram` lists the invariants and documents the methods in full.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import islice
from typing import Final

import msgspec

from p2pkv.errors import InvalidArgument, LayoutMismatch, LocalProtocolError, OutOfSpace
from p2pkv.store.base import BlockState, LeaseLimits, StoreStats, extent_bytes_for, slot_bytes_for
from p2pkv.types import (
    BLOCK_HASH_BYTES_MAX,
    BLOCK_HASH_BYTES_MIN,
    CHECKSUM_BYTES,
    Layout,
    Status,
    Tier,
)
from tests.unit.index.keys_oracle import index_key
from tests.unit.store.reference.events import OwnershipEvents
from tests.unit.store.reference.eviction import EvictionPolicy, Lru, NoEviction
from tests.unit.store.reference.integrity import check_reference
from tests.unit.store.reference.lease import CountedBits, Lease, LeaseTable
from tests.unit.store.reference.slots import SlotAllocator
from tests.unit.store.single_blocks import Pinned

NAMESPACES_MAX: Final = 1024
"""The maximum number of namespaces. It equals what one agent may advertise (wire.peer.LAYOUTS_MAX)."""

RECLAIM_AGE_RATIO: Final = 2.0
"""A slot size loses an extent only if its coldest block has been idle this many times as long as the requester's.
With 1, two equally busy sizes would trade extents forever, each time evicting the hot blocks next to the cold one."""

RECLAIM_VICTIMS_TRIED: Final = 32
"""How many of a slot size's coldest blocks are tried in the search for an extent without leases."""

FREE: Final = BlockState.FREE
WRITING: Final = BlockState.WRITING
LIVE: Final = BlockState.LIVE
UNLISTED: Final = BlockState.UNLISTED
PARKED: Final = BlockState.PARKED


class Block(msgspec.Struct, gc=False, eq=False):
    """A block's occupancy of one slot, from reservation to reuse. Owned by the store; treat it as read-only.

    The bytes at ``offset`` are valid only under a lease. Compared and hashed by identity. The garbage collector does
    not track it, because a million blocks would slow down full collections; it must never refer to a container.

    Attributes:
        offset, length: where the block's bytes lie in the arena, in bytes.
        generation: differs between any two occupancies in one arena's life, so (offset, generation) names these bytes.
        checksum: xxh3_128 of the bytes, 16 bytes; empty until committed.
        pins: how many leases hold the block; a key named twice under one lease counts twice.
        used_at: when the block was last committed, pinned or touched, on the caller's clock (seconds).
    """

    namespace: int
    key: bytes
    offset: int
    length: int
    generation: int
    used_at: float
    state: BlockState = BlockState.WRITING
    pins: int = 0
    checksum: bytes = b""


class Reservation(Block, gc=False, eq=False):
    """A block in state WRITING. Only the caller that reserved it may write its bytes.

    That caller must commit, abort or quarantine it exactly once. ``commit`` returns the same object, typed as a
    :class:`Block`, so that a reader's block cannot be passed as a reservation.
    """


class _SizeClass:
    """The slots and the eviction order shared by all namespaces with the same slot size."""

    __slots__ = ("namespaces", "policy", "slot_bytes")

    def __init__(self, slot_bytes: int, policy: EvictionPolicy[Block]) -> None:
        self.slot_bytes = slot_bytes
        self.policy = policy
        self.namespaces = 0


class _Space:
    """One namespace: its layout, its listed blocks, and those being written."""

    __slots__ = ("block_bytes", "blocks", "layout", "namespace", "size", "writing")

    def __init__(self, layout: Layout, size: _SizeClass) -> None:
        self.layout = layout
        self.namespace = layout.namespace
        self.block_bytes = layout.block_bytes
        self.size = size
        self.blocks: dict[bytes, Block] = {}
        self.writing: dict[bytes, Block] = {}


class _Counters(msgspec.Struct):
    commits: int = 0
    aborts: int = 0
    evictions: int = 0
    extents_reclaimed: int = 0
    quarantines: int = 0
    no_space: int = 0


class ReferenceStore:
    """Blocks of all layouts in one arena.

    Args:
        capacity_bytes: size of the arena.
        extent_bytes: unit in which memory moves between layouts; by default chosen for the capacity.
        evict: if False, a full store returns NO_SPACE.
        leases: limits on leases. The default lets one holder pin half of the arena.
        pinned_bytes_max: limit on all pinned bytes, counting each block once; by default 3/4 of the arena.
        lease_seed: the seed of the lease ids, which are always predictable in this model.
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
    ) -> None:
        self._slots: SlotAllocator[Block] = SlotAllocator(
            capacity_bytes, extent_bytes_for(capacity_bytes) if extent_bytes is None else extent_bytes
        )
        limits = LeaseLimits(bytes_per_holder_max=max(1, capacity_bytes // 2)) if leases is None else leases
        self._leases: LeaseTable[Block] = LeaseTable(limits, CountedBits(lease_seed or 0), self._unpin)
        self._new_policy: Callable[[], EvictionPolicy[Block]] = Lru if evict else NoEviction
        self._capacity_bytes = capacity_bytes
        self._pinned_bytes = 0
        self._pinned_bytes_max = capacity_bytes * 3 // 4 if pinned_bytes_max is None else pinned_bytes_max
        self._quarantine_bytes = 0
        self._spaces: dict[int, _Space] = {}
        self._sizes: dict[int, _SizeClass] = {}
        self._parked: dict[Hashable, list[Block]] = {}
        self._events = OwnershipEvents()
        self._counters = _Counters()
        self._live_bytes = 0
        self._writing = 0
        self._unlisted = 0

    # ---- layouts

    def register(self, layout: Layout) -> int:
        """Prepare to store blocks of a layout, and return its namespace. Idempotent.

        Raises:
            InvalidArgument: the layout is malformed.
            LayoutMismatch: another layout has the same namespace.
            OutOfSpace: one block is larger than the arena, or too many namespaces.
        """
        namespace = layout.namespace
        known = self._spaces.get(namespace)
        if known is not None and known.layout == layout:
            return namespace
        problems = layout.problems()
        if problems:
            raise InvalidArgument("the layout is malformed: " + "; ".join(problems))
        if known is not None:
            raise LayoutMismatch("another layout has the same namespace ID")
        if len(self._spaces) >= NAMESPACES_MAX:
            raise OutOfSpace("too many namespaces", hint="Drop those that no engine uses", namespaces=NAMESPACES_MAX)
        slot_bytes = slot_bytes_for(layout.block_bytes)
        self._slots.open(slot_bytes)
        size = self._sizes.get(slot_bytes)
        if size is None:
            size = self._sizes[slot_bytes] = _SizeClass(slot_bytes, self._new_policy())
        size.namespaces += 1
        self._spaces[namespace] = _Space(layout, size)
        return namespace

    def layouts(self) -> list[Layout]:
        """The registered layouts, oldest first."""
        return [space.layout for space in self._spaces.values()]

    def drop_namespace(self, namespace: int) -> int:
        """Remove a layout and return its number of blocks. Leased and reserved slots stay allocated until released."""
        space = self._spaces.pop(namespace, None)
        if space is None:
            return 0
        blocks = list(space.blocks.values())
        for block in blocks:
            self._drop(space, block)
        space.size.namespaces -= 1
        if not space.size.namespaces:
            del self._sizes[space.size.slot_bytes]
        return len(blocks)

    # ---- writing

    def reserve(self, namespace: int, key: bytes, now: float) -> Reservation | Status:
        """Reserve a slot for a new block, evicting if necessary, or return EXISTS, BUSY, NO_SPACE or INVALID."""
        space = self._spaces.get(namespace)
        if space is None or not BLOCK_HASH_BYTES_MIN <= len(key) <= BLOCK_HASH_BYTES_MAX:
            return Status.INVALID
        size = space.size
        present = space.blocks.get(key)
        if present is not None:
            present.used_at = now
            size.policy.access(present)
            return Status.EXISTS
        if key in space.writing:
            return Status.BUSY
        block = Reservation(namespace, key, -1, space.block_bytes, 0, now)
        slots = self._slots
        while (offset := slots.take(size.slot_bytes, block)) is None:
            if not self._make_room(size, now):
                self._counters.no_space += 1
                return Status.NO_SPACE
        block.offset = offset
        block.generation = slots.generation
        space.writing[key] = block
        self._writing += 1
        return block

    def commit(self, reservation: Reservation, checksum: bytes, now: float) -> Block | None:
        """Make a fully written block visible. Return it, or None if its namespace has been dropped."""
        if len(checksum) != CHECKSUM_BYTES:
            raise InvalidArgument("a block checksum must be 16 bytes long", length=len(checksum))
        space = self._end_writing(reservation)
        block: Block = reservation
        if space is None:
            self._free(block)
            return None
        block.checksum = bytes(checksum)
        block.used_at = now
        block.state = LIVE
        space.blocks[block.key] = block
        space.size.policy.insert(block)
        self._live_bytes += block.length
        self._counters.commits += 1
        self._events.add(index_key(space.namespace, block.key), Tier.DRAM)
        return block

    def abort(self, reservation: Reservation) -> None:
        """Cancel a reservation and free its slot."""
        self._end_writing(reservation)
        self._counters.aborts += 1
        self._free(reservation)

    def quarantine(self, reservation: Reservation, token: Hashable) -> None:
        """Cancel a reservation, but keep its slot unavailable until ``clear_quarantine(token)``."""
        self._end_writing(reservation)
        reservation.state = PARKED
        self._parked.setdefault(token, []).append(reservation)
        self._quarantine_bytes += reservation.length
        self._counters.quarantines += 1

    def clear_quarantine(self, token: Hashable) -> int:
        """Free the slots quarantined under ``token``, and return their number."""
        parked = self._parked.pop(token, [])
        for block in parked:
            self._quarantine_bytes -= block.length
            self._free(block)
        return len(parked)

    # ---- reading

    def pin(self, namespace: int, keys: Sequence[bytes], ttl_s: float, now: float, holder: Hashable) -> Pinned[Block]:
        """Lease the requested blocks that are stored. This counts as a use, in reverse key order."""
        space = self._spaces.get(namespace)
        if space is None:
            return Pinned(0, 0.0, now, [None] * len(keys), len(keys))
        blocks = list(map(space.blocks.get, keys))
        hits = [block for block in blocks if block is not None]
        considered = len(keys)
        needed = len(hits) * space.block_bytes
        if needed > self._leases.room(holder) or needed + self._pinned_bytes > self._pinned_bytes_max:
            self.expire(now)
            considered = self._affordable(blocks, space.block_bytes, holder)
            blocks[considered:] = [None] * (len(keys) - considered)
            hits = [block for block in blocks if block is not None]
        if not hits:
            return Pinned(0, 0.0, now, blocks, considered)
        access = space.size.policy.access
        for block in reversed(hits):
            if not block.pins:
                self._pinned_bytes += block.length
            block.pins += 1
            block.used_at = now
            access(block)
        lease = self._leases.grant(holder, hits, len(hits) * space.block_bytes, ttl_s, now)
        return Pinned(lease.lease_id, lease.expires_at - now, lease.expires_at, blocks, considered)

    def release(self, lease_id: int, now: float, holder: Hashable | None = None) -> bool:
        """End a lease. Return False if it has expired, is unknown, or does not belong to ``holder`` (if given)."""
        return self._leases.release(lease_id, now, holder)

    def expire(self, now: float) -> int:
        """End all expired leases and return their number."""
        return len(self._leases.expire(now))

    def lookup(self, namespace: int, key: bytes) -> Block | None:
        """Return a stored block, or None, without counting a use or pinning it."""
        space = self._spaces.get(namespace)
        return None if space is None else space.blocks.get(key)

    def _lookup_many(self, namespace: int, keys: Sequence[bytes]) -> list[Block | None]:
        """``lookup`` of each key."""
        space = self._spaces.get(namespace)
        return [None] * len(keys) if space is None else list(map(space.blocks.get, keys))

    def touch(self, namespace: int, keys: Sequence[bytes], now: float) -> int:
        """Mark blocks as recently used, in reverse key order. Return how many of them are stored."""
        blocks = [block for block in self._lookup_many(namespace, keys) if block is not None]
        for block in reversed(blocks):
            block.used_at = now
            self._spaces[namespace].size.policy.access(block)
        return len(blocks)

    def delete(self, namespace: int, key: bytes) -> bool:
        """Delete a block, and return whether it existed. Its slot is freed only when its leases have ended."""
        space = self._spaces.get(namespace)
        block = None if space is None else space.blocks.get(key)
        if space is None or block is None:
            return False
        self._drop(space, block)
        return True

    # ---- the ownership log

    def take_events(self) -> list[tuple[int, Tier]]:
        """Return the ownership events since the last call, in order."""
        return self._events.take()

    def count(self, namespace: int) -> int:
        """Return the number of stored blocks of a namespace."""
        space = self._spaces.get(namespace)
        return 0 if space is None else len(space.blocks)

    def keys(self, namespace: int, limit: int) -> list[bytes]:
        """Return the hashes of at most ``limit`` blocks of a namespace, in insertion order."""
        space = self._spaces.get(namespace)
        return [] if space is None else list(islice(space.blocks, limit))

    def hot(self, namespace: int, limit: int, after: bytes = b"") -> list[bytes]:
        """Return at most ``limit`` hashes of a namespace, most recently used first, starting after ``after``."""
        space = self._spaces.get(namespace)
        if space is None or (after and after not in space.blocks):
            return []
        order = list(space.size.policy.victims(lambda block: False))[::-1]
        if after:
            order = order[order.index(space.blocks[after]) + 1 :]
        return [block.key for block in order[: 4 * limit] if block.namespace == namespace][:limit]

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return one byte per key: 1 if the block is stored."""
        return bytes(block is not None for block in self._lookup_many(namespace, keys))

    def index_keys(self) -> Iterator[int]:
        """Yield the index keys of all stored blocks, in any order."""
        for space in self._spaces.values():
            for key in space.blocks:
                yield index_key(space.namespace, key)

    # ---- statistics and checks

    def stats(self) -> StoreStats:
        """Return the store's statistics."""
        counters = self._counters
        return StoreStats(
            capacity_bytes=self._capacity_bytes,
            free_bytes=self._slots.pool_bytes + self._slots.free_slot_bytes,
            live_bytes=self._live_bytes,
            pinned_bytes=self._pinned_bytes,
            quarantined_bytes=self._quarantine_bytes,
            namespaces=len(self._spaces),
            blocks_live=sum(len(space.blocks) for space in self._spaces.values()),
            blocks_writing=self._writing,
            blocks_unlisted=self._unlisted,
            blocks_quarantined=sum(map(len, self._parked.values())),
            leases=len(self._leases),
            commits_total=counters.commits,
            aborts_total=counters.aborts,
            evictions_total=counters.evictions,
            extents_reclaimed_total=counters.extents_reclaimed,
            quarantines_total=counters.quarantines,
            leases_expired_total=self._leases.expired_total,
            no_space_total=counters.no_space,
        )

    def check_integrity(self) -> None:
        """Raise AssertionError unless slots, blocks, leases and policies agree. O(everything). For tests."""
        check_reference(self)

    # ---- leases and slot release

    @staticmethod
    def _held(block: Block) -> bool:
        """Return whether a lease keeps this block in its slot. Every path that reuses a slot checks this."""
        return block.pins > 0

    def _unpin(self, lease: Lease[Block]) -> None:
        for block in lease.blocks:
            block.pins -= 1
            if not block.pins:
                self._pinned_bytes -= block.length
                if block.state is UNLISTED:
                    self._unlisted -= 1
                    self._free(block)

    def _affordable(self, blocks: Sequence[Block | None], block_bytes: int, holder: Hashable) -> int:
        """Return how many leading entries can be pinned within the limits."""
        room = self._leases.room(holder)
        unpinned_room = self._pinned_bytes_max - self._pinned_bytes
        fresh: set[Block] = set()
        for position, block in enumerate(blocks):
            if block is None:
                continue
            room -= block_bytes
            if not block.pins:
                fresh.add(block)
            if room < 0 or len(fresh) * block_bytes > unpinned_room:
                return position
        return len(blocks)

    def _end_writing(self, reservation: Reservation) -> _Space | None:
        """End a reservation. Return its namespace, or None if that has been dropped."""
        if reservation.state is not WRITING:
            raise LocalProtocolError("the slot reservation has already ended", state=reservation.state.name)
        self._writing -= 1
        space = self._spaces.get(reservation.namespace)
        if space is None or space.writing.get(reservation.key) is not reservation:
            return None  # dropped, and perhaps registered anew since
        del space.writing[reservation.key]
        return space

    def _drop(self, space: _Space, block: Block) -> None:
        """Unlist a live block and free its slot, now or when the last lease on it ends."""
        del space.blocks[block.key]
        space.size.policy.remove(block)
        self._live_bytes -= block.length
        self._events.add(index_key(space.namespace, block.key), Tier.GONE)
        if self._held(block):
            block.state = UNLISTED
            self._unlisted += 1
        else:
            self._free(block)

    def _free(self, block: Block) -> None:
        block.state = FREE
        self._slots.free(block.offset)

    def _evict(self, block: Block) -> None:
        self._counters.evictions += 1
        self._drop(self._spaces[block.namespace], block)

    # ---- eviction

    def _make_room(self, size: _SizeClass, now: float) -> bool:
        """Try to free a slot of this size by expiring leases or evicting. Return False if nothing can be evicted."""
        if self._leases.expire(now):
            return True  # a deleted block's slot may have come free; otherwise we are called again
        own = size.policy.victim(self._held)
        if len(self._sizes) > 1 and self._reclaim_extent(size, None if own is None else now - own.used_at, now):
            return True
        if own is None:
            return False
        self._evict(own)
        return True

    def _reclaim_extent(self, size: _SizeClass, own_idle_s: float | None, now: float) -> bool:
        """Evict a whole extent from the other slot size with the coldest block, if that block is cold enough."""
        coldest: tuple[float, _SizeClass] | None = None
        for other in self._sizes.values():
            if other is not size:
                victim = other.policy.victim(self._held)
                if victim is not None and (coldest is None or victim.used_at < coldest[0]):
                    coldest = victim.used_at, other
        if coldest is None or (own_idle_s is not None and now - coldest[0] <= RECLAIM_AGE_RATIO * own_idle_s):
            return False
        window = self._empty_window(coldest[1], size)
        for block in window:
            self._evict(block)
        self._counters.extents_reclaimed += bool(window)
        return bool(window)

    def _empty_window(self, donor: _SizeClass, size: _SizeClass) -> list[Block]:
        """Return the blocks to evict to free adjacent units around one of the donor's coldest blocks, if possible."""

        def is_evictable(block: Block) -> bool:
            return block.state is LIVE and not self._held(block)

        def is_donors(block: Block) -> bool:
            return is_evictable(block) and slot_bytes_for(block.length) == donor.slot_bytes

        for victim in islice(donor.policy.victims(self._held), RECLAIM_VICTIMS_TRIED):
            for may_evict in (is_donors, is_evictable):
                if window := self._slots.window(victim.offset, size.slot_bytes, may_evict):
                    return window
        return []
