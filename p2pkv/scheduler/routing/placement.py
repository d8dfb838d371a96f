"""Chooses the engines for a request from its cached prefix and their load. This module performs no I/O."""

from __future__ import annotations

import heapq
import random
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.query.coverage import Held
from p2pkv.scheduler.engines.endpoint import Availability, Endpoint
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.routing.disaggregation import (
    Handoff,
    Reason,
    Transfer,
    local_delay_s,
    plan_handoff,
    prefers_handoff,
)
from p2pkv.scheduler.routing.predict import PrefixMatch, predict

SHORTLIST_SIZE: Final = 12
PATIENCE: Final = 10.0
"""Seconds that a request in the router's queue waits for a busy engine, per second of work that this saves. While the
fleet is overloaded, extra work delays every waiting request.
"""


class Engines(NamedTuple):
    """The engines that can serve a request.

    Attributes:
        decoders: the engines that generate its tokens. In a flat pool these are all engines.
        prefillers: the engines that can compute its prompt for a decoder.
        transfers: the ways in which this request can be handed off, in order of preference. Empty in a flat pool.
        spare: the engines to try after all decoders.
        assume_nixl: whether engines count as having a connector for NIXL's handshake, whatever their metrics show.
    """

    decoders: Sequence[Endpoint]
    prefillers: Sequence[Endpoint] = ()
    transfers: Sequence[Transfer] = ()
    spare: Sequence[Endpoint] = ()
    assume_nixl: bool = False

    def supports(self, endpoint: Endpoint, transfer: Transfer, match: PrefixMatch) -> bool:
        """Return whether an engine can take part in a transfer."""
        if transfer is Transfer.CELL:  # the router must be able to see the blocks arrive
            is_indexed = bool(match.of(endpoint).keys)
            return is_indexed and endpoint.may_have_agent and endpoint.mode not in ("prefill", "decode")
        if transfer is Transfer.NIXL:
            return endpoint.mode == "nixl" or (self.assume_nixl and endpoint.kind != "sglang")
        return endpoint.needs_prefiller(prefillers_exist=True) or endpoint.mode == "prefill"

    def pairable(self, model: str) -> Engines:
        """Return the engines without the decoders that need a prefiller but have none with their weights, unless no
        decoder would be left. Such decoders fail every request, and so look idle.
        """
        dependent = [each for each in self.decoders if each.needs_prefiller(prefillers_exist=True)]
        if not dependent or same_weights([*self.prefillers, *dependent], model):
            return self
        unpaired = {d for d in dependent if not any(same_weights((p, d), model) for p in self.prefillers)}
        return self._replace(decoders=[each for each in self.decoders if each not in unpaired] or self.decoders)

    def avoiding_paused(self, context_tokens: float, now: float) -> Engines:
        """Move paused decoders to the spare engines, unless no other engine would serve the request sooner."""
        if not any(decoder.generation_paused for decoder in self.decoders):
            return self
        best = min(decoder.availability(now) for decoder in self.decoders)
        acceptable = max(best, Availability.FAILING)
        decoders = [decoder for decoder in self.decoders if decoder.availability(now) <= acceptable]
        # A spare engine is tried before a paused one, so it must not reject the request as too long.
        spare = [engine for engine in self.spare if engine.context_tokens >= context_tokens]
        spare += [decoder for decoder in self.decoders if decoder.availability(now) > acceptable]
        return self._replace(decoders=decoders, spare=spare)

    def eligible(self, policy: RoutingPolicy, request: Request) -> Engines:
        """Return the engines that a request may wait for: those that pass the policy's filters and may be healthy. If
        there are none, the spare engines count, and then the unhealthy ones.
        """
        now, kept = request.now, policy.keep(request, self.decoders)
        prefillers = policy.prefill.keep(request, self.prefillers) if self.prefillers else ()
        decoders = [each for each in kept if each.worth_trying(now)]
        if not decoders and self.spare:
            decoders = [each for each in policy.keep(request, self.spare) if each.worth_trying(now)]
        return self._replace(
            decoders=decoders or kept,
            spare=[*(each for each in kept if decoders and not each.worth_trying(now)), *self.spare],
            prefillers=[each for each in prefillers if not each.paused(now)] or prefillers,
        )

    def with_capacity(self, now: float) -> Engines:
        """Return the engines that can start another request soon."""
        return self._replace(
            decoders=[each for each in self.decoders if each.has_capacity(now)],
            prefillers=[each for each in self.prefillers if each.has_capacity(now)],
        )

    def with_room(self, request: Request, match: PrefixMatch, overdue_at: float) -> Engines:
        """Return the engines whose GPU memory has room for a held request.

        If a role has none, return those at which it may share its prefix with requests that this router cannot see.
        Otherwise, return engines only if other requests would take the room first: all of them if one still takes
        requests after ``overdue_at``, and else those inside which others wait. The engine's own queue then keeps the
        request's place.
        """

        def may_fit_at(engine: Endpoint) -> bool:
            own_match = match.of(engine)
            _, (in_pages_blocks, *_) = own_match.local_to(engine)
            return engine.memory.may_fit(match.footprint(engine, request), in_pages_blocks * own_match.block_tokens)

        def is_too_long_for(engine: Endpoint) -> bool:
            return request.tokens > min(engine.context_tokens, engine.memory.capacity_tokens)

        def narrowed(engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
            roomy = [engine for engine in engines if has_room(engine, request, match)]
            if roomy:
                return roomy
            may_have_room = [engine for engine in engines if may_fit_at(engine)]
            if may_have_room:
                return may_have_room
            if all(map(is_too_long_for, engines)):  # it is rejected at once, unless its length is overestimated
                return engines
            if any(engine.memory.admitted_at > overdue_at for engine in engines):
                return engines
            return [engine for engine in engines if engine.foreign_waiting]

        return self._replace(decoders=narrowed(self.decoders), prefillers=narrowed(self.prefillers))


def has_room(engine: Endpoint, request: Request, match: PrefixMatch) -> bool:
    """Return whether a request fits into an engine's GPU memory now."""
    return not engine.memory.lacking_tokens(match.footprint(engine, request))


class Placement(NamedTuple):
    """Where a request is to be served.

    Attributes:
        order: the decoders to try, best first, each with the prediction for computing the prompt itself.
        handoff: the prefill for the first decoder, or None if that computes the prompt.
        reason: why it does or does not. None if there are no prefillers.
    """

    order: list[Candidate]
    handoff: Handoff | None = None
    reason: Reason | None = None

    @property
    def delay_s(self) -> float:
        """The request's predicted TTFT, plus the time for which it delays other requests."""
        if self.handoff is not None:
            return self.handoff.delay_s
        return self.order[0].ttft_s if self.reason is None else local_delay_s(self.order[0])

    def overloaded(self, now: float) -> bool:
        """Return whether the engine that would compute the prompt is overloaded, or either lacks GPU memory."""
        computing = self.order[0] if self.handoff is None else self.handoff.prefiller
        return bool(self.order[0].memory_s or computing.memory_s) or computing.endpoint.overloaded(now)


def by_role(engines: Sequence[Endpoint], spare: Sequence[Endpoint]) -> Engines:
    """Sort a model's engines by role. Prefillers that can serve whole requests are also the last resort for that."""
    prefillers = [each for each in engines if each.is_prefiller]
    serving = [each for each in (*spare, *prefillers) if not (each.is_prefiller and each.kind == "sglang")]
    decoders = [each for each in engines if not each.is_prefiller and (prefillers or each.mode != "decode")]
    if decoders:
        return Engines(decoders, prefillers, spare=serving)
    return Engines(serving, prefillers)


def place(policy: RoutingPolicy, engines: Engines, request: Request, match: PrefixMatch) -> Placement:
    """Rank the decoders, and decide whether a prefiller computes the prompt for the best of them."""
    order = ordered(policy, engines.decoders, request, match, engines.prefillers)
    return place_prefill(policy, engines, order, request, match)


def place_prefill(
    policy: RoutingPolicy, engines: Engines, order: list[Candidate], request: Request, match: PrefixMatch
) -> Placement:
    """Decide whether the best prefiller computes the prompt for the first decoder in ``order``."""
    if not engines.prefillers and not engines.transfers:
        return Placement(order)
    decoder, reason = order[0], Reason.UNSUPPORTED
    for transfer in (each for each in engines.transfers if engines.supports(decoder.endpoint, each, match)):
        required, reason = transfer is Transfer.BOOTSTRAP, Reason.UNAVAILABLE
        if decoder.endpoint.engine.generation_paused and not required:
            break  # it may resume with other weights than those that computed the prompt
        usable = [
            each
            for each in engines.prefillers
            if engines.supports(each, transfer, match)
            and same_weights((each, decoder.endpoint), request.model)
            and (transfer is not Transfer.CELL or _may_share(each, decoder.endpoint))
            and (required or not each.paused(request.now))
        ]
        if usable and not decoder.endpoint.is_prefiller:
            prefiller = ordered(policy.prefill, usable, request, match)[0]
            handoff = plan_handoff(prefiller, decoder, request, match.of(decoder.endpoint), transfer)
            if required:
                return Placement(order, handoff, Reason.REQUIRED)
            preferred = prefers_handoff(handoff, decoder, request, policy.threshold)
            return Placement(
                order, handoff if preferred else None, Reason.THRESHOLD if policy.threshold else Reason.COST
            )
    return Placement(order, None, reason)


def _may_share(one: Endpoint, other: Endpoint) -> bool:
    return one.layout is None or other.layout in (None, one.layout)


def same_weights(engines: Sequence[Endpoint], model: str) -> bool:
    """Return whether one or more engines have all loaded a model from the same paths. During a rollout, two versions
    may have the same name, and the engines' own transfer would not notice.
    """
    caches = {each.load.cache for each in engines} - {""}
    return len(caches) <= 1 and all(
        len({each.models[name].root if name in each.models else None for each in engines}) == 1
        for name in {model, engines[-1].base_model}
    )


def place_with_capacity(
    policy: RoutingPolicy, engines: Engines, free: Engines, request: Request, match: PrefixMatch, deferred_s: float
) -> Placement | Endpoint:
    """Place a request on engines that have capacity, or return a busy engine that it should wait for instead.

    Args:
        free: those of ``engines`` that have capacity. It must have a decoder.
        deferred_s: the time since the request first declined a free engine. The longer it is, the more extra work the
            request accepts, so that engines do not stay idle. That excludes repeating a prefill that is in flight:
            it ends no later for the time already waited, and all queued turns of a session would repeat it.
    """
    placement = place(policy, free._replace(prefillers=engines.prefillers), request, match)
    if placement.handoff is not None and (prefiller := placement.handoff.prefiller.endpoint) not in free.prefillers:
        if not free.prefillers and placement.reason is not Reason.COST:
            return prefiller
        other = place(policy, free, request, match) if free.prefillers else placement._replace(handoff=None)
        if other.delay_s - placement.delay_s > deferred_s / PATIENCE:
            return prefiller
        placement = other
    available = {*free.decoders, *free.prefillers}
    busy = [each for each in dict.fromkeys((*engines.decoders, *engines.prefillers)) if each not in available]
    busy = _shortlist(busy, match) if len(busy) > SHORTLIST_SIZE else busy
    decoding_at = placement.order[0].endpoint
    computing_at = decoding_at if placement.handoff is None else placement.handoff.prefiller.endpoint
    # Predicted apart, the free and the busy engines would differ by the noise in their prefill rates.
    compared = list(dict.fromkeys([decoding_at, computing_at, *busy]))
    predictions = dict(zip(compared, predict(compared, request, match, engines.prefillers), strict=True))
    candidates = sorted((predictions[engine] for engine in busy), key=_patient_cost_s)
    computing = predictions[computing_at]
    for each in candidates:
        if (in_flight := match.of(each.endpoint).in_flight) is None or each.endpoint is not in_flight[0]:
            continue
        if computing.prefill_s - each.prefill_s > (each.queue_s + each.memory_s) / PATIENCE:
            return each.endpoint
    fallbacks = [each for each in candidates if each.endpoint in engines.decoders]
    choices = [(predictions[decoding_at], fallbacks)]
    if placement.handoff is not None:
        choices.append((computing, [each for each in candidates if each.endpoint in engines.prefillers]))
    for chosen, alternatives in choices:  # a busy engine can replace only one of its own role
        for alternative in alternatives:
            if _worth_waiting_s(chosen, alternative) > deferred_s:
                return alternative.endpoint
    return placement._replace(order=placement.order + fallbacks)


def _patient_cost_s(candidate: Candidate) -> float:
    return candidate.read_s + candidate.prefill_s + (candidate.queue_s + candidate.memory_s) / PATIENCE


def _worth_waiting_s(free: Candidate, busy: Candidate) -> float:
    """Return for how long a request should decline a free engine in favor of a busy one."""
    saved_s = free.ttft_s + free.move_s - busy.ttft_s - busy.move_s
    extra_work_s = free.prefill_s - busy.prefill_s
    if not busy.memory_s:  # otherwise pages are scarce, and waiting would leave the free engine's unused
        extra_work_s += free.read_s - busy.read_s
    return saved_s + (PATIENCE - 1) * extra_work_s


def ordered(
    policy: RoutingPolicy,
    engines: Sequence[Endpoint],
    request: Request,
    match: PrefixMatch,
    prefillers: Sequence[Endpoint] = (),
) -> list[Candidate]:
    """Rank engines with a routing policy, best first. Engines that recently failed, are stalled, or answer probes
    slowly are ranked last. If no engine has a measured prefill rate, that of ``prefillers`` is assumed.
    """
    engines = policy.keep(request, engines)
    if len(engines) > SHORTLIST_SIZE and policy.by_cache_and_load:
        healthy = [engine for engine in engines if not engine.paused(request.now)] or engines
        engines = _shortlist(healthy, match)
        if not any(has_room(engine, request, match) for engine in engines):  # few requests can fill an engine
            emptiest = max(healthy, key=lambda engine: engine.memory.capacity_tokens - engine.memory.used_tokens)
            engines = list(dict.fromkeys([*engines, emptiest]))
    order = policy.order(request, predict(engines, request, match, prefillers))
    return sorted(order, key=lambda candidate: candidate.endpoint.availability(request.now))


def _shortlist(engines: Sequence[Endpoint], match: PrefixMatch) -> list[Endpoint]:
    """Select a shortlist of engines to score: the engines with the longest cached prefixes, and the least loaded
    engines. Among engines with equal prefixes, the less loaded engine is preferred. Each layout gets its own
    shortlist, because a node's prefix is useful only to its engines of that layout.
    """
    if match.by_layout:
        groups: dict[int | None, list[Endpoint]] = {}
        for each in engines:
            groups.setdefault(each.layout, []).append(each)
        return [each for group in groups.values() for each in _shortlist(group, match.of(group[0]))]
    offset = random.randrange(len(engines))
    idlest = sorted(
        [*engines[offset:], *engines[:offset]], key=lambda each: each.load.waiting + each.load.running + each.active
    )
    # The idlest come first, and nlargest keeps the order of equals.
    if match.shards:
        selected = _longest_replicas(idlest, match, SHORTLIST_SIZE // 2)
    else:
        idlest_at: dict[int, Endpoint] = {}
        for each in idlest:
            idlest_at.setdefault(each.node, each)
        holders = filter(match.nodes.__contains__, idlest_at)
        longest = heapq.nlargest(SHORTLIST_SIZE // 2, holders, key=match.nodes.__getitem__)
        selected = [idlest_at[node] for node in longest]
    if match.in_flight is not None and match.in_flight[0] in engines:
        selected.append(match.in_flight[0])
    for sent in (match.resident, match.history):
        if sent:
            selected += heapq.nlargest(SHORTLIST_SIZE // 3, filter(sent.__contains__, idlest), key=sent.__getitem__)
    return list(dict.fromkeys([*selected, *idlest[:SHORTLIST_SIZE]]))[:SHORTLIST_SIZE]


def _longest_replicas(engines: Sequence[Endpoint], match: PrefixMatch, count: int) -> list[Endpoint]:
    """Return up to ``count`` sharded replicas with the longest local prefixes.

    The prefix of shard 0 bounds that of the replica, so the other shards of most replicas need no check.
    """
    holders = [each for each in engines if each.node in match.nodes]
    best: list[tuple[Held, Endpoint]] = []
    for engine in sorted(holders, key=lambda each: match.nodes[each.node], reverse=True):
        if len(best) == count and best[-1][0] >= match.nodes[engine.node]:
            break
        best = heapq.nlargest(count, [*best, (match.local_to(engine), engine)], key=lambda each: each[0])
    return [engine for _, engine in best]
