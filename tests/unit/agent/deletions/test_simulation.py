"""No node that has caught up has a deleted block, whatever was away, and none removes what no deletion has named.

DELETION_SEEDS=1000 searches longer.
"""

import os
import time
from collections import Counter
from unittest.mock import AsyncMock

import pytest

from p2pkv.agent.deletions import changes, gate, log, replica, summary
from tests.unit.agent.deletions.simulation import RemovedUnnamed, Resurrected, simulate

SEEDS = int(os.environ.get("DELETION_SEEDS", "12"))


@pytest.fixture
def run(tmp_path, monkeypatch, caplog):
    caplog.set_level("ERROR")
    monkeypatch.setattr(os, "fdatasync", lambda fd: None)
    monkeypatch.setattr(replica, "POLL_S", 0.2)
    now = time.time

    def seeds(count, *, tight):
        if tight:
            monkeypatch.setattr(log, "STREAM_BYTES_MAX", 4 * log.ENTRY_OVERHEAD_BYTES)
            monkeypatch.setattr(log, "ORIGINS_MAX", 4)
            monkeypatch.setattr(summary, "ROWS_MAX", 4)
            monkeypatch.setattr(gate, "RECENT_BYTES_MAX", 3 * log.ENTRY_OVERHEAD_BYTES)
            monkeypatch.setattr(replica, "BATCH_BYTES", 0)
        with monkeypatch.context() as clock:
            runs = (
                simulate(n, tmp_path, lambda s: clock.setattr(time, "time", lambda: now() + s)) for n in range(count)
            )
            return sum(runs, Counter())

    return seeds


@pytest.mark.parametrize("tight", [False, True], ids=["default limits", "tight limits"])
def test_deleted_blocks_stay_deleted_and_stored_ones_stay(run, tight):
    counts = run(SEEDS, tight=tight)
    assert counts["fetched"] and counts["stored again"] and (counts["emptied"] or not tight), counts


@pytest.mark.parametrize(
    ("owner", "guard", "without"),
    [
        (replica.Deletions, "_sync_with_any", AsyncMock(return_value=True)),
        (log.DeletionLog, "changes_after", lambda *_: []),
        (replica.Deletions, "_sync_later", lambda *_: None),
        (gate.PullGate, "_must_wait", lambda *_: False),
        (gate.PullGate, "pulls_of", lambda *_: set()),
    ],
    ids=["sync at startup", "catch-up of restored tiers", "periodic sync", "sync before a pull", "pulls in flight"],
)
def test_each_guard_is_needed(run, monkeypatch, owner, guard, without):
    monkeypatch.setattr(owner, guard, without)
    with pytest.raises(Resurrected):
        run(200, tight=False)


def test_gap_without_a_scope_removes_unnamed_blocks(run, monkeypatch):
    monkeypatch.setattr(changes.Gap, "within", lambda scope: changes.Gap(scope.stream))
    with pytest.raises(RemovedUnnamed):
        run(200, tight=True)
