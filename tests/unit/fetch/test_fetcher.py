"""The fetcher with a fake store and fake transports: every block is reported once and in time, and no slot leaks."""

from __future__ import annotations

import asyncio
import time
from array import array
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv.fetch.breaker import Fault
from p2pkv.fetch.destination import Fetched
from p2pkv.fetch.estimates import Estimates
from p2pkv.fetch.fetcher import Fetcher
from p2pkv.fetch.plan import Estimate, Source, source_runs
from p2pkv.fetch.schedule import BUSY_PAUSE_S, HORIZON_BLOCKS, TRIES_MAX
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY
from p2pkv.transport.base import PullRequest, PullResult
from p2pkv.types import Status, Tier
from tests.unit.fetch.fakes import (
    KEYS,
    LENGTH,
    NS,
    Bench,
    Peer,
    paused,
    record_into,
    responds,
    settle,
)


def ignore_result(each: Fetched) -> None:
    """Ignore a fetch result."""


async def test_remote_blocks_are_stored_locally() -> None:
    bench = Bench(responds())
    assert await bench.fetch(KEYS) == [Status.OK] * 6
    assert bench.landing.here == set(KEYS)
    assert bench.is_clean() and bench.fetcher.stats.blocks_pulled == 6


@pytest.mark.parametrize("saved", [6, 4, 0])
@pytest.mark.parametrize("staged", [Status.OK, Status.MISS])
async def test_peer_stages_only_the_pages_that_its_arena_lacks(saved: int, staged: Status) -> None:
    arena = Peer(responds(lambda key: Status.OK if key in KEYS[:saved] else Status.MISS))
    bench, pages, pulls = Bench(), Peer(responds(lambda _: staged)), []
    bench.fetcher = Fetcher(
        destination=bench.landing,
        holders=lambda chain: source_runs([[Source(2, Tier.HBM)]] * len(chain)),
        transport=lambda source: arena if source.tier is Tier.DRAM else pages,
        peers=bench.known,
        in_flight_bytes=1 << 30,
        on_pulled=pulls.append,
    )
    statuses = await bench.fetch(KEYS)
    assert statuses == [Status.OK] * saved + [staged] * (6 - saved)
    assert (arena.asked, pages.asked) == ([KEYS], [KEYS[saved:]] * (saved < 6))
    assert sum(each.blocks for each in pulls) == statuses.count(Status.OK)
    assert sum(len(each.failed) for each in pulls) == statuses.count(Status.MISS)
    assert bench.is_clean()


async def test_block_without_holder_is_a_miss_and_uses_no_slot() -> None:
    bench = Bench(responds(), held={KEYS[0]: [1]})
    assert await bench.fetch(KEYS[:3]) == [Status.OK, Status.MISS, Status.MISS]
    assert len(bench.landing.slots) == 1 and bench.is_clean()


@pytest.mark.parametrize("connecting", [True, False])
async def test_slow_connect_does_not_lower_the_throughput_estimate(connecting: bool) -> None:
    """A pull that is cancelled in favor of recomputing lowers the estimate only if it was already connected."""

    async def never(request: PullRequest) -> PullResult:
        ended = asyncio.Event()
        request.cancel.on_cancel(ended.set)
        began = time.monotonic()
        await ended.wait()
        took_s = time.monotonic() - began
        return PullResult(bytes([Status.LOST]), 0, "cancelled", setup_s=took_s if connecting else 0.0)

    bench = Bench(never)
    bench.known.estimates = Estimates(lambda source: Estimate(0.1, 1e9))  # longer than any event loop stall
    before = bench.known.estimate(Source(1, Tier.DRAM)).bytes_per_s
    reported: list[Status] = []
    until = time.monotonic() + 0.3
    await bench.fetcher.fetch(
        Chain.of(NS, KEYS[:1]),
        5.0,
        lambda each: reported.extend(each.status for _ in each.positions),
        until=lambda _: until,
    )
    assert reported == [Status.RECOMPUTE] and bench.is_clean()
    after = bench.known.estimate(Source(1, Tier.DRAM)).bytes_per_s
    assert after == pytest.approx(before) if connecting else after < before / 2


