"""Diagnostic findings about the deletion log. Each finding has a section in docs/runbook.md."""

from __future__ import annotations

import time
from collections.abc import Iterator

from p2pkv.agent.deletions.removals import Cause, Report
from p2pkv.agent.deletions.replica import Deletions
from p2pkv.agent.diagnostics.kept import RECENT_S
from p2pkv.monitor.findings import NOTE, WARNING, Finding


def deletion_findings(deletions: Deletions) -> Iterator[Finding]:
    """Yield findings about deletions that this node has missed, or may miss."""
    if deletions.unconfirmed:
        text = "no agent has responded, so restored blocks may include deleted ones, and writes to shared storage wait"
        yield Finding("deletions-unconfirmed", NOTE, text, "Start the cell's other agents, if it still has any.")
    for report in _recent_reports(deletions, Cause.GAP):
        yield Finding(
            "deletions-missed", WARNING, report.text, "Keep restarts short, or delete in fewer, larger calls."
        )
    for problem in deletions.problems():
        yield Finding("deletions-not-saved", WARNING, problem, "Check that file system.")


def catch_up_findings(deletions: Deletions) -> Iterator[Finding]:
    """Yield notes on what this node has removed for entries that reached it late."""
    for cause in Cause.EVICTION, Cause.UNKNOWN_CACHE, Cause.CLIENT, Cause.LATE_UPLOAD:
        for report in _recent_reports(deletions, cause):
            yield Finding("deletions-applied", NOTE, report.text, "No action is needed if the deletion was intended.")
    if deletions.late_uploads:
        text = "recently deleted blocks are not read from shared storage, because a failed upload may still land there"
        yield Finding("deletions-late-uploads", NOTE, text, "No action is needed. This ends after about 16 minutes.")


def _recent_reports(deletions: Deletions, cause: Cause) -> list[Report]:
    since = time.monotonic() - RECENT_S
    return [report for report in deletions.removals.recent[cause] if report.at > since]
