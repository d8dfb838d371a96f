"""The statuses that a NIXL pull reports, with a scripted NIXL process and a scripted owner."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv.errors import Busy, PeerUnavailable
from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.transport.base import CancelToken, PullRequest, PullResult
from p2pkv.transport.io_workers import VerifyResult
from p2pkv.transport.nixl import messages as wire
from p2pkv.transport.nixl import pins, supervisor, transport
from p2pkv.transport.nixl.supervisor import NixlOptions
from p2pkv.transport.nixl.transport import NixlTransport
from p2pkv.types import Status
from p2pkv.wire.peer import NixlConnect, NixlEndpointReply, Pin, Pinned, Release, Released
from tests.cluster.agents import make_layout
from tests.cluster.blocks import new_keys
from tests.timers import skip_time
from tests.unit.transport.nixl.scripted import OWNER, Script

NODE = 10
LENGTH = 4096


class Owner:
    """A fake 1.1.0 peer with every block, of ``length`` bytes each. It acts as both the link and the network."""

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
                count, name = len(message.hashes), self.endpoint.name
                return Pinned(1, 1000, bytes(count), [], [], b"c" * 16 * count, name, bytes(8 * count), self.length)
            case Release():
                self.released.set()
                return Released(True)
        raise AssertionError(message)


class FakeVerifier:
    """Fake I/O workers that accept every block."""

    async def verify(
        self, blocks: BlockRange, places: Sequence[int], checksums: bytes, *, deadline_s: float
    ) -> VerifyResult:
        assert checksums == b"c" * 16 * len(blocks)
        return VerifyResult(bytes([Status.OK] * len(blocks)), bytes(len(blocks)))


class Reader:
    """A NIXL transport, and the child's end of the socket to its process."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, failover: transport.Failover | None = None) -> None:
        self.script = Script()
        monkeypatch.setattr(supervisor, "spawn", self.script.spawn)
        self.owner = Owner()
        self.cleared: list[int] = []
        self.news: list[tuple[list[int], int]] = []
        self.cancel = CancelToken()
        self.transport = NixlTransport(
            arena=SimpleNamespace(fd=0, base_address=0, capacity_bytes=1 << 20),
            io=FakeVerifier(),  # type: ignore[arg-type]
            source=None,  # type: ignore[arg-type]
            network=self.owner,
            node=2,
            epoch=1,
            options=NixlOptions(backoff_s=60.0),
            lease_ttl_s=1.0,
            on_clear=self.cleared.append,
            on_endpoint=lambda: None,
            failover=failover,
        )

    def pull(self, blocks: int = 1, length: int = LENGTH, deadline_s: float = 5.0) -> asyncio.Task[PullResult]:
        self.store = DramStore(4 << 30)
        namespace = self.store.register(make_layout(length))
        self.slots, _ = self.store.reserve_range(namespace, new_keys(blocks), 0.0)
        return asyncio.create_task(
            self.transport.pull(
                PullRequest(
                    NODE, 7, [b"k" * 16] * blocks, self.slots, deadline_s,
                    lambda some, statuses, placed, moved: self.news.append((list(some), moved)), self.cancel,
                )
            )
        )  # fmt: skip

    async def connect(self) -> None:
        """Respond to the CONNECT request of the first pull."""
        message, request_id = await self.script.hear()
        assert isinstance(message, wire.Connect)
        self.script.say((wire.Ended(), request_id))

    async def read(self) -> int:
        """Wait for a READ request to the process, and return its request id."""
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


async def test_blocks_are_settled_while_others_are_in_flight(reader: Reader) -> None:
    length = 8 << 20
    reader.owner.length = length
    pull = reader.pull(3, length)
    await reader.connect()
    first, second = await reader.read(), await reader.read()
    reader.script.say((wire.Ended(), first))
    third = await reader.read()
    assert reader.news in ([], [([0], length)])
    reader.script.say((wire.Ended(), second), (wire.Ended(), third))  # these share one verification
    result = await pull
    assert (list(result.statuses), result.bytes_moved, set(result.unsafe)) == ([Status.OK] * 3, 3 * length, frozenset())
    assert reader.news == [([0], length), ([1, 2], 3 * length)]
    assert reader.owner.pins[0].serve, "without RDMA hardware the owner's process has to take part"
    await asyncio.wait_for(reader.owner.released.wait(), 30)


