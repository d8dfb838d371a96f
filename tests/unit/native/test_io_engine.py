"""Tests of the native I/O thread over socket pairs: valid and invalid responses, timeouts and cancellation."""

from __future__ import annotations

import os
import select
import socket
import struct
import threading
import time
from array import array
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pytest
import xxhash

from p2pkv import _native
from p2pkv._native import BlockRange
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockState, Reservation
from p2pkv.store.dram import DramStore
from p2pkv.transport.io_workers import TransferCode
from p2pkv.types import Status
from p2pkv.wire.frame import HEADER
from p2pkv.wire.peer import CODEC, GOT_RECORD, PeerError, PeerType
from tests.unit.native.serving import layout_of

REQUEST = b"please"
LENGTH = 70_000
NEVER = 1 << 40
ARENA_BYTES = 8 << 20


class End(NamedTuple):
    """The combined events of one transfer."""

    code: TransferCode
    statuses: dict[int, int]
    placed: set[int]
    moved: int
    detail: bytes
    events: int
    waited_s: float


class Bench:
    """An I/O engine, a store filled with 0xEE, and a socket pair: ``near`` is the engine's end, ``far`` the peer's."""

    def __init__(self, transfers_max: int = 16) -> None:
        self.engine = _native.IoEngine(transfers_max)
        self.near, self.far = socket.socketpair()
        self.near.setblocking(False)
        self.far.settimeout(10)
        self.arena = Arena.create(ARENA_BYTES)
        self.memory = self.arena.view(0, ARENA_BYTES)
        self.memory[:] = b"\xee" * ARENA_BYTES
        self.store = DramStore(ARENA_BYTES)
        self.slots: list[Reservation] = []

    def close(self) -> None:
        self.engine.stop()
        self.near.close()
        self.far.close()
        self.memory.release()
        self.arena.close()

    def reserve(self, length: int) -> BlockRange:
        """Reserve another slot."""
        slot, _ = self.store.reserve_range(self.store.register(layout_of(length)), [os.urandom(16)], time.monotonic())
        self.slots += slot
        return slot

    def receive(
        self, lengths: list[int], *, deadline_s: float = 10, progress_bytes: int = NEVER, places: Sequence[int] = ()
    ) -> None:
        slots = [self.reserve(length) for length in lengths]
        assert self.begin(self.near.fileno(), slots, 1, deadline_s, progress_bytes, places)

    def begin(
        self,
        fd: int,
        slots: Sequence[BlockRange],
        job: int = 1,
        deadline_s: float = 60,
        progress_bytes: int = NEVER,
        places: Sequence[int] = (),
    ) -> bool:
        base = self.arena.base_address
        return self.engine.receive(
            job,
            fd,
            REQUEST,
            self.store.core,
            base,
            BlockRange.join(slots),
            array("Q", places),
            deadline_s,
            progress_bytes,
        )

    def content(self, index: int) -> bytes:
        """Return a slot's current bytes."""
        slot = self.slots[index]
        return bytes(self.memory[slot.offset : slot.offset + slot.length])

    @property
    def untouched(self) -> bool:
        """Whether nothing has been written anywhere."""
        return bytes(self.memory) == b"\xee" * ARENA_BYTES

    @property
    def open(self) -> list[int]:
        """Return the slots that are still reserved, which the caller has to abort."""
        return [i for i, slot in enumerate(self.slots) if slot.state == BlockState.WRITING]

    def asked(self) -> None:
        got = b""
        while len(got) < len(REQUEST):
            got += self.far.recv(len(REQUEST) - len(got))
        assert got == REQUEST

    def end(self, job: int = 1, deadline_s: float = 10.0) -> End:
        statuses: dict[int, int] = {}
        placed: set[int] = set()
        events = 0
        deadline = time.monotonic() + deadline_s
        while True:
            left = deadline - time.monotonic()
            assert left > 0, "the transfer does not end"
            select.select([self.engine.fd], [], [], left)
            for number, final, code, first, some, there, moved, waited_s, detail in self.engine.drain():
                assert number == job
                events += 1
                for i, status in enumerate(some):
                    assert first + i not in statuses, "reported twice"
                    statuses[first + i] = status
                placed.update(first + i for i, is_there in enumerate(there) if is_there)
                if final:
                    return End(TransferCode(code), statuses, placed, moved, detail, events, waited_s)

    def send(self, data: bytes) -> None:
        self.far.sendall(data)


@pytest.fixture
def bench() -> Iterator[Bench]:
    made = Bench()
    yield made
    made.close()


