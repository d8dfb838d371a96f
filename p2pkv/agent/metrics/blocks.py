"""Prometheus metrics of the data path: engine requests, storage tiers, and transfers between peers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from prometheus_client.core import Metric

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.diagnostics.history import block_outcomes
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.metrics.hit_rate import savings
from p2pkv.agent.peers.corruption import CorruptionReports
from p2pkv.agent.peers.probes import SourceMonitor
from p2pkv.agent.peers.pull_stats import PullStats
from p2pkv.agent.peers.transports import Transports
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.agent.tiers.prefault import Prefaulter
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.store.disk import DiskStats
from p2pkv.store.dram import DramStore
from p2pkv.store.quotas import used_by_tenant
from p2pkv.store.shared.blocks import SharedStats
from p2pkv.types import DEFAULT_TENANT, Status
from p2pkv.web.prometheus import counter, gauge, histogram

FAILURE_REASONS: Final = {
    Status.MISS: "gone",
    Status.REJECTED: "checksum",
    Status.TIMEOUT: "timeout",
    Status.UNREACHABLE: "unreachable",
    Status.BUSY: "busy",
    Status.LOST: "connection_lost",
}
"""The ``reason`` label for each failed pull status. Any other status is labeled "other"."""


def cache(service: CacheService) -> Iterator[Metric]:
    """Yield the Prometheus metrics for engines' lookup, read and store requests."""
    stats = service.stats.totals()
    text = "Blocks requested by engines, by source. recompute: a peer has them, but recomputing is faster."
    yield counter("p2pkv_get_blocks", text, msgspec.structs.asdict(block_outcomes(stats)), by="source")
    served_bytes = {"local": stats.bytes_local + stats.bytes_disk, "peer": stats.bytes_peer}
    yield counter("p2pkv_get_bytes", "Bytes served to engines, by source.", served_bytes, by="source")
    lookups = {"found": stats.lookups_found, "missing": stats.lookups_missing}
    yield counter(
        "p2pkv_lookup_blocks", "Blocks looked up by engines, by whether the cell has them.", lookups, by="result"
    )
    not_served = stats.misses + stats.recomputed
    by_result = {
        ("dram", "hit"): stats.hits_local,
        ("dram", "miss"): stats.hits_disk + stats.hits_peer + not_served,
        ("ssd", "hit"): stats.hits_disk,
        ("ssd", "miss"): stats.hits_peer + not_served,
        ("peer", "hit"): stats.hits_peer,
        ("peer", "miss"): not_served,
    }
    text = "Hits and misses per tier, in blocks. Each tier sees only the misses of the previous one."
    yield counter("p2pkv_tier_blocks", text, by_result, by=("tier", "result"))
    by_tier = {"dram": stats.bytes_local, "ssd": stats.bytes_disk, "peer": stats.bytes_peer}
    yield counter("p2pkv_tier_bytes", "Bytes served to engines, by tier.", by_tier, by="tier")
    stored = {"stored": stats.stored, "known": stats.stored_again, "failed": stats.store_failed}
    yield counter("p2pkv_put_blocks", "Blocks stored by engines, by result.", stored, by="result")
    yield counter("p2pkv_put_bytes", "Bytes stored by engines.", stats.bytes_stored)
    text = "Stored blocks that were not published because the engine disconnected or the copy was late."
    yield counter("p2pkv_put_discarded_blocks", text, stats.stores_discarded)
    yield from _saved(service)


def _saved(service: CacheService) -> Iterator[Metric]:
    yield from savings(service.saved_prefill())
    saved = service.stats.savings
    yield counter("p2pkv_lookup_tokens", "Prompt tokens that vLLM engines looked up.", saved.lookup_tokens)
    text = "Tokens that engines loaded, including repeated and unused loads."
    yield counter("p2pkv_saved_prefill_tokens", text, saved.tokens)
    text = "Estimated prefill time of all loaded tokens. Absent until an engine reports its prefill rate."
    seconds: dict[tuple[()], float] = {} if saved.seconds is None else {(): saved.seconds}
    yield counter("p2pkv_saved_gpu_seconds_estimated", text, seconds)


