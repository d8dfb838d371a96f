"""Mooncake Store over TCP: its master, a process whose segment holds the ring, and a reader that has no segment.

As it comes: the wheel's defaults, handshakes between peers (``P2PHANDSHAKE``), buffers registered once, ``get_into``
for one block and ``batch_get_into`` for several. The reader has no memory in the pool and no hot cache, so that every
get crosses to the other process. All three do nothing between gets.

The transfer engine of both clients listens on every interface, on ports that it picks,
whatever it is told: on loopback they can be reached from outside where the host can.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from typing import Any, Final

from p2pkv.bench.child import answer, die_with_parent, requests, stop
from p2pkv.bench.rival_child import Memory, Shape, block, cannot, free_port, load, main, serve, until
from p2pkv.bench.rival_pair import Rival

RIVAL: Final = Rival(
    "mooncake",
    "mooncake",
    "tcp",
    "Its wheel loads the system's libibverbs.so.1: apt-get install libibverbs1, or its like.",
    env={"MC_LOG_LEVEL": "ERROR", "MC_STORE_LOCAL_HOT_CACHE_SIZE": "0"},
)
SPARE_BYTES: Final = 64 << 20
"""Beyond what the ring needs: the master evicts from nine tenths on."""
LOCAL_BUFFER_BYTES: Final = 16 << 20
"""For gets that are not into a buffer of the caller's; there are none."""
LOG_TAIL: Final = 500


def start_master(host: str) -> tuple[subprocess.Popen[bytes], str]:
    """``mooncake_master``, answering, and its address."""
    port = free_port(host)
    flags = [f"-rpc_address={host}", f"-rpc_port={port}", f"-metrics_host={host}", f"-metrics_port={free_port(host)}"]
    master = subprocess.Popen(
        [sys.executable, "-m", "mooncake.cli", *flags],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        preexec_fn=die_with_parent,
    )

    def answers() -> bool:
        if master.poll() is not None:
            cannot(f"mooncake_master ended with {master.returncode}; its port may have been taken")
        with socket.socket() as probe:
            return probe.connect_ex((host, port)) == 0

    until(answers)
    return master, f"{host}:{port}"


def open_store(master: str, host: str, segment_bytes: int, memory: Memory) -> Any:
    """In a child: a client with so much memory in the pool, and ``memory`` registered."""
    store = load("mooncake.store").MooncakeDistributedStore()
    arguments = (host, "P2PHANDSHAKE", segment_bytes, LOCAL_BUFFER_BYTES, "tcp", "", master)
    with tempfile.TemporaryFile() as log:
        code = _logging_to(log.fileno(), lambda: store.setup(*arguments))
        log.seek(0)
        if code:
            cannot(f"setup returned {code}: {log.read()[-LOG_TAIL:].decode(errors='replace')}")
    if code := store.register_buffer(memory.address, len(memory.view)):
        cannot(f"register_buffer returned {code}")
    return store


def _logging_to(descriptor: int, call: Callable[[], int]) -> int:
    """Call with native code's standard error elsewhere: a client logs errors while all is well with it."""
    kept = os.dup(2)
    os.dup2(descriptor, 2)
    try:
        return call()
    finally:
        os.dup2(kept, 2)
        os.close(kept)


def holder(host: str, shape: Shape) -> None:
    """Start the master, put the ring into this process's segment, the only one that there is, and stay."""
    process, master = start_master(host)
    memory = Memory(shape.block_bytes)
    store = open_store(master, host, shape.ring_blocks * shape.block_bytes * 5 // 4 + SPARE_BYTES, memory)
    for number in range(shape.ring_blocks):
        memory.view[:] = block(shape.block_bytes, number)
        if code := store.put_from(key_of(number), memory.address, shape.block_bytes):
            cannot(f"put_from returned {code}")
    answer(master)
    for _ in requests():
        pass
    stop(process, number=signal.SIGTERM)
    os._exit(0)  # before the store finds its master gone


def reader(host: str, shape: Shape, master: str) -> None:
    """Get blocks of the ring."""
    memory = Memory(shape.batch * shape.block_bytes)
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
    """The name of a block."""
    return f"block-{number}"


if __name__ == "__main__":
    main("mooncake.store", holder, reader)
