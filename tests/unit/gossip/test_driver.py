"""Tests of PeerNetwork with several nodes in one process, over real loopback sockets."""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import time
from typing import Any

import msgspec
import pytest

from p2pkv.errors import Busy, ConfigError, DeadlineExceeded, LayoutMismatch, PeerUnavailable, RemoteProtocolError
from p2pkv.gossip.addresses import incarnation_of
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import Key, Keyring, public
from p2pkv.gossip.auth.sealed import Sealer
from p2pkv.gossip.auth.tickets import hello_ticket
from p2pkv.gossip.net.requests import REQUESTS_MAX
from p2pkv.gossip.views import PeerState
from p2pkv.index.hashing import pack_keys
from p2pkv.types import Tier
from p2pkv.wire.peer import CODEC, Address, Hello, Pin, Pinned, Release, Released
from tests.unit.gossip.certificates import Authority
from tests.unit.gossip.network import Node


async def three_nodes(nodes: Any) -> tuple[Node, Node, Node]:
    a = await nodes(1)
    b = await nodes(2, a)
    c = await nodes(3, a)
    for one in (a, b, c):
        one.put(range(one.node * 1_000, one.node * 1_000 + 300))
    await converged(a, b, c)
    return a, b, c


async def converged(*all_nodes: Node) -> None:
    for reader in all_nodes:
        for owner in all_nodes:
            if reader is not owner:
                expected = set(range(owner.node * 1_000, owner.node * 1_000 + 300))
                await reader.until(lambda r=reader, o=owner, e=expected: r.keys_of(o) == e)  # type: ignore[misc]


async def test_three_nodes_with_one_seed_converge(nodes: Any) -> None:
    a, b, c = await three_nodes(nodes)
    assert {v.node for v in b.net.peers()} == {1, 3} and all(v.alive for v in b.net.peers())
    view = b.net.peer(3)
    assert view is not None and view.rtt_ms is not None and view.rtt_ms < 1_000 and view.entries == 300
    assert b.net.slot_node(view.slot) == 3 and b.net.slot_node(0) == 2
    a.log.record([1_000], Tier.GONE, time.monotonic())
    await c.until(lambda: 1_000 not in c.keys_of(a))


async def test_killed_node_is_unreachable_until_it_restarts(nodes: Any, card: Any) -> None:
    a, b, c = await three_nodes(nodes)
    keys = pack_keys([3_000])
    assert b.index.contains_any(keys) == b"\1"
    port = c.net.port
    c.vanish()
    await b.until(lambda: not b.net.peer(3).alive)
    assert b.index.contains_any(keys) == b"\0" and b.net.link(3) is None
    with pytest.raises(PeerUnavailable):
        await b.net.open_data(3, 1.0)
    again = await nodes(3, epoch=2, port=port)
    again.put(range(3_000, 3_300))
    await converged(a, b, again)
    assert b.net.peer(3).epoch == 2 and b.index.contains_any(keys) == b"\1"


async def test_broken_connection_marks_peer_unreachable_until_next_heartbeat(nodes: Any) -> None:
    a = await nodes(1)
    b = await nodes(2, a)
    a.put(range(1_000, 1_300))
    await b.until(lambda: len(b.keys_of(a)) == 300)
    states = []
    b.on_peer_change = lambda view: states.append((view.node, view.state))
    await b.net.reach(1, 5.0)
    next(iter(a.net._control.links)).abort()
    await b.until(lambda: (1, PeerState.ALIVE) in states)
    assert states[0] == (1, PeerState.UNREACHABLE)
    assert b.keys_of(a) == set(range(1_000, 1_300))


async def test_refused_connection_marks_peer_unreachable(nodes: Any) -> None:
    _, b, c = await three_nodes(nodes)
    slot = b.net.peer(3).slot
    c.vanish()
    with pytest.raises(PeerUnavailable, match="data connection"):
        await b.net.open_data(3, 1.0)
    assert b.net.peer(3).state is PeerState.UNREACHABLE and b.net.slot_node(slot) == 3


async def test_peer_without_heartbeats_is_unreachable_until_they_resume(nodes: Any) -> None:
    _, b, c = await three_nodes(nodes)
    c.net._timer.cancel()  # it still receives, but sends no heartbeats
    await b.until(lambda: not b.net.peer(3).alive)
    c.net._on_timer()
    await b.until(lambda: b.net.peer(3).alive)


