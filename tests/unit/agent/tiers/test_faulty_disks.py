"""A disk tier on real files, of which one disk is faulty at startup or later. The guards run under virtual time."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import mmap
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import xxhash

from p2pkv.agent.tiers import disk_index
from p2pkv.agent.tiers.demotion import THREADS
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.disk_index import DiskIndex
from p2pkv.agent.tiers.promotion import CALL_THREADS
from p2pkv.errors import ConfigError
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.store import disk as disk_module
from p2pkv.store import disk_startup
from p2pkv.store.backoff import ERRORS_IN_A_ROW
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import BLOCKS, DiskFault, replace_fd
from p2pkv.store.disk_guard import FAULTS_MAX, FAULTS_S, HOLD_MIN_S, DiskGuard
from p2pkv.store.disk_speed import SLOW_MEASUREMENTS, Activity
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.store.mounts import NotMounted
from p2pkv.store.quotas import Quotas
from p2pkv.store.tier import WriteOutcome
from tests.cluster.agents import eventually, make_layout

SIZE = 64 << 10
CAPACITY = 16 << 20
LAYOUT = make_layout(SIZE)
SPACE = LAYOUT.namespace


def prompt(number: int, blocks: int = 64) -> list[bytes]:
    return [bytes([number, position]) * 8 for position in range(blocks)]


KEYS = prompt(0)


def paths_in(root: Path, names: str = "abcd") -> list[str]:
    return [str(root / name) for name in names]


def write(disks: Disks, keys: list[bytes]) -> bytes:
    store = DramStore(CAPACITY)
    blocks, _ = store.reserve_range(store.register(LAYOUT), keys, 0.0)
    store.commit_range(blocks, xxhash.xxh3_128_digest(bytes(SIZE)) * len(keys), 0.0)
    disks.register(LAYOUT)
    return disks.write_range(blocks, memoryview(mmap.mmap(-1, CAPACITY)), 500.0)


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[Disks]:
    with closing(Disks(paths_in(tmp_path), CAPACITY)) as opened:
        write(opened, KEYS)
        yield opened


def reopen(disk: DiskStore, mode: int) -> None:
    """Let the kernel refuse a disk's reads or writes, or allow them again."""
    replace_fd(disk._fd, os.open(disk.directory / BLOCKS, mode))


def fail_reads(disk: DiskStore, count: int = ERRORS_IN_A_ROW) -> None:
    for _ in range(count):
        disk.record_timeout()


def is_withdrawn_at(guard: DiskGuard, now: float) -> bool:
    guard.probe(now)
    guard.tick(now)
    return guard.disk.paused


def follow(index: DiskIndex, announced: set[int]) -> None:
    """Apply an index's changes to a set until its scans have ended."""
    is_scanning = True
    while is_scanning:
        is_scanning = index.step()
        changes = index.take_changes()
        assert len(changes.gone) <= disk_index.STEP_BLOCKS
        announced.difference_update(changes.gone)
        announced.update(changes.dram)


def indexed(keys: list[bytes]) -> set[int]:
    return set(unpack_keys(index_keys(SPACE, keys)))


# ---- placement


def test_a_failed_write_goes_to_another_disk(disks: Disks) -> None:
    reopen(disks.all[0], os.O_RDONLY)
    assert set(write(disks, prompt(1))) == {WriteOutcome.WRITTEN}
    assert disks.all[0].full and all(disks.present(SPACE, KEYS + prompt(1)))


def test_a_hung_disk_holds_only_its_share_of_the_writers(disks: Disks) -> None:
    hung = disks.all[0]
    source, sink = os.pipe()
    journal = os.dup(hung._journal._fd)
    size = os.write(sink, bytes(fcntl.fcntl(sink, fcntl.F_GETPIPE_SZ)))
    replace_fd(hung._journal._fd, sink)
    writers = [threading.Thread(target=write, args=(disks, prompt(number, 32))) for number in range(1, 4 * THREADS)]
    blocks_before = hung.count(SPACE)
    try:
        for writer in writers:
            writer.start()
            eventually(lambda: sum(map(threading.Thread.is_alive, writers)) == hung.count(SPACE) - blocks_before, 60)
        assert 1 <= sum(map(threading.Thread.is_alive, writers)) <= THREADS
    finally:
        replace_fd(hung._journal._fd, journal)
        while os.read(source, size):
            pass
        os.close(source)
        for writer in writers:
            writer.join()


