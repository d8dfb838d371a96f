"""Simulate fetches under virtual time, and compare their duration with the links' combined capacity."""

from __future__ import annotations

import itertools
import math
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.agent.peers.probes import DISK_ESTIMATE, SHARED_ESTIMATE
from p2pkv.fetch.plan import Estimate, Source
from p2pkv.fetch.schedule import BUSY_PAUSE_MAX_S, TAKEOVERS_MAX, TRIES_MAX, Schedule
from p2pkv.ranges import Ranges
from p2pkv.types import Tier
from tests.unit.fetch.simulation import DEFAULT_ESTIMATE, MIB, Link, Simulation

GIGABIT = 125e6
A, B, C, D = (Source(node, Tier.DRAM) for node in (1, 2, 3, 4))
BLOCKS = 256
ONE_S = BLOCKS * MIB / GIGABIT


def run(links: dict[Source, Link], blocks: int = BLOCKS) -> Simulation:
    return Simulation(links, [list(links)] * blocks)


def test_four_equal_holders_are_almost_four_times_as_fast_as_one() -> None:
    one = run({A: Link(GIGABIT)}).to_end()
    four = run({source: Link(GIGABIT) for source in (A, B, C, D)}).to_end()
    assert one == pytest.approx(ONE_S, rel=0.02)
    assert one / four > 3.8


