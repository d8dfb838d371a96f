"""Tests for the targets and helpers of the failover, idle and stress benchmarks. No agent runs."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from p2pkv.client import Status
from p2pkv_benchmarks import failover, idle, stress
from p2pkv_benchmarks.harness.procfs import process_seconds
from p2pkv_benchmarks.stress_writer import BLOCK_BYTES, Counter, block_of, key_of


def _kill(during: float, miss: float, status: Status = Status.MISS, follow_up: float = 1e-3) -> failover.RoundSamples:
    return failover.RoundSamples(
        [1e-4] * 1000, [during] * 1000, [1e-4] * 1000, 1e-3, 1e-3, miss, status, follow_up, 1e-3, 1.0
    )


def _rounds(fault: str, kills: list[failover.RoundSamples]) -> list[failover.FailoverRow]:
    return [failover.make_row(n, fault, failover.CAPACITY_BYTES, kill) for n, kill in enumerate(kills)]


def _failover_claims(rows: list[failover.FailoverRow]) -> dict[str, tuple[float, bool]]:
    claims = failover.check_targets(rows)
    return {
        target.id.removeprefix("failover."): (target.value, target.ok) for target in claims if target.value is not None
    }


def test_only_a_get_that_outlasts_its_deadline_has_hung() -> None:
    assert _failover_claims(_rounds("stopped", [_kill(9e-4, 2.01)]))["hung"] == (0, True)
    late = [_kill(1e-4, 2.5), _kill(1e-4, 0.01, follow_up=2.5)]
    assert _failover_claims(_rounds("stopped", late))["hung"] == (2, False)


def test_block_from_a_dead_node_fails_a_target() -> None:
    assert _failover_claims(_rounds("killed", [_kill(1e-4, 0.01, Status.OK)]))["blocks_from_the_dead"] == (1.0, False)


def test_descendants_include_grandchildren(tmp_path: Path) -> None:
    for pid, children in ((7, "8"), (8, "9"), (9, "")):
        task = tmp_path / str(pid) / "task" / str(pid)
        task.mkdir(parents=True)
        (task / "children").write_text(children)
    assert list(idle.descendants(7, tmp_path)) == [8, 9]


def test_process_cpu_time_includes_all_threads() -> None:
    before = process_seconds(os.getpid()), time.process_time()
    thread = threading.Thread(target=lambda: sum(range(1_000_000)))
    thread.start()
    thread.join()
    after = process_seconds(os.getpid()), time.process_time()
    assert after[0] - before[0] == pytest.approx(after[1] - before[1], abs=0.005) and after[0] > before[0]


def test_stress_keys_are_distinct_and_the_counter_is_shared(tmp_path: Path) -> None:
    keys = [key_of(number) for number in range(100)]
    assert len(set(keys)) == 100
    assert len(block_of(keys[0])) == BLOCK_BYTES
    ours, theirs = Counter(tmp_path / "count"), Counter(tmp_path / "count")
    ours.value = 12
    assert theirs.value == 12


def test_stress_targets_require_no_corruption_and_real_faults() -> None:
    row = stress.StressRow(
        transport="tcp", block_bytes=1, reads=10, delivered=9, pulled=8, wrong=1, rejected=0, missed=1,
        missed_at_owner=0, timed_out=0, pauses=0, held_blocks=0,
        owner_stops=1, owner_kills=1, written=5, evicted=3, seconds=1.0, pulled_per_s=8.0,
        gb_s=0.1,
    )  # fmt: skip
    assert [target.id for target in stress.check_targets(row, 8) if not target.ok] == [
        "stress.wrong",
        "stress.held_blocks",
    ]
    assert [target.id for target in stress.check_targets(row, 9) if not target.ok] == [
        "stress.wrong", "stress.pulled", "stress.held_blocks"
    ]  # fmt: skip
