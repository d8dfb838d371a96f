"""The NIXL process, its supervision and its reads, with real processes. Skipped without the nixl extra."""

from __future__ import annotations

import asyncio
import functools
import mmap
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest

from p2pkv import memfd
from p2pkv.errors import DeadlineExceeded, P2PKVError, PeerUnavailable, TransportUnavailable
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl.reads import Batch, NixlReads
from p2pkv.transport.nixl.slices import DESCRIPTOR_BYTES_MAX, STRIDE_BYTES, slices
from p2pkv.transport.nixl.supervisor import NixlOptions, NixlProcess, RequestCallbacks, spawn
from p2pkv.wire.frame import HEADER
from p2pkv.wire.peer import NixlEndpoint
from tests.cluster.agents import eventually, state_of
from tests.unit.transport.nixl.blocks import ReadRange, packed
from tests.unit.transport.nixl.marks import needs_nixl

pytestmark = [pytest.mark.nixl]

MIB = 1 << 20
ARENA = 96 * MIB
TCP = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
"""UCX settings under which the owner's process must take part in each read, so that it can be stopped mid-read."""


@functools.cache
def content() -> bytes:
    """Return random bytes, so that no two ranges of the owner's arena are equal."""
    return random.Random(7).randbytes(ARENA)


class Outcome(NamedTuple):
    """The result of a read. ``landed`` lists the received ranges in order of arrival. ``unsafe`` has those that may
    be written to until ``token`` is cleared. ``quarantined_bytes`` is taken when the read ends, because it shrinks
    with each batch that still arrives."""

    landed: list[int]
    error: P2PKVError | None
    unsafe: frozenset[int]
    token: int
    quarantined_bytes: int


class Node:
    """An arena, its NIXL process, and a record of its callbacks."""

    def __init__(self, node: int, arena_bytes: int = ARENA, **options: object) -> None:
        self.fd = memfd.create(f"test-arena-{node}")
        os.ftruncate(self.fd, arena_bytes)
        self.memory = mmap.mmap(self.fd, arena_bytes)
        self.cleared: asyncio.Queue[int] = asyncio.Queue()
        self.endpoints: asyncio.Queue[NixlEndpoint] = asyncio.Queue()
        settings = msgspec.convert(options, NixlOptions)
        self.process = NixlProcess(self.fd, arena_bytes, node=node, epoch=1, options=settings, on_ready=self._on_ready)
        self.reads = NixlReads(
            self.process,
            quarantine_bytes_max=settings.quarantine_bytes_max,
            quarantine_s=settings.quarantine_s,
            on_clear=self.cleared.put_nowait,
        )

    def _on_ready(self) -> None:
        self.endpoints.put_nowait(self.endpoint)

    @property
    def endpoint(self) -> NixlEndpoint:
        assert self.process.ready is not None
        return self.process.ready

    @property
    def pid(self) -> int:
        assert self.process.pid is not None
        return self.process.pid

    async def next_endpoint(self) -> NixlEndpoint:
        async with asyncio.timeout(30):
            return await self.endpoints.get()

    async def next_clear(self) -> int:
        async with asyncio.timeout(60):
            return await self.cleared.get()

    async def read(
        self,
        owner: NixlEndpoint,
        runs: Sequence[ReadRange],
        deadline_s: float = 20.0,
        on_received: Callable[[range], None] = lambda _: None,
    ) -> Outcome:
        """Read the ranges in the same way as the transport."""
        landed: list[int] = []

        def hear(batch: Batch) -> None:
            landed.extend(batch.blocks)
            on_received(batch.blocks)

        read = self.last_read = self.reads.begin(owner, packed(runs), hear)
        await asyncio.wait([read.over], timeout=deadline_s)
        read.end(DeadlineExceeded("late"))
        return Outcome(landed, read.over.result(), frozenset(read.leave()), read.token, self.reads.quarantined_bytes)

    def expire(self) -> None:
        """End the latest read as its deadline would."""
        self.last_read.end(DeadlineExceeded("late"))


@asynccontextmanager
async def nodes(
    *, owner: dict[str, object] | None = None, reader: dict[str, object] | None = None
) -> AsyncIterator[tuple[Node, Node]]:
    """An owner whose arena is full of random bytes, and a reader connected to it."""
    owning, reading = Node(0xA, **(owner or {})), Node(0xB, **(reader or {}))
    owning.memory[:ARENA] = content()
    try:
        await asyncio.gather(owning.process.start(), reading.process.start())
        await connect(owning, reading)
        yield owning, reading
    finally:
        for node in (owning, reading):
            await node.process.stop()
            node.memory.close()
            os.close(node.fd)


