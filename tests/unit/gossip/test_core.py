"""Tests of the gossip core with malformed, inconsistent and excessive input from peers."""

from __future__ import annotations

import random
import struct
from typing import Final

import pytest

from p2pkv.gossip._gossip import Gossip
from p2pkv.gossip.auth.sealed import Incarnation
from p2pkv.gossip.cell import Member
from p2pkv.index.hashing import pack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier
from p2pkv_benchmarks.index.reference import entries_checksum

OWN: Final = Incarnation(1, 5, 11)
PEER: Final = Incarnation(2, 1, 21)
ADDRESS: Final = "10.0.0.2:1"


def hello(echo: int = OWN.instance, *, known: bool = True, ask: bool = False, address: str = ADDRESS) -> bytes:
    head = struct.pack("<BBBBQI", 2, 4, 4, ask | known << 1, echo, 1)
    return head + bytes([len(address)]) + address.encode() + b"\4\0card"


def delta(seq: int, checksum: int, keys: list[int] | None = None, tier: Tier = Tier.DRAM) -> bytes:
    counts = [len(keys or []) if t == tier else 0 for t in range(5)]
    return struct.pack("<BQQI5H", 1, seq, checksum, 1, *counts) + pack_keys(keys or [])


def sum_of(keys: list[int], tier: Tier = Tier.DRAM) -> int:
    return entries_checksum(pack_keys(keys), tier)


class Node:
    """A gossip core under virtual time, with helpers to feed it input and inspect its output."""

    def __init__(self, **settings: object) -> None:
        self.now = 100.0
        self.index = PrefixIndex(max_nodes=64, max_entries=1 << 16)
        self.log = OwnershipLog(OWN.epoch, hold_ms=0)
        self.core = Gossip({"members_max": 8, **settings}, OWN, self.index.entries, self.log.entries, 1)
        self.core.start(self.now, "10.0.0.1:1")
        self.core.set_card(self.now, 1, b"card")

    def receive_frame(self, payload: bytes, incarnation: Incarnation = PEER, source: str = ADDRESS) -> None:
        self.core.on_frame(self.now, incarnation, source, payload)

    def receive_message(self, payload: bytes, incarnation: Incarnation = PEER) -> None:
        self.core.on_message(self.now, incarnation, payload)

    def wait(self, seconds: float, step_s: float = 0.05) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, self.now + step_s)
            self.core.on_timer(self.now)

    def sent(self, kind: int) -> list[bytes]:
        frames, messages, _ = self.core.take()
        return [payload for payload, _ in frames + messages if payload[0] == kind]  # type: ignore[operator]

    def members(self) -> list[Member]:
        return [Member(*member) for member in self.core.members()]

    def visible(self, keys: list[int]) -> int:
        return sum(self.index.contains_any(pack_keys(keys)))

    def count(self, name: str) -> int:
        return self.core.counts[name]


@pytest.fixture
def node() -> Node:
    made = Node()
    made.receive_frame(hello())
    assert made.core.alive == 0, "HELLO alone does not sync its index"
    made.receive_frame(delta(0, 0))
    assert made.core.alive == 1
    return made


def test_old_sequence_number_is_ignored(node: Node) -> None:
    node.receive_frame(delta(1, sum_of([7]), [7]))
    node.receive_frame(delta(2, sum_of([7, 8]), [8]))
    node.receive_frame(delta(1, sum_of([9]), [9]))
    assert node.visible([7, 8]) == 2 and node.visible([9]) == 0 and node.members()[0].seq == 2


def test_checksum_mismatch_hides_entries_and_requests_snapshot(node: Node) -> None:
    node.receive_frame(delta(1, sum_of([7]), [7]))
    node.receive_frame(delta(2, 12345, [8]))
    assert node.visible([7, 8]) == 0 and node.core.alive == 0
    node.wait(0.1)
    assert len(node.sent(17)) == 1, "WANT"


