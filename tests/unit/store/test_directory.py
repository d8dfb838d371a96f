"""Tests of the arena's directory: engines find exactly the stored blocks, and detect slot reuse during a read."""

from __future__ import annotations

import errno
import gc
import mmap
import os
import random
import threading
import time
import weakref
from typing import Any

import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pkv import _native, memfd
from p2pkv.errors import ConfigError
from p2pkv.store.arena import Arena
from p2pkv.store.base import Reservation
from p2pkv.store.directory import ENTRIES_MIN, DirectoryFiles
from p2pkv.types import Layout, Status
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096


def layout_of(block_bytes: int, model: str = "m") -> Layout:
    return Layout(model=model, revision="r", kv_dtype="u8", block_tokens=16, block_bytes=block_bytes)


def bytes_of(key: bytes, length: int) -> bytes:
    return random.Random(key).randbytes(64) * (length // 64)


class Scene:
    """A store with a directory over a real arena, and a reader of it."""

    def __init__(self, slots: int, block_bytes: int = PAGE, *, unchecked: bool = False, **options: Any) -> None:
        self.block_bytes = block_bytes
        self.arena = Arena.create(slots * block_bytes + mmap.PAGESIZE - 1, huge="none")  # it rounds down to pages
        self.store = SingleBlockStore(slots * block_bytes, **({"extent_bytes": block_bytes} | options))
        self.files = DirectoryFiles(self.store, self.arena.capacity_bytes)
        weakref.finalize(self, self.files.close)
        self.namespace = self.store.register(layout_of(block_bytes))
        table, marks = self.files.descriptors()
        try:
            self.table = _native.Mapping(table, os.fstat(table).st_size, False)
            self.marks = _native.Mapping(marks, os.fstat(marks).st_size, True)
        finally:
            os.close(table)
            os.close(marks)
        memory = self.arena.view(0, self.arena.capacity_bytes)
        self.reader = _native.DirectoryReader(self.table, self.marks, memory, unchecked)

    def put(self, key: bytes, now: float = 0.0, content: bytes | None = None) -> Status | None:
        place = self.store.reserve(self.namespace, key, now)
        if isinstance(place, Status):
            return place
        content = bytes_of(key, self.block_bytes) if content is None else content
        self.fill(place, content)
        self.store.commit(place, xxhash.xxh3_128_digest(content), now)
        return None

    def fill(self, place: Reservation, content: bytes) -> None:
        assert _native.copy(self.arena.view(place.offset, place.length), content)

    def read(self, key: bytes) -> bytes | None:
        out = bytearray(self.block_bytes)
        return bytes(out) if self.reader.copy_local(self.namespace, [key], [out], len(out)) == [True] else None


@pytest.fixture
def scene() -> Scene:
    return Scene(4)


KEYS = [bytes([i]) * (8 + i % 57) for i in range(12)]


def test_direct_read_succeeds_and_is_counted(scene: Scene) -> None:
    assert scene.read(KEYS[0]) is None
    scene.put(KEYS[0])
    assert scene.read(KEYS[0]) == bytes_of(KEYS[0], PAGE)
    assert scene.store.core.direct_reads() == (1, PAGE)


def test_a_block_that_is_being_written_cannot_be_read(scene: Scene) -> None:
    place = scene.store.reserve(scene.namespace, KEYS[0], 0.0)
    assert isinstance(place, Reservation)
    assert scene.read(KEYS[0]) is None
    scene.store.abort(place)
    assert scene.read(KEYS[0]) is None


def test_wrong_namespace_or_length_misses(scene: Scene) -> None:
    scene.put(KEYS[0])
    assert scene.reader.copy_local(scene.namespace + 1, [KEYS[0]], [bytearray(PAGE)], PAGE) == [False]
    assert scene.reader.copy_local(scene.namespace, [KEYS[0]], [bytearray(PAGE - 1)], PAGE - 1) == [False]
    assert scene.reader.copy_local(scene.namespace, [KEYS[0] + b"x"], [bytearray(PAGE)], PAGE) == [False]


def test_direct_reads_protect_from_eviction(scene: Scene) -> None:
    for now, key in enumerate(KEYS[:4]):
        scene.put(key, float(now))
    assert scene.read(KEYS[0]) is not None
    scene.put(KEYS[4], 10.0)
    assert [scene.read(key) is not None for key in KEYS[:5]] == [True, False, True, True, True]


def test_direct_reads_update_lru_order(
    scene: Scene,
) -> None:
    chain, cold = KEYS[:2], KEYS[2:4]
    for now, key in enumerate(chain + cold):
        scene.put(key, float(now))
    for key in chain:
        assert scene.read(key) is not None
    assert scene.store.hot(scene.namespace, 10) == cold[::-1] + chain[::-1]
    step = b""
    for _ in range(2):
        step = scene.store.apply_direct_reads(scene.namespace, step, 2, 10.0)
    assert step == b""
    assert scene.store.hot(scene.namespace, 10) == chain + cold[::-1]
    assert scene.store.hot(scene.namespace, 10, chain[0]) == [chain[1], *cold[::-1]]
    assert scene.store.hot(scene.namespace, 1, cold[0]) == []


def test_direct_read_of_a_block_that_then_moves_counts() -> None:
    moved: list[bytes] = []
    scene = Scene(8, extent_bytes=4 * PAGE, copy=lambda block, slot: moved.append(block.key))
    for key in KEYS[:8]:
        scene.put(key)
    scene.store.delete_range(scene.namespace, KEYS[:8:2])
    read = [KEYS[1], KEYS[5]]
    assert all(scene.read(key) for key in read)
    other = scene.store.register(layout_of(2 * PAGE, "other"))
    assert isinstance(scene.store.reserve(other, KEYS[0], 1.0), Reservation)
    assert len(moved) == 2
    assert scene.store.core.reused(scene.namespace, moved, 2.0) == bytes(key in read for key in moved)


def test_constant_marking_does_not_block_eviction(scene: Scene) -> None:
    marks = memoryview(scene.marks)
    for now, key in enumerate(KEYS):
        marks[:] = b"\xff" * len(marks)
        assert scene.put(key, float(now)) is None


@pytest.mark.parametrize("hot", [4, 100], ids=["a few", "more than are looked at"])
def test_directly_read_layout_keeps_its_memory(
    hot: int,
) -> None:
    scene = Scene(2 * hot)
    other = scene.store.register(layout_of(2 * PAGE, "other"))
    read = [bytes([1]) + i.to_bytes(15, "little") for i in range(hot)]
    for key in read:
        scene.put(key)
    for now in range(1, 40):
        assert all(scene.read(key) is not None for key in read), now
        for i in range(hot // 2):
            place = scene.store.reserve(other, now.to_bytes(8, "little") + i.to_bytes(8, "little"), float(now * 10))
            assert isinstance(place, Reservation)
            scene.store.commit(place, bytes(16), float(now * 10))
    assert scene.store.stats().extents_reclaimed_total == 0
    scene.store.check_integrity()


def test_fully_read_layout_yields_to_empty_layout(scene: Scene) -> None:
    other = scene.store.register(layout_of(2 * PAGE, "other"))
    for key in KEYS[:4]:
        scene.put(key)
    memoryview(scene.marks)[:] = b"\xff" * len(scene.marks)
    assert isinstance(scene.store.reserve(other, KEYS[0], 10.0), Reservation)
    scene.store.check_integrity()


def test_directory_holds_blocks_up_to_its_capacity() -> None:
    scene = Scene(3 * ENTRIES_MIN)
    keys = [i.to_bytes(16, "little") for i in range(3 * ENTRIES_MIN)]
    for key in keys:
        scene.put(key, content=key * 256)
    found = [scene.read(key) for key in keys]
    assert found == [key * 256 for key in keys[:ENTRIES_MIN]] + [None] * (2 * ENTRIES_MIN)
    for key in keys[: ENTRIES_MIN // 2]:
        scene.store.delete(scene.namespace, key)
    fresh = [bytes(8) + i.to_bytes(8, "little") + b"x" for i in range(ENTRIES_MIN // 2)]
    for key in fresh:
        scene.put(key, content=bytes(PAGE))
    assert all(scene.read(key) is not None for key in fresh)


def test_dropped_namespace_leaves_directory(scene: Scene) -> None:
    scene.put(KEYS[0])
    scene.store.drop_namespace(scene.namespace)
    assert scene.read(KEYS[0]) is None


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.sampled_from(["put", "read", "delete", "pin"]), st.sampled_from(KEYS)), max_size=60))
def test_directory_matches_store(steps: list[tuple[str, bytes]]) -> None:
    scene = Scene(4)
    for now, (step, key) in enumerate(steps):
        if step == "put":
            scene.put(key, float(now))
        elif step == "delete":
            scene.store.delete(scene.namespace, key)
        elif step == "pin":
            scene.store.pin(scene.namespace, [key], 3.0, float(now), 1)
        else:
            scene.read(key)
        for each in KEYS:
            here = scene.store.lookup(scene.namespace, each) is not None
            assert scene.read(each) == (bytes_of(each, PAGE) if here else None)
    scene.store.check_integrity()


@pytest.mark.parametrize(
    "spoil",
    [
        lambda table: table.__setitem__(slice(0, 8), bytes(8)),
        lambda table: table.__setitem__(slice(8, 12), b"\xff" * 4),
        lambda table: table.__setitem__(slice(16, 24), (1 << 30).to_bytes(8, "little")),
        lambda table: table.__setitem__(slice(16, 24), (3).to_bytes(8, "little")),
        lambda table: table.__setitem__(slice(24, 32), (1 << 30).to_bytes(8, "little")),
        lambda table: table.__setitem__(slice(40, 48), (1 << 50).to_bytes(8, "little")),
    ],
    ids=["magic", "version", "too many buckets", "odd buckets", "too many entries", "larger arena"],
)
def test_invalid_directory_is_rejected(scene: Scene, spoil: object) -> None:
    table = bytearray(scene.table)
    spoil(table)  # type: ignore[operator]
    with pytest.raises(ValueError, match="directory"):
        _native.DirectoryReader(table, bytearray(scene.marks), bytearray(scene.arena.capacity_bytes))


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=400), st.integers(0, 2000))
def test_corrupt_directory_never_reads_outside_arena(garbage: bytes, at: int) -> None:
    scene = Scene(4)
    for key in KEYS[:4]:
        scene.put(key)
    table = bytearray(scene.table)
    start = 4096 + at * 64
    table[start : start + len(garbage)] = garbage[: max(0, len(table) - start)]
    reader = _native.DirectoryReader(table, bytearray(scene.marks), scene.arena.view(0, scene.arena.capacity_bytes))
    for key in KEYS:
        reader.copy_local(scene.namespace, [key], [bytearray(PAGE)], PAGE)


