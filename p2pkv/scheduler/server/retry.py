"""Decides which engine to retry a request on after an attempt has failed. Performs no I/O."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.plugins import Candidate

ATTEMPTS_MAX: Final = 3
"""Maximum number of engines on which a request may fail before retries stop. This prevents a request that crashes
engines from reaching all of them.
"""
NOT_SENT: Final = -1
BROKEN: Final = 0
"""Pseudo status codes for attempts that got no usable HTTP response. ``NOT_SENT`` means that no connection was
established. ``BROKEN`` means that the connection ended before any of the response body arrived.
"""
INVALID: Final = frozenset({400, 422})
"""Statuses with which an engine may refuse a header or a field that the router has added."""
OVERLOADED: Final = frozenset({429, 502, 503, 504})
EVENT_BYTES_MAX: Final = 8 << 10
"""Size up to which an event that arrives in parts is reassembled for inspection."""
# Generated text cannot match these, because its quotes are escaped.
_ERROR_EVENT: Final = re.compile(
    rb'^(?:event: ?error\r?\n)?data: ?\{ ?"(?:error"|type": ?"error"'
    rb'|type": ?"message-end", ?"delta": ?\{"error"'  # Cohere
    rb'|(?:text|output_ids)"[^\n]*"finish_reason": ?\{"type": ?"abort"[^\n]*"status_code": ?[45])',  # SGLang's own API
    re.MULTILINE,
)
_ERROR_CODE: Final = re.compile(rb'"(?:status_)?code": ?([45][0-9][0-9])\b')
_ANTHROPIC_CODES: Final = {b'"overloaded_error"': 503, b'"rate_limit_error"': 429, b'"invalid_request_error"': 400}
_ROLE_EVENT: Final = re.compile(
    rb"event: ?(?:message_start|response\.created|response\.in_progress)\r?\n"
    rb'|data:[^\n]*"type": ?"message-start"'
    rb'|data:[^\n]*"role": ?"assistant", ?"content": ?""(?:, ?"\w+": ?null)*\}'
)
_KEEP_ALIVES: Final = re.compile(rb"(?::[^\n]*\n|\r?\n|event: ?ping\r?\ndata:[^\n]*\n\r?\n)++")
_RANK_ERROR: Final = re.compile(
    rb'"message": ?"(?:data_parallel_rank [0-9]+ is|routed_dp_rank=[0-9]+) out of range'
    rb'|"message": ?"engine-core error: data parallel rank [0-9]+ is not connected'  # vLLM's Rust front end
)


def is_rank_error(chunk: bytes) -> bool:
    """Return whether an engine's error response says that the requested data-parallel rank does not exist."""
    return _RANK_ERROR.search(chunk) is not None


def keep_alive_bytes(start: bytes) -> int:
    """Return the length of the whole comments and pings with which a part of a stream begins."""
    return found.end() if (found := _KEEP_ALIVES.match(start)) else 0


def starts_with_role(start: bytes) -> bool:
    """Return whether a stream's next event, which may be incomplete, announces the response without any output."""
    return _ROLE_EVENT.match(start, 0, EVENT_BYTES_MAX) is not None


def is_partial_event(start: bytes) -> bool:
    """Return whether a stream's first bytes are an incomplete event or comment whose end is worth waiting for."""
    is_event = start[:1] in b":\r" or b"data:".startswith(start[:5]) or b"event:".startswith(start[:6])
    return is_event and len(start) < EVENT_BYTES_MAX and b"\n\n" not in start and b"\n\r\n" not in start


def error_in_stream(chunk: bytes, *, first_event_only: bool = False) -> int | None:
    """Return the status code of an error event in a chunk of a stream, 500 if the error has none, or None if there is
    no error event. vLLM reports failures in this way once it has sent status 200.
    """
    if b'"error"' not in chunk and b'"abort"' not in chunk:
        return None
    event = _ERROR_EVENT.match(chunk) if first_event_only else _ERROR_EVENT.search(chunk)
    if event is None:
        return None
    code = _ERROR_CODE.search(chunk, event.start())
    if code is not None:
        return int(code[1])
    return next((status for name, status in _ANTHROPIC_CODES.items() if name in chunk), 500)


def is_failure(outcome: int) -> bool:
    """Return whether the outcome of an attempt, an HTTP status or a connection failure, shows that the engine is
    unhealthy or overloaded.
    """
    return outcome in (NOT_SENT, BROKEN, 500, *OVERLOADED)


class Retries:
    """The retry state of one request.

    Args:
        order: the candidate engines, best first. The first engine is the one used for the initial attempt.
        stateful: True if the request refers to a stored Responses API response, which exists on only one engine.
    """

    def __init__(self, order: Sequence[Candidate], *, stateful: bool) -> None:
        self._current, *self._untried = order
        self._stateful = stateful
        self._alone = all(candidate.endpoint.engine.generation_paused for candidate in self._untried)
        self._failures = 0
        self._has_live_engine = False
        self._outcomes: list[int] = []
        self._base_models: set[str] = set()
        self._failed_servers: set[str] = set()
        self.options: list[Candidate] = []
        """The engines that may take the retry that :meth:`after` has last proposed, best first."""

    def after(self, outcome: int, *, stopping: bool = False) -> Candidate | None:
        """Record the outcome of the latest attempt, and return the engine to retry on, or None if the request should
        not be retried. ``stopping`` says that the engine is shutting down.
        """
        engine = self._current.endpoint
        untried = self._untried
        self._outcomes.append(outcome)
        self._base_models.add(engine.base_model)
        if self._alone and self._outcomes == [BROKEN]:  # it may have closed an idle connection as the request was sent
            self.options = [self._current]
            return self._current
        if outcome == 404 and not self._stateful:
            # An engine of another or an unknown model may have the route or the adapter. Or a listing is outdated.
            others = [each for each in untried if each.endpoint.base_model not in self._base_models - {""}]
            untried = others or (untried if self._outcomes.count(404) < ATTEMPTS_MAX else [])
        elif outcome in (400, 413):  # the prompt may be too long for this engine only
            untried = [each for each in untried if each.endpoint.context_tokens > engine.context_tokens]
        elif is_failure(outcome):
            self._failures += outcome != NOT_SENT and not stopping
            if self._failures >= ATTEMPTS_MAX or self._outcomes.count(500) > 1:
                return None
            is_gone = stopping or outcome in (NOT_SENT, BROKEN)
            self._has_live_engine |= not is_gone and not engine.engine.generation_paused
            if self._has_live_engine:  # its error is better than a wait of unknown length
                untried = [candidate for candidate in untried if not candidate.endpoint.engine.generation_paused]
            if outcome != 429:  # each rank has its own queue
                untried = self._avoiding_server_of(engine, untried)
        elif outcome != 404:
            return None
        if not untried:
            return None
        self.options, self._current = list(untried), untried[0]
        self._untried.remove(self._current)
        return self._current

    def _avoiding_server_of(self, failed: Endpoint, untried: list[Candidate]) -> list[Candidate]:
        """Omit the other ranks of the servers that have failed the request, if another server can take it."""
        self._failed_servers.add(failed.server)
        now = time.monotonic()
        if not any(each.endpoint.is_fallback_for(self._failed_servers, now) for each in untried):
            return untried
        return [each for each in untried if each.endpoint.server not in self._failed_servers]

    def take(self, engine: Endpoint) -> None:
        """Record that the retry goes to this one of :attr:`options`, instead of the proposed one."""
        taken = next((each for each in self._untried if each.endpoint.engine is engine), None)
        if taken is not None:
            self._untried.remove(taken)
            self._untried.insert(0, self._current)
            self._current = taken
