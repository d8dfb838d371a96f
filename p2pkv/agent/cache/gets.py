"""Handles an engine's GET request: pins the requested KV blocks in the arena, fetching the missing blocks first."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from p2pkv.agent.cache.reader import BlockReader, SettledBlocks, without
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.stats import Counted
from p2pkv.fetch.destination import Fetched
from p2pkv.types import Status
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.limits import HOLD_S

OnSettled = Callable[[SettledBlocks, bool], None]
"""Callback that receives a group of KV blocks with their final status, and a flag that is true if more results follow.
"""


class BlockGet(BlockReader):
    """An in-flight GET request, which pins KV blocks in the arena for an engine. It is driven by event loop callbacks,
    and passes each block's final status to the ``on_settled`` callback.

    Args:
        counted: the cache statistics in which the blocks are counted.
        wait_for_room: whether to retry blocks that cannot be pinned because the arena has no free space. Set to False
            for an engine that holds its leases for a long time.
        on_done: callback that is invoked once, when the request has no pending fetches or retries. It may be invoked
            before :meth:`start` returns.
    """

    def __init__(
        self,
        service: CacheService,
        namespace: int,
        keys: Sequence[bytes],
        deadline_s: float,
        holder: int,
        *,
        lease_ttl_s: float,
        counted: Counted,
        wait_for_room: bool,
        on_settled: OnSettled,
        on_done: Callable[[BlockGet], None],
    ) -> None:
        super().__init__(service, namespace, keys, deadline_s, holder, lease_ttl_s)
        self._counted = counted
        self._wait_for_room = wait_for_room
        self._on_settled = on_settled
        self._on_done = on_done
        self._unsettled = len(keys)
        self._waiting: list[int] = []
        self._retry: asyncio.Handle | None = None

    def start(self) -> None:
        """Pin the requested KV blocks that are in the arena, and start fetching the missing blocks."""
        self._when_verified(self._start)

    def _start(self) -> None:
        try:
            if self._keys:
                self._request(range(len(self._keys)))
            else:
                self._settle(SettledBlocks((), Status.OK, BlockOrigin.LOCAL))
        finally:
            self._end_if_idle()

    def _request(self, positions: Sequence[int]) -> None:
        rest = self._pin_and_report(positions, BlockOrigin.LOCAL)
        if rest and self._waiting_since:  # a fetch would only report that these are in the arena
            local, rest = self._split_local(rest)
            self._wait(local)
        if rest:
            self._fetch(rest)

    def _pin_and_report(self, positions: Sequence[int], source: BlockOrigin, *, own: bool = False) -> Sequence[int]:
        """Pin as many of the given KV blocks as possible and report them to the engine. Return the positions of the
        blocks that were not pinned.
        """
        most = self._service.store.holdable(self._namespace) if self._lease_ttl_s >= HOLD_S else None
        pinned = self._pin(positions[:most], source)
        if pinned.indices:
            self._settle(pinned, own=own)
            self._record_progress()
        return without(positions, pinned.indices)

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
            local, failed = self._split_local(positions)
            self._wait(local)
            if failed:
                self._settle(SettledBlocks(failed, status))

    def _wait(self, positions: Sequence[int], status: Status = Status.BUSY) -> None:
        """Schedule a retry of the given KV blocks, or fail them with ``status`` if the request cannot wait any
        longer."""
        if not positions:
            return
        pause_s = self._retry_pause_s(len(positions))
        if pause_s is None or not self._wait_for_room:
            self._settle(SettledBlocks(positions, status))
            return
        self._waiting += positions
        self._retry = self._retry or asyncio.get_running_loop().call_later(pause_s, self._on_retry)

    def _on_retry(self) -> None:
        positions, self._waiting, self._retry = sorted(self._waiting), [], None
        try:
            if not self._cancelled:
                self._request(positions)
        finally:
            self._end_if_idle()

    def _settle(self, settled: SettledBlocks, *, own: bool = False) -> None:
        self._unsettled -= len(settled.indices)
        self._on_settled(settled, self._unsettled > 0)
        if self._counted:
            self._count(settled, own=own)

    def _count(self, settled: SettledBlocks, *, own: bool) -> None:
        record, namespace, blocks = self._service.stats.record, self._namespace, len(settled.indices)
        usable = settled.indices if self._counted is Counted.BLOCKS_AND_SAVINGS else ()
        if settled.status is Status.RECOMPUTE:
            record(namespace, recomputed=blocks)
        elif settled.status is not Status.OK:
            record(namespace, missed=blocks)
        elif settled.source is BlockOrigin.PEER:
            record(namespace, peer=blocks, usable=usable)
        elif own:
            record(namespace, disk=blocks, usable=usable)
        else:
            record(namespace, local=blocks, usable=usable)

    def _end_if_idle(self) -> None:
        if not self._fetches and self._retry is None:
            self._on_done(self)