def numa(prefaulter: Prefaulter) -> Iterator[Metric]:
    """Yield the metrics of the arena's NUMA placement."""
    text = "Prefaulted arena bytes by NUMA node, sampled at startup. Absent unless the arena is interleaved."
    placed = {str(node): count for node, count in prefaulter.numa_bytes.items()}
    yield gauge("p2pkv_arena_numa_bytes", text, placed, by="numa_node")
    text = "1 if the arena should be interleaved across NUMA nodes, but is not."
    yield gauge("p2pkv_arena_numa_uneven", text, int(bool(prefaulter.numa_problem)))


def arena(store: DramStore) -> Iterator[Metric]:
    """Yield the metrics of the arena."""
    stats = store.stats()
    yield gauge("p2pkv_arena_bytes", "Size of the arena.", stats.capacity_bytes)
    used = {
        "live": stats.live_bytes,
        "pinned": stats.pinned_bytes,
        "quarantined": stats.quarantined_bytes,
        "free": stats.free_bytes,
    }
    yield gauge("p2pkv_arena_used_bytes", "Arena bytes by use. Pinned bytes also count as live.", used, by="use")
    yield gauge("p2pkv_blocks", "Blocks in the arena.", stats.blocks_live)
    yield gauge("p2pkv_leases", "Active leases.", stats.leases)
    text = "Leases that expired before they were released."
    yield counter("p2pkv_leases_expired", text, stats.leases_expired_total)
    yield counter("p2pkv_evictions", "Blocks evicted, except those of retired weights.", stats.evictions_total)
    yield counter(
        "p2pkv_no_space", "Slot allocations that failed because the arena had no space.", stats.no_space_total
    )
    text = "Slots quarantined because an aborted transfer might still write to them."
    yield counter("p2pkv_quarantines", text, stats.quarantines_total)


def tenants(local: LocalBlocks) -> Iterator[Metric]:
    """Yield each tenant's usage of this node's memory and disks. A tenant that has left has no series."""
    present = local.layouts.present_tenants(local.lower.count_on_disk)
    disk = local.lower.disk
    tiers = {"dram": used_by_tenant(local.store), "ssd": used_by_tenant(disk.store) if disk else {}}
    used = {
        (tenant or DEFAULT_TENANT, tier): size
        for tier, sizes in tiers.items()
        for tenant, size in sizes.items()
        if size or tenant in present
    }
    yield gauge("p2pkv_tenant_bytes", "Bytes of cached blocks, by tenant and tier.", used, by=("tenant", "tier"))


def hbm(tier: HbmTier) -> Iterator[Metric]:
    """Yield the metrics of the GPU KV-cache pages that engines share with the agent. The values are zero if no engine
    shares its pages.
    """
    yield gauge("p2pkv_hbm_bytes", "Size of the KV pages that engines share.", tier.capacity_bytes)
    yield gauge("p2pkv_hbm_used_bytes", "Bytes of shared KV pages that hold a complete block.", tier.live_bytes)
    direct = sum(bool(worker.pages.nixl) for worker in tier.pools.workers.values())
    workers = {"direct": direct, "staged": len(tier.pools.workers) - direct}
    yield gauge("p2pkv_hbm_workers", "Engine workers, by how peers read their pages.", workers, by="way")
    yield gauge("p2pkv_hbm_leases", "In-flight reads of shared KV pages by peers.", len(tier.leases))
    text = "Direct reads rejected because too many were in flight. They were staged through the arena."
    yield counter("p2pkv_hbm_leases_refused", text, tier.leases.refused)
    text = "Direct reads by this node's workers that failed, or were skipped after a failure."
    yield counter("p2pkv_hbm_direct_read_failures", text, tier.reads.failed)
    text = "Pages read by peers' workers. overwritten: the page was reused, so the read was discarded."
    yield counter("p2pkv_hbm_served_pages", text, tier.leases.pages, by="result")
    yield counter(
        "p2pkv_hbm_saved_pages", "Pages copied into the arena, by result.", tier.transport.blocks, by="result"
    )
    backlog = sum(queue.backlog for queue in tier.save_queues.values())
    yield gauge("p2pkv_hbm_save_backlog_blocks", "Blocks waiting to be saved from HBM to the arena.", backlog)
    text = "Blocks that were not saved from HBM to the arena, by cause."
    yield counter("p2pkv_hbm_dropped_saves", text, tier.dropped_saves.blocks, by="reason")
    text = "1 while evicted prompts are asked for again, so that GPU pages are saved late and add to the arena."
    yield gauge("p2pkv_memory_short", text, int(tier.late.is_memory_short))


