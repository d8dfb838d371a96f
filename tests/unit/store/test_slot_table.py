"""Adoption from the slot table: blocks, eviction order, fences, the directory, damage and the stored format."""

from __future__ import annotations

import contextlib
import mmap
import os
import random
import signal
import struct
import time
import traceback
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import xxhash

from p2pkv import _native, fence
from p2pkv.agent.placement.copies import Reason
from p2pkv.store.arena import Arena
from p2pkv.store.base import Reservation
from p2pkv.store.slot_table import FILES, SETTLE_S, UnreadableTable
from tests.unit.store.kept_memory import LARGE, PAGE, SLOTS, SMALL, Kept, content, key

SPACE = SMALL.namespace
HEADER_BYTES = 64
RECORD_BYTES = 160
SAMPLE = Path(__file__).with_name("memory-format-1.zip")


@pytest.fixture
def kept() -> Iterator[Kept]:
    with contextlib.closing(Kept()) as made:
        yield made


def lease(kept: Kept, number: int) -> int:
    return kept.store.pin(SPACE, [key(number)], 30.0, 1.0, 1).lease_id


def settle(kept: Kept) -> None:
    kept.table.tick(0.0)
    kept.table.tick(SETTLE_S)
    kept.store.check_integrity()


def overwritten_pages(kept: Kept) -> set[int]:
    """Fill the arena with new blocks of both sizes, and return the offsets of the pages that they got."""
    pages: set[int] = set()
    for now, layout in ((1e3, SMALL), (1e6, LARGE)):
        for _ in range(2 * SLOTS):
            slot = kept.store.reserve(layout.namespace, os.urandom(8), now)
            assert isinstance(slot, Reservation)
            kept.view(slot)[:] = bytes(slot.length)
            kept.store.commit(slot, bytes(16), now)
            pages.update(range(slot.offset, slot.offset + slot.length, PAGE))
    kept.store.clear(LARGE.namespace)
    return pages


def directory_reader(kept: Kept) -> _native.DirectoryReader:
    table, marks = (mmap.mmap(kept.files[name], 0) for name in FILES[1:])
    return _native.DirectoryReader(table, marks, kept.arena.view(0, SLOTS * PAGE))


def in_directory(reader: _native.DirectoryReader, number: int) -> bool:
    return reader.copy_local(SPACE, [key(number)], [bytearray(PAGE)], PAGE) == [True]


def write_sample(kept: Kept) -> None:
    """Create the state that the stored sample holds."""
    for number in range(8):
        kept.put(number)
    kept.put(8, LARGE)
    kept.reserve(9)
    lease(kept, 1)
    kept.store.release(lease(kept, 0), 1.0)
    kept.store.core.choose(SPACE, [key(number) for number in (5, 4)])
    kept.store.core.add_reasons(SPACE, [key(6)], Reason.PEER)
    kept.store.delete(SPACE, key(7))
    assert in_directory(directory_reader(kept), 2)


@pytest.mark.parametrize("source", ["this version", "stored sample"])
def test_blocks_and_eviction_order_survive_restarts(kept: Kept, source: str) -> None:
    if source == "this version":
        write_sample(kept)
    else:
        with zipfile.ZipFile(SAMPLE) as sample:
            kept.arena.view(0, SLOTS * PAGE)[:] = sample.read("arena")
            for name in FILES:
                kept.replace(name, sample.read(name))
    for _ in range(2):
        kept.restart()
        kept.verify()
        assert (kept.order(), kept.order(LARGE)) == ([6, 5, 4, 2, 3, 1, 0], [8])
        assert (kept.table.adopted_blocks, kept.table.fenced_slots) == (8, 2)
        assert kept.store.core.room(SPACE)[2] == 3
        assert kept.store.core.owned(SPACE, [key(5), key(6)]) == b"\1\0"
        changes = kept.store.take_changes()
        assert changes is not None and sorted(changes.dram) == sorted(kept.store.index_keys())
    assert kept.store.core.reused(SPACE, [key(0), key(2), key(3)], 2.0) == b"\1\1\0"
    kept.restart()
    assert kept.order() == [6, 5, 4, 3, 1, 0, 2]


@pytest.mark.parametrize("leased", [False, True])
def test_blocks_of_an_unregistered_layout_never_return(kept: Kept, leased: bool) -> None:
    kept.put(1)
    if leased:
        lease(kept, 1)
    kept.restart([LARGE])
    assert (kept.table.dropped_blocks, kept.table.fenced_slots) == (1, leased)
    kept.restart()
    assert kept.order() == []


