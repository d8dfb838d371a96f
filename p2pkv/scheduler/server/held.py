"""Connects a client's request to the router's queue."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from p2pkv.monitor.findings import NOT_HELD
from p2pkv.query.kv_groups import PromptKeys, in_layout
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.overflow import overflow_engines
from p2pkv.scheduler.routing.placement import SHORTLIST_SIZE, Engines, has_room, place_with_capacity
from p2pkv.scheduler.routing.predict import PrefixMatch, predict, uncached_tokens, usual_token_s
from p2pkv.scheduler.routing.prefetch import prefetch_node
from p2pkv.scheduler.routing.queue import Attempt, Dropped, DropReason, ReleaseReason, Ticket
from p2pkv.scheduler.routing.ranking import PreparedRequest, RoutingDecision
from p2pkv.scheduler.server.selection import EngineSelection
from p2pkv.scheduler.server.traffic import NO_ENGINE, Traffic

OBJECTIVE_HEADER: Final = "x-llm-d-inference-objective"
REASON_HEADER: Final = "x-llm-d-request-dropped-reason"
OLDER_HEADERS: Final = {
    OBJECTIVE_HEADER: "x-gateway-inference-objective",
    "x-llm-d-inference-fairness-id": "x-gateway-inference-fairness-id",
}
RETRY_AFTER_MAX_S: Final = 60
"""Upper bound of ``Retry-After``. OpenAI's clients ignore larger values."""
PASSED_S: Final = 1.0
PASSED_SHARE: Final = 0.5
"""Smaller requests may pass one that lacks GPU memory for ``PASSED_S``, plus this share of its wait until then. Waiting
for the first engine with room keeps more of all engines' memory in use.
"""
ROOM_SEARCH_S: Final = 0.0005
"""Seconds between two searches for GPU memory, per engine of a large fleet. It bounds the queue's CPU time."""
_RELEASE_CAUSES: Final = {
    ReleaseReason.TIMEOUT: "they have waited in the router for as long as is safe behind a gateway",
    ReleaseReason.MEMORY: "the router has no memory to hold their bodies (router.body_max)",
    ReleaseReason.PRIORITY: "some have a priority, by which the engines may schedule them",
    ReleaseReason.BODY_MODE: "the router holds them only if Envoy's request_body_mode is FULL_DUPLEX_STREAMED",
    ReleaseReason.OTHER_CLIENTS: "other clients or routers keep the engines full",
    ReleaseReason.SHUTDOWN: "the router is stopping",
}
_THRASHING: Final = (
    "the open sessions exceed the caches, so the excess queues at a subset of the engines. "
    "Add host memory, a disk tier or replicas"
)


def _header(headers: Mapping[str, str], name: str) -> str:
    return (headers.get(name) or headers.get(OLDER_HEADERS.get(name, name), "")).strip()


