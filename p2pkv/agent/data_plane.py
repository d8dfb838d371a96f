"""Groups the components that store, fetch and serve KV blocks into one object, for use by the monitoring and operations
code.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.curve.service import CurveService
from p2pkv.agent.deletions.absent_keys import AbsentKeys
from p2pkv.agent.deletions.replica import Deletions
from p2pkv.agent.engine.server import EngineServer
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.kv_events.service import KvEvents
from p2pkv.agent.misses.counter import MissCounter
from p2pkv.agent.peers.bundle import Transfers
from p2pkv.agent.placement import Placement
from p2pkv.agent.pool.member import PoolMember
from p2pkv.agent.prefetch.hot_keys import HotKeysServer
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.agent.tiers.retirement import Retirement
from p2pkv.config import Config
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.identity import Identity
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.dram import DramStore


@dataclass(kw_only=True)
class DataPlane:
    """The components of a running agent that handle KV blocks. Used by diagnostics, metrics and the HTTP routes.

    The ``node``, ``network``, ``index`` and ``store`` attributes implement the :class:`p2pkv.query.scoring.IndexedCell`
    protocol.
    """

    config: Config
    identity: Identity
    node: int
    state: NodeState
    started_at: float
    """When the agent was created, on the monotonic clock."""
    network: PeerNetwork
    index: PrefixIndex
    store: DramStore
    tiers: Tiers
    placement: Placement
    transfers: Transfers
    deletions: Deletions
    absent_keys: AbsentKeys
    pool: PoolMember
    curve: CurveService
    retention: Retention
    retirement: Retirement
    service: CacheService
    misses: MissCounter
    hbm: HbmTier
    hot: HotKeysServer
    prefetcher: Prefetcher
    warmup: WarmUp
    engines: EngineServer
    events: KvEvents | None
