"""Cache counters for metrics and diagnostics: hits, misses, stored KV blocks, and the prefill work saved by
cache hits.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

import msgspec

from p2pkv.errors import InvalidArgument
from p2pkv.fetch.plan import Prefill
from p2pkv.index.chain import Chain
from p2pkv.index.key_recipe import is_recipe
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout, Status, namespace_of
from p2pkv.wire.engine import Matched
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.saved import SavedPrefill

SYNTHETIC_BLOCKS_MAX: Final = 1 << 15
"""Number of remembered blocks of tests' prompts: twice the longest prompt of ``p2pkv verify``."""
REPORTED_MAX: Final = 1 << 44
"""Limit on each figure of an engine's report: months of prefill, and far from the 64 bits of a total on the wire."""


class Counted(enum.IntEnum):
    """The statistics in which an engine connection's reads are counted."""

    NOTHING = 0  # another rank reads the same blocks
    BLOCKS = 1  # the engine's scheduler reports the saved prefill
    BLOCKS_AND_SAVINGS = 2


class ServiceStats(msgspec.Struct):
    """The cache's counters since the agent started, in blocks and bytes."""

    hits_local: int = 0
    hits_disk: int = 0
    hits_peer: int = 0
    misses: int = 0
    recomputed: int = 0
    bytes_local: int = 0
    bytes_disk: int = 0
    bytes_peer: int = 0
    stored: int = 0
    stored_again: int = 0
    store_failed: int = 0
    bytes_stored: int = 0
    stores_discarded: int = 0
    lookups_found: int = 0
    lookups_missing: int = 0


class CacheStats:
    """Records the outcomes of engines' lookup, read and store requests. Used only on the event loop thread.

    Args:
        paces: mapping from each namespace to the latest prefill rate that an engine has reported.
    """

    def __init__(self, store: DramStore, paces: Mapping[int, Prefill]) -> None:
        self._store = store
        self._counts = ServiceStats()
        self.savings = Savings(store.layouts, paces)
        self._synthetic: dict[int, None] = {}  # index keys, oldest first

    def mark_synthetic(self, chain: Chain) -> None:
        """Remember the blocks of a test's prompt, because its engine may read them on other connections."""
        self._synthetic.update(dict.fromkeys(chain.unpacked))
        for key in list(islice(self._synthetic, max(0, len(self._synthetic) - SYNTHETIC_BLOCKS_MAX))):
            del self._synthetic[key]

    def is_synthetic(self, chain: Chain) -> bool:
        """Return whether a read belongs to a test's prompt, and must not be recorded."""
        return bool(self._synthetic and chain) and chain.unpacked[-1] in self._synthetic

    def record(
        self,
        namespace: int,
        *,
        local: int = 0,
        disk: int = 0,
        peer: int = 0,
        missed: int = 0,
        recomputed: int = 0,
        usable: Ranges = EMPTY,
        prefill: Prefill | None = None,
        confirms: bool = False,
    ) -> None:
        """Update the hit and miss counters for a read request.

        Args:
            local: number of KV blocks found in the arena.
            disk: number of KV blocks found in this node's other storage tiers.
            peer: number of KV blocks fetched from peers or shared storage.
            recomputed: number of KV blocks that were not fetched because recomputing them is faster.
            usable: indices, within the request, of the hit blocks that the engine can use to skip prefill.
            prefill: the prefill rate that the engine sent with the request, if any.
            confirms: whether the engine reports which of its loads it uses.
        """
        counts, block_bytes = self._counts, self._store.block_bytes(namespace)
        counts.hits_local += local
        counts.bytes_local += local * block_bytes
        counts.hits_disk += disk
        counts.bytes_disk += disk * block_bytes
        counts.hits_peer += peer
        counts.bytes_peer += peer * block_bytes
        counts.misses += missed
        counts.recomputed += recomputed
        if usable:
            self.savings.record_hits(namespace, usable, prefill, confirms=confirms)

    def record_lookup(self, namespace: int, matched: Matched) -> None:
        """Record how many KV blocks of a prefix lookup were found on any node, and how many were missing."""
        missing = matched.present.count(BlockOrigin.NONE) - matched.statuses.count(Status.RECOMPUTE)
        self.savings.record_lookup(namespace, len(matched.present))
        self._counts.lookups_found += len(matched.present) - missing
        self._counts.lookups_missing += missing

    def record_store(self, *, stored: int = 0, duplicate: int = 0, failed: int = 0) -> None:
        """Record how many KV blocks of a store request were stored, were already present, or failed."""
        self._counts.stored += stored
        self._counts.stored_again += duplicate
        self._counts.store_failed += failed

    def record_copy(self, committed_bytes: int, *, discarded: int = 0) -> None:
        """Record the bytes that a store request committed to the arena, and the number of blocks that it discarded."""
        self._counts.bytes_stored += committed_bytes
        self._counts.stores_discarded += discarded

    def totals(self) -> ServiceStats:
        """Return a snapshot of the counters, including the blocks that engines report reading from the arena."""
        counts, (blocks, size) = self._counts, self._store.core.direct_reads()
        return msgspec.structs.replace(
            counts, hits_local=counts.hits_local + blocks, bytes_local=counts.bytes_local + size
        )


