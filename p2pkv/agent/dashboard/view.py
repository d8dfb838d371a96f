"""Builds the ``/v1/cell`` response, which holds the data that the dashboard shows."""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

import p2pkv
from p2pkv.agent.dashboard.prefixes import PrefixCounter
from p2pkv.agent.dashboard.types import (
    CellResponse,
    FlowRow,
    HistoryRow,
    NodeRow,
    NodeStatsRow,
    PeerEstimateRow,
    PrefixRow,
)
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.bundle import Diagnostics
from p2pkv.agent.diagnostics.history import CounterSample
from p2pkv.agent.peers.probes import SourceMonitor
from p2pkv.agent.pool.peers import LOWER_TIERS
from p2pkv.fetch.plan import Source
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.hashing import index_keys
from p2pkv.index.key_recipe import is_recipe
from p2pkv.monitor.cluster_stats import STATS_MAX_AGE_S, StatsSample
from p2pkv.monitor.hit_summary import summarize_hits
from p2pkv.monitor.miss_advice import curve_advice
from p2pkv.monitor.miss_summary import summarize_misses
from p2pkv.monitor.pool_summary import summarize_pool
from p2pkv.query.types import BlockOutcomes
from p2pkv.types import NodeId, Tier
from p2pkv.wire.curve import CapacityCurve
from p2pkv.wire.peer import OBSERVER, NodeMetadata

PREFIXES: Final = 10
STEP_NODES: Final = 32
"""Number of nodes that are added to a dashboard response before yielding to the event loop."""
MODELS_MAX: Final = 100
FLOWS_MAX: Final = 100
FRESH_S: Final = 1.0
BUILD_TIME_FRACTION: Final = 0.05
"""Target fraction of the agent's time to spend building dashboard responses. Responses are cached long enough to meet
this target, regardless of the number of clients.
"""
STALE_S: Final = 5.0
"""Maximum time in seconds for which a dashboard response is cached, even if the response is expensive to rebuild."""


class CellView:
    """Caches the ``/v1/cell`` response. It is rebuilt at most once a second, and less often in a large cell."""

    def __init__(self, plane: DataPlane, diagnostics: Diagnostics, prefixes: PrefixCounter) -> None:
        self._plane = plane
        self._diagnostics = diagnostics
        self._prefixes = prefixes
        self._response = b""
        self._without_prefixes = b""
        self._expires_at = -math.inf
        self._lock = asyncio.Lock()

    async def json(self, *, with_prefixes: bool) -> bytes:
        """Return the encoded ``/v1/cell`` response, rebuilding it if it has expired. The prefixes identify prompts."""
        await self._diagnostics.cluster_stats.refreshed()  # or the first response would cover only this node
        async with self._lock:
            if (began := time.monotonic()) >= self._expires_at:
                response = await cell(self._plane, self._diagnostics, self._prefixes)
                self._response = msgspec.json.encode(response)
                restricted = msgspec.structs.replace(response, prefixes=[], prefixes_need_token=True)
                self._without_prefixes = msgspec.json.encode(restricted)
                now = time.monotonic()
                self._expires_at = now + min(max(FRESH_S, (now - began) / BUILD_TIME_FRACTION), STALE_S)
            return self._response if with_prefixes else self._without_prefixes


class CellSnapshot(NamedTuple):
    """A snapshot of the data from which a ``/v1/cell`` dashboard response is built.

    Attributes:
        me: a description of this node, of the same type as the entries of ``peers``.
        known: the latest statistics of each node, by node ID.
        pace_of: callback that takes a peer's node ID and returns its estimated transfer performance.
        now: monotonic time of the snapshot.
    """

    cell: str
    ready: bool
    me: PeerView
    peers: Sequence[PeerView]
    known: Mapping[int, StatsSample]
    pace_of: Callable[[int], PeerEstimateRow | None]
    history: Sequence[CounterSample]
    prefixes: list[PrefixRow]
    now: float
    curve: CapacityCurve | None


async def cell(plane: DataPlane, diagnostics: Diagnostics, prefixes: PrefixCounter) -> CellResponse:
    """Take a snapshot of the agent's state, and build the ``/v1/cell`` response from it."""
    return await answer(
        CellSnapshot(
            cell=plane.network.cell.name,
            ready=plane.state.ready,
            me=_me(plane.network.card, plane.store.stats().blocks_live),
            peers=plane.network.peers(),
            known=dict(diagnostics.cluster_stats.latest()),
            pace_of=partial(_peer_estimate, plane.transfers.sources),
            history=diagnostics.history.now(),
            prefixes=_prefixes(plane, prefixes),
            now=time.monotonic(),
            curve=plane.curve.latest(),
        )
    )


