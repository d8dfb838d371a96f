"""PeerCache over TCP: two of its stores, each with its share of the directory.

TCP is its fallback, written in Python; what it is made for is RDMA. Its disk tier and its metrics' server are off, all
else is as it comes. Timed is ``batch_get``: the look-up in its directory, and the read.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any, Final

from p2pkv.bench.child import answer, requests
from p2pkv.bench.rival_child import Memory, Shape, block, cannot, free_port, load, main, serve
from p2pkv.bench.rival_pair import Rival

RIVAL: Final = Rival("peercache", "peercache", "tcp", "Its wheel loads libibverbs.so.1 and librdmacm.so.1.")
SPARE_BYTES: Final = 16 << 20
JOIN_S: Final = 30.0


def open_store(host: str, discovery: str, pool_bytes: int) -> Any:
    """A node with so much memory to publish from."""
    listening = dict.fromkeys(("local_hostname", "rdma_bind_host", "control_bind_host", "meta_bind_host"), host)
    logging.getLogger("peercache").setLevel(logging.ERROR)  # it warns of what matters to RDMA only
    off = {"disk_enabled": False, "metrics_enabled": False}
    settings = {"discovery_addr": discovery, "protocol": "tcp", "global_segment_size": pool_bytes}
    store = load("peercache.store").PeerCacheStore(extra=settings | listening | off)
    store.register_mem_pool_host(object())  # no engine's pool: blocks are named by their addresses
    return store


def holder(host: str, shape: Shape) -> None:
    """Publish the ring, and stay."""
    discovery, memory = f"{host}:{free_port(host)}", Memory(shape.block_bytes)
    store = open_store(host, discovery, shape.ring_blocks * shape.block_bytes + SPARE_BYTES)
    for number in range(shape.ring_blocks):
        memory.view[:] = block(shape.block_bytes, number)
        if not store.set(str(number), target_location=memory.address, target_sizes=shape.block_bytes):
            cannot("a set failed")
    answer(discovery)
    for _ in requests():
        pass


def reader(host: str, shape: Shape, discovery: str) -> None:
    """Get blocks of the ring, once the directory has been shared out anew."""
    store, memory = open_store(host, discovery, SPARE_BYTES), Memory(shape.batch * shape.block_bytes)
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
