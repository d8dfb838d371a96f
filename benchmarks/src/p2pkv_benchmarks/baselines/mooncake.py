"""Benchmark baseline for Mooncake Store over TCP.

Three processes run: the Mooncake master, a holder that contributes a memory segment, and a reader that contributes no
memory. The reader's hot cache is disabled, so every read goes to the holder. All three processes are idle between
reads.

The baseline uses pooled connections and peer-to-peer handshakes (``P2PHANDSHAKE``). Buffers are registered once.
Single blocks are read with ``get_into``, and batches with ``batch_get_into``.

Each Mooncake client listens on all interfaces, on ports that it chooses, regardless of its configuration. These ports
are reachable from the network even when the benchmark runs on loopback.
"""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from p2pkv.launch.child import Child
from p2pkv_benchmarks.baselines.child import (
    BaselineWorkload,
    HostBuffer,
    block,
    exit_unavailable,
    free_port,
    load,
    main,
    poll_until,
    serve,
)
from p2pkv_benchmarks.baselines.pair import Baseline
from p2pkv_benchmarks.harness.child import answer, requests

BASELINE: Final = Baseline(
    "mooncake",
    "mooncake",
    "tcp",
    "The Mooncake wheel needs libibverbs.so.1: run apt-get install libibverbs1, or the equivalent.",
    env={"MC_LOG_LEVEL": "ERROR", "MC_STORE_LOCAL_HOT_CACHE_SIZE": "0", "MC_TCP_ENABLE_CONNECTION_POOL": "1"},
)
SPARE_BYTES: Final = 64 << 20
"""Extra segment capacity beyond the blocks, because the Mooncake master starts evicting at 90 % usage."""
LOCAL_BUFFER_BYTES: Final = 16 << 20
"""Size of Mooncake's staging buffer in bytes. The benchmark does not use the staging buffer, because it reads directly
into registered buffers.
"""
LOG_TAIL: Final = 500


def start_master(host: str) -> tuple[Child, str]:
    """Start ``mooncake_master``, wait until it accepts connections, and return the process and its address."""
    port = free_port(host)
    flags = [f"-rpc_address={host}", f"-rpc_port={port}", f"-metrics_host={host}", f"-metrics_port={free_port(host)}"]
    command = [sys.executable, "-m", "mooncake.cli", *flags]
    master = Child("mooncake_master", command, Path(os.devnull), may_be_stopped=True)

    def is_listening() -> bool:
        if not master.alive:
            exit_unavailable(f"mooncake_master exited with code {master.wait(0)}; its port may be in use")
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    poll_until(is_listening)
    return master, f"{host}:{port}"


def open_store(master: str, host: str, segment_bytes: int, memory: HostBuffer) -> Any:
    """Create a Mooncake client that contributes ``segment_bytes`` to the pool, and register ``memory`` with it."""
    store = load("mooncake.store").MooncakeDistributedStore()
    arguments = (host, "P2PHANDSHAKE", segment_bytes, LOCAL_BUFFER_BYTES, "tcp", "", master)
    with tempfile.TemporaryFile() as log:
        code = _logging_to(log.fileno(), lambda: store.setup(*arguments))
        log.seek(0)
        if code:
            exit_unavailable(f"setup returned {code}: {log.read()[-LOG_TAIL:].decode(errors='replace')}")
    if code := store.register_buffer(memory.address, len(memory.view)):
        exit_unavailable(f"register_buffer returned {code}")
    return store


def _logging_to(descriptor: int, call: Callable[[], int]) -> int:
    """Run ``call`` with standard error redirected, because a healthy Mooncake client logs spurious errors."""
    kept = os.dup(2)
    os.dup2(descriptor, 2)
    try:
        return call()
    finally:
        os.dup2(kept, 2)
        os.close(kept)


def holder(host: str, shape: BaselineWorkload) -> None:
    """Run the holder process: start the Mooncake master, store the blocks in this process's memory segment, and serve
    them until standard input closes.
    """
    process, master = start_master(host)
    memory = HostBuffer(shape.block_bytes)
    store = open_store(master, host, shape.ring_blocks * shape.block_bytes * 5 // 4 + SPARE_BYTES, memory)
    for number in range(shape.ring_blocks):
        memory.view[:] = block(shape.block_bytes, number)
        if code := store.put_from(key_of(number), memory.address, shape.block_bytes):
            exit_unavailable(f"put_from returned {code}")
    answer(master)
    for _ in requests():
        pass
    process.stop()
    os._exit(0)  # exit before the store notices that its master has stopped


def reader(host: str, shape: BaselineWorkload, master: str) -> None:
    """Run the reader process, which gets blocks from the holder's segment."""
    memory = HostBuffer(shape.batch * shape.block_bytes)
    store = open_store(master, host, 0, memory)
    keys = [key_of(number) for number in range(shape.ring_blocks)]
    addresses = [memory.address + i * shape.block_bytes for i in range(shape.batch)]
    sizes = [shape.block_bytes] * shape.batch

    def read(numbers: Sequence[int]) -> bool:
        if len(numbers) == 1:
            return bool(store.get_into(keys[numbers[0]], memory.address, shape.block_bytes) == shape.block_bytes)
        count = len(numbers)
        return bool(store.batch_get_into([keys[i] for i in numbers], addresses[:count], sizes[:count]) == sizes[:count])

    serve(shape, memory, read)


def key_of(number: int) -> str:
    """Return the key of block ``number``."""
    return f"block-{number}"


if __name__ == "__main__":
    main("mooncake.store", holder, reader)