async def test_leave_drops_entries_immediately(nodes: Any) -> None:
    _, b, c = await three_nodes(nodes)
    slot = b.net.peer(3).slot
    await c.net.stop(600.0)  # returns as soon as the connections have closed
    await b.until(lambda: b.net.peer(3).state is PeerState.LEFT)
    assert b.index.count(slot) == 0


async def test_newer_epoch_replaces_live_incarnation(nodes: Any, caplog: pytest.LogCaptureFixture) -> None:
    a, b, c = await three_nodes(nodes)
    link = await b.net.reach(3, 5.0)
    newer = await nodes(3, a, epoch=2)
    await b.until(lambda: b.net.peer(3).epoch == 2 and b.net.peer(3).alive)
    assert b.keys_of(newer) == set()
    assert link.closed and (await b.net.reach(3, 5.0)).incarnation.epoch == 2
    assert "two agents share one identity" in caplog.text
    await c.until(lambda: "is in use by another live process" in caplog.text)
    assert c.net.card.epoch == 1, "the later one is alive"


async def test_recent_dial_failure_does_not_block_new_incarnation(nodes: Any) -> None:
    a, b, c = await three_nodes(nodes)
    port = c.net.port
    c.vanish()
    with pytest.raises(PeerUnavailable):
        await b.net.reach(3, 5.0)
    await nodes(3, a, epoch=2, port=port)
    await b.until(lambda: b.net.peer(3).epoch == 2 and b.net.peer(3).alive)
    assert (await b.net.reach(3, 5.0)).incarnation.epoch == 2


async def test_node_stops_probing_its_own_address(nodes: Any) -> None:
    one = await nodes(1)
    one.net._on_seeds(0, [one.net.card.address])
    await one.until(lambda: one.net.stats().get("frames_received", 0) >= 1)
    hellos = one.net.stats()["hellos_out"]
    beats = one.net._core.counts["heartbeats_out"]
    await one.until(lambda: one.net._core.counts["heartbeats_out"] > beats + 10)
    assert one.net.peers() == [] and one.net.stats()["hellos_out"] == hellos


async def test_restored_node_takes_higher_epoch(nodes: Any) -> None:
    """This happens when a state directory is restored from a copy."""
    a, _, c = await three_nodes(nodes)
    port, epochs = c.net.port, []
    newer = await nodes(4, a, epoch=7)
    newer.put(range(4_000, 4_300))
    await a.until(lambda: len(a.keys_of(newer)) == 300)
    newer.vanish()
    restored = await nodes(4, a, epoch=3)
    restored.net._renew = lambda beyond: epochs.append(beyond) or beyond + 1
    restored.put(range(4_100, 4_150))
    await a.until(lambda: a.keys_of(restored) == set(range(4_100, 4_150)))
    assert epochs == [7] and restored.net.card.epoch == 8 == restored.log.epoch and port


async def test_a_port_in_use_is_a_config_error_with_a_hint(nodes: Any, card: Any) -> None:
    one = await nodes(1)
    other = Node(card(2), port=one.net.port)
    with pytest.raises(ConfigError, match="port in use") as error:
        await other.net.start()
    assert error.value.hint