def got(*blocks: bytes | None, version: int = 1, kind: int = PeerType.GOT, lengths: list[int] | None = None) -> bytes:
    """Build a GOT header and its records. ``lengths`` overrides the true block lengths."""
    records = b""
    for i, content in enumerate(blocks):
        if content is None:
            records += GOT_RECORD.pack(Status.MISS, 0, 0, bytes(16))
        else:
            length = len(content) if lengths is None else lengths[i]
            records += GOT_RECORD.pack(Status.OK, length, 1, xxhash.xxh3_128_digest(content))
    return HEADER.pack(len(records), version, kind, 0, 0) + records


def contents(count: int, length: int = LENGTH) -> list[bytes]:
    return [os.urandom(length) for _ in range(count)]


def test_blocks_arrive_in_their_slots_and_are_committed(bench: Bench) -> None:
    blocks = contents(5)
    bench.receive([LENGTH] * 5)
    bench.asked()
    bench.send(got(*blocks) + b"".join(blocks))
    end = bench.end()
    assert end.code is TransferCode.OK and end.moved == 5 * LENGTH and not end.placed
    assert end.statuses == dict.fromkeys(range(5), Status.OK)
    assert [bench.content(i) for i in range(5)] == blocks
    assert [slot.checksum for slot in bench.slots] == [xxhash.xxh3_128_digest(block) for block in blocks]
    assert all(bench.store.lookup_range(slot.namespace, [slot.key])[0] == slot for slot in bench.slots)
    assert sum(byte != 0xEE for byte in bytes(bench.memory)) <= 5 * LENGTH, "written to outside the slots"


def test_blocks_are_copied_to_engine_addresses(bench: Bench) -> None:
    blocks = contents(3)
    region = bytearray(b"\xdd" * 3 * LENGTH)
    base = _native.address_of(region)
    bench.receive([LENGTH] * 3, places=[base + 2 * LENGTH, 0, base], progress_bytes=LENGTH)
    bench.asked()
    bench.send(got(*blocks) + blocks[0] + blocks[1][:10])
    assert select.select([bench.engine.fd], [], [], 10)[0]
    assert region[2 * LENGTH :] == blocks[0], "before the rest has come"
    bench.send(blocks[1][10:] + blocks[2])
    assert bench.end().placed == {0, 2}
    assert region == blocks[2] + b"\xdd" * LENGTH + blocks[0]


def test_response_arriving_byte_by_byte(bench: Bench) -> None:
    blocks = contents(2, 100)
    bench.receive([100] * 2)
    bench.asked()
    for byte in got(*blocks) + b"".join(blocks):
        bench.send(bytes([byte]))
    assert bench.end().statuses == {0: Status.OK, 1: Status.OK}


def test_misses_have_no_payload(bench: Bench) -> None:
    blocks = contents(2)
    bench.receive([LENGTH] * 5)
    bench.asked()
    bench.send(got(None, blocks[0], None, blocks[1], None) + b"".join(blocks))
    end = bench.end()
    assert [end.statuses[i] for i in range(5)] == [1, 0, 1, 0, 1]
    assert [bench.content(i) for i in (1, 3)] == blocks
    assert [bench.content(i) for i in (0, 2, 4)] == [b"\xee" * LENGTH] * 3
    assert bench.open == [], "slots of misses are given up"


def test_finished_blocks_are_reported_early(bench: Bench) -> None:
    blocks = contents(4)
    bench.receive([LENGTH] * 4, progress_bytes=LENGTH)
    bench.asked()
    bench.send(got(*blocks) + blocks[0] + blocks[1])
    assert select.select([bench.engine.fd], [], [], 10)[0]
    bench.send(blocks[2] + blocks[3])
    end = bench.end()
    assert end.events > 1 and end.statuses == dict.fromkeys(range(4), Status.OK)


def test_blocks_are_reported_when_the_data_pauses(bench: Bench) -> None:
    blocks = contents(2, 100)
    bench.receive([100] * 2, deadline_s=600)
    bench.asked()
    bench.send(got(*blocks) + blocks[0])
    assert select.select([bench.engine.fd], [], [], 30)[0]
    [(_, final, _, first, statuses, *_)] = bench.engine.drain()
    assert (final, first, statuses) == (False, 0, bytes([Status.OK]))


def test_slow_peer_reports_progress(bench: Bench) -> None:
    """Even a few bytes must be reported, or the caller would consider the peer stalled."""
    [block] = contents(1)
    bench.receive([LENGTH])
    bench.asked()
    bench.send(got(block) + block[:1000])
    heard: list[int] = []
    for at in range(1000, 5000, 100):
        bench.send(block[at : at + 100])
        select.select([bench.engine.fd], [], [], 0.02)
        heard += [moved for _, final, _, _, _, _, moved, _, _ in bench.engine.drain() if not final]
    assert len(heard) > 1 and heard == sorted(set(heard)) and heard[-1] <= 5000
    bench.send(block[5000:])
    assert bench.end().moved == LENGTH


