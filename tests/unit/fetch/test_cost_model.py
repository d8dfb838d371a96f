"""The choice between fetching and recomputing, and the recompute deadlines of running loads."""

from __future__ import annotations

import itertools

import pytest

from p2pkv.fetch.cost_model import (
    LAG_SHARE,
    PROBE_INTERVAL_S,
    CostModel,
    EngineDeadlines,
    LoadDeadlines,
)
from p2pkv.fetch.estimates import RateSample
from p2pkv.fetch.health import PeerHealth
from p2pkv.fetch.plan import IN_ARENA, Estimate, PlanLimit, Prefill, Source, source_runs
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.types import Tier
from tests.unit.fetch.deadlines import recompute_deadlines_s

MIB = 1 << 20
PEER = Source(7, Tier.DRAM)
PREFILL = Prefill(0.1)


class Scene:
    def __init__(self, bytes_per_s: float = 1e9) -> None:
        self.now = 0.0
        self.tried: list[tuple[int, bytes]] = []
        self.prepared: list[int] = []
        self.setup_s = 0.0
        self.peers = PeerHealth(
            lambda source: Estimate(0.001, bytes_per_s, spread=0.5),
            heard_at=lambda node: float("-inf"),
            clock=lambda: self.now,
            setup_s=lambda node: self.setup_s,
        )
        self.cost_model = CostModel(
            self.peers, link_bytes_per_s=1e10, salt=1,
            probe=lambda chain: self.tried.append((chain.namespace, *chain.hashes)),
            prepare=self.prepared.append, clock=lambda: self.now,
        )  # fmt: skip

    def learn(self, bytes_per_s: float) -> None:
        for _ in range(10):
            self.peers.on_pull_started(PEER, 16 * MIB)
            self.peers.on_pull_ended(PEER, 16 * MIB, RateSample(0.001, 0.001 + 16 * MIB / bytes_per_s, 16 * MIB))

    def plan(self, sources: list[list[Source]], prefill: Prefill | None = PREFILL) -> object:
        planned = self.cost_model.plan(source_runs(sources), block_bytes=MIB, prefill=prefill, deadline_s=60.0)
        self.cost_model.record_recompute(
            planned, Chain.of(3, [bytes([i]) * 16 for i in range(len(sources))]), source_runs(sources), block_bytes=MIB
        )
        return planned


def test_fast_peer_is_used_and_slow_peer_is_not() -> None:
    scene = Scene()
    scene.learn(1e9)
    assert scene.plan([[PEER]] * 8).stop == 8  # type: ignore[attr-defined]
    scene.learn(1e6)
    planned = scene.plan([[PEER]] * 8)
    assert (planned.stop, planned.limit) == (0, PlanLimit.RECOMPUTE)  # type: ignore[attr-defined]
    assert scene.cost_model.recomputed_blocks == 8


def test_local_prefix_is_used_even_if_the_remote_rest_is_recomputed() -> None:
    scene = Scene()
    scene.learn(1e6)
    planned = scene.plan([[IN_ARENA]] * 4 + [[PEER]] * 4)
    assert planned.stop == 4  # type: ignore[attr-defined]


def test_pull_is_skipped_if_engine_overhead_exceeds_the_saving() -> None:
    scene = Scene()
    scene.learn(1e9)
    assert scene.plan([[PEER]], Prefill(0.010)).stop == 1  # type: ignore[attr-defined]
    assert scene.plan([[PEER]], Prefill(0.010, overhead_s=0.012)).stop == 0  # type: ignore[attr-defined]


def test_only_planned_peers_are_connected_in_advance() -> None:
    scene = Scene()
    other = Source(8, Tier.DRAM)
    planned = scene.plan([[IN_ARENA], [PEER], [PEER, other]])
    scene.cost_model.preconnect(planned)  # type: ignore[arg-type]
    assert set(scene.prepared) == {run.source.node for run in planned.runs} - {0}  # type: ignore[attr-defined]
    assert scene.prepared
    scene.prepared.clear()
    scene.learn(1e6)
    scene.cost_model.preconnect(scene.plan([[PEER]] * 8))  # type: ignore[arg-type]
    assert scene.prepared == []


def test_connection_setup_counts_as_pull_cost() -> None:
    scene = Scene()
    scene.learn(1e9)
    assert scene.plan([[PEER]] * 4, Prefill(0.02)).stop == 4  # type: ignore[attr-defined]
    scene.setup_s = 0.1
    assert scene.plan([[PEER]] * 4, Prefill(0.02)).stop == 0  # type: ignore[attr-defined]
    planned = scene.plan([[PEER]] * 4, Prefill(0.3))
    assert planned.stop == 4  # type: ignore[attr-defined]
    assert recompute_deadlines_s(planned, 4, Prefill(0.3))[0] > 1.2 * scene.setup_s, "it is given the time"  # type: ignore[arg-type]


def test_everything_is_pulled_without_a_prefill_rate() -> None:
    scene = Scene()
    scene.learn(1e6)
    assert scene.plan([[PEER]] * 8, None).stop == 8  # type: ignore[attr-defined]


