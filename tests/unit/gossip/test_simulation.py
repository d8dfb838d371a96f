"""Tests of the gossip protocol in the deterministic simulator. `make sim` runs more seeds, and the mutation tests."""

from __future__ import annotations

import pytest

from p2pkv.gossip._gossip import Simulation, chaos


@pytest.mark.parametrize("seed", range(1, 121, 20))
def test_cell_converges_after_random_faults(seed: int) -> None:
    found = [chaos(s) for s in range(seed, seed + 20)]
    assert [what for what, _, _ in found if what] == []
    assert sum(checks for _, checks, _ in found) > 10_000


def test_simulation_is_deterministic_per_seed() -> None:
    assert chaos(7) == chaos(7) and chaos(7)[2] != chaos(8)[2]


def started(nodes: int, seed: int = 1, **options: object) -> Simulation:
    cell = Simulation(nodes, seed, **options)  # type: ignore[arg-type]
    for node in range(nodes):
        cell.start(node)
    return cell


def test_nodes_with_one_seed_converge_quickly() -> None:
    cell = started(40, loss=0.1, seeds=1)
    cell.run(2.5)
    assert cell.converged() == (True, "")


def test_crash_is_detected_within_silence_timeout() -> None:
    cell = started(20, loss=0.1)
    cell.run(3.0)
    cell.crash(4)
    cell.run(2.5)
    assert cell.shown_by(4) == 19 and cell.known_after(4) == -1
    cell.run(0.8)
    assert cell.shown_by(4) == 0 and 2.5 < cell.known_after(4) <= 3.2


def test_stalled_nodes_are_marked_and_do_not_mark_others() -> None:
    cell = started(30, loss=0.1)
    cell.run(3.0)
    for node in range(6):
        cell.stall(node, 16.0)
    cell.run(10.0)
    assert cell.shown_by(0) == 5, "only the other stalled nodes still consider it alive"
    cell.run(16.0)
    assert cell.converged() == (True, "")
    assert cell.results["false_marks"] == 0 and cell.results["marks"] == 6 * 24


def test_mass_failure_doubles_the_timeout() -> None:
    cell = started(20)
    cell.run(3.0)
    for node in range(8):
        cell.crash(node)
    cell.run(5.0)
    assert cell.shown_by(0) == 12, "the timeout is doubled, because the fault may be local"
    cell.run(2.0)
    assert cell.shown_by(0) == 0
    assert cell.counts["pardoned"] == 8 * 12


def test_partition_longer_than_purge_heals() -> None:
    cell = started(16, loss=0.1, changes_per_s=20.0, settings={"purge_s": 10.0})
    cell.run(3.0)
    for a in range(8):
        for b in range(8, 16):
            cell.cut(a, b)
            cell.cut(b, a)
    cell.run(60.0)
    assert set(cell.alive_by_node) == {7}
    cell.heal()
    cell.set_changes_per_s(0.0)
    cell.run(10.0)
    assert cell.converged() == (True, "")


def test_a_restored_node_takes_a_later_epoch() -> None:
    cell = started(6, whole_sets=True)
    cell.run(3.0)
    for _ in range(3):
        cell.crash(2)
        cell.run(5.0)
        cell.start(2)
        cell.run(2.0)
    cell.restore(2)
    cell.write(2, 50)
    cell.run(2.0)
    assert not cell.converged()[0], "the later incarnation was alive a moment ago"
    cell.run(8.0)
    assert cell.converged() == (True, "") and cell.counts["renewals"] == 1


def test_full_member_table_rejects_new_nodes() -> None:
    cell = started(12, settings={"members_max": 5})
    cell.run(10.0)
    assert max(cell.alive_by_node) <= 5 and cell.counts["full"] > 0
    assert cell.results["violations"] == []


@pytest.mark.parametrize("down_s", [0.1, 20.0], ids=["replaced", "purged"])
def test_restart_causes_no_nacks(down_s: float) -> None:
    cell = started(3, changes_per_s=50.0, settings={"purge_s": 10.0})
    cell.run(3.0)
    cell.set_changes_per_s(0.0)
    cell.crash(0)
    cell.run(down_s)
    before = cell.counts["nacks_out"]
    cell.start(0)
    cell.run(1.0)
    rejoined = cell.counts["nacks_out"]
    cell.run(60.0)
    assert cell.converged() == (True, "")
    assert cell.counts["nacks_out"] == rejoined and rejoined - before <= 4, "only to catch up with its two peers"