class HeldRequest:
    """A request that may wait in the router's queue. It implements :class:`p2pkv.scheduler.routing.queue.Waiter`.

    Args:
        on_placed: a callback that adds the request to the load of the chosen engines.
        evicted_tokens: the part of its prompt that the queue's thrashing detector has counted as evicted.
    """

    def __init__(
        self,
        traffic: Traffic,
        prepared: PreparedRequest,
        selection: EngineSelection,
        on_placed: Callable[[RoutingDecision], None],
        evicted_tokens: int,
    ) -> None:
        self._traffic = traffic
        self._chooser = traffic.chooser
        self._prepared = prepared
        self._selection = selection
        self._on_placed = on_placed
        self._arrived_at = time.monotonic()
        self._pool = prepared.fitting(selection.found).decoders[0].base_model
        self._only: frozenset[Endpoint] | None = None
        self._lookup: tuple[Request, PrefixMatch] | None = None
        self._lacked_memory = False
        self._search_at = -math.inf
        self._overdue_at = math.inf  # the time from which it no longer lets smaller requests pass
        self._evicted_tokens = evicted_tokens
        self._priority = traffic.priorities.get(_header(prepared.request.headers, OBJECTIVE_HEADER).lower(), 0)

    def _engines(self) -> Engines:
        """Return the engines that can serve the request now. They change while it waits."""
        engines = self._selection.current()
        if (only := self._only) is not None:
            usable = [each for each in (*engines.decoders, *engines.spare) if each in only]
            decoders = [each for each in engines.decoders if each in only] or usable or list(only)
            spare = [each for each in usable if each not in decoders]
            engines = Engines(decoders, spare=spare)
        return self._prepared.fitting(engines)

    async def wait(self, size_bytes: int, only: Iterable[Endpoint] | None = None) -> None:
        """Return once the request has been placed. A retry is placed on one of the engines in ``only``, and without a
        prefiller.

        Raises:
            Refused: the queue has rejected the request, or its engines have gone to sleep.
        """
        traffic, queue, request = self._traffic, self._traffic.queue, self._prepared.request
        assert queue is not None
        self._only = None if only is None else frozenset(only)
        decoders = self._prepared.fitting(self._selection.found).decoders
        first = decoders[0]
        tenant_header = traffic.settings.tenant_header.lower()
        tenant = hash(_header(request.headers, tenant_header)) if tenant_header else 0
        model = request.model if request.model in first.models else first.base_model  # clients choose the other names
        lane = model, min(each.context_tokens for each in decoders), self._selection.restriction, self._only
        try:
            released = await queue.wait(
                self,
                Ticket(self._priority, tenant, self._pool, lane, size_bytes, self._prepared.sequences),
                time.monotonic() - self._arrived_at,
            )
        except Dropped as dropped:
            message = (
                "the engines are busy and the router's queue is full (router.queue_size)"
                if dropped.reason is DropReason.FULL
                else f"no engine had capacity for the request within {queue.timeout_s:g} s (router.queue_max_s)"
            )
            traffic.report("overload", f"requests are rejected with status 429: {message}")
            refused = traffic.refuse(429, message)
            retry_after_s = min(max(1, math.ceil(dropped.retry_after_s)), RETRY_AFTER_MAX_S)
            refused.headers |= {REASON_HEADER: dropped.reason.value, "retry-after": str(retry_after_s)}
            raise refused from None
        if released is not None:
            self.release(released)

    def release(self, reason: ReleaseReason) -> None:
        """Place the request on an engine, although that may be busy."""
        traffic = self._traffic
        engines = self._selection.current()
        if not engines.decoders:
            raise traffic.refuse(503, NO_ENGINE)
        traffic.released[reason] += 1
        is_overload = reason in (ReleaseReason.TIMEOUT, ReleaseReason.MEMORY)
        message = f"requests were sent to overloaded engines: {_RELEASE_CAUSES[reason]}"
        traffic.report("overload" if is_overload else NOT_HELD, message, reason)
        decision = self._rank_overflow(engines) if reason is ReleaseReason.TIMEOUT else None
        self._start(decision or self._chooser.rank(self._prepared, engines))

    def _rank_overflow(self, engines: Engines) -> RoutingDecision | None:
        """Rank the overflow engines before all others, or return None if the request does not belong on those."""
        queue = self._traffic.queue
        assert queue is not None
        if not queue.thrashing.is_thrashing(self._pool):
            return None
        request = self._prepared.request._replace(now=time.monotonic())
        fitting = self._prepared.fitting(engines)
        eligible = fitting.eligible(self._chooser.policy, request)
        overflow = overflow_engines(fitting, eligible.decoders, request, queue.thrashing.cached_share(self._pool))
        if not overflow:
            return None
        self._traffic.overflows += 1
        self._traffic.report("overload", _THRASHING, "thrashing")
        chosen = set(overflow)
        others = [engine for engine in fitting.decoders if engine not in chosen]
        narrowed = fitting._replace(decoders=overflow, spare=[*others, *fitting.spare])
        return self._chooser.rank(self._prepared, narrowed)._replace(is_overflow=True)

    def _start(self, decision: RoutingDecision) -> None:
        held = decision.request.now - self._arrived_at, self._priority
        self._on_placed(decision._replace(held=held, held_for_memory=self._lacked_memory))

    def on_lack_of_memory(self) -> None:
        """Count the request as held for GPU memory, once."""
        if not self._lacked_memory:
            self._traffic.held_for_memory += 1
        self._lacked_memory = True

    def try_place(self, deferred_s: float) -> Attempt | Endpoint:
        """Place the request on an engine with capacity, or return a busy engine that it waits for."""
        now = time.monotonic()
        if now < self._search_at:
            return Attempt.NO_ROOM
        chooser = self._chooser
        queue = self._traffic.queue
        assert queue is not None
        engines = self._engines()
        eligible = engines.eligible(chooser.policy, self._prepared.request._replace(now=now))
        free = eligible.with_capacity(now)
        if not free.decoders:
            if any(engine.memory.overcommitted for engine in eligible.decoders):
                self.on_lack_of_memory()
            if eligible.decoders and all(each.crowded for each in eligible.decoders):
                queue.suspend(self._pool, ReleaseReason.OTHER_CLIENTS)
            return Attempt.NO_CAPACITY
        # A request that still lacks room needs no new lookup, because prefill_s() renews it often enough.
        is_first_lookup = self._lookup is None
        if self._lookup is None:
            self._lookup = chooser.look_up(self._prepared, engines, now)
        request, match = self._lookup
        if self._overdue_at == math.inf:
            passed_s = PASSED_S + PASSED_SHARE * (now - self._arrived_at)
            self._overdue_at = min(now + passed_s, self._arrived_at + queue.passed_max_s)
        free = free.with_room(request, match, self._overdue_at)
        if not free.decoders:
            self._search_at = now + (len(eligible.decoders) - SHORTLIST_SIZE) * ROOM_SEARCH_S
            return Attempt.NO_ROOM
        if not is_first_lookup:
            request, match = chooser.look_up(self._prepared, engines, now)
        placement = place_with_capacity(chooser.policy, eligible, free, request, match, deferred_s)
        if isinstance(placement, Endpoint):
            if not has_room(placement, request, match):
                self.on_lack_of_memory()
            return placement
        decision = chooser.decide(
            self._prepared, engines._replace(spare=eligible.spare), request, match, placement, keep_first=True
        )
        self._start(decision)
        return Attempt.PLACED

    def prefill_s(self) -> float:
        """Return the time to compute what is not cached anywhere. A batch's first prompt stands for the others."""
        if not (engines := self._engines()).decoders:
            return 0.0
        self._lookup = self._chooser.look_up(self._prepared, engines, time.monotonic())
        request, match = self._lookup
        queue = self._traffic.queue
        assert queue is not None
        self._evicted_tokens = queue.thrashing.on_wait(self._pool, request, match, self._evicted_tokens)
        tokens = uncached_tokens(request, match) * self._prepared.batch_factor
        return tokens * usual_token_s(engines.prefillers or engines.decoders)

    def prefetch(self) -> None:
        """Have an agent load the prefix into memory, if part of it is only on a disk or in shared storage."""
        if not self._prepared.prompt.reading.keys or not (engines := self._engines()).decoders:
            return
        request, match = self._chooser.look_up(self._prepared, engines, time.monotonic())
        best = min(predict(engines.decoders, request, match, engines.prefillers), key=lambda each: each.ttft_s)
        if node := prefetch_node(best, match.of(best.endpoint)):
            self._traffic.prefetches.submit(lambda: self._block_hashes(best.endpoint.layout), node)

    async def _block_hashes(self, layout: int | None) -> Sequence[PromptKeys]:
        return in_layout(await self._chooser.prompts.block_hashes(self._prepared.prompt), layout)
