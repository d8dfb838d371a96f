"""Loads into an engine's region, with a fake fetcher that the test controls."""

from __future__ import annotations

import asyncio
import os
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pkv.agent.cache import loads, writer
from p2pkv.agent.cache.capacity_wait import STALL_S
from p2pkv.agent.cache.gets import BlockGet
from p2pkv.agent.cache.writer import SLICE_BLOCKS, store_blocks
from p2pkv.fetch.destination import Fetched
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.ranges import Ranges
from p2pkv.transport.io_workers import CopyResult, _uncancelled
from p2pkv.types import Status
from p2pkv.wire.engine_types import BlockOrigin
from tests.unit.agent.cache.service_bench import ENGINE, KEYS, LAYOUT, SIZE, SLOTS, Bench


async def test_region_stays_mapped_during_a_fetch(bench: Bench) -> None:
    """The engine has exited and its load is cancelled, but native threads write until the fetch ends."""
    load = bench.load()
    await bench.fetcher.asked.wait()
    bench.last.cancel()
    await bench.fetcher.cancelled.wait()
    unmapping = asyncio.create_task(bench.region.close())
    await asyncio.wait([load, unmapping], timeout=0.05)
    assert not load.done() and not unmapping.done()
    bench.fetcher.end.set()
    await asyncio.wait([load])
    await asyncio.wait_for(unmapping, 30)


@pytest.mark.parametrize("cancels", [1, 2])
async def test_region_stays_mapped_until_the_last_copy_ends(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, cancels: int
) -> None:
    """Copy threads keep running, however often the load is cancelled."""
    copies: list[asyncio.Future[CopyResult]] = []

    async def copy(*arguments: object, **options: object) -> CopyResult:
        copies.append(asyncio.get_running_loop().create_future())
        return await _uncancelled(copies[-1])

    monkeypatch.setattr(bench.io, "copy_blocks", copy)
    bench.put(KEYS[0])
    load = bench.load(KEYS[:2])
    await bench.fetcher.asked.wait()
    bench.put(KEYS[1])
    bench.bring(Fetched(Ranges.of([1]), Status.OK, False))
    bench.fetcher.end.set()
    await asyncio.wait([load], timeout=0.05)
    assert len(copies) == 2
    for _ in range(cancels):
        bench.last.cancel()
        await asyncio.sleep(0)
    copies[0].set_result(CopyResult(b"\1", bytes(16)))
    unmapping = asyncio.create_task(bench.region.close())
    await asyncio.wait([unmapping], timeout=0.05)
    too_soon = unmapping.done()
    copies[1].set_result(CopyResult(b"\1", bytes(16)))
    await asyncio.wait([load, unmapping], timeout=5.0)
    assert unmapping.done() and not too_soon


