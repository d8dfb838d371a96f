"""When the blocks in this node's arena and GPU pages were last used, for a sample of them. Performs no I/O.

The arena's own times cannot be compared with an engine's order, because a late save happens long after the last use.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress
from typing import Final, NamedTuple

from p2pkv.agent.placement.late_pages import LatePages
from p2pkv.index._core import split_sample
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import KeyMap
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore

SAMPLES_PER_ARENA: Final = 2_048
"""Number of sampled blocks in a full arena. A fraction of it then has a standard error of about one point."""


class Sample(NamedTuple):
    """A namespace's sampled blocks, each of which stands for ``stride`` blocks."""

    namespace: int
    stride: float
    used_at: dict[bytes, float]


class UseTimes:
    """The time of the last lookup or computation of each sampled block.

    Blocks that have left the node's memory are removed whenever the sample has doubled.
    """

    def __init__(self, store: DramStore, pages: LatePages) -> None:
        self._store = store
        self._pages = pages
        self._capacity_bytes = store.stats().capacity_bytes
        self._used_at: dict[int, dict[bytes, float]] = {}  # by namespace and hash
        self._records_until_sweep = SAMPLES_PER_ARENA

    def record(self, blocks: Chain, now: float) -> None:
        """Record that a request has used or computed the blocks."""
        if self._records_until_sweep <= 0:
            self._sweep()
        used_at = self._used_at.setdefault(blocks.namespace, {})
        size_before = len(used_at)
        used_at.update(dict.fromkeys(self._sampled(blocks), now))
        self._records_until_sweep -= len(used_at) - size_before

    def latest(self, blocks: Chain) -> float | None:
        """Return the last use of any of the blocks, or None if the sample has none of them."""
        used_at = self._used_at.get(blocks.namespace, {})
        return max((used_at[block] for block in self._sampled(blocks) if block in used_at), default=None)

    def samples(self) -> Iterator[Sample]:
        """Yield the sample of each namespace. Some of its blocks may have left the node."""
        for namespace, used_at in self._used_at.items():
            yield Sample(namespace, self._stride(namespace), used_at)

    def _stride(self, namespace: int) -> float:
        slot_bytes = slot_bytes_for(self._store.block_bytes(namespace) or 1)
        return max(1.0, self._capacity_bytes / slot_bytes / SAMPLES_PER_ARENA)

    def _sampled(self, blocks: Chain) -> list[bytes]:
        keys, _ = split_sample(blocks.keys, self._stride(blocks.namespace))
        if not keys:
            return []
        selected = KeyMap[bool]()
        selected.assign(keys, True)
        return list(blocks.select(selected.has(blocks.keys)).hashes)

    def _sweep(self) -> None:
        swept = {}
        for namespace, used_at in self._used_at.items():
            hashes = list(used_at)
            held = self._pages.in_saved_pages(namespace, hashes)
            held.update(compress(hashes, self._store.present(namespace, hashes)))
            if held:
                swept[namespace] = {block: used_at[block] for block in held}
        self._used_at = swept
        self._records_until_sweep = max(SAMPLES_PER_ARENA, sum(map(len, swept.values())))
