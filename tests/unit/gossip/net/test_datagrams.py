"""Tests of the gossip UDP socket: IPv4 and IPv6, batching, DNS lookups, and logging of rejected frames."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter

import pytest

from p2pkv.errors import ConfigError
from p2pkv.gossip.auth.keyring import Key, Keyring, public
from p2pkv.gossip.auth.sealed import Incarnation, Opener, Sealer
from p2pkv.gossip.net import datagrams, sockets
from p2pkv.gossip.net.datagrams import Datagrams


class Endpoint:
    """One UDP endpoint that records the frames it receives."""

    def __init__(self, host: str, node: int, ring: Keyring | None = None) -> None:
        self.listener, udp = sockets.listen(host, 0)
        self.got: list[tuple[Incarnation, str, bytes]] = []
        self.received = asyncio.Event()
        self.batches = 0
        self.counters: Counter[str] = Counter()
        self.incarnation = Incarnation(node, 1, node)
        ring = ring or public()
        self.datagrams = Datagrams(
            udp, sealer=Sealer(ring, "c", self.incarnation), opener=Opener(ring, "c", 0.0),
            take=lambda *frame: self.got.append(frame), taken=self.taken, counters=self.counters,
        )  # fmt: skip
        port = self.listener.getsockname()[1]
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    async def until(self, count: int) -> None:
        async with asyncio.timeout(30):
            while len(self.got) < count:
                self.received.clear()
                await self.received.wait()

    def taken(self) -> None:
        self.batches += 1
        self.received.set()

    async def close(self) -> None:
        await self.datagrams.stop()
        self.listener.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("others", [1, 10])
async def test_frame_reaches_all_recipients(host: str, others: int) -> None:
    try:
        ends = [Endpoint(host, node + 1) for node in range(others + 1)]
    except ConfigError:
        pytest.skip("NO IPv6 HERE: its addresses are not tested")
    try:
        one, *rest = ends
        addresses = [end.address for end in rest]
        for number in range(3):
            one.datagrams.send([(b"frame %d" % number, addresses)])
        for end in rest:
            await end.until(3)
            assert sorted(end.got) == [(one.incarnation, one.address, b"frame %d" % number) for number in range(3)]
        assert one.counters["frames_sent"] == 3 * others and one.counters["frames_not_sent"] == 0
        rest[0].datagrams.send([(b"back", [one.address])])
        await one.until(1)
        assert one.got == [(rest[0].incarnation, rest[0].address, b"back")]
    finally:
        for end in ends:
            await end.close()


SO_NO_CHECK = 11  # the kernel refuses to segment datagrams without checksums
BURST = [bytes([n]) * size for n, size in enumerate([1_300, *[1_350] * 60, 700, 700, 20])]


@pytest.mark.parametrize("refused", [False, True])
async def test_burst_arrives_as_separate_frames_with_and_without_offload(refused: bool) -> None:
    one, other = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
    one.datagrams._sock.setsockopt(socket.SOL_SOCKET, SO_NO_CHECK, refused)
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as plain:  # as in earlier releases
            plain.bind(("127.0.0.1", 0))
            plain.settimeout(30)
            addresses = [other.address, f"127.0.0.1:{plain.getsockname()[1]}"]
            one.datagrams.send([(payload, addresses) for payload in BURST])
            opener = Opener(public(), "c", 0.0)
            opened = {opener.open(plain.recv(1 << 16), 0.0) for _ in BURST}
        assert opened == {(one.incarnation, payload) for payload in BURST}
        await other.until(len(BURST))
        assert sorted(payload for _, _, payload in other.got) == BURST
        assert one.counters["frames_sent"] == 2 * other.counters["frames_received"] == 2 * len(BURST)
        assert one.counters["frame_bytes_sent"] == 2 * other.counters["frame_bytes_received"]
        assert one.datagrams._hosts[other.address].segments != refused
    finally:
        await one.close()
        await other.close()


async def test_empty_and_oversized_datagrams_are_malformed() -> None:
    one, other = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
    try:
        for size in 0, 60_000:
            one.datagrams._sock.sendto(bytes(size), other.listener.getsockname())
        one.datagrams.send([(b"valid", [other.address])])
        await other.until(1)
        assert other.counters["frames_malformed"] == 2
    finally:
        await one.close()
        await other.close()


async def test_frequent_frames_are_read_in_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    one, other = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
    monkeypatch.setattr(datagrams, "GATHER_S", 0.05)  # so that a busy machine passes too
    try:
        for number in range(300):
            one.datagrams.send([(b"%d" % number, [other.address])])
            for _ in range(10):
                await asyncio.sleep(0)
        await other.until(300)
        assert [payload for _, _, payload in other.got] == [b"%d" % number for number in range(300)]
        assert other.batches < 150
        await asyncio.sleep(0.1)  # idle, so the next frame is read immediately
        batches = other.batches
        one.datagrams.send([(b"late", [other.address])])
        await other.until(301)
        assert other.batches == batches + 1
    finally:
        await one.close()
        await other.close()


async def test_callback_exception_does_not_stop_receiving(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datagrams, "GATHER_S", 0.02)
    one, other = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    failures = 0

    def take(incarnation: Incarnation, source: str, payload: bytes) -> None:
        nonlocal failures
        if payload == b"trouble":
            failures += 1
            other.received.set()
            raise RuntimeError("trouble")
        other.got.append((incarnation, source, payload))

    monkeypatch.setattr(other.datagrams, "_take", take)
    try:
        for round_ in range(1, 6):  # both while batching and while not
            one.datagrams.send([(b"trouble", [other.address])])
            async with asyncio.timeout(30):
                while failures < round_:
                    other.received.clear()
                    await other.received.wait()
        one.datagrams.send([(b"well", [other.address])])
        await other.until(1)
    finally:
        asyncio.get_running_loop().set_exception_handler(None)
        await one.close()
        await other.close()


async def test_hostnames_are_resolved_and_refreshed() -> None:
    one, other = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)
    try:
        named = other.address.replace("127.0.0.1", "localhost")
        addresses = [named, "no such name:1", "127.0.0.1:9", other.address]
        async with asyncio.timeout(10.0):
            while len(other.got) < 4:
                one.datagrams.send([(b"x", addresses)])
                await asyncio.sleep(0.02)
        # After a node moves, its cached address is used until the name has been resolved again.
        one.datagrams._hosts[named].to = ("127.0.0.1", 9)
        one.datagrams.refresh()
        assert one.datagrams._hosts[named].to == ("127.0.0.1", 9), "the next lookup is not due yet"
        one.datagrams.moved(named)
        one.datagrams.refresh()
        count = len(other.got)
        async with asyncio.timeout(10.0):
            while len(other.got) == count:
                one.datagrams.send([(b"x", [named])])
                await asyncio.sleep(0.02)
    finally:
        await one.close()
        await other.close()


async def test_unknown_key_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    one, other = Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2, Keyring([Key(b"9" * 32)]))
    try:
        with caplog.at_level(logging.WARNING):
            async with asyncio.timeout(30):
                while one.counters["frames_unknown_key"] < 5:
                    other.datagrams.send([(b"x", [one.address])])
                    await asyncio.sleep(0.005)
        assert not one.got and caplog.text.count(f"{other.address}: it is encrypted with an unknown cell key") == 1
    finally:
        await one.close()
        await other.close()
