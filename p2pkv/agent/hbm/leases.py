"""The owner's half of a read from page to page. A lease holds nothing: it watches pages, and keeps workers serving."""

from __future__ import annotations

import logging
import secrets
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final

from p2pkv.agent.hbm.pools import Found, Pool, Pools
from p2pkv.errors import Busy
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.wire.pages import (
    DescribePool,
    LeasePages,
    PageLease,
    PagesLeased,
    PagesReleased,
    PoolDescribed,
    ReleasePages,
)

log = logging.getLogger(__name__)

LEASES_MAX: Final = 1_024
"""A rank holds one lease at a time for each load and pool, so this allows 128 concurrent loads at TP8."""


class PageLeases:
    """Answers peers. ``may_send``: whether so many bytes may be read from this node now."""

    def __init__(self, pools: Pools, network: PeerNetwork, ttl_s: float, may_send: Callable[[int], bool]) -> None:
        self._pools = pools
        self._node = network.card.node
        self._ttl_s = ttl_s
        self._may_send = may_send
        self._leases: OrderedDict[int, tuple[float, Found]] = OrderedDict()  # with their ends, the next one first
        self._readers: Counter[Pool] = Counter()
        self.pages = Counter(intact=0, overwritten=0)
        """That peers' workers have read."""
        self.refused = 0
        """Leases that were refused at :data:`LEASES_MAX`."""
        self._log = LimitedLog(log)
        network.on(LeasePages, self._lease)
        network.on(DescribePool, self._describe)
        network.on(ReleasePages, self._release)

    def __len__(self) -> int:
        return len(self._leases)

    def tick(self) -> None:
        """Forget leases that have run out."""
        while self._leases and self._leases[oldest := next(iter(self._leases))][0] <= time.monotonic():
            self._end(oldest)

    def _lease(self, asker: object, message: LeasePages) -> PagesLeased:
        leases = []
        for found in self._pools.find(message.namespace, message.keys):
            if not all(worker.pages.nixl for worker in found.workers):
                continue
            if len(self._leases) >= LEASES_MAX:
                self.refused += 1
                text = f"{LEASES_MAX} direct reads of HBM are in flight; further ones go through the arena"
                self._log.say("leases", "", text, logging.WARNING)
                break
            if not self._may_send(len(found.pages) * message.read_bytes):
                break
            number = secrets.randbits(63)
            self._leases[number] = time.monotonic() + self._ttl_s, found
            self._readers[found.pool] += 1
            for worker in found.workers:
                worker.serve(self._ttl_s)
            leases.append(PageLease(self._node, number, found.pool.told.workers[0], found.positions, found.pages))
        return PagesLeased(leases)

    def _describe(self, asker: object, message: DescribePool) -> PoolDescribed:
        if message.lease not in self._leases:
            raise Busy("the lease has run out")
        return PoolDescribed([worker.pages for worker in self._leases[message.lease][1].workers])

    def _release(self, asker: object, message: ReleasePages) -> PagesReleased:
        intact = self._end(message.lease).intact() if message.lease in self._leases else b""
        if message.took_us:
            self.pages.update(intact=sum(intact), overwritten=intact.count(0))
        return PagesReleased(intact)

    def _end(self, number: int) -> Found:
        _, found = self._leases.pop(number)
        self._readers[found.pool] -= 1
        if not self._readers[found.pool]:
            del self._readers[found.pool]
            for worker in found.workers:
                worker.serve(0.0)
        return found
