"""Ranks the engines for a request: by context length, by what they have cached, and by their load."""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.query.kv_groups import by_layout, in_layout
from p2pkv.scheduler.engines.endpoint import TRIAL_S, Endpoint, with_ranks
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.engines.memory import Reservation
from p2pkv.scheduler.plugins import Candidate, Request, session_hash
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.session import (
    TOKEN_HEADER,
    RequestedRetention,
    ends_session,
    requested_retention,
    session_id,
)
from p2pkv.scheduler.requests.tokens import SHORT_BYTES, RequestTokenizer
from p2pkv.scheduler.routing.context import long_enough
from p2pkv.scheduler.routing.disaggregation import Handoff, Reason, Transfer
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.history import PrefixHistory, PrefixKeys, prefix_keys
from p2pkv.scheduler.routing.in_flight import InFlightPrompt, InFlightPrompts
from p2pkv.scheduler.routing.leases import LeaseRequest, lease_id_of
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.placement import SHORTLIST_SIZE, Engines, Placement, ordered, place, place_prefill
from p2pkv.scheduler.routing.predict import PrefixMatch, longest_of
from p2pkv.scheduler.routing.prompt_reader import Prompt, PromptReader, Reading

START_S: Final = 2.0
"""Maximum number of seconds that a request waits at router startup for the prefix index to sync and the engines to be
probed.
"""
POLL_S: Final = 0.05
IMBALANCE_FACTOR: Final = 1.5
IMBALANCE_REQUESTS: Final = 8
"""Constant term of the load threshold above which the router ignores that it previously sent a prompt's prefix to an
engine.

The threshold is ``IMBALANCE_FACTOR * least + IMBALANCE_REQUESTS`` requests, where ``least`` is the request count of the
least loaded engine.
"""


class PreparedRequest(NamedTuple):
    """What routing needs to know of a request, whenever it is placed.

    Attributes:
        prefixes: the hashes of the prompt's prefixes, used to remember which engine received the prompt.
        fallback: the reason that the request cannot be routed using the prefix index, or None.
        lease: what to retain or release once an engine has served the request, or None.
        retention_problem: why a retention time in the request was ignored, or "".
        batch_factor: the size of all its prompts, as a multiple of the first, which ``request`` describes.
        sequences: the number of requests that an engine's metrics count for it.
    """

    request: Request
    has_prompt: bool
    prompt: Prompt
    prefixes: PrefixKeys
    fallback: Fallback | None
    lease: LeaseRequest | None
    retention_problem: str = ""
    batch_factor: float = 1.0
    sequences: int = 1

    def fitting(self, engines: Engines) -> Engines:
        """Narrow the engines to those whose context holds the request, and replace them by their ranks."""
        if not engines.decoders:
            return engines
        needed, counted = self.prompt.reading.context_tokens, self.prompt.reading.counted
        decoders, spare = long_enough(needed, engines.decoders, counted=counted), engines.spare
        if not counted and len(decoders) < len(engines.decoders):
            spare = [*set(engines.decoders).difference(decoders), *spare]
        too_long = counted and decoders[0].context_tokens < needed
        if too_long and engines.prefillers:
            decoders = [each for each in spare if each.context_tokens >= needed] or decoders
        prefillers = [each for each in engines.prefillers if each.context_tokens > self.request.tokens and not too_long]
        # SGLang needs a prefiller even to reject a prompt as too long.
        prefillers = prefillers or [each for each in engines.prefillers if each.kind == "sglang"]
        engines = engines._replace(decoders=decoders, spare=spare)
        engines = engines.avoiding_paused(needed if counted else 0, time.monotonic())
        return engines._replace(
            decoders=with_ranks(engines.decoders), prefillers=with_ranks(prefillers), spare=with_ranks(engines.spare)
        )


