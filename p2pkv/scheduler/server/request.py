"""The lifecycle of one request in the router, for both the proxy and Envoy: admission, routing and attempts."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from starlette.requests import ClientDisconnect

from p2pkv.scheduler.engines.abort_detector import AbortDetector
from p2pkv.scheduler.engines.endpoint import RANK_HEADER, Endpoint
from p2pkv.scheduler.engines.fleet import SCRAPE_INTERVAL_S
from p2pkv.scheduler.engines.health import Failure
from p2pkv.scheduler.engines.memory import Reservation
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.requests.body import JsonObject, RequestBody
from p2pkv.scheduler.requests.routes import GENERATING_ROUTES, RESPONSES, only_tokenizes
from p2pkv.scheduler.requests.tokens import THREAD_BYTES
from p2pkv.scheduler.requests.usage import CacheUsage, UsageCorrection
from p2pkv.scheduler.routing.disaggregation import Handoff, Reason, Transfer
from p2pkv.scheduler.routing.fallbacks import Cause, Fallback
from p2pkv.scheduler.routing.in_flight import INDEX_S, InFlightPrompt
from p2pkv.scheduler.routing.placement import ordered, place, place_prefill
from p2pkv.scheduler.routing.queue import ReleaseReason, RequestQueue
from p2pkv.scheduler.routing.ranking import PreparedRequest, RoutingDecision
from p2pkv.scheduler.routing.wait_limit import possibly_within_limit, within_limit
from p2pkv.scheduler.server.accounting import ReportedUsage, ServedRequest
from p2pkv.scheduler.server.first_token import FirstToken
from p2pkv.scheduler.server.held import HeldRequest
from p2pkv.scheduler.server.prefill import WATCH_S, RemotePrefill
from p2pkv.scheduler.server.retry import EVENT_BYTES_MAX, error_in_stream, is_failure, is_rank_error
from p2pkv.scheduler.server.selection import EngineSelection, unavailable
from p2pkv.scheduler.server.spans import RequestSpans
from p2pkv.scheduler.server.traffic import BODIES, NO_ENGINE, HandoffResult, Refused, Traffic
from p2pkv.scheduler.server.waiting import WaitingPrompts

CONFIRM_S: Final = 2 * SCRAPE_INTERVAL_S
"""Seconds for which a request waits for new metrics if an unconfirmed prediction exceeds ``router.queue_max_s``."""
_NO_FIELDS: Final = JsonObject(b"")
_LENGTH: Final = re.compile(r"[0-9]{1,100}")
_OVERLAP_BYTES: Final = 64  # longer than a token count with its field name


class RoutedRequest:
    """Tracks a request in the router from admission to the end of its response. Use it as a context manager, which
    releases the request's resources on exit.

    Attributes:
        body: the request body. It is set by :meth:`choose` and cleared by :meth:`drop_body`.
        fields: the body's JSON fields, for as long as there is a body.
        order: the engines to try, best first.
        prefill: the request's prefill on another engine than the first, until :meth:`end_prefill`.
        stateful: True if the request refers to a stored Responses API response, which exists on only one engine.
        may_be_aborted: True if the current engine's response may show an abort that has not been checked yet.
    """

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self.spans = RequestSpans(traffic.tracer)
        self.body = b""
        self.fields = _NO_FIELDS
        self.order: list[Candidate] = []
        self.prefill: RemotePrefill | None = None
        self.stateful = False
        self._received = bytearray()
        self._path = ""
        self._chosen: RoutingDecision | None = None
        self._fallback: Fallback | None = None
        self._held: HeldRequest | None = None
        self._prioritized_in: str | None = None  # the pool
        self._has_sidecar = False
        self._last_prefill: RemotePrefill | None = None  # outlasts end_prefill()
        self._expected_at: Endpoint | None = None  # the decoder, during a prefill
        self._reservation: Reservation | None = None
        self._streams = False
        self._is_inference = False
        self._failed_at: set[Endpoint] = set()
        self._current: Candidate | None = None
        self._queue_number: int | None = None  # in the engine's queue, until the first token
        self._in_flight: InFlightPrompt | None = None
        self._waiting: WaitingPrompts | None = None
        self._first_token = FirstToken()
        self._has_response_id = False
        self._history_keys: Sequence[int] = ()
        self._succeeded = False
        self.may_be_aborted = False
        self._abort = AbortDetector()
        self._partial_line = b""  # of the response body
        self._usage = ReportedUsage()

    def __enter__(self) -> RoutedRequest:
        self._traffic.open += 1
        self._admitted = self._traffic.open <= self._traffic.settings.requests_max
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._traffic.open -= 1
        if self._prioritized_in is not None:
            self._traffic.prioritized -= Counter([self._prioritized_in])  # which removes a count of zero
        if self._waiting is not None:
            self._waiting.close()
        self.drop_body()
        self.end_prefill()
        if self._current is not None and self._chosen is not None and self._succeeded:
            self._on_served(self._chosen, self._current)
        elif self._chosen is not None:
            self._chosen.prepared.prompt.on_failure()
        self._release_engine()
        self._waiting = None  # it refers to this object
        if isinstance(error, Exception) and not isinstance(error, ClientDisconnect):
            self.spans.on_error(error.status if isinstance(error, Refused) else 500)
        self.spans.end(self._usage.prompt_tokens, self._usage.cached_tokens)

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
        if self.memory_is_short and self._traffic.queue is not None:  # held bodies must not cause a rejection
            self._traffic.queue.suspend(None, ReleaseReason.MEMORY)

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
        self._received, self.body, self.fields = bytearray(), b"", _NO_FIELDS
        self._held = None  # it refers to the body
        if self._waiting is not None:
            self._waiting.on_body_dropped()

    @property
    def memory_is_short(self) -> bool:
        """Whether the buffered request bodies use so much of their limit that this one should not be kept for retries.

        Overflow requests wait for minutes. Their streams give way early, or their bodies would suspend the queue.
        """
        is_overflow = self._chosen is not None and self._chosen.is_overflow
        share_max = 1 / 4 if is_overflow else 1 / 2
        return self._traffic.body_bytes > share_max * BODIES * self._traffic.body_max

    async def choose(
        self,
        path: str,
        headers: Mapping[str, str],
        *,
        only: Collection[str] | None = None,
        sees_response: bool = True,
        has_sidecar: bool = False,
        has_deadline: bool = False,
    ) -> None:
        """Wait for engine capacity if the router has a queue, and store the ranked engines in :attr:`order`. Call this
        once the request body is complete.

        Afterwards the request counts as sent to the first engine. If it has a :attr:`prefill`, it counts as sent to
        the prefiller instead, and the caller must call :meth:`go_to`.

        Args:
            only: the addresses of the engines that the gateway allows, or None to allow all engines.
            sees_response: True if the caller will pass the response body to :meth:`on_chunk`.
            has_sidecar: True if llm-d's sidecar runs the engines' handshake.
            has_deadline: True if the gateway fails a request that is routed late. It then waits only in a queue that
                the operator has configured.

        Raises:
            Refused: no engine can take the request.
        """
        traffic, chooser = self._traffic, self._traffic.chooser
        self._path, self.body, self._received = path, bytes(self._received), bytearray()
        arguments = path, headers.get("content-type", ""), self.body
        large = len(self.body) > THREAD_BYTES
        body = await asyncio.to_thread(RequestBody, *arguments) if large else RequestBody(*arguments)
        await chooser.wait_informed()
        selection = EngineSelection(traffic, body, only, has_sidecar)
        try:
            engines = await selection.find(headers.get("authorization", ""))
        finally:
            self.spans.set_model(body.model, chooser.fleet.has_served)
        self.fields, self.stateful = body.json, selection.stateful
        self._has_sidecar = has_sidecar
        self._is_inference = body.prompt is not None or (bool(body.model) and not only_tokenizes(path))
        # A stream of the Responses API begins before anything is computed.
        self._streams = (
            sees_response and body.prompt is not None and body.json.value("stream") is True and path != RESPONSES
        )
        queue = traffic.queue if self._is_inference else None
        if queue is None:
            chosen = await chooser.choose(body, headers, engines)
            self._waiting = WaitingPrompts(traffic, chosen.prepared.prompt, self._awaits_first_token)
            limited = traffic.queue is None and (body.prompt is not None or not self.stateful)
            if limited:
                chosen = await self._within_queue_limit(chosen, selection, may_wait=not has_deadline)
            self._start(chosen)
            return
        prepared = await chooser.prepare(body, headers, engines, may_wait=queue.rejects)
        self._waiting = WaitingPrompts(traffic, prepared.prompt, self._awaits_first_token)
        has_priority = not queue.rejects and body.json.value("priority") not in (None, 0, "0")
        await self._place(queue, prepared, selection, has_deadline=has_deadline, has_priority=has_priority)

    async def _place(
        self,
        queue: RequestQueue,
        prepared: PreparedRequest,
        selection: EngineSelection,
        *,
        has_deadline: bool,
        has_priority: bool,
    ) -> None:
        """Start the request at once if it may skip the queue, and otherwise when the queue places it."""
        traffic = self._traffic
        chooser = traffic.chooser
        fitting = prepared.fitting(selection.found)
        pool = fitting.decoders[0].base_model
        request, match = chooser.look_up(prepared, fitting, time.monotonic())
        evicted_tokens = queue.thrashing.on_arrival(pool, request, match)
        if has_deadline:  # such requests cannot be held, and would pass those that are
            queue.suspend(pool, ReleaseReason.BODY_MODE)
        if has_priority:
            self._prioritized_in = pool
            traffic.prioritized[pool] += 1
            # So many could fill all engines, and delay held requests that the engines would have served first.
            if traffic.prioritized[pool] > len(chooser.fleet.usable(pool)):
                queue.suspend(pool, ReleaseReason.PRIORITY)
        if has_priority or queue.optional_for(pool):
            placement = place(chooser.policy, fitting, request, match)
            chosen = chooser.decide(prepared, fitting, request, match, placement)
            if not chosen.worth_holding:
                self._start(chosen)
                return
        held = HeldRequest(traffic, prepared, selection, self._start, evicted_tokens)
        if has_priority:
            held.release(ReleaseReason.PRIORITY)
            return
        self._held = held if queue.rejects else None
        self.spans.on_queued()
        await held.wait(len(self.body))

    def _awaits_first_token(self) -> bool:
        """Return whether the request may still need its prefix. An unstreamed one may while its engine has a queue."""
        if self._current is None:  # it is held, at a prefiller, or between two attempts
            return True
        engine, number = self._current.endpoint, self._queue_number
        return number is not None and (bool(engine.load.waiting) or engine.pace.is_queued(number, time.monotonic()))

    async def retry(self, options: Sequence[Candidate]) -> Candidate:
        """Move the request to the first of ``options``, after :meth:`abandon`, and return that candidate. With
        ``router.queue_size``, wait for any of them instead, so that a failing engine does not flood the others.

        Raises:
            Refused: the queue has rejected the request.
        """
        if self._held is None:
            self.go_to(options[0])
            return options[0]
        self.spans.on_queued()
        await self._held.wait(len(self.body), (each.endpoint.engine for each in options))
        assert self._current is not None
        return self._current

    def _start(self, chosen: RoutingDecision) -> None:
        """Add the request to the load of the first engine in ``chosen``, or to that of its prefiller."""
        self.spans.on_picked(chosen)
        if self._chosen is None:
            self._chosen, self.order, self._fallback = chosen, chosen.order, chosen.prepared.fallback
        else:  # a retry
            self._chosen = self._chosen._replace(
                request=chosen.request, match=chosen.match, held=chosen.held, held_for_memory=chosen.held_for_memory
            )
        handoff = chosen.handoff
        if handoff is None:
            self.go_to(chosen.order[0])
            return
        delegated = self._has_sidecar and handoff.transfer is not Transfer.CELL
        self.prefill = self._last_prefill = self._start_prefill(chosen, handoff, delegated=delegated)
        self._expected_at = handoff.decoder.endpoint
        self._expected_at.expected += 1
        self._reservation = chosen.reserve(handoff.decoder, time.monotonic(), handoff.ttft_s)

    def _start_prefill(self, chosen: RoutingDecision, handoff: Handoff, *, delegated: bool = False) -> RemotePrefill:
        headers = self.spans.start_handoff(chosen.request.tokens)
        return RemotePrefill(self._traffic, chosen, handoff, delegated=delegated, trace_headers=headers)

    def end_prefill(self) -> None:
        """Count the result of the request's prefill on a prefiller, if it has one."""
        prefill, self.prefill = self.prefill, None
        if prefill is None or self._chosen is None:
            return
        prefill.end()
        if result := HandoffResult.DELEGATED if prefill.delegated else prefill.result:
            self._traffic.handoffs[prefill.handoff.transfer, result] += 1
        self.spans.end_handoff(prefill, result)
        if not prefill.succeeded:
            self._chosen = self._chosen._replace(handoff=None, reason=Reason.FAILED)

    async def pair_with(self, decoder: Candidate, avoided: Collection[Endpoint]) -> RemotePrefill | None:
        """Choose a prefiller for another attempt at a decoder that needs one. Return None if none is left.

        Paused engines load new weights at different times, so wait for a matching prefiller while they are paused.
        """
        assert self._chosen is not None
        prefillers = [engine for engine in self._chosen.engines.prefillers if engine not in avoided]
        deadline = time.monotonic() + self._traffic.settings.silence_s
        while self._try_pairing(decoder, prefillers) is None and prefillers and time.monotonic() < deadline:
            paused = {engine for engine in self._traffic.chooser.fleet.usable() if engine.generation_paused}
            if paused.isdisjoint([decoder.endpoint, *prefillers]):
                break
            await asyncio.sleep(WATCH_S)
        return self.prefill

    def _try_pairing(self, decoder: Candidate, prefillers: Sequence[Endpoint]) -> RemotePrefill | None:
        chosen = self._chosen
        policy = self._traffic.chooser.policy
        assert chosen is not None and self.prefill is None
        engines = chosen.engines._replace(prefillers=prefillers)
        request = chosen.request._replace(now=time.monotonic())
        placement = place_prefill(policy, engines, [decoder], request, chosen.match)
        if placement.handoff is not None:
            self._chosen = chosen._replace(handoff=placement.handoff, reason=placement.reason)
            self.prefill = self._start_prefill(chosen, placement.handoff)
        return self.prefill

    def needs_prefiller(self, decoder: Candidate) -> bool:
        """Return whether an engine would reject the request without a prefiller."""
        assert self._chosen is not None
        engines = self._chosen.engines
        return Transfer.BOOTSTRAP in engines.transfers and decoder.endpoint.needs_prefiller(bool(engines.prefillers))

    async def _within_queue_limit(
        self, chosen: RoutingDecision, selection: EngineSelection, *, may_wait: bool
    ) -> RoutingDecision:
        limit_s = self._traffic.settings.queue_max_s
        if not limit_s:
            return chosen
        is_unconfirmed = not within_limit(chosen, limit_s) and bool(possibly_within_limit(chosen, limit_s))
        if is_unconfirmed and may_wait:
            await asyncio.sleep(min(CONFIRM_S, limit_s))  # the metrics may predate a burst
            engines = selection.current()
            if not engines.decoders:
                raise self._traffic.refuse(503, NO_ENGINE)
            chosen = self._traffic.chooser.rank(chosen.prepared, engines)
        within = within_limit(chosen, limit_s) or possibly_within_limit(chosen, limit_s)
        if not within:
            message = f"every engine for this request has a queue of more than {limit_s:g} s (router.queue_max_s)"
            raise self._traffic.refuse(429, message)
        if within[0] is not chosen.order[0]:
            placement = place_prefill(
                self._traffic.chooser.policy, chosen.engines, within, chosen.request, chosen.match
            )
            chosen = chosen._replace(handoff=placement.handoff, reason=placement.reason)
        return chosen._replace(order=within)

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
        engines = [each for each in chooser.fleet.usable(request.model) if each not in tried and not each.is_prefiller]
        return ordered(chooser.policy, engines, request, self._chosen.match) if engines else []

    def body_withheld(self, mode: str) -> None:
        """Record that the request is routed by load only, because Envoy's body mode does not give the router the
        request body before routing.
        """
        detail = f"Envoy's request_body_mode is {mode}; set it to FULL_DUPLEX_STREAMED or BUFFERED"
        self._fallback = Fallback(Cause.BODY_UNREAD, detail)

    def go_to(self, candidate: Candidate) -> None:
        """Record that the request is being sent to the engine of ``candidate``, and update that engine's load
        estimate."""
        assert self._chosen is not None and self._current is None
        chooser, engine, now = self._traffic.chooser, candidate.endpoint, time.monotonic()
        self._stop_expecting()
        self._release_memory()
        if self._is_inference:
            self._reservation = self._chosen.reserve(candidate, now, candidate.ttft_s)
        self._current = candidate
        self.may_be_aborted = engine.may_be_vllm and self._path in GENERATING_ROUTES
        self._abort = AbortDetector()
        self._in_flight = chooser.picked(self._chosen, candidate)
        if not self._chosen.indexed_at(engine) or not engine.has_agents or self._uses_remote_kv(engine):
            self._history_keys = chooser.history.add(self._chosen.prepared.prefixes, engine, now)
        # A first token that depends on a running prefill says nothing about this engine's queue.
        alone = self.prefill is None or self.prefill.handoff.transfer is not Transfer.BOOTSTRAP
        self._queue_number = engine.pace.begin(
            now, candidate.prefill_s, streams=self._streams and alone, read_s=candidate.read_s
        )
        engine.begin(now, self._chosen.prepared.sequences)

    def _uses_remote_kv(self, decoder: Endpoint) -> bool:
        """Return whether a decoder gets KV from a prefiller's connector, or continues such KV. It shares neither."""
        assert self._chosen is not None
        if self._last_prefill is not None:
            return self._last_prefill.handoff.transfer is not Transfer.CELL
        return bool(self._chosen.engines.prefillers) and bool(self._chosen.match.history.get(decoder))

    def _stop_expecting(self) -> None:
        if self._expected_at is not None:
            self._expected_at.expected -= 1
            self._expected_at = None

    def _release_memory(self) -> None:
        if self._reservation is not None:
            self._reservation.memory.release(self._reservation, time.monotonic(), served=self._succeeded)
            self._reservation = None

    def start_attempt(self) -> list[tuple[str, str]]:
        """Start the span of a request to the current engine, and return the headers that replace the client's."""
        headers = [] if self.rank is None else [(RANK_HEADER, str(self.rank))]
        headers += self.spans.start_attempt((self._current or self.order[0]).endpoint).items()
        return headers if self._prefill_usage is None else [*headers, ("accept-encoding", "identity")]

    @property
    def rank(self) -> int | None:
        """The data-parallel rank to request, or None if the engine chooses. llm-d's sidecar sends the same headers to
        the prefiller and the decoder, whose ranks are unrelated, so its handoffs name none.
        """
        if self._last_prefill is not None and self._last_prefill.delegated:
            return None
        return (self._current or self.order[0]).endpoint.requested_rank

    @property
    def _prefill_usage(self) -> CacheUsage | None:
        return None if self._last_prefill is None else self._last_prefill.usage

    def usage_correction(self, content_type: str) -> UsageCorrection | None:
        """Return the correction that the response body needs after a handoff, or None. Call :meth:`on_response` first.

        It also applies after a retry, because any engine may find the prefiller's blocks in the cell.
        """
        if self._prefill_usage is None or not self._succeeded:
            return None
        streams = content_type.lower().startswith("text/event-stream")
        return UsageCorrection(self._prefill_usage, streams=streams, on_skipped=self.on_usage_uncorrected)

    def on_usage_uncorrected(self, cause: str) -> None:
        """Report that the client gets the decoder's own count of cached tokens."""
        self._traffic.report("usage", f"responses count the tokens that a prefiller computed as cached: {cause}")

    def without_rank(self) -> Candidate:
        """Record that the engine does not have the current rank, and return a candidate that lets it choose one."""
        assert self._current is not None
        rank = self._current.endpoint
        self._traffic.on_rank_rejected(rank)
        return self._current._replace(endpoint=rank.engine)

    def on_failure(self, failure: Failure, detail: str) -> None:
        """Record that the current engine failed the request, and rank that engine last for a while. A request counts
        once for each engine.
        """
        self._succeeded = False
        self.spans.on_failure(failure)
        if self._current is None or self._chosen is None or self._current.endpoint.engine in self._failed_at:
            return
        self._failed_at.add(engine := self._current.endpoint.engine)
        self._traffic.on_engine_failure(engine, failure, detail, inference=self._is_inference)

    def check_abort(self, body: bytes) -> asyncio.Future[bool] | None:
        """Start to check whether the engine is shutting down, if a part of its response shows an abort."""
        if not self.may_be_aborted or not self._abort.is_in(body):
            return None
        assert self._current is not None and self._chosen is not None
        self.may_be_aborted = False
        authorization = self._chosen.request.headers.get("authorization", "")
        return self._traffic.shutdown_checks.after_abort(self._current.endpoint.engine, authorization)

    def on_end(self) -> None:
        """Record that the response has ended normally. A successful inference shows that the engine is healthy."""
        self.spans.stop_awaiting_end()
        if self._partial_line and self._succeeded:
            self.on_chunk(b"\n")
        if self._current is not None and self._succeeded and self._is_inference:
            self._traffic.on_engine_success(self._current.endpoint.engine)

    def abandon(self) -> None:
        """Record that the current engine did not serve the request."""
        if self._current is not None:
            self._traffic.retries += 1
            self._succeeded = False
            self.end_prefill()
            assert self._chosen is not None
            if self._chosen.handoff is not None:
                self._chosen = self._chosen._replace(handoff=None, reason=Reason.FAILED)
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
        self.spans.on_response(status, at.endpoint)
        self._succeeded = 200 <= status < 300
        unlisted = model and model not in engine.models
        if (
            status == 404
            and unlisted
            and (fleet.starting or fleet.has_served(model))
            and (refused := unavailable(traffic, model))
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
            why = chooser.why(chosen, at) + ("" if self.rank is None else f" rank={self.rank}")
            headers += ("x-p2pkv-endpoint", at.endpoint.url), ("x-p2pkv-why", why)
        return headers

    def _on_served(self, chosen: RoutingDecision, at: Candidate) -> None:
        served = ServedRequest(self._traffic, self._path, chosen, at)
        served.report_problems(self._last_prefill)
        served.count(self._fallback or (self._waiting.fallback if self._waiting else None))
        served.compare_usage(self._usage, fell_back=self._fallback is not None)
        if (lease := chosen.prepared.lease) is not None:
            self._traffic.leases.submit(lease, at.endpoint.node, at.endpoint.layout)

    @property
    def current(self) -> Candidate | None:
        """The engine or rank that has the request, with its predictions."""
        return self._current

    def on_body_bypassed(self) -> None:
        """Record that the caller will not pass the response body to :meth:`on_chunk` after all."""
        self.spans.stop_awaiting_end()
        if self._current is not None and self._queue_number is not None:
            self._current.endpoint.pace.stop_observing(self._queue_number)

    def on_chunk(self, chunk: bytes) -> None:
        """Inspect a chunk of the response body, to measure the TTFT and to find errors and the token usage."""
        at, chosen = self._current, self._chosen
        if at is None or chosen is None or not chunk:
            return
        is_first_token = self._queue_number is not None and self._succeeded and self._first_token.is_in(chunk)
        lines = chunk = self._partial_line + chunk
        self._partial_line = chunk[chunk.rfind(b"\n") + 1 :]
        if len(self._partial_line) > EVENT_BYTES_MAX:
            self._partial_line = chunk[-_OVERLAP_BYTES:]
        elif self._partial_line:  # an error's status code may be yet to come
            lines = chunk[: -len(self._partial_line)]
        status = error_in_stream(lines) if self._succeeded else None
        has_failed = not self._succeeded or status is not None
        if has_failed and at.endpoint.rank is not None and is_rank_error(chunk):  # too late for this request
            self.without_rank()
        if not self._succeeded:
            return
        if status:
            self._succeeded = False
            if is_failure(status):
                self.on_failure(Failure.MID_RESPONSE, f"its stream reported error {status}")
            else:
                self.spans.on_error(status)
            return
        self.check_abort(chunk)  # too late for a retry, but further requests avoid the engine
        self.spans.on_chunk(chunk)
        if self._path == RESPONSES and self._queue_number is not None and not self._has_response_id:
            self._has_response_id = self._traffic.responses.created(chunk, at.endpoint)
        if is_first_token:
            at.endpoint.has_served = True
            now = time.monotonic()
            if self._streams:
                self._traffic.first_token_s["predicted"] += (chosen.handoff or at).ttft_s
                self._traffic.first_token_s["seen"] += now - chosen.request.now
            if self._waiting is not None:
                self._waiting.close()
            self._prefill_ended(at, now, chosen.measurable_tokens(at) if chosen.reason is not Reason.FAILED else 0)
        self._usage.read(chunk)

    def _prefill_ended(self, at: Candidate, now: float, tokens: int) -> None:
        if self._queue_number is not None:
            at.endpoint.pace.end(self._queue_number, now, tokens)
        if self._in_flight is not None:
            self._in_flight.until = now + INDEX_S if self._succeeded else now
        self._queue_number = self._in_flight = None
        self._traffic.on_capacity()

    def _release_engine(self) -> None:
        self._stop_expecting()
        self._release_memory()
        if (at := self._current) is not None:
            self._prefill_ended(at, time.monotonic(), 0)
            if not self._succeeded:
                self._traffic.chooser.history.remove(self._history_keys, at.endpoint)
            assert self._chosen is not None
            at.endpoint.end(self._chosen.prepared.sequences)
            self._current, self._history_keys = None, ()


def _is_adapter(model: str, engine: Endpoint) -> bool:
    return model in engine.models and bool(engine.models[model].parent)
