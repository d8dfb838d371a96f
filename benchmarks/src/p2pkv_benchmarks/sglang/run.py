"""Measures long hits and the sessions that fit into host memory, for each system and layout in turn."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Final

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_most, percentile, rounded
from p2pkv_benchmarks.harness.hosts import Hosts, two_hosts
from p2pkv_benchmarks.sglang import cases
from p2pkv_benchmarks.sglang.cases import PAGE_TOKENS, Case, PoolLayout, Prefill, System, Workload
from p2pkv_benchmarks.sglang.deployment import MOONCAKE_EVICTION, Deployment, ForkServer, Unsupported, fork_server

OWNER: Final = 0
READER: Final = 1
SETTLE_S: Final = 0.5
"""The time after a store in which peers learn of the blocks, and background work ends."""
HIT_STORE_RATIO: Final = 2.5
"""A store's size over that of a hit. An engine may pin at most half of an arena."""
HIT_LEASE_MS: Final = 30_000
SESSIONS_LEASE_MS: Final = 500
"""Mooncake cannot evict an object for this long after a read. Its default would outlast the whole workload."""
DEVICE_SESSIONS: Final = 2
"""The sessions that fit into the device pools. Later turns therefore load from host memory."""
OVERLOAD: Final = 1.25
"""The size of all sessions over that of the host memory, without their superseded checkpoints."""
OVERRIDES: Final = {
    "p2pkv": {"deadline_ms": str(cases.DEADLINE_MS), "transport.kind": "tcp"},
    "Mooncake": {
        "MC_STORE_MEMCPY": "1",
        "default_kv_lease_ttl": f"{HIT_LEASE_MS} or {SESSIONS_LEASE_MS}",
        **MOONCAKE_EVICTION,
    },
}


class Hit(Row, frozen=True, kw_only=True):
    """Result row with the medians of a system's whole hits. ``failed`` counts the others.

    Attributes:
        load_ms: the time from queueing the request until all layers are in the device pools.
        held_ms: the part of it that the scheduler's thread spends in calls to the cache, without ``layer_wait_ms``.
        layer_wait_ms: the part of it for which the forward pass waits for layers, if it computes nothing itself.
    """

    layout: PoolLayout
    source: Case
    system: System
    tokens: int
    token_bytes: int
    samples: int
    failed: int
    load_ms: float | None
    held_ms: float | None
    longest_call_ms: float | None
    layer_wait_ms: float | None


class Sessions(Row, frozen=True, kw_only=True):
    """Result row with the sessions whose last prompt is a whole hit. ``host_bytes`` includes ``host_pool_bytes``."""

    layout: PoolLayout
    system: System
    host_bytes: int
    host_pool_bytes: int
    played: int
    kept: int
    ideal: int


class Rejected(Row, frozen=True, kw_only=True):
    """Result row of a system that cannot run with a layout."""

    layout: PoolLayout
    system: System
    reason: str


def run(rivals: Sequence[str], *, quick: bool, progress: Progress) -> Report:
    """Run the rows that ``--rival`` selects.

    Raises:
        InvalidArgument: the selection is invalid.
        Unavailable: SGLang or Mooncake is not installed.
        IntegrityError: a replica loaded wrong KV.
    """
    selection = cases.select(rivals)
    workload = cases.QUICK if quick else cases.FULL
    sources = [case for case in selection.cases if case is not Case.SESSIONS]
    rows: list[Row] = []
    progress.say("sglang: importing SGLang")
    with two_hosts() as hosts, fork_server(selection.systems) as server:
        progress.say(f"sglang: over {hosts.link}")
        for layout in selection.layouts:
            for system in selection.systems:
                progress.say(f"sglang: {layout}, {system}")
                try:
                    if sources:
                        rows += measure_hits(server, hosts, system, layout, sources, workload, progress)
                    if Case.SESSIONS in selection.cases:
                        rows.append(count_sessions(server, hosts, system, layout, workload, progress))
                except Unsupported as error:
                    rows.append(Rejected(layout=layout, system=system, reason=str(error)))
    return report.make_report("fetch", rows, check_hits(rows), quick=quick, overrides=OVERRIDES)