class RoutingDecision(NamedTuple):
    """The result of ranking the engines for a request.

    Attributes:
        order: the engines to try, best first.
        handoff: the prefill for the first engine, or None if that engine computes the prompt.
        reason: why there is or is not a handoff, or None if the request has no prefillers.
        held: the seconds that the request spent in the router's queue and its priority, or None without a queue.
        held_for_memory: whether it waited there for GPU memory.
        is_overflow: whether the queue released it to an overflow engine.
    """

    prepared: PreparedRequest
    engines: Engines
    request: Request
    match: PrefixMatch
    order: list[Candidate]
    handoff: Handoff | None
    reason: Reason | None
    held: tuple[float, int] | None = None
    held_for_memory: bool = False
    is_overflow: bool = False

    def reserve(self, at: Candidate, now: float, ttft_s: float, *, expires: bool = False) -> Reservation:
        """Count the request in an engine's GPU memory."""
        footprint = self.match.footprint(at.endpoint, self.request)
        return at.endpoint.memory.reserve(footprint, now, ttft_s, expires=expires)

    def indexed_at(self, endpoint: Endpoint) -> bool:
        """Return whether the prefix index locates the whole prompt in an engine's layout."""
        reading = self.prepared.prompt.reading
        return bool(self.match.of(endpoint).keys) and reading.tokens.complete and reading.fallback is None

    @property
    def worth_holding(self) -> bool:
        """Whether the request would wait inside an overloaded engine, and the index can show a better place later."""
        return bool(self.match.keys) and Placement(self.order, self.handoff).overloaded(self.request.now)

    def measurable_tokens(self, at: Candidate) -> int:
        """Return the number of tokens that an engine computes, or 0 if the TTFT does not show its prefill rate because
        the request waits, reads blocks, or has a hit of unknown length.
        """
        if at.endpoint.paused_since(self.request.now):
            return 0
        starts_at_once = not (at.memory_s or at.queue_s or at.read_s)
        # A prefiller cannot load what only a decoder's history shows.
        unindexed = (each for each in self.match.history if each.is_prefiller or not at.endpoint.is_prefiller)
        exact = starts_at_once and self.match.of(at.endpoint).keys and not any(unindexed)
        return self.request.tokens - at.local if exact and not self.prepared.prompt.estimated else 0


