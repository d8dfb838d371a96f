"""The soak test fails on every condition that it monitors, and on an empty run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.blocks import block_of, new_keys
from tests.soak.claims import AT_EACH_AGENT, Log, Record, ResourceUsage, Snapshot, claims_of, rows_of
from tests.soak.client import HUNG_S, Judge, blank

WORK = {
    "agent 0": (*AT_EACH_AGENT, "peer_disk_hits", "disk_errors", "shared_errors"),
    "agent 1": AT_EACH_AGENT,
    "replica A": ("engine_loads",),
    "client 0": ("stored", "got", "loaded"),
    "requests": ("compared", "answers of router 0", "answers of router 1"),
}


def good_run(held: Callable[[int], ResourceUsage] = lambda _: ResourceUsage(80, 50, 20, 10)) -> Record:
    snapshots = [
        Snapshot(
            {name: Counter(dict.fromkeys(counters, i)) for name, counters in WORK.items()}, {"agent 0": held(i)}, 90
        )
        for i in range(43)
    ]
    faults, logs = Counter(kill_agent=1, fill_disk=1), [Log(process="agent 0", lines=1, size_bytes=80, tracebacks=0)]
    return Record(60, 100, faults, snapshots[:40], (snapshots[40], snapshots[41]), snapshots[42], 0, logs, seconds=61)


def failed(record: Record) -> set[str]:
    assert rows_of(record)
    return {claim.id.removeprefix("soak.") for claim in claims_of(record) if not claim.ok}


def test_a_good_run_passes_and_one_that_never_began_does_not() -> None:
    assert failed(good_run()) == set()
    assert {"minutes", "faults", "wrong_blocks", "descriptors", "after.disk_hits"} <= failed(Record(60, 100))


@pytest.mark.parametrize(
    ("process", "what", "claim"),
    [
        ("client 0", "wrong", "wrong_blocks"),
        ("client 0", "late", "late_calls"),
        ("client 0", "hung", "hung_calls"),
        ("requests", "hung", "hung_calls"),
        ("requests", "wrong", "wrong_answers"),
        ("requests", "failed", "failed_requests"),
    ],
)
def test_one_bad_call_fails_the_run(process: str, what: str, claim: str) -> None:
    record = good_run()
    record.last.counts[process][what] = 1
    assert failed(record) == {claim}


@pytest.mark.parametrize(
    ("process", "what"), [("agent 1", "shared_hits"), ("replica A", "engine_loads"), ("client 0", "loaded")]
)
def test_process_that_does_not_resume_work_fails_the_run(process: str, what: str) -> None:
    record = good_run()
    before, after = record.calm
    after.counts[process][what] = before.counts[process][what]
    assert failed(record) == {f"after.{what}"}


def test_a_run_that_could_save_late_needs_short_memory() -> None:
    record = good_run()
    record.saves_late = True
    assert failed(record) == {"memory_short"}
    for snapshot in record.snapshots[10:]:
        snapshot.counts["agent 0"]["memory_short"] = 1
    assert failed(record) == set()


def test_a_client_without_hits_between_two_faults_fails_the_run() -> None:
    record = good_run()
    record.snapshots[7].counts["client 0"]["got"] -= 1
    assert failed(record) == {"outages"}


def test_steady_growth_fails_the_run_but_warming_up_and_a_peak_do_not() -> None:
    leaks = good_run(lambda i: ResourceUsage(80 + i, 50 + i, 20 + i, 10 + i))
    assert failed(leaks) == {"memory.agent_0", "descriptors", "threads", "mappings"}
    assert failed(good_run(lambda i: ResourceUsage(500 if i == 39 else 10 * min(i, 9), 50, 20, 10))) == set()


def test_a_client_notices_one_wrong_byte_and_a_write_after_the_result(tmp_path: Path) -> None:
    judge, keys = Judge(tmp_path / "continued"), new_keys(3)
    blocks = [memoryview(bytearray(block_of(key, 5_000))) for key in keys]
    blocks[1][-1] ^= 1
    blank(blocks[2:])
    judge.blocks("load", keys, blocks, [True, True, False])
    assert (judge.seen.wrong, judge.seen.loaded) == (1, 2)
    judge.untouched(blocks[2:])
    blocks[2][9] = 0
    judge.untouched(blocks[2:])
    assert judge.seen.wrong == 2


def test_only_jobs_may_wait_for_a_stopped_agent(tmp_path: Path) -> None:
    judge, over_ms = Judge(continued := tmp_path / "continued"), -2_000 * int(HUNG_S)
    with judge.call("load", over_ms):
        pass
    continued.write_text("inf")
    for name in "load", "get_into":
        with judge.call(name, over_ms):
            pass
    assert (judge.seen.calls, judge.seen.late, judge.seen.hung) == (3, 2, 2)
