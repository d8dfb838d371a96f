"""Passes a caller's trace context to the agent. The agent exports the spans, so engines need no OpenTelemetry."""

from __future__ import annotations

import contextlib
import functools
import logging
import re
import time
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Final

from p2pkv.client.channel import IN_FLIGHT_MAX
from p2pkv.client.connection import Connection
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.wire.trace import FEATURE, TRACEPARENT_CHARS, TRACESTATE_CHARS_MAX, ReportRead, TraceContext

log = logging.getLogger("p2pkv.client")

REPORT_BELOW: Final = IN_FLIGHT_MAX // 8
"""Number of requests in flight from which reads are not reported, so that spans leave room for lookups and loads."""
_SAMPLED: Final = r"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f][13579bdf](-.*)?"
"""A valid ``traceparent`` with the sampled flag. Versions after 00 may append fields."""

_current: Final[ContextVar[TraceContext | None]] = ContextVar("p2pkv_trace", default=None)
current_trace: Final = _current.get


def traced(headers: Mapping[str, str] | None) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that adds this thread's or task's lookups and loads to a trace.

    ``headers`` has the W3C ``traceparent``, and optionally ``tracestate``. Nothing is traced if the former is absent,
    malformed or not sampled.

    Raises:
        InvalidArgument: ``headers`` is neither a mapping nor None.
    """
    if headers is not None and not hasattr(headers, "items"):
        hint = 'Pass {"traceparent": value}.'
        raise InvalidArgument("the trace headers are not a mapping", type=type(headers).__name__, hint=hint)
    return in_trace(sampled_context(headers))


@contextlib.contextmanager
def in_trace(context: TraceContext | None) -> Iterator[None]:
    """Make ``context`` the result of :func:`current_trace`."""
    token = _current.set(context)
    try:
        yield
    finally:
        _current.reset(token)


def sampled_context(headers: Mapping[str, object] | None) -> TraceContext | None:
    """Return the trace context in untrusted headers, or None unless it is valid and sampled."""
    if not headers:
        return None
    values = {str(name).lower(): value.strip() for name, value in headers.items() if isinstance(value, str)}
    parent, state = values.get("traceparent", ""), values.get("tracestate", "")
    if not re.fullmatch(_SAMPLED, parent):
        return None
    if len(state) > TRACESTATE_CHARS_MAX:
        state = state[: TRACESTATE_CHARS_MAX + 1].rpartition(",")[0]
    return TraceContext(parent[:TRACEPARENT_CHARS], state if state.isascii() else "")


def report_read(
    connection: Connection,
    namespace: int,
    began: float,
    loaded: int,
    *,
    node: int = 0,
    missed: int = 0,
    lost: int = 0,
    timed_out: int = 0,
) -> None:
    """Send :class:`ReportRead` if the read is traced. Never blocks. ``began`` is a ``time.monotonic()`` time."""
    if (trace := current_trace()) is None or FEATURE not in connection.ready.features:
        return
    report = ReportRead(namespace, trace, int((time.monotonic() - began) * 1e6), node, loaded, missed, lost, timed_out)
    with contextlib.suppress(P2PKVError):  # a read must not fail for its span
        connection.pump()  # a client with only local hits reads responses nowhere else
        if connection.in_flight < REPORT_BELOW:
            connection.submit(report, lambda response: None)
            return
    _warn_of_lost_reports()


@functools.cache
def _warn_of_lost_reports() -> None:
    log.warning("some traced reads have no span, because the agent is busy or unavailable; this is logged only once")
