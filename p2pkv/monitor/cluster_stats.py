"""Polls the cluster's nodes for their stats. Polling runs only while callers are reading the stats.

:meth:`ClusterStats.latest` returns cached stats immediately. Peers are polled in the background in batches of
:data:`BATCH`, starting with the least recently polled. The stats are at most about 4 s old with 200 nodes and 20 s old
with 1,000 nodes, regardless of the number of callers.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.wire.peer import PULLS_MAX, NodeStats, NodeStatsRequest

log = logging.getLogger(__name__)

FEATURE: Final = "vitals"
"""The feature flag that a node advertises in its metadata if it answers stats requests."""
BATCH: Final = 16
BATCH_INTERVAL_S: Final = 0.3
"""Interval in seconds between two batches of requests that poll peers for their node statistics."""
PEER_INTERVAL_S: Final = 2.0
"""Minimum interval between two stats requests to the same peer."""
KEEP_POLLING_S: Final = 10.0
"""Time in seconds for which peers continue to be polled for their statistics after a caller last read the statistics.
"""
STATS_MAX_AGE_S: Final = 60.0
"""Maximum interval in seconds between two stats reports from a node for computing the node's fetch throughput. If the
previous report is older, no throughput is computed.
"""
TIMEOUT_S: Final = 1.0
FIRST_BATCH_WAIT_S: Final = 0.5
"""Maximum time in seconds that :meth:`ClusterStats.refreshed` waits for peers."""


class StatsSample(NamedTuple):
    """A node's latest stats report and the time at which it arrived.

    ``pulls`` lists the node's fetch throughput since its previous report, as (source node id, bytes per second).
    """

    vitals: NodeStats
    at: float
    pulls: list[tuple[int, float]]


def pull_rates(before: NodeStats | None, now: NodeStats) -> list[tuple[int, float]]:
    """Return a node's fetch throughput from each source between two stats reports. The result is empty if there is no
    earlier report or the node has restarted.
    """
    if before is None or now.uptime_ms <= before.uptime_ms:
        return []
    previous_bytes = {each.node: each.bytes for each in before.pulls}
    seconds, all_named = (now.uptime_ms - before.uptime_ms) / 1e3, len(before.pulls) < PULLS_MAX
    # If the earlier report was truncated, the starting count of a source that it omitted is unknown.
    new = [
        (each.node, each.bytes - previous_bytes.get(each.node, 0))
        for each in now.pulls
        if all_named or each.node in previous_bytes
    ]
    return [(node, size / seconds) for node, size in new if size > 0]


class ClusterStats:
    """A cache of the statistics of all cluster nodes. Runs on the event loop's thread.

    Args:
        own: callback that returns this node's statistics. A router passes None, because it polls other nodes but
            reports no statistics itself.
    """

    def __init__(self, network: PeerNetwork, own: Callable[[], NodeStats] | None) -> None:
        self._network = network
        self._own = own
        self._me = int(network.card.node)
        self._samples: dict[int, StatsSample] = {}
        self._polled_at: dict[int, float] = {}
        self._read_at = 0.0
        self._poller: asyncio.Task[None] | None = None
        self._first_batch = asyncio.Event()
        if own is not None:
            network.on(NodeStatsRequest, lambda link, message: own())

    def latest(self) -> dict[int, StatsSample]:
        """Return the latest known statistics of every node, including this node, keyed by node id. Calling this method
        also starts or prolongs the background polling of peers.
        """
        now = time.monotonic()
        self._read_at = now
        if self._poller is None or self._poller.done():
            self._first_batch.clear()
            self._poller = asyncio.get_running_loop().create_task(self._poll_while_read())
        if self._own is not None and (
            self._me not in self._samples or now - self._samples[self._me].at >= PEER_INTERVAL_S
        ):
            self._record(self._me, self._own())
        return self._samples

    async def refreshed(self) -> dict[int, StatsSample]:
        """Return :meth:`latest`. If polling had stopped, first wait briefly for one batch of peers to respond."""
        self.latest()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_BATCH_WAIT_S):
                await self._first_batch.wait()
        return self._samples

    async def stop(self) -> None:
        """Stop polling the peers."""
        if self._poller is not None:
            self._poller.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._poller

    async def _poll_while_read(self) -> None:
        while (now := time.monotonic()) - self._read_at < KEEP_POLLING_S:
            peers = {int(peer.node) for peer in self._network.live_with(FEATURE)}
            self._samples = {node: known for node, known in self._samples.items() if node in peers or node == self._me}
            self._polled_at = {node: at for node, at in self._polled_at.items() if node in peers}
            longest_ago = sorted((self._polled_at.get(node, -math.inf), node) for node in peers)[:BATCH]
            batch = [node for at, node in longest_ago if now - at >= PEER_INTERVAL_S]
            self._polled_at.update(dict.fromkeys(batch, now))
            await asyncio.gather(*map(self._poll, batch))
            self._first_batch.set()
            await asyncio.sleep(max(0.0, now + BATCH_INTERVAL_S - time.monotonic()))

    async def _poll(self, node: int) -> None:
        try:
            answer = await self._network.call(node, NodeStatsRequest(), NodeStats, TIMEOUT_S)
        except P2PKVError as error:
            log.debug("cannot get stats from node %016x: %s", node, error)
            return
        self._record(node, answer)

    def _record(self, node: int, vitals: NodeStats) -> None:
        before, now = self._samples.get(node), time.monotonic()
        recent = before is not None and now - before.at < STATS_MAX_AGE_S
        self._samples[node] = StatsSample(vitals, now, pull_rates(before.vitals if before and recent else None, vitals))
