"""Background saves from HBM to the arena: their cost in copy orders and Python calls, and failure accounting."""

import asyncio
import contextlib
import gc
import os
import queue
import socket
import sys
import tempfile
import threading
import time
from types import SimpleNamespace

import pytest

from p2pkv import config, memfd
from p2pkv._native import PageTable
from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.hbm.pools import LocatedPages, Pool
from p2pkv.agent.hbm.save_queue import ATTEMPTS_MAX, BATCH_BLOCKS
from p2pkv.agent.hbm.saves import PagesTransport, split_into_orders
from p2pkv.agent.hbm.workers import WorkerConnection
from p2pkv.connectors.gpu.device import HostDevice
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.errors import InvalidArgument
from p2pkv.types import Status
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.pages import AttachPool, PagePart, WorkerPages
from p2pkv_benchmarks.saves_replica import Model, Replica
from tests.cluster.agents import eventually, visible
from tests.cluster.blocks import new_keys
from tests.cluster.peer_reads import Read, put
from tests.pages.engine import LAYOUT, PATIENCE_S, block_of

pytestmark = pytest.mark.cluster
SMALL = Model.dense("small", layers=2, block_bytes=16 << 10, ranks=2)
SAVED = 'p2pkv_put_blocks_total{result="stored"}'
FREE = 'p2pkv_arena_used_bytes{use="free"}'
BACKLOG = "p2pkv_hbm_save_backlog_blocks"


def dropped(reason):
    return f'p2pkv_hbm_dropped_saves_total{{reason="{reason}"}}'


def saved(agent, blocks):
    eventually(lambda: agent.metric(SAVED) == blocks and not agent.metric(BACKLOG), PATIENCE_S)


class Gate:
    """Holds a device's copies until it is opened, and counts them."""

    def __init__(self, monkeypatch, device):
        self.reached, self.opened, self.copies, copy = threading.Event(), threading.Event(), 0, device.copy

        def held(runs):
            self.copies += 1
            self.reached.set()
            assert self.opened.wait(PATIENCE_S)
            copy(runs)

        monkeypatch.setattr(device, "copy", held)


@contextlib.contextmanager
def generations(pages):
    with open(memfd.create("generations", sealable=True), "rb") as file:
        os.ftruncate(file.fileno(), 8 * pages)
        memfd.add_seals(file.fileno(), memfd.Seal.SHRINK)
        yield file.fileno()


@pytest.mark.parametrize(
    ("rank_bytes", "sizes"),
    [(160 << 10, [1024, 476]), (512 << 10, [512, 512, 476]), (128 << 20, [2] * 750), (2 << 30, [1] * 1500)],
)
def test_an_order_is_sized_by_what_one_rank_copies(rank_bytes, sizes):
    async def split():
        with generations(1500) as fd, contextlib.ExitStack() as exits:
            pool = Pool(AttachPool([1], ["w"], 1500, 5 << 20, True), fd, lambda: True, PageTable())
            ours, _ = map(exits.enter_context, socket.socketpair())
            worker = WorkerConnection(
                WorkerPages("w", 0, 1500, "DRAM", 0, [[PagePart(0, rank_bytes, 0, 0)]]), ours, fd, print
            )
            exits.callback(worker.close)
            return split_into_orders(LocatedPages(pool, [worker], *[list(range(1500))] * 3), 0)

    orders = asyncio.run(split())
    assert [len(each.pages) for each in orders] == sizes
    assert [at for each in orders for at in each.positions] == list(range(1500))


def test_groups_with_one_namespace_are_refused():
    with generations(1) as fd, pytest.raises(InvalidArgument, match="same namespace"):
        Pool(AttachPool([1, 1], ["w"], 1, 1, True), fd, lambda: True, PageTable())


def hold_timers(patch):
    """Postpone the running loop's pending and future timers by an hour or more.

    Gossip, maintenance and stall checks make calls in proportion to the elapsed time, not to the saved blocks.
    """
    loop = asyncio.get_running_loop()
    call_at = loop.call_at
    patch.setattr(loop, "time", lambda: time.monotonic() - 3600)
    patch.setattr(loop, "call_at", lambda when, *rest, **named: call_at(when + 3600, *rest, **named))


