"""What a pull over NIXL says of the peer when it fails, against a process and an owner that say what the test says."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv.errors import Busy
from p2pkv.transport import nixl_process
from p2pkv.transport import nixl_wire as wire
from p2pkv.transport.base import CallOff, PullRequest, PullResult
from p2pkv.transport.io import Proven
from p2pkv.transport.nixl import NixlTransport
from p2pkv.transport.nixl_process import NixlOptions
from p2pkv.types import Status
from p2pkv.wire.fields import Extent
from p2pkv.wire.peer import NixlConnect, NixlEndpointReply, Pin, Pinned, Release, Released
from tests.unit.transport.test_nixl_supervision import OWNER, Script

NODE = 10
LENGTH = 4096


class Owner:
    """A peer that has every block, of ``length`` bytes: the link to it, and the network in which it is reached."""

    def __init__(self) -> None:
        self.length = LENGTH
        self.endpoint = OWNER
        self.busy = False
        self.answers = asyncio.Event()
        self.answers.set()
        self.pins: list[Pin] = []
        self.released = asyncio.Event()

    def on(self, message_type: type[msgspec.Struct], handler: Callable[[Any, Any], Any], /) -> None: ...

    def link(self, node_id: int, /) -> Owner:
        return self

    async def reach(self, node_id: int, deadline_s: float, /) -> Owner:
        return self

    async def request(self, message: msgspec.Struct, deadline_s: float) -> msgspec.Struct:
        match message:
            case NixlConnect():
                return NixlEndpointReply(self.endpoint)
            case Pin():
                if self.busy:
                    raise Busy("not now")
                self.pins.append(message)
                await self.answers.wait()
                count, extent = len(message.hashes), Extent(0, self.length)
                name = self.endpoint.name
                return Pinned(1, 1000, bytes(count), [extent] * count, [1] * count, b"c" * 16 * count, name)
            case Release():
                self.released.set()
                return Released(True)
        raise AssertionError(message)


class Prover:
    """In the place of the I/O workers: finds that every block is what it should be."""

    async def prove(
        self, blocks: Sequence[Extent], places: Sequence[int], checksums: bytes, *, deadline_s: float
    ) -> Proven:
        assert checksums == b"c" * 16 * len(blocks)
        return Proven(bytes([Status.OK] * len(blocks)), bytes(len(blocks)))


class Reader:
    """A transport, and the other end of its process's socket."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.script = Script()
        monkeypatch.setattr(nixl_process, "spawn", self.script.spawn)
        self.owner = Owner()
        self.cleared: list[int] = []
        self.news: list[tuple[list[int], int]] = []
        self.call_off = CallOff()
        self.transport = NixlTransport(
            arena=SimpleNamespace(fd=0, base_address=0, capacity_bytes=1 << 20),
            io=Prover(),  # type: ignore[arg-type]
            source=None,  # type: ignore[arg-type]
            network=self.owner,
            node=2,
            epoch=1,
            options=NixlOptions(backoff_s=60.0),
            lease_ttl_s=1.0,
            on_clear=self.cleared.append,
            on_endpoint=lambda: None,
        )

    def pull(self, blocks: int = 1, length: int = LENGTH, deadline_s: float = 5.0) -> asyncio.Task[PullResult]:
        slots = [Extent(i * length, length) for i in range(blocks)]
        return asyncio.create_task(
            self.transport.pull(
                PullRequest(
                    NODE, 7, [b"k" * 16] * blocks, slots, deadline_s,
                    lambda some, statuses, placed, moved: self.news.append((list(some), moved)), self.call_off,
                )
            )
        )  # fmt: skip

    async def connect(self) -> None:
        """Answer what the first pull asks of the process."""
        message, request_id = await self.script.hear()
        assert isinstance(message, wire.Connect)
        self.script.say((wire.Ended(), request_id))

    async def read(self) -> int:
        """Until the process is asked to read; the number of that request."""
        message, request_id = await self.script.hear()
        assert isinstance(message, wire.Read)
        return request_id

    def die(self) -> None:
        self.script.sock.shutdown(socket.SHUT_RDWR)


@pytest.fixture
async def reader(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Reader]:
    made = Reader(monkeypatch)
    await made.transport.start()
    yield made
    await made.transport.stop()
    made.script.sock.close()


async def test_blocks_are_settled_while_others_are_on_their_way(reader: Reader) -> None:
    length = 8 << 20
    reader.owner.length = length
    pull = reader.pull(3, length)
    await reader.connect()
    for landed in (1, 2, 3):
        request_id = await reader.read()
        assert len(reader.news) < landed
        reader.script.say((wire.Ended(), request_id))
    result = await pull
    assert (result.statuses, result.bytes_moved, result.unsafe) == ([Status.OK] * 3, 3 * length, frozenset())
    assert reader.news == [([0], length), ([1], 2 * length), ([2], 3 * length)]
    assert reader.owner.pins[0].serve, "without RDMA hardware the owner's process has to take part"
    await asyncio.wait_for(reader.owner.released.wait(), 5)