def test_corrupt_byte_rejects_only_its_block(bench: Bench) -> None:
    blocks = contents(3)
    payload = bytearray(b"".join(blocks))
    payload[LENGTH + 5] ^= 1
    bench.receive([LENGTH] * 3)
    bench.asked()
    bench.send(got(*blocks) + payload)
    assert bench.end().statuses == {0: Status.OK, 1: Status.REJECTED, 2: Status.OK}
    assert not any(bench.store.present(bench.slots[1].namespace, [bench.slots[1].key])) and bench.open == []


@pytest.mark.parametrize(
    "answer",
    [
        got(b"x" * 100, version=2),
        got(b"x" * 100, kind=PeerType.LETTER),
        got(b"x" * 100, b"y" * 100),
        got(),
        got(b"x" * 100, lengths=[99]),
        got(b"x" * 100, lengths=[101]),
        got(b"x" * 100, lengths=[0]),
        got(b"x" * 100, lengths=[0xFFFF_FFFF]),
        HEADER.pack(0xFFFF_FFFF, 1, PeerType.GOT, 0, 0),
        HEADER.pack(1 << 20, 1, PeerType.ERROR, 0, 0),
        HEADER.pack(32, 1, PeerType.GOT, 0, 0) + GOT_RECORD.pack(Status.MISS, 100, 0, bytes(16)),
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
    ],
    ids=["version", "type", "too many", "none", "short", "long", "zero", "huge", "oversized", "oversized error",
         "miss with a length", "http"],
)  # fmt: skip
def test_invalid_response_ends_transfer_without_writes(bench: Bench, answer: bytes) -> None:
    bench.receive([100])
    bench.asked()
    bench.send(answer + b"z" * 4096)
    end = bench.end()
    assert end.code is TransferCode.PROTOCOL and end.detail and end.statuses == {}
    assert bench.untouched and bench.open == list(range(len(bench.slots)))


def test_unknown_status_is_passed_through(bench: Bench) -> None:
    bench.receive([100, 100])
    bench.asked()
    records = GOT_RECORD.pack(200, 0, 0, bytes(16)) + GOT_RECORD.pack(Status.BUSY, 0, 0, bytes(16))
    bench.send(HEADER.pack(64, 1, PeerType.GOT, 0, 0) + records)
    assert bench.end().statuses == {0: 200, 1: Status.BUSY}


def test_error_response_is_reported(bench: Bench) -> None:
    bench.receive([100])
    bench.asked()
    bench.send(CODEC.encode(PeerError("busy", "later")))
    end = bench.end()
    assert end.code is TransferCode.REFUSED
    assert b"later" in end.detail


def test_error_longer_than_expected_response_is_reported(bench: Bench) -> None:
    bench.receive([100])
    bench.asked()
    bench.send(CODEC.encode(PeerError("busy", "later" * 50)))
    end = bench.end()
    assert end.code is TransferCode.REFUSED
    assert b"later" * 50 in end.detail


def test_bytes_after_error_are_rejected(bench: Bench) -> None:
    bench.receive([100] * 8)
    bench.asked()
    bench.send(CODEC.encode(PeerError("busy", "later")) + b"z" * 4096)
    assert bench.end().code is TransferCode.PROTOCOL
    assert bench.untouched and bench.open == list(range(len(bench.slots)))


@pytest.mark.parametrize("cut", [0, 5, 12, 40, 75, 76, 100, 76 + LENGTH, 80 + LENGTH])
def test_truncated_response_keeps_complete_blocks(bench: Bench, cut: int) -> None:
    blocks = contents(2)
    bench.receive([LENGTH] * 2)
    bench.asked()
    bench.send((got(*blocks) + b"".join(blocks))[:cut])
    bench.far.close()
    end = bench.end()
    assert end.code is TransferCode.CLOSED
    assert end.statuses == ({0: Status.OK} if cut >= 76 + LENGTH else {})
    assert bench.open == ([1] if cut >= 76 + LENGTH else [0, 1])


def test_dead_connection_reports_closed(bench: Bench) -> None:
    bench.far.close()
    bench.receive([100])
    assert bench.end().code is TransferCode.CLOSED


@pytest.mark.parametrize("sent", [0, 20, 100, 76 + LENGTH + 10])
def test_unresponsive_peer_times_out(bench: Bench, sent: int) -> None:
    blocks = contents(2)
    bench.receive([LENGTH] * 2, deadline_s=0.1)
    bench.asked()
    bench.send((got(*blocks) + b"".join(blocks))[:sent])
    end = bench.end()
    assert end.code is TransferCode.TIMEOUT
    assert end.statuses == ({0: Status.OK} if sent > LENGTH else {})