def disk(tier: DiskTier | None) -> Iterator[Metric]:
    """Yield the metrics of the disk tier; all zero if it is disabled."""
    stats = None if tier is None else tier.store.stats()
    counters = DiskStats() if tier is None else tier.store.counters
    waiting, missed = (0, 0) if tier is None else (tier.demotion.waiting, tier.demotion.missed_blocks)
    yield gauge("p2pkv_disk_bytes", "Size of the disk tier.", 0 if tier is None else tier.store.capacity_bytes)
    yield gauge("p2pkv_disk_used_bytes", "Bytes of blocks on disk.", 0 if stats is None else stats.live_bytes)
    yield gauge("p2pkv_disk_blocks", "Blocks on the disk.", 0 if stats is None else stats.blocks_live)
    yield counter("p2pkv_disk_written_blocks", "Blocks written to the disk.", counters.written_blocks)
    yield counter("p2pkv_disk_written_bytes", "Bytes written to the disk.", counters.written_bytes)
    yield counter("p2pkv_disk_read_blocks", "Blocks read from the disk.", counters.read_blocks)
    yield counter("p2pkv_disk_read_bytes", "Bytes read from the disk.", counters.read_bytes)
    yield counter(
        "p2pkv_disk_bad_blocks",
        "Disk blocks that were corrupt or lost at startup. No engine received them.",
        counters.bad_blocks,
    )
    yield counter("p2pkv_disk_errors", "Failed disk reads and writes.", 0 if tier is None else tier.store.errors)
    states = {} if tier is None else tier.states()
    faulty = sum(state != "ok" for state in states.values())
    yield gauge("p2pkv_disk_faulty_devices", "Disks that are not read or not written because of a fault.", faulty)
    yield gauge("p2pkv_disk_waiting_blocks", "Blocks queued for or being written to disk.", waiting)
    text = "Blocks selected for the disk that were evicted from memory before they were written."
    yield counter("p2pkv_disk_missed_blocks", text, missed)


