"""The spans of engines' lookups and loads. This module sees counts and positions, but never keys."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from p2pkv.fetch.plan import SHARED_NODE, Source
from p2pkv.fetch.stats import Pulled
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.tracing.tracer import Tracer
from p2pkv.types import Layout, Status, Tier, format_node
from p2pkv.wire.engine import Matched
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.trace import ReportRead, TraceContext

if TYPE_CHECKING:
    from p2pkv.tracing.sdk import Span

SOURCES_MAX: Final = 16
"""Maximum number of a load's sources that get a span each. Any others share one."""
_ARENA: Final = Source(0, Tier.DRAM)


class CacheSpans:
    """Starts the spans of one agent's cache."""

    def __init__(self, tracer: Tracer, node: int) -> None:
        self.tracer = tracer
        self._node = format_node(node)

    def record_lookup(self, context: TraceContext, layout: Layout, found: Matched, began: float) -> None:
        """Record a lookup that has just ended."""
        if (span := self._start("p2pkv.lookup", context, layout, len(found.present), began)) is None:
            return
        blocks = {
            "p2pkv.tokens": found.anywhere,
            "p2pkv.local_tokens": found.present.count(BlockOrigin.LOCAL),
            "p2pkv.fetch_tokens": found.present.count(BlockOrigin.PEER),
            "p2pkv.recompute_tokens": found.statuses.count(Status.RECOMPUTE),
        }
        span.set({name: count * layout.block_tokens for name, count in blocks.items()})
        span.set({"p2pkv.bytes": found.anywhere * layout.block_bytes})
        span.end()

    def start_load(self, context: TraceContext, layout: Layout, blocks: int, began: float) -> LoadSpans | None:
        """Start recording a load, or return None if this agent does not sample it."""
        span = self._start("p2pkv.load", context, layout, blocks, began)
        return None if span is None else LoadSpans(span, layout, blocks, began)

    def record_read(self, report: ReportRead, layout: Layout) -> None:
        """Record a load that the client executed itself, or has stopped waiting for."""
        began = max(0.0, time.monotonic() - report.took_us / 1e6)
        if report.timed_out:
            if span := self._start("p2pkv.client_timeout", report.trace, layout, report.timed_out, began):
                span.fail("timeout")
                span.end()
        elif load := self.start_load(report.trace, layout, report.loaded + report.missed + report.lost, began):
            load.end_with(report)

    def _start(self, name: str, context: TraceContext, layout: Layout, blocks: int, began: float) -> Span | None:
        span = self.tracer.start(name, context.headers, began)
        if span is None or span.is_root or not span.recording:
            return None
        span.set({"p2pkv.node": self._node, "p2pkv.group": layout.group, "p2pkv.shard": layout.rank})
        span.set({"p2pkv.requested_tokens": blocks * layout.block_tokens})
        return span


@dataclass
class _Totals:
    """The sum of a load's requests to one source."""

    began: float
    ended: float = 0.0
    transport: str | None = None
    blocks: int = 0
    cancelled: bool = False
    failed: Counter[int] = field(default_factory=Counter)  # by status


class LoadSpans:
    """The span of one load, with a child for each source, however many requests that source gets.

    Attributes:
        local: the positions that were in the arena at the start.
        cancelled: whether the load has been cancelled.
    """

    def __init__(self, span: Span, layout: Layout, blocks: int, began: float) -> None:
        self.local = EMPTY
        self.cancelled = False
        self._span, self._layout, self._blocks, self._began = span, layout, blocks, began
        self._sources: dict[Source | str, _Totals] = {}
        self._statuses: Counter[int] = Counter()

    def on_settled(self, positions: Ranges, status: int) -> None:
        """Record the final status of some blocks."""
        self._statuses[status] += len(positions)
        if status == Status.OK and (local := positions & self.local):
            self._add(_ARENA, self._began, len(local))

    def on_pulled(self, pulled: Pulled) -> None:
        """Record a request to a source that has just ended."""
        totals = self._add(pulled.source, time.monotonic() - pulled.took_s, pulled.blocks)
        totals.transport = pulled.transport if pulled.source.is_peer else None
        totals.failed.update(pulled.failed)
        totals.cancelled = self.cancelled

    def end_with(self, report: ReportRead) -> None:
        """End a load that consists of one reported read."""
        totals = self._add(Source(report.node, Tier.HBM) if report.node else _ARENA, self._began, report.loaded)
        totals.transport = "direct" if report.node else None
        totals.failed += Counter[int]({Status.MISS: report.missed, Status.LOST: report.lost})
        self._statuses.update({Status.OK: report.loaded, **totals.failed})
        self.end()

    def end(self) -> None:
        """End all spans."""
        loaded = self._statuses.pop(Status.OK, 0)
        if (joined := loaded - sum(each.blocks for each in self._sources.values())) > 0:
            self._add("concurrent_load", self._began, joined)
        for source, totals in self._sources.items():
            span = self._span.child("p2pkv.load.source", totals.began)
            span.set(_describe(source) | {"p2pkv.transport": totals.transport})
            self._set_result(span, totals.blocks, totals.failed)
            if totals.cancelled:
                span.fail("cancelled")
            span.end(totals.ended)
        if self.cancelled:
            del self._statuses[Status.TIMEOUT]  # the status of every unfinished block
        self._set_result(self._span, loaded, +self._statuses)
        if self.cancelled:
            unfinished = self._blocks - loaded - self._statuses.total()
            self._span.set({"p2pkv.cancelled_tokens": unfinished * self._layout.block_tokens})
            self._span.fail("cancelled")
        self._span.end()

    def _add(self, source: Source | str, began: float, blocks: int) -> _Totals:
        if source not in self._sources and len(self._sources) >= SOURCES_MAX:
            source = "other"
        totals = self._sources.setdefault(source, _Totals(began))
        totals.began, totals.ended = min(totals.began, began), time.monotonic()
        totals.blocks += blocks
        return totals

    def _set_result(self, span: Span, blocks: int, failed: Counter[int]) -> None:
        tokens = self._layout.block_tokens
        span.set({"p2pkv.tokens": blocks * tokens, "p2pkv.bytes": blocks * self._layout.block_bytes})
        for status, count in reversed(failed.most_common()):
            name = Status(status).name.lower()
            span.set({f"p2pkv.{name}_tokens": count * tokens})
            if status not in (Status.MISS, Status.RECOMPUTE):
                span.fail(name)


def _describe(source: Source | str) -> dict[str, str | None]:
    if isinstance(source, str):
        return {"p2pkv.source": source}
    return {
        "p2pkv.source": "peer" if source.is_peer else "shared" if source.node == SHARED_NODE else "local",
        "p2pkv.tier": source.tier.name.lower(),
        "p2pkv.peer": format_node(source.node) if source.is_peer else None,
    }
