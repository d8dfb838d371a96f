"""Emulates all gossip peers of the measured agent in one process, using real sockets, encrypted frames and the
production gossip implementation.
"""

from __future__ import annotations

import random
import resource
import selectors
import socket
import time
from array import array
from collections.abc import Callable
from typing import Final

from p2pkv.gossip._gossip import Gossip
from p2pkv.gossip.auth.keyring import Keyring
from p2pkv.gossip.auth.sealed import FRAME_BYTES_MAX, Incarnation, OpenedFrame, Opener, Sealer
from p2pkv.gossip.net import sockets
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv.wire.codec import pack
from p2pkv.wire.peer import Address, NodeMetadata

BUFFER_BYTES: Final = 64 << 10
READS_MAX: Final = 64
DESCRIPTORS: Final = 128
"""File descriptors reserved for uses other than the emulated peers' sockets."""


class EmulatedPeer:
    """An emulated gossip peer that communicates only with the agent being measured."""

    def __init__(self, ring: Keyring, rng: random.Random, agent: tuple[str, int]) -> None:
        # The listener never answers. It exists because a refused connection would mark this node as down.
        self.listener, self.sock = sockets.listen("127.0.0.1", 0)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        self.agent = agent
        self.incarnation = Incarnation(rng.getrandbits(63) | 1, 1, rng.getrandbits(63) | 1)
        self.log = OwnershipLog(1, hold_ms=0)
        self.kept: list[int] = []
        self.evicted = 0
        self._rng = rng
        self._index = PrefixIndex(max_nodes=5)
        self._sealer = Sealer(ring, "bench", self.incarnation)
        self._opener = Opener(ring, "bench", 0.0)
        now = time.monotonic()
        address = f"127.0.0.1:{self.sock.getsockname()[1]}"
        settings = {"members_max": 4, "flush_s": 0.001, "heartbeat_s": 0.05, "silence_s": 1e6, "digest_s": 1e6}
        self.core = Gossip(settings, self.incarnation, self._index.entries, self.log.entries, rng.getrandbits(64))
        self.core.start(now, address)
        card = NodeMetadata(
            self.incarnation.node, 1, Address("127.0.0.1", 1), "", "", [], ["tcp"], self.incarnation.instance
        )
        self.core.set_card(now, 1, pack(card))
        self.core.on_seeds(now, 0, [f"{agent[0]}:{agent[1]}"])
        self.send_pending()

    def send_pending(self) -> int:
        """Send the gossip protocol's pending datagrams to the agent under test, and return the number sent. Pending TCP
        messages are discarded.
        """
        frames, _, _ = self.core.take()
        for payload, _ in frames:
            self.sock.sendto(self._sealer.seal(payload), self.agent)
        return len(frames)

    def read(self) -> None:
        """Pass the datagrams waiting on the socket to the gossip protocol, and send the protocol's replies."""
        now = time.monotonic()
        for _ in range(READS_MAX):
            try:
                data = self.sock.recv(FRAME_BYTES_MAX + 1)
            except BlockingIOError:
                break
            opened = self._opener.open(data, now)
            if isinstance(opened, OpenedFrame):
                self.core.on_frame(now, opened.incarnation, f"{self.agent[0]}:{self.agent[1]}", opened.payload)
        self.send_pending()

    def store(self, keys: int) -> None:
        """Simulate storing ``keys`` random KV blocks on the emulated peer. The new blocks are gossiped at the next
        flush.
        """
        added = array("Q", self._rng.randbytes(8 * keys)).tolist()
        self.kept += added
        self.log.record(added, Tier.DRAM, 0.0)

    def change(self, keys: int) -> None:
        """Simulate ``keys`` changes to the set of KV blocks that the emulated peer holds. Half of the changes are
        evictions, and half are insertions.
        """
        half = keys // 2
        dropped = self.kept[self.evicted : self.evicted + half]
        self.evicted += half
        self.log.record(dropped, Tier.GONE, 0.0)
        self.store(half)

    def flush(self, deltas_max: int = 1) -> int:
        """Gossip up to ``deltas_max`` pending batches of KV block insertions and evictions. If no batch is pending,
        send a heartbeat instead. Return the number of datagrams sent.
        """
        deltas = self.log.poll(0.0, deltas_max=deltas_max)
        for delta in deltas:
            self.core.publish(delta.seq, delta.checksum, delta.keys_by_tier)
        self.core.on_timer(time.monotonic())
        return self.send_pending()


class EmulatedPeers:
    """A context manager that owns the emulated peers. Each peer uses two file descriptors."""

    def __init__(self, count: int, ring: Keyring, agent: tuple[str, int]) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft < (wanted := min(hard, 2 * count + DESCRIPTORS)):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        rng = random.Random(7)
        self._selector = selectors.DefaultSelector()
        self.nodes = [EmulatedPeer(ring, rng, agent) for _ in range(count)]
        for node in self.nodes:
            self._selector.register(node.sock, selectors.EVENT_READ, node)

    def __enter__(self) -> EmulatedPeers:
        return self

    def __exit__(self, *_: object) -> None:
        for node in self.nodes:
            node.sock.close()
            node.listener.close()
        self._selector.close()

    def serve(self, until: Callable[[], bool], deadline_s: float) -> bool:
        """Make the emulated peers respond to the agent's gossip datagrams until the function ``until`` returns True.
        Return True in that case, or False on timeout.
        """
        deadline = time.monotonic() + deadline_s
        check_at = 0.0
        while time.monotonic() < deadline:
            for key, _ in self._selector.select(0.02):
                key.data.read()
            now = time.monotonic()
            if now >= check_at:
                check_at = now + 0.2
                if until():
                    return True
                for node in self.nodes:
                    node.core.on_timer(now)
                    node.send_pending()
        return False
