"""No node that has caught up has a deleted block, whatever was away, and none removes what no deletion has named.

DELETION_SEEDS=1000 searches longer.
"""

import os
import time
from collections import Counter
from unittest.mock import AsyncMock

import pytest

from p2pkv.agent.deletions import age_gossip, changes, engines, gate, late_uploads, log, replica, summary
from p2pkv.wire.deletions import UploadsSwept
from tests.unit.agent.deletions.simulated_uploads import StillUnread, WorldWithUploads, Writer
from tests.unit.agent.deletions.simulation import RemovedUnnamed, Resurrected, World, simulate

SEEDS = int(os.environ.get("DELETION_SEEDS", "12"))


@pytest.fixture
def run(tmp_path, monkeypatch, caplog):
    caplog.set_level("ERROR")
    monkeypatch.setattr(os, "fdatasync", lambda fd: None)
    monkeypatch.setattr(replica, "POLL_S", 0.2)
    monkeypatch.setattr(late_uploads, "UPLOAD_S", 4)
    for module in late_uploads, replica:
        monkeypatch.setattr(module, "TURN_S", 1)
    now = time.time

    def seeds(count, *, tight, world=World):
        if tight:
            monkeypatch.setattr(log, "STREAM_BYTES_MAX", 4 * log.ENTRY_OVERHEAD_BYTES)
            monkeypatch.setattr(log, "ORIGINS_MAX", 4)
            monkeypatch.setattr(summary, "ROWS_MAX", 4)
            monkeypatch.setattr(gate, "RECENT_BYTES_MAX", 3 * log.ENTRY_OVERHEAD_BYTES)
            monkeypatch.setattr(replica, "BATCH_BYTES", 0)
        with monkeypatch.context() as clock:

            def step_clock(seconds):
                clock.setattr(time, "time", lambda: now() + seconds)

            return sum((simulate(seed, tmp_path, step_clock, world) for seed in range(count)), Counter())

    return seeds


@pytest.mark.parametrize("tight", [False, True], ids=["default limits", "tight limits"])
def test_deleted_blocks_stay_deleted_and_stored_ones_stay(run, tight):
    counts = run(SEEDS, tight=tight)
    assert counts["fetched"] and counts["stored again"] and (counts["emptied"] or not tight), counts
    assert counts["removed from engines"], counts


@pytest.mark.parametrize("tight", [False, True], ids=["default limits", "tight limits"])
def test_late_uploads_undo_no_deletion(run, monkeypatch, tight):
    if tight:
        monkeypatch.setattr(late_uploads, "BYTES_MAX", 0)
    assert run(SEEDS // 2, tight=False, world=WorldWithUploads)["landed late"]


@pytest.mark.parametrize(
    ("owner", "guard", "without"),
    [
        (replica.Deletions, "_sync_with_any", AsyncMock(return_value=True)),
        (log.DeletionLog, "changes_after", lambda *_: []),
        (replica.Deletions, "_sync_later", lambda *_: None),
        (gate.PullGate, "_must_wait", lambda *_: False),
        (gate.PullGate, "pulls_of", lambda *_: set()),
        (engines.EngineDeletions, "on_logged", lambda *_: None),
        (engines.EngineDeletions, "_after", lambda *_: []),
        (age_gossip.AgeGossip, "on_engine", lambda *_: None),
    ],
    ids=[
        *("sync at startup", "catch-up of restored tiers", "periodic sync", "sync before a pull", "pulls in flight"),
        *("connected engines", "catch-up of engines", "age of engines"),
    ],
)
def test_each_guard_is_needed(run, monkeypatch, owner, guard, without):
    monkeypatch.setattr(owner, guard, without)
    with pytest.raises(Resurrected):
        run(200, tight=False)


@pytest.mark.parametrize(
    ("owner", "guard", "without", "error"),
    [
        (gate.PullGate, "_may_read_late_upload", lambda *_: False, Resurrected),
        (late_uploads.LostWriters, "exist", lambda *_: False, Resurrected),
        (Writer, "has_lost_uploads", lambda *_: False, Resurrected),
        (replica, "_reports_late_uploads", lambda *_: False, Resurrected),
        (replica, "_has_silent_writer", lambda *_: False, Resurrected),
        (replica.Deletions, "_sweep", lambda self, sweep: self.publish(UploadsSwept(sweep.until)), Resurrected),
        (late_uploads.LateUploads, "_close", lambda *_: None, StillUnread),
    ],
    ids=["reads", "crashed writers", "failed uploads", "peers' reports", "silent writers", "sweep", "end of the sweep"],
)
def test_each_guard_against_late_uploads_is_needed(run, monkeypatch, owner, guard, without, error):
    monkeypatch.setattr(owner, guard, without)
    with pytest.raises(error):
        run(40, tight=False, world=WorldWithUploads)


def test_gap_without_a_scope_removes_unnamed_blocks(run, monkeypatch):
    monkeypatch.setattr(changes.Gap, "within", lambda scope: changes.Gap(scope.stream))
    with pytest.raises(RemovedUnnamed):
        run(200, tight=True)