class Savings:
    """Tracks the prefill tokens and prefill time saved by cache hits. Used only on the event loop thread.

    Each token is counted once, regardless of the model's number of KV-cache groups and ranks. The saved time is
    estimated from the prefill rate sent with the request. If the request has no rate, the engine's most recently
    reported rate is used. No time is counted for an engine that has never reported a rate.

    :attr:`tokens` and :attr:`seconds` count all loads, also repeated and unused ones. :meth:`confirmed` has only the
    savings that engines report. The argument ``confirms`` is whether a load's engine sends such reports.

    Args:
        layouts: callback that returns the KV-cache layouts of the blocks on this node.
        paces: mapping from each namespace to the latest prefill rate that an engine has reported.
    """

    def __init__(self, layouts: Callable[[], Sequence[Layout]], paces: Mapping[int, Prefill]) -> None:
        self.tokens = 0.0
        self.lookup_tokens = 0
        """The prompt tokens that vLLM engines have looked up, which is the denominator of the hit rate."""
        self._lookup_block_tokens: dict[int, int] = {}
        self.seconds: float | None = None
        """The estimated prefill time saved, or None until an engine has reported its prefill rate."""
        self._layouts = layouts
        self._prefill_rates = paces
        self._block_tokens: dict[int, float] = {}
        self._direct_blocks = 0
        self._confirmed = SavedPrefill()
        self._unconfirmed_tokens = 0.0
        self._confirming: set[int] = set()

    def confirm(self, saved: SavedPrefill) -> None:
        """Add an engine's report of its savings.

        Raises:
            InvalidArgument: the figures are impossible.
        """
        if max(msgspec.structs.astuple(saved)) > REPORTED_MAX or saved.untimed_tokens > saved.tokens:
            raise InvalidArgument("the savings in the engine's prefill report are out of range", limit=REPORTED_MAX)
        self._confirmed += saved

    def expect_reports(self, namespaces: Iterable[int]) -> None:
        """Record that engines report the savings of all reads in these namespaces, also of those from the arena."""
        known = set(map(namespace_of, self._layouts()))
        self._confirming = known.intersection([*self._confirming, *namespaces])

    def confirmed(self) -> SavedPrefill:
        """Return the sum of the engines' reports, and the tokens that other clients have loaded."""
        return self._confirmed + SavedPrefill(unconfirmed_tokens=math.ceil(self._unconfirmed_tokens))

    @property
    def hit_tokens(self) -> int:
        """The number of :attr:`lookup_tokens` that were loaded instead of prefilled."""
        return min(round(self.tokens), self.lookup_tokens)

    def is_counted(self, namespace: int) -> bool:
        """Return whether a namespace is the KV-cache group that stands for its model in counts of tokens."""
        return bool(self._tokens(namespace))

    def record_hits(
        self, namespace: int, positions: Sequence[int], prefill: Prefill | None = None, *, confirms: bool = False
    ) -> None:
        """Record the prefill work saved by the cache hits at ``positions`` of a read request.

        ``prefill`` is the prefill rate that the engine sent with the request, if any.
        """
        positions_sum = sum((run.start + run.stop - 1) * len(run) // 2 for run in Ranges.of(positions).runs)
        self._add(namespace, len(positions), positions_sum, prefill, confirms=confirms)

    def record_lookup(self, namespace: int, blocks: int) -> None:
        """Record a prefix lookup. Only vLLM's count, because other clients repeat their lookups or skip them."""
        if self._tokens(namespace):
            self.lookup_tokens += blocks * self._lookup_block_tokens.get(namespace, 0)

    def record_reported(self, tokens: int, prefill_s: float, *, confirms: bool) -> None:
        """Record saved prefill work that an engine has counted itself. ``prefill_s`` is 0 if it is unknown."""
        self.tokens += tokens
        self._unconfirmed_tokens += 0 if confirms else min(tokens, REPORTED_MAX)
        if prefill_s:
            self.seconds = (self.seconds or 0.0) + prefill_s

    def direct_reads(self, blocks_total: int, in_use: Collection[Layout] = ()) -> None:
        """Record the prefill work saved by KV blocks that engines read directly from the arena, bypassing the agent.

        ``blocks_total`` is the cumulative number of such blocks. The agent does not know which KV-cache layout each
        block has, so the increase since the previous call is divided evenly among the layouts ``in_use``, or else all.
        """
        new, self._direct_blocks = blocks_total - self._direct_blocks, blocks_total
        layouts = [each for each in in_use or self._layouts() if not is_recipe(each)] if new > 0 else ()
        for layout in layouts:
            self._add(layout.namespace, new / len(layouts), 0, None, confirms=False)

    def _add(
        self, namespace: int, blocks: float, positions_sum: int, prefill: Prefill | None, *, confirms: bool
    ) -> None:
        tokens = self._tokens(namespace)
        if not blocks or not tokens:
            return
        self.tokens += blocks * tokens
        self._unconfirmed_tokens += 0 if confirms or namespace in self._confirming else blocks * tokens
        if (rate := prefill or self._prefill_rates.get(namespace)) is not None:
            self.seconds = (self.seconds or 0.0) + blocks * rate.block_s + positions_sum * rate.more_s

    def _tokens(self, namespace: int) -> float:
        """Return the number of prefill tokens that one cache hit in a namespace is counted as saving.

        Hits are counted for only one KV-cache group per model, so that no token is counted twice. The result is 0 for
        the namespaces of the other groups.
        """
        known = self._block_tokens.get(namespace)
        if known is None:  # a new layout may change which group is counted
            self._block_tokens = _tokens_by_namespace(layouts := self._layouts())
            self._lookup_block_tokens = {
                each.namespace: each.block_tokens
                for each in layouts
                if each.engine in ("vllm", "vllm-pages") and each.rank == 0
            }
            known = self._block_tokens.setdefault(namespace, 0.0)
        return known


def _tokens_by_namespace(layouts: Sequence[Layout]) -> dict[int, float]:
    # The groups of one model may differ in their data type, and in the number of ranks that divide them.
    caches = [layout.replace(group=0, kv_dtype="", world=1).identity for layout in layouts]
    groups = [(bool(layout.window_tokens), layout.group) for layout in layouts]
    leads: dict[tuple[object, ...], tuple[bool, int]] = {}  # the counted group: full attention, if there is one
    for cache, group in zip(caches, groups, strict=True):
        leads[cache] = min(group, leads.get(cache, group))
    return {
        layout.namespace: layout.block_tokens / layout.world if leads[cache] == group else 0.0
        for layout, cache, group in zip(layouts, caches, groups, strict=True)
    }
