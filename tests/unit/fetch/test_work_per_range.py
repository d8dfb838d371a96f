"""The fetcher's work follows ranges and time, and fragmented requests still get each block's own result."""

from __future__ import annotations

import asyncio
import itertools
import math
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv.fetch import request as request_module
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.plan import Estimate, Source, source_runs
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.types import Status, Tier
from tests.unit.fetch.fakes import KEYS, LENGTH, NS, Bench, paused, record_into, responds, settle

NEVER_S = 600.0


async def lines_to_fetch(bench: Bench, *prompts: list[bytes]) -> int:
    """Fetch prompts concurrently, and return the number of the package's lines that this executed."""
    count, before = itertools.count(), sys.gettrace()

    def trace(frame, *_):
        if frame.f_globals["__name__"].startswith("p2pkv."):
            next(count)
            return trace
        return None

    sys.settrace(trace)
    try:
        results = await asyncio.gather(*(bench.fetch(keys, NEVER_S) for keys in prompts))
    finally:
        sys.settrace(before)
    assert set(itertools.chain(*results)) == {Status.OK} and bench.is_clean()
    return next(count)


@pytest.mark.parametrize("first_holder", [Status.OK, Status.MISS])
async def test_python_work_does_not_grow_with_the_prompt(first_holder: Status, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_module, "CHECK_DELAY_S", NEVER_S)

    async def lines(blocks: int) -> int:
        bench = Bench(responds(lambda _: first_holder), responds(), room=blocks)
        keys = [n.to_bytes(8) for n in range(blocks)]
        return await lines_to_fetch(bench, keys, keys[7:])

    assert await lines(6_144) < 1.2 * await lines(1_536)


@pytest.mark.parametrize(
    ("early_blocks", "interval_s", "sizes"), [(100, 0, [64]), (8, 0, [8] * 8), (8, NEVER_S, [8, 56])]
)
async def test_progress_is_delivered_in_large_parts_at_a_bounded_rate(
    early_blocks: int, interval_s: float, sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(request_module, "EARLY_DELIVERY_BYTES", early_blocks * LENGTH)
    monkeypatch.setattr(request_module, "EARLY_DELIVERY_INTERVAL_S", interval_s)
    monkeypatch.setattr(request_module, "CHECK_DELAY_S", NEVER_S)
    monkeypatch.setattr(request_module, "DELIVERY_DELAY_S", NEVER_S)

    async def one_by_one(request: PullRequest) -> PullResult:
        for i in reversed(range(64)):
            settle(request, {i: Status.OK})
            await asyncio.sleep(0)
        return PullResult(bytes(64), 0)

    reports: list[Fetched] = []
    await Bench(one_by_one).fetcher.fetch(Chain.of(NS, [n.to_bytes(8) for n in range(64)]), NEVER_S, reports.append)
    assert [len(each.positions) for each in reports] == sizes


@pytest.mark.parametrize(
    ("holders", "age_s", "until", "blocks"),
    [(1, 0, None, 5), (2, 0, None, 1), (1, math.inf, None, 1), (1, 0, lambda _: math.inf, 1)],
    ids=["only source", "two sources", "unmeasured", "recompute deadline"],
)
async def test_long_batches_need_a_single_measured_source(holders: int, age_s: float, until, blocks: int) -> None:
    bench = Bench(*[responds()] * holders)
    bench.fetcher.estimate, bench.known.age_s = lambda _: Estimate(0.0, 10 * LENGTH), lambda _: age_s
    await bench.fetcher.fetch(Chain.of(NS, KEYS), NEVER_S, record_into({}), until=until)
    assert len(bench.peers[1].asked[0]) == blocks


async def test_window_is_shared_and_does_not_wait_for_the_slowest_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.fetch.schedule.LATE_GRACE_S", NEVER_S)
    bench, reports = Bench(paused(asyncio.Event(), asyncio.Event()), responds()), asyncio.Queue[Fetched]()
    bench.fetcher.estimate = lambda _: Estimate(0.0, 100 * LENGTH)
    bench.fetcher.stall_s = bench.fetcher.lost_s = NEVER_S
    bench.fetcher.fetch(Chain.of(NS, [n.to_bytes(8) for n in range(64)]), NEVER_S, reports.put_nowait, window=8)
    assert [len((await reports.get()).positions) for _ in range(6)] == [4] * 6
    assert list(map(len, bench.peers[1].asked)) == [4]
    await bench.fetcher.stop()


async def stalls_after_one_block(request: PullRequest) -> PullResult:
    settle(request, {0: Status.OK})
    return await paused(asyncio.Event(), asyncio.Event())(request)


async def test_received_block_does_not_wait_for_a_stalled_pull(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_module, "CHECK_DELAY_S", NEVER_S)
    bench, reports = Bench(stalls_after_one_block), asyncio.Queue[Fetched]()
    bench.fetcher.fetch(Chain.of(NS, KEYS), NEVER_S, reports.put_nowait)
    assert await reports.get() == Fetched(Ranges.span(0, 1), Status.OK, False)
    await bench.fetcher.stop()
    assert bench.is_clean()


async def test_block_that_awaits_delivery_is_not_recomputed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_module, "DELIVERY_DELAY_S", NEVER_S)
    bench, reported = Bench(stalls_after_one_block), {}
    await bench.fetcher.fetch(
        Chain.of(NS, KEYS[:2]), NEVER_S, record_into(reported), until=lambda _: 0.0 if bench.landing.here else math.inf
    )
    assert reported == {0: Status.OK, 1: Status.RECOMPUTE} and bench.is_clean()


