"""Measure how many cores the agent's copy threads need per 100 GB/s.

    python benchmarks/checksum_cores.py [--threads 1] [--gib 1] [--json]

The threads verify and commit 2 MiB blocks in an arena, as after an RDMA read. The figure is the median CPU time. Choose
an arena much larger than the CPU's caches. With many threads, the result includes waiting for memory.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import time
from array import array
from statistics import median

import xxhash

from p2pkv import _native
from p2pkv.store.arena import Arena
from p2pkv.store.dram import DramStore
from p2pkv.store.prefault import make_pages
from p2pkv.transport.base import NO_PLACES
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Status
from p2pkv_benchmarks.harness.agents import layout_of

BLOCK_BYTES = 2 << 20
ROUNDS = 9


async def measure(threads: int, size: int) -> dict[str, float]:
    """Return the cores per 100 GB/s, without and with a copy into an engine's memory."""
    arena, engine, store = Arena.create(size), Arena.create(size, huge="none"), DramStore(size)
    make_pages(arena.fd, size, size, threads, huge=True, rest=False)
    namespace, count = store.register(layout_of(BLOCK_BYTES)), size // BLOCK_BYTES
    checksums = xxhash.xxh3_128_digest(bytes(BLOCK_BYTES)) * count
    addresses = array("Q", range(engine.base_address, engine.base_address + size, BLOCK_BYTES))
    ways = {"checksum": NO_PLACES, "checksum_and_copy": addresses}
    seconds: dict[str, list[float]] = {way: [] for way in ways}
    io = IoWorkers(store.core, arena.base_address, copy_threads=threads)
    io.start()
    for way, places in [*ways.items()] * ROUNDS:
        slots, _ = store.reserve_range(namespace, [os.urandom(16) for _ in range(count)], time.monotonic())
        began = time.process_time()
        verified = await io.verify(slots, places, checksums, deadline_s=600)
        seconds[way].append(time.process_time() - began)
        assert verified.statuses == bytes([Status.OK]) * count
    io.stop()
    return {way: round(median(each) / size * 100e9, 1) for way, each in seconds.items()}


def main() -> None:
    """Run the benchmark and print its result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--gib", type=int, default=1, help="size of the arena")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.threads, options.gib) < 1:
        parser.error("--threads and --gib must be at least 1")
    cores = asyncio.run(measure(options.threads, options.gib << 30))
    if options.json:
        print(json.dumps({"hash": _native.HASH_IMPLEMENTATION, "cores_per_100_gb_s": cores}))
    else:
        for way, count in cores.items():
            print(f"{way}: {count} cores per 100 GB/s ({_native.HASH_IMPLEMENTATION})")


if __name__ == "__main__":
    main()
