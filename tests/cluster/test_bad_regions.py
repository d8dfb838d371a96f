"""Tests for invalid engine memory regions, and for regions that are truncated during a copy."""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv import memfd
from p2pkv.errors import Busy
from p2pkv.types import Status
from p2pkv.wire import engine
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.raw import RawConnection, engine_connection

pytestmark = [pytest.mark.cluster]

BLOCK = 1 << 20
LAYOUT = make_layout(BLOCK)
NAMESPACE = LAYOUT.namespace
SLOTS = 4


@pytest.fixture
def connection(pair: list[AgentProcess]) -> Iterator[RawConnection]:
    with engine_connection(pair[0], layout=LAYOUT) as made:
        yield made
    assert pair[0].alive


@pytest.fixture
def memory() -> Iterator[int]:
    fd = memfd.create("test-region")
    os.ftruncate(fd, SLOTS * BLOCK)
    yield fd
    os.close(fd)


def assert_rejected(answer: object, *words: str) -> None:
    assert isinstance(answer, engine.EngineError) and answer.code == "invalid", answer
    assert all(word in answer.message for word in words), answer.message


@pytest.mark.parametrize(
    ("offset", "slot_bytes", "slots"),
    [
        (0, BLOCK, SLOTS + 1),
        (4096, BLOCK, SLOTS),
        (1 << 62, BLOCK, SLOTS),
        (0, 1 << 62, SLOTS),
        (0, (1 << 64) - 1, (1 << 32) - 1),
        (0, BLOCK, 0),
        (0, 0, SLOTS),
    ],
)
def test_region_smaller_than_declared_is_rejected(
    connection: RawConnection, memory: int, offset: int, slot_bytes: int, slots: int
) -> None:
    assert_rejected(
        connection.ask(engine.MapRegion(1, offset, slot_bytes, slots), (memory,)), "smaller than the declared size"
    )


def test_unaligned_region_is_rejected(connection: RawConnection, memory: int) -> None:
    assert_rejected(connection.ask(engine.MapRegion(1, 100, BLOCK, SLOTS - 1), (memory,)), "page size")


def test_region_must_be_memory(connection: RawConnection, tmp_path: Path) -> None:
    read_end, write_end = os.pipe()
    directory = os.open(tmp_path, os.O_RDONLY)
    device = os.open("/dev/zero", os.O_RDWR)
    event = os.eventfd(0)
    try:
        for fd in (read_end, write_end, directory, device, event, connection.sock.fileno()):
            assert_rejected(connection.ask(engine.MapRegion(1, 0, BLOCK, 1), (fd,)))
    finally:
        for fd in (read_end, write_end, directory, device, event):
            os.close(fd)


def test_read_only_region_is_rejected(connection: RawConnection, tmp_path: Path) -> None:
    path = tmp_path / "region"
    path.write_bytes(bytes(SLOTS * BLOCK))
    with open(path, "rb") as file:
        assert_rejected(connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (file.fileno(),)), "reading and writing")


def test_duplicate_region_id_is_rejected(connection: RawConnection, memory: int) -> None:
    assert isinstance(connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,)), engine.Ok)
    assert_rejected(connection.ask(engine.MapRegion(1, 0, BLOCK, 1), (memory,)), "already in use")
    stored = connection.ask(engine.Store(NAMESPACE, new_keys(1), 1, [SLOTS - 1], 5000))
    assert isinstance(stored, engine.Done) and stored.statuses == bytes([Status.OK])


def test_regions_are_bounded(connection: RawConnection, memory: int) -> None:
    for number in range(64):
        assert isinstance(connection.ask(engine.MapRegion(number, 0, BLOCK, SLOTS), (memory,)), engine.Ok)
    answer = connection.ask(engine.MapRegion(64, 0, BLOCK, SLOTS), (memory,))
    assert isinstance(answer, engine.EngineError) and answer.code == "busy"


def open_descriptors(agent: AgentProcess, file: int) -> int:
    """Count the agent's open descriptors for a file."""
    wanted, found = os.fstat(file), 0
    for name in os.listdir(f"/proc/{agent.pid}/fd"):
        with contextlib.suppress(OSError):  # it is being closed
            found += os.path.samestat(os.stat(f"/proc/{agent.pid}/fd/{name}"), wanted)
    return found