def shared(tier: SharedTier | None) -> Iterator[Metric]:
    """Yield the metrics of shared storage; all zero if it is disabled."""
    counters = SharedStats() if tier is None else tier.store.counters
    waiting, missed = (0, 0) if tier is None else (tier.demotion.waiting, tier.demotion.missed_blocks)
    keeps = tier is not None and tier.is_leader
    yield gauge("p2pkv_shared_keeper", "1 if this node is the shared-storage leader.", int(keeps))
    text = "Bytes in shared storage at the leader's latest listing; 0 on other nodes."
    yield gauge("p2pkv_shared_used_bytes", text, counters.bytes if keeps else 0)
    text = "Blocks in shared storage at the leader's latest listing; 0 on other nodes."
    yield gauge("p2pkv_shared_blocks", text, counters.blocks if keeps else 0)
    yield counter("p2pkv_shared_written_blocks", "Blocks written to shared storage.", counters.written_blocks)
    yield counter("p2pkv_shared_written_bytes", "Bytes written to shared storage.", counters.written_bytes)
    yield counter("p2pkv_shared_read_blocks", "Blocks read from shared storage.", counters.read_blocks)
    yield counter("p2pkv_shared_read_bytes", "Bytes read from shared storage.", counters.read_bytes)
    yield counter(
        "p2pkv_shared_evicted_blocks", "Blocks that this node evicted as storage leader.", counters.evicted_blocks
    )
    yield counter(
        "p2pkv_shared_bad_blocks",
        "Corrupt blocks found in shared storage. No engine received them.",
        counters.bad_blocks,
    )
    text = "Requests to shared storage that were sent again because they were slow, or failed beside many others."
    yield counter("p2pkv_shared_repeated_requests", text, counters.repeated_requests)
    text = "Blocks in use whose renewal in an object store was given up."
    yield counter("p2pkv_shared_unrenewed_blocks", text, 0 if tier is None else tier.store.unrenewed_blocks)
    text = "Requests to shared storage that failed or timed out."
    errors = 0 if tier is None else tier.store.backoff.errors
    if tier is not None and tier.read_only:  # the storage may refuse such a node's housekeeping
        errors = tier.store.backoff.health.read_errors
    yield counter("p2pkv_shared_errors", text, errors)
    failed = {} if tier is None else tier.store.backoff.errors_by_operation
    text = "Listings and deletions that failed in shared storage, so that objects may outlive their limits."
    yield counter("p2pkv_shared_eviction_errors", text, failed.get("list", 0) + failed.get("delete from", 0))
    yield gauge("p2pkv_shared_waiting_blocks", "Blocks queued for or being written to shared storage.", waiting)
    text = "Blocks selected for shared storage that were evicted from memory before they were written."
    yield counter("p2pkv_shared_missed_blocks", text, missed)


def pulls(
    service: CacheService, record: PullStats, sources: SourceMonitor, corruption: CorruptionReports
) -> Iterator[Metric]:
    """Yield the metrics of this node's pulls from peers."""
    fetcher, cost_model = service.fetcher, service.cost_model
    stats = fetcher.stats
    yield counter("p2pkv_pulled_blocks", "Blocks pulled from peers and verified.", stats.blocks_pulled)
    yield counter("p2pkv_pulled_bytes", "Bytes pulled from peers and verified.", stats.bytes_pulled)
    text = "Blocks whose bytes failed their checksum and were discarded."
    yield counter("p2pkv_rejected_blocks", text, stats.blocks_rejected)
    text = "Blocks that a holder no longer had."
    yield counter("p2pkv_pull_missing_blocks", text, stats.blocks_missed_at_holder)
    text = "Blocks that a pull failed to deliver, for any reason."
    yield counter("p2pkv_pull_failed_blocks", text, stats.blocks_failed)
    outcomes = {"complete": stats.pulls - stats.pulls_failed, "incomplete": stats.pulls_failed}
    yield counter("p2pkv_pulls", "Pulls, by result.", outcomes, by="result")
    yield counter("p2pkv_pulls_joined", "Blocks that joined another request's in-flight pull.", stats.flights_joined)
    text = "Pulls cancelled because another source was faster."
    yield counter("p2pkv_pulls_taken_over", text, stats.pulls_taken_over)
    text = "Blocks whose fetch was aborted because the engine could recompute them sooner."
    yield counter("p2pkv_overtaken_blocks", text, stats.blocks_overtaken)
    yield counter(
        "p2pkv_refused_blocks",
        "Remote blocks not fetched because recomputing was faster.",
        cost_model.recomputed_blocks,
    )
    yield from _pull_record(record, corruption, service)
    admission = fetcher.admission
    yield gauge("p2pkv_pulls_admitted_bytes", "Bytes of admitted pulls in flight.", admission.used_bytes)
    yield gauge("p2pkv_pulls_waiting", "Fetch requests waiting for admission.", admission.waiting)
    yield gauge("p2pkv_pulls_in_flight_blocks", "Blocks being pulled.", fetcher.in_flight)
    yield gauge("p2pkv_peers_not_asked", "Peers whose circuit breaker is open.", sources.open_breakers)
    yield gauge(
        "p2pkv_distrusted_blocks", "Blocks excluded at a holder that sent a corrupt copy.", len(corruption.exclusions)
    )
    yield counter(
        "p2pkv_bad_blocks", "Local blocks found corrupt after a peer requested them.", corruption.confirmed_corrupt
    )