async def test_local_process_death_during_a_read_is_not_a_peer_failure(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    await reader.read()
    reader.die()
    result = await pull
    assert list(result.statuses) == [Status.LOST]
    assert "the NIXL process died" in result.reason


async def test_local_process_death_while_connecting_is_not_a_peer_failure(reader: Reader) -> None:
    pull = reader.pull()
    await reader.script.hear()
    reader.die()
    assert list((await pull).statuses) == [Status.LOST]


async def test_local_process_restart_is_not_a_peer_failure(reader: Reader) -> None:
    pull = reader.pull()
    await reader.script.hear()
    reader.die()
    await pull
    assert not reader.transport.ready
    assert list((await reader.pull()).statuses) == [Status.LOST]


async def test_failed_transfer_is_unreachable_and_reconnects(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    request_id = await reader.read()
    reader.script.say((wire.Failed("because"), request_id))
    result = await pull
    assert (list(result.statuses), set(result.unsafe)) == ([Status.UNREACHABLE], {0}), "parts of it may still land"
    assert "because" in result.reason
    reader.script.say((wire.Ended(), request_id))
    async with asyncio.timeout(30):
        while reader.cleared != [result.token]:
            await asyncio.sleep(0.001)
    assert (await reader.script.hear())[0] == wire.Disconnect(OWNER.name)
    assert isinstance((await reader.script.hear())[0], wire.Ping)
    assert reader.transport.setup_s(NODE) > 0


async def test_unresponsive_peer_times_out_at_the_deadline(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    pull = reader.pull(deadline_s=600.0)
    await reader.connect()
    await reader.read()
    await skip_time(monkeypatch, 600.0)
    result = await pull
    assert (list(result.statuses), set(result.unsafe)) == ([Status.TIMEOUT], {0})
    assert reader.transport.setup_s(NODE) == 0, "it may only be slow"


async def test_a_busy_peer_is_busy(reader: Reader) -> None:
    reader.owner.busy = True
    pull = reader.pull()
    await reader.connect()
    assert list((await pull).statuses) == [Status.BUSY]


async def test_cancelled_pull_ends_at_once_and_lists_unsafe_slots(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    await reader.read()
    reader.cancel()
    assert set((await pull).unsafe) == {0}


@pytest.mark.parametrize("status", [Status.TIMEOUT, Status.LOST])
async def test_late_lease_is_released(reader: Reader, status: Status) -> None:
    reader.owner.answers.clear()
    pull = reader.pull(deadline_s=0.05 if status is Status.TIMEOUT else 5.0)
    await reader.connect()
    if status is Status.LOST:
        reader.cancel()
    assert list((await pull).statuses) == [status]
    assert not reader.owner.released.is_set()
    reader.owner.answers.set()
    await asyncio.wait_for(reader.owner.released.wait(), 30)


async def test_blocks_of_another_length_are_not_read(reader: Reader) -> None:
    reader.owner.length = 2 * LENGTH
    pull = reader.pull()
    await reader.connect()
    assert list((await pull).statuses) == [Status.INVALID]


async def test_replaced_owner_process_is_reconnected_and_retried(reader: Reader) -> None:
    pull = reader.pull()
    await reader.connect()
    reader.script.say((wire.Ended(), await reader.read()))
    await pull
    reader.owner.endpoint = msgspec.structs.replace(OWNER, name="a:1:2")
    pull = reader.pull()
    assert await reader.script.hear() == (wire.Disconnect(OWNER.name), 0)
    await reader.connect()
    reader.script.say((wire.Ended(), await reader.read()))
    assert list((await pull).statuses) == [Status.OK]


async def test_huge_block_reports_progress_and_is_verified_when_complete(reader: Reader) -> None:
    """Without progress reports, a source that sends several such blocks at once would appear stalled."""
    reader.owner.length, part = 1 << 30, 64 << 20
    pull = reader.pull(1, 1 << 30)
    await reader.connect()
    for n in range(16):
        message, request_id = await reader.script.hear()
        assert isinstance(message, wire.Read)
        assert message == wire.Read(
            OWNER.name, part, (1 << 40) + n * part, reader.slots.offsets(), OWNER.base + n * part, bytes(8)
        )
        reader.script.say((wire.Ended(), request_id))
    assert list((await pull).statuses) == [Status.OK]
    assert reader.news == [([], n * part) for n in range(1, 16)] + [([0], 1 << 30)]


async def test_partly_received_block_fails_and_is_quarantined(reader: Reader) -> None:
    reader.owner.length = 1 << 30
    pull = reader.pull(1, 1 << 30)
    await reader.connect()
    reader.script.say((wire.Ended(), await reader.read()), (wire.Failed("because"), await reader.read()))
    result = await pull
    assert (list(result.statuses), set(result.unsafe)) == ([Status.UNREACHABLE], {0})


@pytest.mark.parametrize("fault", ["fails", "stalls", "stalls after the pull ended", "local"])
async def test_a_broken_path_is_reported_for_failover(monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    failed = asyncio.Event()
    after_s = 0.1 if "stalls" in fault else 600
    reader = Reader(monkeypatch, transport.Failover(after_s, lambda *_: failed.set(), lambda node: failed.is_set()))
    await reader.transport.start()
    await asyncio.gather(reader.transport.connect(NODE), reader.connect())
    pulling = reader.pull(deadline_s=600)
    request_id = await reader.read()
    if fault == "fails":
        reader.script.say((wire.Failed("retry count exceeded"), request_id))
    elif fault == "local":
        reader.die()
    elif fault != "stalls":
        reader.cancel()
    result = await pulling
    assert reader.cancel.cancelled or list(result.statuses) == [Status.LOST]
    if fault != "local":
        assert set(result.unsafe) == {0}
        await asyncio.wait_for(failed.wait(), 60)
    assert reader.transport.avoids(NODE) == (fault != "local")
    await reader.transport.stop()


async def test_only_idle_connections_beyond_the_limit_are_closed(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "PEERS_EXPECTED", 2)
    for node, idle_s, connected in ((1, 0, [1]), (2, 0, [1, 2]), (3, 600, [1, 2, 3]), (4, 0, [3, 4])):
        monkeypatch.setattr(transport, "IDLE_S", idle_s)
        await asyncio.gather(reader.transport.connect(node), reader.connect())
        assert [each for each in range(5) if not reader.transport.setup_s(each)] == connected


async def test_a_fast_peer_is_read_in_one_batch(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.transport.nixl.reads.BATCH_S", 600)  # makes any measured rate fast
    await asyncio.gather(reader.transport.connect(NODE), reader.connect())
    for batches in (6, 1):
        pull = reader.pull(1536, deadline_s=60)
        for _ in range(batches):
            reader.script.say((wire.Ended(), await reader.read()))
        assert (await pull).statuses == bytes([Status.OK]) * 1536


def test_pinned_locates_the_blocks() -> None:
    store, keys = DramStore(32 << 20), new_keys(3)
    namespace = store.register(make_layout(LENGTH))
    slots, _ = store.reserve_range(namespace, keys[::2], 0.0)
    store.commit_range(slots, b"a" * 16 + b"b" * 16, 0.0)
    sent = pins.response(store.pin_range(namespace, keys, 1.0, 0.0, NODE), "name")
    got = pins.validated(sent, 3)
    assert list(got.statuses) == [Status.OK, Status.MISS, Status.OK]
    assert (got.offsets[:8] + got.offsets[16:], got.block_bytes) == (slots.offsets(), LENGTH)
    assert got.checksums == b"a" * 16 + bytes(16) + b"b" * 16
    for field in ("statuses", "checksums", "offsets"):
        with pytest.raises(PeerUnavailable, match="wrong length"):
            pins.validated(msgspec.structs.replace(sent, **{field: getattr(sent, field)[1:]}), 3)