async def test_requests_are_answered_rejected_or_timed_out(nodes: Any) -> None:
    a = await nodes(1)
    b = await nodes(2, a)
    await b.until(lambda: b.net.peer(1) is not None and a.net.peer(2) is not None)
    link = await b.net.reach(1, 5.0)
    assert b.net.link(1) is link is await b.net.reach(1, 5.0)
    seen = []

    def pinned(lease: int) -> Pinned:
        return Pinned(lease, 1_000, b"", [], [], b"", "")

    async def on_pin(reader: Any, pin: Pin) -> Pinned:
        seen.append(reader.node_id)
        if pin.ttl_ms == 1:
            raise LayoutMismatch("layouts differ", fields=("order",))
        if pin.ttl_ms == 2:
            raise ZeroDivisionError
        if pin.ttl_ms == 3:
            await asyncio.Event().wait()
        return pinned(pin.ttl_ms)

    with pytest.raises(RemoteProtocolError, match="no handler"):
        await link.request(Pin(1, [], 9), 5.0)
    a.net.on(Pin, on_pin)
    a.net.on(Release, lambda _reader, release: Released(held=release.lease == 7))
    assert (await link.request(Pin(1, [], 77), 5.0)).lease == 77
    assert (await link.request(Release(7), 5.0)).held and not (await link.request(Release(8), 5.0)).held
    assert seen == [2]
    with pytest.raises(LayoutMismatch) as mismatch:
        await link.request(Pin(1, [], 1), 5.0)
    assert mismatch.value.fields == ("order",)
    with pytest.raises(RemoteProtocolError, match="internal error while handling"):
        await link.request(Pin(1, [], 2), 5.0)
    with pytest.raises(DeadlineExceeded):
        await link.request(Pin(1, [], 3), 0.05)
    stuck = [asyncio.ensure_future(link.request(Pin(1, [], 3), 30.0)) for _ in range(REQUESTS_MAX + 4)]
    await asyncio.wait(stuck, return_when=asyncio.FIRST_COMPLETED)
    await b.until(lambda: sum(f.done() for f in stuck) == 5)
    assert all(isinstance(f.exception(), Busy) for f in stuck if f.done())
    a.vanish()
    done = await asyncio.gather(*stuck, return_exceptions=True)
    assert sum(isinstance(e, PeerUnavailable) for e in done) == len(stuck) - 5
    assert link.closed
    with pytest.raises(PeerUnavailable):
        await link.request(Pin(1, [], 9), 5.0)


async def test_data_connections_are_handed_over_as_bare_sockets(nodes: Any) -> None:
    a = await nodes(1)
    b = await nodes(2, a)
    await b.until(lambda: b.net.peer(1) is not None)
    got: asyncio.Queue[tuple[socket.socket, Hello]] = asyncio.Queue()
    a.on_data_connection = lambda *args: got.put_nowait(args)
    mine = await b.net.open_data(1, 5.0)
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(mine, b"after hello")
    theirs, hello = await asyncio.wait_for(got.get(), 30)
    assert hello.role == "data" and hello.card.node == 2 and not theirs.getblocking() and not mine.getblocking()
    assert mine.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert await loop.sock_recv(theirs, 64) == b"after hello"
    await loop.sock_sendall(theirs, b"and back")
    assert await loop.sock_recv(mine, 64) == b"and back"
    theirs.close()
    mine.close()
    with pytest.raises(PeerUnavailable):
        await b.net.open_data(99, 1.0)


async def test_metadata_change_propagates(nodes: Any, layout: Any) -> None:
    a = await nodes(1, card_fields={"layouts": [layout()]})
    b = await nodes(2, a)
    await a.until(lambda: a.net.peer(2) is not None and a.net.peer(2).alive)
    b.net.set_card(msgspec.structs.replace(b.net.card, layouts=[layout(order="HND")]))
    await a.until(lambda: a.net.peer(2).card.layouts == [layout(order="HND")])


async def test_only_the_slow_reader_is_disconnected(nodes: Any) -> None:
    a = await nodes(1, send_queue="256KiB")
    b = await nodes(2, a)
    await b.until(lambda: b.net.peer(1) is not None and a.net.peer(2) is not None)
    await b.net.reach(1, 5.0)
    loop = asyncio.get_running_loop()
    slow_reader = socket.socket()
    slow_reader.setblocking(False)
    slow_reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    try:
        await loop.sock_connect(slow_reader, ("127.0.0.1", a.net.port))
        card = msgspec.structs.replace(b.net.card, node=9, address=Address("127.0.0.1", 9))
        sealer = Sealer(public(), "test", incarnation_of(card))
        ticket = hello_ticket(sealer, a.net.cell.incarnation)
        await loop.sock_sendall(slow_reader, CODEC.encode(Hello(1, 1, "test", "control", card, ticket)))
        assert await loop.sock_recv(slow_reader, 1)  # WELCOME: the handshake is complete
        await a.until(lambda: a.net.stats()["connections"] == 2)
        for _ in range(200):
            a.net._control.send("127.0.0.1:9", bytes(100_000))
            assert a.net.stats()["queued_bytes"] < (1 << 20)
            await asyncio.sleep(0)
            if a.net.stats().get("slow_readers"):
                break
        await a.until(lambda: a.net.stats()["connections"] == 1)
        assert a.net.stats()["slow_readers"] == 1
        assert not (await b.net.reach(1, 5.0)).closed
    finally:
        slow_reader.close()