@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("use", ["writing", "parked", "leased", "deleted before", "deleted after"])
def test_slot_in_use_is_not_reused_until_its_fence_is_released(kept: Kept, use: str, graceful: bool) -> None:
    engine = fence.open_for(kept.arena.fd, kept.run, False)
    slot = kept.reserve(1) if use in ("writing", "parked") else kept.put(1)
    lease_id = lease(kept, 1)
    if use == "parked":
        kept.store.quarantine(slot, "transfer")
    if use == "deleted before":
        kept.store.delete(SPACE, key(1))
    if graceful:
        kept.table.prepare_exit()
        kept.store.release(lease_id, 1.0)
        kept.store.clear_quarantine("transfer")
        if use == "writing":
            kept.store.abort(slot)
        kept.store.check_integrity()
    for _ in range(2):
        kept.restart()
        kept.store.release(lease(kept, 1), 1.0)
        if use == "deleted after":
            kept.store.delete(SPACE, key(1))
        settle(kept)
        assert slot.offset not in overwritten_pages(kept)
        assert (1 in kept.order()) == (use == "leased")
    os.close(engine)
    with open(fence.open_for(kept.arena.fd, kept.run, False), "rb"):  # an engine of the current run
        kept.table.tick(0.0)
        kept.table.tick(SETTLE_S / 2)
        assert kept.table.fenced_slots == 1
        settle(kept)
    assert kept.store.stats().blocks_quarantined == 0
    assert slot.offset in overwritten_pages(kept)


def test_fence_is_not_lifted_during_exit(kept: Kept) -> None:
    kept.put(1)
    lease(kept, 1)
    kept.restart()
    lease_id = lease(kept, 1)
    kept.table.prepare_exit()
    kept.store.release(lease_id, 1.0)
    settle(kept)
    kept.restart()
    assert kept.table.fenced_slots == 1


@pytest.mark.parametrize("directory", [True, False])
def test_directory_read_in_flight_fails_after_adoption(kept: Kept, directory: bool) -> None:
    def version() -> int:
        table = kept.read("directory")
        return int(struct.unpack_from("Q", table, PAGE + 64 * struct.unpack_from("Q", table, 16)[0])[0])

    kept.put(1)
    reader, before = directory_reader(kept), version()
    assert in_directory(reader, 1)
    kept.restart(directory=directory)
    assert version() > before and not in_directory(reader, 1)
    assert kept.store.core.direct_reads() == (0, 0)
    kept.put(2)
    assert version() > before
    assert in_directory(directory_reader(kept), 2) == directory == (kept.table.directory is not None)


def test_directory_does_not_fill_up_over_restarts(kept: Kept) -> None:
    for number in range(SLOTS):
        kept.put(number)
    for _ in range(300):  # leftovers would fill all 4,096 ways
        kept.restart()
        kept.verify()
    assert all(in_directory(directory_reader(kept), number) for number in range(SLOTS))


def test_engines_get_only_verified_blocks(kept: Kept) -> None:
    kept.put(1)
    kept.view(kept.put(2))[-1] ^= 1
    kept.restart()
    reader, keys = directory_reader(kept), [key(1), key(2)]
    assert kept.store.present(SPACE, keys) == b"\1\1"
    assert not in_directory(reader, 1) and not in_directory(reader, 2)
    assert kept.store.pin(SPACE, keys, 1.0, 1.0, 1, verified_only=True).blocks == [None, None]
    kept.verify()
    assert in_directory(reader, 1) and not in_directory(reader, 2)
    assert (kept.order(), kept.store.core.corrupt_blocks()) == ([1], 1)


def test_moved_block_still_needs_verification(kept: Kept) -> None:
    retained = [kept.put(number) for number in range(SLOTS)][::4]
    for block in retained:
        kept.view(block)[0] ^= 1
    kept.restart()
    keys = [block.key for block in retained]
    kept.store.core.retain(SPACE, keys, True)
    kept.put(100, LARGE)
    moved = kept.store.core.unverified(SPACE, keys)
    assert len(moved) == 4 and [block.offset for block in moved] != [block.offset for block in retained]
    assert not any(in_directory(directory_reader(kept), number) for number in range(SLOTS))
    kept.verify()
    assert kept.store.present(SPACE, keys) == bytes(4)


def test_continuation_stays_behind_its_predecessor_across_a_restart(kept: Kept) -> None:
    for number in range(6):
        kept.put(number)
    assert not kept.store.core.touch_behind(SPACE, [key(3)], key(9), 1.0)
    assert kept.store.core.touch_behind(SPACE, [key(3), key(4)], key(1), 1.0)
    assert kept.store.core.touch_behind(SPACE, [key(5)], key(4), 1.0)
    for _ in range(2):
        assert kept.store.evictable(SPACE, 6) == [key(number) for number in (0, 5, 4, 3, 1, 2)]
        kept.restart()


def test_block_evicted_during_verification_is_not_corrupt(kept: Kept) -> None:
    kept.put(1)
    kept.restart()
    blocks = kept.store.core.unverified(SPACE, [key(1)])
    overwritten_pages(kept)
    kept.store.core.verify_range(kept.arena.base_address, blocks)
    assert (kept.store.core.corrupt_blocks(), kept.store.core.unverified_blocks()) == (0, 0)


