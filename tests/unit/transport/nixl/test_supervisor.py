"""The NIXL supervisor against a scripted process, without NIXL or a child process."""

from __future__ import annotations

import asyncio
import itertools
import socket
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest

from p2pkv.errors import DeadlineExceeded, PeerUnavailable, TransportUnavailable
from p2pkv.ranges import Ranges
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl import supervisor
from p2pkv.transport.nixl.reads import (
    BATCH_BLOCKS_MAX,
    BATCH_BYTES_MAX,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    Batch,
    NixlRead,
    NixlReads,
    cut,
)
from p2pkv.transport.nixl.slices import DESCRIPTOR_BYTES_MAX, SLICES_MAX, STRIDE_BYTES, slices
from p2pkv.transport.nixl.supervisor import NixlOptions, NixlProcess
from tests.timers import skip_time
from tests.unit.transport.nixl.blocks import ReadRange, packed, words
from tests.unit.transport.nixl.scripted import MIB, OWNER, Script


class Agent:
    """A supervisor, its reads, the scripted process, and an ordered record of events."""

    def __init__(self, script: Script, options: NixlOptions) -> None:
        self.script = script
        self.events: list[object] = []
        self.process = NixlProcess(
            0,
            64 * MIB,
            node=2,
            epoch=1,
            options=options,
            on_down=lambda: self.events.append("down"),
            on_ready=lambda: self.events.append(f"ready {self.process.incarnation}"),
        )
        self.reads = NixlReads(
            self.process, on_clear=lambda token: self.events.append(("clear", token)), quarantine_s=options.quarantine_s
        )

    def received(self, batch: Batch) -> None:
        self.events.append(batch.blocks)

    async def begin(self, runs: list[ReadRange]) -> tuple[NixlRead, int]:
        """Start a read, and return it with the request id of its first transfer."""
        read = self.reads.begin(OWNER, packed(runs), self.received)
        message, request_id = await self.script.hear()
        assert isinstance(message, wire.Read)
        return read, request_id

    async def until(self, event: object) -> None:
        async with asyncio.timeout(30):
            while event not in self.events:
                await asyncio.sleep(0.001)


@asynccontextmanager
async def agent(monkeypatch: pytest.MonkeyPatch, **options: object) -> AsyncIterator[Agent]:
    script = Script()
    monkeypatch.setattr(supervisor, "spawn", script.spawn)
    it = Agent(script, msgspec.convert(options, NixlOptions))
    await it.process.start()
    try:
        yield it
    finally:
        await it.process.stop()
        script.sock.close()


async def test_read_ends_when_all_batches_arrive_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        read, first = await it.begin([ReadRange(0, 0, 5 * MIB), ReadRange(8 * MIB, 8 * MIB, 5 * MIB)])
        message, second = await it.script.hear()
        base = it.process.ready.base if it.process.ready else 0
        assert message == wire.Read("a:1:1", 5 * MIB, base, words(8 * MIB), 4096, words(8 * MIB))
        it.script.say((wire.Ended(), second))
        await it.until(range(1, 2))
        assert not read.over.done()
        it.script.say((wire.Ended(), first))
        assert await read.over is None
        assert (it.events[-1], read.leave()) == (range(1), Ranges())


async def test_bytes_in_flight_are_bounded_by_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        read = it.reads.begin(OWNER, packed([ReadRange(i * MIB, i * MIB, MIB) for i in range(64)]), it.received)
        for _ in range(16):
            assert 0 < read.in_flight_bytes <= WINDOW_BYTES_MIN
            _, request_id = await it.script.hear()
            it.script.say((wire.Ended(), request_id))
        assert await read.over is None
        assert [i for event in it.events if isinstance(event, range) for i in event] == list(range(64))


async def test_quarantine_is_cleared_only_after_the_read_was_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        read, request_id = await it.begin([ReadRange(0, 0, MIB)])
        it.script.say((wire.Ended(), request_id))
        time.sleep(0.01)  # noqa: ASYNC251 - it has been said by now, and nobody has listened yet
        assert set(read.leave()) == {0}
        it.events.append("left")
        await it.until(("clear", read.token))
        assert it.events == ["ready 1", "left", ("clear", read.token)]
        assert it.reads.quarantined_bytes == 0


