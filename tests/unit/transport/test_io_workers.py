"""I/O workers verify, commit and place received blocks, and a cancelled job stops writing before it returns."""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
import time
from array import array
from collections.abc import AsyncIterator

import pytest
import xxhash

from p2pkv import _native, memfd
from p2pkv._native import BlockRange
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockState
from p2pkv.store.dram import DramStore
from p2pkv.transport.base import NO_PLACES
from p2pkv.transport.io_workers import CopyOperation, IoWorkers, VerifyResult, copy_thread_count
from p2pkv.types import Layout, Status
from tests.cluster.agents import make_layout

SIZE = 300_000
LAYOUT = Layout(model="m", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=SIZE)


class Bench:
    """I/O workers and the store into which they receive."""

    def __init__(self) -> None:
        self.arena = Arena.create(32 << 20)
        self.store = DramStore(self.arena.capacity_bytes)
        self.namespace = self.store.register(LAYOUT)
        self.io = IoWorkers(self.store.core, self.arena.base_address, copy_threads=2, io_threads=1)

    def reserve(self) -> BlockRange:
        return self.store.reserve_range(self.namespace, [os.urandom(16)], time.monotonic())[0]

    def land(self, content: bytes) -> BlockRange:
        """Reserve a slot and fill it, as a transfer would."""
        slot = self.reserve()
        self.arena.view(slot[0].offset, len(content))[:] = content
        return slot


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    made = Bench()
    made.io.start()
    yield made
    made.io.stop()
    made.store.check_integrity()
    made.arena.close()


async def test_received_blocks_are_verified_committed_and_placed(bench: Bench) -> None:
    contents = [os.urandom(SIZE) for _ in range(4)]
    slots = BlockRange.join([bench.land(content) for content in contents])
    region = bytearray(4 * SIZE)
    base = _native.address_of(region)
    checksums = [xxhash.xxh3_128_digest(content) for content in contents]
    checksums[2] = bytes(16)  # does not match the received bytes
    places = [base, 0, base + 2 * SIZE, base + 3 * SIZE]
    proven = await bench.io.verify(slots, array("Q", places), b"".join(checksums), deadline_s=10.0)
    assert proven == VerifyResult(bytes([Status.OK, Status.OK, Status.REJECTED, Status.OK]), bytes([1, 0, 0, 1]))
    assert [slot.state == BlockState.LIVE for slot in slots] == [True, True, False, True]
    assert region[:SIZE] == contents[0] and region[3 * SIZE :] == contents[3] and not any(region[SIZE : 2 * SIZE])


@pytest.mark.parametrize("size", [1, 63, 64, 257, 1025, (256 << 10) + 1, SIZE])
async def test_exactly_the_block_is_placed_at_any_alignment(bench: Bench, size: int) -> None:
    bench.namespace = bench.store.register(make_layout(size))
    content = os.urandom(size)
    for shift in range(64):
        region = bytearray(size + 128)
        places = array("Q", [_native.address_of(region) + shift])
        proven = await bench.io.verify(bench.land(content), places, xxhash.xxh3_128_digest(content), deadline_s=600)
        assert proven == VerifyResult(bytes([Status.OK]), bytes([1]))
        assert region == bytes(shift) + content + bytes(128 - shift)


async def test_block_whose_place_was_truncated_is_still_committed(bench: Bench) -> None:
    content = os.urandom(SIZE)
    with open(memfd.create("region"), "wb") as file:  # noqa: ASYNC230
        file.truncate(SIZE)
        region = mmap.mmap(file.fileno(), SIZE)
        file.truncate(SIZE // 2)
    places = array("Q", [_native.address_of(region)])
    proven = await bench.io.verify(bench.land(content), places, xxhash.xxh3_128_digest(content), deadline_s=600)
    assert proven == VerifyResult(bytes([Status.OK]), bytes([0]))


@pytest.mark.parametrize(
    ("host", "usable", "threads"), [(2, 2, 2), (16, 16, 6), (64, 64, 16), (224, 224, 32), (224, 16, 14)]
)
def test_copy_threads_follow_the_host_within_the_cpu_limit(host: int, usable: int, threads: int) -> None:
    assert copy_thread_count(host, usable) == threads


async def test_block_too_late_for_its_place_is_still_committed(bench: Bench) -> None:
    content = os.urandom(SIZE)
    region = bytearray(SIZE)
    block, place = bench.land(content), _native.address_of(region)
    proven = await bench.io.verify(block, array("Q", [place]), xxhash.xxh3_128_digest(content), deadline_s=0.0)
    assert proven == VerifyResult(bytes([Status.OK]), bytes([0])) and not any(region)


@pytest.mark.parametrize("size", [100, 300_000])
async def test_copy_returns_the_checksum(bench: Bench, size: int) -> None:
    source, target = bytearray(os.urandom(size)), bytearray(size)
    addresses = [array("Q", [_native.address_of(each)]) for each in (target, source)]
    copied = await bench.io.copy_blocks(CopyOperation.COPY_HASH, *addresses, size)
    assert copied.ok == b"\x01" and target == source and copied.digest(0) == xxhash.xxh3_128_digest(source)


async def test_a_transfer_ends_although_its_callback_raises(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    def broken(*_: object) -> None:
        raise RuntimeError("a bug")

    near, far = socket.socketpair()
    near.setblocking(False)
    far.close()
    with near:
        block = bench.reserve()
        receiving = asyncio.create_task(
            bench.io.receive(near, b"please", block, NO_PLACES, deadline_s=60.0, on_received=broken)
        )
        await asyncio.wait([receiving], timeout=10.0)
        assert receiving.done() and "a bug" in caplog.text
        bench.store.abort_range(block)


async def test_cancelled_receive_returns_once_memory_and_socket_are_free(bench: Bench) -> None:
    near, far = socket.socketpair()
    near.setblocking(False)
    with near, far:
        block = bench.reserve()
        receiving = asyncio.create_task(
            bench.io.receive(near, b"please", block, NO_PLACES, deadline_s=60.0, on_received=lambda *_: None)
        )
        loop = asyncio.get_running_loop()
        far.setblocking(False)
        assert await loop.sock_recv(far, 100) == b"please"
        receiving.cancel()
        await asyncio.wait([receiving], timeout=10.0)
        assert receiving.cancelled()
        far.send(b"x")  # the I/O thread must no longer read the socket
        assert near.recv(10) == b"x"
        bench.store.abort_range(block)


async def test_blocks_are_copied_between_packed_offsets(bench: Bench) -> None:
    source, target = bytearray(b"aabbcc"), bytearray(b"......")
    bases = {"to_base": _native.address_of(target), "source_base": _native.address_of(source)}
    copied = await bench.io.copy_blocks(CopyOperation.COPY_HASH, array("Q", [4, 0]), array("Q", [0, 2]), 2, **bases)
    assert target == b"bb..aa" and copied.digest(1) == xxhash.xxh3_128_digest(b"bb")
    with pytest.raises(ValueError, match="one destination per block"):
        await bench.io.copy_blocks(CopyOperation.COPY, b"", array("Q", [0]), 2, **bases)


async def test_range_with_a_hole_is_refused(bench: Bench) -> None:
    hole = bench.store.lookup_range(bench.namespace, [bytes(16)])
    with pytest.raises(ValueError, match="slot"):
        await bench.io.verify(hole, NO_PLACES, bytes(16), deadline_s=10.0)
    with pytest.raises(ValueError, match="slot"):
        await bench.io.copy_blocks(CopyOperation.HASH, b"", hole.offsets(), SIZE)