def snapshot(keys: list[int], seq: int, checksum: int) -> bytes:
    head = struct.pack("<BQIQQQII5I", 18, *PEER, seq, checksum, 0, 1, 0, 0, len(keys), 0, 0)
    return head + pack_keys(keys)


def test_snapshot_with_wrong_checksum_is_rejected(node: Node) -> None:
    node.receive_frame(delta(200, sum_of([7, 8])))
    node.receive_message(snapshot([7, 9], 200, sum_of([7, 8])))  # does not match its own contents
    node.receive_message(snapshot([7, 9], 200, sum_of([7, 9])))  # does not match the owner's checksum
    assert node.visible([7, 8, 9]) == 0 and node.count("snapshots_refused") == 2
    node.receive_message(snapshot([7, 8], 200, sum_of([7, 8])))
    assert node.visible([7, 8]) == 2 and node.visible([9]) == 0


def test_snapshot_ahead_of_owner_waits_for_confirmation(node: Node) -> None:
    node.receive_frame(delta(1, sum_of([7]), [7]))
    node.receive_message(snapshot([7, 8], 5, sum_of([7, 8])))
    assert node.visible([7]) == 1 and node.visible([8]) == 0
    node.receive_frame(delta(5, sum_of([7, 8])))
    assert node.visible([7, 8]) == 2


def relay(body: bytes, owner: Incarnation = PEER) -> bytes:
    return struct.pack("<BQIQ", 4, *owner) + body[1:]


def test_relayed_delta_is_visible_after_owner_confirms(node: Node) -> None:
    third = Incarnation(3, 1, 31)
    node.receive_frame(hello(address="10.0.0.3:1"), third, "10.0.0.3:1")
    node.receive_frame(relay(delta(1, sum_of([7]), [7])), third)
    assert node.visible([7]) == 0
    node.receive_frame(relay(delta(1, sum_of([9]), [9])), Incarnation(4, 1, 41))
    assert node.count("unintroduced") == 1, "the relay came from a non-member"
    node.receive_frame(delta(1, sum_of([7])))
    assert node.visible([7]) == 1


def test_relay_alone_does_not_make_member_alive(node: Node) -> None:
    third = Incarnation(3, 1, 31)
    node.receive_frame(hello(address="10.0.0.3:1"), third, "10.0.0.3:1")
    node.receive_frame(relay(delta(5, sum_of([7]), [7]), third))
    assert node.core.alive == 1, "a relay must not make the member alive"
    node.receive_frame(delta(0, 0), third, "10.0.0.3:1")
    assert node.core.alive == 2


def test_tips_of_an_earlier_incarnation_stop_causing_nacks(node: Node) -> None:
    """Agents and routers up to 1.1.0 keep sending such tips."""
    third = Incarnation(3, 1, 31)
    node.receive_frame(hello(address="10.0.0.3:1"), third, "10.0.0.3:1")

    def nacks_after(*tips: int) -> int:
        for seq in tips:
            node.receive_frame(delta(0, 0))
            node.receive_frame(delta(0, 0) + struct.pack("<BIIH", 1, PEER.node, seq, 0), third, "10.0.0.3:1")
            node.wait(0.02, step_s=0.005)
        return len(node.sent(3))

    assert nacks_after(*[9, 200, 3] * 50) == 4
    assert nacks_after(10) > 0, "a tip that the owner has not been asked about still counts"


def test_owner_over_entry_limit_loses_all_entries() -> None:
    node = Node(entries_per_owner_max=100)
    node.receive_frame(hello())
    node.receive_frame(delta(1, sum_of(list(range(100))), list(range(100))))
    assert node.visible(list(range(100))) == 100
    node.receive_frame(delta(2, sum_of(list(range(101))), [100]))
    assert node.visible(list(range(101))) == 0 and node.count("over_quota") == 1 and node.index.stats().entries == 0


