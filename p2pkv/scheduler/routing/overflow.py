"""Keeps a thrashing fleet's throughput from collapsing. This module performs no I/O.

When the open sessions exceed all caches, each uncached prompt evicts a cached one. The default queue cannot hold the
excess for long. Spread over all engines, it would delay every cached turn until that has been evicted too. It therefore
queues inside a subset of the engines, the *overflow engines*, and the others stay available for cached turns.
"""

from __future__ import annotations

import bisect
import math
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.predict import usual_token_s
from p2pkv.scheduler.routing.queue import HOLD_S
from p2pkv.wire.causes import EVICTION_AGES_S

THRASHING_SHARE: Final = 0.25
"""Share of the recently computed tokens that had just been evicted, from which a fleet is thrashing. Below it, a
backlog consists of new prompts, and ends soonest on all engines.
"""
RECENT_AGE_BUCKETS: Final = EVICTION_AGES_S.index(900) + 1
"""The evictions that count. A prompt that returns later says nothing about the sessions that are open now."""
OVERFLOW_SHARE: Final = 0.4
"""The least share of the engines that are overflow engines. A smaller one lengthens the wait inside them."""
GROWTH_SHARE: Final = 0.05
"""The share that is added when those are full. A large fleet's routers would flood one engine between two scrapes."""
WAIT_MAX_S: Final = 300.0
"""The predicted wait from which an overflow engine is full. OpenAI's clients time out after twice as long."""
ANSWER_S: Final = 1.0
"""The assumed share of an engine's time that one answer takes, in seconds."""
SHORT_PROMPT_S: Final = 0.3
"""Prefill time of a whole prompt below which it evicts too little to be worth a long wait."""
RECENT_S: Final = HOLD_S / 2
"""The window of the current arrival rate."""
BURST_FACTOR: Final = 3.0
"""The factor by which the arrival rate must have fallen while a request was held, for it to be part of a burst."""


class Arrivals:
    """The times at which requests have recently entered the queue, by pool.

    Sessions keep sending turns, but a burst ends. If it went to the overflow engines, the others would then idle.
    """

    def __init__(self) -> None:
        self._times: defaultdict[str, deque[float]] = defaultdict(deque)

    def add(self, pool: str, now: float) -> None:
        """Record an arrival."""
        self._forget_old(now)
        self._times[pool].append(now)

    def has_burst_ended(self, pool: str, now: float) -> bool:
        """Return whether far fewer requests arrive now than did together with those that time out now."""
        self._forget_old(now)
        times = self._times[pool]
        earlier_requests = bisect.bisect(times, now - RECENT_S)
        recent_requests = len(times) - earlier_requests + 1  # at a low rate, a window is often empty by chance
        return earlier_requests / HOLD_S > BURST_FACTOR * recent_requests / RECENT_S

    def _forget_old(self, now: float) -> None:
        for pool, times in list(self._times.items()):
            while times and times[0] < now - RECENT_S - HOLD_S:
                times.popleft()
            if not times:
                del self._times[pool]


def overflow_engines(engines: Engines, eligible: Sequence[Endpoint], request: Request) -> Sequence[Endpoint]:
    """Return the engines for a request that the default queue can hold no longer, or none if it may go to any.

    Cached prompts are no exception. Inside another engine, they would start a queue in which prompts are evicted.

    Args:
        eligible: the engines that are healthy, and that the policy allows.
    """
    decoders = engines.decoders
    if engines.prefillers or len(eligible) < 2:
        return ()
    token_s = usual_token_s(decoders)
    is_short = request.tokens * token_s < SHORT_PROMPT_S
    if is_short or not _is_thrashing(decoders):
        return ()

    # All routers choose the same engines. An unhealthy one is replaced only if no other remains, because its
    # replacement would have the shortest queue, and get all overflow during a pause of seconds.
    by_name = sorted(decoders, key=lambda engine: engine.name)
    first_count = round(OVERFLOW_SHARE * len(by_name))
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


def _is_thrashing(engines: Sequence[Endpoint]) -> bool:
    stats_by_node = {engine.node: engine.agent_stats for engine in engines}
    evicted_tokens = 0
    computed_tokens = 0
    for stats in stats_by_node.values():
        if stats is not None and stats.misses is not None:
            evicted_tokens += sum(stats.misses.evicted_by_age[:RECENT_AGE_BUCKETS])
            computed_tokens += sum(stats.misses.computed.values())
    return evicted_tokens > THRASHING_SHARE * computed_tokens
