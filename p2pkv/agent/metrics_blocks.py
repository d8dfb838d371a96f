"""Metrics of blocks: what engines asked for and got, what the arena holds, what peers gave and took."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from prometheus_client.core import Metric

from p2pkv.agent.corruption import CorruptionReports
from p2pkv.agent.dashboard.history import got_of
from p2pkv.agent.disk_tier import DiskTier
from p2pkv.agent.engine_tenants import DEFAULT
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.metric_families import counter, gauge, histogram
from p2pkv.agent.pull_record import PullRecord
from p2pkv.agent.quotas import used_by_tenant
from p2pkv.agent.service import CacheService
from p2pkv.agent.shared_tier import SharedTier
from p2pkv.agent.sources import Sources
from p2pkv.agent.transports import Transports
from p2pkv.agent.warm import Ahead
from p2pkv.store.disk import DiskStats
from p2pkv.store.dram import DramStore
from p2pkv.store.shared.blocks import SharedStats
from p2pkv.types import Status

WHY: Final = {
    Status.MISS: "gone",
    Status.REJECTED: "checksum",
    Status.TIMEOUT: "timeout",
    Status.UNREACHABLE: "unreachable",
    Status.BUSY: "busy",
    Status.LOST: "connection_lost",
}
"""Why a source did not give a block, as a label. Everything else is "other"."""


def cache(service: CacheService) -> Iterator[Metric]:
    """What engines asked for and stored."""
    stats = service.totals()
    text = "Blocks engines asked for, by where they came from. recompute: peers have them, computing them is quicker."
    yield counter("p2pkv_get_blocks", text, msgspec.structs.asdict(got_of(stats)), by="source")
    given = {"local": stats.bytes_local + stats.bytes_disk, "peer": stats.bytes_peer}
    yield counter("p2pkv_get_bytes", "Bytes given to engines, by where they came from.", given, by="source")
    answers = {"found": stats.lookups_found, "missing": stats.lookups_missing}
    yield counter(
        "p2pkv_lookup_blocks", "Blocks engines looked up, by whether the cell has them.", answers, by="result"
    )
    nowhere = stats.misses + stats.recomputed
    looked = {
        ("dram", "hit"): stats.hits_local,
        ("dram", "miss"): stats.hits_disk + stats.hits_peer + nowhere,
        ("ssd", "hit"): stats.hits_disk,
        ("ssd", "miss"): stats.hits_peer + nowhere,
        ("peer", "hit"): stats.hits_peer,
        ("peer", "miss"): nowhere,
    }
    text = "Blocks looked for in each tier, the next one only for what the one before it lacks."
    yield counter("p2pkv_tier_blocks", text, looked, by=("tier", "result"))
    by_tier = {"dram": stats.bytes_local, "ssd": stats.bytes_disk, "peer": stats.bytes_peer}
    yield counter("p2pkv_tier_bytes", "Bytes that each tier gave to engines.", by_tier, by="tier")
    stored = {"stored": stats.stored, "known": stats.stored_again, "failed": stats.store_failed}
    yield counter("p2pkv_put_blocks", "Blocks engines stored, by what became of them.", stored, by="result")
    yield counter("p2pkv_put_bytes", "Bytes engines stored.", stats.bytes_stored)
    text = "Copies that were not published: the engine had gone, or it was late."
    yield counter("p2pkv_put_discarded_blocks", text, stats.stores_discarded)
    yield from _saved(service)


def _saved(service: CacheService) -> Iterator[Metric]:
    saved = service.savings
    saved.direct_reads(service.store.core.direct_reads()[0])
    text = "Tokens that engines did not have to prefill, because they got the blocks."
    yield counter("p2pkv_saved_prefill_tokens", text, saved.tokens)
    text = "Estimate of the prefill time that engines saved; no sample until an engine has told its pace."
    seconds: dict[tuple[()], float] = {} if saved.seconds is None else {(): saved.seconds}
    yield counter("p2pkv_saved_gpu_seconds_estimated", text, seconds)


def arena(store: DramStore) -> Iterator[Metric]:
    """What this node's memory holds."""
    stats = store.stats()
    yield gauge("p2pkv_arena_bytes", "Size of the arena.", stats.capacity_bytes)
    used = {
        "live": stats.live_bytes,
        "pinned": stats.pinned_bytes,
        "quarantined": stats.quarantined_bytes,
        "free": stats.free_bytes,
    }
    yield gauge("p2pkv_arena_used_bytes", "Bytes of the arena, by use. Pinned ones are live, too.", used, by="use")
    yield gauge("p2pkv_blocks", "Blocks in the arena.", stats.blocks_live)
    yield gauge("p2pkv_leases", "Leases in force.", stats.leases)
    text = "Leases that ran out before they were given back."
    yield counter("p2pkv_leases_expired", text, stats.leases_expired_total)
    yield counter("p2pkv_evictions", "Blocks evicted.", stats.evictions_total)
    yield counter("p2pkv_no_space", "Blocks that found no slot.", stats.no_space_total)
    text = "Slots parked because a given-up transfer might still write to them."
    yield counter("p2pkv_quarantines", text, stats.quarantines_total)


