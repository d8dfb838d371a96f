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
from typing import Final

from p2pkv._native import Store
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.store.eviction.policy import Key, Policy

HEADROOM_FRACTION: Final = 1 / 16
"""Eviction headroom: the fraction of the store's capacity that is kept either free or queued for eviction."""
HEADROOM_BLOCKS_MIN: Final = 256
"""Minimum number of arena slots kept free or queued for eviction. Capped at a quarter of the store's capacity.

The value matches the batch size of ``agent/cache/writer.py``. The writer needs space for a whole batch, because it
stores the batch before the eviction policy can reject any of its blocks.
"""
ARRIVAL_TIMEOUT_S: Final = 60.0
"""Timeout in seconds for an engine to compute and store a block after a cache miss on that block."""
VICTIMS_PER_STEP: Final = 1024
"""Maximum number of blocks selected for eviction in one step. Selecting this many takes about 2 ms."""
ATTEMPTS_PER_STEP: Final = 4
"""Maximum number of calls to the eviction policy in one round of selecting blocks to evict.

Several calls may be needed because the policy can return blocks that are no longer stored.
"""

_INVERT_FLAGS: Final = bytes([1, 0]) + bytes(254)


class EvictionAdvisor:
    """Applies one eviction policy to all KV blocks that have the same arena slot size. Not thread-safe.

    Memory use is bounded by the policy's own limits and the store's capacity. The policy identifies a block by its
    64-bit index key. The store identifies a block by an ID (called ``place`` in the code) that consists of the 8-byte
    namespace followed by the block hash.

    Args:
        namespace: ID of any namespace whose blocks have the slot size to manage.
        policy: factory that creates the policy, given the capacity in blocks.
    """

    def __init__(self, store: Store, namespace: int, policy: Callable[[int], Policy]) -> None:
        live, free, _ = store.room(namespace)
        self._store = store
        self._namespace = namespace
        self._policy = policy(live + free)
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
        self._namespace = namespace  # the namespace most recently known to be open
        name = namespace.to_bytes(8, "little")
        keys, places = unpack_keys(index_keys(namespace, chain)).tolist(), [name + key for key in chain]
        missing = self._store.spare(places).translate(_INVERT_FLAGS)
        for key in compress(keys, missing):
            self._expected.pop(key, None)
            self._expected[key] = now + ARRIVAL_TIMEOUT_S
            self._rejected.pop(key, None)
        self._kept.update(zip(keys, places, strict=True))
        self._policy.use(keys, now)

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
        while self._expected and next(iter(self._expected.values())) < now:
            del self._expected[next(iter(self._expected))]
        while self._rejected and next(iter(self._rejected.values()))[0] < now:
            del self._rejected[next(iter(self._rejected))]
        live, free, chosen = self._store.room(self._namespace)
        capacity = live + free
        headroom = max(int(HEADROOM_FRACTION * capacity), min(HEADROOM_BLOCKS_MIN, capacity // 4), 1)
        shortfall = headroom + min(len(self._expected), capacity // 4) - free - chosen
        if not live or shortfall <= headroom // 2:
            return False
        more, shortfall = shortfall > VICTIMS_PER_STEP, min(shortfall, VICTIMS_PER_STEP)
        shortfall -= self._queue_untracked(shortfall)
        for _ in range(ATTEMPTS_PER_STEP):
            count = min(shortfall, len(self._kept))
            if count <= 0:
                break
            shortfall -= self._queue_victims(self._policy.evict(count, now))
        return more

    def _queue_untracked(self, count: int) -> int:
        """Scan the least recently used blocks, and queue for eviction those that the eviction policy does not track.

        Blocks that the policy wants to keep are marked as recently used. Return the number of blocks queued.
        """
        packed, places = self._store.next(self._namespace, count)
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
