"""The spans of one request in the router. Their attributes have no text that a client or an engine's response chose."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from http import HTTPMethod
from typing import TYPE_CHECKING, Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.health import Failure
from p2pkv.scheduler.requests.routes import PROMPT_ROUTES
from p2pkv.scheduler.routing.ranking import RoutingDecision
from p2pkv.scheduler.server.prefill import RemotePrefill
from p2pkv.scheduler.server.retry import BROKEN, NOT_SENT
from p2pkv.scheduler.server.traffic import HandoffResult
from p2pkv.tracing.tracer import Tracer

if TYPE_CHECKING:
    from p2pkv.tracing.sdk import Span

_STATUS: Final = "http.response.status_code"
_LAST_EVENT: Final = re.compile(
    rb"^(data: ?\[DONE]|event: ?(message_stop|response\.(completed|incomplete)))", re.MULTILINE
)


class RequestSpans:
    """Records a request's phases. All methods do nothing unless :meth:`start` has found tracing enabled."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer
        self._request: Span | None = None
        self._prepare: Span | None = None
        self._queue: Span | None = None
        self._handoff: Span | None = None
        self._attempt: Span | None = None
        self._status: int | None = None  # of the outcome; a stream reports its errors under HTTP status 200
        self._is_stream, self._awaits_end = False, True
        self._has_stale_state = False

    def start(self, method: str, path: str, headers: Mapping[str, str]) -> None:
        """Continue the client's trace, or start one."""
        self._request = span = self._tracer.start("p2pkv.router.request", headers)
        if span is None:
            return
        self._has_stale_state = span.is_root and "tracestate" in headers
        span.set({"http.request.method": method if method in HTTPMethod.__members__ else "_OTHER"})
        span.set({"http.route": path if path in PROMPT_ROUTES else None})
        self._prepare = span.child("p2pkv.router.prepare")

    def set_model(self, model: str, is_known: Callable[[str], bool]) -> None:
        """Record the requested model, unless only the client knows that name."""
        if self._request is not None and is_known(model):
            self._request.set({"gen_ai.request.model": model})

    def on_queued(self, at: float | None = None) -> None:
        """Record that the request is ready for an engine."""
        if self._request is not None and self._prepare is not None and self._queue is None:
            self._prepare.end(at)
            self._queue = self._request.child("p2pkv.router.queue", at)

    def on_picked(self, chosen: RoutingDecision) -> None:
        """Record the end of the wait, and the routing decision that has just been made."""
        request, best, fallback = chosen.request, chosen.order[0], chosen.prepared.fallback
        self.on_queued(request.now)
        if self._request is None or self._queue is None or not self._request.recording:
            return
        self._queue.set({"p2pkv.priority": chosen.held[1] if chosen.held else None})
        self._queue.end(request.now)
        self._queue = None
        pick = self._request.child("p2pkv.router.pick", request.now)
        pick.set(
            {
                **_engine(best.endpoint),
                "p2pkv.candidates": len(chosen.order),
                "p2pkv.prompt_tokens": request.tokens,
                "p2pkv.local_tokens": best.local,
                "p2pkv.fetch_tokens": best.pulled,
                "p2pkv.predicted_ttft_s": (chosen.handoff or best).ttft_s,
                "p2pkv.fallback": None if fallback is None else fallback.cause.value,
            }
        )
        pick.end()

    def start_handoff(self, prompt_tokens: int) -> dict[str, str]:
        """Start the span of a prefill on a prefiller, and return the headers for that engine."""
        if self._request is None:
            return {}
        self._handoff = self._request.child("p2pkv.router.handoff", outgoing=True)
        self._handoff.set({"p2pkv.prompt_tokens": prompt_tokens})
        return self._headers(self._handoff)

    def end_handoff(self, prefill: RemotePrefill, result: HandoffResult | None) -> None:
        """Record a prefill's result, which is None if the router did not wait for it."""
        if (span := self._handoff) is None:
            return
        span.set(_engine(prefill.handoff.prefiller.endpoint))
        span.set({"p2pkv.transfer": prefill.handoff.transfer.value, "p2pkv.result": result.value if result else None})
        if result is not None and not prefill.succeeded:
            span.fail(result.value)
        span.end(prefill.ended_at)

    def start_attempt(self, engine: Endpoint) -> dict[str, str]:
        """Start the span of a request to an engine, and return the headers for that engine."""
        if self._request is None:
            return {}
        if self._attempt is not None:  # it is still open if its SGLang prefiller has failed
            self._attempt.fail("cancelled")
            self._attempt.end()
        self._attempt = self._request.child("p2pkv.router.forward", outgoing=True)
        self._attempt.set(_engine(engine))
        return self._headers(self._attempt)

    def on_outcome(self, outcome: int, *, is_stream: bool = False) -> None:
        """Record an attempt's effective status, or ``NOT_SENT`` or ``BROKEN``. A failure ends its span."""
        if (span := self._attempt) is None:
            return
        responded = outcome not in (NOT_SENT, BROKEN)
        span.set({_STATUS: 200 if is_stream else outcome if responded else None})
        if not responded or outcome >= 400:
            span.fail(str(outcome) if responded else Failure.CONNECTION.value)
            span.end()

    def on_failure(self, failure: Failure) -> None:
        """Record that the current engine failed the request."""
        if self._request is None or self._attempt is None:
            return
        if failure is Failure.GATEWAY_RETRY:  # with the same headers, so the span covers both engines
            self._attempt.set({"p2pkv.gateway_retried": True})
            return
        self._attempt.fail(failure.value)
        self._attempt.end()
        if failure is Failure.MID_RESPONSE:
            self._request.fail(failure.value)
            self.stop_awaiting_end()

    def on_response(self, status: int, engine: Endpoint) -> None:
        """Record the engine's response that the client gets."""
        self._status = status
        if self._attempt is not None:
            self._attempt.set(_engine(engine))
            self.on_outcome(status)

    def on_stream(self) -> None:
        """Record that the client gets an event stream, with HTTP status 200."""
        self._is_stream = True

    def on_chunk(self, chunk: bytes) -> None:
        """Look for a stream's last event, after which clients may disconnect before the body ends."""
        if self._request is not None and self._request.recording and _LAST_EVENT.search(chunk):
            self.stop_awaiting_end()

    def stop_awaiting_end(self) -> None:
        """Record that the response has ended, or that the router will not see its end."""
        self._awaits_end = False

    def on_error(self, status: int) -> None:
        """Record that the router has refused the request, or that its stream ends with an error."""
        self._status = status
        self._fail_phases(str(status))

    def end(self, prompt_tokens: int | None, cached_tokens: int | None) -> None:
        """End all spans, with the usage that the engine has reported."""
        if (span := self._request) is None:
            return
        if self._status is None or (self._status == 200 and self._is_stream and self._awaits_end):
            self._fail_phases("cancelled")
            span.fail("cancelled")
        elif self._status >= (400 if self._is_stream else 500):
            span.fail(str(self._status))
        span.set({_STATUS: 200 if self._is_stream else self._status})
        span.set({"p2pkv.prompt_tokens": prompt_tokens, "p2pkv.cached_tokens": cached_tokens})
        for each in filter(None, (self._prepare, self._queue, self._attempt, span)):
            each.end()

    def _fail_phases(self, kind: str) -> None:
        for each in filter(None, (self._prepare, self._queue, self._attempt)):
            each.fail(kind)

    def _headers(self, parent: Span) -> dict[str, str]:
        """Return the headers to replace. The client's ``tracestate`` passes unchanged, unless the trace is new."""
        return {"traceparent": parent.traceparent} | ({"tracestate": ""} if self._has_stale_state else {})


def _engine(endpoint: Endpoint) -> dict[str, str | int | None]:
    address = endpoint.address.rpartition("@")[2]  # without the URL's credentials
    return {"p2pkv.engine": address, "p2pkv.rank": endpoint.rank}
