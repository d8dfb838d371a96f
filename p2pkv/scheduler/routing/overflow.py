"""Keeps a thrashing fleet's throughput from collapsing. This module performs no I/O.

When the open sessions exceed all caches, each uncached prompt evicts a cached one. The default queue cannot hold such
prompts for long. Spread over all engines, they would delay every cached turn until that has been evicted too. They
therefore queue inside a part of the engines, the *overflow engines*, and the others keep serving cached turns.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.predict import PrefixMatch, uncached_tokens, usual_token_s
from p2pkv.scheduler.routing.queue import COLD_S
from p2pkv.wire.causes import Cause

THRASHING_SHARE: Final = 0.25
"""Share of the recently computed tokens that had been evicted, from which a fleet is thrashing. Below it, a backlog
consists of new prompts, and ends soonest on all engines.
"""
OVERFLOW_SHARE: Final = 0.4
"""Share of the engines that are overflow engines. A smaller one lengthens the wait of uncached prompts."""


def overflow_engines(engines: Engines, request: Request, match: PrefixMatch) -> Engines | None:
    """Return the engines for a request that the queue can hold no longer, or None if it may go to any of them."""
    decoders = engines.decoders
    if engines.prefillers or len(decoders) < 2:
        return None
    missing_tokens = uncached_tokens(request, match)
    is_mostly_uncached = missing_tokens > request.tokens / 2
    has_long_prefill = missing_tokens * usual_token_s(decoders) >= COLD_S
    if not (is_mostly_uncached and has_long_prefill and _is_thrashing(decoders)):
        return None
    by_name = sorted(decoders, key=lambda engine: engine.name)  # so that all routers choose the same engines
    count = max(1, int(OVERFLOW_SHARE * len(by_name)))
    return engines._replace(decoders=by_name[:count], spare=[*by_name[count:], *engines.spare])


def _is_thrashing(engines: Sequence[Endpoint]) -> bool:
    stats_by_node = {engine.node: engine.agent_stats for engine in engines}
    evicted_tokens = 0
    computed_tokens = 0
    for stats in stats_by_node.values():
        if stats is not None and stats.misses is not None:
            evicted_tokens += stats.misses.computed.get(Cause.EVICTED, 0)
            computed_tokens += sum(stats.misses.computed.values())
    return evicted_tokens > THRASHING_SHARE * computed_tokens
