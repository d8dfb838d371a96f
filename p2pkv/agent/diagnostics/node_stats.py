"""The stats that this node reports about itself to peers, routers and the dashboard."""

from __future__ import annotations

import time
from collections.abc import Callable

import p2pkv
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.cache.stats import Savings
from p2pkv.agent.diagnostics.history import block_outcomes
from p2pkv.agent.diagnostics.miss_window import MissWindow
from p2pkv.agent.diagnostics.pool_usage import PoolMeter
from p2pkv.agent.diagnostics.tiers import failing_tiers
from p2pkv.agent.peers.probes import SourceMonitor
from p2pkv.agent.peers.pull_stats import PullStats
from p2pkv.fetch.estimates import STALE_S
from p2pkv.fetch.plan import Source
from p2pkv.types import Tier
from p2pkv.wire.causes import Cause, MissTotals
from p2pkv.wire.peer import PULLS_MAX, NodeStats, PulledFrom, ReadRate


def token_hits(savings: Savings, totals: MissTotals) -> tuple[int, int]:
    """Return the tokens that hit and those that were looked up: vLLM's if it has made lookups, else all clients'."""
    if savings.lookup_tokens:
        return savings.hit_tokens, savings.lookup_tokens
    looked_up = totals.prompt_tokens - totals.computed[Cause.UNCACHEABLE]
    return max(0, totals.prompt_tokens - sum(totals.computed.values())), looked_up


class LocalNodeStats:
    """Collects this node's statistics for peers, routers and the dashboard.

    Args:
        engines: callback that returns the number of connected engines.
    """

    def __init__(
        self,
        service: CacheService,
        record: PullStats,
        sources: SourceMonitor,
        pool: PoolMeter,
        misses: MissWindow,
        engines: Callable[[], int],
    ) -> None:
        self._service = service
        self._record = record
        self._sources = sources
        self._pool = pool
        self._misses = misses
        self._engines = engines
        self._started_at = time.monotonic()

    def now(self) -> NodeStats:
        """Return this node's current stats."""
        store, got = self._service.store.stats(), block_outcomes(self._service.stats.totals())
        last = list(self._record.peers.items())[-PULLS_MAX:]
        lower = self._service.blocks.lower
        hit_tokens, lookup_tokens = token_hits(self._service.stats.savings, self._misses.totals())
        return NodeStats(
            version=p2pkv.__version__,
            uptime_ms=int((time.monotonic() - self._started_at) * 1e3),
            capacity_bytes=store.capacity_bytes,
            live_bytes=store.live_bytes,
            blocks=store.blocks_live,
            engines=self._engines(),
            local=got.local,
            peer=got.peer,
            miss=got.miss,
            recompute=got.recompute,
            pulls=[PulledFrom(node, size) for node, size in last],
            draining=self._service.state.draining,
            link_bytes_per_s=int(self._sources.link_bytes_per_s),
            rates=self._rates([node for node, _ in last]),
            hbm_blocks=len(self._service.blocks.announcer.pages),
            disk_bytes=sum(disk.store.capacity_bytes for disk in lower.local),
            disk_live_bytes=sum(disk.store.stats().live_bytes for disk in lower.local),
            failing_tiers=failing_tiers(lower),
            lookup_tokens=lookup_tokens,
            hit_tokens=hit_tokens,
            pool=self._pool.now(),
            misses=self._misses.recent(),
        )

    def _rates(self, nodes: list[int]) -> list[ReadRate]:
        """Return the estimated read latency and throughput of this node's disk tier, of shared storage, and of each
        peer in ``nodes`` that was measured recently.

        Routers use these estimates to predict the cost of fetching KV blocks.
        """
        peers = self._sources.peers
        sources = [Source(node, tier) for node in nodes for tier in (Tier.HBM, Tier.DRAM, Tier.SSD)]
        sources = [each for each in sources if peers.age_s(each) < STALE_S][-2 * PULLS_MAX :]
        sources += [tier.source for tier in self._service.blocks.lower]
        return [
            ReadRate(source.node, source.tier, int(estimate.first_byte_s * 1e6), int(estimate.bytes_per_s))
            for source, estimate in zip(sources, map(peers.estimate, sources), strict=True)
        ]