def tenants(store: DramStore, disk: DiskTier | None) -> Iterator[Metric]:
    """Who fills this node's tiers."""
    used = {(tenant or DEFAULT, "dram"): size for tenant, size in used_by_tenant(store).items()}
    if disk is not None:
        used |= {(tenant or DEFAULT, "ssd"): size for tenant, size in used_by_tenant(disk.store).items()}
    yield gauge("p2pkv_tenant_bytes", "Bytes of blocks, by tenant.", used, by=("tenant", "tier"))


def hbm(tier: HbmTier) -> Iterator[Metric]:
    """The pages that engines share; zeros without any."""
    yield gauge("p2pkv_hbm_bytes", "Size of the KV pages that engines share.", tier.capacity_bytes)
    yield gauge("p2pkv_hbm_used_bytes", "Bytes of these pages that hold a whole block.", tier.live_bytes)
    direct = sum(bool(worker.pages.nixl) for worker in tier.pools.workers.values())
    workers = {"direct": direct, "staged": len(tier.pools.workers) - direct}
    yield gauge("p2pkv_hbm_workers", "Engines' workers, by how peers get their pages.", workers, by="way")
    yield gauge("p2pkv_hbm_leases", "Reads of these pages by peers that are under way.", len(tier.leases))
    text = "Direct reads that were refused because too many were in flight. They went through the arena."
    yield counter("p2pkv_hbm_leases_refused", text, tier.leases.refused)
    text = "Pages that peers' workers have read. overwritten: reused meanwhile, so the read did not count."
    yield counter("p2pkv_hbm_served_pages", text, tier.leases.pages, by="result")
    yield counter("p2pkv_hbm_saved_pages", "Pages copied into the arena, likewise.", tier.transport.blocks, by="result")
    backlog = sum(queue.backlog for queue in tier.save_queues.values())
    yield gauge("p2pkv_hbm_save_backlog_blocks", "Blocks that wait to be saved from HBM to the arena.", backlog)
    text = "Blocks that were not saved from HBM to the arena, by cause."
    yield counter("p2pkv_hbm_dropped_saves", text, tier.dropped_saves.blocks, by="reason")


def disk(tier: DiskTier | None) -> Iterator[Metric]:
    """The disk tier; zeros without one."""
    stats = None if tier is None else tier.store.stats()
    done = DiskStats() if tier is None else tier.store.counters
    waiting, missed = (0, 0) if tier is None else (tier.demotion.waiting, tier.demotion.missed_blocks)
    yield gauge("p2pkv_disk_bytes", "Size of the disk tier.", 0 if tier is None else tier.store.capacity_bytes)
    yield gauge("p2pkv_disk_used_bytes", "Bytes of its blocks.", 0 if stats is None else stats.live_bytes)
    yield gauge("p2pkv_disk_blocks", "Blocks on the disk.", 0 if stats is None else stats.blocks_live)
    yield counter("p2pkv_disk_written_blocks", "Blocks written to the disk.", done.written_blocks)
    yield counter("p2pkv_disk_written_bytes", "Bytes written to the disk.", done.written_bytes)
    yield counter("p2pkv_disk_read_blocks", "Blocks read from the disk.", done.read_blocks)
    yield counter("p2pkv_disk_read_bytes", "Bytes read from the disk.", done.read_bytes)
    yield counter(
        "p2pkv_disk_bad_blocks", "Blocks whose bytes had changed on the disk. No engine got them.", done.bad_blocks
    )
    yield counter(
        "p2pkv_disk_errors", "Reads and writes that the disk refused.", 0 if tier is None else tier.store.errors
    )
    yield gauge("p2pkv_disk_waiting_blocks", "Blocks that are being written, or wait for it.", waiting)
    text = "Blocks worth writing that had to leave memory before they were written."
    yield counter("p2pkv_disk_missed_blocks", text, missed)