async def test_local_blocks_are_not_requested() -> None:
    bench = Bench(responds())
    bench.landing.here.add(KEYS[0])
    assert await bench.fetch(KEYS[:2]) == [Status.OK, Status.OK]
    assert bench.peers[1].asked == [[KEYS[1]]]


@pytest.mark.parametrize(
    "bad", [Status.MISS, Status.REJECTED, Status.TIMEOUT, Status.UNREACHABLE, Status.BUSY, Status.INVALID]
)
async def test_failed_blocks_go_to_the_next_holder(bad: Status) -> None:
    bench = Bench(responds(lambda key: bad if key in KEYS[2:4] else Status.OK), responds())
    assert await bench.fetch(KEYS) == [Status.OK] * 6
    assert bench.peers[2].asked == [KEYS[2:4]]
    assert bench.fetcher.stats.blocks_rejected == (2 if bad is Status.REJECTED else 0)
    assert bench.is_clean()


@pytest.mark.parametrize(
    ("how", "its_fault"),
    [
        (Status.REJECTED, True),
        (Status.UNREACHABLE, True),
        (Status.TIMEOUT, True),  # only some blocks time out
        (Status.MISS, False),
        (Status.BUSY, False),
        (Status.LOST, False),
    ],
)
async def test_holder_failure_rate_is_measured(how: Status, its_fault: bool) -> None:
    bench = Bench(responds(lambda key: how if key in KEYS[2:4] else Status.OK), responds())
    assert await bench.fetch(KEYS) == [Status.OK] * 6
    assert (bench.known.estimate(Source(1, Tier.DRAM)).failing > 0.0) == its_fault
    assert bench.known.estimate(Source(2, Tier.DRAM)).failing == 0.0


async def test_timeout_opens_the_breaker_without_changing_the_failure_rate() -> None:
    bench = Bench(responds(lambda _: Status.TIMEOUT), responds())
    assert await bench.fetch(KEYS) == [Status.OK] * 6
    assert not bench.known.usable(1)
    assert bench.known.estimate(Source(1, Tier.DRAM)).failing == 0.0


async def test_failed_holder_is_not_retried() -> None:
    bench = Bench(responds(lambda _: Status.UNREACHABLE))
    assert Status.OK not in await bench.fetch(KEYS)
    assert len(bench.peers[1].asked) == 1 and bench.is_clean()


async def test_unresponsive_holder_costs_one_wait_until_a_probe_succeeds() -> None:
    bench = Bench(responds(lambda _: Status.TIMEOUT), responds())
    for key in KEYS[:3]:
        assert await bench.fetch([key]) == [Status.OK]
    assert len(bench.peers[1].asked) == 1
    bench.known.record_success(1)
    assert await bench.fetch(KEYS[3:4]) == [Status.OK]
    assert len(bench.peers[1].asked) == 2


async def test_fetch_fails_at_once_if_the_only_holder_is_unresponsive() -> None:
    bench = Bench(responds(lambda _: Status.TIMEOUT))
    await bench.fetch(KEYS[:1])
    assert await bench.fetch(KEYS[1:2]) == [Status.MISS]
    assert len(bench.peers[1].asked) == 1


@pytest.mark.parametrize("bad", [Status.MISS, Status.INVALID])
async def test_responding_holder_is_not_treated_as_stalled(bad: Status) -> None:
    bench = Bench(responds(lambda _: bad))
    await bench.fetch(KEYS[:1])
    await bench.fetch(KEYS[1:2])
    assert len(bench.peers[1].asked) == 2


async def test_holder_of_only_corrupt_blocks_is_not_retried() -> None:
    bench = Bench(responds(lambda _: Status.REJECTED))
    for key in KEYS[:6]:
        assert Status.OK not in await bench.fetch([key])
    assert len(bench.peers[1].asked) == Fault.WRONG.value


