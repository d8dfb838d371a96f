"""Tests of the disk tier's store: after any exit or damage, each block is either intact or a miss."""

from __future__ import annotations

import errno
import os
import random
import shutil
import zipfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv.errors import ConfigError
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import BLOCKS, LOCK, MANIFEST, replace_fd
from p2pkv.store.disk_manifest import FORMAT
from p2pkv.store.disks import LARGE_BLOCK_BYTES, TURN_WRITES_MAX, Disks
from p2pkv.store.journal import RECORD_BYTES, count_blocks
from p2pkv.types import Layout
from tests.unit.store.disk_blocks import MIB, SIZE, content, get, put

MakeLayout = Callable[..., Layout]
Key = Callable[[int], bytes]


@pytest.fixture(autouse=True)
def close_abandoned_stores() -> Iterator[None]:
    """Close the stores that a test leaves open, for example to simulate a crash."""
    still_open: list[DiskStore] = []
    open_store = DiskStore.open
    close_store = DiskStore.close

    def tracked_open(*arguments: Any, **options: Any) -> DiskStore:
        disk = open_store(*arguments, **options)
        still_open.append(disk)
        return disk

    def tracked_close(disk: DiskStore) -> None:
        still_open.remove(disk)
        close_store(disk)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DiskStore, "open", tracked_open)
        patch.setattr(DiskStore, "close", tracked_close)
        yield
    for disk in still_open:
        disk.close()