def test_region_in_several_files_needs_a_descriptor_for_each(
    pair: list[AgentProcess], connection: RawConnection, memory: int
) -> None:
    """The descriptors may arrive before the rest of the message."""

    assert_rejected(connection.ask(engine.MapRegion(1, 0, BLOCK, 1, [1, 1]), (memory,) * 2), "lacks a file descriptor")
    data = engine.CODEC.encode(engine.MapRegion(2, 0, BLOCK, 1, [1, 1]), 77)
    socket.send_fds(connection.sock, [data[:14]], (memory,) * 3)
    eventually(lambda: open_descriptors(pair[0], memory) == 3, why="the descriptors arrive")
    connection.send(data[14:])
    answer = connection.receive()
    assert answer is not None and isinstance(engine.CODEC.decode(answer), engine.Ok)
    stored = connection.ask(engine.Store(NAMESPACE, new_keys(3), 2, [0, 1, 2], 5000))
    assert isinstance(stored, engine.Done) and stored.statuses == bytes([Status.OK]) * 3


def test_unexpected_descriptors_are_closed(pair: list[AgentProcess], memory: int) -> None:
    with engine_connection(pair[0], layout=LAYOUT) as connection:
        for _ in range(50):
            answer = connection.ask(engine.MatchKeys(NAMESPACE, new_keys(1), False), (memory,) * 4)
            assert isinstance(answer, engine.Matched)
        eventually(lambda: open_descriptors(pair[0], memory) == 0, why="the descriptors are closed")


@pytest.mark.parametrize("slots", [[SLOTS], [0, 0xFFFF_FFFF], [0]])
def test_slots_outside_the_region_are_rejected(connection: RawConnection, memory: int, slots: list[int]) -> None:
    """The last case has fewer slots than keys."""
    connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,))
    keys = new_keys(2 if slots == [0] else len(slots))
    assert_rejected(connection.ask(engine.Store(NAMESPACE, keys, 1, slots, 1000)))
    assert_rejected(connection.ask(engine.Load(NAMESPACE, keys, 1, slots, 1000)))


def test_region_whose_slots_are_smaller_than_a_block_is_rejected(connection: RawConnection, memory: int) -> None:
    connection.ask(engine.MapRegion(1, 0, BLOCK // 2, SLOTS), (memory,))
    assert_rejected(connection.ask(engine.Store(NAMESPACE, new_keys(1), 1, [0], 1000)), "smaller than a block")
    assert_rejected(connection.ask(engine.Load(NAMESPACE, new_keys(1), 1, [0], 1000)), "smaller than a block")


def test_unmapped_region_cannot_be_used(connection: RawConnection, memory: int) -> None:
    connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,))
    assert isinstance(connection.ask(engine.UnmapRegion(1)), engine.Ok)
    assert isinstance(connection.ask(engine.UnmapRegion(1)), engine.Ok)
    assert_rejected(
        connection.ask(engine.Store(NAMESPACE, new_keys(1), 1, [0], 1000)), "has not mapped a shared memory region"
    )


def test_store_from_truncated_region_fails_only_missing_slots(
    pair: list[AgentProcess], connection: RawConnection, memory: int
) -> None:
    """The SIGBUS guard turns the fault into a per-block status instead of crashing the agent."""
    keys = new_keys(SLOTS)
    with mmap.mmap(memory, SLOTS * BLOCK) as view:
        for slot, key in enumerate(keys):
            view[slot * BLOCK : (slot + 1) * BLOCK] = block_of(key, BLOCK)
    connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,))
    os.ftruncate(memory, 2 * BLOCK)
    done = connection.ask(engine.Store(NAMESPACE, keys, 1, list(range(SLOTS)), 5000))
    assert isinstance(done, engine.Done)
    assert list(done.statuses) == [Status.OK, Status.OK, Status.INVALID, Status.INVALID]
    cache = pair[0].open(LAYOUT)
    out = [bytearray(BLOCK) for _ in keys]
    assert cache.get_into(keys, out, deadline_ms=FOREVER_MS) == [True, True, False, False]
    assert out[:2] == blocks_of(keys[:2], BLOCK)


def test_load_into_truncated_region_fails_only_missing_slots(
    pair: list[AgentProcess], connection: RawConnection, memory: int
) -> None:
    keys = new_keys(SLOTS)
    assert all(pair[0].open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,))
    os.ftruncate(memory, 2 * BLOCK)
    done = connection.ask(engine.Load(NAMESPACE, keys, 1, list(range(SLOTS)), 5000))
    assert isinstance(done, engine.Done)
    assert list(done.statuses) == [Status.OK, Status.OK, Status.INVALID, Status.INVALID]
    assert os.pread(memory, 2 * BLOCK, 0) == b"".join(blocks_of(keys[:2], BLOCK))
    logged = pair[0].log().count("df -h /dev/shm")
    connection.ask(engine.Load(NAMESPACE, keys, 1, list(range(SLOTS)), 5000))
    assert logged and pair[0].log().count("df -h /dev/shm") == logged, "logged once per region"