async def test_first_failed_transfer_fails_the_read_and_the_rest_are_awaited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with agent(monkeypatch) as it:
        read, first = await it.begin(
            [ReadRange(0, 0, 8 * MIB), ReadRange(8 * MIB, 8 * MIB, 8 * MIB), ReadRange(0, 16 * MIB, 8 * MIB)]
        )
        _, second = await it.script.hear()
        it.script.say((wire.Failed("because"), first))
        assert isinstance(await read.over, PeerUnavailable)
        assert set(read.leave()) == {0, 1}
        it.script.say((wire.Ended(), second), (wire.Ended(), first))
        await it.until(("clear", read.token))
        assert it.events == ["ready 1", ("clear", read.token)], "nothing has landed, and nothing more was asked for"


async def test_process_death_clears_the_quarantine_before_the_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with agent(monkeypatch) as it:
        left, _ = await it.begin([ReadRange(0, 0, MIB)])
        read, _ = await it.begin([ReadRange(0, MIB, MIB)])
        left.leave()
        it.script.sock.shutdown(socket.SHUT_RDWR)
        assert isinstance(await read.over, TransportUnavailable)
        await it.until("ready 2")
        assert it.events == ["ready 1", "down", ("clear", left.token), "ready 2"]
        assert read.leave() == Ranges()
        assert it.process.restarts == 1


async def test_crash_during_startup_names_its_signal(monkeypatch: pytest.MonkeyPatch) -> None:
    def spawn(*arguments: object) -> tuple[subprocess.Popen[bytes], socket.socket]:
        own, other = socket.socketpair()
        with other:
            return subprocess.Popen(["sh", "-c", "kill -TERM $$"], stdin=other), own

    monkeypatch.setattr(supervisor, "spawn", spawn)
    script = Script()
    with script.sock, pytest.raises(TransportUnavailable, match=r"died while starting.*-15"):
        await Agent(script, NixlOptions()).process.start()


async def test_abandoned_read_triggers_a_ping(monkeypatch: pytest.MonkeyPatch) -> None:
    hang_s = 600.0
    async with agent(monkeypatch, hang_s=hang_s, quarantine_s=10 * hang_s) as it:
        read, _ = await it.begin([ReadRange(0, 0, MIB)])
        read.leave()
        message, ping = await it.script.hear()
        assert isinstance(message, wire.Ping)
        later, request_id = await it.begin([ReadRange(0, 0, MIB)])
        it.script.say((wire.Ended(), ping), (wire.Ended(), request_id))
        await later.over  # so the response to the ping has arrived too
        await skip_time(monkeypatch, hang_s)
        read, _ = await it.begin([ReadRange(0, 0, MIB)])
        assert it.process.incarnation == 1
        read.leave()  # this ping gets no response
        await skip_time(monkeypatch, hang_s)
        await it.until("ready 2")


async def test_connecting_ends_in_time_or_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        with pytest.raises(DeadlineExceeded):
            await it.process.connect(OWNER, 0.01)
        assert isinstance((await it.script.hear())[0], wire.Connect)
        assert await it.script.hear() == (wire.Disconnect("a:1:1"), 0)
        connecting = asyncio.create_task(it.process.connect(OWNER, 5))
        _, request_id = await it.script.hear()
        it.script.say((wire.Failed("because"), request_id))
        with pytest.raises(PeerUnavailable, match="because"):
            await connecting


async def test_serve_is_sent_when_the_deadline_extends_or_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        now = time.monotonic()
        it.process.serve("one", now + 10)
        assert await it.script.hear() == (wire.Serve(now + 10), 0)
        it.process.serve("two", now + 5)  # covered
        it.process.serve("three", now + 20)
        assert await it.script.hear() == (wire.Serve(now + 20), 0)
        it.process.serve_done("three")
        assert await it.script.hear() == (wire.Serve(now + 10), 0)
        it.script.sock.shutdown(socket.SHUT_RDWR)
        await it.until("ready 2")
        assert await it.script.hear() == (wire.Serve(now + 10), 0), "its successor serves them, too"
        it.process.serve_done("one")
        it.process.serve_done("two")
        it.process.serve_done("two")
        assert await it.script.hear() == (wire.Serve(now + 5), 0)
        assert await it.script.hear() == (wire.Serve(0.0), 0)


@pytest.mark.parametrize(
    "nonsense",
    [b"\0" * 64, wire.CODEC.encode(wire.Ping()), wire.CODEC.encode(wire.Ready(b"x", 0, "x"))],
    ids=["no frame", "an agent's message", "ready twice"],
)
async def test_process_sending_unexpected_messages_is_replaced(
    monkeypatch: pytest.MonkeyPatch, nonsense: bytes
) -> None:
    async with agent(monkeypatch) as it:
        read, _ = await it.begin([ReadRange(0, 0, MIB)])
        it.script.sock.send(nonsense)
        assert isinstance(await read.over, TransportUnavailable)
        await it.until("ready 2")