async def test_excluded_blocks_are_not_requested_from_the_holder() -> None:
    bench = Bench(responds(), responds(), held={KEYS[0]: [1], KEYS[1]: [1, 2], KEYS[2]: [1, 2]})
    for key in KEYS[:2]:
        bench.exclusions.add(1, NS, key, 0.0)
    assert await bench.fetch(KEYS[:3]) == [Status.MISS, Status.OK, Status.OK]
    assert [peer.asked for peer in bench.peers.values()] == [[[KEYS[2]]], [[KEYS[1]]]]


async def test_busy_holder_is_retried_after_a_backoff() -> None:
    answers = iter([Status.BUSY, Status.BUSY, Status.OK])
    bench = Bench(responds(lambda _: next(answers)))
    assert await bench.fetch(KEYS[:1]) == [Status.OK]
    assert len(bench.peers[1].asked) == 3 and bench.is_clean()


async def test_backoff_ending_during_a_loop_stall_wakes_the_fetch() -> None:
    answers = iter([Status.BUSY, Status.OK])

    def answer(_: bytes) -> Status:
        asyncio.get_running_loop().call_soon(time.sleep, 0.03)
        return next(answers)

    bench = Bench(responds(answer))
    assert await bench.fetch(KEYS[:1], deadline_s=2.0) == [Status.OK]


async def test_always_busy_holder_is_retried_until_the_deadline() -> None:
    bench = Bench(responds(lambda _: Status.BUSY))
    assert await bench.fetch(KEYS[:1], deadline_s=0.2) == [Status.BUSY]
    assert 1 < len(bench.peers[1].asked) < 10 and bench.is_clean()


async def test_short_deadline_is_not_held_against_the_peer() -> None:
    """One caller's short deadline must not block the peer for callers with more time."""
    bench = Bench(responds(after_s=0.1))
    assert Status.OK not in await bench.fetch(KEYS[:1], deadline_s=0.005)
    assert await bench.fetch(KEYS[1:2]) == [Status.OK]


async def test_attempts_per_block_are_bounded() -> None:
    bench = Bench(*[responds(lambda _: Status.MISS)] * 6)
    assert Status.OK not in await bench.fetch(KEYS[:1])
    assert sum(len(peer.asked) for peer in bench.peers.values()) == TRIES_MAX


async def test_unsafe_slots_are_quarantined_under_the_transport_token() -> None:
    bench = Bench(responds(lambda key: Status.OK if key == KEYS[0] else Status.TIMEOUT, unsafe=True))
    statuses = await bench.fetch(KEYS[:3])
    assert statuses[0] is Status.OK and Status.OK not in statuses[1:]
    assert [slot.end for slot in bench.landing.slots] == ["committed", "quarantined", "quarantined"]
    assert set(bench.landing.tokens) == {("made-up", 77)}


async def test_full_store_reports_no_space() -> None:
    bench = Bench(responds(), room=4)
    assert sorted(await bench.fetch(KEYS)) == [Status.OK] * 4 + [Status.NO_SPACE] * 2


async def test_block_being_written_is_busy() -> None:
    bench = Bench(responds())
    bench.landing.reserve(NS, KEYS[0])
    assert await bench.fetch(KEYS[:2]) == [Status.BUSY, Status.OK]


async def test_slightly_early_timeout_is_not_held_against_the_node() -> None:
    """The event loop's timers count whole milliseconds, and so may the transport's."""

    async def ends_early(request: PullRequest) -> PullResult:
        return PullResult(bytes([Status.TIMEOUT]) * len(request.hashes), 0, "cannot connect in time")

    bench = Bench(ends_early)
    assert Status.OK not in await bench.fetch(KEYS[:1], deadline_s=0.003)
    assert bench.known.usable(1)
    assert Status.OK not in await bench.fetch(KEYS[:1], deadline_s=5.0)
    assert not bench.known.usable(1), "with all the time that it could want it said nothing"


