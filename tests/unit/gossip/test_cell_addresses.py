"""Tests of looking up a cell member by its address."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pkv.gossip.cell import Cell, Member


@pytest.mark.parametrize("nodes", [(1, 2), (2, 1)])
def test_most_recently_seen_member_owns_the_address(nodes: tuple[int, int]) -> None:
    """After a restart with a new identity, both ids are members until the old one is purged."""
    members = [Member(node, 1, 7, 0, 0, float(node), "10.0.0.1:7841", b"", 0, 0, -1.0) for node in (*nodes,)] + [
        Member(9, 1, 7, 0, 0, 9.0, "10.0.0.9:7841", b"", 0, 0, -1.0)
    ]
    cell: Any = Cell.__new__(Cell)
    cell._core = SimpleNamespace(members=lambda: members)
    found = cell.member_at("10.0.0.1:7841")
    assert found is not None and found.node == 2
    assert cell.member_at("10.0.0.2:7841") is None