def test_slow_source_is_probed_when_its_estimate_is_stale() -> None:
    scene = Scene()
    scene.learn(1e6)
    scene.plan([[PEER]] * 8)
    assert scene.tried == [], "it has just been seen to be slow"
    scene.now += PROBE_INTERVAL_S + 1
    for _ in range(5):
        scene.plan([[PEER]] * 8)
    assert scene.tried == [(3, bytes(16))], "once"
    scene.now += PROBE_INTERVAL_S + 1
    scene.plan([[PEER]] * 8)
    assert len(scene.tried) == 2


def test_source_is_probed_after_a_local_prefix() -> None:
    """The previous probe's block is now local. Without another probe, a wrong estimate would never be corrected."""
    scene = Scene()
    scene.learn(1e6)
    scene.now += PROBE_INTERVAL_S + 1
    scene.plan([[IN_ARENA]] * 2 + [[PEER]] * 6)
    assert scene.tried == [(3, bytes([2]) * 16)]
    scene.now += PROBE_INTERVAL_S + 1
    scene.plan([[IN_ARENA]] * 8)
    assert len(scene.tried) == 1, "there is nothing to try"


def test_unresponsive_peer_is_left_out_of_plans() -> None:
    scene = Scene()
    scene.learn(1e9)
    scene.peers.record_timeout(PEER.node)
    assert scene.plan([[PEER]] * 8).stop == 0  # type: ignore[attr-defined]


def test_pull_may_lag_prefill_by_five_percent() -> None:
    scene = Scene()
    planned = scene.cost_model.plan([(range(10), [PEER])], block_bytes=MIB, prefill=Prefill(1.0), deadline_s=60.0)
    until = recompute_deadlines_s(planned, 10, Prefill(1.0))
    assert until[0] == pytest.approx(LAG_SHARE * 10)
    assert [b - a for a, b in itertools.pairwise(until)] == pytest.approx([1.0] * 9)


def test_pull_may_take_half_as_long_again_as_planned() -> None:
    scene = Scene()
    scene.learn(2e7)
    planned = scene.cost_model.plan([(range(10), [PEER])], block_bytes=MIB, prefill=PREFILL, deadline_s=60.0)
    until = recompute_deadlines_s(planned, 10, PREFILL)
    assert planned.stop == 10 and all(late > 1.4 * planned.arrival_s(at) for at, late in enumerate(until))


def test_own_pending_pulls_do_not_cause_recompute() -> None:
    """The engine would also have to prefill the earlier prompts first, so pulling them helps the later ones too."""
    scene = Scene()
    scene.learn(1e9)
    scene.peers.on_pull_started(PEER, 10_000 * MIB)
    assert scene.plan([[PEER]] * 8).stop == 8  # type: ignore[attr-defined]


def burst(race: EngineDeadlines, loads: int, blocks: int) -> list[LoadDeadlines]:
    """Return loads that start together from a source that is estimated to be fast."""
    planned = Scene().plan([[PEER]] * blocks)
    return [LoadDeadlines(race, planned, blocks, PREFILL, 0.0) for _ in range(loads)]


def test_burst_served_faster_than_prefill_never_times_out() -> None:
    """The loads share a link, so each first block arrives much later than it would for a single load."""
    runners = burst(EngineDeadlines(), loads=12, blocks=4)
    now = 0.0
    for position in range(4):
        for runner in runners:
            now += PREFILL.block_s / 4
            assert now < min(other.until(position) for other in runners), (position, now)
            runner.on_received(Ranges.of([position]))


def test_burst_from_stalled_source_loses_five_percent_of_prefill() -> None:
    race = EngineDeadlines()
    runners = burst(race, loads=12, blocks=4)
    all_s = 12 * PREFILL.of(0, 4)
    assert all(runner.until(0) <= LAG_SHARE * all_s + 0.02 for runner in runners)
    for runner in runners:
        runner.leave()
    assert race.open_s == pytest.approx(0.0)
    assert burst(race, 1, 4)[0].until(0) == pytest.approx(LAG_SHARE * PREFILL.of(0, 4)), "as if alone again"


def test_received_blocks_extend_only_other_loads_deadlines() -> None:
    race = EngineDeadlines()
    first, second = burst(race, loads=2, blocks=4)
    before = first.until(1), second.until(1)
    first.on_received(Ranges.of([0]))
    assert (first.until(1), second.until(1)) == pytest.approx((before[0], before[1] + PREFILL.block_s))


def test_lookup_that_is_not_counted_also_probes_a_slow_source() -> None:
    scene = Scene()
    scene.learn(1e6)
    scene.now += PROBE_INTERVAL_S + 1
    chain, sources = Chain.of(3, [bytes(16)]), source_runs([[PEER]])
    assert scene.cost_model.blocks_to_load(1, chain, sources, block_bytes=MIB, prefill=PREFILL, counted=False) == 0
    assert scene.tried == [(3, bytes(16))]
    assert scene.cost_model.recomputed_blocks == 0