async def test_closing_idle_connections_keeps_peers_alive(nodes: Any) -> None:
    a = await nodes(1)
    b = await nodes(2, a)
    await b.until(lambda: b.net.peer(1) is not None and a.net.peer(2) is not None and a.net.peer(2).alive)
    link = await b.net.reach(1, 5.0)
    for used in b.net._control.links:
        used.used_at = float("-inf")
    hidden = a.net._core.counts["hidden"]
    b.net._control.tick()
    await a.until(lambda: a.net._control.link(2) is None and link.closed)
    assert a.net._core.counts["hidden"] == hidden and b.net._core.counts["hidden"] == 0
    assert not (await b.net.reach(1, 5.0)).closed


async def test_cancelled_handshake_closes_its_socket(nodes: Any) -> None:
    """The handshake task may be cancelled before its first step, in which case its own cleanup never runs."""
    a = await nodes(1)
    control = a.net._control
    with socket.create_connection(("127.0.0.1", a.net.port)):
        control._accept(control._listener)
        (task,) = control._handshakes._running
        accepted = task.get_coro().cr_frame.f_locals["sock"]
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    await a.until(lambda: not control._handshakes)
    assert accepted.fileno() == -1


async def test_load_is_gossiped_to_peers(nodes: Any) -> None:
    a = await nodes(1)
    b, c = await nodes(2, a), await nodes(3, a)
    b.load_bytes = 5 << 20
    await c.until(lambda: c.net.load_of(2) == 5 << 20)
    b.load_bytes = 1 << 60
    await c.until(lambda: c.net.load_of(2) == 0xFFFF << 20)
    b.load_bytes = 0
    await c.until(lambda: c.net.load_of(2) == 0)
    assert a.net.load_of(2) == c.net.load_of(1) == c.net.load_of(99) == 0


async def test_reported_load_expires(nodes: Any) -> None:
    a = await nodes(1)
    b = await nodes(2, a)
    b.load_bytes = 5 << 20
    await a.until(lambda: a.net.load_of(2) == 5 << 20)
    await b.net.stop()
    await a.until(lambda: a.net.load_of(2) == 0)


async def test_key_rotation_under_load_loses_no_frames(nodes: Any, tmp_path: Any) -> None:
    files = [tmp_path / f"keys-{n}" for n in range(3)]
    first, second = Key(b"1" * 32), Key(b"2" * 32)
    for path in files:
        keyfile.write(path, Keyring([first]))
    a = await nodes(1, keys=str(files[0]))
    b, c = await nodes(2, a, keys=str(files[1])), await nodes(3, a, keys=str(files[2]))
    all_nodes = (a, b, c)
    for one in all_nodes:
        one.put(range(one.node * 1_000, one.node * 1_000 + 300))
    await converged(*all_nodes)
    for step in ([first, second], [second, first], [second]):
        for path, one in zip(files, all_nodes, strict=True):
            keyfile.write(path, Keyring(step))
            one.put(range(one.node * 1_000, one.node * 1_000 + 300))
            one.log.record([one.node * 1_000 + len(step)], Tier.SSD, time.monotonic())
            one.net._slow_at = 0.0  # reload the key file at the next timer
            await one.until(lambda o=one, s=step: list(o.net._opener.keyring) == s)  # type: ignore[misc]
    await converged(*all_nodes)
    for one in all_nodes:
        stats = one.net.stats()
        assert not {name for name in stats if name.startswith("frames_") and name not in FRAME_COUNTS}, stats
        assert one.net._core.counts["hidden"] == 0
    assert {one.net._sealer.keyring.in_use for one in all_nodes} == {second}


FRAME_COUNTS = {"frames_in", "frames_received", "frames_sent"}


