"""Ranks the engines for a request: by context length, by what they have cached, and by their load."""

from __future__ import annotations

import asyncio
import heapq
import math
import random
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from p2pkv.query.coverage import Held
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.engines.endpoint import TRIAL_S, Endpoint, ServedModel, with_ranks
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.scheduler.plugins import Candidate, Request, session_hash
from p2pkv.scheduler.policy.pipeline import RoutingPolicy
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.session import TOKEN_HEADER, ends_session, requested_retention_s, session_id
from p2pkv.scheduler.requests.tokens import SHORT_BYTES, RequestTokenizer
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.history import PrefixHistory, PrefixKeys, prefix_keys
from p2pkv.scheduler.routing.in_flight import InFlightPrompt, InFlightPrompts
from p2pkv.scheduler.routing.leases import LeaseRequest, lease_id_of
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.predict import NO_MATCH, PrefixMatch, predict

SHORTLIST_SIZE: Final = 12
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
DENSE_TOKEN_BYTES: Final = 2
"""A conservatively low estimate of bytes per token, used to check whether an untokenized prompt fits an engine's
context length.
"""
LMCACHE_TAG: Final = "lmcache.tag."


class RoutingDecision(NamedTuple):
    """The result of ranking the engines for a request. It holds no reference to the request body.

    Attributes:
        order: the engines to try, best first.
        prefixes: the hashes of the prompt's prefixes, used to remember which engine received the prompt.
        indexed: True if the whole prompt was looked up in the prefix index.
        counted: True if ``request.tokens`` is expected to equal the engine's own token count.
        fallback: the reason that the request could not be routed using the prefix index, or None.
        lease: what to retain or release once an engine has served the request, or None.
    """

    request: Request
    match: PrefixMatch
    order: list[Candidate]
    prefixes: PrefixKeys
    indexed: bool
    counted: bool
    fallback: Fallback | None
    lease: LeaseRequest | None = None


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
        self.history = PrefixHistory()
        self._resident = PrefixHistory()  # of all requests to data-parallel ranks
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

    async def choose(
        self, body: RequestBody, headers: Mapping[str, str], engines: Sequence[Endpoint], spare: Sequence[Endpoint] = ()
    ) -> RoutingDecision:
        """Rank the engines for a request. ``engines`` must not be empty. The fallback engines in ``spare`` are ranked
        after ``engines``.
        """
        size_bytes, has_choice = (
            body.prompt.text_bytes if body.prompt else 0,
            len(engines) > 1 or bool(engines[0].ranks),
        )
        fitting, now = (
            with_context_for(body.longest_bytes // DENSE_TOKEN_BYTES + body.output_tokens, engines),
            time.monotonic(),
        )
        if len(fitting) < len(engines) and all(each.paused(now) for each in fitting):
            fitting = engines  # the estimate is high, so a healthy engine may still fit
        session, ttl_s = session_id(headers, body), self._retention_s(body)
        tokenizers = fitting if has_choice or ttl_s else ()
        tokens = await self.tokenizing.tokenize(body, headers.get("authorization", ""), tokenizers)
        counted = tokens.complete and body.prompt is not None and not body.prompt.batch
        if counted:
            fitting = with_context_for(tokens.length + max(1, body.output_tokens), engines)
        elif len(fitting) < len(engines):
            spare = [*set(engines).difference(fitting), *spare]
        fitting, spare = with_ranks(fitting), with_ranks(spare)
        now, match, prefixes = time.monotonic(), NO_MATCH, PrefixKeys()
        if tokens.packed:
            match = self._observer.lookup(cache_of(fitting, body), tokens.packed)
            keys, has_state = match.keys[: match.checkpoint], match.checkpoint is not None
            if in_flight := self._in_flight.longest(keys, match.reach, now, whole_only=has_state):
                match = match._replace(in_flight=in_flight)
        if has_choice and size_bytes >= SHORT_BYTES:
            prefixes = prefix_keys(body)
            if self.history and (shares := _not_overloaded(self.history.shares(prefixes, now), fitting)):
                blocks = tokens.length // match.block_tokens
                limit = blocks if match.checkpoint is None else match.checkpoint
                history = {engine: min(int(share * blocks), limit) for engine, share in shares.items()}
                match = match._replace(history=history)
            if self._resident:
                match = match._replace(resident=self._resident.shares(prefixes, now))
        affinity = session or headers.get(TOKEN_HEADER)
        blocks = len(match.keys) or (tokens.length // match.block_tokens if match.history else 0)
        request = Request(body.model, tokens.length, blocks, session_hash(affinity) if affinity else "", now, headers)
        order = ordered(self.policy, fitting, request, match)
        if body.prompt is not None:
            _start_agent_trial(order, now)
        ranked = {each.endpoint for each in order}
        if spare := [*(each for each in fitting if each.draining and each not in ranked), *spare]:
            order += ordered(self.policy, spare, request, match)[:SHORTLIST_SIZE]
            order.sort(key=lambda each: each.endpoint.paused(now))
        order = _best_rank_of_each(order)
        fallback = _fallback(body, tokens.error, match) if has_choice else None
        lease, releases = None, bool(self._retention_max_s and session and ends_session(headers))
        if releases or ttl_s:
            lease_id = lease_id_of(headers, session, tokens.packed)
            lease = LeaseRequest(lease_id, 0.0 if releases else ttl_s, cache_of(fitting, body), tokens.packed)
        indexed = bool(match.keys) and tokens.complete
        return RoutingDecision(request, match, order, prefixes, indexed, counted, fallback, lease)

    def _retention_s(self, body: RequestBody) -> float:
        """Return for how long to retain a request's prompt. A short prompt is not worth a lease."""
        if not self._retention_max_s or body.prompt is None or body.prompt.text_bytes < SHORT_BYTES:
            return 0.0
        return min(requested_retention_s(body), self._retention_max_s)

    def picked(self, chosen: RoutingDecision, candidate: Candidate) -> InFlightPrompt | None:
        """Record that a request is sent to a candidate engine. Return the record that tracks the prompt as in flight,
        or None if the prefix index already lists all of the prompt's blocks.
        """
        self.policy.picked(chosen.request, candidate)
        if candidate.endpoint.rank is not None:
            self._resident.add(chosen.prefixes, candidate.endpoint, chosen.request.now)
        keys, known = chosen.match.keys[: chosen.match.checkpoint], chosen.match.reach
        return self._in_flight.add(candidate.endpoint, keys, known) if len(keys) > known else None

    def why(self, chosen: RoutingDecision, candidate: Candidate) -> str:
        """Return the value of the ``x-p2pkv-why`` response header. It gives the predicted cache hit and TTFT at the
        chosen engine, and the age of the data behind the prediction.
        """
        endpoint = candidate.endpoint
        seen_s = chosen.request.now - endpoint.seen_at if endpoint.seen_at > -math.inf else 0.0
        # A scrape that finished after the decision makes seen_s negative.
        age_s = max([0.0, seen_s, *map(self._observer.age_s, endpoint.nodes)])
        why = (
            f"local={candidate.local} pulled={candidate.pulled} read_ms={candidate.read_s * 1e3:.0f}"
            f" queue_ms={candidate.queue_s * 1e3:.0f} ttft_ms={candidate.ttft_s * 1e3:.0f} age_ms={age_s * 1e3:.0f}"
        )
        if chosen.lease is not None:
            why += f" lease={chosen.lease.lease_id} retain_s={chosen.lease.ttl_s:.0f}"
        return why if endpoint.rank is None else f"{why} rank={endpoint.rank}"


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


def _fallback(body: RequestBody, tokenize_error: str, match: PrefixMatch) -> Fallback | None:
    if body.unreadable:
        return Fallback(Cause.BODY_UNREAD, f"the body of a request to {body.path} is compressed or not UTF-8 JSON")
    if tokenize_error:
        return Fallback(Cause.TOKENS_UNKNOWN, f"tokenizing a request to {body.path} failed: {tokenize_error}")
    return Fallback(Cause.HASHES_UNKNOWN, match.unknown) if match.unknown else None


def with_context_for(tokens: int, engines: Sequence[Endpoint]) -> Sequence[Endpoint]:
    """Return the engines whose context length is at least ``tokens``. If there are none, return the engines with the
    longest context length.
    """
    fitting = [each for each in engines if each.context_tokens >= tokens]
    if fitting:
        return fitting
    longest = max(each.context_tokens for each in engines)
    return [each for each in engines if each.context_tokens == longest]


def cache_of(engines: Sequence[Endpoint], body: RequestBody) -> PromptQuery:
    """Build a prefix index query for a request. The query names the model, tenant, LoRA adapter and cache salt under
    which ``engines`` store the request's KV blocks.
    """
    engine = next((each for each in engines if each.load.cache), engines[0])
    name = body.model if body.model in engine.models else body.model.rpartition(":")[2]  # SGLang's base:adapter
    served = engine.models.get(name) or next(iter(engine.models.values()), ServedModel(name))
    return PromptQuery(
        model=engine.load.cache or engine.models.get(served.parent, served).root,
        tenant_id=engine.load.tenant or None,
        lora_name=name if served.parent else None,
        lora_path=served.root if served.parent else None,
        cache_salt=body.json.string("cache_salt") or None,
        extra_key=body.json.string("extra_key") or None,
        lmcache_tags=_lmcache_tags(body.json.value("kv_transfer_params")),
    )


def _lmcache_tags(parameters: object) -> dict[str, str] | None:
    items = parameters.items() if isinstance(parameters, dict) else ()
    return {name.removeprefix(LMCACHE_TAG): str(value) for name, value in items if name.startswith(LMCACHE_TAG)} or None


def ordered(
    policy: RoutingPolicy, engines: Sequence[Endpoint], request: Request, match: PrefixMatch
) -> list[Candidate]:
    """Rank engines with a routing policy, best first. Engines that recently failed, are stalled, or answer probes
    slowly are ranked last.
    """
    engines = policy.keep(request, engines)
    if len(engines) > SHORTLIST_SIZE and policy.by_cache_and_load:
        engines = _shortlist([each for each in engines if not each.paused(request.now)] or engines, match)
    order = policy.order(request, predict(engines, request, match))
    return sorted(order, key=lambda each: each.endpoint.paused(request.now))


def _shortlist(engines: Sequence[Endpoint], match: PrefixMatch) -> list[Endpoint]:
    """Select a shortlist of engines to score: the engines with the longest cached prefixes, and the least loaded
    engines. Among engines with equal prefixes, the less loaded engine is preferred.
    """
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
