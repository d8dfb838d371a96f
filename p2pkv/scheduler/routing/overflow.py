"""Keeps a thrashing fleet's throughput from collapsing. This module performs no I/O.

When the open sessions exceed all caches, each uncached prompt evicts a cached one. The default queue cannot hold the
excess for long. Spread over all engines, it would delay every cached turn until that has been evicted too. It therefore
queues inside a subset of the engines, the *overflow engines*, and the others take only what they can start at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.placement import Engines
from p2pkv.scheduler.routing.predict import usual_token_s
from p2pkv.scheduler.routing.queue import COLD_S
from p2pkv.wire.causes import EVICTION_AGES_S

THRASHING_SHARE: Final = 0.25
"""Share of the recently computed tokens that had just been evicted, from which a fleet is thrashing. Below it, a
backlog consists of new prompts, and ends soonest on all engines.
"""
RECENT_AGE_BUCKETS: Final = EVICTION_AGES_S.index(900) + 1
"""The evictions that count. A prompt that returns later says nothing about the sessions that are open now."""
OVERFLOW_SHARE: Final = 0.4
"""Share of the engines that are overflow engines. A smaller one lengthens the wait inside them."""
BURST_S: Final = 120.0
"""Seconds of all engines' time that a burst may queue at the overflow engines. They need up to three times as long,
which is still well within the 600 s that OpenAI's clients wait.
"""
ANSWER_S: Final = 1.0
"""The assumed share of an engine's time that one answer takes, in seconds. It limits a burst of cached prompts."""


class Overflow:
    """Chooses the engines for the requests that the default queue can hold no longer.

    Sessions send their turns no faster than their engines answer. A burst can, and the other engines would idle
    after it. The overflow engines therefore get at most the work that their whole pool could do meanwhile, plus
    ``BURST_S`` of it.

    Attributes:
        requests: the number of requests that were sent to overflow engines.
    """

    def __init__(self) -> None:
        self.requests = 0
        self._computed_at: dict[str, float] = {}  # by pool: when all its engines together would have finished them

    def take(self, pool: str, engines: Engines, request: Request, prefill_s: float) -> Sequence[Endpoint]:
        """Return the overflow engines for a request and count it, or return none if it may go to any engine.

        Cached prompts are no exception. Inside another engine, they would start a queue in which prompts are evicted.
        """
        decoders = engines.decoders
        if engines.prefillers or len(decoders) < 2:
            return ()
        is_short = request.tokens * usual_token_s(decoders) < COLD_S
        if is_short or not _is_thrashing(decoders):
            return ()

        now = request.now
        self._computed_at = {name: at for name, at in self._computed_at.items() if at > now}
        computed_at = self._computed_at.get(pool, now)
        is_burst = computed_at > now + BURST_S
        if is_burst:
            return ()
        self._computed_at[pool] = computed_at + (prefill_s + ANSWER_S) / len(decoders)
        self.requests += 1
        by_name = sorted(decoders, key=lambda engine: engine.name)  # so that all routers choose the same engines
        return by_name[: round(OVERFLOW_SHARE * len(by_name))]


def _is_thrashing(engines: Sequence[Endpoint]) -> bool:
    stats_by_node = {engine.node: engine.agent_stats for engine in engines}
    evicted_tokens = 0
    computed_tokens = 0
    for stats in stats_by_node.values():
        if stats is not None and stats.misses is not None:
            evicted_tokens += sum(stats.misses.evicted_by_age[:RECENT_AGE_BUCKETS])
            computed_tokens += sum(stats.misses.computed.values())
    return evicted_tokens > THRASHING_SHARE * computed_tokens