def test_load_into_truncated_region_keeps_fetched_blocks(
    pair: list[AgentProcess], connection: RawConnection, memory: int
) -> None:
    keys = new_keys(2)
    assert all(pair[1].open(LAYOUT).put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
    here = pair[0].open(LAYOUT)
    visible(here, keys)
    connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,))
    os.ftruncate(memory, BLOCK)
    done = connection.ask(engine.Load(NAMESPACE, keys, 1, [0, 1], 5000))
    assert isinstance(done, engine.Done)
    assert list(done.statuses) == [Status.OK, Status.INVALID]
    assert here.match(keys).local == 2
    out = [bytearray(BLOCK) for _ in keys]
    assert here.get_into(keys, out) == [True, True]
    assert out == blocks_of(keys, BLOCK)


def test_disconnect_during_store_publishes_no_corrupt_block(pair: list[AgentProcess], memory: int) -> None:
    """The engine's slots may change as soon as it disconnects."""
    keys = new_keys(SLOTS)
    connection = engine_connection(pair[0], layout=LAYOUT)
    connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS), (memory,))
    connection.send(engine.CODEC.encode(engine.Store(NAMESPACE, keys, 1, list(range(SLOTS)), 5000), 77))
    connection.sock.close()
    cache = pair[0].open(LAYOUT)
    out = [bytearray(BLOCK) for _ in keys]
    got = cache.get_into(keys, out, deadline_ms=200)
    for there, content in zip(got, out, strict=True):
        assert not there or content == bytes(BLOCK)


def test_descriptor_of_rejected_region_is_not_reused(cluster: Cluster, memory: int) -> None:
    """The descriptor of a rejected MAP_REGION must not be used for the next MAP_REGION."""
    [agent] = cluster.start(1, http_on=False, settings={"engine.in_flight_max": 1})
    refused_fd, fd = memfd.create("refused"), memfd.create("mapped")
    try:
        for each, byte in ((refused_fd, b"R"), (fd, b"M")):
            os.write(each, byte * BLOCK)
        with engine_connection(agent, layout=LAYOUT) as connection:
            own = engine.MapRegion(3, 0, BLOCK, SLOTS)
            assert isinstance(connection.ask(own, (memory,)), engine.Ok)
            # Send both in one write, so that the second request arrives while the first is in flight.
            pipelined = engine.CODEC.encode(engine.Store(NAMESPACE, new_keys(SLOTS), 3, list(range(SLOTS)), 5000), 101)
            pipelined += engine.CODEC.encode(engine.MapRegion(1, 0, BLOCK, 1), 102)
            socket.send_fds(connection.sock, [pipelined], [refused_fd])
            answers = {}
            while len(answers) < 2:
                frame = connection.receive()
                assert frame is not None
                answers[frame.request_id] = engine.CODEC.decode(frame)
            assert isinstance(answers[102], engine.EngineError) and answers[102].code == "busy"
            # The store may count as in flight briefly after its response, so retry.
            map_again = engine.MapRegion(2, 0, BLOCK, 1)
            eventually(lambda: isinstance(connection.ask(map_again, (fd,)), engine.Ok), why="the region is mapped")
            [key] = new_keys(1)
            done = connection.ask(engine.Store(NAMESPACE, [key], 2, [0], 5000))
            assert isinstance(done, engine.Done) and done.statuses == bytes([Status.OK])
        out = bytearray(BLOCK)
        assert agent.open(LAYOUT).get_into([key], [out]) == [True]
        assert out == b"M" * BLOCK, "the block was copied from the rejected region"
    finally:
        os.close(refused_fd)
        os.close(fd)


def test_stray_descriptor_is_not_used_for_a_region(pair: list[AgentProcess], memory: int) -> None:
    with engine_connection(pair[0], layout=LAYOUT) as connection:
        assert isinstance(connection.ask(engine.MatchKeys(NAMESPACE, new_keys(1), False), (memory,)), engine.Matched)
        assert_rejected(connection.ask(engine.MapRegion(1, 0, BLOCK, SLOTS)), "descriptor")


def test_busy_put_leaks_no_staging_memory(cluster: Cluster) -> None:
    [agent] = cluster.start(1, http_on=False)
    client = agent.client()
    cache = client.open(make_layout(4096), deadline_ms=10_000)
    assert cache.put(new_keys(1), [bytes(4096)], deadline_ms=10_000) == [True]
    agent.stop_tree()
    jobs = 0
    with pytest.raises(Busy):
        while True:
            cache.submit_match(new_keys(1))
            jobs += 1
    with pytest.raises(Busy):
        cache.put(new_keys(1), [bytes(4096)], deadline_ms=100)
    agent.continue_tree()
    while jobs:
        jobs -= len(client.poll(1_000))
    assert cache.put(new_keys(1), [bytes(4096)], deadline_ms=10_000) == [True]
    assert Path(f"/proc/{agent.pid}/maps").read_text().count("p2pkv-staging") == 1
