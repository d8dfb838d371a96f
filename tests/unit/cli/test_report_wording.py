"""The wording of ``p2pkv status`` and ``p2pkv doctor --cluster`` for a new cell of one node."""

from __future__ import annotations

import pytest

from p2pkv.cli.ops.doctor_cluster import _nodes
from p2pkv.cli.ops.status import _reads_text


def test_status_says_that_reads_exclude_verify() -> None:
    assert "not counting p2pkv verify" in _reads_text({"got": {"local": 0, "peer": 0}})


@pytest.mark.parametrize(("count", "expected"), [(1, "queried 1 node;"), (2, "queried 2 nodes;")])
def test_doctor_counts_nodes(count: int, expected: str) -> None:
    node = {"node": "0" * 16, "name": "a", "address": "a:1", "why": "timed out", "router": False}
    assert expected in _nodes(node | {"nodes": [node] * count})[-1]
