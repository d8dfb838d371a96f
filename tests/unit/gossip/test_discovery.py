"""Tests of seed discovery through static addresses, DNS and zeroconf, mostly with fake resolvers."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import dns.asyncresolver
import dns.message
import dns.name
import dns.rcode
import dns.rrset
import pytest

from p2pkv.config import Peer
from p2pkv.errors import ConfigError
from p2pkv.gossip.discovery import NamedSeeds, ZeroconfSeeds, from_settings
from p2pkv.gossip.discovery import dns as dns_seeds
from p2pkv.gossip.discovery.dns import resolve_services
from p2pkv.types import NodeId
from p2pkv.wire.peer import Address


class SeedCollector:
    """Collects the seed lists that a discovery source reports, and lets a test wait for the next one."""

    def __init__(self) -> None:
        self.queue: asyncio.Queue[list[Address]] = asyncio.Queue()

    def __call__(self, addresses: list[Address]) -> None:
        self.queue.put_nowait(addresses)

    async def next(self, deadline_s: float = 10.0) -> list[Address]:
        return await asyncio.wait_for(self.queue.get(), deadline_s)


@pytest.fixture(autouse=True)
def short_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_seeds, "ALONE_S", 0.01)
    monkeypatch.setattr(dns_seeds, "POLL_INTERVAL_S", 0.01)


def named(*names: str, alone: Callable[[], bool] = lambda: True) -> NamedSeeds:
    return NamedSeeds(names, key="peer.dns", alone=alone)


async def test_ip_seeds_are_reported_immediately_and_names_once_resolved(monkeypatch: pytest.MonkeyPatch) -> None:
    finds, found = SeedCollector(), asyncio.Event()
    resolve = dns_seeds.resolve

    async def slowly(address: Address) -> list[Address]:
        if address.host == "one":
            await found.wait()
            return [Address("10.0.0.3", address.port)]
        return await resolve(address)

    monkeypatch.setattr(dns_seeds, "resolve", slowly)
    source = named("10.0.0.1:7", "one:9", "[::1]:8")
    await source.start(finds)
    assert await finds.next() == [Address("10.0.0.1", 7), Address("::1", 8)]
    found.set()
    assert set(await finds.next()) == {Address("10.0.0.1", 7), Address("::1", 8), Address("10.0.0.3", 9)}
    await source.stop()


def test_a_malformed_seed_is_a_config_error() -> None:
    with pytest.raises(ConfigError):
        named("no-port")


async def test_dns_follows_the_records_and_keeps_them_while_the_resolver_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answers: list[Any] = [OSError("no such name"), ["10.0.0.1"], ["10.0.0.1"], OSError("down"), ["10.0.0.2", "::2"]]
    finds = SeedCollector()

    async def resolve(address: Address) -> list[Address]:
        assert address == Address("peers.svc", 7841)
        answer = answers.pop(0) if answers else ["10.0.0.2", "::2"]
        if isinstance(answer, Exception):
            raise answer
        return [Address(found, address.port) for found in answer]

    monkeypatch.setattr(dns_seeds, "resolve", resolve)
    source = named("peers.svc:7841")
    await source.start(finds)
    assert await finds.next() == [Address("10.0.0.1", 7841)]
    assert await finds.next() == [Address("10.0.0.2", 7841), Address("::2", 7841)]
    await source.stop()
    assert finds.queue.empty()


async def test_dns_resolves_a_real_name() -> None:
    finds = SeedCollector()
    source = named("localhost:7841")
    await source.start(finds)
    addresses = await finds.next()
    assert all(a.host in ("127.0.0.1", "::1") for a in addresses) and addresses
    await source.stop()


async def test_lookups_are_frequent_only_without_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    looked_up, alone = asyncio.Queue[str](), True

    async def resolve(address: Address) -> list[Address]:
        looked_up.put_nowait(address.host)
        return [Address("10.0.0.1", address.port)]

    monkeypatch.setattr(dns_seeds, "resolve", resolve)
    source = named("peers.svc:7841", alone=lambda: alone)
    await source.start(SeedCollector())
    for _ in range(3):
        await asyncio.wait_for(looked_up.get(), 10.0)
    alone = False
    with pytest.raises(TimeoutError):
        for _ in range(3):  # one lookup may already be in flight
            await asyncio.wait_for(looked_up.get(), 0.5)
    alone = True
    await asyncio.wait_for(looked_up.get(), 10.0)
    await source.stop()


async def test_unresolvable_seed_name_warns_without_peers(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def resolve(address: Address) -> list[Address]:
        raise OSError("Name or service not known")

    monkeypatch.setattr(dns_seeds, "resolve", resolve)
    source = named("pers.svc:7841")
    with caplog.at_level(logging.WARNING):
        await source.start(SeedCollector())
        async with asyncio.timeout(10.0):
            while "pers.svc" not in caplog.text:
                await asyncio.sleep(0.01)
        await source.stop()


class NameServer(asyncio.DatagramProtocol):
    """A fake DNS server that answers SRV queries for one name, and NXDOMAIN for all others."""

    name = dns.name.from_text("_peers._udp.p2pkv.svc.")

    def __init__(self) -> None:
        self.records = ["10 50 7842 b.p2pkv.svc.", "0 0 7841 a.p2pkv.svc."]
        self.transport: Any = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = dns.message.from_wire(data)
        answer = dns.message.make_response(query)
        if query.question[0].name == self.name:
            answer.answer.append(dns.rrset.from_text(self.name, 1, "IN", "SRV", *self.records))
            for name, address in (("a", "10.0.0.1"), ("b", "10.0.0.2")):
                answer.additional.append(dns.rrset.from_text(f"{name}.p2pkv.svc.", 1, "IN", "A", address))
        else:
            answer.set_rcode(dns.rcode.NXDOMAIN)
        self.transport.sendto(answer.to_wire(), addr)


async def test_srv_records_give_hosts_and_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(NameServer, local_addr=("127.0.0.1", 0))
    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.nameservers, resolver.port = ["127.0.0.1"], transport.get_extra_info("sockname")[1]
    monkeypatch.setattr(dns.asyncresolver, "Resolver", lambda: resolver)
    finds = SeedCollector()
    source = named("_peers._udp.p2pkv.svc")
    try:
        await source.start(finds)
        assert await finds.next() == [Address("10.0.0.1", 7841), Address("10.0.0.2", 7842)]
        server.records.pop()
        assert await finds.next() == [Address("10.0.0.2", 7842)]
        with pytest.raises(OSError, match="does not exist"):
            await resolve_services("_other._udp.p2pkv.svc")
    finally:
        await source.stop()
        transport.close()


def test_announcements_of_other_cells_and_our_own_are_not_seeds() -> None:
    source = ZeroconfSeeds(cell="c", node=NodeId(1), address=Address("127.0.0.1", 1))
    good: dict[bytes, bytes | None] = {b"cell": b"c", b"node": str(NodeId(2)).encode()}
    assert source.accept(good, ["10.0.0.2"], 7841) == (Address("10.0.0.2", 7841),)
    assert source.accept({**good, b"cell": b"other"}, ["10.0.0.2"], 7841) == ()
    assert source.accept({**good, b"node": str(NodeId(1)).encode()}, ["10.0.0.2"], 7841) == ()
    assert source.accept({}, ["10.0.0.2"], 7841) == ()
    assert source.accept(good, ["10.0.0.2"], None) == () and source.accept(good, [], 7841) == ()
    assert len(source.accept(good, [f"10.0.0.{i}" for i in range(99)], 7841)) == 4


async def test_two_agents_find_each_other_by_zeroconf_on_loopback() -> None:
    finds = [SeedCollector(), SeedCollector()]
    sources = [ZeroconfSeeds(cell="c", node=NodeId(i + 1), address=Address("127.0.0.1", 7_000 + i)) for i in range(2)]
    try:
        for source, find in zip(sources, finds, strict=True):
            try:
                await source.start(find)
            except ConfigError as error:
                pytest.skip(f"no multicast here: {error}")
        try:
            assert await finds[0].next(15.0) == [Address("127.0.0.1", 7_001)]
            assert await finds[1].next(15.0) == [Address("127.0.0.1", 7_000)]
        except TimeoutError:
            pytest.skip("multicast on loopback does not come through here")
        await sources[1].stop()
        assert await finds[0].next(15.0) == []
    finally:
        for source in sources:
            await source.stop()


async def test_zeroconf_announces_a_late_address(monkeypatch: pytest.MonkeyPatch) -> None:
    source = ZeroconfSeeds(cell="c", node=NodeId(1), address=Address("0.0.0.0", 1))
    hosts, opened = asyncio.Queue[list[str]](), asyncio.Queue[list[str]]()
    monkeypatch.setattr("p2pkv.gossip.discovery.zeroconf.ADDRESSES_S", 0)
    monkeypatch.setattr(source, "_hosts", hosts.get)
    monkeypatch.setattr(source, "_open", opened.put)
    hosts.put_nowait(["127.0.0.1"])
    await source.start(SeedCollector())
    hosts.put_nowait(["10.0.0.5"])
    assert [await opened.get(), await opened.get()] == [["127.0.0.1"], ["10.0.0.5"]]
    await source.stop()


def test_settings_choose_the_sources() -> None:
    def chosen(settings: Peer) -> list[str]:
        sources = from_settings(settings, cell="c", node=1, address=Address("10.0.0.1", 1), alone=lambda: True)
        return [type(source).__name__ for source in sources]

    assert chosen(Peer(seeds=("a:1",), dns="b:2", zeroconf=True)) == ["NamedSeeds", "NamedSeeds", "ZeroconfSeeds"]
    assert chosen(Peer()) == []


def test_importing_the_driver_does_not_import_zeroconf() -> None:
    code = "import sys, p2pkv.gossip.driver; assert 'zeroconf' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