async def test_a_failing_callback_costs_no_other_message(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        complaints: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(context["exception"]))

        def broken(_: Batch) -> None:
            raise RuntimeError("a caller's bug")

        it.reads.begin(OWNER, packed([ReadRange(0, 0, MIB)]), broken)
        _, first = await it.script.hear()
        read, second = await it.begin([ReadRange(0, MIB, MIB)])
        it.script.say((wire.Ended(), first), (wire.Ended(), second))
        assert await read.over is None
        assert [str(complaint) for complaint in complaints] == ["a caller's bug"]


async def test_restart_backoff_doubles_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    real_timeout = asyncio.timeout

    def timeout(seconds: float) -> asyncio.Timeout:
        if seconds >= NixlOptions.start_s:
            return real_timeout(seconds)
        pauses.append(seconds)
        return real_timeout(0)

    async with agent(monkeypatch, backoff_s=0.5, backoff_max_s=3.0) as it:
        monkeypatch.setattr(supervisor.asyncio, "timeout", timeout)
        async with real_timeout(30):
            for incarnation in range(2, 8):
                it.script.spawned.clear()
                it.script.sock.shutdown(socket.SHUT_RDWR)
                await it.script.spawned.wait()
                while it.process.ready is None or it.process.incarnation != incarnation:
                    await asyncio.sleep(0.001)
        monkeypatch.undo()
    assert [pause for pause in pauses if pause >= 0.5] == [0.5, 1.0, 2.0, 3.0, 3.0, 3.0]


@pytest.mark.parametrize("batch_bytes", [0, 1 << 40])
@pytest.mark.parametrize(("count", "length"), [(1, 1), (64, MIB), (99, 8 * MIB), (5, 80 * MIB), (16_384, 4096)])
def test_batches_are_complete_in_order_and_bounded(count: int, length: int, batch_bytes: int) -> None:
    batches = cut(count, length, batch_bytes)
    assert [i for batch in batches if batch.part.stop == length for i in batch.blocks] == list(range(count))
    assert sum(batch.size_bytes for batch in batches) == count * length
    for batch in batches:
        assert 0 < len(batch.blocks) <= BATCH_BLOCKS_MAX
        assert batch.size_bytes <= BATCH_BYTES_MAX and len(batch.part) <= DESCRIPTOR_BYTES_MAX


@pytest.mark.parametrize(("quarantine_bytes", "window_bytes"), [(64 << 30, WINDOW_BYTES_MAX), (1 << 30, 256 * MIB)])
async def test_a_fast_read_has_large_batches_and_a_window_that_fits_the_quarantine(
    monkeypatch: pytest.MonkeyPatch, quarantine_bytes: int, window_bytes: int
) -> None:
    async with agent(monkeypatch) as it:
        reads = NixlReads(it.process, quarantine_bytes_max=quarantine_bytes, on_clear=it.events.append)
        read = reads.begin(OWNER, packed([ReadRange(0, 0, 4 * MIB)] * 1_000), it.received, 200e9)
        assert read.in_flight_bytes == window_bytes
        assert len((await it.script.hear())[0].local) >= 32 * 8


@pytest.mark.parametrize("arena_bytes", [4096, STRIDE_BYTES + 4096, 4 << 30, 512 << 30, 3 << 40])
def test_slices_cover_every_descriptor(arena_bytes: int) -> None:
    parts = slices(arena_bytes)
    assert (parts[0].start, parts[-1].stop) == (0, arena_bytes)
    assert all(a.stop - b.start == DESCRIPTOR_BYTES_MAX for a, b in itertools.pairwise(parts))
    assert len(parts) <= SLICES_MAX
    assert max(map(len, parts)) < (4 << 30 if arena_bytes <= 512 << 30 else 64 << 30)


@pytest.mark.parametrize("arena_bytes", [256 << 30, 3 * 10**12])
def test_the_start_timeout_allows_for_registering_with_each_port(arena_bytes: int) -> None:
    options = NixlOptions(ucx={"UCX_NET_DEVICES": ",".join(f"mlx5_{n}:1" for n in range(8))})
    assert options.start_timeout_s(arena_bytes) > 2 * 8 * arena_bytes / 10e9
