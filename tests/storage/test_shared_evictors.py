"""With concurrent writers and evictors, shared storage stays within capacity and readers get correct blocks."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.storage.usage import used

SIZE = 1 << 20
CAPACITY = int(os.environ.get("SHARED_CAPACITY_MB", "256")) << 20
TIMES = int(os.environ.get("SHARED_TIMES", "2"))
"""Total amount of data written, as a multiple of the capacity."""

_WORK = """
import mmap, os, random, sys
import xxhash
from p2pkv.store.shared.blocks import SharedBlock, SharedStore
from p2pkv.store.shared.urls import open_backend

role, url = sys.argv[1:3]
size, capacity, times, seed = map(int, sys.argv[3:])
store = SharedStore(open_backend(url), block_bytes=lambda namespace: size, bounded=True)
rng, ended = random.Random(seed), os.path.join(os.path.dirname(url), "ended")
pages = memoryview(mmap.mmap(-1, size))
hits = wrong = 0
while hits * size < times * capacity // 4 if role == "write" else not os.path.exists(ended):
    if role == "evict":
        store.list_and_evict(capacity, 0, nodes=4)
        continue
    name = rng.randrange(4 * capacity // size)
    key, data = random.Random(name).randbytes(16), random.Random(-name).randbytes(1 << 12) * (size >> 12)
    if role == "write":
        pages[:] = data
        hits += store.write(7, key, pages, xxhash.xxh3_128_digest(data), lambda: True)
    else:
        checksum = store.read(SharedBlock(7, key, size), pages)
        hits += bool(checksum)
        wrong += bool(checksum) and (bytes(pages) != data or xxhash.xxh3_128_digest(pages) != checksum)
assert not store.backoff.errors and not store.counters.bad_blocks, store.backoff.errors
print(hits, wrong)
"""


@pytest.mark.timeout(300)
@pytest.mark.long
def test_storage_stays_within_capacity_with_many_writers_and_evictors(tmp_path: Path) -> None:
    def begin(role: str, seed: int) -> subprocess.Popen[str]:
        arguments = [role, str(tmp_path / "kv"), str(SIZE), str(CAPACITY), str(TIMES), str(seed)]
        return subprocess.Popen([sys.executable, "-c", _WORK, *arguments], stdout=subprocess.PIPE, text=True)

    roles = ["write"] * 4 + ["evict"] * 3 + ["read"] * 2
    running = [begin(role, seed) for seed, role in enumerate(roles)]
    most = 0
    while any(each.poll() is None for each in running[:4]):
        most = max(most, used(tmp_path / "kv"))
        time.sleep(0.02)
    (tmp_path / "ended").touch()
    outputs = [each.communicate()[0].split() for each in running]
    assert all(each.returncode == 0 for each in running)
    read, wrong = (sum(int(each[i]) for each in outputs[-2:]) for i in (0, 1))
    print(f"{read} read, {wrong} wrong, peak use {most / CAPACITY:.3f} of the capacity")
    assert read > 20 and wrong == 0
    assert most <= CAPACITY
    assert used(tmp_path / "kv") > CAPACITY // 2