def test_engine_cannot_truncate_files(scene: Scene) -> None:
    for descriptor in scene.files.descriptors():
        with pytest.raises(OSError, match=r"^\[Errno"):
            os.ftruncate(descriptor, 0)
        os.close(descriptor)
    table, marks = scene.files.descriptors()
    with pytest.raises(PermissionError):
        mmap.mmap(table, PAGE)
    os.close(table)
    os.close(marks)


def test_table_is_read_only(scene: Scene) -> None:
    table, marks = scene.files.descriptors()
    try:
        assert os.fstat(table).st_mode & 0o777 == 0o400
    finally:
        os.close(table)
        os.close(marks)


@pytest.mark.parametrize("nth", [1, 2])
def test_allocation_failure_raises_config_error_without_leaks(monkeypatch: pytest.MonkeyPatch, nth: int) -> None:
    store = SingleBlockStore(16 * PAGE, extent_bytes=PAGE)
    create, calls = memfd.create, 0

    def fails(name: str, **options: bool) -> int:
        nonlocal calls
        calls += 1
        if calls == nth:
            raise OSError(errno.EMFILE, "Too many open files")
        return create(name, **options)

    monkeypatch.setattr(memfd, "create", fails)
    gc.collect()  # earlier tests' garbage must not close descriptors meanwhile
    before = os.listdir("/proc/self/fd")
    with pytest.raises(ConfigError, match="directory"):
        DirectoryFiles(store, 16 * PAGE)
    assert os.listdir("/proc/self/fd") == before


