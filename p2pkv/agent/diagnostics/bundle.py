"""Builds the components that monitor this node and report its problems."""

from __future__ import annotations

import time
from functools import partial

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.hidden_peers import HiddenPeers
from p2pkv.agent.diagnostics.history import History
from p2pkv.agent.diagnostics.layouts import LayoutFindings
from p2pkv.agent.diagnostics.miss_window import MissWindow
from p2pkv.agent.diagnostics.node import by_level, faults, own_findings
from p2pkv.agent.diagnostics.node_stats import LocalNodeStats
from p2pkv.agent.diagnostics.pool_usage import PoolMeter
from p2pkv.agent.diagnostics.routers import RouterFindings
from p2pkv.monitor.cluster_stats import ClusterStats
from p2pkv.monitor.examiner import Examiner
from p2pkv.monitor.findings import Finding
from p2pkv.monitor.miss_summary import MissSummary, summarize_misses
from p2pkv.monitor.pool_summary import PoolSummary, summarize_pool


class Diagnostics:
    """The monitoring components of an agent: counter history, layout checks, and the status exchange with peers and
    routers.

    The caller must call :meth:`tick` periodically, run ``layouts.watch`` and ``pool.watch`` as tasks, and stop
    ``cluster_stats`` and ``examiner`` on shutdown.
    """

    def __init__(self, plane: DataPlane) -> None:
        self._plane = plane
        network, transfers = plane.network, plane.transfers
        self.history = History(plane.service.stats.totals, partial(faults, plane), time.monotonic)
        self.hidden_peers = HiddenPeers(network.peers, plane.config.peer.silence_ms, time.monotonic)
        self.layouts = LayoutFindings(network, plane.tiers.blocks.layouts)
        self.routers = RouterFindings(network)
        self.pool = PoolMeter(plane, self.history)
        self._misses = MissWindow(plane.misses.totals, plane.service.saved_prefill, time.monotonic)
        own = LocalNodeStats(
            plane.service,
            transfers.pull_stats,
            transfers.sources,
            self.pool,
            self._misses,
            lambda: len(plane.engines.names()),
        )
        self.cluster_stats = ClusterStats(network, own.now)
        self.examiner = Examiner(network, lambda: (plane.state.label, self.node_findings()))

    def tick(self) -> None:
        """Sample the counters. Call this about once a second."""
        self.history.tick()
        self.hidden_peers.tick()
        self._misses.tick()

    async def cell_summaries(self) -> tuple[PoolSummary, MissSummary]:
        """Return the cell's pool usage and computed tokens. This may wait briefly for peers' statistics."""
        samples, network = await self.cluster_stats.refreshed(), self._plane.network
        live = [network.card, *(peer.card for peer in network.peers() if peer.alive)]
        others = [peer.card for peer in network.peers() if not peer.alive]
        now = time.monotonic()
        return summarize_pool(live, samples, now), summarize_misses(live, samples, now, others)

    def node_findings(self) -> list[Finding]:
        """Return the diagnostic findings derived from this node's counters, most severe first."""
        return by_level([*own_findings(self._plane, self.history), *self.hidden_peers.findings()])
