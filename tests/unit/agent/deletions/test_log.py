"""The bounds of the deletion log, and its file."""

import random
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from p2pkv.agent.deletions import files, log, summary
from p2pkv.agent.deletions.changes import Gap, covering
from p2pkv.agent.deletions.files import FILE, LogFile, Record, read_mark
from p2pkv.agent.deletions.gate import PullGate
from p2pkv.agent.deletions.log import DeletionLog
from p2pkv.errors import InvalidArgument
from p2pkv.transport.base import CancelToken, PullRequest
from p2pkv.types import Status
from p2pkv.wire.deletions import Batch, DeleteBlocks, Entry, EvictCaches, ReleaseLease, RetireOrigins, Stream
from p2pkv.wire.eviction import Selection
from tests.unit.agent.nodes import BLUE, RED

DELETE = DeleteBlocks(7, [b"a block's hash"])
SAMPLE = [DELETE, EvictCaches(5, Selection(tenant="blue")), ReleaseLease("blue", "chat")]
GAP = Gap(Stream.BLOCKS, namespace=DELETE.namespace)


def new_log(seed=0):
    return DeletionLog(random.Random(seed))


def add(deletions, content):
    return deletions.merge(Batch([deletions.next_entry(content)]))[0]


def gaps(changes):
    return [change for change in changes if isinstance(change, Gap)]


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
        assert not gaps(deletions.merge(follower.after(deletions.position))[1])  # it still lists retired origins
        assert not gaps(follower.merge(deletions.after(follower.position))[1] + deletions.changes_after(disk))
        assert deletions.size_bytes <= 1 << 20 and (tmp_path / FILE).stat().st_size < 600_000
    assert len(deletions.position) <= log.ORIGINS_MAX and len(deletions.snapshot().retired) == log.RETIRED_MAX
    assert follower.position == deletions.position == loaded(tmp_path)[1].position


async def test_retirement_hides_no_missed_entry():
    deletions, gate = new_log(), PullGate(Mock(), AsyncMock())
    gate.open({})
    first = new_log(1).next_entry(DELETE)
    gate.on_learned([first], deletions.merge(Batch([first])).changes)
    retirement = deletions.next_entry(RetireOrigins({first.origin: 1}))
    gate.on_learned([retirement], deletions.merge(Batch([retirement])).changes)
    assert GAP in deletions.changes_after({}) and GAP in new_log(2).merge(deletions.after({}))[1]
    gate.on_synced(9, {}, deletions.position)
    pulled = await gate.pull(AsyncMock(), PullRequest(9, 7, DELETE.keys, None, 60, None, CancelToken()))
    assert pulled.statuses == bytes([Status.MISS])


def test_entry_of_a_later_version_is_a_gap():
    assert new_log().merge(Batch([Entry(2, 1, b"\x91\x63")]))[1] == [Gap(Stream.BLOCKS)]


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


def test_two_retirements_of_the_same_origins_are_no_gap():
    deletions = new_log()
    other = new_log(1)
    entry = new_log(2).next_entry(DELETE)
    for replica in deletions, other:
        replica.merge(Batch([entry]))
    add(deletions, RetireOrigins({entry.origin: 1}))
    between = deletions.position
    deletions.merge(add(other, RetireOrigins({entry.origin: 1})))
    assert not gaps(deletions.changes_after(between))
    assert gaps(deletions.changes_after({})) == [GAP]


def test_unreadable_entry_is_a_gap_only_within_its_scopes():
    entry = msgspec.structs.replace(new_log(1).next_entry(DELETE, BLUE), body=b"\x91\x63")
    [gap] = new_log().merge(Batch([entry])).changes
    assert gap.covers(BLUE) and not gap.covers(RED)


def test_entry_that_no_agent_could_decode_is_refused():
    with pytest.raises(InvalidArgument, match="deletion log"):
        new_log().next_entry(ReleaseLease("blue", "x" * 10_000))


def test_gap_covers_only_the_tenants_of_the_missed_entries(monkeypatch):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 1)
    deletions = new_log()
    follower = new_log(1)
    follower.merge(add(deletions, EvictCaches(1, Selection())))
    add(deletions, EvictCaches(2, Selection(tenant="blue")))
    [gap] = deletions.changes_after(follower.position)
    assert follower.merge(deletions.after(follower.position)).changes == [gap]
    assert gap.covers(BLUE) and not gap.covers(RED)


@pytest.mark.parametrize(("varied", "spares_others"), [("cache_salt", True), ("model", True), ("tenant", False)])
def test_summary_stays_bounded_and_covers_every_dropped_entry(monkeypatch, varied, spares_others):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 1)
    monkeypatch.setattr(summary, "ROWS_MAX", 8)
    monkeypatch.setattr(summary, "SCOPES_MAX", 8)
    deletions = new_log()
    layouts = [BLUE.replace(**{varied: str(number)}) for number in range(50)]
    for layout in layouts:
        deletions.merge(Batch([deletions.next_entry(DeleteBlocks(layout.namespace, DELETE.keys), layout)]))
    missed = deletions.changes_after({})
    assert len(missed) <= 16 and all(covering(missed, layout) for layout in layouts)
    assert bool(covering(missed, RED)) != spares_others


@pytest.mark.parametrize(("boot_id", "age_s"), [("first", 900), ("second", 50)])
async def test_saved_entry_ages_only_by_a_clock_that_has_kept_running(tmp_path, boot_id, age_s):
    clock = Mock(return_value=100.0)
    deletions = DeletionLog(random.Random(0), clock)
    file = LogFile(tmp_path, "cell", deletions, "first")
    file.append(Record(add(deletions, DELETE)))
    clock.return_value = 150.0
    file.append(Record(Batch()))
    await file.writer.flush()
    restarted = DeletionLog(random.Random(1), lambda: 1_000.0)
    LogFile(tmp_path, "cell", restarted, boot_id).load()
    assert [entry.age_s for entry in restarted.snapshot().entries] == [age_s]


def test_many_origins_with_the_same_tenants_do_not_widen_a_gap(monkeypatch):
    monkeypatch.setattr(log, "STREAM_BYTES_MAX", 1)
    monkeypatch.setattr(summary, "ROWS_MAX", 64)
    deletions = new_log()
    layouts = [BLUE.replace(tenant=str(number)) for number in range(20)]
    for seed in range(1, 41):
        author = new_log(seed)
        for layout in layouts:
            deletions.merge(add(author, EvictCaches(1, Selection(layout.tenant))))
    batch = msgspec.msgpack.decode(msgspec.msgpack.encode(deletions.after({})), type=Batch)
    missed = new_log(99).merge(batch).changes
    assert len(batch.summary) <= 64 + len(layouts)
    assert all(covering(missed, layout) for layout in layouts) and not covering(missed, RED)
