"""The part of the ``reuse`` and ``lru`` policies that lets nodes share their memory as one pool.

A stored block is *needed* unless it is known to be kept elsewhere, or is retired. A *value* is a block's expected
number of reuses per second, and a node's *price* is the value of the blocks that it would evict next.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress, islice
from typing import Final, NamedTuple, cast

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.ranges import Ranges
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import UNNEEDED_KEPT_ONE_IN, DramStore
from p2pkv.store.eviction.advisor import STORE_BATCH_BLOCKS, EvictionAdvisor, Room
from p2pkv.store.eviction.checkpoints import CheckpointTable
from p2pkv.store.eviction.policy import Key
from p2pkv.store.eviction.reuse import Change, History, LeafLru, ReuseAware
from p2pkv.wire.pool import Usage

FREE_FRACTION: Final = 1 / 4
"""Fraction of the arena that duplicates leave free."""
RESERVE_FRACTION: Final = 3 / 32
"""Fraction of the arena that forwarding keeps spare for borrowed reads and for stores without a lookup."""
FULL_RESERVE_FRACTION: Final = 1 / 32
"""The same fraction in a full cell, where each spare slot costs a cached block."""
POLL_WEIGHT: Final = 1 / 16
SPARE_CHECKED_MAX: Final = 2 * STORE_BATCH_BLOCKS
"""Number of spare blocks up to which their count is exact in an arena with several slot sizes."""
FORGET_STEP_BLOCKS: Final = 16_384
"""Number of retired blocks that the policy forgets in one step."""


class Victim(NamedTuple):
    """A prompt that is close to eviction. Its first ``shared`` blocks also serve other prompts."""

    keys: bytes
    usage: list[Usage]
    shared: int
    value: float
    """The mean value of the other blocks."""
    adopted: bool
    """Whether it has moved since its last use."""

    @property
    def blocks(self) -> int:
        """The length of the prompt."""
        return len(self.keys) // KEY_BYTES


class PooledAdvisor(EvictionAdvisor):
    """An advisor that can also value prompts, take them over and give them up."""

    def __init__(
        self,
        store: DramStore,
        namespace: int,
        on_use: Callable[[Change], None] | None = None,
        *,
        learns: bool = True,
        has_lower_tier: bool = False,
    ) -> None:
        policy = partial(ReuseAware if learns else LeafLru, on_use=on_use)
        super().__init__(store, namespace, policy, has_lower_tier=has_lower_tier)
        self._reuse = cast(LeafLru, self._policy)
        self._leaves = self._reuse.leaves
        self._leaves.watch_queue(self._tracked)
        self._missed = 0
        self._unknown_protection_until = 0.0
        self._peers_with_room = 1.0  # a moving average over polls of 1 if any peer had room, or else 0
        self.checkpoints = CheckpointTable(store, self._leaves, self._tracked, self._track)

    def use(self, chain: Chain, now: float) -> None:
        """Report a lookup of a prompt to the policy."""
        super().use(chain, now)
        self.checkpoints.expect(chain, now)

    def _policy_keys(self, chain: Chain) -> Sequence[Key]:
        return array("Q", chain.keys)

    def _track(self, chain: Chain, now: float) -> None:
        super()._track(chain, now)
        self._missed += self._latest_missing

    def _grow(self, blocks: Chain, now: float) -> bool:
        last = blocks.predecessor
        return (
            last is not None and self._tracked.is_kept(last) and self._reuse.grow(last, blocks.keys, self._advance(now))
        )

    def protect(self, keys: bytes, seconds: float, now: float) -> int:
        """For a while, evict what this node owns of a prompt only after all other blocks. Return its length."""
        now = self._advance(now)
        depth = self._leaves.protect(keys, now + seconds, now)
        self._tracked.recall(keys[: depth * KEY_BYTES])
        self._tracked.set_knows_protection(now >= self._unknown_protection_until)
        return depth

    def on_unknown_protection(self, until: float) -> None:
        """Until a time, let the store keep protected blocks that the policy selects as victims."""
        self._unknown_protection_until = until
        self._tracked.set_knows_protection(False)

    def forget_retired(self, now: float) -> bool:
        """Forget some prompts of retired layouts. Return whether more may be left."""
        return self._tracked.forget_retired(self._leaves, FORGET_STEP_BLOCKS, self._advance(now)) >= FORGET_STEP_BLOCKS

    def snapshot(self) -> Iterator[bytes]:
        """Return what the policy knows about the cached blocks. See :meth:`LeafLru.snapshot`."""
        return self._reuse.snapshot(self._now)

    def restore(self, history: Sequence[History], now: float) -> None:
        """Give a new advisor the history of the stored blocks. Finish with :meth:`track_restored` before any use."""
        self._reuse.restore(history, self._advance(now))
        self._sizes = {slot_bytes_for(each.block_bytes): (each.namespace, now) for each in self._dram.layouts()}
        self._tracked.begin_restore(self._leaves, [namespace for namespace, _ in self._sizes.values()], now)

    def track_restored(self, count: int) -> bool:
        """Track up to ``count`` more of the restored blocks, and return whether any may be left."""
        return self._tracked.restore(count)

    @property
    def cell_is_full(self) -> bool:
        """Whether most recent polls found no peer with room, so that last copies are evicted in any case."""
        return self._peers_with_room < 1 / 2

    @property
    def reserve(self) -> float:
        """The fraction of the arena, or of a quota, that forwarding keeps spare."""
        return FULL_RESERVE_FRACTION if self.cell_is_full else RESERVE_FRACTION

    @property
    def expected(self) -> int:
        """The number of blocks that lookups have missed, and that have yet to be stored."""
        return self._tracked.expected

    def record_poll(self, *, found_room: bool) -> None:
        """Record whether any peer could take a prompt without evicting."""
        self._peers_with_room += POLL_WEIGHT * (found_room - self._peers_with_room)

    def has_free_memory(self, namespace: int, blocks: int) -> bool:
        """Return whether ``blocks`` more blocks leave so much free that duplicates do no harm."""
        room = self.room(namespace)
        return room.free - self._tracked.expected - blocks >= FREE_FRACTION * room.capacity

    def spare_blocks(self, room: Room) -> int:
        """Return how many more blocks fit if no needed block is evicted."""
        kept = room.live // UNNEEDED_KEPT_ONE_IN
        spare = min(room.queued, self._store.unneeded_bytes() // room.slot_bytes - kept)
        has_other_sizes = self._dram.stats().blocks_live > room.live
        if spare > 0 and has_other_sizes:
            # The unneeded bytes include other sizes, but the store evicts this size's queued last copies before those.
            checked = kept + min(spare, SPARE_CHECKED_MAX)
            unneeded = self._count_unneeded(room.namespace, checked)
            if unneeded < checked:
                spare = unneeded - kept
        return room.free + max(0, spare)

    def _count_unneeded(self, namespace: int, most: int) -> int:
        """Count up to ``most`` unneeded blocks of a namespace's slot size. They come first in the eviction order."""

        def is_needed(place: bytes) -> bool:
            block_namespace = int.from_bytes(place[:8], "little")
            return 1 in self._store.needed(block_namespace, [place[8:]])

        _, places = self._store.next(namespace, most, True)
        return bisect_left(places, True, key=is_needed)

    def shortage(self, room: Room) -> int:
        """Return how many needed blocks must go for the expected ones and the reserve. A surplus is negative."""
        return self._incoming(room) + int(self.reserve * room.capacity) - self.spare_blocks(room)

    def demand(self, room: Room) -> int:
        """Return a running count of the blocks that have needed room. Borrowed blocks need none."""
        return self._missed - self._tracked.expected - self._tracked.rejected + self._incoming(room)

    def _incoming(self, room: Room) -> int:
        return max(self._arriving(room), min(self._tracked.latest_awaited, room.capacity // 2))

    def tracked_depth(self, chain: Chain) -> int:
        """Return the number of leading blocks of a prompt that the policy keeps."""
        return self._leaves.cached_prefix(chain.keys)

    def shared_depth(self, chain: Chain) -> int:
        """Return the number of leading blocks of a prompt that other kept conversations continue."""
        return self._leaves.shared_prefix(chain.keys)

    def tracks(self, chain: Chain) -> bytes:
        """Return a byte per block: 1 if the policy keeps it, or will keep it when it arrives."""
        return self._tracked.keeps(chain.keys)

    def wants(self, chain: Chain) -> bytes:
        """Return the result of :meth:`tracks`, with 1 also for awaited blocks that fit in the eviction queue.

        The policy often selects a forwarded prompt at once, although it is worth more than the blocks queued before.
        """
        wanted = bytearray(self.tracks(chain))
        if 0 in wanted and self._tracked.rejected:
            room, keys = self.room(chain.namespace), chain.unpacked
            kept = self._dram.present(chain.namespace, list(compress(chain.hashes, wanted))).count(0)
            rejected = (at for at in Ranges.where(wanted, 0) if self._tracked.is_rejected(keys[at]))
            Ranges.of(list(islice(rejected, max(0, room.free + room.queued - kept)))).fill(wanted, 1)
        return bytes(wanted)

    def price(self, namespace: int, blocks: int, now: float) -> float:
        """Return the mean value of what ``blocks`` more blocks would displace. A spare slot has no value."""
        shortage = self.shortage(self.room(namespace))
        if (displaced := min(blocks, blocks + shortage)) <= 0:
            return 0.0
        return self._leaves.price(displaced, self._advance(now), max(0, shortage)) * displaced / blocks

    def value(self, usage: Sequence[Usage], blocks: int) -> float:
        """Return the mean value of the last ``blocks`` blocks of a prompt with this history."""
        total, left = 0.0, blocks
        for part in reversed(usage):
            total += min(left, part[0]) * self._leaves.value(part)
            if (left := left - part[0]) <= 0:
                break
        return total / blocks

    def next_victims(self, blocks: int, most: int, now: float) -> list[Victim]:
        """Return up to ``most`` prompts that have blocks among the next ``blocks`` that the store will evict."""
        return [Victim(*each) for each in self._leaves.next_victims(blocks, most, self._advance(now))]

    def chain_of(self, keys: bytes) -> Chain | None:
        """List the blocks with these keys, unless some are no longer tracked. This creates an object per block."""
        namespace, hashes = self._tracked.hashes(keys)
        return Chain(namespace, hashes, keys) if hashes else None

    def adopt(self, chain: Chain, usage: Sequence[Usage], now: float) -> None:
        """Keep a prompt with the history that it had on another node. ``usage`` must cover the chain exactly."""
        super()._track(chain, now)  # adds no demand, or nodes could pass spare room around forever
        self._reuse.adopt(self._policy_keys(chain), usage, self._now)
        self.checkpoints.expect(chain, now)

    def release(self, chain: Chain, first: int, now: float) -> None:
        """Give up the blocks of a prompt from position ``first``, because another node now keeps them."""
        self._leaves.release(chain.keys, first, self._advance(now))
        self._tracked.forget(chain.unpacked[first:])