async def connect(owning: Node, reading: Node) -> NixlEndpoint:
    endpoint = await owning.next_endpoint()
    owning.process.serve("test", time.monotonic() + 60)
    await reading.process.connect(endpoint, 10)
    return endpoint


def assert_equal(owning: Node, reading: Node, runs: Sequence[ReadRange]) -> None:
    for run in runs:
        got = reading.memory[run.local_offset : run.local_offset + run.length]
        assert got == owning.memory[run.remote_offset : run.remote_offset + run.length], run


def scattered(count: int, length: int) -> list[ReadRange]:
    return [ReadRange((i * 7 % count) * length, (i * 5 % count) * length, length) for i in range(count)]


async def read_until_it_works(owning: Node, reading: Node, runs: list[ReadRange]) -> None:
    """Connect and read, retrying with the owner's current NIXL process as an agent does.

    UCX occasionally aborts an owner's process ("Fatal: unexpected error: Endpoint timeout") when a reader disappears
    during a TCP transfer. The supervisor restarts it within about a second.
    """
    async with asyncio.timeout(30):
        while True:
            try:
                if owning.process.ready is None:
                    await owning.next_endpoint()
                    continue
                owner = owning.endpoint
                owning.process.serve("test", time.monotonic() + 60)
                await reading.process.connect(owner, 5)
                if (await reading.read(owner, runs, 10)).error is None:
                    return assert_equal(owning, reading, runs)
                reading.process.disconnect(owner)
            except (PeerUnavailable, DeadlineExceeded):
                await asyncio.sleep(0.05)


async def start_and_stall(owning: Node, reading: Node, runs: list[ReadRange]) -> asyncio.Task[Outcome]:
    """Start a read, and stop the owner's process once the first batch has arrived.

    The read requests another batch after that, which stays in flight until the owner resumes.
    """
    stopped = asyncio.Event()
    assert (await reading.read(owning.endpoint, runs[:1])).error is None  # completes the handshake

    def stop(_: range) -> None:
        if not stopped.is_set():
            os.kill(owning.pid, signal.SIGSTOP)
            eventually(lambda: state_of(owning.pid) == "T", 60, why="the owner is stopped")
            stopped.set()

    task = asyncio.create_task(reading.read(owning.endpoint, runs, 600, stop))
    async with asyncio.timeout(60):
        await stopped.wait()
    return task


