"""The bounds of the deletion log, and its file."""

import random
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from p2pkv.agent.deletions import files, log
from p2pkv.agent.deletions.files import FILE, LogFile, Record, read_mark
from p2pkv.agent.deletions.gate import PullGate
from p2pkv.agent.deletions.log import DeletionLog, Gap, Stream
from p2pkv.transport.base import CancelToken, PullRequest
from p2pkv.types import Status
from p2pkv.wire.deletions import Batch, DeleteBlocks, Entry, EvictCaches, ReleaseLease, RetireOrigins
from p2pkv.wire.eviction import Selection

DELETE = DeleteBlocks(7, [b"a block's hash"])
SAMPLE = [DELETE, EvictCaches(5, Selection(tenant="blue")), ReleaseLease("blue", "chat")]
GAP = Gap(Stream.BLOCKS)


def new_log(seed=0):
    return DeletionLog(random.Random(seed))


def add(deletions, content):
    return deletions.merge(Batch([deletions.next_entry(content)]))[0]


def loaded(directory, cell="cell"):
    (file := LogFile(directory, cell, deletions := new_log(1))).load()
    return file, deletions


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr("p2pkv.file_threads.SLOW_S", 60)


async def test_a_thousand_restarting_nodes_that_delete_constantly_stay_within_the_bounds(tmp_path, monkeypatch):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(files, "SLACK_BYTES", 1 << 16)
    (file, deletions), follower, body = loaded(tmp_path), new_log(2), new_log().next_entry(DELETE).body
    for restart in range(25):
        disk = deletions.position
        for origin in range(2_000 * restart, 2_000 * (restart + 1), 2):
            file.append(Record(deletions.merge(Batch([Entry(origin, 1, body), Entry(origin, 2, body)]))[0]))
            if excess := deletions.excess_origins():
                file.append(Record(add(deletions, excess)))
        await file.writer.flush()
        assert GAP not in deletions.merge(follower.after(deletions.position))[1]  # it still lists retired origins
        assert GAP not in follower.merge(deletions.after(follower.position))[1] + deletions.changes_after(disk)
        assert deletions.size_bytes <= 1 << 20 and (tmp_path / FILE).stat().st_size < 600_000
    assert len(deletions.position) <= log.ORIGINS_MAX and len(deletions.snapshot().retired) == log.RETIRED_MAX
    assert follower.position == deletions.position == loaded(tmp_path)[1].position


async def test_retirement_hides_no_missed_entry():
    deletions, gate = new_log(), PullGate(Mock(), AsyncMock())
    gate.open({})
    first = new_log(1).next_entry(DELETE)
    for entry in first, deletions.next_entry(RetireOrigins({first.origin: 1})):
        gate.on_learned([entry], deletions.merge(Batch([entry]))[1])
    assert GAP in deletions.changes_after({}) and GAP in new_log(2).merge(deletions.after({}))[1]
    gate.on_synced(9, {}, deletions.position)
    pulled = await gate.pull(AsyncMock(), PullRequest(9, 7, DELETE.keys, None, 60, None, CancelToken()))
    assert pulled.statuses == bytes([Status.MISS])


def test_entry_of_a_later_version_is_a_gap():
    assert new_log().merge(Batch([Entry(2, 1, b"\x91\x63")]))[1] == [GAP]


async def test_damaged_file_yields_its_intact_beginning(tmp_path):
    file, deletions = loaded(tmp_path)
    for content in SAMPLE:
        file.append(Record(add(deletions, content)))
        await file.writer.flush()
    assert not loaded(tmp_path, "another cell")[1]
    whole, lengths = (tmp_path / FILE).read_bytes(), set()
    for at in range(len(whole)):
        for content in whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]:
            (tmp_path / FILE).write_bytes(content)
            changes = loaded(tmp_path)[1].changes_after({})
            assert changes == SAMPLE[: len(changes)]
            lengths.add(len(changes))
    assert lengths >= {0, 1, 2}


async def test_deleted_file_is_written_again(tmp_path):
    file, deletions = loaded(tmp_path)
    for content in SAMPLE[:2]:
        (tmp_path / FILE).unlink(missing_ok=True)
        file.append(Record(add(deletions, content)))
        await file.writer.flush()
    file.writer.tick()
    await file.writer.flush()
    assert not file.writer.problem and loaded(tmp_path)[1].changes_after({}) == SAMPLE[:2]


def test_format_1_opens():
    directory = Path(__file__).with_name("format-1")
    _, deletions = loaded(directory)
    assert deletions.changes_after({}) == SAMPLE
    assert deletions.changes_after(read_mark((directory / "deletions").read_bytes(), "cell").position) == SAMPLE[1:]
