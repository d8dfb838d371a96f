"""Tests for the gossip benchmark on a small cell."""

from __future__ import annotations

from p2pkv_benchmarks.gossip import run as gossip
from p2pkv_benchmarks.gossip.join import JoinSimulation


def test_joining_node_syncs_every_entry() -> None:
    joined = JoinSimulation(30, 20_000).run()
    assert joined.entries == 29 * 20_000 and joined.received_bytes >= 8 * joined.entries
    assert 0 < joined.working_s <= joined.seconds and joined.wants >= 4


def test_small_cell_has_no_targets() -> None:
    join = gossip.JoinRow(case="join", nodes=10, entries=1, seconds=1.0, working_s=1.0, received_mb=1.0, wants=1)
    assert gossip.check_targets([], join) == []
