"""Adds up the nodes' reports into the cell's hit rate, by the source of the tokens. Performs no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.monitor.saved_summary import restart_notes
from p2pkv.wire.peer import RecentMisses
from p2pkv.wire.token_sources import TokenSource

TITLES: Final[Mapping[str, str]] = {
    TokenSource.ENGINE: "the engine's own cache",
    TokenSource.MEMORY: "the node's memory",
    TokenSource.PEER: "a peer",
    TokenSource.DISK: "the node's disk",
    TokenSource.SHARED: "shared storage",
    TokenSource.ANY_TIER: "p2pkv, tier unknown",
    TokenSource.OTHER: "the engine's host pool or another connector",
}


class SourceRow(msgspec.Struct):
    """The prompt tokens that one tier supplied."""

    source: str
    title: str
    tokens: int
    share: Annotated[float, Meta(description="Of all prompt tokens. The shares add up to hit_rate.")]


class HitSummary(msgspec.Struct, kw_only=True):
    """The prompts of the engines that report their tokens' sources. Each token counts once, as in vLLM's metrics."""

    tokens: int
    hit_rate: Annotated[float | None, Meta(description="The share of tokens that were not computed. Null without any.")]
    complete: Annotated[bool, Meta(description="If false, the figures leave out some agents or clients.")]
    sources: Annotated[list[SourceRow], Meta(description="The tiers that supplied tokens, nearest first.")]
    notes: Annotated[list[str], Meta(description="What these figures leave out.")]


def summarize_hits(reports: Sequence[RecentMisses], agents: int, absent: int = 0) -> HitSummary:
    """Return the hit rate of a cell with ``agents`` live agents and ``absent`` others, given the reports so far."""
    by_source = Counter(dict.fromkeys(TITLES, 0))
    for report in reports:
        by_source.update(report.sources)
    total = by_source.total()
    hit_tokens = total - by_source.pop(TokenSource.COMPUTED, 0)
    notes = list(_omissions(reports, agents, absent))
    if not total:
        notes += _lookup_estimate(reports)
    is_complete = not notes
    if total:
        notes += restart_notes(reports, agents)
    return HitSummary(
        tokens=total,
        hit_rate=hit_tokens / total if total else None,
        complete=is_complete,
        sources=[
            SourceRow(str(source), TITLES.get(source, source), tokens, tokens / total)
            for source, tokens in by_source.items()
            if tokens
        ],
        notes=notes,
    )


def _omissions(reports: Sequence[RecentMisses], agents: int, absent: int) -> Iterator[str]:
    current = [report for report in reports if report.sources is not None]
    if len(current) < agents:
        yield f"Omits {agents - len(current)} of {agents} agents: no report yet."
    if absent:
        yield f"Omits {absent} of {agents + absent} agents: unreachable or stopped."
    # Some clients load without a lookup, and the others load no more than they have looked up.
    unreported_tokens = sum(
        max(report.unreported_tokens, report.saved.unconfirmed_tokens if report.saved else 0) for report in current
    )
    if unreported_tokens:
        yield (
            f"Omits at least {unreported_tokens:,} tokens of clients that do not report their prompts: "
            "engines other than vLLM and SGLang."
        )


def _lookup_estimate(reports: Sequence[RecentMisses]) -> Iterator[str]:
    """Yield what the agents saw of prompts whose hit rate is unknown."""
    estimated = [report for report in reports if report.unreported_tokens or report.sources is None]
    seen_tokens = sum(report.prompt_tokens for report in estimated)
    if not seen_tokens:
        return
    computed_tokens = sum(sum(report.computed.values()) for report in estimated)
    found_share = max(0.0, 1 - computed_tokens / seen_tokens)
    yield f"Of the {seen_tokens:,} tokens that these looked up, {100 * found_share:.1f} % were cached."
