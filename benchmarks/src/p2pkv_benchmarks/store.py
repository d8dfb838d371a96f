"""``p2pkv bench store``: measure the disk tier's throughput against a plain I/O loop, and its recovery time.

The disk tier and the plain loop use 8 MiB blocks, direct I/O and the same number of threads. Their runs are interleaved
on the same disk.
"""

from __future__ import annotations

import mmap
import os
import random
import select
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import xxhash

from p2pkv import _native
from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report
from p2pkv.errors import P2PKVError
from p2pkv.store.base import LeaseLimits, extent_bytes_for
from p2pkv.store.disk_manifest import SLOT_BYTES_MIN
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.store.journal import Journal
from p2pkv.store.tier import ReadState, WriteOutcome, has_ended
from p2pkv_benchmarks.harness.agents import layout_of
from p2pkv_benchmarks.harness.rows import Figure, Times, times

BLOCK_BYTES: Final = 8 << 20
BLOCKS: Final = 64
DEPTH: Final = 4
"""Number of concurrent disk reads or writes in the disk benchmark."""
ROUNDS: Final = 12
ROUNDS_QUICK: Final = 2
RECORDS: Final = 1_000_000
RECORDS_QUICK: Final = 20_000
TIMEOUT_S: Final = 600.0


def run(*, path: Path | None = None, quick: bool = False, progress: Progress | None = None) -> Report:
    """Run the disk benchmark in ``path``, or in the system's temporary directory by default."""
    progress = progress or Progress()
    with tempfile.TemporaryDirectory(dir=path, prefix="p2pkv-bench-") as made:
        rows = _blocks(Path(made), ROUNDS_QUICK if quick else ROUNDS, progress)
        records = RECORDS_QUICK if quick else RECORDS
        progress.step("records recovered", 0, records)
        recovery_s = _recovery(Path(made), records)
        progress.step("records recovered", records, records)
    what = f"time to recover {records} blocks after a restart"
    recovery = Figure(case=what, value=report.rounded(recovery_s * RECORDS / records), unit="s for 10^6")
    return report.make_report("store", [*rows, recovery], [], quick=quick)


def _blocks(directory: Path, rounds: int, progress: Progress) -> list[Times]:
    layout = layout_of(BLOCK_BYTES)
    disk = Disks([str(directory / "tier")], (2 * BLOCKS + 8) * BLOCK_BYTES)
    if not disk.register(layout):
        raise P2PKVError("the disk tier rejected the benchmark's layout")
    rng = random.Random(0)
    memory, store = memoryview(mmap.mmap(-1, BLOCKS * BLOCK_BYTES)), DramStore(BLOCKS * BLOCK_BYTES)
    pages = [memory[i * BLOCK_BYTES : (i + 1) * BLOCK_BYTES] for i in range(BLOCKS)]
    content, keys = rng.randbytes(BLOCK_BYTES), [rng.randbytes(32) for _ in range(BLOCKS)]
    for each in pages:
        each[:] = content
    blocks, _ = store.reserve_range(store.register(layout), keys, 0.0)
    store.commit_range(blocks, xxhash.xxh3_128_digest(content) * BLOCKS, 0.0)
    readers = _native.DiskReaders(disk.files, memory, DEPTH, len(memory), 1)
    fd = os.open(directory / "loop", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    os.posix_fallocate(fd, 0, BLOCKS * BLOCK_BYTES)
    shares = [range(n * BLOCKS // DEPTH, (n + 1) * BLOCKS // DEPTH) for n in range(DEPTH)]

    def write(share: range) -> None:
        if set(disk.write_range(blocks[share.start : share.stop], memory, TIMEOUT_S)) != {WriteOutcome.WRITTEN}:
            raise P2PKVError("the disk tier failed to write a block")

    def read() -> None:
        job = readers.start(0, blocks, blocks.found, b"\1", TIMEOUT_S)
        while not has_ended(readers.states(job)) and select.select([readers.fd], [], [], TIMEOUT_S)[0]:
            readers.drain()
        if set(readers.states(job)) != {ReadState.READ}:
            raise P2PKVError("the disk tier failed to read a block")

    def loop(call: Callable[[int, list[memoryview], int], int]) -> None:
        list(threads.map(lambda share: [call(fd, [pages[i]], i * BLOCK_BYTES) for i in share], shares))

    ways: dict[str, Callable[[], object]] = {
        "loop write": lambda: loop(os.pwritev),
        "write": lambda: list(threads.map(write, shares)),
        "loop read": lambda: loop(os.preadv),
        "read": read,
    }
    took: dict[str, list[float]] = {way: [] for way in ways}
    with ThreadPoolExecutor(DEPTH) as threads:
        for n in range(rounds):
            progress.step("rounds of reads and writes", n, rounds)
            disk.delete(layout.namespace, keys)
            for way, do in ways.items():
                began = time.perf_counter()
                do()
                took[way].append(time.perf_counter() - began)
    progress.step("rounds of reads and writes", rounds, rounds)
    os.close(fd)
    disk.close()
    return [
        times(
            took[way],
            case=f"{BLOCKS}x{BLOCK_BYTES >> 20}MiB",
            way=way,
            blocks=BLOCKS,
            block_bytes=BLOCK_BYTES,
            limits={} if way.startswith("loop") else {"loop": took[f"loop {way}"]},
        )
        for way in ways
    ]


def _recovery(directory: Path, records: int) -> float:
    """Return the seconds needed to restore the metadata of ``records`` blocks from a journal."""
    layout, rng = layout_of(SLOT_BYTES_MIN), random.Random(1)
    written = _new_store(records, layout.namespace)
    slots, _ = written.reserve_range(layout.namespace, [rng.randbytes(32) for _ in range(records)], 0.0)
    written.commit_range(slots, bytes(16 * records), 0.0)
    (directory / "journal").mkdir()
    Journal(directory / "journal").begin(written.records)
    recovered = _new_store(records, layout.namespace)
    began = time.perf_counter()
    restored, damaged = recovered.restore(Journal(directory / "journal").read(), 0.0)
    took = time.perf_counter() - began
    if restored != records or damaged:
        raise P2PKVError("journal recovery lost blocks", restored=restored, damaged=damaged, of=records)
    return took


def _new_store(blocks: int, namespace: int) -> _native.Store:
    capacity = 2 * blocks * SLOT_BYTES_MIN
    limits = LeaseLimits()
    store = _native.Store(
        capacity_bytes=capacity,
        extent_bytes=extent_bytes_for(capacity),
        evict=True,
        ttl_min_s=limits.ttl_min_s,
        ttl_max_s=limits.ttl_max_s,
        leases_max=limits.leases_max,
        leases_per_holder_max=limits.leases_per_holder_max,
        bytes_per_holder_max=limits.bytes_per_holder_max,
        pinned_bytes_max=capacity,
        lease_seed=None,
    )
    if not store.open(namespace, SLOT_BYTES_MIN, SLOT_BYTES_MIN):
        raise P2PKVError("the store rejected the benchmark's block size")
    return store
