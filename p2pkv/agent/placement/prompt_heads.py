"""Keeps new blocks from evicting the earlier blocks of their own prompt, in the arena and within a tenant's quota.

This raised the hit rate from 71.0 to 72.4 % on the agentic trace (one node with a quota), and from 54.9 to 90.1 % for
one chat that outgrows its quota.

A prompt can still lose its beginning in these cases:

* A client prefetches more than fits, or a peer reads as much from this node's GPU pages.
* Its KV groups fit one by one but not together, because each is compared with the whole arena or quota.
* A batch starts after block 16,384, because only that many preceding blocks are certain to be protected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.query.hybrid_groups import is_checkpoint_pool
from p2pkv.ranges import Ranges
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import ONE_PROMPT_FRACTION
from p2pkv.store.quotas import Quotas

PART_FRACTION: Final = 1 / 8
"""Fraction of the arena that a read of an oversized prompt fetches at a time."""
STALE_FRACTION: Final = 1 / 16
"""Fraction of the room that other blocks may move ahead of a growing prompt before all of it is marked again."""


class PromptHeads:
    """Applies block order to the arena while an engine stores or fetches blocks. Runs on the event loop thread.

    Args:
        kept_below: callback that returns whether a lower tier has a prompt's first blocks, or will write them.
    """

    def __init__(
        self,
        store: DramStore,
        order: PromptOrder,
        quotas: Quotas | None,
        kept_below: Callable[[Chain], bool],
        clock: Callable[[], float],
    ) -> None:
        self._store = store
        self._capacity_bytes = store.stats().capacity_bytes
        self._order = order
        self._quotas = quotas
        self._kept_below = kept_below
        self._clock = clock

    def storable(self, batch: StoreBatch) -> int:
        """Return how many blocks of a batch may be stored: those that fit beside the earlier ones.

        Blocks without a lookup may be unrelated to each other, so all of them may be stored.
        """
        head, count = batch.prompt.head, len(batch.blocks)
        most = self._blocks_max(head.namespace)
        if batch.start + count <= most or not self._order.was_looked_up(head) or self._kept_below(head):
            return count
        earlier = self._store.core.needed(head.namespace, batch.whole().hashes[: batch.start])
        return max(0, min(count, most - earlier.count(1)))

    def protect_batch(self, batch: StoreBatch, stored: int = 0) -> None:
        """Order a batch to be evicted before the earlier blocks of its prompt, before and after it is stored.

        While the prompt is among the most recently used blocks and its end has not been read, only the batch moves.

        Args:
            stored: the number of its blocks that storing them has marked as used since the last call.
        """
        if is_checkpoint_pool(self._store.layout(batch.blocks.namespace)):
            return
        prompt, blocks, core = batch.prompt, batch.blocks, self._store.core
        namespace, room = blocks.namespace, self._room(blocks.namespace)
        if batch.previous is not None and prompt.marked_at is not None and len(prompt) <= ONE_PROMPT_FRACTION * room:
            prompt.marked_at += stored
            is_recent = core.lru_moves(namespace) - prompt.marked_at <= STALE_FRACTION * room
            # Reading a prompt in parts leaves its first block as the coldest.
            in_order = is_recent and 1 not in self._store.lookup_range(namespace, [batch.previous]).used()
            if in_order and core.touch_behind(namespace, blocks.hashes, batch.previous, self._clock()):
                return
        self.protect(prompt.joined(), batch.start, batch.start + len(blocks))
        prompt.marked_at = core.lru_moves(namespace)

    def protect(self, prompt: Chain, start: int, end: int) -> None:
        """Mark a prompt as used up to index ``end``, its first block last. The blocks from ``start`` are new."""
        namespace, hashes, core = prompt.namespace, prompt.hashes[:end], self._store.core
        if len(prompt) > ONE_PROMPT_FRACTION * self._room(namespace):
            if self._kept_below(prompt):  # it must leave memory in the order of writing, or it loses unwritten blocks
                hashes = hashes[start:]
            else:  # the policy has run out of other victims, and has queued some of these
                core.spare_needed(namespace, hashes)
        self._store.touch(namespace, hashes, self._clock())

    def protect_all(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Mark new blocks of several prompts as used. A quota evicts in LRU order, so it needs their heads marked."""
        self._store.touch(namespace, hashes, self._clock())
        longer_than = self._blocks_max(namespace) if self._quota_bytes(namespace) is None else 0
        for prompt in self.prompts_of(namespace, hashes, longer_than):
            self.protect(prompt, len(prompt), len(prompt))

    def prepare_save(self, namespace: int, hashes: Sequence[bytes]) -> set[bytes]:
        """Protect the oversized prompts that new blocks belong to, and return the blocks that must not be saved."""
        most, new, surplus = self._blocks_max(namespace), set(hashes), set[bytes]()
        for prompt in self.prompts_of(namespace, hashes, most):
            if len(prompt) > most and self._order.was_looked_up(prompt) and not self._kept_below(prompt):
                self.protect(prompt, len(prompt), len(prompt))
                surplus |= self._surplus(prompt, new)
        return surplus

    def oversized(self, namespace: int, hashes: Sequence[bytes]) -> Chain | None:
        """Return the prompt that ends with a read's blocks, if fetching them at once could evict its beginning."""
        most = self._blocks_max(namespace)
        if len(hashes) <= most and not self._order.reaches_beyond(Chain.of(namespace, hashes[-1:]).keys, most):
            return None
        prompt = self._order.complete(Chain.of(namespace, hashes))
        return prompt if len(prompt) > most and not self._kept_below(prompt) else None

    def part_blocks(self, namespace: int) -> int:
        """Return how many blocks of an oversized prompt to fetch at a time. Each part displaces the one before it."""
        return max(1, int(PART_FRACTION * self._capacity_bytes) // self._slot_bytes(namespace))

    def prepare_fetch(self, prompt: Chain, hashes: Sequence[bytes]) -> set[bytes]:
        """Protect an oversized prompt, and return the blocks of its next part that must be deleted on delivery.

        A quota counts the blocks that a reader has pinned but cannot evict them, so it would evict earlier ones.
        """
        self.protect(prompt, len(prompt), len(prompt))
        return set() if self._quota_bytes(prompt.namespace) is None else self._surplus(prompt, set(hashes))

    def _surplus(self, prompt: Chain, new: set[bytes]) -> set[bytes]:
        """Return the new blocks that do not fit beside the stored and new blocks before them."""
        stored = Ranges.where(self._store.core.needed(prompt.namespace, prompt.hashes))
        wanted = stored | Ranges.where(bytes(map(new.__contains__, prompt.hashes)))
        return set((wanted[self._blocks_max(prompt.namespace) :] - stored).pick(prompt.hashes))

    def prompts_of(self, namespace: int, hashes: Sequence[bytes], longer_than: int = 0) -> Iterator[Chain]:
        """Yield each known prompt of the blocks, up to its last one among them, unless all prompts are short."""
        blocks = Chain.of(namespace, hashes)
        if not self._order.reaches_beyond(blocks.keys, longer_than):
            return
        done: KeyMap[bool] = KeyMap()
        for run, known in reversed(self._order.runs(blocks.keys)):
            while known is not None and (at := done.has(blocks.unpacked[run.start : run.stop]).rfind(0)) >= 0:
                prompt = self._order.complete(blocks[run[at] : run[at] + 1])
                done.assign(prompt.keys, True)
                yield prompt

    def _quota_bytes(self, namespace: int) -> int | None:
        layout = self._store.layout(namespace)
        return self._quotas.limit(layout.tenant) if self._quotas and layout is not None else None

    def _room(self, namespace: int) -> int:
        live, free, _ = self._store.core.room(namespace)
        return min(live + free, self._blocks_max(namespace))

    def _blocks_max(self, namespace: int) -> int:
        quota = self._quota_bytes(namespace)
        limit = self._capacity_bytes if quota is None else min(quota, self._capacity_bytes)
        return limit // self._slot_bytes(namespace)

    def _slot_bytes(self, namespace: int) -> int:
        return slot_bytes_for(self._store.block_bytes(namespace) or 1)
