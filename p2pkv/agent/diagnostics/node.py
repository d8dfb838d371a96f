"""Derives diagnostic findings about this node from its counters. Each finding is documented in docs/runbook.md."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.deletions import catch_up_findings, deletion_findings
from p2pkv.agent.diagnostics.history import STEP_S, STEPS_MAX, History
from p2pkv.agent.diagnostics.kept import kept_findings
from p2pkv.agent.diagnostics.misses import (
    COMPUTED,
    evicted_share,
    evictions_cause_misses,
    known_prompts_miss,
    token_counts,
)
from p2pkv.agent.diagnostics.pool_limits import MOVED, is_throttled, pool_faults, throttle_findings
from p2pkv.agent.diagnostics.tiers import discard_findings, tier_faults, tier_findings
from p2pkv.agent.hbm.save_queue import CAUSES
from p2pkv.agent.peers.link_speed import NO_DEVICE
from p2pkv.agent.pool.peers import LOWER_TIERS
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.index_budget import sampling_of
from p2pkv.gossip.joining import ROUTINE, JoinFailure
from p2pkv.monitor.findings import ERROR, NAMED_MAX, NOTE, WARNING, Finding, abbreviate
from p2pkv.query.types import BlockOutcomes
from p2pkv.store.memory import AvailableMemory, available_memory
from p2pkv.types import Status
from p2pkv.wire.causes import Cause
from p2pkv.wire.peer import OBSERVER
from p2pkv.wire.pool import FEATURE as POOL
from p2pkv.wire.releases import UPGRADE_HINT

RESIDENCE_S_MIN: Final = 600.0
"""Lifetime of a block in the arena, in seconds, above which misses of evicted prompts are not blamed on its size."""
FAILING_SHARE: Final = 0.1
REQUESTED_MIN: Final = 1_000
"""Minimum number of KV blocks that engines must have requested before a zero hit rate is reported."""
BLOCKS_MIN: Final = 100
"""Minimum number of failed, dropped or evicted KV blocks per hour for a diagnostic warning. No warning is reported
unless the count exceeds this value.
"""
FAILED: Final = "failed: "
"""Name prefix of the counters of failed block pulls. The failure status is appended."""
NOT_SAVED: Final = "not saved: "
"""Name prefix of the counters of KV blocks that could not be saved from GPU memory. The cause is appended."""
REUSED_PAGES_SHARE: Final = 0.01
"""Share of the pages that engines may reuse before their saves without a finding. A step never waits for a save."""
MEMORY_SHARE: Final = 0.05
AMPLE_MEMORY_BYTES: Final = 16 << 30
"""Available memory that is enough on a host of any size. With 2 TB, ``MEMORY_SHARE`` would ask for 50 GB."""
CLUSTER: Final = "p2pkv doctor --cluster"


def own_findings(plane: DataPlane, history: History) -> list[Finding]:
    """Return all findings about this node, most severe first."""
    last_hour = history.last_hour().faults
    tiers = tier_findings(plane.tiers.lower, last_hour)
    cell = [*_membership(plane), *_rdma(plane), *_index(plane.network), *_pool(plane.network)]
    return by_level(
        [
            *_node(plane),
            *_engines(plane, last_hour),
            *_engine_events(plane, last_hour),
            *cell,
            *_rdma_paths(plane, last_hour),
            *_blocks(plane, history),
            *throttle_findings(plane, last_hour),
            *_retention(plane, last_hour),
            *tiers,
            *discard_findings(plane.tiers.blocks),
            *deletion_findings(plane.deletions),
            *catch_up_findings(plane.deletions),
            *kept_findings(plane.tiers.adoption, time.monotonic() - plane.started_at),
        ]
    )


def by_level(found: Iterable[Finding]) -> list[Finding]:
    """Deduplicate findings, and sort them with the most severe first."""
    return sorted(dict.fromkeys(found), key=lambda finding: (ERROR, WARNING, NOTE).index(finding.level))


def _node(plane: DataPlane) -> Iterator[Finding]:
    if plane.state.draining or plane.state.stopping:
        text = "this node is being drained: it serves its blocks, but accepts no new ones"
        yield Finding("agent-not-ready", NOTE, text, "Stop the agent, or: p2pkv drain --undo")
    elif not plane.state.ready:
        text = "the agent is starting: it is syncing its peers' indexes"
        yield Finding("agent-not-ready", NOTE, text, "Wait 5 seconds, then: p2pkv status")
    memory = available_memory()
    if is_short(memory, plane.store.stats().capacity_bytes):
        text = (
            f"only {memory.bytes >> 20} MiB of memory are available ({memory.limited_by}): the agent may be OOM-killed"
        )
        yield Finding("memory-short", ERROR, text, "Lower store.capacity, or raise the container's limit.")
    if text := plane.tiers.prefaulter.numa_problem:
        todo = "Prefault the whole arena while every NUMA node has free memory (docs/gpu.md)."
        yield Finding("numa-uneven", WARNING, text, todo)
    for text in plane.network.files.problems():
        yield Finding("file-not-reloaded", WARNING, text, "Repair the file or its mount. No restart is needed.")
    if text := plane.service.spans.tracer.problem:
        yield Finding("traces-lost", WARNING, text, "Search the agent's log for p2pkv.tracing.")
    has_engines = bool(plane.engines.names())
    if not has_engines:
        text = "no engine is connected, so no blocks are stored or requested on this node"
        todo = f"Check that the engine is configured with a p2pkv connector and the socket {plane.engines.path}."
        yield Finding("no-engine", NOTE, text, todo)
    for engine in plane.events.engines.all if plane.events is not None else ():
        endpoint = engine.subscription.endpoint
        if not engine.subscription.connected:
            text = f"no KV events are received from {endpoint}: that engine's HBM blocks are not indexed"
            level = WARNING if has_engines else NOTE  # all nodes have the same settings, including idle ones
            yield Finding("hbm-unknown", level, text, "Check that the engine is running with --kv-events-config.")
        elif engine.unindexed_reason:
            text = f"the HBM blocks of the engine at {endpoint} are not indexed: {engine.unindexed_reason}"
            yield Finding("hbm-unknown", WARNING, text, "See docs/kv-events.md on events.subscribe.")


def _pool(network: PeerNetwork) -> Iterator[Finding]:
    tiers = LOWER_TIERS.intersection(network.card.features)
    members = [peer for peer in network.peers() if peer.alive and network.in_pool(peer)]
    others = [network.label(peer.node) for peer in members if LOWER_TIERS.intersection(peer.card.features) != tiers]
    if others and POOL in network.card.features:
        text = (
            f"this node pools its memory with {len(members) - len(others)} of {len(members)} peers: "
            f"the lower tiers differ on {abbreviate(others)}"
        )
        yield Finding("pool-split", NOTE, text, "Configure the same kinds of tiers on all nodes (docs/placement.md).")


def _engines(plane: DataPlane, last_hour: Counter[str]) -> Iterator[Finding]:
    failed = plane.engines.failed_checks()
    for check, detail in list(dict.fromkeys((each.check, each.detail) for each in failed))[:NAMED_MAX]:
        engines = abbreviate([each.engine for each in failed if (each.check, each.detail) == (check, detail)])
        text = f"sharing is disabled in {engines}, because the check {check} failed: {detail}"
        yield Finding("sharing-disabled", ERROR, text, "Search the engine's log for p2pkv.")
    if slow := [f"{each.name}: {each.slow_copies}" for each in plane.engines.connections if each.slow_copies]:
        text = f"{len(slow)} engine workers use only a part of the arena directly; {min(slow)}"
        yield Finding("arena-unregistered", WARNING, text, "See GPU and driver memory in docs/guide/planning.md.")
    eager = {engine.name: engine.eager_saves for engine in plane.engines.connections if engine.eager_saves}
    if eager:
        text = f"late saves are disabled in {abbreviate(sorted(eager))}, because {min(eager.values())}"
        yield Finding("late-saves-disabled", WARNING, text, "Upgrade p2pkv, or run a supported version of vLLM.")
    copies = {engine.name: engine.kept_copies for engine in plane.engines.connections if engine.kept_copies}
    if copies:
        text = f"{abbreviate(sorted(copies))} may store a KV head once for each rank, because {min(copies.values())}"
        yield Finding("heads-duplicated", WARNING, text, "See Replicated heads in docs/engines.md.")
    if last_hour["refused caches"]:
        refused = plane.engines.context.open_errors
        text = f"{refused.problem} (refusals in the last hour: {last_hour['refused caches']})"
        yield Finding("engine-refused", WARNING, text, refused.hint or "Correct the engine's settings.")
    if connections := last_hour["refused connections"]:
        text = f"{connections} engine connections were rejected in the last hour"
        yield Finding("engine-refused", WARNING, text, "Raise engine.connections_max.")


def _engine_events(plane: DataPlane, last_hour: Counter[str]) -> Iterator[Finding]:
    causes = {engine.name: engine.missing_events for engine in plane.engines.connections if engine.missing_events}
    if causes:
        engines = abbreviate(sorted(causes))
        text = f"the KV events of {engines} omit the arena and the disk, because {min(causes.values())}"
        yield Finding("events-disabled", WARNING, text, "The blocks still hit. If vLLM has changed, upgrade p2pkv.")
    omitted = last_hour["omitted events"]
    resyncs = last_hour["event resyncs"]
    if omitted or resyncs:
        text = f"in the last hour, the engines' KV events omitted {omitted} blocks and fell behind {resyncs} times"
        yield Finding("events-incomplete", NOTE, text, "The blocks still hit. See Limits in docs/kv-events.md.")


def _retention(plane: DataPlane, last_hour: Counter[str]) -> Iterator[Finding]:
    if refused := last_hour["refused leases"]:
        text = f"{refused} retention leases were refused in the last hour; the latest: {plane.retention.last_refusal}"
        yield Finding("retention-not-kept", WARNING, text, "To see what is retained: p2pkv retain --list")
    if lost := last_hour["lost retained"]:
        text = f"{lost} retained blocks were deleted or lost in the last hour"
        yield Finding("retention-not-kept", WARNING, text, "Unless they were evicted by hand, see docs/retention.md.")


def is_short(memory: AvailableMemory, arena_bytes: int) -> bool:
    """Return whether the host or container is low on memory.

    Memory is low if less than ``MEMORY_SHARE`` of the memory outside the arena is available, and less than
    ``AMPLE_MEMORY_BYTES``. The arena is excluded because it is preallocated.
    """
    outside_arena = memory.total_bytes - arena_bytes
    if outside_arena <= 0:  # an arena of reserved huge pages, which a container's limit does not count
        outside_arena = memory.total_bytes
    return memory.bytes < min(MEMORY_SHARE * outside_arena, AMPLE_MEMORY_BYTES)


def _membership(plane: DataPlane) -> Iterator[Finding]:
    network = plane.network
    for old_peer in list(network.cell.old_peers)[:NAMED_MAX]:
        yield Finding("version-skew", ERROR, f"this node refuses a peer: {old_peer.reason}", UPGRADE_HINT)
    seeds = network.join_problems()
    has_joined = not network.is_alone()
    for seed in seeds[:NAMED_MAX]:
        assert seed.why is not None
        text = f"cannot join the cell through seed {seed.address}: {seed.why.value[0]}"
        # A node that has peers does not need a seed that is stopped or still starting.
        is_harmless = seed.why is JoinFailure.LEAVING or (has_joined and seed.why in ROUTINE)
        yield Finding("seeds-refused", NOTE if is_harmless else WARNING, text, seed.hint)
    if seeds or network.peers():
        return
    text = "no other agent is known: this node's engines share blocks with each other, but not with peers"
    if network.has_unresolved_seeds or plane.config.peer.zeroconf:
        yield Finding("alone", WARNING, text, CLUSTER)
    else:  # there are no seeds, or they name only this node
        yield Finding("alone", NOTE, text, "List other agents in peer.seeds or peer.dns (docs/runbook.md).")


def _rdma(plane: DataPlane) -> Iterator[Finding]:
    peers = plane.network.peers()
    rdma_peers = sum(peer.alive and "rdma" in peer.card.transports for peer in peers)
    transports = plane.transfers.transports
    why = transports.why_no_nixl
    if transports.rdma_unused:
        nixl = transports.nixl
        starting = nixl is not None and not nixl.process.failure
        text = f"this node has RDMA, but pulls use TCP: {why}"
        repair = transports.registration_hint or "p2pkv doctor"
        yield Finding("rdma-unused", NOTE if starting else WARNING, text, "Wait." if starting else repair)
    elif rdma_peers and "rdma" not in transports.names():
        why = why or "it has no usable RDMA device"
        text = f"{rdma_peers} peers support RDMA, but all transfers to and from this node use TCP: {why}"
        is_intended = plane.config.transport.kind == "tcp"
        yield Finding("rdma-differs", NOTE if is_intended else WARNING, text, "p2pkv doctor")
    elif plane.config.transport.kind == "auto" and why not in ("", NO_DEVICE):
        todo = "Check the port with `rdma link`, and access to /dev/infiniband. No restart is needed."
        yield Finding("rdma-unused", NOTE, f"this node has RDMA, but pulls use TCP: {why}", todo)


def _rdma_paths(plane: DataPlane, last_hour: Counter[str]) -> Iterator[Finding]:
    todo = "Check the routes, GIDs and MTU of the RDMA network (docs/gpu.md)."
    if causes := plane.transfers.transports.fallback.causes:
        peers, latest = abbreviate([plane.network.label(node) for node in causes]), next(reversed(causes.values()))
        text = f"RDMA cannot reach {len(causes)} peers, so pulls from them use TCP: {peers}; the latest cause: {latest}"
        yield Finding("rdma-unreachable", WARNING, text, todo)
    if failed := last_hour["direct reads"]:
        text = f"{failed} direct reads of peers' HBM failed in the last hour; vLLM's log has the cause"
        yield Finding("rdma-unreachable", WARNING if failed > BLOCKS_MIN else NOTE, text, todo)


def _index(network: PeerNetwork) -> Iterator[Finding]:
    cards = [network.card, *(peer.card for peer in network.peers() if peer.alive)]
    if not (sampling := [card for card in cards if card.index_stride > 1]):
        return
    coarsest = max(sampling, key=lambda card: card.index_stride)
    smallest = min((card for card in cards if card.index_room), key=lambda card: card.index_room)
    nodes = sum(OBSERVER not in card.features for card in cards)
    text = (
        f"the prefix index is sampled for {len(sampling)} of {nodes} nodes, so remote hits are slightly shorter: "
        f"{network.label(coarsest.node)} announces {sampling_of(coarsest).describe()}"
    )
    todo = f"Use larger blocks, or raise peer.index_budget; {network.label(smallest.node)} has the least room."
    yield Finding("index-sampled", NOTE, text, todo)


def faults(plane: DataPlane) -> Counter[str]:
    """Return the error and eviction counters since startup, and the number of blocks received from peers."""
    stats = plane.store.stats()
    failed = plane.transfers.pull_stats.failed.items()
    no_faults = (Status.MISS, Status.BUSY)
    found = Counter({f"{FAILED}{why.name.lower()}": count for why, count in failed if why not in no_faults})
    found["received"] = sum(plane.transfers.pull_stats.blocks.values())
    totals = plane.service.stats.totals()
    found["not found"] = totals.lookups_missing
    found["stored"] = totals.stored
    found["rejected"] = plane.service.fetcher.stats.blocks_rejected
    found["corrupt"] = plane.transfers.corruption.confirmed_corrupt
    if plane.tiers.verifier is not None:
        found["corrupt"] += plane.tiers.verifier.corrupt
    found["evicted"], found["no space"] = stats.evictions_total, stats.no_space_total
    found["refused caches"], found["refused connections"] = (
        plane.engines.context.open_errors.count,
        plane.engines.refused,
    )
    found["refused leases"], found["lost retained"] = plane.retention.refused, plane.retention.guard.lost_blocks
    found["direct reads"] = plane.hbm.reads.failed
    found["expired pages"] = plane.hbm.late.expired_pages
    found["omitted events"] = plane.tiers.announcer.catalog.dropped_blocks
    found["event resyncs"] = plane.tiers.announcer.catalog.resyncs
    found.update(token_counts(plane.misses.totals()))
    found.update(pool_faults(plane))
    found.update(tier_faults(plane.tiers.lower))
    found.update({NOT_SAVED + cause: blocks for cause, blocks in plane.hbm.dropped_saves.blocks.items()})
    return found


def _blocks(plane: DataPlane, history: History) -> Iterator[Finding]:
    _, got, counts = history.last_hour()
    yield from _no_hits(got, counts)
    if counts["rejected"] or counts["corrupt"]:
        text = (
            f"{counts['rejected']} blocks from peers and {counts['corrupt']} local blocks were corrupt in the last hour"
        )
        todo = "No engine received them. The log names the nodes (grep checksum): test their memory and NICs."
        yield Finding("blocks-rejected", ERROR, text, todo)
    yield from _failed_pulls(plane, got, counts)
    yield from _dropped_saves(counts)
    yield from _full_arena(plane, got, counts)


def _no_hits(got: BlockOutcomes, counts: Counter[str]) -> Iterator[Finding]:
    requested = got.miss + got.recompute + counts["not found"]
    if requested <= REQUESTED_MIN or got.local + got.peer:
        return
    text = f"the hit rate is zero: engines on this node requested {requested} blocks in the last hour, and got none"
    level = WARNING if known_prompts_miss(counts) else NOTE  # no cache serves new prompts
    yield Finding("no-hits", level, text, "To find a prompt's holders: p2pkv lookup --model NAME --tokens -")


def _failed_pulls(plane: DataPlane, got: BlockOutcomes, counts: Counter[str]) -> Iterator[Finding]:
    if plane.transfers.sources.open_breakers:
        text = (
            f"{plane.transfers.sources.open_breakers} peers do not respond to pulls, and are skipped until they recover"
        )
        yield Finding("pulls-failing", ERROR, text, CLUSTER)
    failed = Counter({why: count for why, count in counts.items() if why.startswith(FAILED)})
    if failed.total() <= max(BLOCKS_MIN, FAILING_SHARE * counts["received"]):
        return
    [(most, _)] = failed.most_common(1)
    text = (
        f"{failed.total()} blocks requested from peers failed in the last hour, and {counts['received']} arrived; "
        f"most common cause: {most.removeprefix(FAILED)}"
    )
    # When a peer restarts during a pull, another holder often delivers the blocks.
    reads_failed = got.miss or got.recompute or counts[COMPUTED + Cause.FETCH_FAILED]
    yield Finding("pulls-failing", WARNING if reads_failed else NOTE, text, CLUSTER)


def _dropped_saves(counts: Counter[str]) -> Iterator[Finding]:
    dropped = Counter({cause: counts[NOT_SAVED + cause] for cause in CAUSES})
    pages = max(counts["expired pages"], counts["stored"])
    if dropped["page_reused"] <= REUSED_PAGES_SHARE * pages:
        del dropped["page_reused"]
    if dropped.total():
        [(most, _)] = dropped.most_common(1)
        text = f"{dropped.total()} blocks were not saved from HBM in the last hour, mostly because {CAUSES[most]}"
        level = WARNING if dropped.total() > BLOCKS_MIN else NOTE
        yield Finding("saves-dropped", level, text, "See p2pkv_hbm_dropped_saves_total for all causes.")


def _full_arena(plane: DataPlane, got: BlockOutcomes, counts: Counter[str]) -> Iterator[Finding]:
    seconds = min(time.monotonic() - plane.started_at, STEP_S * STEPS_MAX)
    stats = plane.store.stats()
    # Evicting a block that was moved to a peer, or read from one, does not remove it from the cell.
    moved_blocks = counts[MOVED] * stats.blocks_live // max(1, stats.live_bytes)
    copied_blocks = min(got.peer, counts["received"])  # several readers can share one copy
    evicted = counts["evicted"] - moved_blocks - copied_blocks
    residence_s = stats.blocks_live * seconds / max(1, evicted)
    evicts_early = evicted > BLOCKS_MIN and residence_s < RESIDENCE_S_MIN
    emptied = 2 * stats.live_bytes < stats.capacity_bytes  # as by p2pkv evict
    peers_have_room = is_throttled(counts)
    if evicts_early and evictions_cause_misses(counts) and not emptied and not peers_have_room:
        text = (
            f"the arena is full: blocks are evicted after about {residence_s:.0f} s, and engines recomputed "
            f"{100 * evicted_share(counts):.1f} % of the prompt tokens in the last hour because of evictions"
        )
        yield Finding("arena-full", WARNING, text, "Raise store.capacity, if the capacity curve rises.")
    if counts["no space"]:
        cause = "readers had pinned the evictable blocks" if plane.store.evicts else "store.eviction is none"
        text = f"{counts['no space']} blocks found no free slot in the last hour: {cause}"
        yield Finding("arena-full", NOTE, text, "Give the agent more memory: store.capacity.")
