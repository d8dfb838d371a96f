"""The part of the default eviction policy that lets nodes share their memory as one pool.

A node *owns* a block that it stores and has not marked as *borrowed*. A *value* is a block's expected number of reuses
per second, and a node's *price* is the value of the blocks that it would evict next.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import compress
from typing import Final, NamedTuple, cast

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import unpack_keys
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import EvictionAdvisor
from p2pkv.store.eviction.checkpoints import CheckpointTable
from p2pkv.store.eviction.policy import Key
from p2pkv.store.eviction.reuse import Change, History, ReuseAware
from p2pkv.wire.pool import Usage

_NOT: Final = bytes([1]) + bytes(255)


class Victim(NamedTuple):
    """A prompt that is close to eviction. Its first ``shared`` blocks also serve other prompts."""

    key: Key
    """The index key of its last block."""
    keys: bytes
    usage: list[Usage]
    shared: int


class PooledAdvisor(EvictionAdvisor):
    """An advisor for the ``reuse`` policy that can also value prompts, take them over and give them up."""

    def __init__(self, store: DramStore, namespace: int, on_use: Callable[[Change], None] | None = None) -> None:
        super().__init__(store, namespace, partial(ReuseAware, on_use=on_use))
        self._reuse = cast(ReuseAware, self._policy)
        self._leaves = self._reuse.leaves
        self.checkpoints = CheckpointTable(store, self._tracked, self._track)

    def use(self, chain: Chain, now: float) -> None:
        """Report a lookup of a prompt to the policy, and thin out the checkpoints of its earlier turns."""
        super().use(chain, now)
        self.checkpoints.thin_out(chain)

    def _policy_keys(self, chain: Chain) -> Sequence[Key]:
        return array("Q", chain.keys)

    def _grow(self, blocks: Chain, now: float) -> bool:
        last = blocks.predecessor
        return (
            last is not None and self._tracked.is_kept(last) and self._reuse.grow(last, blocks.keys, self._advance(now))
        )

    def snapshot(self) -> Iterator[bytes]:
        """Return what the policy knows about the cached blocks. See :meth:`ReuseAware.snapshot`."""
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
    def lead(self) -> float:
        """This node's recent hits with the learned order minus those with LRU, in blocks."""
        return self._reuse.shadows.lead

    def set_peers_lead(self, lead: float) -> None:
        """Choose between the learned order and LRU together with peers, given the sum of their :attr:`lead`."""
        self._reuse.choose_order(lead)

    def observations(self) -> bytes:
        """Return the reuse counts that this node has observed."""
        return self._leaves.observations()

    def learn_from(self, others: bytes) -> None:
        """Learn also from the concatenated :meth:`observations` of peers, which replace those given earlier."""
        self._leaves.learn_from(others)
        self._reuse.shadows.learn_from(others)

    def has_free_memory(self, namespace: int, blocks: int) -> bool:
        """Return whether ``blocks`` more blocks fit without using the eviction headroom."""
        room = self.room(namespace)
        return room.free - self._arriving(room) - blocks >= room.headroom

    def spare_blocks(self, namespace: int) -> int:
        """Return how many more blocks fit, after the expected ones, if only borrowed blocks are evicted."""
        room = self.room(namespace)
        return room.free + min(room.queued, self._store.borrowed_bytes() // room.slot_bytes) - self._arriving(room)

    def tracked_depth(self, chain: Chain) -> int:
        """Return the number of leading blocks of a prompt that the policy keeps."""
        return self._leaves.cached_prefix(chain.keys)

    def tracks(self, chain: Chain) -> bytes:
        """Return a byte per block: 1 if the policy keeps it, or will keep it when it arrives."""
        return self._tracked.keeps(chain.keys)

    def price(self, namespace: int, blocks: int, now: float) -> float:
        """Return the highest value among the blocks that would be evicted to store ``blocks`` more."""
        short = blocks - max(0, self.spare_blocks(namespace))
        return self._leaves.price(short, self._advance(now)) if short > 0 else 0.0

    def value(self, usage: Usage) -> float:
        """Return the value of blocks with this history."""
        return self._leaves.value(usage)

    def next_victim(self, blocks: int, value_min: float, skipped: Collection[Key], now: float) -> Victim | None:
        """Return the first prompt with blocks worth more than ``value_min`` among the next ``blocks`` victims.

        ``skipped`` has the :attr:`Victim.key` of the prompts to leave out.
        """
        for keys, usage, shared, _ in self._leaves.next_victims(
            blocks, value_min, len(skipped) + 1, self._advance(now)
        ):
            if (last := unpack_keys(keys)[-1]) not in skipped and 0 not in self._tracked.keeps(keys):
                return Victim(last, keys, usage, shared)
        return None

    def chain_of(self, victim: Victim) -> Chain | None:
        """List the blocks of a victim, unless some are no longer tracked. This creates an object per block."""
        namespace, hashes = self._tracked.hashes(victim.keys)
        return Chain(namespace, hashes, victim.keys) if hashes else None

    def adopt(self, chain: Chain, usage: Sequence[Usage], now: float) -> None:
        """Keep a prompt with the history that it had on another node. ``usage`` must cover the chain exactly."""
        self._track(chain, now)
        self._reuse.adopt(self._policy_keys(chain), usage, self._now)

    def release(self, chain: Chain, first: int, now: float) -> None:
        """Give up the blocks of a prompt from position ``first``, because another node now owns them."""
        self._leaves.release(chain.keys, first, self._advance(now))
        self._tracked.forget(chain.unpacked[first:])
        self._store.borrow(chain.namespace, chain.hashes[first:])

    def borrow(self, chain: Chain) -> None:
        """Mark blocks as copies of a peer's blocks, except those that the policy keeps."""
        kept = self.tracks(chain)
        spare = list(compress(chain.hashes, kept.translate(_NOT))) if 1 in kept else chain.hashes
        self._store.borrow(chain.namespace, spare)