def test_a_prefill_step_is_one_order_and_no_python_call_per_block(monkeypatch):
    steps, short_blocks, long_blocks = 4, BATCH_BLOCKS, 1024  # fewer blocks would wait for a timer
    calls = {short_blocks: 0, long_blocks: 0}

    def step(replica, blocks):
        replica.step(keys := new_keys(blocks))
        replica.wait_until_saved(keys[-1])

    async def count_calls(agent, replica, blocks):
        def count(frame, event, argument):
            calls[blocks] += event == "call"

        evicted, orders = agent.plane.store.stats().evictions_total, replica.device.orders
        sys.setprofile(count)
        for _ in range(steps):
            await asyncio.to_thread(step, replica, blocks)
        sys.setprofile(None)
        assert agent.plane.store.stats().evictions_total - evicted == steps * blocks
        assert replica.device.orders - orders == steps * SMALL.ranks

    async def run(path):
        given = {"state_dir": ":memory:", "engine.socket": path, "store.capacity": "64MiB", "store.prefault": "0"}
        given |= {"peer.port": "0", "http.enabled": "false", "transport.kind": "tcp"}
        agent = Agent(config.load(None, overrides=config.pairs([f"{key}={value}" for key, value in given.items()])))
        await agent.start()
        replica = await asyncio.to_thread(Replica, path, SMALL, pages=long_blocks)
        try:
            await asyncio.to_thread(step, replica, long_blocks)  # may poll until the workers have attached
            hold_timers(monkeypatch)
            for _ in range(4):  # fills the arena
                await asyncio.to_thread(step, replica, long_blocks)
            for blocks in calls:
                await count_calls(agent, replica, blocks)
        finally:
            sys.setprofile(None)
            monkeypatch.undo()
            await asyncio.to_thread(replica.close)
            await agent.stop()
            gc.unfreeze()

    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        asyncio.run(run(f"{directory}/agent.sock"))
    # The difference leaves out the calls per step, which vary with the number of polls.
    further_calls = calls[long_blocks] - calls[short_blocks]
    assert further_calls / (steps * (long_blocks - short_blocks)) < 0.5


def test_decode_steps_are_saved_together(cluster, start, monkeypatch):
    (a,) = cluster.start()
    engine, cache = start(a, save=True), a.open(LAYOUT)
    gate = Gate(monkeypatch, engine.device)
    for page in range(10):
        engine.compute(keys := new_keys(1), [page])
        visible(cache, keys)
        assert gate.reached.wait(PATIENCE_S)
    gate.opened.set()
    saved(a, 10)
    assert gate.copies == 2


def test_pages_that_are_reused_before_their_save_are_counted_and_logged_once(cluster, start, monkeypatch):
    (a,) = cluster.start()
    engine, cache = start(a, pages=8, save=True), a.open(LAYOUT)
    gate = Gate(monkeypatch, engine.device)
    for _ in range(6):
        engine.compute(keys := new_keys(8), range(8))
        visible(cache, keys)
        assert gate.reached.wait(PATIENCE_S)
        assert a.metric(BACKLOG) <= 3 * 8
    gate.opened.set()
    saved(a, 8)
    assert a.metric(dropped("page_reused")) == 5 * 8
    assert a.log().count("not saved from HBM to the arena: the engine reused their pages") == 1
    assert engine.load(keys, range(8))


def test_saves_that_find_no_slot_are_counted(cluster, start):
    (a,) = cluster.start(capacity="4MiB", settings={"store.eviction": "none"})
    start(a, pages=128, save=True).compute(new_keys(128), range(128))
    eventually(lambda: 0 < a.metric(dropped("no_space")) == 128 - a.metric("p2pkv_blocks"))
    assert "no free or evictable slot" in a.log()
    assert b"saves-dropped" in a.http("/v1/status")[1]


