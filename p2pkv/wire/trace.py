"""The parts of the engine protocol that attach lookups and loads to a distributed trace."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.wire.fields import U32, U64

FEATURE: Final = "tracing"
"""Feature of an agent that exports spans, and accepts REPORT_READ."""
TRACEPARENT_CHARS: Final = 55
TRACESTATE_CHARS_MAX: Final = 512


class TraceContext(msgspec.Struct, frozen=True, array_like=True):
    """The W3C Trace Context headers of a sampled request."""

    traceparent: Annotated[str, Meta(max_length=TRACEPARENT_CHARS)]
    tracestate: Annotated[str, Meta(max_length=TRACESTATE_CHARS_MAX)] = ""

    @property
    def headers(self) -> dict[str, str]:
        """The context as HTTP headers."""
        return msgspec.structs.asdict(self)


class ReportRead(msgspec.Struct, frozen=True, array_like=True):
    """A client's report of a traced read that has just ended, and that the agent did not execute. The response is OK.

    The source is the arena if ``node`` is 0, and otherwise the pages of an engine on that node. ``missed`` blocks were
    overwritten during the read, and ``lost`` blocks were in a transfer that failed. A report with ``timed_out``
    blocks has no source: the client has stopped waiting for the agent, which may not have read its request yet.
    """

    namespace: U64
    trace: TraceContext
    took_us: U64
    node: U64
    loaded: U32
    missed: U32
    lost: U32
    timed_out: U32 = 0
