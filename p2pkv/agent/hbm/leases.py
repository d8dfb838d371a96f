"""The serving side of a direct GPU-to-GPU read: grants peers leases on local GPU pages.

A lease does not pin the pages, so the engine may overwrite them during the read. Instead, the lease records each page's
generation counter, which is checked after the read to detect an overwrite. The lease also tells the engine's worker
processes to keep serving remote reads.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.agent.hbm.pools import LocatedPages, Pool, Pools
from p2pkv.agent.peers.link_reads import Traffic
from p2pkv.errors import Busy
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.wire.fields import unpack_hashes
from p2pkv.wire.pages import DescribePool, LeaseRuns, PagesReleased, PoolDescribed, ReleasePages, RunLease, RunsLeased

log = logging.getLogger(__name__)

LEASES_MAX: Final = 1_024
"""Maximum number of concurrent leases on this node's GPU pages. A load holds one lease per page pool."""


class _Lease(NamedTuple):
    expires_at: float
    located: LocatedPages
    read_bytes: int


class PageLeases:
    """Grants peers leases on local GPU pages.

    ``may_send`` is a callback that takes a number of bytes, and returns whether the outbound rate limit allows sending
    them.
    """

    def __init__(self, pools: Pools, network: PeerNetwork, ttl_s: float, may_send: Callable[[int], bool]) -> None:
        self._pools = pools
        self._node = network.card.node
        self._ttl_s = ttl_s
        self._may_send = may_send
        self._leases: OrderedDict[int, _Lease] = OrderedDict()  # earliest expiry first
        self.traffic = Traffic()
        self._readers: Counter[Pool] = Counter()
        self.pages = Counter(intact=0, overwritten=0)
        """Number of local GPU pages that peers have read, by result ("intact" or "overwritten")."""
        self.refused = 0
        """Number of GPU page lease requests that were rejected because the limit of concurrent leases was reached."""
        self._log = LimitedLog(log)
        network.on(LeaseRuns, self._lease)
        network.on(DescribePool, self._describe)
        network.on(ReleasePages, self._release)

    def __len__(self) -> int:
        return len(self._leases)

    def tick(self) -> None:
        """Remove expired leases."""
        while self._leases and self._leases[oldest := next(iter(self._leases))].expires_at <= time.monotonic():
            self._end(oldest)

    def _lease(self, sender: object, message: LeaseRuns) -> RunsLeased:
        leases = []
        for found in self._pools.find(message.namespace, unpack_hashes(message.keys)):
            if not all(worker.pages.nixl for worker in found.workers):
                continue
            if len(self._leases) >= LEASES_MAX:
                self.refused += 1
                text = f"{LEASES_MAX} direct reads of HBM are in flight; further ones go through the arena"
                self._log.emit("leases", "", text, logging.WARNING)
                break
            read_bytes = len(found.pages) * message.read_bytes
            if not self._may_send(read_bytes):
                break
            lease_id = secrets.randbits(63)
            self._leases[lease_id] = _Lease(time.monotonic() + self._ttl_s, found, read_bytes)
            self.traffic.start_read(read_bytes)
            self._readers[found.pool] += 1
            for worker in found.workers:
                worker.serve(self._ttl_s)
            leases.append(RunLease.of(self._node, lease_id, found.pool.spec.workers[0], found.positions, found.pages))
        return RunsLeased(leases)

    def _describe(self, sender: object, message: DescribePool) -> PoolDescribed:
        if message.lease not in self._leases:
            raise Busy("the lease on the engine's KV cache pages has expired")
        return PoolDescribed([worker.pages for worker in self._leases[message.lease].located.workers])

    def _release(self, sender: object, message: ReleasePages) -> PagesReleased:
        intact = self._end(message.lease).intact() if message.lease in self._leases else b""
        if message.took_us:
            self.pages.update(intact=intact.count(1), overwritten=intact.count(0))
        return PagesReleased(intact)

    def _end(self, lease_id: int) -> LocatedPages:
        _, found, read_bytes = self._leases.pop(lease_id)
        self.traffic.end_read(read_bytes)
        self._readers[found.pool] -= 1
        if not self._readers[found.pool]:
            del self._readers[found.pool]
            for worker in found.workers:
                worker.serve(0.0)
        return found
