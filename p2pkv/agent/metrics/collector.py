"""Collects the agent's Prometheus metrics from its components at scrape time, so the hot paths do no extra work."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import InfoMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

import p2pkv
from p2pkv import _native
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.deletions.replica import Deletions
from p2pkv.agent.diagnostics.bundle import Diagnostics
from p2pkv.agent.diagnostics.hidden_peers import HiddenPeers
from p2pkv.agent.diagnostics.layouts import LayoutFindings
from p2pkv.agent.kept.runs import Cause
from p2pkv.agent.kv_events.service import KvEvents
from p2pkv.agent.metrics import blocks, hit_rate
from p2pkv.agent.peers.transports import Transports
from p2pkv.agent.retention.guard import Place
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.tiers.catalog import BlockCatalog
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.joining import JoinFailure
from p2pkv.gossip.views import PeerState
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.memory import available_memory
from p2pkv.tracing.tracer import SPANS_HELP
from p2pkv.web.prometheus import counter, gauge, unknown
from p2pkv.wire.deletions import Stream
from p2pkv.wire.peer import PoolUsage


class AgentCollector(Collector):
    """A Prometheus collector for all metrics of one agent."""

    def __init__(self, plane: DataPlane, diagnostics: Diagnostics) -> None:
        self._plane = plane
        self._diagnostics = diagnostics

    def collect(self) -> Iterator[Metric]:
        """Yield every Prometheus metric family with its current values."""
        plane = self._plane
        yield from _node(plane, self._diagnostics.layouts)
        yield from blocks.cache(plane.service)
        yield from hit_rate.causes(plane.misses.totals())
        yield from hit_rate.capacity_curve(plane.curve.latest(), plane.curve.dropped_lookups)
        yield from blocks.arena(plane.store)
        yield from blocks.numa(plane.tiers.prefaulter)
        yield from _kept(plane)
        yield from _deletions(plane.deletions)
        yield from blocks.tenants(plane.tiers.blocks)
        yield from blocks.hbm(plane.hbm)
        yield from blocks.disk(plane.tiers.lower.disk)
        yield from blocks.shared(plane.tiers.lower.shared)
        yield from blocks.pulls(
            plane.service, plane.transfers.pull_stats, plane.transfers.sources, plane.transfers.corruption
        )
        yield from _pool(plane, self._diagnostics.pool.now())
        yield from _retention(plane.retention)
        yield from blocks.prefetch(plane.prefetcher)
        yield from blocks.served(plane.transfers.transports)
        yield from _fallback(plane.transfers.transports)
        yield from _events(plane.events)
        yield from _catalog(plane.tiers.announcer.catalog)
        yield from _cell(plane.network, plane.index, self._diagnostics.hidden_peers)


def render(plane: DataPlane, diagnostics: Diagnostics) -> bytes:
    """Return the agent's metrics in the Prometheus text format."""
    return generate_latest(AgentCollector(plane, diagnostics))


def _node(plane: DataPlane, layouts: LayoutFindings) -> Iterator[Metric]:
    about = {
        "version": p2pkv.__version__,
        "node": str(plane.identity.node),
        "node_name": plane.network.card.name,
        "epoch": str(plane.identity.epoch),
        "pages": plane.tiers.arena.backing.pages.value,
        "checksum": _native.HASH_IMPLEMENTATION,
        "transports": plane.transfers.transports.describe(),
    }
    yield InfoMetricFamily("p2pkv_agent", "Version and identity of the agent.", value=about)
    yield gauge("p2pkv_ready", "1 if the agent is ready to serve requests.", int(plane.state.ready))
    yield gauge("p2pkv_draining", "1 while the agent drains or stops.", int(plane.state.label == "draining"))
    yield gauge("p2pkv_uptime_seconds", "Time since the agent started.", time.monotonic() - plane.started_at)
    memory = available_memory()
    text = "Memory that the agent could still allocate, on the host or within its cgroup limit."
    yield gauge("p2pkv_memory_available_bytes", text, memory.bytes)
    yield gauge("p2pkv_memory_total_bytes", "Total memory of the host, or the cgroup limit.", memory.total_bytes)
    engines = plane.engines
    yield gauge("p2pkv_engines", "Connected engines, each with all its ranks.", len(engines.names()))
    yield gauge("p2pkv_engine_connections", "Connections of engines and tools.", len(engines.connections))
    yield gauge("p2pkv_engine_requests_in_flight", "Engine requests in flight.", engines.in_flight)
    yield counter("p2pkv_engines_refused", "Engine connections rejected at the limit.", engines.refused)
    text = "Failed attempts of engines to open a cache. Such an engine shares no blocks."
    yield counter("p2pkv_engine_caches_refused", text, engines.context.open_errors.count)
    text = "Engines that serve without sharing, because a check of their connector failed."
    yield gauge("p2pkv_engines_not_sharing", text, len(engines.failed_checks()))
    text = "Pairs of layouts of one model in the cell that cannot share blocks, although their GPUs are alike."
    yield gauge("p2pkv_layout_mismatches", text, sum(not mismatch.gpus_differ for mismatch in layouts.mismatches))
    text = "Peers whose engines cannot share a model's blocks with this node's."
    yield gauge("p2pkv_peers_with_other_layouts", text, len(layouts.by_peer))
    yield counter("p2pkv_engine_protocol_errors", "Malformed frames from engines.", engines.protocol_errors)
    yield counter("p2pkv_trace_spans", SPANS_HELP, plane.service.spans.tracer.health.spans, by="state")


