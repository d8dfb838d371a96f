"""Tests of joining a cell and of diagnosing join failures, over real loopback sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from p2pkv.gossip import catch_up, driver, joining
from p2pkv.gossip.auth import keyfile
from p2pkv.gossip.auth.keyring import Key, Keyring
from p2pkv.gossip.discovery import dns
from p2pkv.gossip.joining import JoinFailure
from p2pkv.gossip.own_address import own_host
from p2pkv.launch.ports import free_ports
from p2pkv.types import Tier
from p2pkv.wire.peer import LAYOUTS_MAX, OBSERVER, Address
from tests.cluster.agents import until
from tests.unit.gossip.network import Node


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "SLOW_TICK_S", 0.05)
    monkeypatch.setattr(joining, "PROBE_AFTER_S", 0.2)
    monkeypatch.setattr(joining, "PROBE_INTERVAL_S", 0.5)


async def unmet(joiner: Node) -> joining.UnmetSeed:
    await joiner.until(lambda: bool(joiner.net.unmet_seeds()))
    assert joiner.net.peers() == []
    return joiner.net.unmet_seeds()[0]


async def test_seed_that_is_down_is_reported(nodes: Any, caplog: pytest.LogCaptureFixture) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    seed = await unmet(await nodes(1, address))
    assert (seed.address, seed.why) == (address, JoinFailure.REFUSED)
    assert f"cannot join through seed {address}: connection refused" in caplog.text


@pytest.mark.parametrize("joiners", ["none", "another"])
async def test_both_sides_report_key_mismatch(
    nodes: Any, tmp_path: Any, caplog: pytest.LogCaptureFixture, joiners: str
) -> None:
    keyfile.write(tmp_path / "seeds", Keyring([Key(b"1" * 32)]))
    keyfile.write(tmp_path / "another", Keyring([Key(b"2" * 32)]))
    a = await nodes(1, keys=str(tmp_path / "seeds"))
    b = await nodes(2, a, keys=str(tmp_path / "another") if joiners == "another" else "")
    assert (await unmet(b)).why is JoinFailure.KEY
    assert f"cannot join through seed {a.address}: the seed rejected this node's cell key" in caplog.text
    assert "connection from 127.0.0.1: node 0000000000000002 at 127.0.0.1 failed authentication" in caplog.text


async def test_both_sides_report_cell_mismatch(nodes: Any, caplog: pytest.LogCaptureFixture) -> None:
    a = await nodes(1, cell="blue")
    b = await nodes(2, a, cell="green")
    assert (await unmet(b)).why is JoinFailure.CELL
    assert "belongs to cell 'green', but this node belongs to cell 'blue'" in caplog.text
    assert b.net.counters["refused_by_peer_cell"] >= 1


@pytest.mark.parametrize(("node", "epoch"), [(2, 5), (2, 4), (1, 5), (1, 6)])
async def test_both_sides_report_duplicate_identity(
    nodes: Any, caplog: pytest.LogCaptureFixture, node: int, epoch: int
) -> None:
    seed = await nodes(1, epoch=5, silence_ms=30_000)
    await nodes(2, seed, epoch=5, silence_ms=30_000)
    await seed.until(lambda: any(peer.alive for peer in seed.net.peers()))
    twin = await nodes(node, seed, epoch=epoch, silence_ms=30_000)
    await twin.until(lambda: bool(twin.net.unmet_seeds()))
    assert twin.net.unmet_seeds()[0].why is JoinFailure.STALE
    assert f"{node:016x} at 127.0.0.1 uses the same node id as another running agent" in caplog.text


@asynccontextmanager
async def tcp_only(to: Node) -> AsyncIterator[str]:
    """Yield an address that forwards only TCP to a node, like a firewall that blocks UDP."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65_536):
            writer.write(data)
        writer.close()

    async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there_reader, there_writer = await asyncio.open_connection("127.0.0.1", to.net.port)
        await asyncio.gather(pump(reader, there_writer), pump(there_reader, writer), return_exceptions=True)

    server = await asyncio.start_server(pass_on, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()


async def test_both_sides_report_blocked_udp(nodes: Any, caplog: pytest.LogCaptureFixture) -> None:
    a = await nodes(1)
    async with tcp_only(a) as address:
        b = await nodes(2, address)
        assert (await unmet(b)).why is JoinFailure.DATAGRAMS
        assert f"cannot join through seed {address}: the seed responds over TCP, but UDP datagrams" in caplog.text
        assert "0000000000000002 at 127.0.0.1 connects over TCP, but its UDP datagrams are being dropped" in caplog.text


async def test_blocked_tcp_to_member_is_reported(nodes: Any, layout: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The member's metadata is too large for a datagram, so without TCP the member never becomes alive."""
    a = await nodes(1, card_fields={"layouts": [layout(revision=f"{n:040x}") for n in range(40)]})
    a.net._control.accept(False)  # the kernel still completes connections, but the agent does not accept them
    b = await nodes(2, a, handshake_ms=200)
    await b.until(lambda: "over TCP: timed out" in caplog.text)
    assert f"the firewall allows TCP port {a.net.port}" in caplog.text and not b.net.peer(1).alive
    a.net._control.accept(True)
    await b.until(lambda: b.net.peer(1).alive and len(b.net.peer(1).card.layouts) == 40)


async def test_seed_known_at_another_address_is_not_reported(nodes: Any, caplog: pytest.LogCaptureFixture) -> None:
    a = await nodes(1)
    async with tcp_only(a) as address:
        b = await nodes(2, a, address)
        await b.until(lambda: b.net.peer(1) is not None and b.net.peer(1).alive)
        await b.until(lambda: b.net.counters["refused_by_peer_datagrams"] >= 2)
        assert b.net.unmet_seeds() == [] and "cannot join through seed" not in caplog.text
        assert "UDP datagrams are being dropped" not in caplog.text


@pytest.mark.parametrize(
    ("answer", "why"), [(b"", JoinFailure.MUTE), (b"HTTP/1.1 400 Bad Request\r\n\r\n", JoinFailure.STRANGER)]
)
async def test_non_agent_service_is_reported(
    nodes: Any, answer: bytes, why: JoinFailure, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not answer:  # a response must not race this timeout
        monkeypatch.setattr(joining, "PROBE_TIMEOUT_S", 0.3)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(answer)
        await reader.read()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        seed = await unmet(await nodes(1, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        assert seed.why is why
    finally:
        server.close()


async def test_peers_with_maximum_layouts_join_and_update(nodes: Any, layout: Any) -> None:
    many = [
        layout(model="an-organisation/a-model-with-an-ordinary-name", revision=f"{n:040x}") for n in range(LAYOUTS_MAX)
    ]
    a = await nodes(1, card_fields={"layouts": many})
    a.put(range(1_000, 1_300))
    b = await nodes(2, a, card_fields={"layouts": many[:8]})
    seen = []
    b.on_peer_change = lambda view: seen.append((view.alive, len(view.card.layouts)))
    await b.until(lambda: b.keys_of(a) == set(range(1_000, 1_300)))
    await a.until(lambda: a.net.peer(2) is not None and a.net.peer(2).alive)
    assert b.net.peer(1).card.layouts == many and a.net.peer(2).card.layouts == many[:8]
    assert all(layouts == LAYOUTS_MAX for alive, layouts in seen if alive), "never alive without its full metadata"
    b.net.set_card(msgspec.structs.replace(b.net.card, layouts=many[:9]))
    await a.until(lambda: len(a.net.peer(2).card.layouts) == 9)


async def test_wildcard_listener_advertises_reachable_address(nodes: Any) -> None:
    for number, host in enumerate(("0.0.0.0", "::"), 1):
        one = await nodes(number, host=host, insecure=True)
        assert one.net.card.address.host == own_host(host)
        other = await nodes(10 + number, one, host=host, insecure=True)
        assert other.net.card.address.host == "127.0.0.1", "its seed is on this host"
        await one.until(lambda n=10 + number, o=one: o.net.peer(n) is not None and o.net.peer(n).alive)  # type: ignore[misc]
        assert one.net.peer(10 + number).address.host == "127.0.0.1"


async def test_wildcard_listener_learns_a_late_address(nodes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "own_host", lambda *_: "127.0.0.1")
    one = await nodes(1, host="0.0.0.0", insecure=True)
    monkeypatch.setattr(driver, "own_host", lambda *_: "127.0.0.2")
    await nodes(2, one)
    await until(lambda: one.net.card.address.host == "127.0.0.2")


async def test_dual_stack_and_ipv4_nodes_form_one_cell(nodes: Any) -> None:
    both = await nodes(1, host="::", insecure=True)
    four = await nodes(2, both)
    await both.until(lambda: both.net.peer(2) is not None and both.net.peer(2).alive)
    await four.until(lambda: four.net.peer(1) is not None and four.net.peer(1).alive)
    assert four.net.peer(1).address == four.net.peer(1).card.address
    (await both.net.open_data(2, 5.0)).close()
    (await four.net.open_data(1, 5.0)).close()


async def test_node_restarted_at_new_address_is_synced(nodes: Any) -> None:
    """A pod with its state on a volume restarts at a new address, after a crash or a graceful shutdown."""
    a = await nodes(1)
    b = await nodes(2, a)
    for epoch in range(1, 5):
        c = await nodes(3, a, epoch=epoch, host=f"127.0.0.{epoch + 1}")
        keys = range(3_000 + 10 * epoch, 3_010 + 10 * epoch)
        c.log.record(keys, Tier.DRAM, 0.0)
        for reader in (a, b):
            await reader.until(lambda r=reader, o=c, k=keys: r.keys_of(o) == set(k))  # type: ignore[misc]
            assert reader.net.peer(3).address.host == f"127.0.0.{epoch + 1}"
            (await reader.net.open_data(3, 5.0)).close()
        if epoch % 2:
            c.vanish()
        else:
            await c.net.stop(1.0)


@pytest.fixture
def records(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The loopback ports that every DNS name resolves to. At first, that is the port of a deleted pod."""
    ports = list(free_ports(1))

    async def resolve(address: Address) -> list[Address]:
        return [address] if address.host == "127.0.0.1" else [Address("127.0.0.1", port) for port in ports]

    monkeypatch.setattr(dns, "resolve", resolve)
    for name, seconds in {"POLL_INTERVAL_S": 0.01, "RECHECK_S": 0.01, "CACHE_S": 3_600, "ALONE_S": 0.01}.items():
        monkeypatch.setattr(dns, name, seconds)
    monkeypatch.setattr(catch_up, "QUIET_S", 0.01)
    return ports


async def test_agent_with_outdated_dns_is_ready_only_with_a_peer(nodes: Any, records: list[int]) -> None:
    peer, joiner = await nodes(1), await nodes(2, dns="peers.test:1")
    ready = asyncio.create_task(catch_up.wait_for_initial_sync(joiner.net, joiner.settings, timeout_s=0))
    seed = await unmet(joiner)
    assert not ready.done() and "firewall" not in seed._replace(why=JoinFailure.SILENT).hint
    records[:] = [peer.net.port]
    await ready
    assert joiner.net.peer(1)


async def test_only_agent_of_a_cell_is_ready_once_dns_lists_it(nodes: Any, records: list[int]) -> None:
    only = await nodes(1, dns="peers.test:1")
    records[:] = [only.net.port]
    await catch_up.wait_for_initial_sync(only.net, only.settings, timeout_s=3_600)


async def test_agent_rejoins_through_remembered_peers(nodes: Any, records: list[int]) -> None:
    peer, joiner = await nodes(1), await nodes(2, dns="peers.test:1")
    known = [f"127.0.0.1:{free_ports(1)[0]}", peer.address]
    await catch_up.wait_for_initial_sync(joiner.net, joiner.settings, timeout_s=60, had_peers=True, remembered=known)
    assert joiner.net.peer(1).alive
    assert joiner.net._core.unmet(0) == [f"127.0.0.1:{records[0]}"], "remembered addresses are not seeds"


@pytest.mark.parametrize("deleted", [True, False])
async def test_dead_address_is_reported_only_if_dns_keeps_it(
    nodes: Any, records: list[int], monkeypatch: pytest.MonkeyPatch, deleted: bool
) -> None:
    records.append((await nodes(1)).net.port)
    joiner = await nodes(2, dns="peers.test:1")
    await joiner.until(lambda: joiner.net.unmet_seeds() and not joiner.net.is_alone())
    assert joiner.net.join_problems() == []
    if deleted:
        del records[0]
        await joiner.until(lambda: not joiner.net.unmet_seeds())
    else:
        monkeypatch.setattr(dns, "CACHE_S", 0)
        await joiner.until(joiner.net.join_problems)


async def test_routers_that_know_only_each_other_keep_looking_for_agents(nodes: Any, records: list[int]) -> None:
    router = {"card_fields": {"features": [OBSERVER]}}
    records[:] = [(await nodes(1, **router)).net.port]
    second = await nodes(2, dns="peers.test:1", **router)
    await second.until(lambda: second.net.live_with(OBSERVER))
    await second.until(lambda: not second.net.awaits_dns)
    records[:] = [(await nodes(3)).net.port]
    await second.until(lambda: second.net.peer(3))


@pytest.mark.parametrize(("peers", "at_once"), [(1, True), (10**6, False)])
async def test_blocks_from_before_a_restart_arrive_as_a_snapshot_within_the_share(
    nodes: Any, card: Any, peers: int, at_once: bool
) -> None:
    old = await nodes(2, peer := await nodes(1))
    await peer.until(lambda: peer.net.peer(2))
    old.vanish()
    new = Node(card(2, 2, host="", instance=0), seeds=(peer.address,))
    new.put(keys := range(1, 30_000))
    await new.net.start(announce=False)
    try:
        await peer.until(lambda: (view := peer.net.peer(2)) and view.epoch == 2 and view.alive)
        assert not len(new.log)
        await new.net.publish_backlog(peers)
        assert (len(new.log) == len(keys)) == at_once
        await peer.until(lambda: peer.keys_of(new) == set(keys))
    finally:
        await new.net.stop()