async def test_blocks_after_a_slightly_early_timeout_are_timeouts_not_misses(
    monkeypatch,
) -> None:
    async def ends_early(request: PullRequest) -> PullResult:
        return PullResult(bytes([Status.TIMEOUT]) * len(request.hashes), 0, "no time left")

    monkeypatch.setattr("p2pkv.fetch.request.EARLY_S", 10.0)
    bench = Bench(ends_early, in_flight_bytes=LENGTH)
    assert await bench.fetch(KEYS) == [Status.TIMEOUT] * len(KEYS)
    assert sum(map(len, bench.peers[1].asked)) < len(KEYS)


async def test_a_slow_peer_costs_no_more_than_the_deadline() -> None:
    bench = Bench(responds(after_s=60))
    statuses = await bench.fetch(KEYS, deadline_s=0.1)
    assert Status.OK not in statuses and bench.is_clean()


async def test_concurrent_fetch_joins_the_running_pull() -> None:
    bench = Bench(responds(after_s=0.05))
    answers = await asyncio.gather(*(bench.fetch(KEYS) for _ in range(5)))
    assert answers == [[Status.OK] * 6] * 5
    assert len(bench.peers[1].asked) == 1 and bench.is_clean()


async def test_joined_fetch_retries_after_the_pull_fails() -> None:
    first = True

    async def once_badly(request: PullRequest) -> PullResult:
        nonlocal first
        await asyncio.sleep(0.02)
        if first:
            first = False
            return PullResult(bytes([Status.UNREACHABLE]) * len(request.hashes), 0)
        return await responds()(request)

    bench = Bench(once_badly)
    mine, joined = await asyncio.gather(bench.fetch(KEYS[:1]), bench.fetch(KEYS[:1]))
    assert mine == [Status.UNREACHABLE] and joined == [Status.OK]


async def test_joined_fetch_keeps_its_own_deadline() -> None:
    bench = Bench(responds(after_s=0.6))
    patient = asyncio.ensure_future(bench.fetch(KEYS[:1], 5.0))
    await asyncio.sleep(0)
    assert await bench.fetch(KEYS[:1], 0.05) == [Status.TIMEOUT]
    assert await patient == [Status.OK]


async def test_duplicate_key_is_pulled_once_and_reported_twice() -> None:
    bench = Bench(responds())
    assert await bench.fetch([KEYS[0], KEYS[1], KEYS[0]]) == [Status.OK] * 3
    assert bench.peers[1].asked == [KEYS[:2]] and bench.is_clean()


async def test_transport_exception_loses_no_slot_or_report() -> None:
    async def broken(_: PullRequest) -> PullResult:
        raise RuntimeError("a bug")

    bench = Bench(broken)
    reported: list[Status] = []
    task = bench.fetcher.fetch(
        Chain.of(NS, KEYS), 1.0, lambda each: reported.extend(each.status for _ in each.positions)
    )
    await asyncio.wait([task])
    assert len(reported) == 6 and Status.OK not in reported
    assert bench.is_clean()
    with pytest.raises(RuntimeError):
        task.result()


@settings(max_examples=60, deadline=None)
@given(st.data())
def test_any_peer_behavior_reports_each_block_once_and_closes_all_slots(data: st.DataObject) -> None:
    outcomes = st.sampled_from([s for s in Status if s is not Status.EXISTS])
    tables = [{key: data.draw(outcomes) for key in KEYS} for _ in range(data.draw(st.integers(1, 4), label="peers"))]
    held = {key: data.draw(st.lists(st.integers(1, len(tables)), unique=True)) for key in KEYS}
    keys = data.draw(st.lists(st.sampled_from(KEYS), max_size=8))
    here = data.draw(st.sets(st.sampled_from(KEYS)))

    async def run() -> None:
        bench = Bench(*(responds(table.__getitem__, unsafe=True) for table in tables), held=held)
        bench.landing.here = set(here)
        statuses = await bench.fetch(keys, deadline_s=0.1)  # a busy peer stays busy
        for key, status in zip(keys, statuses, strict=True):
            if held[key]:
                if status is not Status.TIMEOUT:  # a block may still arrive just after the deadline
                    assert (status is Status.OK) == (key in bench.landing.here)
            else:
                assert status is not Status.OK
        assert bench.is_clean()

    asyncio.run(run())