def measure_hits(
    server: ForkServer,
    hosts: Hosts,
    system: System,
    layout: PoolLayout,
    sources: Sequence[Case],
    workload: Workload,
    progress: Progress,
) -> list[Hit]:
    """Store a new prompt on the owner in each round, and load it from each source. The first round is a warm-up."""
    tokens = workload.hit_tokens
    used_hosts = [hosts.owner, hosts.reader] if Case.PEER in sources else [hosts.owner]
    samples: dict[Case, list[Prefill]] = {source: [] for source in sources}
    with Deployment(server, system, used_hosts) as deployment:
        sizes = deployment.start_replicas(layout, tokens + 4 * PAGE_TOKENS)
        deployment.attach_stores(int(HIT_STORE_RATIO * tokens * sizes.token_bytes), HIT_LEASE_MS)
        for session in range(workload.hit_rounds + 1):
            progress.step("hits", session, workload.hit_rounds + 1)
            deployment.prefill(OWNER, session, tokens, computes=True)
            deployment.flush_replicas()
            time.sleep(SETTLE_S)
            for source in sources:
                replica = OWNER if source is Case.NODE else READER
                samples[source].append(deployment.prefill(replica, session, tokens, computes=False))
            deployment.flush_replicas()
            deployment.clear_stores()

    def median_ms(hits: Sequence[Prefill], field: str) -> float | None:
        return rounded(1e3 * percentile([getattr(hit, field) for hit in hits], 50))

    rows = []
    for source, prefills in samples.items():
        hits = [each for each in prefills[1:] if each.cached_tokens == tokens]
        rows.append(
            Hit(
                layout=layout,
                source=source,
                system=system,
                tokens=tokens,
                token_bytes=sizes.token_bytes,
                samples=len(hits),
                failed=workload.hit_rounds - len(hits),
                load_ms=median_ms(hits, "load_s"),
                held_ms=median_ms(hits, "held_s"),
                longest_call_ms=median_ms(hits, "longest_call_s"),
                layer_wait_ms=median_ms(hits, "layer_wait_s"),
            )
        )
    return rows


def count_sessions(
    server: ForkServer, hosts: Hosts, system: System, layout: PoolLayout, workload: Workload, progress: Progress
) -> Sessions:
    """Play more sessions than fit on one replica, a few at a time, and count those that it can then continue."""
    tokens = workload.turns * workload.turn_tokens
    with Deployment(server, system, [hosts.owner]) as deployment:
        sizes = deployment.start_replicas(layout, DEVICE_SESSIONS * tokens)
        deployment.attach_stores(workload.host_bytes - sizes.host_pool_bytes, SESSIONS_LEASE_MS)
        ideal = workload.host_bytes // (tokens * sizes.token_bytes + sizes.state_bytes)
        played = math.ceil(OVERLOAD * ideal)
        steps = played + workload.turns - 1
        for step in range(steps):  # each step starts a session, and adds a turn to those that have not ended
            progress.step("sessions", step, steps)
            for session in range(max(0, step - workload.turns + 1), min(step + 1, played)):
                turn = step - session + 1
                deployment.prefill(OWNER, session, turn * workload.turn_tokens, computes=True)
        time.sleep(SETTLE_S)
        # The newest come first, because a load evicts from HiCache's host pool.
        probes = [deployment.prefill(OWNER, session, tokens, computes=False) for session in reversed(range(played))]
    return Sessions(
        layout=layout,
        system=system,
        host_bytes=workload.host_bytes,
        host_pool_bytes=sizes.host_pool_bytes,
        played=played,
        kept=sum(probe.cached_tokens == tokens for probe in probes),
        ideal=ideal,
    )


def check_hits(rows: Sequence[Row]) -> list[Target]:
    """Check that every timed request was a whole hit."""
    failed = sum(row.failed for row in rows if isinstance(row, Hit))
    return [at_most("fetch.sglang.failed", failed, 0, "requests", "timed requests that were not a whole hit")]
