"""Tests of node names: their default, their sanitizing, their wire compatibility and their labels."""

from __future__ import annotations

import socket
from collections import Counter
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv.cli.endpoint import node_text
from p2pkv.cli.ops.top import node_label
from p2pkv.gossip.addresses import bare, own_name
from p2pkv.gossip.cell import Cell, Member
from p2pkv.types import NODE_NAME_CHARS_MAX
from p2pkv.wire.codec import pack
from p2pkv.wire.peer import NodeMetadata, unpack_node_metadata
from tests.unit.gossip.conftest import make_card

PEER_ID = "0000000000000002"
FIELDS_OF_1_0_0 = 12


def cell_with(packed: bytes) -> tuple[Cell, dict[int, Member]]:
    """Return a cell in which node 2 has sent this metadata, and the cell's member table."""
    members = {2: Member(2, 1, 1, 1, 1, 0.0, "10.0.0.2:7841", packed, 1, 0, -1.0)}
    core: Any = SimpleNamespace(member=members.get)
    index: Any = SimpleNamespace(count=lambda slot: 0)
    return Cell("default", make_card(1, name="gpu-1"), core, index, 8, Counter()), members


def test_name_defaults_to_the_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "host-7")
    assert (own_name(""), own_name("gpu-1")) == ("host-7", "gpu-1")
    assert own_name("x" * 300) == "x" * NODE_NAME_CHARS_MAX


def test_label_has_the_name_if_known() -> None:
    cell, members = cell_with(pack(make_card(name="gpu-2")))
    assert [cell.label(node) for node in (1, 2, 3)] == [
        "gpu-1 (0000000000000001)",
        f"gpu-2 ({PEER_ID})",
        "0000000000000003",
    ]
    members.clear()
    assert cell.label(2) == f"gpu-2 ({PEER_ID})", "the log line about a peer's removal still has its name"
    cell.forget(2)
    assert cell.label(2) == PEER_ID


def test_peer_name_is_truncated_and_printable() -> None:
    cell, _ = cell_with(pack(make_card(name="a\n\x1b[2J\u202e" + "b" * 200)))
    peer = cell.peer(2)
    assert peer is not None and peer.card.name == "a??[2J?".ljust(NODE_NAME_CHARS_MAX, "b")
    assert peer.label == cell.label(2)


@pytest.mark.parametrize("packed", [b"", b"\xc1", pack(make_card(name="x" * 1_000))], ids=["none", "invalid", "long"])
def test_peer_without_usable_metadata_is_labeled_by_id(packed: bytes) -> None:
    assert cell_with(packed)[0].label(2) == PEER_ID


def test_name_is_an_optional_trailing_field() -> None:
    card = make_card(name="gpu-2", rack="r1")
    old_fields = msgspec.msgpack.decode(pack(card))[:FIELDS_OF_1_0_0]
    assert unpack_node_metadata(msgspec.msgpack.encode(old_fields)) == msgspec.structs.replace(card, name="")
    old_type = msgspec.defstruct("Old", NodeMetadata.__struct_fields__[:FIELDS_OF_1_0_0], array_like=True)
    assert msgspec.to_builtins(msgspec.msgpack.decode(pack(card), type=old_type)) == old_fields


def test_minimal_metadata_has_no_name() -> None:
    assert bare(make_card(name="gpu-2")).name == ""


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("gpu-2", "gpu-2"),
        ("", "10.0.0.2:7841"),
        ("ip-10-0-1-23.us-west-2.compute.internal", "ip-10-0-1-23"),
        ("gke-production-h100-pool-5f1c2d3e-x7k2", "..pool-5f1c2d3e-x7k2"),
        ("a\x1b[2J", "a?[2J"),
    ],
)
def test_top_label(name: str, expected: str) -> None:
    assert node_label({"node": PEER_ID, "address": "10.0.0.2:7841", "name": name}) == f"{expected} 000000"


def test_commands_show_a_node_whose_name_is_unknown() -> None:
    row = {"node": PEER_ID, "address": "10.0.0.2:7841", "name": ""}
    assert (node_text(row), node_label(row)) == (PEER_ID, "10.0.0.2:7841 000000")
