"""Rendering of a ``p2pkv top`` snapshot: ordering, screen height and escaping of node names."""

from __future__ import annotations

from typing import Any

import msgspec

from p2pkv.cli.ops.top import render
from p2pkv.monitor.miss_summary import summarize_misses
from p2pkv.monitor.pool_summary import summarize_pool

IDLE = msgspec.to_builtins({"misses": summarize_misses([], {}, 0.0), "pool": summarize_pool([], {}, 0.0)})
VITALS = {
    "live_bytes": 1, "arena_bytes": 2, "disk_bytes": 0, "engines": 1, "draining": False, "failing_tiers": [],
    "hit_rate": 0.7, "hit_rate_complete": True,
}  # fmt: skip


def node(number: int, **changes: Any) -> dict[str, Any]:
    row = {"node": f"{number:016x}", "self": number == 0, "address": f"10.0.0.{number}:7841", "state": "alive"}
    return row | {"name": "", "router": False, "vitals": VITALS} | changes


def cell(nodes: list[dict[str, Any]], flows: list[tuple[int, int, float]]) -> dict[str, Any]:
    rows = [
        {"source": f"{source:016x}", "reader": f"{reader:016x}", "bytes_per_s": rate} for source, reader, rate in flows
    ]
    for row in nodes:
        row["pulls_bytes_per_s"] = sum(flow["bytes_per_s"] for flow in rows if flow["reader"] == row["node"])
        row["gives_bytes_per_s"] = sum(flow["bytes_per_s"] for flow in rows if flow["source"] == row["node"])
    total = sum(rate for _, _, rate in flows)
    return IDLE | {"cell": "c", "nodes": nodes, "flows": rows, "flowing_bytes_per_s": total}


def test_snapshot_fits_screen_and_lists_busiest_first() -> None:
    lines = render(cell([node(n) for n in range(200)], [(150, 151, 2e9), (7, 8, 1e6)]), 24)
    assert len(lines) <= 24
    assert "200 of 200 nodes, throughput 2.0 GB/s" in lines[0]
    assert lines[1].startswith("hit rate")
    assert lines[6].startswith("10.0.0.15") and "70.0 %" in lines[6] and "2.0 GB/s" in lines[6]
    assert "10.0.0.151:7841 000000 <- 10.0.0.150:7841 000000  2.0 GB/s" in lines
    assert any("more nodes" in line for line in lines)


def test_node_names_cannot_inject_escape_codes() -> None:
    lines = render(cell([node(0), node(1, address="\x1b[2J\n", vitals=None, state="unreachable")], []), 24)
    assert all(line.isprintable() for line in lines)
    assert "1 of 2 nodes" in lines[0]


def test_unknown_hit_rate_differs_from_an_idle_node() -> None:
    idle = VITALS | {"hit_rate": None}
    unknown = idle | {"hit_rate_complete": False}
    lines = render(cell([node(0, vitals=unknown), node(1, vitals=idle)], []), 24)
    assert [line.split()[-3] for line in lines if line.startswith("10.0.0.")] == ["?", "-"]


def test_routers_are_marked() -> None:
    lines = render(cell([node(0), node(1, vitals=None, router=True)], []), 24)
    assert ["router" in line for line in lines if line.startswith("10.0.0.")] == [False, True]


def test_routers_do_not_count_as_nodes() -> None:
    routers = [node(30, vitals=None, router=True), node(31, vitals=None, router=True, state="unreachable")]
    lines = render(cell([*map(node, range(30)), *routers], []), 24)
    assert "30 of 30 nodes" in lines[0]
    shown = sum("70.0 %" in line for line in lines)
    assert lines[-1] == f"and {30 - shown} more nodes and 1 more router"
