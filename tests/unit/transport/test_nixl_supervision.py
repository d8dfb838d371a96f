"""The agent's side of the NIXL process against one that says what the test says: no NIXL, no second process."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from p2pkv.errors import DeadlineExceeded, PeerUnavailable, TransportUnavailable
from p2pkv.transport import nixl_process
from p2pkv.transport import nixl_wire as wire
from p2pkv.transport.nixl_process import NixlOptions, NixlProcess
from p2pkv.transport.nixl_reads import (
    PIECE_BYTES_MAX,
    PIECE_RUNS_MAX,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    Read,
    Reads,
    Run,
    cut,
)
from p2pkv.wire.frame import FrameDecoder
from p2pkv.wire.peer import NixlEndpoint

MIB = 1 << 20
OWNER = NixlEndpoint("a:1:1", b"metadata", 4096, 64 * MIB)


class Script:
    """In the place of the process: what the agent said, and a mouth to answer with."""

    pid = 4_000_000

    def __init__(self) -> None:
        self.sock = socket.socket()
        self.decoder = FrameDecoder()
        self.frames: list[Any] = []
        self.spawned = asyncio.Event()
        self.greeting: msgspec.Struct | None = wire.Ready(b"metadata", 1 << 40, "0")

    def spawn(self, name: str, *_: object) -> tuple[Script, socket.socket]:
        self.sock.close()
        ours, self.sock = socket.socketpair()
        ours.setblocking(False)
        self.sock.setblocking(False)
        self.decoder, self.frames = FrameDecoder(), []
        if self.greeting is not None:
            self.say((self.greeting, 0))
        self.spawned.set()
        return self, ours

    def kill(self) -> None:
        self.sock.close()

    def wait(self) -> int:
        return -9

    def say(self, *messages: tuple[msgspec.Struct, int]) -> None:
        """In one send: the agent receives them together."""
        self.sock.send(b"".join(wire.CODEC.encode(message, request_id) for message, request_id in messages))

    async def hear(self) -> tuple[msgspec.Struct, int]:
        """The next command."""
        async with asyncio.timeout(5):
            while not self.frames:
                data = await asyncio.get_running_loop().sock_recv(self.sock, 1 << 16)
                self.frames = list(self.decoder.feed(data))
        frame = self.frames.pop(0)
        return wire.CODEC.decode(frame), frame.request_id


class Agent:
    """The process's supervisor, reads through it, the script behind it, and what happened in which order."""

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
        self.reads = Reads(self.process, on_clear=lambda token: self.events.append(("clear", token)))

    async def begin(self, runs: list[Run]) -> tuple[Read, int]:
        """A read, and the number of its first transfer."""
        read = self.reads.begin(OWNER, runs, self.events.append)
        message, request_id = await self.script.hear()
        assert isinstance(message, wire.Read)
        return read, request_id

    async def until(self, event: object) -> None:
        async with asyncio.timeout(5):
            while event not in self.events:
                await asyncio.sleep(0.001)


@asynccontextmanager
async def agent(monkeypatch: pytest.MonkeyPatch, **options: object) -> AsyncIterator[Agent]:
    script = Script()
    monkeypatch.setattr(nixl_process, "spawn", script.spawn)
    it = Agent(script, msgspec.convert(options, NixlOptions))
    await it.process.start()
    try:
        yield it
    finally:
        await it.process.stop()
        script.sock.close()