def shared(tier: SharedTier | None) -> Iterator[Metric]:
    """Shared storage; zeros without one."""
    done = SharedStats() if tier is None else tier.store.counters
    waiting, missed = (0, 0) if tier is None else (tier.demotion.waiting, tier.demotion.missed_blocks)
    keeps = tier is not None and tier.keeps
    yield gauge("p2pkv_shared_keeper", "1: this node looks after the shared storage.", int(keeps))
    text = "Bytes in the shared storage, as its keeper found it last; 0 at all others."
    yield gauge("p2pkv_shared_used_bytes", text, done.bytes if keeps else 0)
    text = "Blocks in the shared storage, as its keeper found it last; 0 at all others."
    yield gauge("p2pkv_shared_blocks", text, done.blocks if keeps else 0)
    yield counter("p2pkv_shared_written_blocks", "Blocks that this node wrote to it.", done.written_blocks)
    yield counter("p2pkv_shared_written_bytes", "Bytes that this node wrote to it.", done.written_bytes)
    yield counter("p2pkv_shared_read_blocks", "Blocks that this node read from it.", done.read_blocks)
    yield counter("p2pkv_shared_read_bytes", "Bytes that this node read from it.", done.read_bytes)
    yield counter("p2pkv_shared_evicted_blocks", "Blocks deleted by this node as its keeper.", done.evicted_blocks)
    yield counter(
        "p2pkv_shared_bad_blocks", "Blocks whose bytes were not those written. No engine got them.", done.bad_blocks
    )
    text = "Requests that the shared storage refused or did not answer."
    yield counter("p2pkv_shared_errors", text, 0 if tier is None else tier.store.backoff.errors)
    yield gauge("p2pkv_shared_waiting_blocks", "Blocks that are being written to it, or wait for it.", waiting)
    text = "Blocks worth writing that had to leave memory before they were written to it."
    yield counter("p2pkv_shared_missed_blocks", text, missed)


def pulls(
    service: CacheService, record: PullRecord, sources: Sources, corruption: CorruptionReports
) -> Iterator[Metric]:
    """What peers gave this node, and what they did not."""
    fetcher, cost_model = service.fetcher, service.cost_model
    stats = fetcher.stats
    yield counter("p2pkv_pulled_blocks", "Blocks pulled from peers and proven.", stats.blocks_pulled)
    yield counter("p2pkv_pulled_bytes", "Bytes pulled from peers and proven.", stats.bytes_pulled)
    text = "Blocks whose bytes failed their checksum and were discarded."
    yield counter("p2pkv_rejected_blocks", text, stats.blocks_rejected)
    text = "Blocks that a holder no longer had."
    yield counter("p2pkv_pull_missing_blocks", text, stats.blocks_missed_at_holder)
    text = "Blocks that a pull did not bring, for whatever reason."
    yield counter("p2pkv_pull_failed_blocks", text, stats.blocks_failed)
    ended = {"complete": stats.pulls - stats.pulls_failed, "incomplete": stats.pulls_failed}
    yield counter("p2pkv_pulls", "Pulls, by how they ended.", ended, by="result")
    yield counter("p2pkv_pulls_joined", "Blocks that waited for somebody else's pull.", stats.flights_joined)
    text = "Pulls that were called off because others were quicker."
    yield counter("p2pkv_pulls_taken_over", text, stats.pulls_taken_over)
    text = "Blocks given up because the engine computes them sooner."
    yield counter("p2pkv_overtaken_blocks", text, stats.blocks_overtaken)
    yield counter("p2pkv_refused_blocks", "Blocks of peers that were not worth pulling.", cost_model.refused_blocks)
    yield from _recorded(record, corruption, service)
    admission = fetcher.admission
    yield gauge("p2pkv_pulls_admitted_bytes", "Bytes that pulls have on their way now.", admission.used_bytes)
    yield gauge("p2pkv_pulls_waiting", "Requests that wait for their turn to pull.", admission.waiting)
    yield gauge("p2pkv_pulls_in_flight_blocks", "Blocks being pulled now.", fetcher.in_flight)
    yield gauge("p2pkv_peers_not_asked", "Peers whose circuit breaker is open.", sources.not_asked)
    yield gauge(
        "p2pkv_distrusted_blocks", "Blocks not asked of an owner that sent them wrong.", len(corruption.exclusions)
    )
    yield counter("p2pkv_bad_blocks", "Own blocks that had gone bad when a peer asked.", corruption.told_bad)


