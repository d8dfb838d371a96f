"""The lifecycle of one request in the router, for both the proxy and Envoy: admission, routing and accounting."""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import RANK_HEADER, Endpoint
from p2pkv.scheduler.engines.health import WIDESPREAD_S, Failure
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.requests.body import RequestBody
from p2pkv.scheduler.requests.routes import (
    CHAT,
    COMPLETIONS,
    RESPONSES,
    RESUME,
    WAKE_UP,
    only_tokenizes,
    stored_response_id,
)
from p2pkv.scheduler.requests.tokens import THREAD_BYTES
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.in_flight import InFlightPrompt
from p2pkv.scheduler.routing.ranking import RoutingDecision, ordered
from p2pkv.scheduler.server.retry import error_in_stream, is_failure
from p2pkv.scheduler.server.traffic import Refused, Traffic

BODIES: Final = 8
"""Maximum total size of all buffered request bodies, as a multiple of ``router.body_max``."""
INDEX_S: Final = 2.0
"""Assumed maximum delay in seconds between a request's first token and the appearance of its prompt's blocks in the
prefix index.
"""
MISSING_RANK_S: Final = 600.0
"""Seconds for which a rank is the last choice after its engine has rejected its number, as after a scale-down."""
NAME_MAX: Final = 200
AGENT_KNOWN_AFTER: Final = 10
"""Number of responses from an engine after which the router warns that it does not know the node id of the engine's
agent. The warning is delayed because an engine reports this id only after it has served a request.
"""
TOKENS_SLACK: Final = 8
"""Maximum number of tokens by which an engine's prompt token count may fall below the router's count without being
reported as a mismatch. The engine's count may omit trailing tokens such as a think tag.
"""
_LENGTH: Final = re.compile(r"[0-9]{1,100}")
# Generated text cannot match these, because its quotes are escaped.
_CACHED_TOKENS: Final = re.compile(rb'"cache(?:d|_read_input)_tokens": ?([0-9]{1,9})[,}]')
_PROMPT_TOKENS: Final = re.compile(rb'"prompt_tokens": ?([1-9][0-9]{0,8})[,}]')


