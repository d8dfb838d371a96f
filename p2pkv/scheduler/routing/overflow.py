"""Keeps a thrashing fleet's throughput from collapsing. This module performs no I/O.

When the open sessions exceed all caches, each uncached prompt evicts a cached one. The default queue cannot hold the
excess for long. Spread over all engines, it would delay every cached turn until that has been evicted too. It therefore
queues inside a subset of the engines, the *overflow engines*, and the others stay available for cached turns.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.predict import usual_token_s

OVERFLOW_SHARE: Final = 0.4
"""The least share of the engines that are overflow engines. A smaller one lengthens the wait inside them."""
CACHED_HEADROOM: Final = 2.0
"""The largest share of the engines that is kept free, as a multiple of the share of requests that are cached. A batch
job alone thus gets all engines. Cached turns need the headroom, because their share grows once they are served quickly.
"""
GROWTH_SHARE: Final = 0.05
"""The share that is added when those are full. A large fleet's routers would flood one engine between two scrapes."""
WAIT_MAX_S: Final = 300.0
"""The predicted wait from which an overflow engine is full. OpenAI's clients time out after twice as long."""
ANSWER_S: Final = 1.0
"""The assumed share of an engine's time that one answer takes, in seconds."""
SHORT_PROMPT_S: Final = 0.3
"""Prefill time of a whole prompt below which it evicts too little to be worth a long wait."""


def overflow_engines(
    engines: Engines, eligible: Sequence[Endpoint], request: Request, cached_share: float
) -> Sequence[Endpoint]:
    """Return the engines for a request that a thrashing pool can hold no longer, or none if it may go to any.

    Cached prompts are no exception. Inside another engine, they would start a queue in which prompts are evicted.

    Args:
        eligible: the engines that are healthy, and that the policy allows.
        cached_share: the share of the pool's recent requests that were cached.
    """
    decoders = engines.decoders
    if engines.prefillers or len(eligible) < 2:
        return ()
    token_s = usual_token_s(decoders)
    is_short = request.tokens * token_s < SHORT_PROMPT_S
    overflow_share = max(OVERFLOW_SHARE, 1 - CACHED_HEADROOM * cached_share)
    first_count = round(overflow_share * len(decoders))
    if is_short or first_count == len(decoders):
        return ()

    # All routers choose the same engines. An unhealthy one is replaced only if no other remains, because its
    # replacement would have the shortest queue, and get all overflow during a pause of seconds.
    by_name = sorted(decoders, key=lambda engine: engine.name)
    available = {engine for engine in eligible if _wait_s(engine, request, token_s) < WAIT_MAX_S}
    first = [engine for engine in by_name[:first_count] if engine in available]
    if first:
        return first
    further = [engine for engine in by_name[first_count:] if engine in available]
    return further[: math.ceil(GROWTH_SHARE * len(by_name))]


def _wait_s(engine: Endpoint, request: Request, usual_s: float) -> float:
    """Predict the wait behind all routers' requests at an engine. Their prompts will be evicted before they start."""
    prompt_tokens = engine.memory.mean_prompt_tokens or request.tokens
    compute_s = prompt_tokens * engine.pace.expected_s(usual_s, request.now) + ANSWER_S
    memory_s = engine.memory.duration_s / max(1, engine.load.running)  # the time until the next one frees its pages
    return engine.backlog_requests * max(compute_s, memory_s)