def test_full_disks_keep_recent_prompts_whole_while_one_comes_and_goes(disks: Disks) -> None:
    prompts = [prompt(number, 32) for number in range(1, 100)]
    kept = int(0.8 * 3 * CAPACITY / SIZE / 32)  # the rest allows for chance, on disks of only 250 blocks
    for number, keys in enumerate(prompts):
        disks.all[0].avoided = 35 <= number < 70
        write(disks, keys)
        disks.touch(SPACE, keys)
        assert all(disks.present(SPACE, prompts[max(0, number + 1 - kept)]))
    assert all(disk.stats().evictions_total for disk in disks.all)


# ---- the guard


@pytest.mark.parametrize(("names", "hold_factors"), [("ab", [1, 2, 4]), ("a", [1, 1, 1])])
def test_a_flapping_disk_stays_out_longer_unless_it_is_the_only_one(
    tmp_path: Path, names: str, hold_factors: list[int]
) -> None:
    with closing(Disks(paths_in(tmp_path, names), CAPACITY)) as disks:
        guard = DiskGuard(disks.all[0], disks.all)
        now = 0.0
        for factor in hold_factors:
            fail_reads(guard.disk)
            assert is_withdrawn_at(guard, now)
            now += factor * HOLD_MIN_S
            assert is_withdrawn_at(guard, now - 1)
            assert not is_withdrawn_at(guard, now)


def test_a_disk_returns_only_when_it_reads_intact_blocks(tmp_path: Path) -> None:
    with closing(Disks([str(tmp_path)], CAPACITY)) as disks:
        write(disks, KEYS)
        guard = DiskGuard(disks.all[0], disks.all)
        reopen(guard.disk, os.O_WRONLY)
        fail_reads(guard.disk)
        assert is_withdrawn_at(guard, 0) and is_withdrawn_at(guard, 100)
        assert not any(disks.present(SPACE, KEYS))
        reopen(guard.disk, os.O_RDWR)
        os.pwrite(guard.disk._fd, b"x" * CAPACITY, 0)
        assert is_withdrawn_at(guard, 200)
        os.pwrite(guard.disk._fd, bytes(CAPACITY), 0)
        assert not is_withdrawn_at(guard, 300)
        assert sum(disks.present(SPACE, KEYS)) == len(KEYS) - disk_module.PROBE_BLOCKS


@pytest.mark.parametrize(("interval_s", "is_withdrawn"), [(1.0, True), (FAULTS_S / 2, False)])
def test_scattered_faults_withdraw_a_disk_only_if_frequent(disks: Disks, interval_s: float, is_withdrawn: bool) -> None:
    guard = DiskGuard(disks.all[0], disks.all)
    fail_reads(guard.disk, 1)
    for number, key in enumerate(guard.disk.keys(SPACE, FAULTS_MAX - 1)):
        assert not is_withdrawn_at(guard, number * interval_s)
        disks.discard_corrupt(SPACE, key)
    assert is_withdrawn_at(guard, FAULTS_MAX * interval_s) == is_withdrawn


