"""Diagnostic findings about the deletion log. Each finding has a section in docs/runbook.md."""

from __future__ import annotations

import time
from collections.abc import Iterator

from p2pkv.agent.deletions.replica import Deletions
from p2pkv.agent.diagnostics.kept import RECENT_S
from p2pkv.monitor.findings import NOTE, WARNING, Finding


def deletion_findings(deletions: Deletions) -> Iterator[Finding]:
    """Yield findings about deletions that this node has missed, or may miss."""
    if deletions.unconfirmed:
        text = "no agent has responded, so restored blocks may include deleted ones, and writes to shared storage wait"
        yield Finding("deletions-unconfirmed", NOTE, text, "Start the cell's other agents, if it still has any.")
    for name, at in deletions.emptied_at.items():
        if time.monotonic() - at < RECENT_S:
            text = f"the agent emptied {name}, which had missed more than the deletion log holds"
            yield Finding("deletions-missed", WARNING, text, "Keep restarts short, or delete in fewer, larger calls.")
    for problem in deletions.problems():
        yield Finding("deletions-not-saved", WARNING, problem, "Check that file system.")