async def test_joined_background_fetch_gets_foreground_priority() -> None:
    """A queued background fetch is promoted when a foreground fetch needs its blocks."""
    room = 32 * LENGTH  # a batch of two blocks fits into an eighth of this
    bench = Bench(responds(), in_flight_bytes=room)
    admission = bench.fetcher.admission
    assert admission.take("first", room, lambda: None)
    ahead = bench.fetcher.fetch(Chain.of(NS, KEYS[:2]), 5.0, ignore_result, background=True)
    await asyncio.sleep(0)
    waiting = asyncio.ensure_future(bench.fetch(KEYS[:2]))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not admission.take("came later, and waits on", room, lambda: None)
    admission.release(room)
    assert await asyncio.wait_for(waiting, 10.0) == [Status.OK] * 2
    await ahead
    assert admission.used_bytes == 0 and admission.waiting == 1 and bench.is_clean()


@pytest.mark.parametrize("background", [False, True])
async def test_background_pull_releases_its_lease_at_once(background: bool) -> None:
    """A node that has forwarded blocks needs their slots for the next store."""
    seen = set()

    async def record(request: PullRequest) -> PullResult:
        seen.add(request.release_now)
        return await responds()(request)

    await Bench(record).fetcher.fetch(Chain.of(NS, KEYS[:2]), 5.0, ignore_result, background=background)
    assert seen == {background}


async def test_background_fetch_leaves_capacity_for_others() -> None:
    ended = asyncio.Event()

    async def waits(request: PullRequest) -> PullResult:
        await ended.wait()
        return await responds()(request)

    bench = Bench(waits)
    bench.fetcher.blocks_max = 4
    reported: dict[int, Status] = {}
    ahead = bench.fetcher.fetch(Chain.of(NS, KEYS[:4]), 5.0, record_into(reported), background=True)
    waiting = asyncio.ensure_future(bench.fetch(KEYS[4:6]))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert reported == {2: Status.BUSY, 3: Status.BUSY}
    ended.set()
    assert await waiting == [Status.OK] * 2
    await ahead


async def test_cancel_stops_the_pulls_and_joined_fetches_take_over() -> None:
    asked = 0

    async def hangs_once(request: PullRequest) -> PullResult:
        nonlocal asked
        asked += 1
        if asked > 1:
            return await responds()(request)
        called_off = asyncio.Event()
        request.cancel.on_cancel(called_off.set)
        await called_off.wait()
        return PullResult(bytes([Status.LOST]) * len(request.hashes), 0, "cancelled")

    bench = Bench(hangs_once)
    reported: dict[int, Status] = {}
    first = bench.fetcher.fetch(Chain.of(NS, KEYS[:2]), 60.0, record_into(reported))
    await asyncio.sleep(0)
    other = asyncio.ensure_future(bench.fetch(KEYS[:1], deadline_s=50.0))
    while not asked:
        await asyncio.sleep(0)
    bench.fetcher.cancel(first)
    await asyncio.wait_for(first, 10.0)
    assert sorted(reported) == [0, 1] and Status.OK not in reported.values()
    assert await asyncio.wait_for(other, 10.0) == [Status.OK]
    assert bench.known.usable(1) and bench.is_clean() and bench.fetcher.admission.used_bytes == 0
    bench.fetcher.cancel(first)  # too late, and harmless


async def test_joined_fetch_can_be_cancelled() -> None:
    answer = asyncio.Event()

    async def when_told(request: PullRequest) -> PullResult:
        await answer.wait()
        return await responds()(request)

    bench = Bench(when_told)
    first = asyncio.ensure_future(bench.fetch(KEYS[:2]))
    await asyncio.sleep(0)
    second = bench.fetcher.fetch(Chain.of(NS, KEYS[:2]), 60.0, ignore_result)
    await asyncio.sleep(0)
    bench.fetcher.cancel(second)
    await asyncio.wait_for(second, 5.0)
    answer.set()
    assert await first == [Status.OK] * 2