def test_requests_that_time_out_together_count_once(disks: Disks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.store.disks.TIMEOUT_SILENT_S", 500.0)
    monkeypatch.setattr(DiskStore, "activity", lambda disk, writing: Activity(silent_s=1_000.0))  # a paused process
    for _ in range(FAULTS_MAX):
        disks.record_timeout()
    assert [disk.read_faults for disk in disks.all] == [1] * 4
    assert all(disks.present(SPACE, KEYS))


@pytest.mark.parametrize("takes_all_writes", [True, False])
def test_slower_reads_are_expected_of_the_disk_that_takes_all_writes(
    disks: Disks, monkeypatch: pytest.MonkeyPatch, takes_all_writes: bool
) -> None:
    busy, other = disks.all[:2]
    other.avoided = takes_all_writes
    reads = {}
    monkeypatch.setattr(DiskStore, "activity", lambda disk, writing: Activity() if writing else reads[disk])
    guard = DiskGuard(busy, [busy, other])
    for second in range(SLOW_MEASUREMENTS + 1):
        reads[busy] = Activity(100 * second, 100 * second * SIZE, busy_s=second)
        reads[other] = reads[busy]._replace(busy_s=second / 10)
        guard.tick(second)
    assert busy.withdrawn != takes_all_writes


async def test_evictions_give_up_on_a_hung_disk(disks: Disks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.agent.tiers.disk.REWRITE_S", 0.0)
    tier = DiskTier(disks, None, None, None, lambda: None)
    hung = disks.all[0]
    with hung._compaction_lock:  # as during a sync that hangs
        async with asyncio.timeout(60):
            for _ in range(CALL_THREADS):
                await tier.rewrite_journals()
            assert await tier.threads.run(disks.keys, SPACE)
        assert hung.backoff.health.write_errors == CALL_THREADS
    monkeypatch.undo()
    errors_before = disks.errors
    await tier.rewrite_journals()
    assert disks.errors == errors_before


# ---- the index


def test_a_disk_leaves_and_returns_in_steps_without_deleted_blocks_or_duplicates(
    disks: Disks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_index, "STEP_BLOCKS", 2)
    index = DiskIndex(disks)
    announced = set[int]()
    follow(index, announced)
    faulty = disks.all[0]
    deleted, retained, *others = faulty.keys(SPACE)
    disks.retain(SPACE, [retained], True)

    faulty.withdrawn = True
    follow(index, announced)
    assert announced == indexed(KEYS) - indexed(faulty.keys(SPACE))
    assert disks.delete(SPACE, [deleted]) == [deleted]
    assert set(write(disks, [retained, *others[:5]])) == {WriteOutcome.WRITTEN}

    faulty.withdrawn = False
    follow(index, announced)
    assert announced == indexed(KEYS) - indexed([deleted])
    assert faulty.keys(SPACE) == [retained, *others[5:]]


def test_duplicates_of_an_earlier_run_are_deleted(disks: Disks, tmp_path: Path) -> None:
    disks.all[1].withdrawn = True
    write(disks, KEYS)
    disks.close()
    with closing(Disks(paths_in(tmp_path), CAPACITY)) as restarted:
        assert restarted.count(SPACE) > len(KEYS)
        announced = set[int]()
        follow(DiskIndex(restarted), announced)
        assert announced == indexed(KEYS) and restarted.count(SPACE) == len(KEYS)


async def test_a_quota_takes_a_withdrawn_disks_copies_first(disks: Disks) -> None:
    disks.all[0].withdrawn = True
    write(disks, KEYS)
    quotas = Quotas([f"default={len(KEYS) * SIZE}"], disks.capacity_bytes, key="disk.quotas")
    await DiskTier(disks, None, None, quotas, lambda: None)._delete_excess(quotas.excess(disks))
    assert disks.count(SPACE) == len(KEYS) and all(disks.present(SPACE, KEYS))


# ---- startup


@contextmanager
def before_opening(names: str, fault: Callable[[], object]) -> Iterator[None]:
    """Call ``fault`` whenever one of the named disks is checked or opened."""
    check_free_space = disk_module.check_free_space

    def check(directory: Path, *arguments: object) -> None:
        if directory.name in names:
            fault()
        check_free_space(directory, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk_module, "check_free_space", check)
        yield


def raising(number: int) -> Callable[[], None]:
    def fail() -> None:
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS, errno.ENOSPC], ids=errno.errorcode.get)
def test_a_faulty_disk_is_left_out_and_returns_without_deleted_blocks(
    disks: Disks, tmp_path: Path, number: int
) -> None:
    disks.close()
    paths = paths_in(tmp_path)
    with before_opening("a", raising(number)):
        assert list(disk_startup.check_disks(paths, CAPACITY, running=False)) == paths[:1]
        with closing(Disks(paths, CAPACITY)) as degraded:
            assert list(degraded.left_out) == paths[:1]
            degraded.delete(SPACE, KEYS)
            write(degraded, prompt(1))
    with closing(Disks(paths, CAPACITY)) as repaired:
        assert not any(repaired.present(SPACE, KEYS)) and repaired.all[0].discards.recent()
        write(repaired, prompt(2))
        assert set(DiskIndex(repaired).take_changes().dram) == indexed(prompt(1) + prompt(2))
    with closing(Disks(paths, CAPACITY)) as restarted:
        assert set(restarted.keys(SPACE)) == {*prompt(1), *prompt(2)}


@pytest.mark.parametrize(("names", "number"), [("b", errno.EACCES), ("b", errno.EROFS), ("abcd", errno.EIO)])
def test_a_wrong_path_or_the_loss_of_all_disks_stops_the_start(tmp_path: Path, names: str, number: int) -> None:
    with before_opening(names, raising(number)), pytest.raises(ConfigError, match=os.strerror(number)):
        Disks(paths_in(tmp_path), CAPACITY)


def test_a_late_mount_keeps_its_blocks(disks: Disks, tmp_path: Path) -> None:
    disks.close()
    errors = [NotMounted(errno.ENODEV, "not mounted")]

    def fail_once() -> None:
        if errors:
            raise errors.pop()

    with before_opening("a", fail_once), closing(Disks(paths_in(tmp_path), CAPACITY)) as restarted:
        assert all(restarted.present(SPACE, KEYS))


def test_the_startup_check_gives_up_on_hung_disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_startup, "CHECK_S", 0.01)
    released = threading.Event()
    with before_opening("ab", released.wait), pytest.raises(DiskFault, match="has not responded"):
        disk_startup.check_disks(paths_in(tmp_path, "ab"), CAPACITY, running=False)
    released.set()
