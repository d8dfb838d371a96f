"""Adds up the nodes' reports into the cell's recently computed tokens by cause. Performs no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.monitor.cluster_stats import STATS_MAX_AGE_S, StatsSample
from p2pkv.monitor.hit_summary import HitSummary, summarize_hits
from p2pkv.monitor.miss_advice import describe, duration, worth_advice
from p2pkv.monitor.saved_summary import SavedSummary, summarize_saved
from p2pkv.wire.causes import EVICTION_AGES_S, Cause
from p2pkv.wire.peer import OBSERVER, NodeMetadata, RecentMisses
from p2pkv.wire.token_sources import TokenSource

FEATURE: Final = "misses"
"""The feature flag of a node whose statistics include its engines' computed tokens by cause."""
TOTALS_TOLERANCE: Final = 0.05
"""The two totals of computed tokens always differ a little, by the prefills in progress."""


class CauseRow(msgspec.Struct):
    """The prompt tokens that engines computed for one cause."""

    cause: str
    title: str
    tokens: int
    share: Annotated[float, Meta(description="Of all prompt tokens. The shares and hit_rate add up to 1.")]
    todo: Annotated[str, Meta(description="The remedy. Empty for minor causes.")]


class HitRow(msgspec.Struct):
    """The share of all prompt tokens that one kind of cache supplied."""

    title: str
    share: float


class AgeRow(msgspec.Struct):
    """The evicted tokens that were needed again within one range of times after their eviction."""

    within_s: Annotated[float | None, Meta(description="The range's upper bound; null in the last row.")]
    tokens: int


class MissSummary(msgspec.Struct, kw_only=True):
    """Why the engines of ``reporting_nodes`` computed prompt tokens during the last ``window_s``."""

    nodes: Annotated[int, Meta(description="Live agents.")]
    reporting_nodes: Annotated[int, Meta(description="Those of nodes whose recent statistics have arrived.")]
    window_s: int
    prompts: Annotated[HitSummary, Meta(description="The hit rate that p2pkv status and the dashboard show.")]
    prompt_tokens: Annotated[int, Meta(description="Includes other clients' lookups, and prefills after preemptions.")]
    hit_rate: Annotated[float | None, Meta(description="The cached share of prompt_tokens. Null without prompts.")]
    hits: Annotated[list[HitRow], Meta(description="The parts of hit_rate.")]
    saved: SavedSummary
    causes: Annotated[list[CauseRow], Meta(description="Those that occurred, largest first.")]
    evicted_by_age: list[AgeRow]
    notes: Annotated[list[str], Meta(description="What limits the accuracy of these figures.")]


def summarize_misses(
    live: Iterable[NodeMetadata], samples: Mapping[int, StatsSample], now: float, others: Iterable[NodeMetadata] = ()
) -> MissSummary:
    """Return the totals of the live nodes, which include this one, given the latest statistics by node ID.

    ``others`` are the known nodes that are unreachable or have left.
    """
    absent = sum(OBSERVER not in card.features for card in others)
    nodes = [card.node for card in live if OBSERVER not in card.features]
    known = [samples[node] for node in nodes if node in samples]
    recent = [sample for sample in known if now - sample.at < STATS_MAX_AGE_S]
    reports = [sample.vitals.misses for sample in recent if sample.vitals.misses is not None]
    computed, ages = Counter[str](), [AgeRow(bound, 0) for bound in (*EVICTION_AGES_S, None)]
    for report in reports:
        computed.update(report.computed)
        for row, tokens in zip(ages, report.evicted_by_age, strict=False):
            row.tokens += tokens
    # A fetch can fail inside the window for a prompt that was counted before it.
    total = max(sum(each.prompt_tokens for each in reports), computed.total())
    shares = {cause: tokens / total for cause, tokens in computed.most_common() if tokens}
    advised = worth_advice(shares)
    throttled_nodes = sum(sample.vitals.pool.is_throttled for sample in recent if sample.vitals.pool is not None)
    remedies = [describe(cause, throttled_nodes) for cause in shares]
    return MissSummary(
        nodes=len(nodes),
        reporting_nodes=len(reports),
        window_s=max((each.window_s for each in reports), default=0),
        prompts=summarize_hits(reports, len(nodes), absent),
        prompt_tokens=total,
        hit_rate=1 - computed.total() / total if total else None,
        hits=list(_hits(reports, total - computed.total(), total)) if total else [],
        saved=summarize_saved(reports, len(nodes), absent),
        causes=[
            CauseRow(cause, advice.title, computed[cause], share, advice.todo if cause in advised else "")
            for (cause, share), advice in zip(shares.items(), remedies, strict=True)
        ],
        evicted_by_age=ages,
        notes=list(_notes(reports, len(nodes), absent)),
    )


def _hits(reports: Sequence[RecentMisses], cached: int, total: int) -> Iterator[HitRow]:
    saved = summarize_saved(reports, len(reports))  # the shares are of the reporting nodes' tokens
    supplied = min(saved.tokens or 0, cached)  # a hit's lookup may have been counted before the window
    if saved.tokens is not None:
        yield HitRow("saved by p2pkv", supplied / total)
    yield HitRow(
        "in the engines' own caches" if saved.tokens_complete else "cached, source unknown", (cached - supplied) / total
    )


def _notes(reports: Sequence[RecentMisses], nodes: int, absent: int) -> Iterator[str]:
    if absent:
        yield f"Omits {absent} of {nodes + absent} agents: unreachable or stopped."
    if len(reports) < nodes:
        yield f"Covers the {len(reports)} of {nodes} nodes that have reported."
    by_cause = sum(sum(report.computed.values()) for report in reports)
    by_source = sum((report.sources or {}).get(TokenSource.COMPUTED, 0) for report in reports)
    if by_source and not math.isclose(by_cause, by_source, rel_tol=TOTALS_TOLERANCE):
        yield (
            f"The hit rate counts {by_source:,} computed tokens. Causes also cover preempted and aborted prefills, "
            "but without P2PKVConnector only the blocks that were looked up."
        )
    if reaches := [each.history_s for each in reports if each.computed.get(Cause.NEW)]:
        yield f"Blocks that left the cell more than {duration(min(reaches))} ago may count as never seen."