async def test_stop_ends_running_fetches_promptly() -> None:
    bench = Bench(responds(), in_flight_bytes=LENGTH)
    assert bench.fetcher.admission.take("whoever never gives it back", LENGTH, lambda: None)
    fetching = bench.fetcher.fetch(Chain.of(NS, KEYS), 600.0, ignore_result)
    await asyncio.sleep(0)
    await asyncio.wait_for(bench.fetcher.stop(), 10.0)
    assert fetching.done() and bench.is_clean()


async def test_long_chain_without_slots_fails_at_once() -> None:
    """The chain is longer than HORIZON_BLOCKS, the number of blocks that are assigned at a time."""
    bench = Bench(responds(), room=0)
    keys = [i.to_bytes(8, "big") for i in range(HORIZON_BLOCKS + 80)]
    assert set(await asyncio.wait_for(bench.fetch(keys, deadline_s=600.0), 30)) == {Status.NO_SPACE}


# --- stalled holders


def quick(bench: Bench) -> None:
    """Estimate that every peer responds within a millisecond."""
    bench.known.estimates = Estimates(lambda source: Estimate(0.001, 1e9))


async def test_stalled_holder_that_resumes_delivers_all_blocks() -> None:
    """The stalled pull completes, and the holder is then used for the remaining blocks."""
    resumed, asked = asyncio.Event(), asyncio.Event()
    bench = Bench(paused(resumed, asked), in_flight_bytes=2 * LENGTH)  # three batches
    bench.fetcher.stall_s = 0.01
    fetching = asyncio.ensure_future(bench.fetch(KEYS, deadline_s=60.0))
    async with asyncio.timeout(10.0):
        while bench.known.usable(1):
            await asyncio.sleep(0.001)
    assert not fetching.done(), "nobody else has them: the holder is waited for"
    resumed.set()
    assert await asyncio.wait_for(fetching, 10.0) == [Status.OK] * 6
    assert len(bench.peers[1].asked) == 3 and bench.known.usable(1) and bench.is_clean()


async def test_holder_serving_other_pulls_is_not_stalled() -> None:
    """One pull of a burst can wait for a long time. That must not cause misses for new fetches."""
    resumed, asked = asyncio.Event(), asyncio.Event()
    bench = Bench(paused(resumed, asked))
    bench.fetcher.stall_s = 0.01
    with mock.patch.object(bench.known, "_clock", lambda: time.monotonic() + 60.0):  # however busy this machine is
        bench.known.on_bytes_received(Source(1, Tier.DRAM), LENGTH)
    fetching = asyncio.ensure_future(bench.fetch(KEYS, deadline_s=60.0))
    await asyncio.wait_for(asked.wait(), 10.0)
    await asyncio.sleep(10 * bench.fetcher.stall_s)
    assert bench.known.usable(1)
    resumed.set()
    assert await asyncio.wait_for(fetching, 10.0) == [Status.OK] * 6


