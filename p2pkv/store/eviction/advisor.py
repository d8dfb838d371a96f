"""Applies an eviction policy to the native (C++) block store.

The store performs all evictions itself, in LRU order. This module moves the blocks that the policy selects to the
eviction end of the LRU list ahead of time. As a result, puts and loads never wait for the policy, and a bad policy can
only lower the hit rate.

Blocks that the policy wants to keep are marked as recently used. Blocks that the policy has not seen, such as those
stored by peers or other programs, are evicted in plain LRU order.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from p2pkv._native import TrackedBlocks
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.hashing import pack_keys
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.policy import Key, Policy

HEADROOM_FRACTION: Final = 1 / 16
"""Eviction headroom: the fraction of the store's capacity that is kept either free or queued for eviction."""
EXPECTED_FRACTION: Final = 1 / 4
"""Maximum fraction of the store that is set aside for expected blocks. Many never come, such as recurrent states."""
ONE_PROMPT_FRACTION: Final = 3 / 4
"""The same limit if the latest prompt alone needs more. Without room, its last blocks would evict its first ones."""
STORE_BATCH_BLOCKS: Final = 256
"""Number of blocks that the agent stores at once."""
ARRIVAL_TIMEOUT_S: Final = 60.0
"""Timeout in seconds for an engine to compute and store a block after a cache miss on that block."""
VICTIMS_PER_STEP: Final = 1024
"""Maximum number of blocks selected for eviction in one step. Selecting this many takes about 0.2 ms."""
ROUNDS_PER_STEP: Final = 32
ATTEMPTS_PER_STEP: Final = 4
"""Maximum number of calls to the eviction policy in one round of selecting blocks to evict.

Several calls may be needed because the policy can return blocks that are no longer stored.
"""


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
    64-bit index key, and the store by its namespace and hash. A native table translates between the two.

    Args:
        namespace: the namespace whose block size determines the capacity that the policy is told.
        policy: factory that creates the policy, given the capacity in blocks.
        has_lower_tier: whether blocks are written to a disk or to shared storage before their eviction.
    """

    def __init__(
        self, store: DramStore, namespace: int, policy: Callable[[int], Policy], *, has_lower_tier: bool = False
    ) -> None:
        self._has_lower_tier = has_lower_tier
        self._dram = store
        self._store = store.core
        self._policy = policy(store.stats().capacity_bytes // slot_bytes_for(store.block_bytes(namespace)))
        self._now = 0.0
        self._latest_missing = 0  # blocks of the latest prompt that were not stored
        self._sizes: dict[int, tuple[int, float]] = {}
        """Maps each slot size to the namespace that used it last, and to the time of that use."""
        self._tracked = TrackedBlocks(store.core)

    def use(self, chain: Chain, now: float) -> None:
        """Report an engine's lookup of a prompt's blocks to the eviction policy.

        Blocks that are not in the store are recorded as expected, because the engine will compute and store them soon.
        """
        self._track(chain, now)
        self._policy.use(self._policy_keys(chain), self._now)

    def extend(self, batch: StoreBatch, now: float) -> None:
        """Report a store that continues a prompt, if its blocks go beyond the prompt's lookup."""
        if self._tracked.is_kept(last := batch.blocks.unpacked[-1]) or self._tracked.is_rejected(last):
            return
        if self._grow(batch.blocks, now):
            self._track(batch.blocks, now)
            return
        prompt = batch.whole()
        keys = prompt.unpacked
        kept = bisect_left(keys, True, key=lambda key: not self._tracked.is_kept(key))
        if 0 not in self._store.owned(prompt.namespace, prompt.hashes[kept : batch.start]):
            self._track(prompt[kept:], now)
            self._policy.extend(self._policy_keys(prompt), kept, self._now)

    def _grow(self, blocks: Chain, now: float) -> bool:
        """Append blocks to their predecessor in the policy. Return False if it needs their whole prompt."""
        return False

    def room(self, namespace: int) -> Room:
        """Return the block counts of a namespace's slot size."""
        return Room(namespace, slot_bytes_for(self._dram.block_bytes(namespace) or 1), *self._store.room(namespace))

    def _arriving(self, room: Room, share: float = 1.0) -> int:
        """Return the number of slots to set aside for a slot size's ``share`` of the expected blocks."""
        one_prompt = min(self._latest_missing, ONE_PROMPT_FRACTION * room.capacity)
        return int(min(share * self._tracked.expected, max(EXPECTED_FRACTION * room.capacity, one_prompt)))

    def _advance(self, now: float) -> float:
        """Return the policy's time, which never runs backwards, although queued lookups carry their arrival time."""
        self._now = max(self._now, now)
        return self._now

    def _policy_keys(self, chain: Chain) -> Sequence[Key]:
        """Return a chain's keys in the form that suits the policy."""
        return chain.unpacked.tolist()

    def _track(self, chain: Chain, now: float) -> None:
        """Take a prompt's blocks out of the eviction queues, and expect those that are missing."""
        now = self._advance(now)
        self._sizes[slot_bytes_for(self._dram.block_bytes(chain.namespace))] = chain.namespace, now
        self._latest_missing = self._tracked.track(chain.namespace, chain.hashes, chain.keys, now + ARRIVAL_TIMEOUT_S)

    def on_blocks_stored(self, keys: Sequence[Key]) -> None:
        """Handle newly stored KV blocks. If the eviction policy selected a block for eviction before the block was
        stored, queue that block for eviction now.
        """
        self._tracked.on_stored(pack_keys(keys))

    def forget_retired(self, now: float) -> bool:
        """Forget some retired blocks, which the store evicts without the policy. Return whether more may be left.

        A policy cannot be told which ones, so it gives up as many as it has too many. Stored ones revert to LRU order.
        """
        excess = self._tracked.kept - self._tracked.expected - self._dram.stats().blocks_live
        if excess <= 0:
            return False
        kept = self._tracked.kept
        self._tracked.forget(pack_keys(self._policy.evict(min(excess, VICTIMS_PER_STEP), self._advance(now))))
        return self._tracked.kept < kept

    def select_victims(self, now: float) -> bool:
        """Select blocks to evict if too few slots are free or already queued for eviction.

        The work per call is limited. Return True if the caller should call again to select more blocks.
        """
        now = self._advance(now)
        self._tracked.expire(now)
        # Rejected blocks free no slot for the rest of their prompt, which may arrive before the next call.
        rejected_max = self._tracked.rejected + VICTIMS_PER_STEP
        for _ in range(ROUNDS_PER_STEP):
            rejected, more = self._tracked.rejected, self._select_round(now)
            if self._tracked.rejected == rejected:
                return more
            if more or self._tracked.rejected >= rejected_max:
                break
        return True

    def _select_round(self, now: float) -> bool:
        shortfalls = self._shortfalls(now)
        total = sum(shortfalls.values())
        shortfall = min(total, VICTIMS_PER_STEP)
        for namespace, count in shortfalls.items():
            shortfall -= self._queue_untracked(namespace, min(count, shortfall))
        for _ in range(ATTEMPTS_PER_STEP):
            count = min(shortfall, self._tracked.kept)
            if count <= 0:
                break
            shortfall -= self._tracked.queue_victims(pack_keys(self._policy.evict(count, now)), now)
        # The victims may have had other sizes than the one that is short.
        return total > VICTIMS_PER_STEP or (total > 0 >= shortfall and len(self._sizes) > 1)

    def _queue_untracked(self, namespace: int, count: int) -> int:
        """Queue the untracked blocks among a slot size's next victims, and the colder ones of the other sizes.

        Otherwise the policy would give up another size's prompts, while older blocks of that size stay.
        """
        queued = self._tracked.queue_untracked(namespace, count)
        for other, _ in self._sizes.values():
            if other != namespace:
                queued += self._tracked.queue_untracked(other, count - queued, colder_than=namespace)
        return queued

    def _shortfalls(self, now: float) -> dict[int, int]:
        """Return the number of victims that each slot size in use lacks, keyed by a namespace of that size.

        The store moves memory to a size that has no victims queued, so the victims of all sizes count together.
        """
        self._sizes = {size: last for size, last in self._sizes.items() if self._dram.block_bytes(last[0])}
        rooms = [self.room(namespace) for namespace, _ in self._sizes.values()]
        live, latest = sum(room.live for room in rooms), max((at for _, at in self._sizes.values()), default=now)
        shortfalls, wanted_bytes = {}, 0
        for room in rooms:
            if not room.live:
                continue
            headroom = max(room.headroom, room.batch)
            share, available = room.live / live, room.free + room.queued
            # Rejected blocks need slots too, or they evict their own predecessors before a lower tier has those.
            awaited = self._tracked.latest_awaited if self._has_lower_tier else 0
            needed = int(min(share * awaited, ONE_PROMPT_FRACTION * room.capacity))
            wanted = max(needed, headroom + self._arriving(room, share))
            wanted_bytes += wanted * room.slot_bytes
            in_use = self._sizes[room.slot_bytes][1] > latest - ARRIVAL_TIMEOUT_S
            if in_use and (needed > available or wanted - available > headroom // 2):
                shortfalls[room] = wanted - available
        lacking_bytes = wanted_bytes - sum(room.queued * room.slot_bytes for room in rooms)
        counts = {room.namespace: min(count, lacking_bytes // room.slot_bytes) for room, count in shortfalls.items()}
        return {namespace: count for namespace, count in counts.items() if count > 0}