def test_unreadable_table_names_the_cause(kept: Kept) -> None:
    kept.put(1)
    with pytest.raises(UnreadableTable, match="extent size in bytes is 16384, but this agent's is 8192"):
        kept.restart(extent_bytes=2 * PAGE)
    with pytest.raises(UnreadableTable, match="capacity"):
        kept.restart(capacity_bytes=2 * SLOTS * PAGE)
    table = kept.read("slots")
    with open(fence.open_for(kept.arena.fd, 1, False), "rb"):
        for damaged, cause in (
            (table[:8] + b"\2" + table[9:], "format version is 2"),
            (table[: HEADER_BYTES + 8], "truncated"),
            (table[:HEADER_BYTES] + bytes(RECORD_BYTES), "record 0 of the slot table is damaged"),
            (bytes(len(table)), "unknown format"),
            (b"", "missing"),
        ):
            kept.replace("slots", damaged)
            with pytest.raises(UnreadableTable, match=cause):
                kept.restart()


def test_damaged_byte_loses_no_fence_and_gives_no_wrong_block(kept: Kept) -> None:
    write_sample(kept)
    table, rng, adopted = kept.read("slots"), random.Random(0), 0
    for at in range(HEADER_BYTES + 10 * RECORD_BYTES):
        kept.replace("slots", table[:at] + bytes([table[at] ^ rng.randrange(1, 256)]) + table[at + 1 :])
        with contextlib.suppress(UnreadableTable):
            kept.restart()
            kept.verify()
            adopted += 1
            assert kept.table.fenced_slots == 2
            for number in kept.order():
                block = kept.store.lookup(SPACE, key(number))
                assert block is not None and number < 7 and kept.view(block) == content(block.key)
    assert adopted


@pytest.mark.parametrize(
    ("at", "value"),
    [(72, 0), (72, 1), (76, 1), (80, 0), (80, 2**32 - 1), (84, 2**32 - 1), (88, 0), (88, 2**32 - 1), (92, 65), (96, 1)],
)
def test_impossible_record_with_a_valid_check_is_rejected(kept: Kept, at: int, value: int) -> None:
    kept.put(1)
    kept.put(2)
    lease(kept, 2)
    table = bytearray(kept.read("slots"))
    record = memoryview(table)[HEADER_BYTES + RECORD_BYTES :][:RECORD_BYTES]
    assert struct.unpack_from("Q", record, 48) == (xxhash.xxh3_64_intdigest(record[56:]),)
    struct.pack_into("I", record, at, value)
    struct.pack_into("Q", record, 48, xxhash.xxh3_64_intdigest(record[56:]))
    kept.replace("slots", bytes(table))
    with pytest.raises(UnreadableTable, match="record 1"):
        kept.restart()


def test_damaged_directory_is_harmless(kept: Kept) -> None:
    kept.put(1)
    for name in FILES[1:]:
        kept.replace(name, random.Random(0).randbytes(len(kept.read(name))))
    kept.restart()
    kept.verify()
    kept.put(2)
    assert [in_directory(directory_reader(kept), number) for number in (1, 2, 3)] == [True, True, False]


def churn(kept: Kept, rng: random.Random, started: int) -> None:
    """Adopt, store, lease and delete until killed."""
    parents = kept.arena  # its mapping is not inherited
    kept.arena = Arena.attach(parents.fd, parents.backing, kept.run + 1)
    while True:
        kept.restart()
        settle(kept)
        for _ in range(10):
            space, keys = rng.choice((SMALL, LARGE)).namespace, [key(rng.randrange(64)) for _ in range(6)]
            for slot in kept.store.reserve_range(space, keys, 1.0)[0].compact():
                kept.write(slot)
            pinned = kept.store.pin(space, keys, 1.0, 1.0, 1)
            kept.store.delete(space, keys[0])
            kept.store.release(pinned.lease_id, 1.0)
        os.write(started, b".")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_table_is_consistent_after_sigkill(kept: Kept) -> None:
    adopted = 0
    for seed in range(40):
        rng, (waiting, started) = random.Random(seed), os.pipe()
        if (pid := os.fork()) == 0:
            try:
                churn(kept, rng, started)
            finally:
                traceback.print_exc()
                os._exit(1)
        os.close(started)
        os.read(waiting, 1)
        time.sleep(rng.random() / 500)  # a random moment
        os.kill(pid, signal.SIGKILL)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
        os.close(waiting)
        kept.run += 1 << 17  # the pipe's capacity limits the child's runs
        kept.restart()
        kept.verify()
        assert kept.store.core.corrupt_blocks() == 0
        adopted += kept.table.adopted_blocks
    assert adopted