def test_blocks_survive_restart(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(SIZE)
    disk = DiskStore.open(tmp_path, 16 * MIB)
    assert disk.register(ours)
    for i in range(50):
        assert put(disk, ours.namespace, key(i), content(i))
    assert disk.delete(ours.namespace, [key(7), key(99)]) == [key(7)]
    disk = reopened(tmp_path)  # without closing it, as if the process had been killed
    assert disk.restored_blocks == 49
    for i in range(50):
        assert get(disk, ours.namespace, key(i)) == (None if i == 7 else content(i))
    assert put(disk, ours.namespace, key(7), content(70)), "what was restored lies where nothing is written to"
    assert get(disk, ours.namespace, key(7)) == content(70)
    assert all(get(disk, ours.namespace, key(i)) == content(i) for i in range(50) if i != 7)


def test_retired_blocks_survive_a_clean_restart(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(SIZE)
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        disk.register(ours)
        disk.core.set_retired(ours.namespace, True)
        for i in range(5):
            assert put(disk, ours.namespace, key(i), content(i))
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        assert (disk.restored_blocks, disk.startup_loss) == (5, None)


def reopened(path: Path, capacity: int = 16 * MIB) -> DiskStore:
    """Reopen the directory as a new process would, after the old one died and lost its lock."""
    copy = path.with_name(path.name + "'")
    copy.mkdir()
    for file in path.iterdir():
        os.link(file, copy / file.name) if file.name != "lock" else None
    return DiskStore.open(copy, capacity)


def test_a_full_disk_tier_keeps_what_was_used_last(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(SIZE)
    disk = DiskStore.open(tmp_path, 8 * MIB)
    disk.register(ours)
    for i in range(200):
        assert put(disk, ours.namespace, key(i), content(i))
        assert get(disk, ours.namespace, key(0)) == content(0), "used all the time"
    kept = [i for i in range(200) if get(disk, ours.namespace, key(i))]
    assert kept[0] == 0 and kept[1:] == list(range(201 - len(kept), 200)) and len(kept) > 30
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 8 * MIB
    again = reopened(tmp_path, 8 * MIB)
    assert [i for i in range(200) if get(again, ours.namespace, key(i))] == kept


@pytest.mark.parametrize("seed", range(4))
def test_truncated_journal_loses_only_its_tail(tmp_path: Path, layout: MakeLayout, key: Key, seed: int) -> None:
    ours, rng = layout(SIZE), random.Random(seed)
    disk = DiskStore.open(tmp_path, 16 * MIB)
    disk.register(ours)
    for i in range(20):
        put(disk, ours.namespace, key(i), content(i))
    [journal] = tmp_path.glob("journal-*")
    length = rng.randrange(journal.stat().st_size)
    os.truncate(journal, length)
    with open(journal, "r+b") as file:  # and a damaged record in the middle
        hit = rng.randrange(max(1, length // RECORD_BYTES))
        file.seek(hit * RECORD_BYTES + rng.randrange(RECORD_BYTES))
        file.write(b"\xee\x11")
    again = reopened(tmp_path)
    found = {i for i in range(20) if get(again, ours.namespace, key(i)) == content(i)}
    whole = set(range(length // RECORD_BYTES))
    assert found <= whole and len(whole - found) <= 2


def test_a_torn_block_is_never_served(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(SIZE)
    disk = DiskStore.open(tmp_path, 16 * MIB)
    disk.register(ours)
    for i in range(3):
        put(disk, ours.namespace, key(i), content(i))
    offset = disk._core.lookup_range(ours.namespace, [key(1)])[0].offset
    with open(tmp_path / BLOCKS, "r+b") as file:
        file.seek(offset + 50_000)
        file.write(b"somebody else's")
    again = reopened(tmp_path)
    assert [get(again, ours.namespace, key(i)) for i in range(3)] == [content(0), b"", content(2)]
    again.discard_corrupt(ours.namespace, key(1))
    assert get(again, ours.namespace, key(1)) is None and again.counters.bad_blocks == 1


def test_a_block_is_written_once(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours, paths = layout(SIZE), [str(tmp_path / name) for name in "ab"]
    for order, written in (paths, True), (paths[::-1], False):
        with closing(Disks(order, 16 * MIB)) as disks:
            assert disks.register(ours) and put(disks, ours.namespace, key(1), content(1)) == written


def test_two_agents_do_not_share_a_directory(tmp_path: Path) -> None:
    first = DiskStore.open(tmp_path, 16 * MIB)
    with pytest.raises(ConfigError, match="another agent uses this disk tier directory"):
        DiskStore.open(tmp_path, 16 * MIB)
    with pytest.raises(ConfigError, match="another agent uses this disk tier directory"):
        DiskStore.check(tmp_path, 16 * MIB)
    DiskStore.check(tmp_path, 16 * MIB, running=True)
    first.close()
    DiskStore.open(tmp_path, 16 * MIB).close()


def test_a_format_of_a_later_version_is_left_alone(tmp_path: Path) -> None:
    DiskStore.open(tmp_path, 16 * MIB).close()
    manifest = msgspec.json.decode((tmp_path / MANIFEST).read_bytes())
    (tmp_path / MANIFEST).write_bytes(msgspec.json.encode(manifest | {"format": FORMAT + 1}))
    with pytest.raises(ConfigError, match="later version"):
        DiskStore.open(tmp_path, 16 * MIB)


def test_capacity_above_free_space_is_rejected(tmp_path: Path) -> None:
    for use in (DiskStore.check, DiskStore.open):
        with pytest.raises(ConfigError, match="exceeds the free disk space"):
            use(tmp_path / "new" / "one", 1 << 60)
        DiskStore.check(tmp_path / "new" / "one", 16 * MIB)


def test_restart_on_a_nearly_full_file_system_needs_room_only_for_the_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    DiskStore.open(tmp_path, 64 * MIB).close()
    system = SimpleNamespace(f_frsize=1024, f_bavail=256)  # half of the journal's share
    monkeypatch.setattr(os, "statvfs", lambda path: system)
    DiskStore.open(tmp_path, 64 * MIB).close()
    with pytest.raises(ConfigError, match="exceeds the free disk space"):
        DiskStore.open(tmp_path, 65 * MIB)
    system.f_bavail = 0
    with pytest.raises(ConfigError, match="exceeds the free disk space"):
        DiskStore.open(tmp_path, 64 * MIB)


def failing(number: int) -> Callable[..., int]:
    def fail(*args: object) -> int:
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS, errno.EIO], ids=errno.errorcode.get)
def test_unwritable_device_is_still_read(
    tmp_path: Path, layout: MakeLayout, key: Key, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    ours = layout(SIZE)
    disk = DiskStore.open(tmp_path, 16 * MIB)
    assert disk.register(ours) and put(disk, ours.namespace, key(9), content(9))
    replace_fd(disk._fd, os.open(tmp_path / BLOCKS, os.O_RDONLY))
    monkeypatch.setattr(os, "replace", failing(number))
    for i in range(ERRORS_IN_A_ROW):
        assert not disk.full
        assert not put(disk, ours.namespace, key(i), content(i))
    assert disk.full and not disk.paused and disk.stats().blocks_writing == 0
    assert not disk.register(layout(2 * SIZE)) and disk.layouts() == [ours]
    assert get(disk, ours.namespace, key(9)) == content(9)


def test_a_new_layout_displaces_an_empty_one_or_else_the_least_recently_written(
    tmp_path: Path, layout: MakeLayout, key: Key, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pkv.store.disk_manifest.NAMESPACES_MAX", 4)
    a, empty, b, c, d, e = (layout(SIZE, revision=str(step)) for step in range(6))
    disk = DiskStore.open(tmp_path, 16 * MIB)
    for each in a, empty, b, c:
        assert disk.register(each) and (each is empty or put(disk, each.namespace, key(0), content(0)))
    assert disk.register(d) and disk.layouts() == [a, b, c, d]
    assert not disk.discards.recent()
    assert disk.register(a) and disk.register(e) and disk.layouts() == [c, d, a, e], "d awaits its first write"
    assert put(disk, d.namespace, key(0), content(0)) and get(disk, b.namespace, key(0)) is None
    [report] = disk.discards.recent()
    assert "dropped 1 blocks" in report and "at most 4 layouts" in report
    assert disk.register(b)
    again = reopened(tmp_path)
    assert [each for each in (a, b, c, d, e) if again.count(each.namespace)] == [a, d], "what was dropped stays gone"


def test_other_devices_survive_a_failure(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(SIZE)
    disks = Disks([str(tmp_path / name) for name in "ab"], 16 * MIB)
    assert disks.register(ours) and all(put(disks, ours.namespace, key(i), content(i)) for i in range(40))
    os.truncate(tmp_path / "a" / BLOCKS, 0)
    found = sum(get(disks, ours.namespace, key(i)) == content(i) for i in range(40))
    assert 10 <= found == disks.all[1].count(ours.namespace) <= 30
    assert [each.paused for each in (*disks.all, disks)] == [True, False, False] and disks.errors == ERRORS_IN_A_ROW
    assert all(put(disks, ours.namespace, key(i), content(i)) for i in range(40, 60))
    assert all(get(disks, ours.namespace, key(i)) == content(i) for i in range(40, 60))
    assert (disks.stats().blocks_live, disks.stats().leases) == (60 - ERRORS_IN_A_ROW, 0), "unreadable ones are dropped"


def test_large_blocks_go_to_the_disks_in_turn(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours, block = layout(LARGE_BLOCK_BYTES), bytes(LARGE_BLOCK_BYTES)
    with closing(Disks([str(tmp_path / name) for name in "abcd"], 8 * LARGE_BLOCK_BYTES)) as disks:
        assert disks.register(ours)
        for rounds in 1, 2:
            assert all(put(disks, ours.namespace, key(4 * rounds + i), block) for i in range(4))
            assert [disk.count(ours.namespace) for disk in disks.all] == [rounds] * 4
        assert not put(disks, ours.namespace, key(4), block), "a block is written once"


def test_a_large_block_goes_to_another_disk_if_one_has_no_room(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours, block = layout(LARGE_BLOCK_BYTES), bytes(LARGE_BLOCK_BYTES)
    with closing(Disks([str(tmp_path / name) for name in "ab"], 8 * LARGE_BLOCK_BYTES)) as disks:
        assert disks.all[1].register(ours)
        assert all(put(disks, ours.namespace, key(i), block) for i in range(2))
        assert disks.all[1].count(ours.namespace) == 2


def test_a_congested_disk_loses_its_turn(tmp_path: Path) -> None:
    with closing(Disks([str(tmp_path / name) for name in "ab"], 16 * MIB)) as disks, ExitStack() as in_flight:
        choices = [in_flight.enter_context(disks._turn(disks.all)) for _ in range(2 * TURN_WRITES_MAX + 1)]
        assert list(map(len, choices)) == [1] * 2 * TURN_WRITES_MAX + [2]


def test_a_journal_cut_at_every_byte_keeps_its_whole_records(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(1_000)
    with closing(DiskStore.open(tmp_path, 4 * MIB)) as disk:
        assert disk.register(ours) and all(put(disk, ours.namespace, key(i), content(i, 1_000)) for i in range(2))
    whole = next(tmp_path.glob("journal-*")).read_bytes()
    for length in range(len(whole), RECORD_BYTES - 2, -1):
        next(tmp_path.glob("journal-*")).write_bytes(whole[:length])
        with closing(DiskStore.open(tmp_path, 4 * MIB)) as disk:
            kept = [content(i, 1_000) if i < length // RECORD_BYTES else None for i in range(2)]
            assert [get(disk, ours.namespace, key(i), 1_000) for i in range(2)] == kept


@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_a_directory_of_every_format_opens(tmp_path: Path, version: int) -> None:
    """Each archive was written by its version: blocks a, b and c, of which b was deleted."""
    with zipfile.ZipFile(Path(__file__).with_name(f"disk-format-{version}.zip")) as archive:
        archive.extractall(tmp_path)
    with closing(DiskStore.open(tmp_path, 4 * MIB)) as disk:
        [ours] = disk.layouts()
        found = [get(disk, ours.namespace, 32 * name, 1_000) for name in (b"a", b"b", b"c")]
    assert found == [1_000 * b"a", None, 1_000 * b"c"]


def test_a_new_journal_has_one_record_of_each_block_whatever_its_size(
    tmp_path: Path, layout: MakeLayout, key: Key
) -> None:
    """Large blocks lie in extents of several units."""
    disk = DiskStore.open(tmp_path, 64 * MIB)
    for size in SIZE, 3 * MIB:
        ours = layout(size, revision=str(size))
        assert disk.register(ours) and all(put(disk, ours.namespace, key(i), bytes(size)) for i in range(4))
    again = reopened(tmp_path, 64 * MIB)
    [journal] = again.directory.glob("journal-*")
    assert journal.stat().st_size == 8 * RECORD_BYTES and reopened(again.directory, 64 * MIB).restored_blocks == 8


def test_journal_is_compacted(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(1_000)
    disk = DiskStore.open(tmp_path, 8 * MIB)
    disk.register(ours)
    for i in range(3_000):
        put(disk, ours.namespace, key(i), content(i, 1_000))
    [journal] = tmp_path.glob("journal-*")
    assert journal.name > "journal-00000001" and journal.stat().st_size < 3_000 * RECORD_BYTES / 2
    kept = [i for i in range(3_000) if get(disk, ours.namespace, key(i), 1_000)]
    again = reopened(tmp_path, 8 * MIB)
    assert [i for i in range(3_000) if get(again, ours.namespace, key(i), 1_000) == content(i, 1_000)] == kept


@pytest.mark.parametrize(("before", "after"), [(16 * MIB, 8 * MIB), (8 * MIB, 16 * MIB)])
def test_capacity_change_keeps_blocks_that_fit(tmp_path, layout, key, before, after):
    ours, disk = layout(SIZE), DiskStore.open(tmp_path, before)
    disk.register(ours)
    for i in range(200):
        assert put(disk, ours.namespace, key(i), content(i))
    disk = reopened(tmp_path, after)
    assert sum(file.stat().st_size for file in disk.directory.iterdir()) <= after
    assert put(disk, ours.namespace, key(200), content(200))
    found = {i: block for i in range(201) if (block := get(disk, ours.namespace, key(i))) is not None}
    assert len(found) > 30 and all(block == content(i) for i, block in found.items())


def filled(path: Path, ours: Layout, key: Key) -> DiskStore:
    disk = DiskStore.open(path, 16 * MIB)
    assert disk.register(ours) and all(put(disk, ours.namespace, key(i), content(i)) for i in range(10))
    return disk


def test_stray_files_are_neither_read_nor_deleted(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    filled(tmp_path, layout(SIZE), key).close()
    files = [
        "journal-00000001.bak",
        "journal-00000001~",
        "journal-",
        "journal-7",
        "blocks.old",
        ".nfs0001",
        ".DS_Store",
    ]
    directories = ["lost+found", "journal-old", "journal-00000003"]
    for name in files:
        (tmp_path / name).write_bytes(b"mine" * 100)
    for name in directories:
        (tmp_path / name).mkdir()
    (tmp_path / "dangling").symlink_to("nowhere")
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        assert disk.restored_blocks == 10
    assert all((tmp_path / name).read_bytes() == b"mine" * 100 for name in files)
    assert all((tmp_path / name).is_dir() for name in directories)


DAMAGE: dict[str, tuple[Callable[[Path], object], bool]] = {  # and whether the blocks survive it in a running agent
    "directory deleted": (shutil.rmtree, False),
    "blocks deleted": (lambda path: (path / BLOCKS).unlink(), False),
    "blocks truncated": (lambda path: os.truncate(path / BLOCKS, 0), False),
    "journal deleted": (lambda path: next(path.glob("journal-*")).unlink(), True),
    "journal truncated": (lambda path: os.truncate(next(path.glob("journal-*")), 0), True),
    "manifest deleted": (lambda path: (path / MANIFEST).unlink(), True),
    "lock deleted": (lambda path: (path / LOCK).unlink(), True),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_files_are_recreated(tmp_path: Path, layout: MakeLayout, key: Key, damage: str) -> None:
    ours, path, (do, survive) = layout(SIZE), tmp_path / "disk", DAMAGE[damage]
    with closing(filled(path, ours, key)) as disk:
        do(path)
        disk.check_files()
        disk.check_files()
        assert disk.count(ours.namespace) == 10 * survive
        assert survive or all(put(disk, ours.namespace, key(i), content(i)) for i in range(10))
        with pytest.raises(ConfigError, match="another agent"):
            DiskStore.open(path, 16 * MIB)
    with closing(DiskStore.open(path, 16 * MIB)) as disk:
        assert all(get(disk, ours.namespace, key(i)) == content(i) for i in range(10))


def test_blocks_truncated_while_stopped_are_not_announced(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours = layout(SIZE)
    with closing(filled(tmp_path, ours, key)) as disk:
        offsets = sorted(block.offset for block in disk._core.lookup_range(ours.namespace, [key(i) for i in range(10)]))
    os.truncate(tmp_path / BLOCKS, offsets[4] + 1)
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        found = [block for i in range(10) if (block := get(disk, ours.namespace, key(i))) is not None]
        assert len(found) == disk.restored_blocks == 4 and all(found)


def journal_of(path: Path) -> Path:
    return next(path.glob("journal-*"))


def damage_every_other_record(path: Path) -> None:
    records = journal_of(path).read_bytes()
    journal_of(path).write_bytes(bytes(byte ^ (at % (2 * RECORD_BYTES) == 20) for at, byte in enumerate(records)))


LOSSES: dict[str, tuple[Callable[[Path], object], str, int | None, int | None]] = {  # lost after a stop; after a crash
    "manifest deleted": (lambda path: (path / MANIFEST).unlink(), "manifest.json is missing", 10, 10),
    "manifest damaged": (lambda path: (path / MANIFEST).write_text("{"), "manifest.json is damaged", 10, 10),
    "journal deleted": (lambda path: journal_of(path).unlink(), "journal is missing", 10, None),
    "journal emptied": (lambda path: os.truncate(journal_of(path), 0), "journal is missing or empty", 10, None),
    "journal damaged": (damage_every_other_record, "5 damaged records", 5, 5),
    "blocks deleted": (lambda path: (path / BLOCKS).unlink(), "deleted or truncated", 10, 10),
    "both deleted": (lambda path: (journal_of(path).unlink(), (path / MANIFEST).unlink()), "missing", None, None),
}


@pytest.mark.parametrize("crashed", [False, True])
@pytest.mark.parametrize("damage", LOSSES)
def test_a_loss_while_stopped_is_reported_once(
    tmp_path: Path, layout: MakeLayout, key: Key, damage: str, crashed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    do, cause, *lost = LOSSES[damage]
    with closing(filled(tmp_path / "stopped", layout(SIZE), key)):
        shutil.copytree(tmp_path / "stopped", tmp_path / "crashed")
    do(path := tmp_path / ("crashed" if crashed else "stopped"))
    DiskStore.check(path, 16 * MIB)
    with closing(DiskStore.open(path, 16 * MIB)) as disk:
        assert disk.startup_loss is not None and disk.startup_loss.blocks == lost[crashed]
        assert disk.counters.bad_blocks == (lost[crashed] or 1)
    with closing(DiskStore.open(path, 16 * MIB)) as disk:
        assert disk.startup_loss is None
    [warning] = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert cause in warning and str(path) in warning


def test_a_shortened_journal_is_reported(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    filled(tmp_path, layout(SIZE), key).close()
    os.truncate(journal_of(tmp_path), 7 * RECORD_BYTES)
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        assert disk.startup_loss == (3, "the journal is incomplete")


def test_a_deleted_directory_is_reported(tmp_path: Path, layout: MakeLayout) -> None:
    for loss in None, (None, "its files were deleted"):
        with closing(DiskStore.open(tmp_path / "disk", 16 * MIB, state_dir=tmp_path)) as disk:
            assert disk.startup_loss == loss
        shutil.rmtree(tmp_path / "disk")


@pytest.mark.parametrize("crashed", [False, True])
def test_only_a_lowered_capacity_loses_blocks_of_a_full_disk(
    tmp_path: Path, layout: MakeLayout, key: Key, crashed: bool
) -> None:
    ours, disk = layout(SIZE), DiskStore.open(tmp_path / "disk", 16 * MIB)
    assert disk.register(ours) and all(put(disk, ours.namespace, key(i), content(i)) for i in range(200))
    disk.delete(ours.namespace, [key(199)])
    for capacity in 16 * MIB, 8 * MIB:
        before = disk.count(ours.namespace)
        if not crashed:
            disk.close()
        disk = reopened(disk.directory, capacity)
        lost = (before - disk.restored_blocks, "disk.capacity was lowered")
        assert disk.startup_loss == (None if capacity == 16 * MIB else lost)


def test_a_touched_prompt_is_evicted_from_its_end(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    ours, prompt = layout(SIZE), [key(i) for i in range(10)]
    with closing(filled(tmp_path, ours, key)) as disk:
        disk.touch(ours.namespace, prompt)
        assert disk.evictable(ours.namespace, 10) == prompt[::-1]
    with closing(DiskStore.open(tmp_path, 16 * MIB)) as disk:
        assert disk.evictable(ours.namespace, 10) == prompt[::-1]


def test_a_shutdown_keeps_the_blocks_of_every_size(tmp_path: Path, layout: MakeLayout, key: Key) -> None:
    layouts = [layout(size, revision=str(size)) for size in (1_000, 9_000, SIZE, 3 * MIB)]
    with closing(DiskStore.open(tmp_path, 64 * MIB)) as disk:
        for each in layouts:
            assert disk.register(each) and put(disk, each.namespace, key(0), content(0, each.block_bytes))
    with closing(DiskStore.open(tmp_path, 64 * MIB)) as disk:
        assert all(get(disk, each.namespace, key(0), each.block_bytes) for each in layouts)
        assert journal_of(tmp_path).stat().st_size == len(layouts) * RECORD_BYTES


@pytest.mark.parametrize("ending", ["crash", "crash after a compaction", "shutdown", "shutdown of a large disk"])
def test_returned_blocks_outlast_a_scan_after_a_restart(tmp_path, layout, key, ending, monkeypatch):
    ours = layout(SIZE)
    disk = DiskStore.open(tmp_path, 8 * MIB)
    assert disk.register(ours) and all(put(disk, ours.namespace, key(i), content(i)) for i in range(20))
    disk.mark_returned(ours.namespace, [key(i) for i in range(10)])
    disk.update_journal()
    assert count_blocks(b"".join(path.read_bytes() for path in tmp_path.glob("journal-*"))) == 20
    if ending == "crash after a compaction":
        disk.rewrite_journal()
    if ending == "shutdown of a large disk":
        monkeypatch.setattr("p2pkv.store.disk.ORDERED_BLOCKS_MAX", 0)
    if ending.startswith("shutdown"):
        disk.close()
    with closing(reopened(tmp_path, 8 * MIB)) as again:
        again.resist_scans(0.75)
        assert again.startup_loss is None
        assert all(put(again, ours.namespace, key(i), bytes(SIZE)) for i in range(100, 200))
        assert [i for i in range(20) if get(again, ours.namespace, key(i))] == list(range(10))


def test_a_late_mark_does_not_restore_a_deleted_block(tmp_path, layout, key):
    ours = layout(SIZE)
    disk = DiskStore.open(tmp_path, 8 * MIB)
    assert disk.register(ours) and put(disk, ours.namespace, key(0), content(0))
    disk.mark_returned(ours.namespace, [key(0)])
    disk.core.delete_range(ours.namespace, [key(0)])
    disk.rewrite_journal()
    disk.update_journal()
    assert reopened(tmp_path, 8 * MIB).restored_blocks == 0


def test_marks_neither_pile_up_nor_precede_deletions(tmp_path, layout, key, monkeypatch):
    monkeypatch.setattr("p2pkv.store.disk.UNJOURNALED_MARKS_BYTES_MAX", 4 * RECORD_BYTES)
    ours = layout(SIZE)
    with closing(DiskStore.open(tmp_path, 8 * MIB)) as disk:
        assert disk.register(ours)
        for i in range(20):
            assert put(disk, ours.namespace, key(i), content(i))
            disk.mark_returned(ours.namespace, [key(i)])
        disk.delete(ours.namespace, [key(0)])
        kinds = journal_of(tmp_path).read_bytes()[44::RECORD_BYTES]
        assert list(kinds) == [1] * 20 + [2] + [3] * 4