class EngineRanker:
    """Ranks the engines for each inference request. Must be used from the event loop thread.

    Args:
        retention_max_s: the longest time for which a client may have its prompt retained.
    """

    def __init__(
        self,
        observer: Observer,
        fleet: Fleet,
        policy: RoutingPolicy,
        tokenizing: RequestTokenizer,
        *,
        retention_max_s: float = 0.0,
    ) -> None:
        self._retention_max_s = retention_max_s
        self.fleet = fleet
        self.policy = policy
        self.tokenizing = tokenizing
        self.prompts = PromptReader(observer, tokenizing)
        self.history = PrefixHistory()
        self._resident = PrefixHistory()  # of all requests, once engines or ranks share an agent
        self._observer = observer
        self._in_flight = InFlightPrompts()

    @property
    def informed(self) -> bool:
        """Whether the index is synced and every engine has been probed."""
        return self.fleet.complete and self._observer.caught_up

    async def wait_informed(self) -> None:
        """Wait until the prefix index is synced and every engine has been probed, but no longer than ``START_S``
        seconds.
        """
        until = time.monotonic() + START_S
        while not self.informed and time.monotonic() < until:
            await asyncio.sleep(POLL_S)

    async def choose(self, body: RequestBody, headers: Mapping[str, str], engines: Engines) -> RoutingDecision:
        """Rank the engines for a request at once. ``engines`` must have a decoder."""
        return self.rank(await self.prepare(body, headers, engines), engines)

    def rank(self, prepared: PreparedRequest, engines: Engines) -> RoutingDecision:
        """Rank the engines for a prepared request, whether or not they have capacity."""
        engines = prepared.fitting(engines)
        request, match = self.look_up(prepared, engines, time.monotonic())
        return self.decide(prepared, engines, request, match, place(self.policy, engines, request, match))

    async def prepare(
        self, body: RequestBody, headers: Mapping[str, str], engines: Engines, *, may_wait: bool = False
    ) -> PreparedRequest:
        """Read a request's prompt, as far as it could affect where or when the request is served."""
        decoders, size_bytes = engines.decoders, body.prompt.text_bytes if body.prompt else 0
        has_choice = may_wait or len(decoders) > 1 or bool(decoders[0].ranks or engines.prefillers)
        session, (ttl_s, retention_problem) = session_id(headers, body), self._retention(body)
        lease, releases = None, bool(self._retention_max_s and session and ends_session(headers))
        ttl_s = 0.0 if releases else ttl_s
        prompt = await self.prompts.read(body, headers, engines, needed=has_choice, retained=bool(ttl_s))
        if releases or ttl_s:
            lease = LeaseRequest(lease_id_of(headers, session, prompt.identity), ttl_s, prompt)
        tokens = prompt.reading.tokens
        affinity = session or headers.get(TOKEN_HEADER)
        return PreparedRequest(
            Request(body.model, tokens.length, 0, session_hash(affinity) if affinity else "", 0.0, headers),
            body.prompt is not None,
            prompt,
            prefix_keys(body) if has_choice and size_bytes >= SHORT_BYTES else PrefixKeys(),
            _fallback(body, prompt) if has_choice else None,
            lease,
            retention_problem,
            body.batch_factor,
            body.sequences,
        )

    def look_up(self, prepared: PreparedRequest, engines: Engines, now: float) -> tuple[Request, PrefixMatch]:
        """Return what is cached of a prompt now, and the request as plugins see it."""
        prompt, tokens = prepared.prompt, prepared.request.tokens
        keys = by_layout(prompt.reading.keys)
        layouts = {each.layout for each in itertools.chain(engines.decoders, engines.prefillers, engines.spare)}
        shares, resident = dict[Endpoint, float](), dict[Endpoint, float]()
        if prepared.prefixes.size_bytes:
            if self.history:
                shares = _not_overloaded(self.history.shares(prepared.prefixes, now), engines.decoders)
            if self._resident:
                resident = self._resident.shares(prepared.prefixes, now)

        def match_in(layout: int | None) -> PrefixMatch:
            match = self._observer.match(keys.get(layout, ()), continued=prompt.estimated)
            known, has_state = match.keys[: match.checkpoint], match.checkpoint is not None
            if in_flight := self._in_flight.longest(known, match.reach, now, whole_only=has_state):
                match = match._replace(in_flight=in_flight)
            if prompt.continuation is not None and prompt.continuation.continues_in(layout):
                match = prompt.continuation.extend(match, now)
            if not shares and not resident:
                return match
            blocks = tokens // match.block_tokens
            limit = blocks if match.checkpoint is None else match.checkpoint
            history = {engine: min(int(share * blocks), limit) for engine, share in shares.items()}
            return match._replace(history=history, resident=resident)

        match = longest_of({layout: match_in(layout) for layout in layouts or {None}})
        by_length = prompt.estimated if match.keys else bool(match.history)
        blocks = tokens // match.block_tokens if by_length else len(match.keys)
        return prepared.request._replace(blocks=blocks, now=now), match

    def decide(
        self,
        prepared: PreparedRequest,
        engines: Engines,
        request: Request,
        match: PrefixMatch,
        placement: Placement,
        *,
        keep_first: bool = False,
    ) -> RoutingDecision:
        """Complete a placement with the engines to try if its own fail. Unless ``keep_first`` is set, a healthy spare
        engine takes the place of an unhealthy first choice.
        """
        order, now = list(placement.order), request.now
        if prepared.has_prompt:
            _start_agent_trial(order, now)
        ranked = {each.endpoint for each in order}
        if spare := [*(each for each in engines.decoders if each.draining and each not in ranked), *engines.spare]:
            last_resort = ordered(self.policy, spare, request, match, engines.prefillers)[:SHORTLIST_SIZE]
            order += sorted(last_resort, key=lambda each: each.endpoint.is_prefiller)
            order[keep_first:] = sorted(order[keep_first:], key=lambda candidate: candidate.endpoint.availability(now))
        order = _best_rank_of_each(order)
        if order[0] is not placement.order[0]:
            placement = place_prefill(self.policy, engines, order, request, match)
        return RoutingDecision(prepared, engines, request, match, order, placement.handoff, placement.reason)

    def is_cached(self, prompt: Reading, prefiller: Endpoint) -> bool:
        """Return whether the index now lists all of a prefiller's blocks of a prompt that a decoder could use."""
        match = self._observer.match(in_layout(prompt.keys, prefiller.layout))
        usable = min(len(match.keys), (prompt.tokens.length - 1) // match.block_tokens)
        return match.reach >= (usable if match.checkpoint is None else match.checkpoint)

    def _retention(self, body: RequestBody) -> RequestedRetention:
        """Return for how long to retain a request's prompt. A short prompt is not worth a lease."""
        if not self._retention_max_s or body.prompt is None or body.prompt.text_bytes < SHORT_BYTES:
            return RequestedRetention()
        asked = requested_retention(body)
        return asked._replace(ttl_s=min(asked.ttl_s, self._retention_max_s))

    def picked(self, chosen: RoutingDecision, candidate: Candidate, *, prefill: bool = False) -> InFlightPrompt | None:
        """Record that a request is sent to a candidate engine. Return the record that tracks the prompt as in flight,
        or None if the prefix index already lists all of the prompt's blocks.
        """
        if not prefill:
            self.policy.picked(chosen.request, candidate)
        elif self.policy.prefill is not self.policy:
            self.policy.prefill.picked(chosen.request, candidate)
        # An engine with its own agent is recorded too, or a conversation that moves there would be drawn back.
        if self._resident or _shares_agent(candidate.endpoint, chosen.engines):
            self._resident.add(chosen.prepared.prefixes, candidate.endpoint, chosen.request.now)
        match = chosen.match.of(candidate.endpoint)
        keys, known = match.keys[: match.checkpoint], match.reach
        prompt, endpoint = chosen.prepared.prompt, candidate.endpoint
        in_flight = self._in_flight.add(endpoint, keys, known) if len(keys) > known else None
        if in_flight is None and keys and prompt.estimated:  # the blocks after the known keys
            in_flight = InFlightPrompt(endpoint, keys, len(keys))
        through_cell = chosen.handoff is not None and chosen.handoff.transfer is Transfer.CELL
        self.prompts.on_sent(prompt, endpoint, in_flight, exact=through_cell)
        return in_flight

    def why(self, chosen: RoutingDecision, candidate: Candidate) -> str:
        """Return the value of the ``x-p2pkv-why`` response header. It gives the predicted cache hit and TTFT at the
        chosen engine, and the age of the data behind the prediction.
        """
        endpoint = candidate.endpoint
        seen_s = chosen.request.now - endpoint.seen_at if endpoint.seen_at > -math.inf else 0.0
        # A scrape that finished after the decision makes seen_s negative.
        age_s = max([0.0, seen_s, *map(self._observer.age_s, endpoint.nodes)])
        handoff, lease = chosen.handoff, chosen.prepared.lease
        ttft_s = candidate.ttft_s if handoff is None else handoff.ttft_s
        why = (
            f"local={candidate.local} pulled={candidate.pulled} read_ms={candidate.read_s * 1e3:.0f}"
            f" queue_ms={candidate.queue_s * 1e3:.0f} ttft_ms={ttft_s * 1e3:.0f} age_ms={age_s * 1e3:.0f}"
        )
        if candidate.memory_s:
            why += f" memory_ms={candidate.memory_s * 1e3:.0f}"
        if chosen.held_for_memory:
            why += " held_for=gpu_memory"
        if chosen.is_overflow:
            why += " overflow=1"
        if chosen.held is not None:
            why += f" held_ms={chosen.held[0] * 1e3:.0f} priority={chosen.held[1]}"
        if handoff is not None:
            why += f" prefill={handoff.prefiller.endpoint.address} because={chosen.reason} via={handoff.transfer}"
        elif chosen.reason is not None:
            why += f" prefill=decoder because={chosen.reason}"
        if lease is not None:
            why += f" lease={lease.lease_id} retain_s={lease.ttl_s:.0f}"
        return why


def _shares_agent(endpoint: Endpoint, engines: Engines) -> bool:
    """Return whether the index cannot tell an engine's GPU pages from those of another engine or rank."""
    if endpoint.rank is not None:
        return True
    others = itertools.chain(engines.decoders, engines.prefillers)
    return bool(endpoint.node) and any(other.node == endpoint.node and other is not endpoint for other in others)


def _best_rank_of_each(order: list[Candidate]) -> list[Candidate]:
    """Keep each engine's first candidate. Its ranks fail together, so a retry on another one would be wasted."""
    best: dict[Endpoint, Candidate] = {}
    for each in order:
        best.setdefault(each.endpoint.engine, each)
    return list(best.values())


def _start_agent_trial(order: list[Candidate], now: float) -> None:
    """Move an engine that is due for a trial request to the front.

    An engine without an agent loses every cached prompt to other engines. If it stayed idle, it would never report an
    agent that has a new node id.
    """
    for at, each in enumerate(order):
        if now >= each.endpoint.agent_trial_at and not each.endpoint.paused(now) and not each.endpoint.draining:
            each.endpoint.agent_trial_at = now + TRIAL_S
            order.insert(0, order.pop(at))
            return


def _not_overloaded(shares: dict[Endpoint, float], engines: Sequence[Endpoint]) -> dict[Endpoint, float]:
    """Filter overloaded engines out of the engines that previously received a prefix of the prompt. Requests with a
    popular prefix then spread to other engines.
    """
    if not shares:
        return shares
    limit = IMBALANCE_FACTOR * min(each.waiting + each.running for each in engines) + IMBALANCE_REQUESTS
    return {engine: share for engine, share in shares.items() if engine.waiting + engine.running < limit}


def _fallback(body: RequestBody, prompt: Prompt) -> Fallback | None:
    if body.unreadable:
        return Fallback(Cause.BODY_UNREAD, f"the body of a request to {body.path} is compressed or not UTF-8 JSON")
    return prompt.reading.fallback