@needs_nixl
@pytest.mark.parametrize("ucx", [{}, pytest.param(TCP, marks=pytest.mark.long)], ids=["default", "tcp"])
async def test_read_copies_exactly_the_requested_bytes(ucx: dict[str, str]) -> None:
    async with nodes(owner={"ucx": ucx}, reader={"ucx": ucx}) as (owning, reading):
        for runs in (
            [ReadRange(12_345, 67, 1)],
            [ReadRange(0, 4096, 4096)],
            [ReadRange(ARENA - 100, 0, 100), ReadRange(0, ARENA - 100, 100)],
            [ReadRange(3, 5, 9 * MIB + 1)],
            scattered(37, 64 << 10),
            scattered(32, MIB),
            [ReadRange(i * 4096, (i + i // 100) * 4096, 4096) for i in reversed(range(500))],
        ):
            reading.memory[:] = bytes(ARENA)
            outcome = await reading.read(owning.endpoint, runs)
            assert (sorted(outcome.landed), outcome.error, outcome.unsafe) == (list(range(len(runs))), None, set())
            expected = bytearray(ARENA)
            for run in runs:
                theirs = owning.memory[run.remote_offset : run.remote_offset + run.length]
                expected[run.local_offset : run.local_offset + run.length] = theirs
            assert reading.memory[:] == expected


@needs_nixl
async def test_blocks_are_read_across_the_edges_of_slices() -> None:
    sparse = {"arena_bytes": 3 * STRIDE_BYTES, "ucx": TCP}
    _, second, third = (region.start for region in slices(3 * STRIDE_BYTES))
    async with nodes(owner=sparse, reader=sparse) as (owning, reading):
        owning.memory[second - 1 : second - 1 + ARENA] = content()
        for runs in (
            [ReadRange(second - 1, third - 1, DESCRIPTOR_BYTES_MAX + 2)],
            [ReadRange(0, 3 * STRIDE_BYTES - 64, 64), ReadRange(second + 65 * MIB, second - 1, 64)],
        ):
            assert (await reading.read(owning.endpoint, runs, 100)).error is None
            assert_equal(owning, reading, runs)


@needs_nixl
async def test_reported_ranges_have_arrived() -> None:
    async with nodes(owner={"ucx": TCP}, reader={"ucx": TCP}) as (owning, reading):
        runs = scattered(64, MIB)
        outcome = await reading.read(
            owning.endpoint, runs, on_received=lambda some: assert_equal(owning, reading, runs[some.start : some.stop])
        )
        assert outcome.error is None


@needs_nixl
async def test_concurrent_reads_all_complete() -> None:
    async with nodes() as (owning, reading):
        runs = [ReadRange(i * MIB, i * MIB, 300_001) for i in range(90)]
        outcomes = await asyncio.gather(*(reading.read(owning.endpoint, [run]) for run in runs))
        assert [outcome.error for outcome in outcomes] == [None] * 90
        assert_equal(owning, reading, runs)


@needs_nixl
async def test_range_outside_the_arena_fails_before_any_transfer() -> None:
    async with nodes() as (owning, reading):
        for bad in (
            ReadRange(0, ARENA - 1, 64),
            ReadRange(ARENA - 1, 0, 64),
            ReadRange(1 << 62, 0, 64),
            ReadRange((1 << 64) - owning.endpoint.base - 1, 0, 64),
            ReadRange(0, 1 << 62, 64),
        ):
            outcome = await reading.read(owning.endpoint, [ReadRange(0, 0, 64), bad])
            assert isinstance(outcome.error, PeerUnavailable)
        assert reading.memory[:64] == bytes(64)
        assert (await reading.read(owning.endpoint, [ReadRange(0, 0, 64)])).error is None


@needs_nixl
async def test_a_read_from_a_peer_that_is_not_connected_fails_at_once() -> None:
    async with nodes() as (_, reading):
        outcome = await reading.read(NixlEndpoint("c:1:1", b"", 4096, ARENA), [ReadRange(0, 0, 64)], 600)
        assert isinstance(outcome.error, PeerUnavailable)


@needs_nixl
async def test_when_the_process_dies_reads_fail_at_once_and_a_new_incarnation_takes_over() -> None:
    async with nodes(owner={"ucx": TCP}, reader={"ucx": TCP}) as (owning, reading):
        first = await reading.next_endpoint()
        pid = reading.pid
        read = await start_and_stall(owning, reading, scattered(64, MIB))
        os.kill(pid, signal.SIGKILL)
        outcome = await read
        assert isinstance(outcome.error, TransportUnavailable)
        if outcome.unsafe:
            assert await reading.next_clear() == outcome.token
        assert not reading.reads.quarantined_bytes
        assert not Path(f"/proc/{pid}").exists()  # cleared only after it was reaped
        second = await reading.next_endpoint()
        assert (first.name, second.name) == ("b:1:1", "b:1:2")

        os.kill(owning.pid, signal.SIGCONT)
        await read_until_it_works(owning, reading, [ReadRange(0, MIB, MIB)])


@needs_nixl
@pytest.mark.parametrize("ucx", [{}, TCP], ids=["default", "tcp"])
async def test_a_restarted_owner_is_read_again_under_its_new_name(ucx: dict[str, str]) -> None:
    async with nodes(owner={"ucx": ucx}, reader={"ucx": ucx}) as (owning, reading):
        old, pid = owning.endpoint, owning.pid
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: state_of(pid) == "Z", why="the owner exits")  # until then, its memory can still be read
        outcome = await reading.read(old, [ReadRange(0, 0, 8 * MIB)], 600)
        assert isinstance(outcome.error, PeerUnavailable)
        new = await connect(owning, reading)
        assert new.name != old.name
        assert (await reading.read(new, [ReadRange(0, 0, 8 * MIB)])).error is None
        assert_equal(owning, reading, [ReadRange(0, 0, 8 * MIB)])
        assert isinstance((await reading.read(old, [ReadRange(0, 0, 64)], 5)).error, PeerUnavailable)


@needs_nixl
async def test_late_bytes_of_a_stopped_owner_only_land_in_quarantine_until_it_is_cleared() -> None:
    async with nodes(owner={"ucx": TCP}, reader={"ucx": TCP, "hang_s": 600, "quarantine_s": 600}) as (owning, reading):
        runs = scattered(64, MIB)
        read = await start_and_stall(owning, reading, runs)
        reading.expire()
        outcome = await read
        assert isinstance(outcome.error, DeadlineExceeded)
        assert 0 < len(outcome.landed) < 64
        assert outcome.unsafe, "nothing was in flight: the owner was not stopped in mid read"
        assert outcome.quarantined_bytes == len(outcome.unsafe) * MIB

        # Reuse all memory that is not marked unsafe, then resume the owner.
        parked = {runs[i].local_offset for i in outcome.unsafe}
        for offset in range(0, ARENA, MIB):
            if offset not in parked:
                reading.memory[offset : offset + MIB] = b"\xee" * MIB
        before = reading.memory[:]
        os.kill(owning.pid, signal.SIGCONT)
        assert await reading.next_clear() == outcome.token
        assert not reading.reads.quarantined_bytes
        after = reading.memory[:]
        changed = {
            offset for offset in range(0, ARENA, MIB) if before[offset : offset + MIB] != after[offset : offset + MIB]
        }
        assert changed, "no late byte came: this test has shown nothing"
        assert changed <= parked

        # No write arrives after the quarantine was cleared.
        reading.memory[:] = b"\xdd" * ARENA
        assert (await reading.read(owning.endpoint, [ReadRange(0, 0, MIB)])).error is None
        assert reading.memory[MIB:] == b"\xdd" * (ARENA - MIB)


@needs_nixl
@pytest.mark.parametrize("bound", [{"quarantine_s": 0.2}, {"quarantine_bytes_max": MIB}], ids=["age", "bytes"])
async def test_quarantine_beyond_its_bound_is_ended_by_killing_the_process(bound: dict[str, object]) -> None:
    async with nodes(owner={"ucx": TCP}, reader={"ucx": TCP, **bound}) as (owning, reading):
        await reading.next_endpoint()
        pid = reading.pid
        read = await start_and_stall(owning, reading, scattered(64, MIB))
        reading.expire()
        outcome = await read
        assert isinstance(outcome.error, DeadlineExceeded)
        assert await reading.next_clear() == outcome.token
        assert not Path(f"/proc/{pid}").exists()
        assert (await reading.next_endpoint()).name == "b:1:2"


@needs_nixl
async def test_hung_process_is_replaced_and_reads_keep_their_deadlines() -> None:
    async with nodes(reader={"hang_s": 0.2}) as (owning, reading):
        await reading.next_endpoint()
        os.kill(reading.pid, signal.SIGSTOP)
        outcome = await reading.read(owning.endpoint, [ReadRange(0, 0, MIB)], 0.3)
        assert isinstance(outcome.error, DeadlineExceeded)
        assert outcome.unsafe == {0}
        assert await reading.next_clear() == outcome.token
        assert (await reading.next_endpoint()).name == "b:1:2"


@needs_nixl
async def test_false_endpoint_is_rejected_without_affecting_other_peers() -> None:
    async with nodes() as (owning, reading):
        true = owning.endpoint
        for liar in (
            NixlEndpoint("c:1:1", b"\0", 4096, ARENA),
            NixlEndpoint("c:1:1", random.Random(3).randbytes(400), 4096, ARENA),
            NixlEndpoint("c:1:1", true.metadata[:100], 4096, ARENA),
            NixlEndpoint("c:1:1", true.metadata, true.base, true.arena_bytes),
            NixlEndpoint("c:1:1", reading.endpoint.metadata, true.base, true.arena_bytes),
        ):
            with pytest.raises(PeerUnavailable):
                await reading.process.connect(liar, 5)
        assert reading.process.incarnation == 1, "a peer's words have crashed the process"
        assert (await reading.read(true, [ReadRange(0, 0, MIB)])).error is None
        assert_equal(owning, reading, [ReadRange(0, 0, MIB)])


@needs_nixl
async def test_peer_can_reconnect_once_nothing_is_in_flight() -> None:
    async with nodes(owner={"ucx": TCP}, reader={"ucx": TCP}) as (owning, reading):
        owner = owning.endpoint
        await asyncio.gather(*(reading.process.connect(owner, 10) for _ in range(3)))
        read = await start_and_stall(owning, reading, scattered(64, MIB))
        reading.process.disconnect(owner)
        with pytest.raises(PeerUnavailable, match="in flight"):
            await reading.process.connect(owner, 10)
        reading.expire()
        outcome = await read
        os.kill(owning.pid, signal.SIGCONT)
        assert await reading.next_clear() == outcome.token
        await read_until_it_works(owning, reading, [ReadRange(0, 0, MIB)])


@needs_nixl
@pytest.mark.parametrize(
    "garbage",
    [
        HEADER.pack(0, 9, wire.NixlType.PING, 0, 1),
        HEADER.pack(1 << 31, 1, wire.NixlType.READ, 0, 1),
        HEADER.pack(1, 1, 99, 0, 1) + b"\x90",
        HEADER.pack(1, 1, wire.NixlType.READ, 0, 1) + b"\x90",
        HEADER.pack(4, 1, wire.NixlType.PING, 0, 1) + b"\xff\xff\xff\xff",
        wire.CODEC.encode(wire.Ended()),
        b"\xff" * 4096,
    ],
    ids=["version", "oversized", "unknown-type", "short-body", "no-msgpack", "wrong-direction", "noise"],
)
async def test_a_malformed_frame_ends_the_process(garbage: bytes) -> None:
    fd = memfd.create("arena")
    os.ftruncate(fd, MIB)
    process, sock = spawn("d:1:1", fd, MIB, {})
    try:
        with sock:
            loop = asyncio.get_running_loop()
            async with asyncio.timeout(30):
                assert await loop.sock_recv(sock, 4096)  # READY
                await loop.sock_sendall(sock, garbage)
                assert await asyncio.to_thread(process.wait) == os.EX_SOFTWARE
    finally:
        process.kill()
        process.wait()
        os.close(fd)


@needs_nixl
async def test_an_arena_smaller_than_announced_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "p2pkv.py").touch()  # the process must not import from its working directory
    monkeypatch.chdir(tmp_path)
    fd = memfd.create("arena")
    os.ftruncate(fd, MIB)
    process = NixlProcess(fd, 2 * MIB, node=1, epoch=1)
    with pytest.raises(TransportUnavailable, match="the arena has"):
        await process.start()
    os.close(fd)


@needs_nixl
async def test_the_process_dies_with_its_agent() -> None:
    program = """
import asyncio, os, sys
from p2pkv import memfd
from p2pkv.transport.nixl.supervisor import NixlProcess
async def main():
    fd = memfd.create("arena"); os.ftruncate(fd, 1 << 20)
    process = NixlProcess(fd, 1 << 20, node=1, epoch=1)
    await process.start()
    print(process.pid, flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""
    root = str(Path(__file__).parents[4])
    with subprocess.Popen(  # noqa: ASYNC220
        [sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, env={**os.environ, "PYTHONPATH": root}
    ) as agent:
        assert agent.stdout is not None
        child = int(await asyncio.to_thread(agent.stdout.readline))
        agent.kill()
        await asyncio.to_thread(eventually, lambda: state_of(child) == "Z", 30)


@needs_nixl
async def test_idle_process_uses_almost_no_cpu() -> None:
    async with nodes() as (owning, _):
        owning.process.serve_done("test")
        ticks = os.sysconf("SC_CLK_TCK")

        def used() -> float:
            fields = Path(f"/proc/{owning.pid}/stat").read_text().rsplit(")", 1)[1].split()
            return (int(fields[11]) + int(fields[12])) / ticks

        await asyncio.sleep(0.2)  # lets the process receive that message
        before = used()
        await asyncio.sleep(2)  # the measurement interval
        assert used() - before <= 0.04


@needs_nixl
async def test_signals_to_the_agents_group_do_not_end_the_process() -> None:
    node, answered = Node(1, MIB, ucx=TCP), asyncio.Queue[P2PKVError | None]()
    try:
        await node.process.start()
        for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
            os.kill(node.pid, number)
        node.process.ask(wire.Ping(), RequestCallbacks(answered.put_nowait, lambda: answered.put_nowait(None)))
        assert await answered.get() is None
    finally:
        await node.process.stop()
        node.memory.close()
        os.close(node.fd)


async def test_missing_nixl_error_has_an_install_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for package in ("nixl_cu12", "nixl_cu13"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise ImportError('not here')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    fd = memfd.create("arena")
    os.ftruncate(fd, MIB)
    process = NixlProcess(fd, MIB, node=1, epoch=1)
    with pytest.raises(TransportUnavailable, match="not here") as caught:
        await process.start()
    assert "make nixl" in caught.value.hint
    assert process.pid is None
    await process.stop()
    os.close(fd)


@pytest.fixture(autouse=True)
def no_descriptor_is_left_open() -> Iterator[None]:
    before: Callable[[], int] = lambda: len(os.listdir("/proc/self/fd"))  # noqa: E731
    count = before()
    yield
    assert before() <= count + 3, "descriptors leak"  # the event loop's own descriptors vary


@needs_nixl
def test_a_backend_that_cannot_start_is_named() -> None:
    with pytest.raises(TransportUnavailable, match="NIXL's ABSENT backend"), open(memfd.create("arena"), "wb") as arena:
        arena.truncate(MIB)
        asyncio.run(NixlProcess(arena.fileno(), MIB, node=1, epoch=1, options=NixlOptions(backend="absent")).start())