def test_a_peer_that_pauses_is_waited_for(bench: Bench) -> None:
    """The peer pauses before and during its response. The time to the first byte is reported."""
    [block] = contents(1)
    bench.receive([LENGTH])
    bench.asked()
    for piece in (got(block), block[:100], block[100:]):
        threading.Event().wait(0.3)  # the transfer must not end during this pause
        assert not any(final for _, final, *_ in bench.engine.drain())
        bench.send(piece)
    end = bench.end()
    assert end.code is TransferCode.OK and end.waited_s >= 0.3 and bench.content(0) == block


def test_progress_does_not_extend_deadline(bench: Bench) -> None:
    [block] = contents(1)
    bench.receive([LENGTH], deadline_s=0.4)
    bench.asked()
    bench.send(got(block))
    stop = threading.Event()

    def drip() -> None:
        for byte in block:
            if stop.wait(0.02):
                return
            try:
                bench.send(bytes([byte]))
            except OSError:
                return

    thread = threading.Thread(target=drip)
    thread.start()
    try:
        assert bench.end().code is TransferCode.TIMEOUT
    finally:
        stop.set()
        thread.join()


def test_expired_deadline_ends_immediately(bench: Bench) -> None:
    bench.receive([100], deadline_s=0.0)
    assert bench.end(deadline_s=2.0).code is TransferCode.TIMEOUT


def test_cancelling_ends_a_transfer_and_nothing_is_written_afterwards(bench: Bench) -> None:
    blocks = contents(2)
    bench.receive([LENGTH] * 2)
    bench.asked()
    bench.send(got(*blocks) + blocks[0][:10])
    bench.engine.cancel(1)
    assert bench.end().code is TransferCode.CANCELLED
    before = bytes(bench.memory)
    bench.send(blocks[0][10:] + blocks[1])
    bench.engine.stop()
    assert bench.memory == before


def test_cancel_of_unknown_job_is_ignored(bench: Bench) -> None:
    bench.engine.cancel(12345)
    assert bench.engine.drain() == []


def test_stop_cancels_all_and_rejects_new_jobs() -> None:
    bench = Bench()
    pairs = [socket.socketpair() for _ in range(5)]
    try:
        for job, (near, _) in enumerate(pairs):
            near.setblocking(False)
            assert bench.begin(near.fileno(), [bench.reserve(100)], job)
        bench.engine.stop()
        ended = {job: TransferCode(code) for job, final, code, *_ in bench.engine.drain() if final}
        assert ended == dict.fromkeys(range(5), TransferCode.CANCELLED)
        assert not bench.begin(bench.near.fileno(), [bench.reserve(100)], 9)
        bench.engine.stop()
    finally:
        for near, far in pairs:
            near.close()
            far.close()
        bench.close()


def test_the_table_is_bounded_and_a_job_number_is_used_once() -> None:
    bench = Bench(transfers_max=2)
    pairs = [socket.socketpair() for _ in range(3)]
    try:

        def begin(job: int, pair: int) -> bool:
            return bench.begin(pairs[pair][0].fileno(), [bench.reserve(9)], job)

        for near, _ in pairs:
            near.setblocking(False)
        assert begin(1, 0)
        assert not begin(1, 1)
        assert begin(2, 1)
        assert not begin(3, 2)
    finally:
        bench.close()
        for near, far in pairs:
            near.close()
            far.close()


@pytest.mark.parametrize("path", ["", "/dev/null"])
def test_non_socket_descriptor_fails(bench: Bench, path: str) -> None:
    fd = os.open(path, os.O_RDWR) if path else -1
    try:
        if bench.begin(fd, [bench.reserve(9)]):
            assert bench.end().code is TransferCode.CLOSED
    finally:
        if path:
            os.close(fd)


def test_concurrent_transfers_are_isolated() -> None:
    bench = Bench(transfers_max=64)
    pairs = [socket.socketpair() for _ in range(40)]
    blocks = contents(40, 20_000)
    try:
        for job, (near, far) in enumerate(pairs):
            near.setblocking(False)
            assert bench.begin(near.fileno(), [bench.reserve(20_000)], job)
            far.sendall(got(blocks[job]))
        for (_, far), block in zip(pairs, blocks, strict=True):
            far.sendall(block)
        ended: dict[int, TransferCode] = {}
        deadline = time.monotonic() + 20
        while len(ended) < 40 and time.monotonic() < deadline:
            select.select([bench.engine.fd], [], [], 1)
            ended |= {job: TransferCode(code) for job, final, code, *_ in bench.engine.drain() if final}
        assert ended == dict.fromkeys(range(40), TransferCode.OK)
        assert [bench.content(job) for job in range(40)] == blocks
    finally:
        bench.close()
        for near, far in pairs:
            near.close()
            far.close()


def test_record_size_matches_wire_format() -> None:
    assert GOT_RECORD.size == 32 and HEADER.size == 12
    assert struct.calcsize("<IBBHI") == HEADER.size