def _pull_record(record: PullStats, corruption: CorruptionReports, service: CacheService) -> Iterator[Metric]:
    place = ("transport", "place")
    text = "Latency of one pull from one peer. place: the closest scope that both share (host, rack or cell)."
    yield histogram("p2pkv_pull_seconds", text, list(record.times.items()), by=place)
    text = "Blocks received from peers, by the tier that held them on the peer."
    yield counter("p2pkv_peer_blocks", text, dict(record.blocks), by=("tier", *place))
    yield counter("p2pkv_peer_bytes", "Wire bytes received from peers.", dict(record.bytes), by=("tier", *place))
    reasons = dict.fromkeys([*FAILURE_REASONS.values(), "other"], 0)
    for status, blocks in record.failed.items():
        reasons[FAILURE_REASONS.get(status, "other")] += blocks
    text = "Blocks that a peer failed to deliver, by reason. Another source may have delivered them."
    yield counter("p2pkv_peer_failed_blocks", text, reasons, by="reason")
    promised = {
        "came": sum(record.blocks.values()),
        "gone": reasons["gone"],
        "failed": sum(reasons.values()) - reasons["gone"],
    }
    text = "Blocks requested from a peer that the index listed as their holder, by result."
    yield counter("p2pkv_index_promised_blocks", text, promised, by="result")
    rejected = {
        "checksum": reasons["checksum"],
        "bad_in_memory": corruption.confirmed_corrupt,
        "put_too_late": service.stats.totals().stores_discarded,
    }
    text = "Blocks discarded because they were corrupt or could not be verified."
    yield counter("p2pkv_discarded_blocks", text, rejected, by="reason")


def prefetch(prefetcher: Prefetcher) -> Iterator[Metric]:
    """Yield the metrics of prefetching, replication and warm-up."""
    text = "Blocks prefetched, replicated or warmed, including failures and rejections."
    yield counter("p2pkv_ahead_blocks", text, msgspec.structs.asdict(prefetcher.stats), by="result")


def served(transports: Transports) -> Iterator[Metric]:
    """Yield the metrics of the reads that this node serves to peers."""
    server = transports.server
    yield counter("p2pkv_served_bytes", "Bytes sent to peers over TCP.", {"tcp": server.bytes_served}, by="transport")
    yield counter("p2pkv_served_blocks", "Blocks sent to peers over TCP.", server.blocks_served)
    yield counter("p2pkv_served_requests", "Read requests from peers over TCP.", server.gets)
    yield counter(
        "p2pkv_served_busy", "Reads rejected because serve_max or the peer's lease limit was reached.", server.refused
    )
    text = "Responses aborted because the peer did not read them before its lease expired."
    yield counter("p2pkv_served_cut_off", text, server.cut_off)
    text = "Malformed frames on peers' data connections."
    yield counter("p2pkv_data_protocol_errors", text, server.protocol_errors)
    yield counter("p2pkv_data_refused", "Data connections rejected at the limit.", server.connections_refused)
    yield gauge("p2pkv_data_connections", "Open data connections from peers.", server.active)
    yield gauge("p2pkv_served_leases", "Leases held for peers' reads over TCP.", server.leases_held)
    nixl = transports.nixl
    yield gauge("p2pkv_nixl_ready", "1 while the NIXL process runs.", int(nixl is not None and nixl.ready))
    restarts, quarantined = (nixl.process.restarts, nixl.reads.quarantined_bytes) if nixl is not None else (0, 0)
    yield counter("p2pkv_nixl_restarts", "Restarts of the NIXL process.", restarts)
    yield gauge("p2pkv_nixl_quarantined_bytes", "Bytes that aborted NIXL reads may still write.", quarantined)