async def test_bytes_reported_by_an_aborted_pull_do_not_close_the_breaker() -> None:
    """A transport reports the bytes of a partly received block only when the pull ends."""
    stuck = paused(asyncio.Event(), asyncio.Event())

    async def stalls_within_a_block(request: PullRequest) -> PullResult:
        result = await stuck(request)
        request.on_progress(EMPTY, b"", b"", LENGTH // 2)
        return result

    bench = Bench(stalls_within_a_block)
    bench.fetcher.stall_s = bench.fetcher.lost_s = 0.01
    assert Status.OK not in await asyncio.wait_for(bench.fetch(KEYS, deadline_s=60.0), 10.0)
    assert not bench.known.usable(1) and bench.is_clean()


async def test_dead_connection_to_a_responsive_holder_is_retried() -> None:
    """The connection is dead, but no error was reported."""
    stuck, asked = paused(asyncio.Event(), asyncio.Event()), 0

    async def stuck_once(request: PullRequest) -> PullResult:
        nonlocal asked
        asked += 1
        return await (stuck if asked == 1 else responds())(request)

    bench = Bench(stuck_once)
    bench.fetcher.stall_s, bench.fetcher.lost_s = 0.01, 0.2
    fetching = asyncio.ensure_future(bench.fetch(KEYS, deadline_s=60.0))
    async with asyncio.timeout(10.0):
        while bench.known.usable(1):
            await asyncio.sleep(0.001)
    bench.fetcher.on_peer_recovered(1)
    assert await asyncio.wait_for(fetching, 10.0) == [Status.OK] * 6
    assert asked > 1 and bench.is_clean()


async def test_paused_holder_resumes_when_another_fetch_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.fetch.breaker.PAUSE_S", 30.0)  # so that only the success can end the pause
    served, asked = asyncio.Event(), 0

    async def pull(request: PullRequest) -> PullResult:
        nonlocal asked
        if KEYS[0] in request.hashes:
            await served.wait()
            return await responds()(request)
        asked += 1
        return await responds(lambda _: Status.BUSY if asked == 1 else Status.OK)(request)

    bench = Bench(pull)
    first, second = (asyncio.ensure_future(bench.fetch([key], deadline_s=60.0)) for key in KEYS[:2])
    async with asyncio.timeout(10.0):
        while not asked:
            await asyncio.sleep(0)
    bench.known.record_timeout(1)  # as seen by another fetch
    await asyncio.sleep(10 * BUSY_PAUSE_S)  # the second fetch tries to retry and finds the breaker open
    assert asked == 1
    served.set()
    assert await asyncio.wait_for(asyncio.gather(first, second), 10.0) == [[Status.OK]] * 2


async def test_holder_with_open_breaker_is_not_awaited_until_the_deadline() -> None:
    asked = asyncio.Event()

    async def busy(request: PullRequest) -> PullResult:
        asked.set()
        return await responds(lambda _: Status.BUSY)(request)

    bench = Bench(busy)
    bench.fetcher.lost_s = 0.05
    fetching = asyncio.ensure_future(bench.fetch(KEYS, deadline_s=60.0))
    await asked.wait()
    bench.known.record_timeout(1)
    assert Status.OK not in await asyncio.wait_for(fetching, 10.0)
    assert len(bench.peers[1].asked) == 1 and bench.is_clean()


async def test_partial_delivery_closes_the_breaker() -> None:
    """Another fetch has opened the holder's breaker in the meantime."""
    given: set[bytes] = set()

    async def pull(request: PullRequest) -> PullResult:
        bench.known.record_timeout(1)
        now = set(request.hashes[:2])
        given.update(now)
        return await responds(lambda key: Status.OK if key in now else Status.BUSY)(request)

    bench = Bench(pull)
    assert await bench.fetch(KEYS, deadline_s=60.0) == [Status.OK] * 6
    assert given == set(KEYS) and bench.known.usable(1) and bench.is_clean()


async def test_fetch_outlasts_its_pulls_even_if_cancelling_raises() -> None:
    """Pulls write to an engine's region, which may be unmapped once the fetch has ended."""
    asked, ended = asyncio.Event(), asyncio.Event()

    async def pull(request: PullRequest) -> PullResult:
        request.cancel.on_cancel(lambda: 1 // 0)
        asked.set()
        await ended.wait()
        return PullResult(bytes([Status.LOST]) * len(request.hashes), 0)

    bench = Bench(pull)
    fetching = bench.fetcher.fetch(Chain.of(NS, KEYS), 60.0, ignore_result)
    await asked.wait()
    bench.fetcher.cancel(fetching)
    done, _ = await asyncio.wait([fetching], timeout=0.05)
    assert not done
    ended.set()
    with pytest.raises(ZeroDivisionError):
        await asyncio.wait_for(fetching, 10.0)
    assert bench.is_clean()


async def test_long_stall_counts_as_a_failed_pull() -> None:
    """Metrics and alerts distinguish a timed-out pull from one that faster sources took over."""
    bench, published = Bench(paused(asyncio.Event(), asyncio.Event())), []
    bench.fetcher.stall_s, bench.fetcher.lost_s, bench.fetcher.on_pulled = 0.01, 0.05, published.append
    assert set(await asyncio.wait_for(bench.fetch(KEYS, deadline_s=60.0), 10.0)) != {Status.OK}
    assert [pulled.failed for pulled in published] == [bytes([Status.TIMEOUT]) * len(KEYS)]
    assert not bench.fetcher.stats.pulls_taken_over


async def test_other_holders_take_over_from_a_stalled_one() -> None:
    bench = Bench(paused(asyncio.Event(), asyncio.Event()), responds())
    quick(bench)
    bench.fetcher.stall_s = 0.01
    bench.held = {key: [1, 2] for key in KEYS} | {KEYS[5]: [1]}
    reported: dict[int, Status] = {}
    fetching = bench.fetcher.fetch(Chain.of(NS, KEYS), 60.0, record_into(reported))
    async with asyncio.timeout(10.0):
        while len(reported) < 5:
            await asyncio.sleep(0.001)
    assert reported == dict.fromkeys(range(5), Status.OK)
    assert not fetching.done(), "the last one is nobody else's"
    bench.fetcher.cancel(fetching)
    await asyncio.wait_for(fetching, 10.0)
    assert bench.is_clean()


async def test_departed_holder_is_not_awaited() -> None:
    asked = asyncio.Event()
    bench = Bench(paused(asyncio.Event(), asked))
    fetching = asyncio.ensure_future(bench.fetch(KEYS, deadline_s=60.0))
    await asked.wait()
    bench.fetcher.on_peer_gone(1)
    assert Status.OK not in await asyncio.wait_for(fetching, 10.0)
    assert len(bench.peers[1].asked) == 1 and bench.is_clean()


# --- places


async def test_each_block_is_copied_to_the_place_of_its_position() -> None:
    """Blocks come in batches from several peers. Those that another fetch pulls are only stored, not placed."""
    seen: dict[bytes, int] = {}

    async def places(request: PullRequest) -> PullResult:
        seen.update(zip(request.hashes, request.places or [0], strict=True))
        await asyncio.sleep(0.01)
        settle(request, dict.fromkeys(range(len(request.hashes)), Status.OK), placed=True)
        return PullResult(bytes([Status.OK]) * len(request.hashes), 0)

    bench = Bench(places, places, held={key: [1 + i % 2] for i, key in enumerate(KEYS)}, in_flight_bytes=8 * LENGTH)
    other = asyncio.ensure_future(bench.fetch(KEYS[:1]))
    await asyncio.sleep(0)
    reported: dict[int, Fetched] = {}
    await bench.fetcher.fetch(
        Chain.of(NS, [*KEYS, KEYS[3]]),
        5.0,
        lambda each: reported.update((i, each) for i in each.positions),
        places=array("Q", range(100, 107)),
    )
    assert await other == [Status.OK]
    assert seen == {KEYS[0]: 0} | {key: 100 + i for i, key in enumerate(KEYS) if i}
    assert [reported[i].status for i in range(7)] == [Status.OK] * 7
    assert [reported[i].placed for i in range(7)] == [False, *[True] * 5, False]
    assert bench.is_clean()


async def test_blocks_that_moved_after_planning_come_from_their_new_holder() -> None:
    moved, gone, corrupt = KEYS[:3]
    held = {key: [1] for key in KEYS[:3]}

    def move(key: bytes) -> Status:
        held[key] = [1, 2]  # the index still lists the old holder
        return Status.MISS

    bench = Bench(responds(move), responds(lambda key: Status.MISS if key == gone else Status.OK), held=held)
    bench.exclusions.add(2, NS, corrupt, time.monotonic())
    assert await bench.fetch(KEYS[:3]) == [Status.OK, Status.MISS, Status.MISS]
    assert (bench.peers[1].asked, bench.peers[2].asked) == ([KEYS[:3]], [[moved, gone]])
    assert bench.is_clean()
