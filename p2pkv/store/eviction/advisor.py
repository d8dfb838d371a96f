"""Applies an eviction policy to the native (C++) block store.

The store performs all evictions itself, in LRU order. This module moves the blocks that the policy selects to the
eviction end of the LRU list ahead of time. As a result, puts and loads never wait for the policy, and a bad policy can
only lower the hit rate.

Blocks that the policy wants to keep are marked as recently used. Blocks that the policy has not seen, such as those
stored by peers or other programs, are evicted in plain LRU order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final, NamedTuple

from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.policy import Key, Policy

HEADROOM_FRACTION: Final = 1 / 16
"""Eviction headroom: the fraction of the store's capacity that is kept either free or queued for eviction."""
SURPLUS_FACTOR: Final = 2
"""Multiple of the headroom at which selection stops even though one slot size has no victims queued. The store then
moves memory to that size from the sizes that have a surplus.
"""
EXPECTED_FRACTION: Final = 1 / 4
"""Maximum fraction of the store that is set aside for expected blocks. Many never come, such as recurrent states."""
ONE_PROMPT_FRACTION: Final = 3 / 4
"""The same limit if the latest prompt alone needs more. Without room, its last blocks would evict its first ones."""
STORE_BATCH_BLOCKS: Final = 256
"""Number of blocks that the agent stores at once."""
ARRIVAL_TIMEOUT_S: Final = 60.0
"""Timeout in seconds for an engine to compute and store a block after a cache miss on that block."""
VICTIMS_PER_STEP: Final = 1024
"""Maximum number of blocks selected for eviction in one step. Selecting this many takes about 2 ms."""
ATTEMPTS_PER_STEP: Final = 4
"""Maximum number of calls to the eviction policy in one round of selecting blocks to evict.

Several calls may be needed because the policy can return blocks that are no longer stored.
"""

_INVERT_FLAGS: Final = bytes([1, 0]) + bytes(254)