def test_stale_and_duplicate_incarnations_get_stale_reply(node: Node) -> None:
    node.receive_frame(delta(1, sum_of([7]), [7]))
    node.core.take()
    for incarnation in (PEER._replace(epoch=0, instance=9), PEER._replace(instance=9)):
        node.receive_frame(hello(), incarnation, "10.0.0.9:1")
        node.receive_frame(delta(1, sum_of([8]), [8]), incarnation, "10.0.0.9:1")
    assert [struct.unpack("<BQIQI", text)[:4] for text in node.sent(6)] == [(6, 9, 1, 21)] * 4
    assert node.visible([7]) == 1 and node.visible([8]) == 0
    assert node.count("stale") == 2 and node.count("duplicate") == 2


def test_hello_without_echo_admits_no_member() -> None:
    node = Node()
    for echo in (0, 10, OWN.instance + 1):
        node.receive_frame(hello(echo, ask=True))
        node.receive_frame(delta(1, sum_of([7]), [7]))
    assert node.members() == [] and node.visible([7]) == 0


def test_incompatible_protocol_is_rejected_with_version_reply(node: Node) -> None:
    node.core.take()
    node.receive_frame(struct.pack("<BBBB", 2, 9, 12, 0) + hello()[4:], Incarnation(7, 1, 71))
    assert node.count("protocol") == 1 and node.core.slot_of(7) == 0 and not node.sent(2), "no reply was requested"
    node.receive_frame(struct.pack("<BBBB", 2, 9, 12, 1) + hello()[4:], Incarnation(7, 1, 71))
    (answer,) = node.sent(2)
    assert answer[1:4] == bytes([4, 4, 0]), "the reply requests no further reply"


@pytest.mark.parametrize("earlier", [False, True])
def test_member_is_alive_only_after_metadata_arrives(earlier: bool) -> None:
    """Large metadata arrives over TCP. In HELLO, earlier releases omit it and this one sends a minimal version."""
    node = Node()
    whole = hello()
    node.receive_frame(
        whole[:-6] + b"\0\0"
        if earlier
        else whole.replace(struct.pack("<QI", OWN.instance, 1), struct.pack("<QI", OWN.instance, 0))
    )
    node.receive_frame(delta(1, sum_of([7]), [7]))
    assert node.members()[0].card == b"" and node.core.alive == 0 == node.visible([7])
    assert node.sent(20) == [b"\x14"], "CARD_WANT, once"
    node.receive_message(struct.pack("<BII", 21, 1, 5_000) + b"c" * 5_000)
    assert node.members()[0].card == b"c" * 5_000 and node.core.alive == 1 == node.visible([7])


def test_large_metadata_is_replaced_by_minimal_in_hello(node: Node) -> None:
    node.core.set_card(node.now, 2, b"c" * 5_000, b"bare")
    node.core.take()
    node.receive_frame(hello(ask=True))
    (answer,) = node.sent(2)
    assert answer.endswith(b"\4\0bare") and answer[12:16] == bytes(4) and len(answer) < 1_350
    node.receive_message(b"\x14")
    assert node.sent(21) == [struct.pack("<BII", 21, 2, 5_000) + b"c" * 5_000]


def test_a_million_fake_members_are_bounded_by_the_tables() -> None:
    """A faulty member sends digests of nonexistent nodes and HELLOs with invented identities."""
    node = Node(members_max=64)
    node.receive_frame(hello())
    rng = random.Random(1)
    named = 0
    while named < 1_000_000:
        entries = []
        for i in range(4_000):
            address = f"10.{(named + i) >> 16}.{(named + i) >> 8 & 255}.{(named + i) & 255}:1".encode()
            entries.append(struct.pack("<QIQQI", rng.getrandbits(63), 1, 1, 5, 0) + bytes([len(address)]) + address)
        named += len(entries)
        node.receive_message(struct.pack("<BBI", 16, 0, len(entries)) + b"".join(entries))
        node.core.take()
    for i in range(20_000):
        incarnation = Incarnation(1_000 + i, 1, 7)
        node.receive_frame(hello(address=f"10.9.{i >> 8}.{i & 255}:1"), incarnation, f"10.9.{i >> 8}.{i & 255}:1")
        node.receive_frame(delta(0, 0), incarnation)
    node.core.take()
    assert len(node.members()) <= 64 and node.core.contacts <= 2 * 64 + 64
    assert node.count("contacts_full") > 900_000
    assert node.core.slot_of(PEER.node), "the existing member is kept"