def _recorded(record: PullRecord, corruption: CorruptionReports, service: CacheService) -> Iterator[Metric]:
    place = ("transport", "place")
    text = "How long one request to one peer took. place: the nearest that both share, host, rack or cell."
    yield histogram("p2pkv_pull_seconds", text, list(record.times.items()), by=place)
    text = "Blocks that peers gave, by the tier that they lay in there."
    yield counter("p2pkv_peer_blocks", text, dict(record.blocks), by=("tier", *place))
    yield counter("p2pkv_peer_bytes", "Bytes of them on the wire.", dict(record.bytes), by=("tier", *place))
    why = dict.fromkeys([*WHY.values(), "other"], 0)
    for status, blocks in record.failed.items():
        why[WHY.get(status, "other")] += blocks
    text = "Blocks that a peer was asked for and did not give, by reason. Others may have given them."
    yield counter("p2pkv_peer_failed_blocks", text, why, by="reason")
    promised = {
        "came": sum(record.blocks.values()),
        "gone": why["gone"],
        "failed": sum(why.values()) - why["gone"],
    }
    text = "Blocks asked of a peer because the index says that it has them, by what came of it."
    yield counter("p2pkv_index_promised_blocks", text, promised, by="result")
    rejected = {
        "checksum": why["checksum"],
        "bad_in_memory": corruption.told_bad,
        "put_too_late": service.stats.stores_discarded,
    }
    text = "Blocks discarded because their bytes were wrong, or not known to be right."
    yield counter("p2pkv_discarded_blocks", text, rejected, by="reason")


def ahead(ahead: Ahead) -> Iterator[Metric]:
    """What was pulled before anybody asked."""
    text = "Blocks prefetched, replicated or warmed, and those that failed or were refused."
    yield counter("p2pkv_ahead_blocks", text, msgspec.structs.asdict(ahead.stats), by="result")


def served(transports: Transports) -> Iterator[Metric]:
    """What peers took from this node."""
    server = transports.server
    yield counter("p2pkv_served_bytes", "Bytes sent to peers over tcp.", {"tcp": server.bytes_served}, by="transport")
    yield counter("p2pkv_served_blocks", "Blocks sent to peers over tcp.", server.blocks_served)
    yield counter("p2pkv_served_requests", "Reads that peers asked for over tcp.", server.gets)
    yield counter(
        "p2pkv_served_busy", "Reads refused: serve_max was reached, or the peer held too much.", server.refused
    )
    text = "Answers that a peer did not take before its lease was over."
    yield counter("p2pkv_served_cut_off", text, server.cut_off)
    text = "Malformed frames on peers' data connections."
    yield counter("p2pkv_data_protocol_errors", text, server.protocol_errors)
    yield counter("p2pkv_data_refused", "Peers' data connections over the bound.", server.connections_refused)
    yield gauge("p2pkv_data_connections", "Data connections of peers.", server.active)
    yield gauge("p2pkv_served_leases", "Leases that peers hold by reads over tcp.", server.leases_held)
    nixl = transports.nixl
    yield gauge("p2pkv_nixl_ready", "1 while the NIXL process runs.", int(nixl is not None and nixl.ready))
    restarts, quarantined = (nixl.process.restarts, nixl.reads.quarantined_bytes) if nixl is not None else (0, 0)
    yield counter("p2pkv_nixl_restarts", "Times the NIXL process was started again.", restarts)
    yield gauge("p2pkv_nixl_quarantined_bytes", "Bytes that given-up NIXL reads may still write.", quarantined)