async def test_region_stays_mapped_between_store_slices(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    mapped: list[bool] = []
    copy = bench.io.copy_blocks

    async def look_and_copy(*args: Any, deadline_s: float) -> CopyResult:
        for _ in range(5):
            await asyncio.sleep(0)
        mapped.append(bool(bench.region._maps))
        assert mapped[-1]
        return await copy(*args, deadline_s=deadline_s)

    monkeypatch.setattr(bench.io, "copy_blocks", look_and_copy)
    keys = [i.to_bytes(16, "big") for i in range(2 * SLICE_BLOCKS)]
    storing = asyncio.create_task(
        store_blocks(
            bench.service,
            StoreBatch.of(Chain.of(bench.namespace, keys)),
            bench.region,
            [0] * len(keys),
            30.0,
            lambda: True,
        )
    )
    await asyncio.sleep(0)
    await bench.region.close()
    assert storing.done() and mapped == [True, True]


async def test_slices_of_a_store_share_one_limit_on_waiting(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []

    async def wait_for_room(blocks: Chain, timeout_s: float) -> None:
        waits.append(max(0.0, timeout_s))

    monkeypatch.setattr(writer, "SLICE_BLOCKS", 1)
    monkeypatch.setattr(writer, "time", SimpleNamespace(monotonic=lambda: sum(waits)))
    monkeypatch.setattr(bench.service, "forwarder", SimpleNamespace(wait_for_room=wait_for_room))
    batch = StoreBatch.of(Chain.of(bench.namespace, KEYS))
    await store_blocks(bench.service, batch, bench.region, range(SLOTS), 100.0, lambda: True)
    assert sum(waits) == 25.0


async def test_load_copies_local_blocks_and_places_fetched_ones(bench: Bench) -> None:
    content = bench.put(KEYS[1])
    load = bench.load()
    await bench.fetcher.asked.wait()
    assert bench.fetcher.keys == [KEYS[0], *KEYS[2:]]
    base = bench.region.addresses([0])[0]
    assert bench.fetcher.places == [base, base + 2 * SIZE, base + 3 * SIZE]
    bench.bring(Fetched(Ranges.of([0]), Status.OK, True), Fetched(Ranges.of([2]), Status.MISS, False))
    bench.bring(Fetched(Ranges.of([3]), Status.UNREACHABLE, False))
    bench.fetcher.end.set()
    done = await load
    assert list(done.statuses) == [Status.OK, Status.OK, Status.MISS, Status.UNREACHABLE]
    assert list(done.sources) == [BlockOrigin.PEER, BlockOrigin.LOCAL, BlockOrigin.NONE, BlockOrigin.NONE]
    assert bench.slot(1) == content and bench.slot(0) == bytes(SIZE), "who placed it has written it"
    assert bench.service.stats.savings.tokens == 2 * LAYOUT.block_tokens


async def test_load_copies_blocks_fetched_by_another_load(bench: Bench) -> None:
    load = bench.load(KEYS[:2])
    await bench.fetcher.asked.wait()
    contents = [bench.put(key) for key in KEYS[:2]]
    bench.bring(Fetched(Ranges.of([0, 1]), Status.OK, False))
    bench.fetcher.end.set()
    done = await load
    assert list(done.statuses) == [Status.OK] * 2 and list(done.sources) == [BlockOrigin.PEER] * 2
    assert [bench.slot(i) for i in range(2)] == contents


async def test_truncated_region_is_invalid_and_blocks_stay(bench: Bench) -> None:
    os.ftruncate(bench.fd, SIZE)
    load = bench.load(KEYS[:2])
    await bench.fetcher.asked.wait()
    for key in KEYS[:2]:
        bench.put(key)
    bench.bring(Fetched(Ranges.of([0]), Status.OK, True), Fetched(Ranges.of([1]), Status.OK, False))
    bench.fetcher.end.set()
    assert list((await load).statuses) == [Status.OK, Status.INVALID]
    assert bench.store.present(bench.namespace, [KEYS[1]]) == b"\1"


async def test_late_block_times_out_and_stays_in_the_arena(bench: Bench) -> None:
    load = bench.load(KEYS[:1], deadline_s=0.01)
    await bench.fetcher.asked.wait()
    await asyncio.sleep(0.02)  # the deadline passes
    bench.put(KEYS[0])
    bench.bring(Fetched(Ranges.of([0]), Status.OK, False))
    bench.fetcher.end.set()
    assert list((await load).statuses) == [Status.TIMEOUT]
    assert bench.slot(0) == bytes(SIZE)
    assert bench.store.present(bench.namespace, [KEYS[0]]) == b"\1"


async def test_error_while_finishing_a_load_is_reported(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench.service.stats, "record", lambda *args, **options: 1 // 0)
    load = bench.load()
    bench.fetcher.end.set()
    assert isinstance(await asyncio.wait_for(load, 30), ZeroDivisionError)


async def test_unknown_block_misses_immediately(bench: Bench) -> None:
    done = await bench.load([b"x" * 16, b"y" * 16])
    assert list(done.statuses) == [Status.MISS] * 2 and not bench.fetcher.asked.is_set()


async def test_duplicate_key_fills_both_slots(bench: Bench) -> None:
    load = bench.load([KEYS[0], KEYS[0]])
    await bench.fetcher.asked.wait()
    content = bench.put(KEYS[0])
    bench.bring(Fetched(Ranges.of([0]), Status.OK, False), Fetched(Ranges.of([1]), Status.OK, False))
    bench.fetcher.end.set()
    assert list((await load).statuses) == [Status.OK] * 2
    assert bench.slot(0) == bench.slot(1) == content


async def test_a_long_local_load_is_copied_under_several_leases(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the lease of a 62 GB prompt could expire during the copy, and all of it would be discarded."""
    monkeypatch.setattr(loads, "COPY_BYTES", 3 * SIZE)
    contents, released, release = [bench.put(key) for key in KEYS], [], bench.service.blocks.release
    monkeypatch.setattr(
        bench.service.blocks, "release", lambda lease, holder: released.append(lease) or release(lease, holder)
    )
    assert (await bench.load()).statuses == bytes([Status.OK]) * SLOTS
    assert [bench.slot(slot) for slot in range(SLOTS)] == contents
    assert len(set(released)) == 2


@pytest.mark.parametrize(("copying", "status"), [(True, Status.OK), (False, Status.BUSY)])
async def test_load_at_the_lease_limit_outwaits_only_copies(bench, monkeypatch, copying, status):
    """The engine's leases stay at their limit for five times the stall timeout."""
    start = time.monotonic() + 3_600  # so that no lease expires by the real clock
    clock, freed, pin, copy = [start], asyncio.Event(), bench.store.pin_range, bench.io.copy_blocks
    for module in ("loads", "reader", "capacity_wait"):
        monkeypatch.setattr(f"p2pkv.agent.cache.{module}.time", SimpleNamespace(monotonic=lambda: clock[0]))

    async def slow_copy(*arguments, **options):
        await freed.wait()
        return await copy(*arguments, **options)

    def pin_at_limit(namespace, keys, *arguments, **options):
        clock[0] += STALL_S / 2
        if clock[0] > start + 5 * STALL_S:
            freed.set()
        return pin(namespace, keys if freed.is_set() else [], *arguments, **options)

    bench.put(KEYS[0])
    monkeypatch.setattr(bench.io, "copy_blocks", slow_copy)
    earlier = [bench.load(KEYS[:1], 600.0)] if copying else []
    monkeypatch.setattr(bench.store, "pin_range", pin_at_limit)
    done = await bench.load(KEYS[:1], 600.0)
    freed.set()
    await asyncio.gather(*earlier)
    assert list(done.statuses) == [status]


@pytest.mark.parametrize("status", [Status.OK, Status.BUSY, Status.NO_SPACE])
async def test_block_without_capacity_or_evicted_is_refetched(bench: Bench, status: Status) -> None:
    load = bench.load(KEYS[:1])
    bench.fetcher.asked.clear()
    bench.bring(Fetched(Ranges.of([0]), status, False))
    await asyncio.wait_for(bench.fetcher.asked.wait(), 5.0)
    bench.bring(Fetched(Ranges.of([0]), Status.OK, True))
    bench.fetcher.end.set()
    assert list((await load).statuses) == [Status.OK]


async def test_load_does_not_wait_if_the_store_never_evicts(bench: Bench) -> None:
    bench.store.evicts = False
    load = bench.load(KEYS[:1])
    bench.fetcher.asked.clear()
    bench.bring(Fetched(Ranges.of([0]), Status.NO_SPACE, False))
    bench.fetcher.end.set()
    assert list((await load).statuses) == [Status.NO_SPACE] and not bench.fetcher.asked.is_set()


@pytest.mark.parametrize(
    ("pins", "allowed", "window"), [(False, 2, 2), (False, 3, None), (True, 1, 1), (True, 2, None)]
)
async def test_borrowed_prompt_is_one_fetch_with_a_window_if_that_saves_memory(
    bench: Bench, pins: bool, allowed: int, window: int | None
) -> None:
    bench.service.loans = cast(Any, SimpleNamespace(window=lambda *_: allowed))
    done = asyncio.Future[Any]() if pins else bench.load()
    if pins:
        options = {"lease_ttl_s": 10.0, "wait_for_room": True, "on_settled": lambda _: None, "on_done": done.set_result}
        BlockGet(bench.service, Chain.of(bench.namespace, KEYS), 10.0, ENGINE, **options).start()
    bench.fetcher.end.set()
    await done
    assert (bench.fetcher.keys, bench.fetcher.window) == (KEYS, window)
