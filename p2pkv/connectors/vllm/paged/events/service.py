"""The thread that synchronizes an engine's KV events with the agent's catalog."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from vllm.distributed.kv_events import AllBlocksCleared, KVEventBatch

from p2pkv.client.connection import Connection
from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.link.notice import MissingEventsNotice
from p2pkv.connectors.pages.attached import keep_attached, log, request_deadline
from p2pkv.connectors.vllm.paged.events.descriptions import OwnBlocks, check_event_fields, next_batch
from p2pkv.connectors.vllm.paged.events.outbox import Outbox
from p2pkv.connectors.vllm.paged.events.reported import ReportedBlocks
from p2pkv.connectors.vllm.paged.internals import EngineCore
from p2pkv.types import DIGEST_NAMESPACE_BIT, Layout
from p2pkv.wire.catalog import CatalogChanges, SyncCatalog
from p2pkv.wire.engine import Open, Opened

POLL_S: Final = 0.05
"""The interval between requests to the agent while neither side has a backlog."""
YIELD_S: Final = 0.005
"""The pause between the batches of a backlog, which leaves most of the time to the scheduler and the agent."""
OUTAGE_S: Final = 10.0
"""The time without an agent after which its blocks are withdrawn. A restart takes less, and then causes no events."""


def event_layout(layouts: Sequence[Layout]) -> Layout | None:
    """Return the layout that stands for an engine: the first with full attention in the scheduler's own shard.

    Routers match prefixes only in such a group.
    """
    for layout in layouts:
        if not layout.rank and not layout.window_tokens and layout.namespace & DIGEST_NAMESPACE_BIT:
            return layout
    return None


class NodeEvents:
    """Reports the node's blocks in one engine's KV events. No method but :meth:`close` waits for the agent.

    Args:
        layouts: returns the layouts whose blocks the engine can load now, on any thread.
        pages: the number of the engine's GPU pages.

    Raises:
        ValueError: none of the layouts can be reported.
        AttributeError: vLLM's events have changed.
    """

    def __init__(
        self,
        core: EngineCore,
        socket: str | None,
        layouts: Callable[[], Sequence[Layout]],
        pages: int,
        notice: MissingEventsNotice,
    ) -> None:
        self._layouts = layouts
        self._notice = notice
        self._has_failed = False
        self._layout = event_layout(layouts())  # that of the reported blocks
        if self._layout is None:
            raise ValueError("the first shard has no KV cache group with full attention and vLLM's block hashes")
        check_event_fields()
        KVEventBatch(ts=0.0, events=[])  # on the background thread, a changed signature would only be logged
        publish = core.event_publisher()
        self.own = OwnBlocks(self._layout.group, self._layout.block_tokens, pages)
        self.outbox = Outbox(lambda events: publish(KVEventBatch(ts=time.time(), events=events)))
        self._reported = ReportedBlocks(self._layout.group, self._layout.block_tokens)
        self._resets = 0  # those that the reported blocks reflect
        self._dropped_blocks = 0  # those that the agent has counted
        self._is_started = False
        self._withdraw_at = math.inf  # unless the agent answers again before
        self._thread = keep_attached(
            socket, "p2pkv KV event reporting", self._serve, before_attempt=self._before_connecting
        )
        core.before_workers_stop(self.close)  # vLLM closes its publisher before the connector
        core.observe_events(self._on_step)

    def on_new_request(self) -> None:
        """Start reporting. Routers subscribe only once an engine is up, so they would miss an earlier snapshot."""
        if not self._is_started:
            self._is_started = True
            self._thread.wake()

    def on_shared(self, group: int, block_hashes: Iterable[bytes]) -> None:
        """Record that blocks are shared, so that their tokens may leave the engine."""
        if not self._has_failed:
            self.own.on_shared(group, block_hashes)

    def close(self) -> None:
        """Stop reporting."""
        self._thread.close(timeout_s=1.0)

    def _on_step(self, events: Sequence[Any]) -> None:
        self.outbox.on_step(was_reset=AllBlocksCleared in map(type, events))
        if self._has_failed:
            return
        try:
            with checking("kv_events"):
                self.own.on_step(events)
        except CheckFailed as failure:  # an exception in a step would stop the engine
            self._has_failed = True
            self._notice.report(str(failure))

    # --- on the background thread

    def _layout_to_report(self) -> Layout | None:
        return None if self._has_failed else event_layout(self._layouts())

    def _before_connecting(self) -> None:
        """Withdraw the node's blocks once the agent has been away for too long, because the engine cannot load them."""
        if time.monotonic() >= self._withdraw_at:
            self._withdraw_at = math.inf
            log.warning("p2pkv: KV events withdraw the node's blocks until the agent returns")
            self._publish(self._reported.withdraw_all())
        self.outbox.add([], self._resets)  # the engine may have become idle

    def _serve(self, connection: Connection) -> None:
        layout = self._layout_to_report()
        if layout != self._layout:
            self._remove_all()
            self._layout = layout
        if layout is None:
            while not connection.hangup.poll(0) and not self._thread.closed.wait(POLL_S):
                self.outbox.add([], self._resets)
            return
        connection.request(Open(layout), Opened, deadline=request_deadline())
        self.own.has_agent = True
        try:
            self._restore_catalog(connection, layout)
            while not self._thread.closed.is_set() and self._layout_to_report() == layout:
                has_backlog = self._sync(connection, layout)
                self._thread.ready()
                self._thread.closed.wait(YIELD_S if has_backlog else POLL_S)
        finally:
            self.own.has_agent = False

    def _restore_catalog(self, connection: Connection, layout: Layout) -> None:
        """Describe the reported blocks again. A restarted agent may have kept them, but not their descriptions."""
        descriptions = self._reported.descriptions()
        batch = next_batch(descriptions)
        while batch and not self._thread.closed.wait(YIELD_S):
            request = SyncCatalog(layout.namespace, batch, read=False)
            connection.request(request, CatalogChanges, deadline=request_deadline())
            batch = next_batch(descriptions)

    def _sync(self, connection: Connection, layout: Layout) -> bool:
        """Exchange one batch with the agent. Return whether either side has more."""
        resets = self.outbox.resets
        was_reset = resets != self._resets
        if was_reset:
            self._remove_all()  # the outbox discards these events
            self._resets = resets
        request = SyncCatalog(
            layout.namespace,
            self.own.peek(),
            read=not self.outbox.is_full,
            restart=was_reset,
            dropped_blocks=self.own.dropped_blocks - self._dropped_blocks,
        )
        response = connection.request(request, CatalogChanges, deadline=request_deadline())
        self._withdraw_at = time.monotonic() + OUTAGE_S
        self.own.confirm(request.described)
        self._dropped_blocks += request.dropped_blocks
        if response.starts_snapshot:
            self._reported.start_snapshot()
        self.outbox.add(self._reported.apply(response.changes), self._resets)
        if response.ends_snapshot:
            self._publish(self._reported.remove_unlisted())
        return response.has_more or self.own.has_unsent

    def _remove_all(self) -> None:
        self._reported.start_snapshot()
        self._publish(self._reported.remove_unlisted())

    def _publish(self, batches: Iterable[Sequence[Any]]) -> None:
        for events in batches:
            self.outbox.add(events, self._resets)
            while not self._thread.closed.wait(YIELD_S) and self.outbox.is_full:
                self.outbox.add([], self._resets)  # the engine may have become idle
            if self._thread.closed.is_set():
                return