def _deletions(deletions: Deletions) -> Iterator[Metric]:
    yield gauge("p2pkv_deletion_log_bytes", "Memory that the deletion log uses.", deletions.log.size_bytes)
    text = "Times that `blocks` or `leases` were emptied, because they had missed more than the deletion log holds."
    gaps = {stream.name.lower(): deletions.removals.gaps[stream] for stream in Stream}
    yield counter("p2pkv_deletion_log_gaps", text, gaps, by="emptied")
    text = "The `blocks` and `leases` that this node removed when it caught up with the deletion log."
    removed = {stream.name.lower(): deletions.removals.totals[stream] for stream in Stream}
    yield counter("p2pkv_deletion_log_removed", text, removed, by="kind")
    text = "Files of the deletion log that cannot be written."
    yield gauge("p2pkv_deletion_log_unsaved_files", text, len(deletions.problems()))
    text = "1 while restored blocks are served, although no peer has supplied the deletion log."
    yield gauge("p2pkv_deletion_log_unconfirmed", text, int(deletions.unconfirmed))


def _kept(plane: DataPlane) -> Iterator[Metric]:
    adoption, verifier = plane.tiers.adoption, plane.tiers.verifier
    if adoption is None or verifier is None:
        return
    text = "1 while the keeper has the memory. Absent without `store.keeper`."
    yield gauge("p2pkv_memory_kept", text, int(adoption.memory.kept))
    causes = {cause.value: int(adoption.cold is not None and adoption.cold.cause is cause) for cause in Cause}
    yield gauge("p2pkv_memory_cold_start", "1 if this agent started with empty memory, by cause.", causes, by="cause")
    yield gauge(
        "p2pkv_memory_adopted_blocks", "Blocks that this agent adopted at its start.", adoption.table.adopted_blocks
    )
    yield gauge(
        "p2pkv_memory_unverified_blocks", "Adopted blocks whose checksum is not yet verified.", verifier.pending
    )
    yield counter(
        "p2pkv_memory_corrupt_blocks", "Adopted blocks that were dropped for a wrong checksum.", verifier.corrupt
    )
    text = "Slots in quarantine, because a process from before the restart may still access them."
    yield gauge("p2pkv_memory_fenced_slots", text, adoption.table.fenced_slots)


def _cell(network: PeerNetwork, index: PrefixIndex, hidden_peers: HiddenPeers) -> Iterator[Metric]:
    known = network.peers()
    states = Counter(peer.state for peer in known)
    peers = {state.value: states[state] for state in PeerState}  # include empty states: alerts need the zero
    yield gauge("p2pkv_peers", "Known peers, by state.", peers, by="state")
    yield gauge("p2pkv_peers_hidden", "Unreachable peers, except those that are joining.", len(hidden_peers.now()))
    why = dict.fromkeys((why.code for why in JoinFailure), 0)
    for seed in network.unmet_seeds():
        if seed.why is not None:
            why[seed.why.code] += 1
    yield gauge("p2pkv_seeds_refused", "Seeds that this node failed to join, by reason.", why, by="reason")
    held = index.stats()
    yield gauge("p2pkv_index_entries", "(node, block) entries in the index.", held.entries)
    yield gauge("p2pkv_index_keys", "Blocks in the index.", held.keys)
    yield gauge("p2pkv_index_bytes", "Memory that the index uses.", held.memory_bytes)
    yield gauge("p2pkv_index_budget_bytes", "Memory budget of the index.", index.budget_bytes)
    text = "This node announces one in this many of its blocks; 1 if it announces all."
    yield gauge("p2pkv_index_stride", text, network.card.index_stride)
    yield gauge("p2pkv_index_sampling_peers", "Peers that announce only a sample of their blocks.", index.sampled_nodes)
    stats = network.stats()
    yield gauge("p2pkv_cell_connections", "Connections between agents.", stats.get("connections", 0))
    yield gauge("p2pkv_cell_queued_bytes", "Bytes queued for other agents.", stats.get("queued_bytes", 0))
    # Untyped, because it mixes counters with gauges such as the two above.
    name, text = "p2pkv_cell_events_total", "Gossip and connection statistics, by event."
    yield unknown(name, text, dict(sorted(stats.items())), by="event")


