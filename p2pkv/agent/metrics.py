"""Prometheus metrics, read from the parts when they are scraped: nothing is counted twice, nothing on a hot path."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol

from prometheus_client.core import InfoMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

import p2pkv
from p2pkv import _native
from p2pkv.agent import metrics_blocks
from p2pkv.agent.corruption import CorruptionReports
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.identity import Identity
from p2pkv.agent.ipc import EngineServer
from p2pkv.agent.metric_families import counter, gauge, unknown
from p2pkv.agent.pull_record import PullRecord
from p2pkv.agent.service import CacheService
from p2pkv.agent.sources import Sources
from p2pkv.agent.transports import Transports
from p2pkv.agent.warm import Ahead
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.joining import Why
from p2pkv.gossip.views import State
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.store.memory import available_memory

if TYPE_CHECKING:
    from p2pkv.agent.kv_events.thread import KvEvents


class Measured(Protocol):
    """The parts that count."""

    identity: Identity
    started_at: float
    ready: bool
    arena: Arena
    store: DramStore
    index: PrefixIndex
    network: PeerNetwork
    transports: Transports
    sources: Sources
    pull_record: PullRecord
    service: CacheService
    corruption: CorruptionReports
    ahead: Ahead
    engines: EngineServer
    events: KvEvents | None
    hbm: HbmTier


class AgentCollector(Collector):
    """All metrics of one agent."""

    def __init__(self, agent: Measured) -> None:
        self._agent = agent

    def collect(self) -> Iterator[Metric]:
        """Yield every family with its current values."""
        agent = self._agent
        yield from _node(agent)
        yield from metrics_blocks.cache(agent.service)
        yield from metrics_blocks.arena(agent.store)
        yield from metrics_blocks.tenants(agent.store, agent.service.blocks.disk)
        yield from metrics_blocks.hbm(agent.hbm)
        yield from metrics_blocks.disk(agent.service.blocks.disk)
        yield from metrics_blocks.shared(agent.service.blocks.shared)
        yield from metrics_blocks.pulls(agent.service, agent.pull_record, agent.sources, agent.corruption)
        yield from metrics_blocks.ahead(agent.ahead)
        yield from metrics_blocks.served(agent.transports)
        yield from _fallback(agent.transports)
        yield from _events(agent.events)
        yield from _cell(agent.network, agent.index)
        yield from _gone()


def render(agent: Measured) -> bytes:
    """The text exposition of one agent's metrics."""
    return generate_latest(AgentCollector(agent))


def _node(agent: Measured) -> Iterator[Metric]:
    about = {
        "version": p2pkv.__version__,
        "node": str(agent.identity.node),
        "epoch": str(agent.identity.epoch),
        "pages": agent.arena.backing.pages.value,
        "checksum": _native.HASH_IMPLEMENTATION,
        "transports": agent.transports.describe(),
    }
    yield InfoMetricFamily("p2pkv_agent", "Who this agent is.", value=about)
    yield gauge("p2pkv_ready", "1 while the agent takes requests.", int(agent.ready))
    yield gauge("p2pkv_uptime_seconds", "Since the start.", time.monotonic() - agent.started_at)
    memory = available_memory()
    text = "What this process could still allocate: of the host's memory, or of its cgroup's limit where that is less."
    yield gauge("p2pkv_memory_available_bytes", text, memory.bytes)
    yield gauge("p2pkv_memory_total_bytes", "What that would be if nobody used any.", memory.total_bytes)
    engines = agent.engines
    yield gauge("p2pkv_engines", "Connected engine clients.", len(engines.connections))
    yield gauge("p2pkv_engine_requests_in_flight", "Requests of engines being worked on.", engines.in_flight)
    yield counter("p2pkv_engines_refused", "Engine connections over the bound.", engines.refused)
    yield counter("p2pkv_engine_protocol_errors", "Malformed frames of engines.", engines.protocol_errors)


