"""The deadlines after which an engine would recompute."""

from __future__ import annotations

from p2pkv.fetch.cost_model import EngineDeadlines, LoadDeadlines
from p2pkv.fetch.plan import Plan, Prefill


def recompute_deadlines_s(planned: Plan, blocks: int, prefill: Prefill) -> list[float]:
    """Return each block's deadline in a load that runs alone."""
    return list(map(LoadDeadlines(EngineDeadlines(), planned, blocks, prefill, 0.0).until, range(blocks)))