async def answer(snapshot: CellSnapshot) -> CellResponse:
    """Build the ``/v1/cell`` response from a snapshot, yielding regularly so that engines are still served."""
    pulls: defaultdict[int, float] = defaultdict(float)
    served: defaultdict[int, float] = defaultdict(float)
    flows: list[tuple[float, int, int]] = []
    for i, (reader, known) in enumerate(snapshot.known.items()):
        if i % STEP_NODES == 0:
            flows = heapq.nlargest(FLOWS_MAX, flows)
            await asyncio.sleep(0)
        for source, bytes_per_s in known.pulls if snapshot.now - known.at < STATS_MAX_AGE_S else ():
            pulls[reader] += bytes_per_s
            served[source] += bytes_per_s
            flows.append((bytes_per_s, source, reader))
    nodes: list[NodeRow] = []
    models: set[str] = set()
    for i, peer in enumerate([snapshot.me, *snapshot.peers]):
        if i % STEP_NODES == 0:
            await asyncio.sleep(0)
        if peer.alive:
            models.update(layout.model for layout in peer.card.layouts if not is_recipe(layout))
        node = int(peer.node)
        nodes.append(
            NodeRow(
                node=str(peer.node),
                name=peer.card.name,
                me=peer is snapshot.me,
                address=format_address(peer.address),
                router=OBSERVER in peer.card.features,
                rack=peer.card.rack,
                state=peer.state.value,
                age_ms=peer.age_ms,
                rtt_ms=peer.rtt_ms,
                entries=peer.entries,
                pulls_bytes_per_s=pulls[node],
                gives_bytes_per_s=served[node],
                pace=snapshot.pace_of(node),
                vitals=_stats_row(snapshot.known.get(node), snapshot.now),
            )
        )
    live = [peer.card for peer in [snapshot.me, *snapshot.peers] if peer.alive]
    others = [peer.card for peer in snapshot.peers if not peer.alive]
    return CellResponse(
        cell=snapshot.cell,
        version=p2pkv.__version__,
        ready=snapshot.ready,
        nodes=nodes,
        flows=[
            FlowRow(str(NodeId(source)), str(NodeId(reader)), bytes_per_s)
            for bytes_per_s, source, reader in heapq.nlargest(FLOWS_MAX, flows)
        ],
        flowing_bytes_per_s=sum(pulls.values()),
        history=[HistoryRow(max(0.0, snapshot.now - step.at), step.got) for step in snapshot.history],
        prefixes=snapshot.prefixes,
        models=sorted(models)[:MODELS_MAX],
        pool=summarize_pool(live, snapshot.known, snapshot.now),
        misses=summarize_misses(live, snapshot.known, snapshot.now, others),
        curve=snapshot.curve,
        curve_advice=curve_advice(snapshot.curve, has_lower_tier=not LOWER_TIERS.isdisjoint(snapshot.me.card.features)),
    )


def _me(card: NodeMetadata, blocks: int) -> PeerView:
    return PeerView(
        node=NodeId(card.node),
        epoch=card.epoch,
        address=card.address,
        state=PeerState.ALIVE,
        age_ms=0.0,
        seq=0,
        entries=blocks,
        card=card,
        rtt_ms=None,
        slot=0,
    )


def _stats_row(known: StatsSample | None, now: float) -> NodeStatsRow | None:
    if known is None:
        return None
    stats = known.vitals
    hits = summarize_hits([] if stats.misses is None else [stats.misses], agents=1)
    return NodeStatsRow(
        said_ms=max(0.0, now - known.at) * 1e3,
        uptime_s=stats.uptime_ms / 1e3,
        version=stats.version,
        arena_bytes=stats.capacity_bytes,
        live_bytes=stats.live_bytes,
        hbm_blocks=stats.hbm_blocks,
        blocks=stats.blocks,
        engines=stats.engines,
        got=BlockOutcomes(stats.local, stats.peer, stats.miss, stats.recompute),
        disk_bytes=stats.disk_bytes,
        disk_live_bytes=stats.disk_live_bytes,
        draining=stats.draining,
        failing_tiers=stats.failing_tiers,
        lookup_tokens=stats.lookup_tokens,
        hit_tokens=stats.hit_tokens,
        hit_rate=hits.hit_rate,
        hit_rate_complete=hits.complete,
    )


def _peer_estimate(sources: SourceMonitor, node: int) -> PeerEstimateRow | None:
    """Return the performance estimate for the peer's fastest measured storage tier, or None if no tier has been
    measured.
    """
    known = [Source(node, tier) for tier in Tier if tier is not Tier.GONE]
    source = next((source for source in known if not math.isinf(sources.peers.age_s(source))), None)
    if source is None:
        return None
    expected = sources.peers.estimate(source)
    return PeerEstimateRow(
        expected.bytes_per_s, expected.first_byte_s * 1e3, expected.failing, answers=sources.peers.usable(node)
    )


def _prefixes(plane: DataPlane, prefixes: PrefixCounter) -> list[PrefixRow]:
    layouts = {layout.namespace: layout for layout in plane.store.layouts()}
    return [
        PrefixRow(
            model=layout.model,
            namespace=f"{prefix.namespace:016x}",
            hash=prefix.key.hex(),
            blocks=prefix.blocks,
            tokens=prefix.blocks * layout.block_tokens,
            asked=prefix.asked,
            holders=len(plane.index.presence(index_keys(prefix.namespace, [prefix.key]))),
        )
        for prefix in prefixes.hottest(PREFIXES)
        if (layout := layouts.get(prefix.namespace)) is not None
    ]
