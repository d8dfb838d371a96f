"""Applies ``router.queue_max_s`` in a router without a queue. This module performs no I/O.

Ranking may guess, because a wrong guess costs only time. A rejection fails a request that the engine might have served
at once, so it counts only the parts of a predicted wait that a measurement confirms.
"""

from __future__ import annotations

from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.routing.ranking import RoutingDecision


def within_limit(chosen: RoutingDecision, limit_s: float) -> list[Candidate]:
    """Return the engines whose predicted wait is within a limit, best first."""
    return [candidate for candidate in chosen.order if candidate.memory_s + candidate.queue_s <= limit_s]


def possibly_within_limit(chosen: RoutingDecision, limit_s: float) -> list[Candidate]:
    """Return the engines whose confirmed wait is within a limit, best first."""
    return [candidate for candidate in chosen.order if _confirmed_wait_s(chosen, candidate) <= limit_s]


def _confirmed_wait_s(chosen: RoutingDecision, candidate: Candidate) -> float:
    engine = candidate.endpoint
    footprint = chosen.match.footprint(engine, chosen.request)
    memory_s = engine.memory.confirmed_wait_s(footprint, chosen.request.now)
    queue_s = _confirmed_queue_s(candidate, chosen.request.now)
    return max(memory_s, queue_s)  # running requests may end while the queued prefills run


def _confirmed_queue_s(candidate: Candidate, now: float) -> float:
    engine = candidate.endpoint
    if not engine.load.waiting:
        is_rate_measured = bool(engine.pace.token_s)
        return engine.pace.streamed_backlog_s(now) if is_rate_measured else 0.0
    prefills = engine.load.prefills
    if not prefills.requests:
        return candidate.queue_s
    # Ranking assumes that the sequences whose prompts it has not seen are as long as this request.
    mean_prefill_s = prefills.tokens / prefills.requests * candidate.token_s
    return min(candidate.queue_s, engine.pace.queue_s(now) + engine.unpredicted_waiting * mean_prefill_s)