async def test_the_death_of_our_own_process_in_a_read_is_not_the_peers_failure(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    await reader.read()
    reader.die()
    result = await pull
    assert result.statuses == [Status.LOST]
    assert "the NIXL process died" in result.reason


async def test_nor_is_its_death_while_it_connects(reader: Reader) -> None:
    pull = reader.pull()
    await reader.script.hear()
    reader.die()
    assert (await pull).statuses == [Status.LOST]


async def test_nor_is_that_it_is_being_restarted(reader: Reader) -> None:
    pull = reader.pull()
    await reader.script.hear()
    reader.die()
    await pull
    assert not reader.transport.ready
    assert (await reader.pull()).statuses == [Status.LOST]


async def test_a_peer_whose_transfer_fails_is_unreachable_and_connected_to_anew(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    request_id = await reader.read()
    reader.script.say((wire.Failed("because"), request_id))
    result = await pull
    assert (result.statuses, result.unsafe) == ([Status.UNREACHABLE], {0}), "parts of it may still land"
    assert "because" in result.reason
    reader.script.say((wire.Ended(), request_id))
    async with asyncio.timeout(5):
        while reader.cleared != [result.token]:
            await asyncio.sleep(0.001)
    assert (await reader.script.hear())[0] == wire.Disconnect(OWNER.name)
    assert isinstance((await reader.script.hear())[0], wire.Ping)
    assert reader.transport.setup_s(NODE) > 0


async def test_a_silent_peer_has_its_blocks_given_up_at_the_deadline(reader: Reader) -> None:
    pull = reader.pull(deadline_s=0.1)
    await reader.connect()
    await reader.read()
    result = await pull
    assert (result.statuses, result.unsafe) == ([Status.TIMEOUT], {0})
    assert reader.transport.setup_s(NODE) == 0, "it may only be slow"


async def test_a_busy_peer_is_busy(reader: Reader) -> None:
    reader.owner.busy = True
    pull = reader.pull()
    await reader.connect()
    assert (await pull).statuses == [Status.BUSY]


async def test_a_pull_that_is_called_off_ends_at_once_and_names_what_is_in_flight(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    await reader.read()
    reader.call_off()
    assert (await pull).unsafe == {0}


@pytest.mark.parametrize("status", [Status.TIMEOUT, Status.LOST])
async def test_a_lease_that_comes_when_nobody_waits_for_it_is_given_back(reader: Reader, status: Status) -> None:
    reader.owner.answers.clear()
    pull = reader.pull(deadline_s=0.05 if status is Status.TIMEOUT else 5.0)
    await reader.connect()
    if status is Status.LOST:
        reader.call_off()
    assert (await pull).statuses == [status]
    assert not reader.owner.released.is_set()
    reader.owner.answers.set()
    await asyncio.wait_for(reader.owner.released.wait(), 5)


async def test_blocks_of_another_length_are_not_read(reader: Reader) -> None:
    reader.owner.length = 2 * LENGTH
    pull = reader.pull()
    await reader.connect()
    assert (await pull).statuses == [Status.INVALID]


async def test_an_owner_whose_process_was_replaced_is_connected_to_and_asked_again(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    reader.script.say((wire.Ended(), await reader.read()))
    await pull
    reader.owner.endpoint = msgspec.structs.replace(OWNER, name="a:1:2")
    pull = reader.pull()
    assert await reader.script.hear() == (wire.Disconnect(OWNER.name), 0)
    await reader.connect()
    reader.script.say((wire.Ended(), await reader.read()))
    assert (await pull).statuses == [Status.OK]


async def test_a_block_of_a_gibibyte_reports_progress_and_is_verified_when_all_of_it_has_landed(reader: Reader) -> None:
    """Without progress, a source that shares its link among a few such blocks would be taken for silent."""
    reader.owner.length, part = 1 << 30, 64 << 20
    pull = reader.pull(1, 1 << 30)
    await reader.connect()
    for n in range(16):
        message, request_id = await reader.script.hear()
        assert isinstance(message, wire.Read)
        assert (message.local, message.remote) == (
            [((1 << 40) + n * part, part, 0)],
            [(OWNER.base + n * part, part, 0)],
        )
        reader.script.say((wire.Ended(), request_id))
    assert (await pull).statuses == [Status.OK]
    assert reader.news == [([], n * part) for n in range(1, 16)] + [([0], 1 << 30)]


async def test_a_large_block_that_has_landed_in_part_fails_and_is_quarantined(reader: Reader) -> None:
    reader.owner.length = 1 << 30
    pull = reader.pull(1, 1 << 30)
    await reader.connect()
    reader.script.say((wire.Ended(), await reader.read()), (wire.Failed("because"), await reader.read()))
    result = await pull
    assert (result.statuses, result.unsafe) == ([Status.UNREACHABLE], {0})
