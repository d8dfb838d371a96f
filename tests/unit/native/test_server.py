"""Tests of the native server over raw sockets: its responses, and how long it leases their blocks."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator

import pytest
import xxhash

from p2pkv.store.base import LeaseLimits
from p2pkv.types import Status
from p2pkv.wire.peer import CODEC, Get, Release
from tests.cluster.agents import eventually
from tests.unit.native.serving import BLOCK, NODE, Owner, layout_of

LAYOUT = layout_of()
SPACE = LAYOUT.namespace
MIB = layout_of(1 << 20)


@pytest.fixture
def owner() -> Iterator[Owner]:
    with Owner() as made:
        yield made
        eventually(made.idle)
        made.store.check_integrity()


@pytest.mark.parametrize("block_bytes", [4096, BLOCK, (5 << 20) + 13])
def test_every_byte_of_every_block_is_sent(owner: Owner, block_bytes: int) -> None:
    layout = layout_of(block_bytes)
    blocks = owner.put(layout, 3)
    with owner.connect() as reader:
        answer = reader.get(layout.namespace, list(blocks))
    assert answer.payloads == list(blocks.values())
    assert [r.checksum for r in answer.records] == [xxhash.xxh3_128_digest(content) for content in blocks.values()]
    assert all(r.status == Status.OK and r.length == block_bytes and r.generation for r in answer.records)
    eventually(lambda: owner.server.blocks_served == 3)  # counted when all is in the socket
    assert (owner.server.gets, owner.server.bytes_served) == (1, 3 * block_bytes)


def test_falls_back_to_copying_without_sendfile() -> None:
    """sendfile rejects hugetlb arenas. This test simulates that with a file that sendfile cannot read."""
    file = os.eventfd(0)
    with Owner(file=file) as owner:
        blocks = owner.put(MIB, 3)
        with owner.connect() as reader:
            assert reader.get(MIB.namespace, list(blocks)).payloads == list(blocks.values())
    os.close(file)


def test_miss_does_not_shift_other_blocks(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 2)
    first, last = blocks
    with owner.connect() as reader:
        answer = reader.get(SPACE, [os.urandom(16), first, os.urandom(64), last, os.urandom(8)])
        assert [r.status for r in answer.records] == [Status.MISS, Status.OK] * 2 + [Status.MISS]
        assert answer.payloads == [None, blocks[first], None, blocks[last], None]
        assert answer.records[0] == (Status.MISS, 0, 0, bytes(16))
        for unknown in (reader.get(SPACE ^ 1, [first, last]), reader.get(SPACE, [os.urandom(16)] * 300)):
            assert {r.status for r in unknown.records} == {Status.MISS} and owner.leases == 0
        assert reader.get(SPACE, []).records == []
    assert owner.server.leases_given == 1


def test_the_same_block_twice_is_sent_twice(owner: Owner) -> None:
    [(key, content)] = owner.put(LAYOUT).items()
    with owner.connect() as reader:
        assert reader.get(SPACE, [key, key]).payloads == [content, content]


def test_get_arriving_byte_by_byte(owner: Owner) -> None:
    [(key, content)] = owner.put(LAYOUT).items()
    with owner.connect() as reader:
        reader.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in CODEC.encode(Get(SPACE, [key], 1000)):
            reader.sock.send(bytes([byte]))
        assert reader.answer().payloads == [content]


def test_pipelined_requests_are_answered_in_order(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 16)
    with owner.connect() as reader:
        reader.sock.sendall(b"".join(CODEC.encode(Get(SPACE, [key], 1000)) for key in blocks))
        assert [reader.answer().payloads for _ in blocks] == [[content] for content in blocks.values()]
        reader.sock.sendall(CODEC.encode(Release(0)) + CODEC.encode(Get(SPACE, list(blocks)[:2], 1000)))
        assert reader.answer().payloads == list(blocks.values())[:2]


def test_large_pipelined_responses_complete(owner: Owner) -> None:
    blocks = owner.put(MIB, 6)
    with owner.connect() as reader:
        get = CODEC.encode(Get(MIB.namespace, list(blocks), 10_000))
        reader.sock.sendall(get * 4)
        for _ in range(4):
            assert reader.answer().payloads == list(blocks.values())


def test_largest_valid_request_is_answered(owner: Owner) -> None:
    keys = [os.urandom(64) for _ in range(16_384)]
    with owner.connect() as reader:
        assert len(reader.get(SPACE, keys).records) == 16_384


# ---- leases


def test_blocks_are_held_from_get_until_release(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 2)
    with owner.connect() as reader:
        reader.get(SPACE, list(blocks))
        assert owner.leases == owner.server.leases_held == 1
        reader.release()
        eventually(lambda: owner.leases == 0)
        assert reader.get(SPACE, list(blocks)).payloads == list(blocks.values())


def test_the_next_get_releases_what_the_last_one_held(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 2)
    with owner.connect() as reader:
        for _ in range(5):
            reader.get(SPACE, list(blocks))
            assert owner.leases == 1
        reader.get(SPACE, [os.urandom(16)])
        assert owner.leases == 0
    assert owner.server.leases_given == 5


def test_disconnect_releases_lease(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 2)
    with owner.connect() as reader:
        reader.get(SPACE, list(blocks))
    eventually(owner.idle)


def test_disconnect_during_response_releases_lease(owner: Owner) -> None:
    blocks = owner.put(MIB, 8)
    with owner.connect(narrow=True) as reader:
        reader.ask(MIB.namespace, list(blocks))
        reader.exactly(1000)
        assert owner.leases == 1
    eventually(owner.idle)
    assert 0 < owner.server.bytes_served < 8 << 20 and owner.server.blocks_served == 0


def test_lease_expiry_after_response_keeps_connection(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 2)
    with owner.connect() as reader:
        started = time.monotonic()
        reader.get(SPACE, list(blocks), ttl_ms=100)
        eventually(lambda: owner.leases == 0)
        assert time.monotonic() - started >= 0.1
        assert reader.get(SPACE, list(blocks)).payloads == list(blocks.values())
    assert owner.server.cut_off == 0


def test_a_reader_that_stops_reading_is_cut_off_when_its_lease_runs_out(owner: Owner) -> None:
    blocks = owner.put(MIB, 8)
    with owner.connect(narrow=True) as stuck, owner.connect() as other:
        started = time.monotonic()
        stuck.ask(MIB.namespace, list(blocks), ttl_ms=300)
        assert other.get(MIB.namespace, list(blocks)).payloads == list(blocks.values())
        other.release()
        eventually(lambda: owner.server.cut_off == 1)
        assert time.monotonic() - started >= 0.3
        eventually(lambda: owner.leases == 0)
        assert len(stuck.rest()) < 8 << 20
        assert other.get(MIB.namespace, list(blocks)).payloads == list(blocks.values())


def test_stalled_reader_of_misses_is_disconnected() -> None:
    """No lease is involved, but the server would otherwise keep the response forever."""
    with Owner(lease_ttl_s=0.3) as owner, owner.connect(narrow=True) as stuck:
        stuck.ask(SPACE, [os.urandom(16)] * 16_384)
        eventually(lambda: owner.server.active == 1)
        eventually(lambda: owner.server.cut_off == 1)
        eventually(owner.idle)


def test_server_caps_requested_lease_ttl() -> None:
    with Owner(lease_ttl_s=0.2) as owner, owner.connect() as reader:
        blocks = owner.put(LAYOUT)
        reader.get(SPACE, list(blocks), ttl_ms=0xFFFF_FFFF)
        eventually(lambda: owner.leases == 0)


def test_slow_reader_keeps_lease_and_gets_all_blocks(owner: Owner) -> None:
    blocks = owner.put(MIB, 4)
    with owner.connect(narrow=True) as reader:
        reader.ask(MIB.namespace, list(blocks))
        got = bytearray()
        want = 12 + 4 * 32 + (4 << 20)
        eventually(lambda: owner.leases == 1)
        while len(got) < want:
            assert owner.leases == 1
            got += reader.exactly(min(256 << 10, want - len(got)))
        assert bytes(got[12 + 4 * 32 :]) == b"".join(blocks.values())
        assert owner.leases == 1
        reader.release()
        eventually(lambda: owner.leases == 0)


def test_reader_at_lease_limit_gets_busy() -> None:
    with Owner(leases=LeaseLimits(bytes_per_holder_max=2 * BLOCK)) as owner:
        blocks = owner.put(LAYOUT, 3)
        keys = list(blocks)
        with owner.connect() as one, owner.connect() as two, owner.connect(node=NODE + 1) as other:
            one.get(SPACE, keys[:2])
            refused = two.get(SPACE, keys[2:])
            assert refused.error is not None and refused.error.code == "busy"
            assert owner.server.refused == 1
            assert other.get(SPACE, keys[2:]).payloads == [blocks[keys[2]]]
            one.release()
            eventually(lambda: owner.leases == 1)
            assert two.get(SPACE, keys[2:]).payloads == [blocks[keys[2]]]
            two.release()
            eventually(lambda: owner.leases == 1)
            some = one.get(SPACE, [b"not here", *keys])
            assert [r.status for r in some.records] == [Status.MISS, Status.OK, Status.OK, Status.BUSY]


# ---- connection limits and shutdown


def test_concurrent_connections_are_isolated(owner: Owner) -> None:
    blocks = owner.put(LAYOUT, 100)
    readers = [owner.connect(node=i + 1) for i in range(100)]
    try:
        for reader, key in zip(readers, blocks, strict=True):
            reader.ask(SPACE, [key])
        for reader, content in zip(readers, blocks.values(), strict=True):
            assert reader.answer().payloads == [content]
        assert owner.server.active == owner.leases == 100
    finally:
        for reader in readers:
            reader.sock.close()


def test_connection_over_limit_gets_busy() -> None:
    with Owner(connections_max=2) as owner:
        [(key, content)] = owner.put(LAYOUT).items()
        with owner.connect() as one, owner.connect() as two:
            with owner.connect() as three:
                error = three.answer().error
                assert error is not None and error.code == "busy" and three.rest() == b""
            assert owner.server.connections_refused == 1
            for reader in (one, two):
                assert reader.get(SPACE, [key]).payloads == [content]
        eventually(owner.idle)
        with owner.connect() as four:
            assert four.get(SPACE, [key]).payloads == [content]


def test_connection_over_limit_replaces_idle_connection() -> None:
    with Owner(connections_max=3) as owner:
        [(key, content)] = owner.put(LAYOUT).items()
        with owner.connect() as holding, owner.connect() as older, owner.connect() as newer:
            for reader in (holding, older, newer):
                reader.get(SPACE, [key])
            for reader in (newer, older):
                reader.release()
            eventually(lambda: owner.store.stats().leases == 1)
            with owner.connect() as four:
                assert older.rest() == b""
                for reader in (four, holding, newer):
                    assert reader.get(SPACE, [key]).payloads == [content]
                assert owner.server.connections_refused == 0


def test_stop_under_load_releases_all_leases() -> None:
    with Owner() as owner:
        blocks = owner.put(MIB, 8)
        keys = list(blocks)
        answered = threading.Semaphore(0)

        def read(reader_no: int) -> None:
            with owner.connect(node=reader_no + 1, narrow=reader_no % 2 == 0) as reader:
                try:
                    while True:
                        assert reader.get(MIB.namespace, keys).payloads == list(blocks.values())
                        answered.release()
                except (EOFError, ConnectionError):
                    return

        threads = [threading.Thread(target=read, args=(i,)) for i in range(4)]
        for thread in threads:
            thread.start()
        for _ in range(8):
            assert answered.acquire(timeout=30)
        owner.server.stop()
        assert owner.idle() and owner.server.leases_held == 0
        for thread in threads:
            thread.join(10)
            assert not thread.is_alive()
        with owner.connect() as late:
            assert late.rest() == b""
        owner.server.stop()
        owner.store.check_integrity()
