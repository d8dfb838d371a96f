"""Pins KV blocks in the arena for an engine, fetching the missing blocks first."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from p2pkv.agent.cache.reader import BlockReader, SettledBlocks
from p2pkv.agent.cache.service import CacheService
from p2pkv.fetch.destination import Fetched
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.types import Status
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.limits import HOLD_S
from p2pkv.wire.trace import TraceContext


class BlockGet(BlockReader):
    """An in-flight read, which pins KV blocks in the arena for an engine. It is driven by event loop callbacks,
    and passes each block's final status to the ``on_settled`` callback.

    Args:
        wait_for_room: whether to retry blocks that cannot be pinned because the arena has no free space. Set to False
            for an engine that holds its leases for a long time.
        on_done: callback that is invoked once, when the request has no pending fetches or retries. It may be invoked
            before :meth:`start` returns.
    """

    def __init__(
        self,
        service: CacheService,
        chain: Chain,
        deadline_s: float,
        holder: int,
        *,
        lease_ttl_s: float,
        wait_for_room: bool,
        on_settled: Callable[[SettledBlocks], None],
        on_done: Callable[[BlockGet], None],
        trace: TraceContext | None = None,
    ) -> None:
        super().__init__(service, chain, deadline_s, holder, lease_ttl_s, trace)
        self._wait_for_room = wait_for_room
        self._deliver = on_settled
        self._on_done = on_done
        self._waiting = EMPTY
        self._retry: asyncio.Handle | None = None

    def start(self, positions: Ranges | None = None) -> None:
        """Pin the KV blocks that are in the arena, and start fetching the missing ones. The default is all blocks."""
        wanted = Ranges.span(0, len(self._keys)) if positions is None else positions
        self._start_spans(wanted)
        self._when_verified(lambda: self._start(wanted))

    def _on_settled(self, settled: SettledBlocks) -> None:
        self._deliver(settled)
        if self._spans is not None:
            late = settled.status == Status.OK and time.monotonic() > self._deadline  # the client has stopped waiting
            self._spans.on_settled(settled.positions, Status.TIMEOUT if late else settled.status)

    def _start(self, positions: Ranges) -> None:
        if self._spans is not None:
            self._spans.local = self._local(positions)
        try:
            if positions:
                self._request(positions)
            else:
                self._on_settled(SettledBlocks(EMPTY, Status.OK, BlockOrigin.LOCAL))
        finally:
            self._end_if_idle()

    def _request(self, positions: Ranges) -> None:
        rest = self._pin_and_report(positions, BlockOrigin.LOCAL)
        if rest and self._waiting_since:  # a fetch would only report that these are in the arena
            self._wait(local := self._local(rest))
            rest -= local
        if rest and not self._cancelled:
            self._fetch(rest)

    def _pin_and_report(self, positions: Ranges, source: BlockOrigin, *, own: bool = False) -> Ranges:
        """Pin as many of the given KV blocks as possible and report them to the engine. Return the positions of the
        blocks that were not pinned.
        """
        most = self._service.store.holdable(self._namespace) if self._lease_ttl_s >= HOLD_S else None
        pinned = self._pin(positions[:most], source, promoted=own)
        if pinned.positions:
            self._on_settled(pinned)
            self._on_delivered(pinned.positions)
            self._record_progress()
        return positions - pinned.positions

    def _on_fetched(self, fetched: Fetched) -> None:
        if self._cancelled:
            return
        positions, status = fetched.positions, fetched.status
        if status is Status.OK:
            self._wait(
                self._pin_and_report(positions, BlockOrigin.LOCAL if fetched.own else BlockOrigin.PEER, own=fetched.own)
            )
        elif self._lacks_capacity(status):
            self._wait(positions, status)
        else:
            self._wait(local := self._local(positions))
            if failed := positions - local:
                self._on_settled(SettledBlocks(failed, status))

    def _wait(self, positions: Ranges, status: Status = Status.BUSY) -> None:
        """Schedule a retry of the given KV blocks, or fail them with ``status`` if the request cannot wait any
        longer."""
        if not positions:
            return
        pause_s = self._retry_pause_s(len(positions))
        if pause_s is None or not self._wait_for_room:
            self._on_settled(SettledBlocks(positions, status))
            return
        self._waiting |= positions
        self._retry = self._retry or asyncio.get_running_loop().call_later(pause_s, self._on_retry)

    def _on_retry(self) -> None:
        positions, self._waiting, self._retry = self._waiting, EMPTY, None
        try:
            if not self._cancelled:
                self._request(positions)
        finally:
            self._end_if_idle()

    def _end_if_idle(self) -> None:
        if not self._fetches and self._retry is None:
            self._on_done(self)
            if self._spans is not None:
                self._spans.end()
