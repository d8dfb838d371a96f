"""Default performance estimates for block sources that have not been measured, and health probes for failing peers.

A peer whose circuit breaker is open is probed with an empty block request when its backoff ends or its heartbeat
resumes. Engine requests are never used as probes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from p2pkv._native import BlockRange
from p2pkv.agent.peers.link_speed import BITS
from p2pkv.agent.peers.link_watch import UNKNOWN_LINK_BYTES_PER_S
from p2pkv.agent.peers.transports import Transports
from p2pkv.fetch.estimates import DEFAULT_SPREAD, NodeLocation, default_peer_estimate
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import ON_DISK, SHARED_NODE, Estimate, Source
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gpu_costs import LINK_BYTES_PER_S
from p2pkv.ranges import Ranges
from p2pkv.transport.base import CancelToken, PullRequest
from p2pkv.types import Tier

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.1
"""Interval in seconds between checks of whether to probe a peer whose circuit breaker is open."""
PROBE_S: Final = 0.5
DISK_ESTIMATE: Final = Estimate(first_byte_s=0.001, bytes_per_s=6e9, spread=DEFAULT_SPREAD)
"""Default latency and throughput estimate for each of this node's disks, based on a PCIe 4 NVMe drive."""
PAGES_ESTIMATE: Final = Estimate(first_byte_s=0.001, bytes_per_s=LINK_BYTES_PER_S, spread=DEFAULT_SPREAD)
"""Default latency and throughput estimate for reading local GPU pages, based on one GPU's PCIe link. Diagnostic
output also shows these values for KV blocks that are already in the local arena.
"""
SHARED_ESTIMATE: Final = Estimate(first_byte_s=0.02, bytes_per_s=5e8, spread=DEFAULT_SPREAD)
"""Default latency and throughput estimate for shared storage.

The estimate has a high uncertainty, so that few KV blocks are requested in the first read. Blocks that are read
concurrently all finish at about the same time, so a larger read delays the first block. If the first block arrives
late, the whole load request is abandoned.
"""


class SourceMonitor:
    """Provides default performance estimates for new peers, and probes peers whose circuit breaker is open. Runs on the
    event loop.

    Args:
        drives: the number of this node's disks.
        on_answer: callback invoked with the node id of a peer that responded to a probe. It must close the peer's
            circuit breaker. If omitted, the circuit breaker is closed and no other action is taken.
    """

    def __init__(
        self,
        network: PeerNetwork,
        transports: Transports,
        *,
        drives: int = 1,
        on_answer: Callable[[int], None] | None = None,
    ) -> None:
        self._disk_estimate = DISK_ESTIMATE._replace(bytes_per_s=max(1, drives) * DISK_ESTIMATE.bytes_per_s)
        self._network = network
        self._transports = transports
        self._probing: dict[int, asyncio.Task[None]] = {}
        self.peers = PeerHealth(
            self.default_estimate,
            heard_at=self._last_message_at,
            on_open=self._on_open,
            setup_s=transports.setup_s,
            load_bytes=network.load_of,
        )
        self._on_answer = on_answer or self.peers.record_success

    @property
    def link_bytes_per_s(self) -> float:
        """The nominal bandwidth of this host's network link, or a default if the host does not report it."""
        return self._transports.links.bytes_per_s

    def default_estimate(self, source: Source) -> Estimate:
        """Return the default latency and throughput estimate for a block source that has not been measured yet."""
        if source.node == 0:
            return self._disk_estimate if source == ON_DISK else PAGES_ESTIMATE
        if source.node == SHARED_NODE:
            return SHARED_ESTIMATE
        card, peer = self._network.card, self._network.peer(source.node)
        local = NodeLocation(card.host_id, card.rack, self._path_bytes_per_s(source.node))
        if peer is None:
            return default_peer_estimate(local, None, rtt_s=0.0)
        remote = NodeLocation(peer.card.host_id, peer.card.rack, peer.card.link_mbps * 1e6 / BITS)
        estimate = default_peer_estimate(local, remote, rtt_s=(peer.rtt_ms or 0.0) / 1000)
        if source.tier is Tier.SSD:  # nodes of one fleet have similar disks
            return estimate._replace(bytes_per_s=min(estimate.bytes_per_s, self.peers.estimate(ON_DISK).bytes_per_s))
        return estimate

    def _path_bytes_per_s(self, node: int) -> float:
        """Return the bandwidth in bytes per second of the local network link over which KV blocks are fetched from
        ``node``.

        This is the RDMA bandwidth only if transfers from that node use RDMA. Otherwise it is the bandwidth of the
        interface that TCP uses.
        """
        if self._transports.rdma and self._transports.pick(node) is not self._transports.tcp:
            return self.link_bytes_per_s
        known = self._transports.links.tcp_bytes_per_s
        return known or max(UNKNOWN_LINK_BYTES_PER_S, self.peers.estimates.typical_bytes_per_s())

    @property
    def open_breakers(self) -> int:
        """The number of peers whose circuit breaker is open."""
        return len(self._probing)

    def on_peer_gone(self, node: int) -> None:
        """Forget the health of a peer that is unreachable or has left, and cancel its probe."""
        self.peers.forget(node)
        task = self._probing.pop(node, None)
        if task is not None:
            task.cancel()

    async def stop(self) -> None:
        """Cancel all probes."""
        tasks = list(self._probing.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _last_message_at(self, node: int) -> float:
        peer = self._network.peer(node)
        if peer is None or peer.age_ms is None:
            return float("-inf")
        return time.monotonic() - peer.age_ms / 1000

    def _is_unreachable(self, node: int) -> bool:
        """Return whether a peer is unreachable or unknown. Such a peer is not probed, as it may never come back."""
        peer = self._network.peer(node)
        return peer is None or not peer.alive

    def _on_open(self, node: int) -> None:
        if node <= SHARED_NODE:  # a tier has its own backoff, and keeps its estimate after one slow read
            self.peers.breakers.forget(node)
            return
        self._transports.tcp.peer_gone(node)  # its idle connections will not respond either
        if self._is_unreachable(node):  # an earlier pull failed; if the node returns, it starts with a closed breaker
            self.peers.forget(node)
        elif node not in self._probing:
            label = self._network.label(node)
            log.warning("node %s is not responding to pulls; it is skipped until a probe succeeds", label)
            task = asyncio.get_running_loop().create_task(self._probe(node))
            self._probing[node] = task
            task.add_done_callback(lambda done: self._on_probe_done(node, done))

    def _on_probe_done(self, node: int, task: asyncio.Task[None]) -> None:
        if self._probing.get(node) is task:
            del self._probing[node]

    async def _probe(self, node: int) -> None:
        while not self.peers.usable(node):
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._is_unreachable(node):
                self.peers.forget(node)
                return
            if not self.peers.should_probe(node):
                continue
            if await self._responds(node):
                self._on_answer(node)
                log.info("node %s is responding to pulls again", self._network.label(node))
            else:
                self.peers.record_timeout(node)

    async def _responds(self, node: int) -> bool:
        """Probe a peer with a block request that contains no blocks, and return whether the peer responded."""
        request = PullRequest(node, 0, [], BlockRange(), PROBE_S, _ignore, CancelToken())
        try:
            return (await self._transports.pick(node).pull(request)).waited_s > 0
        except Exception:  # a bug in a transport: probing must continue, or the node would be skipped forever
            log.exception("the probe of node %s failed", self._network.label(node))
            return False


def _ignore(indices: Ranges, statuses: bytes, placed: bytes, moved_bytes: int) -> None:
    """Ignore progress reports: a probe transfers no blocks."""
