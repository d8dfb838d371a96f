"""Tests for gets over NIXL: a PIN on the control connection, then a READ by the reader's NIXL process.

The first get from a peer connects the two NIXL processes; :func:`warm` performs it. A transfer counts as NIXL if the
owner's count of bytes served over TCP does not grow. All received data is verified.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from p2pkv.client.cache import Cache
from p2pkv.types import Layout, Status
from p2pkv.wire import engine
from tests.cluster.agents import (
    FOREVER_MS,
    AgentProcess,
    Cluster,
    alive_peers,
    eventually,
    in_arena,
    make_layout,
    state_of,
    visible,
)
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.corruption import OVER_TCP, PULLED, Pair, flip_a_bit, start
from tests.cluster.raw import RawConnection, engine_connection, pin, statuses_of
from tests.cluster.transports import NIXL

pytestmark = [pytest.mark.cluster, *NIXL.marks]

SMALL = make_layout(65_536)
BATCHED = make_layout(256 << 10)
MIB = make_layout(1 << 20)
LARGE = make_layout((5 << 20) + 4096)

REJECTED = "p2pkv_rejected_blocks_total"
PARKED = 'p2pkv_arena_used_bytes{use="quarantined"}'
QUARANTINED = "p2pkv_nixl_quarantined_bytes"


@pytest.fixture(scope="module")
def _warm_pair() -> Iterator[tuple[Cluster, Pair]]:
    with Cluster() as made:
        pair = start(made)
        warm(pair)
        yield made, pair


@pytest.fixture
def pair(_warm_pair: tuple[Cluster, Pair], request: pytest.FixtureRequest) -> Pair:
    """Provide a pair connected over NIXL and shared by the module's tests. Each test must leave it healthy."""
    request.node.clusters = [*getattr(request.node, "clusters", []), _warm_pair[0]]
    return _warm_pair[1]


def put(agent: AgentProcess, layout: Layout, count: int) -> list[bytes]:
    keys = new_keys(count)
    assert all(agent.open(layout).put(keys, blocks_of(keys, layout.block_bytes), deadline_ms=10_000))
    return keys


def read(cache: Cache, keys: list[bytes], deadline_ms: int = 10_000) -> list[Status]:
    """Get blocks, verify the contents of each hit, and return the statuses."""
    out = [bytearray(cache.layout.block_bytes) for _ in keys]
    statuses = cache.get_statuses(keys, out, deadline_ms)
    for key, block, status in zip(keys, out, statuses, strict=True):
        assert status is not Status.OK or block == block_of(key, len(block)), "WRONG BYTES"
    return statuses


def warm(pair: Pair, deadline_s: float = 20.0) -> None:
    """Get small blocks until one is transferred over NIXL."""
    source, cache = pair.owner.open(SMALL), pair.reader.open(SMALL)
    last: list[tuple[list[Status], tuple[float, float], tuple[float, float]]] = []

    def one() -> bool:
        keys = new_keys(1)
        if not all(source.put(keys, blocks_of(keys, SMALL.block_bytes))):
            return False
        visible(cache, keys)
        pulled, over_tcp = before = pair.counters()
        statuses = read(cache, keys, 2_000)
        after = pair.counters()
        last[:] = [(statuses, before, after)]
        return statuses == [Status.OK] and after == (pulled + 1, over_tcp)

    try:
        eventually(one, deadline_s, why="a get goes over NIXL")
    except AssertionError as error:
        raise AssertionError(f"{error}; its last get (answer, counters before, after): {last}") from None


class Answer(NamedTuple):
    """The result of one get. ``at`` is its start time from ``time.monotonic()``."""

    at: float
    statuses: list[Status]
    wrong: int