def test_failed_marks_mapping_releases_table() -> None:
    store = SingleBlockStore(16 * PAGE, extent_bytes=PAGE)
    table = memfd.create("p2pkv-left-behind")
    with pytest.raises(OSError, match="descriptor"):
        store.core.publish(table, -1, ENTRIES_MIN)
    os.close(table)
    with open("/proc/self/maps") as maps:
        assert "p2pkv-left-behind" not in maps.read()


BLOCK = 1 << 20
BLOCKS = 6
NAMES = [bytes([i]) * 16 for i in range(1, 13)]


def wrong_reads(scene: Scene, *, until_wrong: bool, seconds: float) -> tuple[int, int]:
    """Read while all slots are constantly reused. Return the numbers of successful reads and of corrupt ones."""
    contents = {name: name * (BLOCK // 16) for name in NAMES}
    over = threading.Event()

    def reuse() -> None:
        rng = random.Random(0)
        while not over.is_set():
            name = rng.choice(NAMES)
            scene.put(name, time.monotonic(), contents[name])

    writer = threading.Thread(target=reuse)
    writer.start()
    good = wrong = 0
    rng = random.Random(1)
    out = bytearray(BLOCK)
    deadline = time.monotonic() + seconds
    try:
        while time.monotonic() < deadline and not (until_wrong and wrong):
            name = rng.choice(NAMES)
            if scene.reader.copy_local(scene.namespace, [name], [out], len(out)) == [True]:
                good += 1
                wrong += out != contents[name]
    finally:
        over.set()
        writer.join()
    return good, wrong


def test_slot_reuse_during_copy_is_detected() -> None:
    """No read returns a wrong byte."""
    scene = Scene(BLOCKS, BLOCK)
    good, wrong = wrong_reads(scene, until_wrong=False, seconds=1.0)
    assert good > 50 and wrong == 0


def test_unchecked_reader_returns_wrong_bytes() -> None:
    scene = Scene(BLOCKS, BLOCK, unchecked=True)
    _, wrong = wrong_reads(scene, until_wrong=True, seconds=20.0)
    assert wrong > 0
