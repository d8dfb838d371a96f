"""Keeps new blocks from evicting the earlier blocks of their own prompt, in the arena and within a tenant's quota."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import compress

from p2pkv.agent.tiers.quotas import Quotas
from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import ONE_PROMPT_FRACTION


class PromptHeads:
    """Applies block order to the arena while an engine stores blocks. Runs on the event loop thread.

    Args:
        kept_below: callback that returns whether a lower tier has a prompt's first blocks, or will write them.
    """

    def __init__(
        self, store: DramStore, order: PromptOrder, quotas: Quotas | None, kept_below: Callable[[Chain], bool]
    ) -> None:
        self._store = store
        self._capacity_bytes = store.stats().capacity_bytes
        self._order = order
        self._quotas = quotas
        self._kept_below = kept_below

    def storable(self, prompt: Chain, start: int) -> int:
        """Return how many blocks from index ``start`` may be stored: those that fit beside the earlier ones.

        Blocks without a lookup may be unrelated to each other, so all of them may be stored.
        """
        count, most = len(prompt) - start, self._blocks_max(prompt.namespace)
        if len(prompt) <= most or not self._order.was_looked_up(prompt) or self._kept_below(prompt):
            return count
        return max(0, min(count, most - self._store.core.owned(prompt.namespace, prompt.hashes[:start]).count(1)))

    def protect(self, prompt: Chain, start: int, end: int) -> None:
        """Mark a prompt as used up to index ``end``, its first block last. The blocks from ``start`` are new."""
        namespace, hashes, core = prompt.namespace, prompt.hashes[:end], self._store.core
        live, free, _ = core.room(namespace)
        if len(prompt) > ONE_PROMPT_FRACTION * min(live + free, self._blocks_max(namespace)):
            if self._kept_below(prompt):  # it must leave memory in the order of writing, or it loses unwritten blocks
                hashes = hashes[start:]
            else:  # the policy has run out of other victims, and has queued some of these
                core.spare(
                    [DramStore.place_of(namespace, key) for key in compress(hashes, core.owned(namespace, hashes))]
                )
        self._store.touch(namespace, hashes, time.monotonic())

    def protect_all(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Mark new blocks of several prompts as used. A quota evicts in LRU order, so it needs their heads marked."""
        self._store.touch(namespace, hashes, time.monotonic())
        if self._quota_bytes(namespace) is None:
            return
        blocks, done = Chain.of(namespace, hashes), set[bytes]()
        for at in reversed(range(len(blocks))):
            if hashes[at] not in done:
                prompt = self._order.complete(blocks[at : at + 1])
                self.protect(prompt, len(prompt), len(prompt))
                done.update(prompt.hashes)

    def _quota_bytes(self, namespace: int) -> int | None:
        layout = self._store.layout(namespace)
        return self._quotas.limit(layout.tenant) if self._quotas and layout is not None else None

    def _blocks_max(self, namespace: int) -> int:
        quota = self._quota_bytes(namespace)
        limit = self._capacity_bytes if quota is None else min(quota, self._capacity_bytes)
        return limit // slot_bytes_for(self._store.block_bytes(namespace) or 1)