def test_new_identity_keeps_address_when_table_is_full() -> None:
    node = Node(members_max=1)
    node.receive_frame(hello())
    node.receive_frame(bytes([5]))  # LEAVE
    back = Incarnation(3, 1, 31)
    node.receive_frame(hello(), back)
    node.receive_frame(delta(0, 0), back)
    assert [(member.node, member.address) for member in node.members()] == [(back.node, ADDRESS)]


@pytest.mark.parametrize("says_goodbye", [False, True])
def test_member_keeps_address_after_another_node_used_it(node: Node, says_goodbye: bool) -> None:
    other, later = Incarnation(3, 1, 31), Incarnation(3, 2, 32)
    node.receive_frame(hello(), other)
    if says_goodbye:
        node.receive_frame(bytes([5]), other)  # LEAVE
    node.receive_frame(hello(address="10.0.0.9:1"), later, "10.0.0.9:1")
    assert [(member.node, member.address) for member in node.members()] == [(2, ADDRESS), (3, "10.0.0.9:1")]


@pytest.mark.parametrize("address", ["a:b", "a:", "a:99999", "a:0", "a b:1"])
def test_invalid_address_is_not_admitted(node: Node, address: str) -> None:
    node.receive_frame(hello(address=address), Incarnation(3, 1, 31), "10.0.0.3:1")
    assert [member.node for member in node.members()] == [PEER.node]


def test_replies_to_non_members_are_rate_limited() -> None:
    node = Node(members_max=1_024)
    for i in range(10_000):
        stranger = Incarnation(50 + i, 1, 1)
        node.receive_frame(hello(0, ask=True, address=f"10.1.{i >> 8}.{i & 255}:1"), stranger, f"10.1.{i % 64}.1:1")
    assert 0 < len(node.sent(2)) <= 4_001 and node.count("hellos_suppressed") >= 5_000


@pytest.mark.parametrize("jump_s", [-1e6, -10.0, 3_600.0, 1e9])
def test_clock_jump_does_not_mark_peers_unreachable(node: Node, jump_s: float) -> None:
    """A monotonic clock can appear to jump when a machine is suspended or a hypervisor misreports time."""
    node.receive_frame(delta(1, sum_of([7]), [7]))
    node.now += jump_s
    node.core.on_timer(node.now)
    assert node.visible([7]) == 1, "failure detection is paused after a local stall"
    node.receive_frame(delta(1, sum_of([7])))
    for _ in range(40):
        node.wait(0.1)
        node.receive_frame(delta(1, sum_of([7])))
    assert node.visible([7]) == 1 and node.core.alive == 1


@pytest.mark.parametrize("kind", range(24))
def test_truncated_and_oversized_messages_are_counted_and_dropped(node: Node, kind: int) -> None:
    rng = random.Random(kind)
    members = len(node.members())
    for length in (0, 1, 2, 7, 30, 60, 1_350, 5_000):
        payload = bytes([kind]) + rng.randbytes(length)
        if kind == 5 and length == 0:
            continue  # that is LEAVE
        node.receive_frame(payload)
        node.receive_message(payload)
        node.receive_frame(payload, Incarnation(77, 1, 1))
    node.core.take()
    assert len(node.members()) == members and node.count("malformed") > 0
    assert node.visible([7]) == 0