async def test_a_read_is_over_when_all_its_pieces_have_landed_in_any_order(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        read, first = await it.begin([Run(0, 0, 5 * MIB), Run(8 * MIB, 8 * MIB, 5 * MIB)])
        message, second = await it.script.hear()
        base = it.process.ready.base if it.process.ready else 0
        assert message == wire.Read("a:1:1", [(base + 8 * MIB, 5 * MIB, 0)], [(4096 + 8 * MIB, 5 * MIB, 0)])
        it.script.say((wire.Ended(), second))
        await it.until(range(1, 2))
        assert not read.over.done()
        it.script.say((wire.Ended(), first))
        assert await read.over is None
        assert (it.events[-1], read.leave()) == (range(1), frozenset())


async def test_what_is_in_flight_is_bounded_and_the_rest_follows(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        lengths = [MIB] * 64
        read = it.reads.begin(OWNER, [Run(i * MIB, i * MIB, MIB) for i in range(64)], it.events.append)
        for _ in cut(lengths):
            assert 0 < read.flying_bytes <= WINDOW_BYTES_MIN
            _, request_id = await it.script.hear()
            it.script.say((wire.Ended(), request_id))
        assert await read.over is None
        assert [i for event in it.events if isinstance(event, range) for i in event] == list(range(64))


async def test_the_end_of_a_quarantine_is_heard_after_the_read_was_left(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        read, request_id = await it.begin([Run(0, 0, MIB)])
        it.script.say((wire.Ended(), request_id))
        time.sleep(0.01)  # noqa: ASYNC251 - it has been said by now, and nobody has listened yet
        assert read.leave() == {0}
        it.events.append("left")
        await it.until(("clear", read.token))
        assert it.events == ["ready 1", "left", ("clear", read.token)]
        assert it.reads.quarantined_bytes == 0


async def test_a_read_fails_with_its_first_transfer_and_the_others_are_waited_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with agent(monkeypatch) as it:
        read, first = await it.begin([Run(0, 0, 8 * MIB), Run(8 * MIB, 8 * MIB, 8 * MIB), Run(0, 16 * MIB, 8 * MIB)])
        _, second = await it.script.hear()
        it.script.say((wire.Failed("because"), first))
        assert isinstance(await read.over, PeerUnavailable)
        assert read.leave() == {0, 1}
        it.script.say((wire.Ended(), second), (wire.Ended(), first))
        await it.until(("clear", read.token))
        assert it.events == ["ready 1", ("clear", read.token)], "nothing has landed, and nothing more was asked for"


async def test_a_dead_process_clears_what_it_was_writing_to_before_the_next_one_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with agent(monkeypatch) as it:
        left, _ = await it.begin([Run(0, 0, MIB)])
        read, _ = await it.begin([Run(0, MIB, MIB)])
        left.leave()
        it.script.sock.shutdown(socket.SHUT_RDWR)
        assert isinstance(await read.over, TransportUnavailable)
        await it.until("ready 2")
        assert it.events == ["ready 1", "down", ("clear", left.token), "ready 2"]
        assert read.leave() == frozenset()
        assert it.process.restarts == 1


async def test_a_late_read_has_the_process_asked_whether_it_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch, hang_s=0.1) as it:
        read, _ = await it.begin([Run(0, 0, MIB)])
        read.leave()
        message, ping = await it.script.hear()
        assert isinstance(message, wire.Ping)
        it.script.say((wire.Ended(), ping))
        await asyncio.sleep(0.2)  # longer than it has to answer
        assert it.process.incarnation == 1
        read, _ = await it.begin([Run(0, 0, MIB)])
        read.leave()  # and now it does not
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


async def test_serving_is_told_when_it_grows_and_when_it_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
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
async def test_a_process_that_talks_nonsense_is_replaced(monkeypatch: pytest.MonkeyPatch, nonsense: bytes) -> None:
    async with agent(monkeypatch) as it:
        read, _ = await it.begin([Run(0, 0, MIB)])
        it.script.sock.send(nonsense)
        assert isinstance(await read.over, TransportUnavailable)
        await it.until("ready 2")


async def test_a_failing_callback_costs_no_other_message(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        complaints: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: complaints.append(context["exception"]))

        def broken(_: range) -> None:
            raise RuntimeError("a caller's bug")

        it.reads.begin(OWNER, [Run(0, 0, MIB)], broken)
        _, first = await it.script.hear()
        read, second = await it.begin([Run(0, MIB, MIB)])
        it.script.say((wire.Ended(), first), (wire.Ended(), second))
        assert await read.over is None
        assert [str(complaint) for complaint in complaints] == ["a caller's bug"]


async def test_restarts_pause_longer_each_time_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    real_sleep = asyncio.sleep

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)
        await real_sleep(0)

    async with agent(monkeypatch, backoff_s=0.5, backoff_max_s=3.0) as it:
        monkeypatch.setattr(nixl_process.asyncio, "sleep", sleep)
        async with asyncio.timeout(5):
            for incarnation in range(2, 8):
                it.script.spawned.clear()
                it.script.sock.shutdown(socket.SHUT_RDWR)
                await it.script.spawned.wait()
                while it.process.ready is None or it.process.incarnation != incarnation:
                    await real_sleep(0.001)
        monkeypatch.undo()
    assert [pause for pause in pauses if pause >= 0.5] == [0.5, 1.0, 2.0, 3.0, 3.0, 3.0]


@pytest.mark.parametrize("lengths", [[1], [MIB] * 64, [8 * MIB] * 32, [80 * MIB] * 3, [4096] * 16_384, [1, 9 * MIB, 1]])
def test_pieces_are_whole_runs_in_order_and_keep_their_bounds(lengths: list[int]) -> None:
    pieces = cut(lengths)
    assert [i for piece in pieces for i in piece] == list(range(len(lengths)))
    for piece in pieces:
        assert 0 < len(piece) <= PIECE_RUNS_MAX
        assert len(piece) == 1 or sum(lengths[i] for i in piece) <= PIECE_BYTES_MAX


async def test_a_read_at_400_gbps_has_milliseconds_of_data_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    async with agent(monkeypatch) as it:
        read = it.reads.begin(OWNER, [Run(0, 0, 5 * MIB)] * 1_000, it.events.append)
        assert 0.005 * 50e9 <= read.flying_bytes < WINDOW_BYTES_MAX + PIECE_BYTES_MAX


@pytest.mark.parametrize("arena_bytes", [256 << 30, 3 * 10**12])
def test_the_start_timeout_allows_for_registering_with_each_port(arena_bytes: int) -> None:
    options = NixlOptions(ucx={"UCX_NET_DEVICES": ",".join(f"mlx5_{n}:1" for n in range(8))})
    assert options.start_timeout_s(arena_bytes) > 2 * 8 * arena_bytes / 10e9