class Room(NamedTuple):
    """Block counts of one slot size. ``namespace`` is any namespace with that size."""

    namespace: int
    slot_bytes: int
    live: int
    free: int
    queued: int

    @property
    def capacity(self) -> int:
        """The number of blocks that fit without taking memory from another slot size."""
        return self.live + self.free

    @property
    def headroom(self) -> int:
        """The number of slots to keep free or queued for eviction."""
        return max(int(HEADROOM_FRACTION * self.capacity), 1)

    @property
    def batch(self) -> int:
        """The number of slots to keep for one batch of stores, which arrives before the policy can reject any of it."""
        return min(STORE_BATCH_BLOCKS, self.capacity // 4)


class EvictionAdvisor:
    """Applies one eviction policy to all KV blocks of a store, whatever their size. Not thread-safe.

    The KV groups of a model are used together, so one policy gives them the same lifetime.

    Memory use is bounded by the policy's own limits and the store's capacity. The policy identifies a block by its
    64-bit index key. The store identifies a block by an ID (called ``place`` in the code) that consists of the 8-byte
    namespace followed by the block hash.

    Args:
        namespace: the namespace whose block size determines the capacity that the policy is told.
        policy: factory that creates the policy, given the capacity in blocks.
    """

    def __init__(self, store: DramStore, namespace: int, policy: Callable[[int], Policy]) -> None:
        self._dram = store
        self._store = store.core
        self._policy = policy(store.stats().capacity_bytes // slot_bytes_for(store.block_bytes(namespace)))
        self._now = 0.0
        self._latest_missing = 0  # blocks of the latest prompt that were not stored
        self._sizes: dict[int, tuple[int, float]] = {}
        """Maps each slot size to the namespace that used it last, and to the time of that use."""
        self._kept: dict[Key, bytes] = {}
        """Maps the index key of each block that the eviction policy considers cached to the block's ID in the store."""
        self._expected: dict[Key, float] = {}
        """Blocks that missed the cache and that an engine is expected to store soon, each mapped to the entry's expiry
        time.
        """
        self._rejected: dict[Key, tuple[float, bytes]] = {}
        """Blocks that the eviction policy evicted before they were stored, each mapped to (expiry time, block ID in the
        store).
        """

    def use(self, namespace: int, chain: Sequence[bytes], now: float) -> None:
        """Report an engine's lookup of a prompt's blocks to the eviction policy.

        Blocks that are not in the store are recorded as expected, because the engine will compute and store them soon.
        """
        self._policy.use(self._track(namespace, chain, now), self._now)

    def room(self, namespace: int) -> Room:
        """Return the block counts of a namespace's slot size."""
        return Room(namespace, slot_bytes_for(self._dram.block_bytes(namespace) or 1), *self._store.room(namespace))

    def _arriving(self, room: Room, share: float = 1.0) -> int:
        """Return the number of slots to set aside for a slot size's ``share`` of the expected blocks."""
        one_prompt = min(self._latest_missing, ONE_PROMPT_FRACTION * room.capacity)
        return int(min(share * len(self._expected), max(EXPECTED_FRACTION * room.capacity, one_prompt)))

    def _advance(self, now: float) -> float:
        """Return the policy's time, which never runs backwards, although queued lookups carry their arrival time."""
        self._now = max(self._now, now)
        return self._now

    def _track(self, namespace: int, chain: Sequence[bytes], now: float) -> list[Key]:
        """Take a prompt's blocks out of the eviction queues, expect those that are missing, and return their keys."""
        now = self._advance(now)
        self._sizes[slot_bytes_for(self._dram.block_bytes(namespace))] = namespace, now
        name = namespace.to_bytes(8, "little")
        keys, places = unpack_keys(index_keys(namespace, chain)).tolist(), [name + key for key in chain]
        missing = self._store.spare(places).translate(_INVERT_FLAGS)
        self._latest_missing = missing.count(1)
        for key in compress(keys, missing):
            self._expected.pop(key, None)
            self._expected[key] = now + ARRIVAL_TIMEOUT_S
            self._rejected.pop(key, None)
        self._kept.update(zip(keys, places, strict=True))
        return keys

    def on_blocks_stored(self, keys: Sequence[Key]) -> None:
        """Handle newly stored KV blocks. If the eviction policy selected a block for eviction before the block was
        stored, queue that block for eviction now.
        """
        rejected = []
        for key in keys:
            if self._expected.pop(key, None) is None and (found := self._rejected.pop(key, None)) is not None:
                rejected.append(found[1])
        if rejected:
            self._store.choose(rejected)

    def select_victims(self, now: float) -> bool:
        """Select blocks to evict if too few slots are free or already queued for eviction.

        The work per call is limited. Return True if the caller should call again to select more blocks.
        """
        now = self._advance(now)
        while self._expected and next(iter(self._expected.values())) < now:
            del self._expected[next(iter(self._expected))]
        while self._rejected and next(iter(self._rejected.values()))[0] < now:
            del self._rejected[next(iter(self._rejected))]
        shortfalls = self._shortfalls(now)
        total = sum(shortfalls.values())
        shortfall = min(total, VICTIMS_PER_STEP)
        for namespace, count in shortfalls.items():
            shortfall -= self._queue_untracked(namespace, min(count, shortfall))
        for _ in range(ATTEMPTS_PER_STEP):
            count = min(shortfall, len(self._kept))
            if count <= 0:
                break
            shortfall -= self._queue_victims(self._policy.evict(count, now))
        # The victims may have had other sizes than the one that is short.
        return total > VICTIMS_PER_STEP or (total > 0 >= shortfall and len(self._sizes) > 1)

    def _shortfalls(self, now: float) -> dict[int, int]:
        """Return the number of victims that each slot size in use lacks, keyed by a namespace of that size."""
        self._sizes = {size: last for size, last in self._sizes.items() if self._dram.block_bytes(last[0])}
        rooms = [self.room(namespace) for namespace, _ in self._sizes.values()]
        live, latest = sum(room.live for room in rooms), max((at for _, at in self._sizes.values()), default=now)
        shortfalls, wanted_bytes = {}, 0
        for room in rooms:
            if not room.live:
                continue
            headroom = max(room.headroom, room.batch)
            wanted = headroom + self._arriving(room, room.live / live)
            wanted_bytes += wanted * room.slot_bytes
            in_use = self._sizes[room.slot_bytes][1] > latest - ARRIVAL_TIMEOUT_S
            if in_use and wanted - room.free - room.queued > headroom // 2:
                shortfalls[room.namespace] = wanted - room.free - room.queued
        queued_bytes = sum(room.queued * room.slot_bytes for room in rooms)
        return shortfalls if queued_bytes < SURPLUS_FACTOR * wanted_bytes else {}

    def _queue_untracked(self, namespace: int, count: int) -> int:
        """Scan the least recently used blocks, and queue for eviction those that the eviction policy does not track.

        Blocks that the policy wants to keep are marked as recently used. Return the number of blocks queued.
        """
        packed, places = self._store.next(namespace, count)
        kept = [key in self._kept for key in unpack_keys(packed)]
        self._store.spare(list(compress(places, kept))[::-1])
        return sum(self._store.choose([place for place, known in zip(places, kept, strict=True) if not known]))

    def _queue_victims(self, victims: Sequence[Key]) -> int:
        """Queue the given KV blocks for eviction, and return the number of arena slots that evicting them will free.

        A block that an engine has yet to store is queued later, when it is stored.
        """
        places = [self._kept.pop(key) for key in victims]
        queued = self._store.choose(places)
        slots = sum(queued)
        for key, place in compress(zip(victims, places, strict=True), queued.translate(_INVERT_FLAGS)):
            if (until := self._expected.pop(key, None)) is not None:
                self._rejected[key] = until, place
                slots += 1
        return slots
