"""The reasons for which engines compute prompt tokens, and a node's totals. docs/hit-rate.md describes them."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

import msgspec

EVICTION_AGES_S: Final = (3, 10, 30, 60, 300, 900, 3_600, 21_600)
"""Upper bounds of the buckets for the time from a block's eviction to its miss. A last bucket has no bound."""


class Cause(enum.StrEnum):
    """The reason why a token was computed. The values are metric labels, and part of the engine protocol."""

    NEW = "new"  # there is no record of its block
    EVICTED = "evicted"  # the last copy was evicted or deleted, on any node
    NODE_LOST = "node_lost"  # the last holder has died, left or restarted empty, or is unreachable
    NOT_STORED = "not_stored"  # computed before, but still in prefill, not announced yet, or never saved
    GAP = "gap"  # cached, but behind a missing block
    NO_CHECKPOINT = "no_checkpoint"  # cached, but an edit or a fork has no window or recurrent state after it
    SLOW_FETCH = "slow_fetch"  # cached, but slower to fetch than to compute
    FETCH_FAILED = "fetch_failed"
    LOOKUP_FAILED = "lookup_failed"
    UNUSED = "unused"  # fetched, but computed anyway
    PREEMPTED = "preempted"  # computed again after the engine preempted its request
    UNCACHEABLE = "uncacheable"  # a partial last block, or a request that may not use the cache


class CheckpointTotals(NamedTuple):
    """The cacheable prompt tokens, and those that an edit or a fork has recomputed for lack of a checkpoint."""

    prompt_tokens: int = 0
    no_checkpoint_tokens: int = 0

    def since(self, earlier: CheckpointTotals) -> CheckpointTotals:
        """Return the increase of both counters."""
        prompt_tokens = self.prompt_tokens - earlier.prompt_tokens
        return CheckpointTotals(prompt_tokens, self.no_checkpoint_tokens - earlier.no_checkpoint_tokens)


class MissTotals(msgspec.Struct, frozen=True):
    """The prompt tokens of one node's engines since its agent started.

    Attributes:
        prompt_tokens: the cached and the computed tokens together.
        computed: the computed tokens for each :class:`Cause`.
        evicted_by_age: the evicted tokens in each bucket of :data:`EVICTION_AGES_S`; not cumulative.
        evicted_token_seconds: the sum of the evicted tokens' ages.
        history_s: how far back the agent remembers blocks. One that left the cell earlier counts as new.
        stride: the agent remembers one block in this many.
        sources: the prompt tokens that engines have reported by source, each once.
        unreported_tokens: those of ``prompt_tokens`` whose clients report no sources.
    """

    prompt_tokens: int
    computed: dict[str, int]
    evicted_by_age: list[int]
    evicted_token_seconds: float
    history_s: float
    stride: float
    sources: dict[str, int] = {}
    unreported_tokens: int = 0