async def test_undelivered_blocks_of_another_fetch_extend_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_module, "CHECK_DELAY_S", NEVER_S)
    monkeypatch.setattr(request_module, "DELIVERY_DELAY_S", NEVER_S)
    bench, first, second = Bench(stalls_after_one_block), {}, {}
    bench.fetcher.fetch(Chain.of(NS, KEYS[:2]), NEVER_S, record_into(first))
    await asyncio.sleep(0)
    bench.fetcher.fetch(Chain.of(NS, KEYS[2:]), NEVER_S, record_into(second), until=lambda _: math.inf if first else 0)
    assert not second
    await bench.fetcher.stop()


async def test_exception_in_the_callback_leaks_no_slot_or_claim() -> None:
    bench = Bench(responds())
    with pytest.raises(ZeroDivisionError):
        await bench.fetcher.fetch(Chain.of(NS, KEYS), NEVER_S, lambda _: 1 // 0)
    assert bench.is_clean() and bench.fetcher.admission.used_bytes == 0


async def test_unknown_status_from_a_peer_is_invalid() -> None:
    assert await Bench(responds(lambda _: 200)).fetch(KEYS[:2]) == [Status.INVALID] * 2


@given(st.lists(st.lists(st.sampled_from(KEYS), max_size=8), min_size=2, max_size=4), st.sets(st.sampled_from(KEYS)))
def test_overlapping_fetches_in_any_order_get_their_own_results(prompts: list[list[bytes]], held: set[bytes]) -> None:
    def status_of(key: bytes) -> Status:
        return Status.OK if key in held else Status.MISS

    async def run() -> None:
        bench = Bench(responds(status_of))
        results = await asyncio.gather(*(bench.fetch(keys, NEVER_S) for keys in prompts))
        assert results == [list(map(status_of, keys)) for keys in prompts]
        pulled = [key for asked in bench.peers[1].asked for key in asked if key in held]
        assert len(pulled) == len(set(pulled)) and bench.is_clean()

    asyncio.run(run())


async def test_work_for_a_fetch_that_joins_in_reverse_is_linear(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_module, "CHECK_DELAY_S", NEVER_S)

    async def lines(blocks: int) -> int:
        bench, keys = Bench(responds(), room=blocks), [n.to_bytes(8) for n in range(blocks)]
        bench.fetcher.estimate = lambda _: Estimate(0.0, 1e9)
        bench.fetcher.batch_bytes_max = lambda: 8 * LENGTH
        return await lines_to_fetch(bench, keys, keys[::-1])

    assert await lines(1_024) < 4.4 * await lines(256)


async def test_planning_visits_a_bounded_number_of_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_module, "CHECK_DELAY_S", NEVER_S)
    monkeypatch.setattr("p2pkv.fetch.schedule.HORIZON_RUNS", 16)
    both = [Source(1, Tier.DRAM), Source(2, Tier.DRAM)]

    async def lines(blocks: int) -> int:
        bench = Bench(responds(), responds(), room=blocks)
        bench.fetcher.estimate = lambda _: Estimate(0.0, 1e9)
        bench.fetcher.holders = lambda chain: source_runs(both[n % 2 :] for n in range(len(chain)))
        return await lines_to_fetch(bench, [n.to_bytes(8) for n in range(blocks)])

    assert await lines(2_048) < 5 * await lines(512)
