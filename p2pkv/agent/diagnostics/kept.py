"""Diagnostic findings about kept memory. Each finding has a section in docs/runbook.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.kept.runs import Cause
from p2pkv.monitor.findings import NOTE, WARNING, Finding

RECENT_S: Final = 3_600.0
FENCED_S: Final = 300.0
"""Uptime in seconds after which slots in quarantine are reported."""
MANY_FENCED_S: Final = 10.0
"""The same, if they amount to a tenth of the blocks."""


def kept_findings(adoption: Adoption | None, uptime_s: float) -> Iterator[Finding]:
    """Yield findings about what the last restart has lost, and what the next one would lose."""
    if adoption is None:
        return
    if not adoption.memory.kept:
        text = "the keeper does not respond, so a restart of the agent would lose the blocks in memory"
        yield Finding("memory-not-kept", WARNING, text, "Start the keeper before you restart the agent.")
    for problem in adoption.problems:
        yield Finding("memory-not-kept", WARNING, problem, "See the runbook for what the file holds.")
    cold = adoption.cold
    contents = adoption.memory.discarded
    if cold and (contents or cold.cause is not Cause.NEW) and uptime_s < RECENT_S:
        level = WARNING if cold.cause in (Cause.UNREADABLE, Cause.CRASHES) else NOTE
        text = f"the agent discarded the kept memory, which held {contents or 'no blocks'}: {cold.reason}"
        yield Finding("cold-start", level, text, "To refill it: p2pkv warm --from-peers --top SIZE")
    slots = adoption.table.fenced_slots
    if slots and uptime_s > (MANY_FENCED_S if 10 * slots >= adoption.store.stats().blocks_live else FENCED_S):
        text = f"{slots} slots cannot be reused, because a process from before the restart may still access them"
        yield Finding("memory-fenced", WARNING, text, "Release holds from before it, and resume stopped engines.")