def test_blocks_arrive_roughly_in_chain_order() -> None:
    done = run({source: Link(GIGABIT) for source in (A, B, C, D)})
    took = done.to_end()
    early = max(done.landed_at[position] for position in range(BLOCKS // 4))
    assert early < 0.4 * took


@pytest.mark.parametrize(
    "bad",
    [
        Link(GIGABIT / 100),
        Link(GIGABIT, stops_at=0.0, noticed_s=0.1),
        Link(GIGABIT, stops_at=0.2, noticed_s=0.1),
        Link(GIGABIT, stops_at=0.2, noticed_s=0.5),
        Link(GIGABIT, stops_at=0.45, noticed_s=0.5),
    ],
    ids=["a hundredth of the speed", "dead before", "killed", "silent", "silent near the end"],
)
def test_one_bad_holder_of_four_adds_little_delay(bad: Link) -> None:
    three = run({source: Link(GIGABIT) for source in (A, B, C)}).to_end()
    done = run({source: Link(GIGABIT) for source in (A, B, C)} | {D: bad})
    assert done.to_end() < 1.2 * three
    assert not done.exhausted


def test_unequal_links_reach_their_combined_throughput() -> None:
    speeds = {A: GIGABIT, B: GIGABIT / 2, C: GIGABIT / 4, D: GIGABIT / 8}
    took = run({source: Link(speed) for source, speed in speeds.items()}).to_end()
    assert took < 1.15 * BLOCKS * MIB / sum(speeds.values())


def test_only_holder_is_kept_even_if_slow() -> None:
    done = run({A: Link(GIGABIT / 1000)}, blocks=8)
    done.to_end()
    assert len(done.asked) == 1 and len(done.landed_at) == 8


def test_small_fetch_is_one_pull_however_many_holders() -> None:
    done = Simulation({source: Link(1.25e9) for source in (A, B, C, D)}, [[A, B, C, D]] * 4, block_bytes=64 << 10)
    done.to_end()
    assert len(done.asked) == 1


def test_long_fetch_is_assigned_one_horizon_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.fetch.schedule.HORIZON_BLOCKS", 1_024)
    done = Simulation({A: Link(1.25e9), B: Link(1.25e9)}, [[A, B]] * 5000, block_bytes=64 << 10)
    took = done.to_end()
    assert len(done.landed_at) == 5000
    assert took < 1.15 * 5000 * (64 << 10) / 2.5e9


def test_scheduling_cost_per_block_does_not_grow_with_length() -> None:
    def lines_per_block(blocks: int) -> float:
        schedule = Schedule(lambda source: DEFAULT_ESTIMATE, block_bytes=MIB, batch_bytes_max=lambda: 1 << 30)
        schedule.offer(Ranges.span(0, blocks), [A])
        lines, before = itertools.count(), sys.gettrace()

        def count(*_):
            next(lines)
            return count

        sys.settrace(count)
        try:
            while not schedule.exhausted() and (batch := schedule.next(0.0)) is not None:
                schedule.requested(batch)
                schedule.received(batch, batch.positions, 0.0)
                schedule.withdraw(batch.positions)
                schedule.ended(batch)
        finally:
            sys.settrace(before)
        return next(lines) / blocks

    assert lines_per_block(4_096) < 1.2 * lines_per_block(1_024)


def test_slow_source_delivers_only_its_exclusive_blocks() -> None:
    links = {A: Link(GIGABIT), B: Link(GIGABIT / 20)}
    done = Simulation(links, [[B]] * 4 + [[A, B]] * 60)
    took = done.to_end()
    alone = 4 * MIB / (GIGABIT / 20)
    assert took < 1.3 * max(alone, 60 * MIB / GIGABIT)


def test_late_source_is_retried_as_a_last_resort() -> None:
    """Three sources are slower than estimated and take a block over from each other, and the fourth is dead."""
    links = {source: Link(1e5) for source in (A, B, C)} | {D: Link(1e5, stops_at=0.0)}
    done = Simulation(links, [[D, A], [A, B, C, D]])
    done.to_end()
    assert set(done.landed_at) == {0, 1}


def test_intermittently_busy_source_is_retried_until_done() -> None:
    """The source may be busy because of this node's own pulls (transport.serve_max)."""
    schedule = Schedule(lambda source: DEFAULT_ESTIMATE, block_bytes=MIB, batch_bytes_max=lambda: MIB)
    now, waited = 0.0, []
    for position in range(20):
        schedule.offer(Ranges.of([position]), [A])
    for answers in [*[["busy"] * 3 + ["here"]] * 19, ["busy"] * 12 + ["here"]]:
        for answer in answers:
            batch = schedule.next(now)
            assert batch is not None
            schedule.requested(batch)
            [position] = batch.positions
            if answer == "busy":
                schedule.busy(batch, batch.positions, now)
            else:
                schedule.received(batch, Ranges.of([position]), now)
            schedule.ended(batch)
            assert not schedule.exhausted()
            if answer == "busy":
                waited.append(schedule.wake_at(now) - now)
                now = schedule.wake_at(now)
    assert waited[:57] == pytest.approx([0.01, 0.02, 0.04] * 19)
    assert max(waited) == pytest.approx(BUSY_PAUSE_MAX_S)


@settings(max_examples=150, deadline=None)
@given(st.data())
def test_each_block_arrives_once_or_exhausts_its_attempts(data: st.DataObject) -> None:
    speeds = st.floats(1e5, 1e10)
    links = {
        source: Link(
            data.draw(speeds), stops_at=data.draw(st.one_of(st.just(math.inf), st.floats(0, 2))), noticed_s=0.1
        )
        for source in (A, B, C, D)[: data.draw(st.integers(1, 4))]
    }
    holders = data.draw(st.lists(st.lists(st.sampled_from(list(links)), unique=True), max_size=40))
    done = Simulation(links, holders)
    done.to_end()
    asked: dict[int, list[Source]] = {}
    for source, positions in done.asked:
        for position in positions:
            assert source in holders[position]
            asked.setdefault(position, []).append(source)
    for position, sources in enumerate(holders):
        assert (position in done.landed_at) != (position in done.exhausted)
        assert len(asked.get(position, [])) <= TRIES_MAX + TAKEOVERS_MAX
        if any(links[source].stops_at == math.inf for source in sources):
            assert position in done.landed_at


def test_the_first_read_of_a_lower_tier_is_small() -> None:
    """A batch's blocks are read concurrently, so in a large batch the first block would miss its deadline."""
    for estimate in DISK_ESTIMATE, SHARED_ESTIMATE:
        schedule = Schedule(
            lambda source, known=estimate: known,
            block_bytes=4 << 20,
            batch_bytes_max=lambda: 1 << 30,
        )
        schedule.offer(Ranges.span(0, 16), [Source(1, Tier.SHARED)])
        assert schedule.next(0.0).positions == Ranges.span(0, 2)


def test_batch_is_not_taken_over_between_two_progress_reports() -> None:
    schedule = Schedule(lambda source: Estimate(0.001, 50e9), block_bytes=MIB, batch_bytes_max=lambda: 1 << 40)
    schedule.offer(Ranges.span(0, 4_000), [A, B])
    schedule.pause(B.node)
    schedule.requested(batch := schedule.next(0.0))
    schedule.resume(B.node)
    schedule.received(batch, batch.positions[:1_000], 0.02)
    assert schedule.late(0.04) == []
    assert schedule.late(0.05) == [batch]
