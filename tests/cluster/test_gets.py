"""Tests for engine gets of local, remote and missing blocks, and for the leases that gets hold."""

from __future__ import annotations

import threading

import msgspec
import pytest

from p2pkv import __version__
from p2pkv.client import AgentClient
from p2pkv.client.cache import Cache
from p2pkv.types import Status
from p2pkv.wire import engine
from p2pkv.wire.fields import pack_hashes
from p2pkv.wire.frame import encode
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.proxy import Proxy
from tests.cluster.raw import engine_connection, pin, statuses_of

pytestmark = [pytest.mark.cluster]

BLOCK = 65_536
LAYOUT = make_layout(BLOCK)
HITS = 'p2pkv_get_blocks_total{source="local"}'
PEER_HITS = 'p2pkv_get_blocks_total{source="peer"}'
MISSES = 'p2pkv_get_blocks_total{source="miss"}'
PULLED = "p2pkv_pulled_blocks_total"
IN_FLIGHT = "p2pkv_pulls_in_flight_blocks"
LEASES = "p2pkv_leases"


def put(agent: AgentProcess, count: int) -> list[bytes]:
    keys = new_keys(count)
    assert all(agent.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    return keys


def read(cache: Cache, keys: list[bytes], deadline_ms: int = 10_000) -> list[Status]:
    out = [bytearray(BLOCK) for _ in keys]
    statuses = cache.get_statuses(keys, out, deadline_ms)
    for key, block, status in zip(keys, out, statuses, strict=True):
        assert status is not Status.OK or block == block_of(key, BLOCK)
    return statuses


def test_local_hits_are_returned_and_counted(pair: list[AgentProcess]) -> None:
    keys, hits = put(pair[0], 20), pair[0].metric(HITS)
    assert read(pair[0].open(LAYOUT), keys) == [Status.OK] * 20
    pair[0].wait_for_counter(HITS, hits + 20)


def test_local_hits_work_without_shared_directory(cluster: Cluster) -> None:
    [agent] = cluster.start(1, settings={"engine.directory": False})
    keys = put(agent, 20)
    assert read(agent.open(LAYOUT), keys) == [Status.OK] * 20
    agent.wait_for_counter(HITS, 20)


def test_get_mixes_local_remote_and_missing_blocks(pair: list[AgentProcess]) -> None:
    cache = pair[1].open(LAYOUT)
    mine, theirs, missing = put(pair[1], 3), put(pair[0], 3), new_keys(2)
    visible(cache, theirs)
    keys = [mine[0], theirs[0], missing[0], mine[1], theirs[1], missing[1], mine[2], theirs[2]]
    expected = [Status.MISS if key in missing else Status.OK for key in keys]
    assert read(cache, keys) == expected


def test_remote_blocks_are_fetched_once_and_cached(pair: list[AgentProcess]) -> None:
    cache = pair[1].open(LAYOUT)
    keys = put(pair[0], 20)
    visible(cache, keys)
    pulled, peer_hits, hits = (pair[1].metric(name) for name in (PULLED, PEER_HITS, HITS))
    for key in keys:
        assert read(cache, [key]) == [Status.OK]
    pair[1].wait_for_counter(PULLED, pulled + 20)
    pair[1].wait_for_counter(PEER_HITS, peer_hits + 20)
    assert pair[1].metric(HITS) == hits, "fetched blocks do not count as local hits"
    assert cache.match(keys).local == 20
    eventually(lambda: len(pair[0].open(LAYOUT).match(keys).nodes) == 2, why="the owner learns of the new copy")


def test_duplicate_key_is_returned_twice(pair: list[AgentProcess]) -> None:
    cache = pair[1].open(LAYOUT)
    [key, other] = put(pair[0], 2)
    visible(cache, [key, other])
    assert read(cache, [key, other, key]) == [Status.OK] * 3


def test_block_that_arrives_with_a_flipped_bit_is_rejected_once(cluster: Cluster) -> None:
    """The block is not requested from the sender again until the sender has verified its copy."""
    with Proxy() as proxy:
        [owner] = cluster.start(1, settings={"peer.advertise": proxy.address})
        proxy.target = owner.peer_port
        [reader] = cluster.start(1, seeds=(proxy.address,))
        cluster.connected()
        cache = reader.open(LAYOUT)
        [bad, good] = put(owner, 2)
        visible(cache, [bad, good])
        proxy.flip_at = BLOCK // 2
        assert read(cache, [bad]) == [Status.REJECTED]
        assert proxy.flipped == 1
        assert read(cache, [good]) == [Status.OK]
        reader.wait_for_counter("p2pkv_rejected_blocks_total", 1)
        eventually(lambda: read(cache, [bad]) == [Status.OK], why="the owner has verified its copy")


def test_two_engines_that_want_the_same_block_pull_it_once(pair: list[AgentProcess]) -> None:
    cache = pair[1].open(LAYOUT)
    other = pair[1].open(LAYOUT)
    keys = put(pair[0], 200)
    visible(cache, keys)
    before = pair[1].metric(PULLED)
    answers: list[list[Status]] = []

    def one(mine: Cache, order: list[bytes]) -> None:
        answers.append([read(mine, [key])[0] for key in order])

    threads = [threading.Thread(target=one, args=(c, o)) for c in (cache, other) for o in (keys, keys[::-1])]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert answers == [[Status.OK] * 200] * 4
    eventually(lambda: pair[1].metric(PULLED) >= before + 200, why="all pulled blocks are counted")
    assert pair[1].metric(PULLED) == before + 200


def wait_for_no_leases(agent: AgentProcess) -> float:
    """Wait until earlier readers have released their leases, and return the lease count (0)."""
    eventually(lambda: agent.metric(LEASES) == 0, why="earlier readers release their leases")
    return 0.0


def test_lease_is_held_until_released(pair: list[AgentProcess]) -> None:
    keys = put(pair[0], 3)
    before = wait_for_no_leases(pair[0])
    with engine_connection(pair[0], layout=LAYOUT) as raw:
        got = raw.ask(pin(LAYOUT.namespace, keys, 1_000))
        assert isinstance(got, engine.Pinned) and got.lease and not got.more
        assert got.runs == [(0, 3, Status.OK)]
        assert pair[0].metric(LEASES) == before + 1
        raw.send(engine.CODEC.encode(engine.ReleaseLease(got.lease)))
        eventually(lambda: pair[0].metric(LEASES) == before, why="the lease is released")


def test_client_cannot_release_another_clients_lease(pair: list[AgentProcess]) -> None:
    keys = put(pair[0], 1)
    wait_for_no_leases(pair[0])
    with engine_connection(pair[0], layout=LAYOUT) as raw, engine_connection(pair[0], layout=LAYOUT) as thief:
        got = raw.ask(pin(LAYOUT.namespace, keys, 1_000))
        assert isinstance(got, engine.Pinned)
        held = pair[0].metric(LEASES)
        thief.send(engine.CODEC.encode(engine.ReleaseLease(got.lease)))
        assert isinstance(thief.ask(pin(LAYOUT.namespace, new_keys(1), 1)), engine.Pinned)
        assert pair[0].metric(LEASES) == held
        raw.send(engine.CODEC.encode(engine.ReleaseLease(got.lease)))
        wait_for_no_leases(pair[0])


def test_namespace_that_was_not_opened_is_rejected(pair: list[AgentProcess]) -> None:
    with engine_connection(pair[0], layout=LAYOUT) as raw:
        answer = raw.ask(pin(LAYOUT.namespace ^ 1, new_keys(1), 1_000))
        assert isinstance(answer, engine.EngineError) and answer.code == "invalid"
        assert isinstance(raw.ask(pin(LAYOUT.namespace, new_keys(1), 10)), engine.Pinned), "still connected"


@pytest.mark.parametrize("rest", [[], [False, None, "a field of another version", [2]]])
def test_fields_of_other_versions_are_ignored(pair: list[AgentProcess], rest: list[object]) -> None:
    keys = put(pair[0], 1)
    body = msgspec.msgpack.encode([LAYOUT.namespace, pack_hashes(keys), 1_000, *rest])
    with engine_connection(pair[0], layout=LAYOUT) as raw:
        raw.send(encode(engine.EngineType.PIN, body, 7))
        frame = raw.receive()
        assert frame is not None and frame.request_id == 7
        got = engine.CODEC.decode(frame)
        assert isinstance(got, engine.Pinned) and got.runs == [(0, 1, Status.OK)]


def test_read_of_a_client_of_1_1_0_is_refused_and_reported(pair: list[AgentProcess]) -> None:
    get_type, refused = 73, "p2pkv_engine_caches_refused_total"
    reason = f"the client runs p2pkv 1.1.0 or earlier, but the agent of {__version__} needs 1.5.0"
    before = pair[0].metric(refused)
    with engine_connection(pair[0], layout=LAYOUT) as raw:
        raw.send(encode(get_type, msgspec.msgpack.encode([LAYOUT.namespace, new_keys(1), 1_000]), 7))
        frame = raw.receive()
        assert frame is not None and frame.request_id == 7
        error = engine.CODEC.decode(frame)
    assert isinstance(error, engine.EngineError) and error.code == "invalid" and reason in error.message
    assert pair[0].metric(refused) == before + 1
    assert reason in pair[0].http("/v1/status")[1].decode()
    eventually(lambda: reason in pair[0].log(), why="the refusal is logged")


def test_get_sent_byte_by_byte_is_answered(pair: list[AgentProcess]) -> None:
    keys = put(pair[0], 1)
    with engine_connection(pair[0], layout=LAYOUT) as raw:
        for byte in engine.CODEC.encode(pin(LAYOUT.namespace, keys, 1_000), 7):
            raw.send(bytes([byte]))
        frame = raw.receive()
        assert frame is not None and frame.request_id == 7


def test_pipelined_gets_are_all_answered(pair: list[AgentProcess]) -> None:
    keys = put(pair[0], 4)
    with engine_connection(pair[0], layout=LAYOUT) as raw:
        frames = [engine.CODEC.encode(pin(LAYOUT.namespace, keys, 1_000), i + 1) for i in range(200)]
        raw.send(b"".join(frames))
        assert sorted(f.request_id for f in (raw.receive() for _ in range(200)) if f is not None) == list(range(1, 201))


def test_disconnect_during_get_leaks_nothing(pair: list[AgentProcess]) -> None:
    cache = pair[1].open(LAYOUT)
    keys = put(pair[0], 40)
    visible(cache, keys)
    for key in keys:
        with engine_connection(pair[1], layout=LAYOUT) as raw:
            raw.send(engine.CODEC.encode(pin(LAYOUT.namespace, [key], 1_000), 1))
    eventually(lambda: pair[1].metric(IN_FLIGHT) == 0, why="the pulls end")
    assert read(cache, keys) == [Status.OK] * 40, "no slot is still being written"


def test_stopped_peer_causes_miss_before_deadline(cluster: Cluster) -> None:
    pair = cluster.start(2, settings={"transport.stall_ms": FOREVER_MS})
    cluster.connected()
    cache = pair[1].open(LAYOUT)
    keys = put(pair[0], 2)
    visible(cache, keys)
    pair[0].stop_tree()
    try:
        assert Status.OK not in read(cache, keys[:1], FOREVER_MS)
        pulls = pair[1].pulls()
        assert read(cache, keys[1:], FOREVER_MS) == [Status.MISS]
        assert pair[1].pulls() == pulls, "an unreachable peer is not contacted"
    finally:
        pair[0].continue_tree()
    eventually(lambda: read(cache, keys) == [Status.OK] * 2, why="the peer serves reads again")


def test_missing_blocks_are_counted_as_misses(pair: list[AgentProcess]) -> None:
    """Cover misses on their own, after local hits, and in a long chain."""
    cache, keys = pair[0].open(LAYOUT), put(pair[0], 3)
    misses = pair[0].metric(MISSES)
    assert read(cache, new_keys(2)) == [Status.MISS] * 2
    assert read(cache, keys + new_keys(4)) == [Status.OK] * 3 + [Status.MISS] * 4
    out = [bytearray(BLOCK)] * 5_000
    assert set(cache.get_statuses(new_keys(5_000), out, 10_000)) == {Status.MISS}
    pair[0].wait_for_counter(MISSES, misses + 5_006)


def test_lease_quota_returns_busy_instead_of_miss(cluster: Cluster) -> None:
    [agent] = cluster.start(1, capacity="8MiB", settings={"engine.directory": False})
    keys = put(agent, 100)
    with engine_connection(agent, layout=LAYOUT) as raw:
        statuses: list[int] = []
        for key in keys:
            got = raw.ask(pin(LAYOUT.namespace, [key], 10_000))
            assert isinstance(got, engine.Pinned)
            statuses += statuses_of(got).values()
            if Status.BUSY in statuses:  # the agent timed out waiting for a release
                break
    assert set(statuses) == {Status.OK, Status.BUSY}


def test_second_holder_is_asked_when_the_first_one_dies(cluster: Cluster) -> None:
    agents = cluster.start(3)
    cluster.connected()
    keys = new_keys(30)
    for owner in agents[:2]:
        assert all(owner.open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    cache = agents[2].open(LAYOUT)
    visible(cache, keys)
    eventually(lambda: all(len(cache.match([key]).nodes) >= 2 for key in keys), why="both holders are known")
    assert read(cache, keys[:10]) == [Status.OK] * 10
    agents[0].kill()
    assert read(cache, keys[10:]) == [Status.OK] * 20


def test_gets_of_a_closed_client_end_at_once(pair: list[AgentProcess]) -> None:
    client = AgentClient(pair[0].socket, name="test")
    cache = client.open(LAYOUT)
    client.close()
    assert read(cache, new_keys(2), 5_000) == [Status.LOST] * 2
