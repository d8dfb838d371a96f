"""Child process that measures the CPU time and bytes needed to publish block ownership events and apply them at a peer.

It connects two gossip instances directly, without encryption or sockets. The arguments are the number of blocks per
event and the total number of blocks. The result is printed as one line of JSON.
"""

from __future__ import annotations

import random
import sys
import time
from typing import Final

import msgspec

from p2pkv.gossip._gossip import Gossip
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.harness.child import answer

ADDRESSES: Final = {1: "10.0.0.1:1", 2: "10.0.0.2:1"}


class LogResult(msgspec.Struct, frozen=True):
    """The cost of gossiping KV block insertions and evictions from one node to another. Includes the sender's CPU
    seconds to encode the changes, the receiver's CPU seconds to apply them to its block index, and the bytes sent.
    """

    blocks: int
    events: int
    owner_s: float
    reader_s: float
    wire_bytes: int
    same: bool


class GossipNode:
    """One node's gossip state machine, with the node's log of KV block changes and its block index. The node has no
    clock, so the caller passes in the current time.
    """

    def __init__(self, node: int) -> None:
        self.node = node
        self.log = OwnershipLog(1, hold_ms=0)
        self.index = PrefixIndex()
        self.core = Gossip(
            {"flush_s": 0.001, "silence_s": 1e9, "purge_s": 1e9}, (node, 1, node), self.index.entries,
            self.log.entries, node,
        )  # fmt: skip
        self.core.start(0.0, ADDRESSES[node])
        self.core.set_card(0.0, 1, b"card")

    def flush(self, now: float) -> list[bytes]:
        """Publish the node's pending KV block insertions and evictions, and return the gossip frames to send."""
        for delta in self.log.poll(now, deltas_max=1 << 20):
            self.core.publish(delta.seq, delta.checksum, delta.keys_by_tier)
        self.core.on_timer(now)
        return [payload for payload, _ in self.core.take()[0]]

    def receive(self, other: GossipNode, frames: list[bytes], now: float) -> None:
        """Process frames received from another node."""
        for payload in frames:
            self.core.on_frame(now, (other.node, 1, other.node), ADDRESSES[other.node], payload)


def introduce(one: GossipNode, other: GossipNode) -> None:
    """Exchange frames until each of the two nodes lists the other as a member."""
    one.core.on_seeds(0.0, 0, [ADDRESSES[other.node]])
    for turn in range(6):
        for speaker, listener in ((one, other), (other, one)):
            listener.receive(speaker, [payload for payload, _ in speaker.core.take()[0]], 0.2 * turn)
    assert one.core.member(other.node) and other.core.member(one.node)


def measure(event: int, blocks: int) -> LogResult:
    """Measure the cost of gossiping KV block changes between two nodes. The first node publishes block insertions,
    followed by evictions of half of the blocks. The second node applies the resulting gossip frames.
    """
    rng = random.Random(1)
    events = [[rng.getrandbits(64) for _ in range(event)] for _ in range(blocks // event)]
    owner, reader = GossipNode(1), GossipNode(2)
    introduce(owner, reader)
    frames: list[bytes] = []
    now = 10.0
    began = time.process_time()
    for tier in (Tier.DRAM, Tier.GONE):
        for keys in events[: len(events) // 2] if tier is Tier.GONE else events:
            owner.log.record(keys, tier, now)
            now += 0.002
            frames += owner.flush(now)
    owner_s = time.process_time() - began
    began = time.process_time()
    reader.receive(owner, frames, now)
    reader_s = time.process_time() - began
    slot = reader.core.slot_of(1)
    same = reader.index.checksum(slot) == owner.log.checksum and reader.index.count(slot) == len(owner.log)
    changes = len(events) + len(events) // 2
    return LogResult(changes * event, changes, owner_s, reader_s, sum(map(len, frames)), same)


if __name__ == "__main__":
    answer(msgspec.json.encode(measure(int(sys.argv[1]), int(sys.argv[2]))).decode())