async def test_node_with_wrong_key_is_rejected_and_logged(
    nodes: Any, tmp_path: Any, caplog: pytest.LogCaptureFixture
) -> None:
    good, bad = tmp_path / "good", tmp_path / "bad"
    keyfile.write(good, Keyring([Key(b"1" * 32)]))
    keyfile.write(bad, Keyring([Key(b"3" * 32)]))
    a = await nodes(1, keys=str(good))
    with caplog.at_level(logging.WARNING):
        stranger = await nodes(2, a, keys=str(bad))
        plain = await nodes(3, a)  # with no key at all
        await a.until(lambda: a.net.counters["frames_unknown_key"] >= 2)
    assert not a.net.peers() and not stranger.net.peers() and not plain.net.peers()
    assert f"from 127.0.0.1:{stranger.net.port}: it is encrypted with an unknown cell key" in caplog.text
    for other in (stranger, plain):  # connect directly, since gossip would never try
        with pytest.raises(PeerUnavailable, match="rejected the connection"):
            await other.net._control.handshake.make(a.net.card.address, a.net.cell.incarnation, "data")


def tls(authority: Authority, name: str) -> dict[str, str]:
    certificate, key = authority.issue(name)
    return {"tls_certificate": certificate, "tls_key": key, "tls_authority": str(authority.path)}


async def test_all_tcp_connections_use_mutual_tls(nodes: Any, tmp_path: Any) -> None:
    good = Authority(tmp_path, "good")
    a = await nodes(1, **tls(good, "a"))
    b = await nodes(2, a, **tls(good, "b"))
    a.put(range(1_000, 1_300))
    await b.until(lambda: b.keys_of(a) == set(range(1_000, 1_300)))
    await a.until(lambda: a.net.peer(2) is not None)
    a.net.on(Pin, lambda _reader, pin: Pinned(pin.ttl_ms, 1_000, b"", [], [], b"", ""))
    link = await b.net.reach(1, 5.0)
    assert (await link.request(Pin(1, [], 77), 5.0)).lease == 77
    got: asyncio.Queue[socket.socket] = asyncio.Queue()
    a.on_data_connection = lambda sock, *_: got.put_nowait(sock)
    mine = await b.net.open_data(1, 5.0)
    theirs = await asyncio.wait_for(got.get(), 30)
    loop, data = asyncio.get_running_loop(), random.Random(1).randbytes(3 << 20)
    sending = asyncio.ensure_future(loop.sock_sendall(theirs, data))
    received = bytearray()
    while len(received) < len(data):
        received += await loop.sock_recv(mine, 1 << 20)
    await sending
    assert bytes(received) == data
    theirs.close()
    assert await asyncio.wait_for(loop.sock_recv(mine, 1), 30) == b"", "EOF passes through the TLS relay"
    mine.close()


async def test_invalid_or_missing_certificate_is_rejected(
    nodes: Any, tmp_path: Any, caplog: pytest.LogCaptureFixture
) -> None:
    good, other = Authority(tmp_path, "good"), Authority(tmp_path, "other")
    a = await nodes(1, **tls(good, "a"))
    b, c = await nodes(2, a, **tls(other, "b")), await nodes(3, a)
    for one in (b, c):
        await one.until(lambda o=one: o.net.peer(1) is not None)  # type: ignore[misc]
        with pytest.raises(PeerUnavailable):
            await one.net.open_data(1, 3.0)
        with pytest.raises(PeerUnavailable):
            await one.net.reach(1, 3.0)
    assert a.net.stats()["tls_failures"] >= 1 and a.net.stats()["connections"] == 0
    assert "TLS handshake with 127.0.0.1 failed" in caplog.text


async def test_unusable_certificates_fail_at_startup(card: Any, tmp_path: Any) -> None:
    for path in (tmp_path / "none", tmp_path / "no certificate"):
        if "certificate" in path.name:
            path.write_text("hello")
        fields = {name: str(path) for name in ("tls_certificate", "tls_key", "tls_authority")}
        with pytest.raises(ConfigError, match="certificates"):
            await Node(card(1), **fields).net.start()


async def test_port_zero_and_advertise_setting(nodes: Any) -> None:
    plain = await nodes(1)
    assert plain.net.card.address.port == plain.net.port > 0
    named = await nodes(2, advertise="node-2.example:9")
    assert (named.net.card.address.host, named.net.card.address.port) == ("node-2.example", 9)
    host_only = await nodes(3, advertise="node-3.example")
    assert host_only.net.card.address.host == "node-3.example"
    assert host_only.net.card.address.port == host_only.net.port
    assert plain.net.card.instance != named.net.card.instance