class Gets:
    """A context manager that gets batches of keys in a loop on a background thread."""

    def __init__(self, cache: Cache, keys: list[bytes], count: int, deadline_ms: int) -> None:
        self.answers: list[Answer] = []
        self._deadline_ms = deadline_ms
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(cache, keys, count))

    def _run(self, cache: Cache, keys: list[bytes], count: int) -> None:
        expected = {key: block_of(key, cache.layout.block_bytes) for key in keys}
        around = itertools.cycle(keys)
        out = [bytearray(cache.layout.block_bytes) for _ in range(count)]
        while not self._over.is_set():
            wanted = list(itertools.islice(around, count))
            at = time.monotonic()
            statuses = cache.get_statuses(wanted, out, self._deadline_ms)
            received = [(key, block) for key, block, s in zip(wanted, out, statuses, strict=True) if s is Status.OK]
            self.answers.append(Answer(at, statuses, sum(block != expected[key] for key, block in received)))

    def more(self, count: int = 5) -> None:
        """Wait until ``count`` more gets have completed."""
        target = len(self.answers) + count
        eventually(lambda: len(self.answers) >= target, 30.0, why="more gets complete")

    def end(self) -> list[Answer]:
        """Stop, check that no byte was wrong, and return all answers."""
        self._over.set()
        self._thread.join(60.0)
        assert not self._thread.is_alive()
        assert sum(answer.wrong for answer in self.answers) == 0, "WRONG BYTES"
        return self.answers

    def __enter__(self) -> Gets:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join(60.0)


def received(answers: list[Answer]) -> int:
    return sum(answer.statuses.count(Status.OK) for answer in answers)


def rounds(pair: Pair, count: int = 8, deadline_ms: int = 3_000) -> Gets:
    """Create a get loop over more blocks than the reader can cache, so that nearly every get is a pull."""
    keys = put(pair.owner, MIB, 96)
    cache = pair.reader.open(MIB)
    visible(cache, keys)
    return Gets(cache, keys, count, deadline_ms)


def nixl_pid(agent: AgentProcess) -> int:
    """Return the PID of the agent's NIXL process."""
    [pid] = agent.children()
    return pid


