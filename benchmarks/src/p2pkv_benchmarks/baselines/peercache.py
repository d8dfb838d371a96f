"""Baseline: PeerCache over TCP, with two stores that each hold a shard of the directory.

PeerCache is designed for RDMA; TCP is its fallback, written in Python. Its disk tier and metrics server are disabled
and all other settings are defaults. The timed operation is ``batch_get``: the directory lookup plus the read.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any, Final

from p2pkv_benchmarks.baselines.child import (
    BaselineWorkload,
    HostBuffer,
    block,
    exit_unavailable,
    free_port,
    load,
    main,
    serve,
)
from p2pkv_benchmarks.baselines.pair import Baseline
from p2pkv_benchmarks.harness.child import answer, requests

BASELINE: Final = Baseline(
    "peercache",
    "peercache",
    "tcp",
    "Install PeerCache alongside p2pkv or in P2PKV_VLLM_PYTHON's environment; `make bench-rivals` does this. "
    "Its wheel needs Python 3.12 or older, libibverbs.so.1 and librdmacm.so.1.",
    engine=True,
)
SPARE_BYTES: Final = 16 << 20
JOIN_S: Final = 30.0


def open_store(host: str, discovery: str, pool_bytes: int) -> Any:
    """Create a PeerCache node with a pool of ``pool_bytes`` for the blocks it publishes."""
    listening = dict.fromkeys(("local_hostname", "rdma_bind_host", "control_bind_host", "meta_bind_host"), host)
    logging.getLogger("peercache").setLevel(logging.ERROR)  # its warnings concern only RDMA
    off = {"disk_enabled": False, "metrics_enabled": False}
    settings = {"discovery_addr": discovery, "protocol": "tcp", "global_segment_size": pool_bytes}
    store = load("peercache.store").PeerCacheStore(extra=settings | listening | off)
    store.register_mem_pool_host(object())  # there is no engine pool: blocks are identified by address
    return store


def holder(host: str, shape: BaselineWorkload) -> None:
    """Publish the blocks, then serve them until standard input closes."""
    discovery, memory = f"{host}:{free_port(host)}", HostBuffer(shape.block_bytes)
    store = open_store(host, discovery, shape.ring_blocks * shape.block_bytes + SPARE_BYTES)
    for number in range(shape.ring_blocks):
        memory.view[:] = block(shape.block_bytes, number)
        if not store.set(str(number), target_location=memory.address, target_sizes=shape.block_bytes):
            exit_unavailable("a set failed")
    answer(discovery)
    for _ in requests():
        pass


def reader(host: str, shape: BaselineWorkload, discovery: str) -> None:
    """Run the reader process, after waiting for PeerCache to reshard its directory."""
    store, memory = open_store(host, discovery, SPARE_BYTES), HostBuffer(shape.batch * shape.block_bytes)
    addresses = [memory.address + i * shape.block_bytes for i in range(shape.batch)]

    def read(numbers: Sequence[int]) -> bool:
        count = len(numbers)
        return None not in store.batch_get(list(map(str, numbers)), addresses[:count], [shape.block_bytes] * count)

    deadline = time.monotonic() + JOIN_S
    while not all(read([number]) for number in range(shape.ring_blocks)) and time.monotonic() < deadline:
        time.sleep(0.1)
    serve(shape, memory, read)


if __name__ == "__main__":
    main("peercache.store", holder, reader)
