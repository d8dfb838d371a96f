"""Answers engines' PIN requests, each from a read of its own or from one that the ranks of a replica share.

Every rank gets its own lease on the blocks of a shared read, so ranks release, time out and die independently.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

import msgspec

from p2pkv.agent.cache.gets import BlockGet
from p2pkv.agent.cache.reader import SettledBlocks
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.stats import Counted
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.types import Status
from p2pkv.wire.engine_types import BlockOrigin
from p2pkv.wire.trace import TraceContext

DEADLINE_TOLERANCE: Final = 0.05
"""Fraction of its remaining time by which a request's deadline may differ from that of a read that it joins. Ranks
compute the deadline of a load separately, milliseconds apart.
"""


class PinRequest:
    """One connection's in-flight PIN request.

    Args:
        counted: the cache statistics in which the blocks are counted.
        wait_for_room: see :class:`BlockGet`.
        fetches_spare: whether another node keeps the blocks for this reader, so that fetched copies are spare.
        respond: callback that receives each part of the result, and whether more parts follow.
        on_done: callback that is invoked when the request has no read in flight, possibly as soon as it starts.
    """

    def __init__(
        self,
        service: CacheService,
        deadline_s: float,
        holder: int,
        *,
        lease_ttl_s: float,
        counted: Counted,
        wait_for_room: bool,
        fetches_spare: bool = False,
        respond: Callable[[SettledBlocks, bool], None],
        on_done: Callable[[PinRequest], None],
        trace: TraceContext | None = None,
    ) -> None:
        self._service = service
        self._deadline = time.monotonic() + deadline_s
        self._holder = holder
        self._lease_ttl_s = lease_ttl_s
        self._counted = counted
        self._wait_for_room = wait_for_room
        self._fetches_spare = fetches_spare
        self._respond = respond
        self._trace = trace
        self._on_done = on_done
        self._reads: set[BlockGet | SharedGet] = set()
        self._settled = 0
        self._statuses = bytearray()  # empty until a block fails
        self.cancelled = False

    def read(self, chain: Chain, positions: Ranges | None = None) -> None:
        """Start a read for this request alone, by default of all its blocks."""
        get = BlockGet(
            self._service,
            chain,
            self._deadline - time.monotonic(),
            self._holder,
            lease_ttl_s=self._lease_ttl_s,
            wait_for_room=self._wait_for_room,
            on_settled=lambda settled: self._deliver(chain, settled),
            on_done=self.on_read_ended,
            trace=self._trace,
        )
        self.on_read_started(get)
        get.start(positions)

    def cancel(self) -> None:
        """Cancel the reads that no other rank needs."""
        self.cancelled = True
        for read in list(self._reads):
            read.cancel()

    def accepts(self, deadline: float) -> bool:
        """Return whether a shared read's deadline can stand for this request's own."""
        return abs(deadline - self._deadline) <= DEADLINE_TOLERANCE * (self._deadline - time.monotonic())

    def on_read_started(self, read: BlockGet | SharedGet) -> None:
        """Keep the request in flight until the read ends."""
        self._reads.add(read)

    def on_read_ended(self, read: BlockGet | SharedGet) -> None:
        """End the request if this was its last read."""
        self._reads.discard(read)
        if not self._reads:
            self._on_done(self)

    def share(self, chain: Chain, settled: SettledBlocks) -> None:
        """Deliver a part of a shared read under a new lease."""
        if self.cancelled:
            return
        now = time.monotonic()
        if not settled.lease:
            self._deliver(chain, settled)
        elif lease := self._service.store.share(settled.lease, self._lease_ttl_s, now, self._holder):
            self._deliver(chain, msgspec.structs.replace(settled, lease=lease, expires_at=now + self._lease_ttl_s))
        else:  # the lease has expired, or this rank is at its lease limit
            self.read(chain, settled.positions)

    def _deliver(self, chain: Chain, settled: SettledBlocks) -> None:
        self._settled += len(settled.positions)
        self._respond(settled, self._settled < len(chain))
        was_fetched = settled.source is BlockOrigin.PEER or settled.promoted
        if self._fetches_spare and was_fetched and self._service.loans is not None:
            self._service.loans.mark_spare(chain.pick(settled.positions))
        if self._counted and not self._service.stats.is_synthetic(chain):
            self._count(chain.namespace, settled)
        if settled.status is not Status.OK and settled.positions:
            self._statuses = self._statuses or bytearray([Status.OK]) * len(chain)
            settled.positions.fill(self._statuses, settled.status)
        if self._statuses and self._settled == len(chain):
            self._service.on_read_failed(chain, bytes(self._statuses))

    def _count(self, namespace: int, settled: SettledBlocks) -> None:
        record, blocks = self._service.stats.record, len(settled.positions)
        usable = settled.positions if self._counted is Counted.BLOCKS_AND_SAVINGS else EMPTY
        if settled.status is Status.RECOMPUTE:
            record(namespace, recomputed=blocks)
        elif settled.status is not Status.OK:
            record(namespace, missed=blocks)
        elif settled.source is BlockOrigin.PEER:
            record(namespace, peer=blocks, usable=usable)
        elif settled.promoted:
            record(namespace, disk=blocks, usable=usable)
        else:
            record(namespace, local=blocks, usable=usable)


class SharedGet:
    """One read for the PIN requests of a replica's ranks. Implements :class:`~.rendezvous.SharedWork`.

    It has the first rank's deadline. A rank with another deadline reads for itself, and the fetcher still transfers
    each block once. ``holder`` owns the leases that keep the blocks pinned for ranks that have yet to join.
    """

    def __init__(
        self, service: CacheService, chain: Chain, deadline_s: float, holder: int, trace: TraceContext | None = None
    ) -> None:
        self._store = service.store
        self._chain = chain
        self._deadline = time.monotonic() + deadline_s
        self._holder = holder
        self._requests: list[PinRequest] = []
        self._kept: list[SettledBlocks] = []
        self.joinable = True
        self._get: BlockGet | None = BlockGet(
            service,
            chain,
            deadline_s,
            holder,
            lease_ttl_s=service.lease_ttl_s,
            wait_for_room=True,
            on_settled=self._on_settled,
            on_done=self._on_done,
            trace=trace,
        )

    def add(self, request: PinRequest) -> None:
        """Give a rank's request the results so far, and all later ones."""
        if self._requests and self._get is not None and not request.accepts(self._deadline):
            request.read(self._chain)
            return
        self._requests.append(request)
        request.on_read_started(self)
        for settled in self._kept:
            request.share(self._chain, settled)
        if self._get is None:
            request.on_read_ended(self)
        elif len(self._requests) == 1:
            self._get.start()

    def seal(self) -> None:
        """Release the leases that are kept for further ranks."""
        self.joinable = False
        kept, self._kept = self._kept, []
        for settled in kept:
            self._store.release(settled.lease, time.monotonic(), self._holder)

    def cancel(self) -> None:
        """Cancel the read if all its requests are cancelled."""
        if self._get is not None and all(request.cancelled for request in self._requests):
            self.seal()
            self._get.cancel()

    def _on_settled(self, settled: SettledBlocks) -> None:
        for request in self._requests:
            request.share(self._chain, settled)
        self._kept.append(settled)
        if not self.joinable or settled.status is not Status.OK:  # a later request may succeed
            self.seal()

    def _on_done(self, get: BlockGet) -> None:
        self._get = None
        for request in self._requests:
            request.on_read_ended(self)