def stop_process(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    eventually(lambda: state_of(pid) in "TtZ", why=f"pid {pid} stops")


def fill(agent: AgentProcess, layout: Layout) -> list[bytes]:
    """Fill every usable slot of the agent with new blocks, and return the keys that are still cached."""
    cache = agent.open(layout)
    evicted = agent.metric("p2pkv_evictions_total")
    keys: list[bytes] = []
    while agent.metric("p2pkv_evictions_total") < evicted + 20 and len(keys) < 400:
        more = new_keys(10)
        stored = cache.put(more, blocks_of(more, layout.block_bytes), deadline_ms=10_000)
        keys += [key for key, there in zip(more, stored, strict=True) if there]
    return [key for key, source in zip(keys, cache.match(keys).present, strict=True) if source == "local"]


# --- normal operation


@pytest.mark.parametrize(
    ("layout", "count"), [(SMALL, 1), (MIB, 1), (LARGE, 1), (BATCHED, 64)], ids=["64K", "1M", "5M", "64x256K"]
)
def test_remote_blocks_are_transferred_over_nixl(pair: Pair, layout: Layout, count: int) -> None:
    keys = put(pair.owner, layout, count)
    cache = pair.reader.open(layout)
    visible(cache, keys)
    pulled = pair.reader.metric(PULLED)
    assert read(cache, keys) == [Status.OK] * count
    assert pair.owner.metric(OVER_TCP) == 0
    eventually(lambda: pair.reader.metric(PULLED) == pulled + count, why="all pulled blocks are counted")
    assert cache.match(keys).local == count, "the blocks are cached locally"


def next_part(raw: RawConnection) -> engine.Pinned:
    """The next part of the answer to a get."""
    frame = raw.receive()
    assert frame is not None
    part = engine.CODEC.decode(frame)
    assert isinstance(part, engine.Pinned)
    return part


def test_two_engines_that_want_the_same_block_read_it_once(pair: Pair) -> None:
    caches = [pair.reader.open(SMALL) for _ in range(2)]
    keys = put(pair.owner, SMALL, 200)
    visible(caches[0], keys)
    before = pair.reader.metric(PULLED)
    together = threading.Barrier(2)
    answers: list[list[Status]] = []

    def one(cache: Cache) -> None:
        mine = []
        for key in keys:
            together.wait(30.0)
            mine += read(cache, [key])
        answers.append(mine)

    threads = [threading.Thread(target=one, args=(cache,)) for cache in caches]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert answers == [[Status.OK] * 200] * 2
    eventually(lambda: pair.reader.metric(PULLED) >= before + 200, why="all pulled blocks are counted")
    assert pair.reader.metric(PULLED) == before + 200
    eventually(lambda: pair.reader.metric("p2pkv_pulls_in_flight_blocks") == 0, why="no pull is in flight")
    assert pair.owner.metric(OVER_TCP) == 0


@pytest.mark.parametrize(("layout", "count"), [(SMALL, 50), (MIB, 8)], ids=["64K", "1M"])
def test_concurrent_gets_beyond_idle_connections_succeed(pair: Pair, layout: Layout, count: int) -> None:
    caches = [pair.reader.open(layout) for _ in range(4)]
    keys = [put(pair.owner, layout, count) for _ in caches]
    visible(caches[0], list(itertools.chain(*keys)))
    before = pair.reader.metric(PULLED)
    together = threading.Barrier(4)
    answers: list[Status] = []

    def one(cache: Cache, mine: list[bytes]) -> None:
        for key in mine:
            together.wait(30.0)
            answers.extend(read(cache, [key]))

    threads = [threading.Thread(target=one, args=(c, k)) for c, k in zip(caches, keys, strict=True)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert answers == [Status.OK] * 4 * count
    eventually(lambda: pair.reader.metric(PULLED) == before + 4 * count, why="each block is counted once")
    assert pair.owner.metric(OVER_TCP) == 0
    warm(pair)


def test_evicted_blocks_miss_and_others_arrive(cluster: Cluster) -> None:
    """The owner publishes evictions late, so the reader requests blocks that the owner no longer has."""
    pair = start(cluster, owner="24MiB", flush_ms=1_500)
    warm(pair, 60.0)
    mine, cache = pair.owner.open(MIB), pair.reader.open(MIB)
    for _ in range(5):
        keys = put(pair.owner, MIB, 8)
        visible(cache, keys)
        while all(in_arena(mine, keys)):
            put(pair.owner, MIB, 1)
        there = in_arena(mine, keys)
        pulled, missing = pair.reader.metric(PULLED), pair.reader.metric("p2pkv_pull_missing_blocks_total")
        assert read(cache, keys) == [Status.OK if here else Status.MISS for here in there]
        pair.reader.wait_for_counter(PULLED, pulled + sum(there))
        pair.reader.pulls()  # waits for the counters
        if any(there) and pair.reader.metric("p2pkv_pull_missing_blocks_total") > missing:  # the index was stale
            break
    else:
        raise AssertionError("every eviction reached the reader's index before the read")
    pair.reader.wait_for_counter("p2pkv_pull_missing_blocks_total", missing + len(keys) - sum(there))
    assert pair.owner.metric(OVER_TCP) == 0
    warm(pair, 60.0)


# --- corrupted data


@pytest.mark.parametrize("layout", [SMALL, MIB, LARGE], ids=["64K", "1M", "5M"])
def test_flipped_bit_is_rejected_and_counted_once(pair: Pair, layout: Layout) -> None:
    bad, good = put(pair.owner, layout, 2)
    cache = pair.reader.open(layout)
    visible(cache, [bad, good])
    flip_a_bit(pair.owner, bad, layout, layout.block_bytes - 1000)
    rejected = pair.reader.metric(REJECTED)
    assert read(cache, [bad]) == [Status.REJECTED]
    eventually(lambda: pair.reader.metric(REJECTED) > rejected, why="the rejection is counted")
    assert pair.reader.metric(REJECTED) == rejected + 1
    assert cache.match([bad]).local == 0
    out = bytearray(layout.block_bytes)
    assert cache.get_into([bad], [out], deadline_ms=5_000) == [False]
    assert read(cache, [good]) == [Status.OK]
    warm(pair)


def test_flipped_bit_in_a_batch_costs_one_block(pair: Pair) -> None:
    keys = put(pair.owner, BATCHED, 16)
    cache = pair.reader.open(BATCHED)
    visible(cache, keys)
    flip_a_bit(pair.owner, keys[9], BATCHED, 1000)
    rejected = pair.reader.metric(REJECTED)
    statuses = read(cache, keys)
    assert statuses == [Status.REJECTED if i == 9 else Status.OK for i in range(16)]
    eventually(lambda: pair.reader.metric(REJECTED) > rejected, why="the rejection is counted")
    assert pair.reader.metric(REJECTED) == rejected + 1
    warm(pair)


# --- NIXL process failures


def wait_for_nixl_restart(agent: AgentProcess, count: float) -> None:
    """Wait until the agent's NIXL process has restarted ``count`` times and is ready."""
    eventually(lambda: agent.metric("p2pkv_nixl_restarts_total") == count, 20.0, why="the NIXL process restarts")
    eventually(lambda: agent.metric("p2pkv_nixl_ready") == 1, 20.0, why="the NIXL process is ready")


@pytest.mark.parametrize("whose", ["reader", "owner"])
def test_gets_survive_nixl_process_crash(cluster: Cluster, whose: str) -> None:
    pair = start(cluster, reader="32MiB")
    warm(pair)
    victim: AgentProcess = getattr(pair, whose)
    with rounds(pair) as gets:
        gets.more()
        os.kill(nixl_pid(victim), signal.SIGKILL)
        gets.more()
        wait_for_nixl_restart(victim, 1)
        again = len(gets.answers) + 1
        gets.more(20)
        assert received(gets.end()[again:]) > 0
    assert pair.reader.metric("p2pkv_nixl_restarts_total") == (whose == "reader")
    eventually(lambda: pair.reader.metric(PARKED) == pair.reader.metric(QUARANTINED) == 0, why="quarantine ends")
    cache, keys = pair.reader.open(MIB), put(pair.owner, MIB, 4)
    visible(cache, keys)
    assert read(cache, keys) == [Status.OK] * 4


@pytest.mark.parametrize("whose", ["reader", "owner"])
@pytest.mark.long
def test_gets_go_over_nixl_again_once_a_nixl_process_is_replaced(cluster: Cluster, whose: str) -> None:
    """Three engines issue small gets, some of them before the restarted side advertises NIXL again."""
    pair = start(cluster, reader="8MiB")
    warm(pair)
    victim: AgentProcess = getattr(pair, whose)
    keys = [put(pair.owner, SMALL, 200) for _ in range(3)]
    visible(pair.reader.open(SMALL), list(itertools.chain(*keys)))
    with contextlib.ExitStack() as stack:
        engines = [stack.enter_context(Gets(pair.reader.open(SMALL), mine, 1, 3_000)) for mine in keys]
        os.kill(nixl_pid(victim), signal.SIGKILL)
        wait_for_nixl_restart(victim, 1)
        for gets in engines:
            gets.more(20)
            gets.end()
    warm(pair)


def test_get_times_out_when_readers_nixl_process_hangs(cluster: Cluster) -> None:
    pair = start(cluster)
    warm(pair)
    keys = put(pair.owner, MIB, 4)
    cache = pair.reader.open(MIB)
    visible(cache, keys)
    local = put(pair.reader, SMALL, 4)
    small = pair.reader.open(SMALL)
    nixl = nixl_pid(pair.reader)
    stop_process(nixl)
    try:
        statuses = read(cache, keys, 500)
        assert statuses == [Status.TIMEOUT] * 4
        assert read(small, local, 5_000) == [Status.OK] * 4, "local hits are unaffected"
        eventually(lambda: pair.reader.metric(PARKED) >= MIB.block_bytes, why="the destination is quarantined")
        eventually(lambda: pair.reader.metric(QUARANTINED) >= MIB.block_bytes, why="the supervisor is notified")
    finally:
        os.kill(nixl, signal.SIGCONT)
    eventually(lambda: pair.reader.metric(PARKED) == pair.reader.metric(QUARANTINED) == 0, why="quarantine ends")
    assert pair.reader.metric("p2pkv_nixl_restarts_total") == 0
    assert read(cache, keys) == [Status.OK] * 4
    warm(pair)


def test_resumed_nixl_process_cannot_overwrite_reused_slots(cluster: Cluster) -> None:
    """Stop the NIXL process after the first block arrives. Its destination slots must not be reused meanwhile."""
    pair = start(cluster)
    warm(pair)
    nixl = nixl_pid(pair.reader)
    cache = pair.reader.open(LARGE)
    for _ in range(20):
        keys = put(pair.owner, LARGE, 20)
        visible(cache, keys)
        with engine_connection(pair.reader, layout=LARGE) as raw:
            raw.send(engine.CODEC.encode(pin(LARGE.namespace, keys, 700), 1))
            part = next_part(raw)
            stop_process(nixl)
            statuses = statuses_of(part)
            while part.more:
                part = next_part(raw)
                statuses.update(statuses_of(part))
        if any(status != Status.OK for status in statuses.values()):
            break
        os.kill(nixl, signal.SIGCONT)
    else:
        pytest.fail("20 reads were over before the process could be stopped: nothing was tested")
    try:
        late = [keys[i] for i, status in statuses.items() if status != Status.OK]
        assert {status for status in statuses.values() if status != Status.OK} == {Status.TIMEOUT}
        eventually(lambda: pair.reader.metric(PARKED) >= LARGE.block_bytes, why="the destination is quarantined")
        own = fill(pair.reader, LARGE)
        assert len(own) > 5
    finally:
        with contextlib.suppress(ProcessLookupError):  # the agent kills a NIXL process that hangs for too long
            os.kill(nixl, signal.SIGCONT)
    eventually(lambda: pair.reader.metric(PARKED) == pair.reader.metric(QUARANTINED) == 0, why="quarantine ends")
    assert read(cache, own) == [Status.OK] * len(own)
    for key in late:  # one at a time, because together they exceed a peer's lease quota
        eventually(lambda k=key: read(cache, [k]) == [Status.OK], 20.0, why="the block arrives")  # type: ignore[misc]
    warm(pair)


# --- owner failures


def test_killed_owner_blocks_no_get_and_keeps_local_hits(cluster: Cluster) -> None:
    pair = start(cluster, reader="64MiB")
    warm(pair)
    local = put(pair.reader, SMALL, 4)
    with engine_connection(pair.reader, layout=SMALL) as holder:
        # Keep the lease, so that fetched blocks cannot evict the local ones.
        assert isinstance(holder.ask(pin(SMALL.namespace, local, 1_000)), engine.Pinned)
        with (
            rounds(pair, deadline_ms=FOREVER_MS) as gets,
            Gets(pair.reader.open(SMALL), local, 4, 5_000) as hits,
        ):
            gets.more()
            pair.owner.kill()
            gets.more()
            eventually(lambda: pair.owner.node not in alive_peers(pair.reader), why="the owner is marked down")
            gets.more()
            gets.end()
            hit = hits.end()
    assert not [answer for answer in hit if answer.statuses != [Status.OK] * 4]
    eventually(lambda: pair.reader.metric("p2pkv_pulls_in_flight_blocks") == 0, why="no pull is in flight")
    eventually(lambda: pair.reader.metric(PARKED) == 0, why="quarantine ends")


def test_stopped_owner_causes_misses_and_recovers(cluster: Cluster) -> None:
    """The owner's NIXL process keeps running. ``test_peer_faults.py`` covers the case where it stops too."""
    pair = start(cluster, reader="32MiB")
    warm(pair)
    with rounds(pair, deadline_ms=1_500) as gets:
        gets.more()
        stop_process(pair.owner.pid)
        try:
            stopped = time.monotonic()
            gets.more(10)
        finally:
            pair.owner.continue_tree()
        eventually(lambda: pair.owner.node in alive_peers(pair.reader), 20.0, why="the peer is alive again")
        eventually(lambda: gets.answers[-1].statuses == [Status.OK] * 8, 20.0, why="all blocks arrive again")
        answers = gets.end()
    assert any(Status.OK not in answer.statuses for answer in answers if answer.at > stopped)
    warm(pair)
    eventually(lambda: pair.reader.metric(PARKED) == pair.reader.metric(QUARANTINED) == 0, why="quarantine ends")
