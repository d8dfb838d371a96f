"""Adds up the nodes' reports into what p2pkv recently saved in the cell. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.wire.peer import RecentMisses
from p2pkv.wire.saved import SavedPrefill

WINDOW_SPREAD_S: Final = 60
"""A node whose window is shorter than the longest by more than this has started later."""


class SavedSummary(msgspec.Struct, kw_only=True):
    """The prompt tokens and the prefill time that p2pkv saved beyond the engines' own caches."""

    tokens: Annotated[int | None, Meta(description="Null if unknown.")]
    tokens_complete: Annotated[bool, Meta(description="If false, tokens is a lower bound.")]
    prefill_s: Annotated[float | None, Meta(description="Estimated by the engines. Null if unknown.")]
    prefill_complete: Annotated[bool, Meta(description="If false, prefill_s covers only a part of the savings.")]
    notes: Annotated[list[str], Meta(description="What these figures leave out.")]


def restart_notes(reports: Sequence[RecentMisses], agents: int) -> list[str]:
    """Return a note if some agents' figures cover less time than the others'."""
    longest_s = max((report.window_s for report in reports), default=0)
    started_later = sum(report.window_s < longest_s - WINDOW_SPREAD_S for report in reports)
    if not started_later:
        return []
    return [f"For {started_later} of {agents} agents, this covers only the time since the agent started."]


def summarize_saved(reports: Sequence[RecentMisses], agents: int, absent: int = 0) -> SavedSummary:
    """Return the savings of a cell with ``agents`` live agents and ``absent`` others, given the reports so far."""
    known = [each.saved for each in reports if each.saved is not None]
    total, notes = sum(known, SavedPrefill()), []
    if silent := agents - len(known):
        notes.append(f"Unknown for {silent} of {agents} agents: no report yet.")
    if absent:
        notes.append(f"Unknown for {absent} of {agents + absent} agents: unreachable or stopped.")
    if total.unconfirmed_tokens:
        notes.append(f"Clients that do not report savings loaded about {total.unconfirmed_tokens:,} tokens.")
    if total.untimed_tokens:
        notes.append(f"The time omits {total.untimed_tokens:,} tokens of engines without a measured prefill rate.")
    notes += restart_notes(reports, agents)
    complete = not silent and not absent and not total.unconfirmed_tokens
    timed = complete and not total.untimed_tokens
    return SavedSummary(
        tokens=total.tokens if total.tokens or complete else None,
        tokens_complete=complete,
        prefill_s=total.prefill_us / 1e6 if total.prefill_us or timed else None,
        prefill_complete=timed,
        notes=notes,
    )
