"""The TCP transport's request splitting and connection pool. ``tests/contract`` covers real transfers."""

from __future__ import annotations

import asyncio
import os
import socket
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pkv._native import BlockRange
from p2pkv.transport.base import CancelToken, PullRequest
from p2pkv.transport.io_workers import TransferCode, TransferResult
from p2pkv.transport.tcp import pool
from p2pkv.transport.tcp.transport import OpenData, TcpTransport, split
from p2pkv.types import Status


@given(st.integers(1, 60), st.integers(1, 1 << 24), st.integers(1, 1 << 24), st.integers(1, 8))
def test_split_covers_all_blocks_in_order(blocks: int, block_bytes: int, part_bytes: int, parts_max: int) -> None:
    runs = split(blocks, block_bytes, part_bytes, parts_max)
    assert 1 <= len(runs) <= min(parts_max, blocks)
    assert [i for run in runs for i in run] == list(range(blocks))
    assert max(map(len, runs)) - min(map(len, runs)) <= 1
    if blocks * block_bytes < 2 * part_bytes:
        assert len(runs) == 1


def test_equal_blocks_are_shared_out_evenly() -> None:
    assert split(64, 1 << 20, 8 << 20, 4) == [range(16), range(16, 32), range(32, 48), range(48, 64)]
    assert split(15, 1 << 20, 8 << 20, 4) == [range(15)]
    assert split(16, 1 << 20, 8 << 20, 4) == [range(8), range(8, 16)]
    assert split(0, 0, 8 << 20, 4) == [range(0)], "a request for nothing is one, too"


def transport(open_data: OpenData, **io: object) -> TcpTransport:
    """Return a reading transport. ``io`` overrides attributes of its I/O workers."""
    return TcpTransport(io=SimpleNamespace(**io), server=SimpleNamespace(), open_data=open_data)  # type: ignore[arg-type]


async def test_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "RELEASE_S", 0.005)
    monkeypatch.setattr(pool, "IDLE_S", 0.1)
    monkeypatch.setattr(pool, "SURPLUS_S", 0.05)
    ours, owners = socket.socketpair()

    async def open_data(node: int, deadline_s: float) -> socket.socket:
        return ours

    reader = transport(open_data)
    await reader.prepare(1)
    assert reader.setup_s(1) == 0.0
    async with asyncio.timeout(10.0):
        while reader.setup_s(1) == 0.0:
            await asyncio.sleep(0.001)
    with owners:
        assert owners.recv(100) == pool.RELEASE_NOW and owners.recv(100) == b""


async def test_bursts_reuse_connections_and_the_surplus_is_closed_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """A closed connection holds its port for a minute, so reconnecting for every burst would exhaust the ports."""
    monkeypatch.setattr(pool, "SURPLUS_S", 1.0)
    dialed: list[tuple[socket.socket, socket.socket]] = []

    async def open_data(node: int, deadline_s: float) -> socket.socket:
        dialed.append(socket.socketpair())
        return dialed[-1][0]

    async def receive(*_: object, **__: object) -> TransferResult:
        await asyncio.sleep(0)
        return TransferResult(TransferCode.OK, 0, b"")

    reader = transport(open_data, receive=receive)
    for _ in range(5):
        await asyncio.gather(
            *(reader.pull(PullRequest(1, 7, [], BlockRange(), 10.0, print, CancelToken())) for _ in range(40))
        )
    assert len(dialed) == 40
    async with asyncio.timeout(20.0):
        while (left := sum(ours.fileno() >= 0 for ours, _ in dialed)) > 8:
            await asyncio.sleep(0.01)
    assert left == 8
    reader.peer_gone(1)
    for _, owners in dialed:
        owners.close()


async def test_surplus_connections_are_bounded_over_all_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "SURPLUS_MAX", 3)
    kept = pool.IdleConnections(2)

    def still_open_of_four(node: int) -> int:
        sockets = [socket.socket() for _ in range(4)]
        for sock in sockets:
            kept.put(node, sock)
        return sum(sock.fileno() >= 0 for sock in sockets)

    assert [still_open_of_four(node) for node in (1, 2, 3)] == [4, 3, 2]
    kept.close_node(1)
    kept.take(2).close()
    assert [still_open_of_four(node) for node in (4, 5)] == [4, 3]
    kept.close()


async def test_release_is_sent_unless_another_get_follows_soon(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pool, "RELEASE_S", 0.01)
    ours, owners = socket.socketpair()
    owners.setblocking(False)

    async def open_data(node: int, deadline_s: float) -> socket.socket:
        return ours

    async def receive(*_: object, **__: object) -> TransferResult:
        await asyncio.sleep(5 * pool.RELEASE_S)
        with pytest.raises(BlockingIOError):  # a RELEASE during a response would end its lease
            owners.recv(100)
        return TransferResult(TransferCode.OK, 0, b"")

    reader = transport(open_data, receive=receive)
    await reader.prepare(1)
    await reader.pull(PullRequest(1, 7, [], BlockRange(), 10.0, lambda *news: None, CancelToken()))
    async with asyncio.timeout(10.0):
        assert await asyncio.get_running_loop().sock_recv(owners, 100) == pool.RELEASE_NOW
    reader.peer_gone(1)
    owners.close()


async def test_dial_can_be_cancelled_just_as_it_times_out() -> None:
    call_off = CancelToken()

    async def open_data(node: int, deadline_s: float) -> socket.socket:
        try:
            return await asyncio.Future()
        finally:
            call_off()

    request = PullRequest(1, 7, [b"k" * 16], BlockRange(), 0.01, print, call_off)
    assert (await transport(open_data).pull(request)).statuses == bytes([Status.TIMEOUT])


@pytest.mark.parametrize(
    ("hosts", "allowed", "sent_with"),
    [(b"bbr", False, {b"cubic", b"reno"}), (b"bbr", True, {b"bbr"}), (b"reno", False, {b"reno"})],
)
def test_blocks_are_sent_with_the_hosts_congestion_control_unless_that_is_bbr(hosts, allowed, sent_with) -> None:
    option = socket.IPPROTO_TCP, socket.TCP_CONGESTION
    with socket.socket() as sock:
        try:
            sock.setsockopt(*option, hosts)
        except OSError:
            pytest.skip(f"this kernel has no {hosts.decode()} for this user")
        server = SimpleNamespace(add=lambda fd, node: os.close(fd) is None)
        TcpTransport(io=None, server=server, open_data=None, allow_bbr=allowed).accept(sock.dup(), 1)
        assert sock.getsockopt(*option, 16).rstrip(b"\0") in sent_with