class RoutedRequest:
    """Tracks a request in the router from admission to the end of its response. Use it as a context manager, which
    releases the request's resources on exit.

    Attributes:
        body: the request body. It is set by :meth:`choose` and cleared by :meth:`drop_body`.
        order: the engines to try, best first.
        stateful: True if the request refers to a stored Responses API response, which exists on only one engine.
    """

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self.body = b""
        self.order: list[Candidate] = []
        self.stateful = False
        self._received = bytearray()
        self._path = ""
        self._chosen: RoutingDecision | None = None
        self._streams = False
        self._is_inference = False
        self._failed_at: set[Endpoint] = set()
        self._current: Candidate | None = None
        self._queue_number: int | None = None  # in the engine's queue, until the first token
        self._in_flight: InFlightPrompt | None = None
        self._history_keys: Sequence[int] = ()
        self._succeeded = False
        self._cached_tokens: int | None = None
        self._prompt_tokens: int | None = None

    def __enter__(self) -> RoutedRequest:
        self._traffic.open += 1
        self._admitted = self._traffic.open <= self._traffic.settings.requests_max
        return self

    def __exit__(self, *_: object) -> None:
        self._traffic.open -= 1
        self.drop_body()
        if self._current is not None and self._chosen is not None and self._succeeded:
            self._count(self._chosen, self._current)
            self._compare_usage(self._chosen, self._current)
            if self._chosen.lease is not None:
                self._traffic.leases.submit(self._chosen.lease, self._current.endpoint.node)
        self._release_engine()

    def admit(self, content_length: str) -> None:
        """Check the request against the router's limits before its body is read. ``content_length`` is the value of
        that header, or "" if the size of the body is unknown.

        Raises:
            Refused: the body will be too large, or the router is at capacity.
        """
        self._check_room(int(content_length) if _LENGTH.fullmatch(content_length) else 0)

    def add(self, part: bytes) -> None:
        """Append received bytes to the request body.

        Raises:
            Refused: the body is too large, or the router is at capacity.
        """
        self._check_room(len(part))
        self._received += part
        self._traffic.body_bytes += len(part)

    def _check_room(self, more_bytes: int) -> None:
        traffic = self._traffic
        if len(self._received) + more_bytes > traffic.body_max:
            raise traffic.refuse(413, f"the request body exceeds {traffic.body_max} bytes (router.body_max)")
        if not self._admitted:
            raise traffic.refuse(429, "too many requests are in flight (router.requests_max)")
        if traffic.body_bytes + more_bytes > BODIES * traffic.body_max:
            raise traffic.refuse(429, f"buffered request bodies exceed {BODIES} times router.body_max")

    def drop_body(self) -> None:
        """Free the buffered request body. The request cannot be retried afterwards."""
        self._traffic.body_bytes -= len(self._received) + len(self.body)
        self._received, self.body = bytearray(), b""

    @property
    def memory_is_short(self) -> bool:
        """Whether the buffered request bodies use more than half of the router's memory limit for bodies. If True,
        bodies should not be kept for retries.
        """
        return 2 * self._traffic.body_bytes > BODIES * self._traffic.body_max

    async def choose(
        self, path: str, headers: Mapping[str, str], *, only: Collection[str] | None = None, sees_response: bool = True
    ) -> None:
        """Rank the engines for the request and store them in :attr:`order`. Call this once the request body is
        complete.

        Args:
            only: the addresses of the engines that the gateway allows, or None to allow all engines.
            sees_response: True if the caller will pass the response body to :meth:`on_chunk`.

        Raises:
            Refused: no engine can take the request.
        """
        traffic, chooser = self._traffic, self._traffic.chooser
        self._path, self.body, self._received = path, bytes(self._received), bytearray()
        arguments = path, headers.get("content-type", ""), self.body
        large = len(self.body) > THREAD_BYTES
        body = await asyncio.to_thread(RequestBody, *arguments) if large else RequestBody(*arguments)
        await chooser.wait_informed()
        if authorization := headers.get("authorization", ""):
            await chooser.fleet.list_with_key(authorization)
        engines, spare = await chooser.fleet.candidates(None if body.unreadable else body.model)
        if path == WAKE_UP:
            engines = [each for each in chooser.fleet.all if each.load.asleep and not each.generation_paused] or engines
        elif path == RESUME:
            engines = [each for each in chooser.fleet.all if each.generation_paused] or engines
        if only is not None:
            engines, spare = ([each for each in some if each.address in only] for some in (engines, spare))
            engines, spare = (engines, spare) if engines else (spare, [])
        if not engines and body.unreadable and chooser.fleet.reachable:
            raise traffic.refuse(400, "cannot read the request's model: send uncompressed UTF-8 JSON")
        if not engines:
            raise self._unavailable(body.model) or traffic.refuse(
                404, f"no engine serves the model {_name(body.model)}"
            )
        response_id = stored_response_id(path) or body.json.string("previous_response_id")
        self.stateful = bool(response_id)
        if response_id:
            owner = await traffic.responses.owner(response_id, engines + spare, authorization)
            if owner is not None:
                engines, spare = [owner], []
        self._chosen = await chooser.choose(body, headers, engines, spare)
        self.order = (
            self._within_queue_limit(self._chosen.order) if body.prompt or not response_id else self._chosen.order
        )
        self._is_inference = body.prompt is not None or (bool(body.model) and not only_tokenizes(path))
        # A stream of the Responses API begins before anything is computed.
        self._streams = (
            sees_response and body.prompt is not None and body.json.value("stream") is True and path != RESPONSES
        )

    def _within_queue_limit(self, order: list[Candidate]) -> list[Candidate]:
        limit_s = self._traffic.settings.queue_max_s
        within = [each for each in order if not limit_s or each.queue_s <= limit_s]
        if not within:
            message = f"every engine for this request has a queue of more than {limit_s:g} s (router.queue_max_s)"
            raise self._traffic.refuse(429, message)
        return within

    def _unavailable(self, model: str) -> Refused | None:
        """Return a 503 error if ``model`` is unavailable now but may be served later, and None otherwise. Clients retry
        after a 503, but not after a 404.
        """
        fleet = self._traffic.chooser.fleet
        if not model or fleet.has_served(model) or not fleet.reachable:
            return self._traffic.refuse(503, fleet.why_none)
        if (starting := fleet.starting) is not None:
            message = (
                f"no engine serves the model {_name(model)} yet, and engine {starting.url} has not responded so far"
            )
            return self._traffic.refuse(503, message)
        return None

    async def moved_adapter(self) -> list[Candidate]:
        """Refresh the engines' model lists after a 404 for a LoRA adapter, and return the untried engines that now
        serve the adapter.
        """
        assert self._chosen is not None
        chooser, request = self._traffic.chooser, self._chosen.request
        if self.stateful or not any(_is_adapter(request.model, each.endpoint) for each in self.order):
            return []
        await chooser.fleet.list_models()
        tried = {each.endpoint.engine for each in self.order}
        engines = [each for each in chooser.fleet.usable(request.model) if each not in tried]
        return ordered(chooser.policy, engines, request, self._chosen.match) if engines else []

    def body_withheld(self, mode: str) -> None:
        """Record that the request is routed by load only, because Envoy's body mode does not give the router the
        request body before routing.
        """
        assert self._chosen is not None
        detail = f"Envoy's request_body_mode is {mode}; set it to FULL_DUPLEX_STREAMED or BUFFERED"
        self._chosen = self._chosen._replace(fallback=Fallback(Cause.BODY_UNREAD, detail))

    def go_to(self, candidate: Candidate) -> None:
        """Record that the request is being sent to the engine of ``candidate``, and update that engine's load
        estimate."""
        assert self._chosen is not None and self._current is None
        chooser, engine, now = self._traffic.chooser, candidate.endpoint, time.monotonic()
        self._current = candidate
        self._in_flight = chooser.picked(self._chosen, candidate)
        if not self._chosen.indexed or not engine.has_agents:
            self._history_keys = chooser.history.add(self._chosen.prefixes, engine, now)
        self._queue_number = engine.pace.begin(now, candidate.prefill_s, streams=self._streams)
        engine.begin(now)

    def engine_headers(self) -> list[tuple[str, str]]:
        """Return the headers that the current engine must receive. They replace any that the client sent."""
        assert self._current is not None
        rank = self._current.endpoint.rank
        return [] if rank is None else [(RANK_HEADER, str(rank))]

    def without_rank(self) -> Candidate:
        """Record that the engine does not have the current rank, and return a candidate that lets it choose one."""
        assert self._current is not None
        rank = self._current.endpoint
        rank.failed(time.monotonic(), pause_s=MISSING_RANK_S)
        text = f"engine {rank.url} reports data-parallel rank {rank.rank} in its metrics, but rejects requests for it"
        self._traffic.log.emit("rank", rank.url, text, logging.WARNING)
        return self._current._replace(endpoint=rank.engine)

    def on_failure(self, failure: Failure, detail: str) -> None:
        """Record that the current engine failed the request, and rank that engine last for a while. A request counts
        once for each engine.
        """
        self._succeeded = False
        if self._current is None or self._chosen is None or self._current.endpoint.engine in self._failed_at:
            return
        engine, now = self._current.endpoint.engine, time.monotonic()
        self._failed_at.add(engine)
        engine.failures[failure] += 1
        engine.failed(now)  # an engine that fails at once must not look like the least loaded one
        if not engine.health.problem(now):
            text = f"engine {engine.url} failed a request: {detail}"
            self._traffic.log.emit(failure, engine.url, text, logging.WARNING)
        if self._is_inference:
            fleet = self._traffic.chooser.fleet
            others = [each for each in fleet.usable(engine.base_model) if each is not engine]
            also_failed = sum(now - each.health.failed_at < WIDESPREAD_S for each in others)
            engine.health.failed(detail, now, widespread=2 * also_failed >= len(others))

    def on_end(self) -> None:
        """Record that the response has ended normally. A successful inference shows that the engine is healthy."""
        if self._current is not None and self._succeeded and self._is_inference:
            engine = self._current.endpoint.engine
            if engine.health.failing(time.monotonic()):
                self._traffic.log.emit("recovered", engine.url, f"engine {engine.url} is healthy", logging.INFO)
            engine.health.reset()

    def abandon(self) -> None:
        """Record that the current engine did not serve the request."""
        if self._current is not None:
            self._traffic.retries += 1
            self._succeeded = False
            self._release_engine()

    def on_response(self, status: int) -> list[tuple[str, str]]:
        """Record the HTTP status that is returned to the client, and return the headers to add to the response.

        Raises:
            Refused: the engine returned 404 for the model, but another engine may serve the model later.
        """
        at, chosen, traffic = self._current, self._chosen, self._traffic
        if at is None or chosen is None:
            return []
        engine, model, fleet = at.endpoint.engine, chosen.request.model, traffic.chooser.fleet
        for each in {engine, at.endpoint}:
            each.answered += 1
        self._succeeded = 200 <= status < 300
        unlisted = model and model not in engine.models
        if (
            status == 404
            and unlisted
            and (fleet.starting or fleet.has_served(model))
            and (refused := self._unavailable(model))
        ):
            raise refused
        if status == 404 and _is_adapter(model, engine):
            fleet.list_models()  # it may have moved
        if is_failure(status):
            self.on_failure(Failure.STATUS, f"status {status}")
        if not self._succeeded:
            # The headers depend on what is cached. On a rejected request they would let clients test prompts for free.
            return [("x-p2pkv-endpoint", engine.url)] if status >= 500 and traffic.settings.why_header else []
        if unlisted:
            fleet.served_unlisted(model)
        return self.headers()

    def headers(self) -> list[tuple[str, str]]:
        """Return the headers to add to a successful response of the current engine."""
        at, chosen, chooser = self._current, self._chosen, self._traffic.chooser
        assert at is not None and chosen is not None
        headers = chooser.policy.response_headers(chosen.request, at)
        if self._traffic.settings.why_header:
            headers += ("x-p2pkv-endpoint", at.endpoint.url), ("x-p2pkv-why", chooser.why(chosen, at))
        return headers

    def _count(self, chosen: RoutingDecision, at: Candidate) -> None:
        traffic = self._traffic
        traffic.picks["pull" if at.pulled else "local" if at.local else "load"] += 1
        traffic.tokens["local"] += at.local
        traffic.tokens["pulled"] += at.pulled
        traffic.tokens["computed"] += max(0, chosen.request.tokens - at.local - at.pulled)
        if fallback := chosen.fallback or _agent_unknown(chosen, at.endpoint):
            traffic.fallbacks.record(fallback, time.monotonic())

    def on_chunk(self, chunk: bytes) -> None:
        """Inspect a chunk of the response body, to measure the TTFT and to find errors and the token usage."""
        at, chosen = self._current, self._chosen
        if at is None or chosen is None or not self._succeeded or not chunk:
            return
        if status := error_in_stream(chunk):
            self._succeeded = False
            if is_failure(status):
                self.on_failure(Failure.MID_RESPONSE, f"its stream reported error {status}")
            return
        if self._queue_number is not None:
            now = time.monotonic()
            if self._streams:
                self._traffic.first_token_s["predicted"] += at.ttft_s
                self._traffic.first_token_s["seen"] += now - chosen.request.now
            if self._path == RESPONSES:
                self._traffic.responses.created(chunk, at.endpoint)
            # Only a request that neither waited nor read, and whose hit is known exactly, shows the prefill rate.
            measurable = not at.queue_s and not at.read_s and chosen.match.keys and not chosen.match.history
            self._prefill_ended(at, now, chosen.request.tokens - at.local if measurable else 0)
        if b'_tokens"' in chunk:
            if found := _CACHED_TOKENS.search(chunk):
                self._cached_tokens = int(found[1])
            if found := _PROMPT_TOKENS.search(chunk):
                self._prompt_tokens = int(found[1])

    def _compare_usage(self, chosen: RoutingDecision, at: Candidate) -> None:
        """Compare the router's prompt token count and predicted cache hit with the token usage that the engine
        reported.
        """
        if not chosen.match.keys:
            return
        traffic, now = self._traffic, time.monotonic()
        if self._cached_tokens is not None:
            traffic.cached["promised"] += at.local + at.pulled
            traffic.cached["came"] += min(at.local + at.pulled, self._cached_tokens)
        router_tokens, engine_tokens = chosen.request.tokens, self._prompt_tokens
        if (
            chosen.counted
            and self._path in (CHAT, COMPLETIONS)
            and engine_tokens
            and not 0 <= router_tokens - engine_tokens <= TOKENS_SLACK
        ):
            detail = (
                f"{at.endpoint.url} counted {engine_tokens} prompt tokens in a request to {self._path},"
                f" the router {router_tokens}"
            )
            traffic.fallbacks.record(Fallback(Cause.TOKENS_DIFFER, detail), now)
            traffic.chooser.history.add(chosen.prefixes, at.endpoint, now)

    def _prefill_ended(self, at: Candidate, now: float, tokens: int) -> None:
        if self._queue_number is not None:
            at.endpoint.pace.end(self._queue_number, now, tokens)
        if self._in_flight is not None:
            self._in_flight.until = now + INDEX_S if self._succeeded else now
        self._queue_number = self._in_flight = None

    def _release_engine(self) -> None:
        if (at := self._current) is not None:
            self._prefill_ended(at, time.monotonic(), 0)
            if not self._succeeded:
                self._traffic.chooser.history.remove(self._history_keys, at.endpoint)
            at.endpoint.end()
            self._current, self._history_keys = None, ()


def _agent_unknown(chosen: RoutingDecision, engine: Endpoint) -> Fallback | None:
    if engine.node or not chosen.match.keys or not chosen.prefixes.keys or engine.answered <= AGENT_KNOWN_AFTER:
        return None
    return Fallback(Cause.AGENT_UNKNOWN, f"{engine.url} does not name its agent; list it as {engine.url}=NODE")


def _is_adapter(model: str, engine: Endpoint) -> bool:
    return model in engine.models and bool(engine.models[model].parent)


def _name(model: str) -> str:
    return repr(model[:NAME_MAX])