def _cell(network: PeerNetwork, index: PrefixIndex) -> Iterator[Metric]:
    known = network.peers()
    states = Counter(peer.state for peer in known)
    peers = {state.value: states[state] for state in State}  # those of which there is none, too: an alert needs the 0
    yield gauge("p2pkv_peers", "Known peers, by state.", peers, by="state")
    why = dict.fromkeys((why.code for why in Why), 0)
    for seed in network.unmet_seeds():
        if seed.why is not None:
            why[seed.why.code] += 1
    yield gauge("p2pkv_seeds_refused", "Seeds that do not let this node in, by reason.", why, by="reason")
    others = sum(bool(peer.conflicts) for peer in known)
    yield gauge("p2pkv_peers_with_other_layouts", "Peers that keep the same cache with another layout.", others)
    held = index.stats()
    yield gauge("p2pkv_index_entries", "(node, block) entries in the index.", held.entries)
    yield gauge("p2pkv_index_keys", "Blocks in the index.", held.keys)
    stats = network.stats()
    yield gauge("p2pkv_cell_connections", "Connections between agents.", stats.get("connections", 0))
    yield gauge("p2pkv_cell_queued_bytes", "Bytes that wait to be sent to agents.", stats.get("queued_bytes", 0))
    # Of no declared type, because sizes of this moment are among them, the two above for instance.
    name, text = "p2pkv_cell_events_total", "What happened on the connections between agents."
    yield unknown(name, text, dict(sorted(stats.items())), by="event")


def _fallback(transports: Transports) -> Iterator[Metric]:
    failures = 0 if transports.nixl is None else transports.nixl.process.start_failures
    yield counter("p2pkv_nixl_start_failures", "Times the NIXL process failed to start.", failures)
    text = "1 while pulls use TCP although the host has RDMA and the settings allow it."
    yield gauge("p2pkv_rdma_unused", text, int(transports.rdma_unused))


def _events(events: KvEvents | None) -> Iterator[Metric]:
    publisher = None if events is None else events.publisher
    yield counter("p2pkv_events_published", "Messages with KV events.", 0 if publisher is None else publisher.published)
    text = "Blocks of which listeners to KV events were told that they are here."
    yield gauge("p2pkv_events_blocks", text, 0 if events is None else len(events.told))
    text = "Blocks of which they were not told, because too many changed at once."
    yield counter("p2pkv_events_missed_blocks", text, 0 if events is None else events.missed)
    engines = [] if events is None else events.engines.all
    connected = sum(engine.subscription.connected for engine in engines)
    text = "Engines whose KV events this agent listens to, by whether there is a connection."
    yield gauge("p2pkv_events_engines", text, {"yes": connected, "no": len(engines) - connected}, by="connected")
    text = "Times that messages of an engine were missed."
    yield counter("p2pkv_events_gaps", text, sum(engine.subscription.stream.gaps for engine in engines))
    text = "Messages of engines that were no KV events. All that was known of the engine was forgotten."
    yield counter("p2pkv_events_malformed", text, sum(engine.malformed for engine in engines))
    text = "Blocks that every engine of its model has in HBM here."
    yield gauge("p2pkv_hbm_blocks", text, 0 if events is None else len(events.engines))


def _gone() -> Iterator[Metric]:
    """Metrics of mechanisms that are gone."""
    text = "Always 0: kept for dashboards and alerts of earlier releases."
    for name in ("p2pkv_remembered_nodes", "p2pkv_index_dump_bytes"):
        yield gauge(name, text, 0)
    for name in (
        "p2pkv_index_dumps",
        "p2pkv_index_dump_failures",
        "p2pkv_neighbour_blocks",
        "p2pkv_short_way_handed_over",
        "p2pkv_served_pins",
    ):
        yield counter(name, text, 0)
    yield counter("p2pkv_short_way_blocks", text, {"local": 0, "peer": 0, "miss": 0}, by="source")
