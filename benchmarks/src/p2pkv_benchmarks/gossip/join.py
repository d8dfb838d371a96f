"""Measures how long a joining node takes to sync 25 million block index entries from a cluster of 1,000 nodes.

The joining node runs the production gossip protocol with a real index. A simulated clock advances by the node's
measured processing time, and by the transfer time at 10 Gb/s.

The other nodes are scripted. Each sends five heartbeats per second, and answers a snapshot request (a WANT message)
with up to 4 MiB of index snapshots. This matches the production behavior in ``p2pkv/gossip/core/repair.cpp``.
"""

from __future__ import annotations

import heapq
import itertools
import os
import struct
import time
from typing import Final, NamedTuple

from p2pkv.gossip._gossip import Gossip
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

BITS_PER_S: Final = 10e9
RTT_S: Final = 0.001
BEAT_S: Final = 0.2
SERVE_BYTES: Final = 4 << 20
PART_KEYS: Final = 16_384
SEQ: Final = 160
LIMIT_S: Final = 60.0

_INCARNATION: Final = struct.Struct("<QIQ")
_HELLO: Final = struct.Struct("<BBBBQI")
_DELTA: Final = struct.Struct("<BQQI5H")
_SNAPSHOT: Final = struct.Struct("<BQIQQQII5I")
_WANT: Final = struct.Struct("<BII")
_WANTED: Final = struct.Struct("<BI")


class JoinResult(NamedTuple):
    """The result of simulating a node joining a cell: the seconds until it is fully synced, its processing time, and
    its network traffic.
    """

    seconds: float
    working_s: float
    received_bytes: int
    entries: int
    wants: int


class ScriptedMember:
    """A scripted cell member, with its gossip frames and snapshot messages encoded in advance."""

    def __init__(self, number: int, blocks: int) -> None:
        self.incarnation = Incarnation(number + 2, 1, number + 2)
        self.address = f"10.0.{number >> 8}.{number & 255}:7841"
        keys = os.urandom(8 * blocks)
        index = PrefixIndex(max_nodes=1)
        index.apply(0, keys, Tier.DRAM)
        checksum = index.checksum(0)
        address = self.address.encode()
        hello = _HELLO.pack(2, 4, 4, 2, 1, 1) + bytes([len(address)]) + address + b"\x01\x00c"
        beat = _DELTA.pack(1, SEQ, checksum, 1, 0, 0, 0, 0, 0) + bytes(3)
        self.frames = [hello, beat]
        parts = [keys[at : at + 8 * PART_KEYS] for at in range(0, len(keys), 8 * PART_KEYS)] or [b""]
        self.snapshot = [
            _SNAPSHOT.pack(18, *self.incarnation, SEQ, checksum, part, len(parts), 0, 0, len(part_keys) // 8, 0, 0)
            + part_keys
            for part, part_keys in enumerate(parts)
        ]


class JoinSimulation:
    """Simulates one node joining a cell. The simulated clock also advances by the real time that the joining node
    spends processing.
    """

    def __init__(self, nodes: int, blocks: int) -> None:
        self._members = [ScriptedMember(number, blocks) for number in range(nodes - 1)]
        self._by_address = {member.address: member for member in self._members}
        self._by_incarnation = {member.incarnation: member for member in self._members}
        self._index = PrefixIndex()
        self._log = OwnershipLog(1)
        self._now = 0.0
        self._nic_free_at = 0.0
        self._order = itertools.count()
        self._events: list[tuple[float, int, ScriptedMember, bytes, bool]] = []
        self._working_s = 0.0
        self._bytes = 0
        self._core = Gossip({"members_max": max(16, nodes)}, (1, 1, 1), self._index.entries, self._log.entries, 1)
        self._core.start(0.0, "10.1.0.1:7841")
        self._core.set_card(0.0, 1, b"c")

    def run(self) -> JoinResult:
        """Run the simulation until the joining node has every member's entries, or the time limit passes."""
        for number, member in enumerate(self._members):
            self._send(member, member.frames[0], 0.0, message=False)
            self._send(member, member.frames[1], BEAT_S * number / len(self._members), message=False)
        wanted = len(self._members)
        blocks = sum(len(part) // 8 for member in self._members for part in member.snapshot)
        while self._core.alive < wanted and self._now < LIMIT_S:
            at, _, member, payload, message = heapq.heappop(self._events)
            while self._core.next_timer < at:
                self._work(self._core.next_timer, None, b"", message=False)
            self._work(at, member, payload, message=message)
            if not message and payload is member.frames[1]:
                self._send(member, payload, self._now + BEAT_S, message=False)
        assert blocks >= self._index.stats().entries
        return JoinResult(
            self._now, self._working_s, self._bytes, self._index.stats().entries, self._core.counts["wants_out"]
        )

    def _work(self, at: float, member: ScriptedMember | None, payload: bytes, *, message: bool) -> None:
        """Deliver one gossip datagram, stream message or timer event to the joining node. Delivery is delayed in
        simulated time until the node has finished processing the previous event.
        """
        self._now = max(self._now, at)
        core, began = self._core, time.perf_counter()
        if member is None:
            core.on_timer(self._now)
        elif message:
            core.on_message(self._now, member.incarnation, payload)
        else:
            core.on_frame(self._now, member.incarnation, member.address, payload)
        _, messages, _ = core.take()
        took = time.perf_counter() - began
        self._now += took
        self._working_s += took
        for text, address in messages:
            if text[0] == 17:
                self._serve(self._by_address[address], text)

    def _serve(self, member: ScriptedMember, want: bytes) -> None:
        """Answer a snapshot request (a WANT message) with the requested index snapshots, as a real cell member
        would."""
        _, number, count = _WANT.unpack_from(want)
        sent = 0
        for i in range(count):
            if sent >= SERVE_BYTES:
                break
            owner = self._by_incarnation[Incarnation(*_INCARNATION.unpack_from(want, _WANT.size + 28 * i))]
            for part in owner.snapshot:
                sent += len(part)
                self._send(member, part, self._now + RTT_S, message=True)
        self._send(member, _WANTED.pack(19, number), self._now + RTT_S, message=True)

    def _send(self, member: ScriptedMember, payload: bytes, at: float, *, message: bool) -> None:
        if message:  # all messages share the joining node's NIC
            self._nic_free_at = max(self._nic_free_at, at) + len(payload) * 8 / BITS_PER_S
            self._bytes += len(payload)
            at = self._nic_free_at
        heapq.heappush(self._events, (at, next(self._order), member, payload, message))