@pytest.mark.parametrize(("capacity", "limit"), [("4MiB", {}), ("8MiB", {"store.quotas": "default=4MiB"})])
def test_saved_prompt_that_outgrows_its_limit_keeps_its_beginning(cluster, start, capacity, limit):
    (a,) = cluster.start(capacity=capacity, settings=limit)
    fit = (4 << 20) // LAYOUT.block_bytes
    engine, cache, handled = start(a, pages=2 * fit, save=True), a.open(LAYOUT), 0
    for step in 2 * fit, 2 * fit // 5:
        cache.match(keys := new_keys(2 * fit))
        for at in range(0, len(keys), step):
            engine.compute(keys[at : at + step], range(at, at + step))
            handled += step
            eventually(lambda n=handled: a.metric(SAVED) + a.metric(dropped("no_space")) == n, PATIENCE_S)
        assert cache.match(keys).local >= 7 * fit // 8, step  # the last part may displace the end of the one before
        cache.delete(keys)


def test_a_stalled_worker_gets_no_more_orders_and_delays_no_other_engine(cluster, start, monkeypatch):
    (a,) = cluster.start()
    stalled, healthy = start(a, save=True), start(a, save=True)
    gate = Gate(monkeypatch, stalled.device)
    stalled.compute(new_keys(4), range(4))
    eventually(lambda: "it will be retried" in a.log(), PATIENCE_S)
    free = a.metric(FREE)
    stalled.compute(new_keys(8), range(4, 12))
    eventually(lambda: a.metric(BACKLOG) == 12)
    assert a.metric(FREE) == free
    healthy.compute(new_keys(2), range(2))
    eventually(lambda: a.metric("p2pkv_blocks") == 2)
    assert a.metric("p2pkv_quarantines_total") == 4
    gate.opened.set()
    saved(a, 14)
    assert a.metric(dropped("timeout")) == 0


def test_the_slots_of_two_late_orders_stay_in_quarantine_until_both_have_ended(cluster, start, monkeypatch):
    (a,) = cluster.start(program=["-m", "tests.pages.small_orders_agent"])
    engine = start(a, save=True)
    copy = engine.device.copy
    begun = queue.SimpleQueue()
    may_end = threading.Semaphore(0)

    def held_copy(pages):
        begun.put(pages)
        assert may_end.acquire(timeout=PATIENCE_S)
        copy(pages)

    monkeypatch.setattr(engine.device, "copy", held_copy)
    keys = new_keys(5)
    engine.compute(keys, range(5))
    eventually(lambda: a.metric("p2pkv_quarantines_total") == 2, PATIENCE_S)
    may_end.release()
    for _ in range(2):
        begun.get(timeout=PATIENCE_S)
    assert a.metric('p2pkv_arena_used_bytes{use="quarantined"}') >= 2 * LAYOUT.block_bytes
    may_end.release(100)
    saved(a, 5)
    eventually(lambda: not a.metric('p2pkv_arena_used_bytes{use="quarantined"}'))
    engine.pool.clear()
    assert engine.load(keys, range(10, 15))


async def test_a_pull_outlasts_its_other_orders_if_one_raises(monkeypatch, caplog):
    ended = []

    async def save(pull, order):
        if order == "failing":
            raise OSError("no checksum")
        for _ in range(10):
            await asyncio.sleep(0)
        ended.append(order)

    transport = PagesTransport(None, None, None)
    monkeypatch.setattr(transport, "_orders", lambda request: ["failing", "slow"])
    monkeypatch.setattr(transport, "_save", save)
    result = await transport.pull(SimpleNamespace(hashes=new_keys(2)))
    assert (ended, result.statuses) == (["slow"], bytes([Status.MISS]) * 2)
    assert "no checksum" in caplog.text


def test_a_save_that_times_out_repeatedly_is_dropped_and_counted(cluster, start, monkeypatch):
    (a,) = cluster.start()
    engine, orders = start(a, save=True), []

    def always_late(runs):
        orders.append(runs)
        eventually(lambda: a.metric("p2pkv_quarantines_total") == 4 * len(orders), PATIENCE_S)

    monkeypatch.setattr(engine.device, "copy", always_late)
    engine.compute(new_keys(4), range(4))
    eventually(lambda: a.metric(dropped("timeout")) == 4 and not a.metric(BACKLOG), 2 * PATIENCE_S)
    assert len(orders) == ATTEMPTS_MAX
    assert "did not copy them in time" in a.log()


