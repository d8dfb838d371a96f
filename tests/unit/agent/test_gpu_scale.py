"""Plans, deadlines and estimates for a 70B model at TP8: blocks of 5 MiB and 16 tokens, at 25,000 tokens/s (8 GB/s)."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.agent.peers.link_watch import Links
from p2pkv.agent.peers.probes import SourceMonitor
from p2pkv.fetch.cost_model import PROBE_INTERVAL_S, PROBE_S, CostModel
from p2pkv.fetch.estimates import RateSample
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import (
    IN_ARENA,
    IN_PAGES,
    ON_DISK,
    STRIPES,
    Estimate,
    Plan,
    PlanLimit,
    Prefill,
    Source,
    source_runs,
)
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.window import BATCH_S
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.transport.tcp.transport import split
from p2pkv.types import Tier
from tests.unit.fetch.deadlines import recompute_deadlines_s

BLOCK = 5 << 20
LONG = 12_500
"""Blocks of a prompt of 200,000 tokens."""
PREFILL = Prefill(16 / 25_000, 0.0, 0.005)
PEER, OTHER = Source(7, Tier.DRAM), Source(8, Tier.DRAM)


def transfer(peers: PeerHealth, source: Source, size: int, bytes_per_s: float, first_byte_s: float = 0.0005) -> None:
    peers.on_pull_started(source, size)
    peers.on_pull_ended(source, size, RateSample(first_byte_s, first_byte_s + size / bytes_per_s, size))


class Node:
    """A cost model whose unmeasured sources have these rates."""

    def __init__(self, rates: dict[Source, float], spread: float = 0.0) -> None:
        self.now = 0.0
        self.probes: list[Chain] = []
        self.peers = PeerHealth(
            lambda source: Estimate(0.001, rates[source], spread=spread),
            heard_at=lambda node: 0.0,
            clock=lambda: self.now,
        )
        self.model = CostModel(
            self.peers, link_bytes_per_s=400e9, salt=1, probe=self.probes.append,
            clock=lambda: self.now,
        )  # fmt: skip

    def plan(self, sources: list[list[Source]], prefill: Prefill = PREFILL, block_bytes: int = BLOCK) -> Plan:
        return self.model.plan(source_runs(sources), block_bytes=block_bytes, prefill=prefill, deadline_s=float("inf"))

    def probe(self, sources: list[list[Source]]) -> Sequence[bytes]:
        hashes = [position.to_bytes(8) for position in range(len(sources))]
        self.model.record_recompute(self.plan(sources), Chain.of(1, hashes), source_runs(sources), block_bytes=BLOCK)
        return self.probes.pop().hashes if self.probes else ()


@pytest.mark.parametrize(("here", "blocks"), [(0, 2_000), (1_200, 2_000), (1_600, 2_000), (LONG - 20, LONG)])
def test_a_local_prefix_does_not_count_against_a_fast_peer(here: int, blocks: int) -> None:
    planned = Node({PEER: 50e9}).plan([[IN_ARENA]] * here + [[PEER]] * (blocks - here))
    assert (planned.stop, planned.limit) == (blocks, PlanLimit.COMPLETE)


@pytest.mark.parametrize("here", [100, 5_000, LONG - 20])
def test_slow_peer_is_rejected_behind_any_local_prefix(here: int) -> None:
    planned = Node({PEER: 1.25e9}).plan([[IN_ARENA]] * here + [[PEER]] * (LONG - here))
    assert (planned.stop, planned.limit) == (here, PlanLimit.RECOMPUTE)


def test_a_system_prompt_is_pulled_although_it_is_a_small_part_of_a_long_prompt() -> None:
    assert Node({PEER: 50e9}).plan([[PEER]] * 500 + [[]] * (LONG - 500)).stop == 500


def test_a_link_that_loses_on_the_first_blocks_wins_on_a_long_prompt() -> None:
    node, attention = Node({PEER: 4e9}), PREFILL._replace(more_s=190e-9)
    assert node.plan([[PEER]] * 4_096, attention).stop == 0
    assert node.plan([[PEER]] * LONG, attention).stop == LONG


def test_a_long_prompt_is_striped_evenly_in_a_bounded_number_of_steps() -> None:
    holders = [Source(node, Tier.DRAM) for node in range(2, 6)]
    planned = Node(dict.fromkeys(holders, 12.5e9)).plan([holders] * LONG)
    assert sorted(position for run in planned.runs for position in run.positions) == list(range(LONG))
    assert planned.pull_s == pytest.approx(LONG * BLOCK / 50e9, rel=0.01)
    assert len(planned.steps) <= 4 * STRIPES


@pytest.mark.parametrize("blocks", [64, 256, 2_000, LONG])
@pytest.mark.parametrize("streams", [4, 16])
def test_on_schedule_pull_on_parallel_streams_is_not_abandoned(blocks: int, streams: int) -> None:
    rate = 12.5e9
    planned = Node({PEER: rate}).plan([[PEER]] * blocks)
    assert planned.stop == blocks
    deadlines, piece = recompute_deadlines_s(planned, blocks, PREFILL), int(BATCH_S * rate / BLOCK)
    for first in range(0, blocks, piece):
        count = min(piece, blocks - first)
        for run in split(count, BLOCK, 8 << 20, streams):
            for done, position in enumerate(run, 1):
                assert 0.001 + (first + count * done / len(run)) * BLOCK / rate < deadlines[first + position]


@pytest.mark.parametrize("source", [ON_DISK, IN_PAGES, PEER])
def test_an_underestimated_source_is_measured_by_a_probe_and_then_used(source: Source) -> None:
    node, chain = Node({source: 1.25e9}, spread=0.5), [[source]] * LONG
    assert node.plan(chain).stop == 0
    blocks = len(node.probe(chain))
    assert 0 < blocks * BLOCK <= PROBE_S * 1.25e9
    transfer(node.peers, source, blocks * BLOCK, min(25e9, blocks * 2e9))  # 2 GB/s for each parallel read
    assert node.plan(chain).stop == LONG


def test_probes_of_a_thousand_slow_peers_leave_the_link_free() -> None:
    peers = [Source(node, Tier.DRAM) for node in range(2, 1_002)]
    node, probed = Node(dict.fromkeys(peers, 1.25e9)), 0
    for peer in peers:
        node.now += PROBE_INTERVAL_S / len(peers)
        probed += len(node.probe([[peer]] * 100))
    assert 0 < probed * BLOCK < 0.12 * PROBE_INTERVAL_S * 1.25e9


def test_a_disk_is_probed_while_the_blocks_before_its_own_come_from_a_peer() -> None:
    probe = Node({PEER: 50e9, ON_DISK: 1e9}).probe([[PEER]] * 20 + [[ON_DISK]] * 10 + [[]] * 10)
    assert [int.from_bytes(key) for key in probe] == list(range(20, 30))


def test_a_short_pull_does_not_replace_the_estimate_of_a_fast_link() -> None:
    node = Node({PEER: 50e9})
    transfer(node.peers, PEER, 1_000 * BLOCK, 25e9)
    transfer(node.peers, PEER, BLOCK, 2e9)
    assert node.plan([[PEER]] * LONG).stop == LONG
    transfer(node.peers, PEER, 100 * BLOCK, 2e9)
    assert node.plan([[PEER]] * LONG).stop == 0, "a long pull does"


def test_the_time_that_a_peer_takes_to_stage_blocks_counts_for_every_block() -> None:
    disk = Source(7, Tier.SSD)
    node = Node({disk: 50e9})
    size = LONG * BLOCK
    node.peers.on_pull_started(disk, size)
    staging_s = size / 3e9
    node.now += staging_s + size / 50e9
    node.peers.on_pull_ended(disk, size, RateSample(staging_s, node.now, size))
    assert node.plan([[disk]] * LONG).stop == 0


@pytest.mark.parametrize("block_bytes", [BLOCK, 80 << 20, 1 << 30])
def test_batches_from_an_unmeasured_peer_grow_to_full_size(block_bytes: int) -> None:
    schedule = Schedule(
        lambda source: Estimate(0.001, 50e9, spread=0.5), block_bytes=block_bytes, batch_bytes_max=lambda: 1 << 39
    )
    schedule.offer(Ranges.span(0, LONG), [PEER])
    sizes = []
    for _ in range(7):
        piece = schedule.next(0.0)
        assert piece is not None
        schedule.requested(piece)
        schedule.received(piece, piece.positions, 0.0)
        schedule.withdraw(piece.positions)
        schedule.ended(piece)
        sizes.append(len(piece.positions))
    assert (sizes[0], sizes[-1]) == (1, int(BATCH_S * 50e9) // block_bytes)


def make_sources(*, tcp: float, rdma: float, drives: int = 1) -> SourceMonitor:
    """Build the sources of a host with these links. Only PEER is reached over RDMA."""
    peer = SimpleNamespace(card=SimpleNamespace(host_id="b", rack="", link_mbps=0), rtt_ms=0.1)
    network: Any = SimpleNamespace(
        card=SimpleNamespace(host_id="a", rack=""), peer=lambda node: peer, load_of=lambda node: 0
    )
    transports: Any = SimpleNamespace(
        links=Links("", tcp, rdma),
        rdma=bool(rdma),
        tcp="tcp",
        setup_s=lambda node: 0.0,
        pick=lambda node: "nixl" if node == PEER.node else "tcp",
    )
    return SourceMonitor(network, transports, drives=drives)


def test_unmeasured_disks_are_estimated_by_their_number() -> None:
    sources = make_sources(tcp=50e9, rdma=0.0, drives=8)
    assert sources.default_estimate(ON_DISK).bytes_per_s == 48e9
    assert sources.default_estimate(Source(OTHER.node, Tier.SSD)).bytes_per_s == 48e9


def test_an_unmeasured_peer_is_estimated_by_the_path_that_its_blocks_take() -> None:
    sources = make_sources(tcp=12.5e9, rdma=400e9)
    transfer(sources.peers, ON_DISK, 100 * BLOCK, 6e9, first_byte_s=0.0)
    rates = [sources.default_estimate(source).bytes_per_s for source in (PEER, OTHER, Source(PEER.node, Tier.SSD))]
    assert rates == pytest.approx([50e9, 12.5e9, 6e9])


def test_where_the_link_speed_is_unknown_a_new_peer_is_like_the_measured_ones() -> None:
    sources = make_sources(tcp=0.0, rdma=0.0)
    assert sources.default_estimate(OTHER).bytes_per_s == 1.25e9
    transfer(sources.peers, PEER, 100 * BLOCK, 20e9)
    assert sources.default_estimate(OTHER).bytes_per_s == pytest.approx(20e9)


def test_pages_of_a_local_replica_are_used_before_they_are_measured() -> None:
    node = Node({})
    node.peers.estimates = make_sources(tcp=0.0, rdma=0.0).peers.estimates
    assert node.plan([[IN_PAGES]] * LONG).stop == LONG
