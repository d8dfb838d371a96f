"""Tests that killing the process at any moment neither loses a written block nor corrupts one.

Set ``DISK_CRASHES=10000`` for a long run.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pkv.store.disk import BLOCKS, DiskStore
from p2pkv.types import Layout
from tests.unit.store.disk_blocks import get, put

CRASHES = int(os.environ.get("DISK_CRASHES", "20"))
CAPACITY = 16 << 20
KEYS = 150
LIFE_S = 0.02
STEPS_BEFORE_TIMER = 2

pytestmark = [pytest.mark.filterwarnings("ignore:This process")]  # it forks; the child does nothing else than this


def content(key: int, size: int) -> bytes:
    return struct.pack("<Q", key) * (size // 8)


def name(key: int) -> bytes:
    return key.to_bytes(16, "little")


def live(path: Path, layout: Layout, seed: int, said: int) -> None:
    """Write and delete blocks until the alarm kills the process, reporting each operation on a pipe."""
    rng, size = random.Random(seed), layout.block_bytes
    disk = DiskStore.open(path, CAPACITY)
    disk.register(layout)
    for step in itertools.count():
        if step == STEPS_BEFORE_TIMER:  # so that every process writes something, however busy the machine is
            signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.0001, LIFE_S))
        key = rng.randrange(KEYS)
        if rng.random() < 0.2:
            os.write(said, struct.pack("<Bq", 2, key))  # from now on it may be gone
            disk.delete(layout.namespace, [name(key)])
            os.write(said, struct.pack("<Bq", 0, key))
        elif put(disk, layout.namespace, name(key), content(key, size)):
            os.write(said, struct.pack("<Bq", 1, key))


def one_life(path: Path, layout: Layout, seed: int) -> list[tuple[int, int]]:
    """Run one process until it is killed, and return the operations that it reported."""
    heard, said = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            live(path, layout, seed, said)
        finally:
            os._exit(3)
    os.close(said)
    with open(heard, "rb") as pipe:
        words = pipe.read()
    assert os.WTERMSIG(os.waitpid(child, 0)[1]) == signal.SIGALRM
    return list(struct.iter_unpack("<Bq", words[: len(words) // 9 * 9]))


@pytest.mark.timeout(120 + CRASHES // 5)
def test_a_killed_process_loses_nothing_that_was_written(tmp_path: Path, layout: Callable[..., Layout]) -> None:
    ours, here, rng = layout(40_000), set[int](), random.Random(1)
    written = damaged = 0
    for life in range(CRASHES):
        unsure = set()
        for what, key in one_life(tmp_path, ours, life):
            written += what == 1
            (here.add if what == 1 else here.discard)(key)
            (unsure.add if what == 2 else unsure.discard)(key)
        torn = life % 4 == 3
        if torn:  # and the disk has lost some of it
            damaged += 1
            with open(tmp_path / BLOCKS, "r+b") as blocks:
                for _ in range(5):
                    blocks.seek(rng.randrange(CAPACITY // 2))
                    blocks.write(rng.randbytes(5_000))
        disk = DiskStore.open(tmp_path, CAPACITY)
        found = set()
        for key in range(KEYS):
            if data := get(disk, ours.namespace, name(key), ours.block_bytes):
                assert data == content(key, ours.block_bytes), "the bytes of another block"
                found.add(key)
            elif data is not None:
                disk.discard_corrupt(ours.namespace, name(key))
        disk.close()
        assert torn or here - unsure <= found, "a block that was written is lost"
        here = found
    assert written > CRASHES and damaged >= CRASHES // 5