def _pool(plane: DataPlane, usage: PoolUsage) -> Iterator[Metric]:
    stats = plane.pool.stats
    text = "Bytes of blocks in the arena. Divide its sum by that of the distinct bytes to get the duplication."
    yield gauge("p2pkv_pool_stored_bytes", text, usage.stored_bytes)
    text = "This node's part of the cell's distinct bytes: a block in N arenas counts 1/N. Estimated from a sample."
    yield gauge("p2pkv_pool_distinct_bytes", text, usage.distinct_bytes)
    text = "Arena memory with retired blocks, or copies of those that peers or GPU pages keep. It is reused first."
    yield gauge("p2pkv_pool_borrowed_bytes", text, plane.store.core.unneeded_bytes())
    yield counter(
        "p2pkv_pool_borrowed_prompts", "Lookups of prompts that a peer agreed to keep.", stats.borrowed_prompts
    )
    text = "Prompts that this node took over from peers, because it saves late and an engine loaded them."
    yield counter("p2pkv_pool_claimed_prompts", text, stats.claimed_prompts)
    text = "Bytes handed to peers: new blocks of borrowed prompts, and prompts forwarded before their eviction."
    moved = {"returned": stats.returned_bytes, "forwarded": stats.forwarded_bytes}
    yield counter("p2pkv_pool_moved_bytes", text, moved, by="reason")
    text = "Estimated bytes that stayed on this node or were evicted because `pool.bandwidth` was used up."
    yield counter("p2pkv_pool_throttled_bytes", text, stats.throttled_bytes)
    text = "Requests to keep or take over blocks that a peer refused or did not answer."
    yield counter("p2pkv_pool_failed_requests", text, stats.failed_requests)


def _retention(retention: Retention) -> Iterator[Metric]:
    guard = retention.guard
    text = "Size of the blocks in this node's leases: protected in `memory` or on `disk`, `awaited` or `unprotected`."
    yield gauge(
        "p2pkv_retention_bytes", text, {each.name.lower(): guard.used_bytes(each) for each in Place}, by="place"
    )
    yield gauge(
        "p2pkv_retention_capacity_bytes",
        "The limit on the size of the blocks in this node's leases.",
        guard.capacity_bytes,
    )
    yield gauge("p2pkv_retention_leases", "Retention leases that this node holds.", len(retention.table))
    yield counter(
        "p2pkv_retention_refused", "This node's requests for a lease that no node accepted.", retention.refused
    )
    yield counter("p2pkv_retention_lost_blocks", "Retained blocks that were deleted or lost.", guard.lost_blocks)
    text = "Blocks in leases that this node could not fetch, and that no engine stored, within a minute."
    yield counter("p2pkv_retention_missed_blocks", text, guard.missed_blocks)


def _fallback(transports: Transports) -> Iterator[Metric]:
    failures = 0 if transports.nixl is None else transports.nixl.process.start_failures
    yield counter("p2pkv_nixl_start_failures", "Times the NIXL process failed to start.", failures)
    text = "1 while pulls use TCP although the host has RDMA and the settings allow it."
    yield gauge("p2pkv_rdma_unused", text, int(transports.rdma_unused))
    text = "Times that pulls from a peer moved to TCP because RDMA to it failed or stalled."
    yield counter("p2pkv_rdma_fallbacks", text, transports.fallback.total)
    text = "Peers whose pulls use TCP because RDMA cannot reach them."
    yield gauge("p2pkv_rdma_unreachable_peers", text, len(transports.fallback.causes))


def _events(events: KvEvents | None) -> Iterator[Metric]:
    publisher = None if events is None else events.publisher
    yield counter(
        "p2pkv_events_published", "KV event messages published.", 0 if publisher is None else publisher.published
    )
    text = "Blocks that published KV events have announced as stored on this node."
    yield gauge("p2pkv_events_blocks", text, 0 if events is None else len(events.published_state))
    text = "Block changes not published as KV events because too many occurred at once."
    yield counter("p2pkv_events_missed_blocks", text, 0 if events is None else events.missed)
    engines = [] if events is None else events.engines.all
    connected = sum(engine.subscription.connected for engine in engines)
    text = "Engines whose KV events this agent subscribes to, by connection state."
    yield gauge("p2pkv_events_engines", text, {"yes": connected, "no": len(engines) - connected}, by="connected")
    text = "Sequence gaps in engines' KV event streams."
    yield counter("p2pkv_events_gaps", text, sum(engine.subscription.stream.gaps for engine in engines))
    text = "Malformed KV event messages from engines. Each clears that engine's indexed blocks."
    yield counter("p2pkv_events_malformed", text, sum(engine.malformed for engine in engines))
    text = "Blocks that are in the HBM of every local engine of their model, according to KV events."
    yield gauge("p2pkv_hbm_blocks", text, 0 if events is None else len(events.engines))


def _catalog(catalog: BlockCatalog) -> Iterator[Metric]:
    yield gauge("p2pkv_events_catalog_blocks", "Blocks whose tokens are kept for the engines' KV events.", len(catalog))
    text = "Blocks omitted from the engines' KV events because their tokens were dropped."
    yield counter("p2pkv_events_omitted_blocks", text, catalog.dropped_blocks)
    yield counter("p2pkv_events_resyncs", "Snapshots for engines whose KV events fell behind.", catalog.resyncs)
