"""From rows to claims, without an agent."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

from p2pkv.bench import failover, idle, stress
from p2pkv.bench.child import process_seconds
from p2pkv.bench.stress_writer import BLOCK_BYTES, Counter, block_of, key_of
from p2pkv.client import Status


def _kill(during: float, miss: float, status: Status = Status.MISS, then: float = 1e-3) -> failover.Kill:
    return failover.Kill([1e-4] * 1000, [during] * 1000, [1e-4] * 1000, 1e-3, 1e-3, miss, status, then, 1e-3, 1.0)


def _rounds(fault: str, kills: list[failover.Kill], size: int = failover.CAPACITY_BYTES) -> list[failover.Round]:
    return [failover.row_of(n, fault, size, kill) for n, kill in enumerate(kills)]


def _failover_claims(rows: list[failover.Round]) -> dict[str, tuple[float, bool]]:
    claims = failover.claims_of(rows)
    return {claim.id.removeprefix("failover."): (claim.value, claim.ok) for claim in claims if claim.value is not None}


def test_failover_claims_are_of_the_median_ratio_and_the_slowest_get_beyond_a_miss() -> None:
    killed = _rounds("killed", [_kill(1e-4, 0.011), _kill(1e-4, 0.201), _kill(9e-4, 0.011)])
    stopped = _rounds("stopped", [_kill(2e-4, 0.051, then=0.004)])
    assert _failover_claims(killed + stopped) == {
        "blocks_from_the_dead": (0.0, True),
        "killed.local_p99.during_over_before": (1.0, True),
        "killed.local_p99.after_over_before": (1.0, True),
        "killed.first_get": (200.0, False),
        "killed.then": (0.0, True),
        "stopped.local_p99.during_over_before": (2.0, False),
        "stopped.local_p99.after_over_before": (1.0, True),
        "stopped.first_get": (50.0, True),
        "stopped.then": (3.0, False),
    }


def test_a_full_arena_has_a_claim_of_its_own() -> None:
    rows = _rounds("killed", [_kill(1e-4, 0.011)]) + _rounds("killed", [_kill(9e-4, 0.301)], failover.FULL_BYTES)
    claims = _failover_claims(rows)
    assert claims["killed.local_p99.during_over_before"] == (1.0, True)
    assert claims["killed.first_get"] == (10.0, True)
    assert claims["killed.first_get.full_arena"] == (300.0, False)


def test_a_block_from_the_dead_is_never_right() -> None:
    assert _failover_claims(_rounds("killed", [_kill(1e-4, 0.01, Status.OK)]))["blocks_from_the_dead"] == (1.0, False)


def _idle(transport: str, total: float | None) -> idle.Idle:
    return idle.Idle(
        agent="owner",
        transport=transport,
        seconds=30,
        processes=2,
        agent_percent=total,
        children_percent=0.0,
        total_percent=total,
    )


def test_idle_claims_are_of_the_busier_agent_and_strict() -> None:
    claims = idle.claims_of([_idle("tcp", 0.5), _idle("tcp", 1.9), _idle("nixl", 2.0), _idle("nixl", 0.1)])
    assert [(claim.id, claim.value, claim.ok) for claim in claims] == [
        ("idle.tcp.agent", 1.9, True),
        ("idle.nixl.agent", 2.0, False),
    ]


def test_descendants_are_children_and_their_children(tmp_path: Path) -> None:
    for pid, children in ((7, "8"), (8, "9"), (9, "")):
        task = tmp_path / str(pid) / "task" / str(pid)
        task.mkdir(parents=True)
        (task / "children").write_text(children)
    assert list(idle.descendants(7, tmp_path)) == [8, 9]


def test_cpu_time_of_a_process_is_that_of_all_its_threads() -> None:
    before = process_seconds(os.getpid()), time.process_time()
    thread = threading.Thread(target=lambda: sum(range(1_000_000)))
    thread.start()
    thread.join()
    after = process_seconds(os.getpid()), time.process_time()
    assert after[0] - before[0] == pytest.approx(after[1] - before[1], abs=0.005) and after[0] > before[0]


def test_a_block_can_be_told_by_its_key(tmp_path: Path) -> None:
    keys = [key_of(number) for number in range(100)]
    assert len(set(keys)) == 100
    assert len(block_of(keys[0])) == BLOCK_BYTES
    ours, theirs = Counter(tmp_path / "count"), Counter(tmp_path / "count")
    ours.value = 12
    assert theirs.value == 12


def test_stress_claims_count_wrong_blocks_and_that_there_was_stress() -> None:
    row = stress.Stress(
        transport="tcp", block_bytes=1, reads=10, delivered=9, pulled=8, wrong=1, rejected=0, missed=1,
        missed_at_owner=0, timed_out=0, pauses=0, held_blocks=0,
        owner_stops=1, owner_kills=1, written=5, evicted=3, seconds=1.0, pulled_per_s=8.0,
        gb_s=0.1,
    )  # fmt: skip
    assert [claim.id for claim in stress.claims_of(row, 8) if not claim.ok] == ["stress.wrong", "stress.held_blocks"]
    assert [claim.id for claim in stress.claims_of(row, 9) if not claim.ok] == [
        "stress.wrong", "stress.pulled", "stress.held_blocks"
    ]  # fmt: skip