def test_a_block_is_saved_after_a_concurrent_load_of_it_has_failed(cluster, start):
    a, holder = cluster.start(2, settings={"peer.silence_ms": 60_000})
    engine, cache = start(a, save=True), a.open(LAYOUT)
    visible(cache, loaded := put(holder, LAYOUT, 1))
    holder.stop_tree()
    load = Read(cache, loaded, 60_000)
    eventually(lambda: a.metric("p2pkv_pulls_in_flight_blocks"))
    engine.compute([*loaded, *new_keys(3)], range(4))
    eventually(lambda: a.metric(SAVED) == 3, PATIENCE_S)
    holder.kill()
    load.end()
    saved(a, 4)


def test_the_rest_of_a_slow_save_is_queued_again(cluster, start, monkeypatch):
    (a,) = cluster.start(capacity="4MiB")  # 30 blocks take two orders
    engine, resumed, orders = start(a, save=True), threading.Event(), []
    copy = engine.device.copy

    def second_is_late(runs):
        orders.append(runs)
        assert len(orders) != 2 or resumed.wait(PATIENCE_S)
        copy(runs)

    monkeypatch.setattr(engine.device, "copy", second_is_late)
    engine.compute(new_keys(30), range(30))
    eventually(lambda: a.metric("p2pkv_quarantines_total"), PATIENCE_S)
    resumed.set()
    saved(a, 30)
    assert a.metric(dropped("timeout")) == 0


def test_blocks_wait_for_workers_that_attach_after_their_scheduler(cluster):
    (a,) = cluster.start()
    with contextlib.closing(SharedPool(a.socket, "scheduler", [LAYOUT], ["late"], pages=8, save=True)) as pool:
        pool.fill((page, 0, key) for page, key in enumerate(new_keys(8)))
        eventually(lambda: a.metric(BACKLOG) == 8)
        own = WorkerPages("late", 0, 8, "DRAM", 0, [[]])
        with contextlib.closing(PageWorker(a.socket, "worker", HostDevice(), own, saved=[[]], allocations=())):
            saved(a, 8)


def test_the_tail_of_a_chain_is_evicted_first_and_saved_again_after_a_hit(cluster, start):
    (a,) = cluster.start(capacity="4MiB", settings={"store.eviction": "lru"})
    engine, cache = start(a, pages=128, save=True), a.open(LAYOUT)
    engine.compute(keys := new_keys(60), range(60))
    saved(a, 60)
    engine.compute(new_keys(40), range(60, 100))
    saved(a, 100)
    kept = cache.match(keys).local
    assert 0 < kept == a.metric("p2pkv_blocks") - 40 < 60
    hit = MatchKeys(LAYOUT.namespace, new_keys(1), False, first=61, before=[*keys, *new_keys(1)])
    engine.pool.connection.request(hit, Matched, deadline=request_deadline())
    eventually(lambda: cache.match(keys).local == 60 and not a.metric(BACKLOG))
    assert a.metric(dropped("page_reused")) == 0


def test_a_borrowed_prompt_is_not_saved_from_the_pages_that_it_was_loaded_into(cluster, start):
    home, reader = cluster.start(2, capacity="8MiB")
    cluster.connected()
    at_home, at_reader, engine = home.open(LAYOUT), reader.open(LAYOUT), start(reader, save=True)

    def compute(cache, blocks):
        cache.match(keys := new_keys(blocks))
        cache.put(keys, [block_of(key).tobytes() for key in keys])
        return keys

    for _ in range(12):  # fills the arena
        compute(at_reader, 20)
    borrowed = compute(at_home, 20)
    visible(at_reader, compute(at_home, 1))  # an early lookup of the prompt itself would make the reader its home
    assert at_reader.match(borrowed).anywhere == 20
    eventually(lambda: reader.metric("p2pkv_pool_borrowed_prompts_total"))
    before = reader.metric(SAVED)
    engine.compute([*borrowed, own := new_keys(1)[0]], range(21))
    eventually(lambda: reader.metric(SAVED) > before and not reader.metric(BACKLOG), PATIENCE_S)
    assert reader.metric(SAVED) == before + 1
    assert at_reader.match([own]).local == 1
