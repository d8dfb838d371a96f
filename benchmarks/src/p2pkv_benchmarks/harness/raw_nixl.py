"""Measures raw NIXL performance, as an upper bound for p2pkv's NIXL transport. Two processes use NIXL directly, with
one READ in flight at a time.

The NIXL backend and options are the same as in p2pkv. Memory is registered once and descriptor lists are prepared once,
with one descriptor per block. There is no index lookup, block pinning or checksum, and every READ transfers the same
bytes.
"""

from __future__ import annotations

import ctypes
import importlib.util
import mmap
import os
import select
import sys
import time
from types import TracebackType
from typing import Any, Final

from p2pkv.errors import DeadlineExceeded
from p2pkv.launch.child import Child
from p2pkv.transport.nixl.worker import PACKAGES, load_nixl
from p2pkv.transport.rails import ucx_tcp_settings
from p2pkv_benchmarks.harness.child import answer, requests, start_module
from p2pkv_benchmarks.harness.hosts import Hosts
from p2pkv_benchmarks.harness.procfs import process_seconds

QUIET: Final = {"UCX_HANDLE_ERRORS": "none", "UCX_LOG_LEVEL": "error", "NIXL_LOG_LEVEL": "ERROR"}
NETWORK: Final = QUIET | {"UCX_TLS": "tcp"} | ucx_tcp_settings({})
"""Environment variables that force UCX to use TCP, tuned as in an agent. Otherwise UCX detects that both benchmark
hosts are on one machine and copies memory directly.
"""
REST_S: Final = 0.1
READ_S: Final = 20.0
OWNER: Final = "bench-owner"


def installed() -> bool:
    """Return whether a NIXL package is installed."""
    return any(importlib.util.find_spec(package) is not None for package in PACKAGES)


class RawNixl:
    """A pair of connected, warmed-up processes that transfer blocks using NIXL directly, without p2pkv."""

    def __init__(self, bytes_max: int, hosts: Hosts) -> None:
        self._owner = start_module("harness.raw_nixl", "owner", str(bytes_max), env=NETWORK, prefix=hosts.owner.prefix)
        self._reader: Child | None = None
        try:
            address, metadata = self._owner.line().split()
            arguments = ("reader", str(bytes_max), address, metadata)
            self._reader = start_module("harness.raw_nixl", *arguments, env=NETWORK, prefix=hosts.reader.prefix)
            self._owner.send("progress")  # connection setup needs both sides to make progress
            self._inline = self._reader.line() == "inline"
            self._owner.send("rest")
        except BaseException:
            self.__exit__(None, None, None)
            raise

    def read(self, blocks: int, block_bytes: int) -> float:
        """READ ``blocks`` blocks, and return the duration in seconds as measured by the reader process."""
        assert self._reader is not None
        if self._inline:
            return float(self._reader.ask(f"{blocks} {block_bytes}"))
        self._owner.send("progress")  # emulated over TCP: the owner's CPU moves the bytes
        try:
            return float(self._reader.ask(f"{blocks} {block_bytes}"))
        finally:
            self._owner.send("rest")

    def cpu(self) -> dict[str, float]:
        """Return the CPU seconds used so far by the owner and reader processes. Both processes busy-poll during a
        read."""
        assert self._reader is not None
        return {"owner": process_seconds(self._owner.pid), "reader": process_seconds(self._reader.pid)}

    def __enter__(self) -> RawNixl:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for child in (self._reader, self._owner):
            if child is not None:
                child.__exit__(kind, error, at)


def make_agent(name: str, length: int) -> tuple[Any, int]:
    """Create a NIXL agent with a registered, prefaulted buffer that is never freed. Return the agent and address."""
    module = load_nixl()
    agent = module.nixl_agent(name, module.nixl_agent_config(enable_prog_thread=False, backends=[]))
    agent.create_backend("UCX", {"ucx_error_handling_mode": "peer"})
    memory = mmap.mmap(-1, length)
    memory[:] = b"\x5a" * length
    globals()["_memory"] = memory
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    globals()["_registered"] = agent.register_memory([(address, length, 0, "")], "DRAM")
    return agent, address


def owner(length: int) -> None:
    """Run the process that holds the source buffer for raw NIXL READs. The process starts busy-polling NIXL when it
    receives "progress" on standard input, and stops when it receives "rest".
    """
    agent, address = make_agent(OWNER, length)
    answer(f"{address} {agent.get_agent_metadata().hex()}")
    progressing = False
    while True:
        if select.select([sys.stdin], [], [], 0.0 if progressing else REST_S)[0]:
            line = os.read(sys.stdin.fileno(), 4096)
            if not line:
                os._exit(0)
            progressing = line.split()[-1] == b"progress"
        agent.get_new_notifs()


class NixlReader:
    """Runs timed NIXL READs in the reader process, and caches the descriptor lists for each read size."""

    def __init__(self, length: int, remote_address: int, metadata: bytes) -> None:
        self._agent, self._address = make_agent("bench-reader", length)
        self._remote_address = remote_address
        self._agent.add_remote_agent(metadata)
        self._lists: dict[tuple[int, int], tuple[Any, Any, list[int]]] = {}

    def read(self, blocks: int, block_bytes: int) -> tuple[float, bool]:
        """Run one READ. Return its duration in seconds, and whether it completed as soon as it was posted."""
        shape = (blocks, block_bytes)
        if shape not in self._lists:
            local = [(self._address + i * block_bytes, block_bytes, 0) for i in range(blocks)]
            remote = [(self._remote_address + i * block_bytes, block_bytes, 0) for i in range(blocks)]
            self._lists[shape] = (
                self._agent.prep_xfer_dlist("", local, "DRAM"),
                self._agent.prep_xfer_dlist(OWNER, remote, "DRAM"),
                list(range(blocks)),
            )
        local_list, remote_list, indices = self._lists[shape]
        agent = self._agent
        began = time.perf_counter()
        handle = agent.make_prepped_xfer("READ", local_list, indices, remote_list, indices, b"")
        state = agent.transfer(handle)
        inline = state == "DONE"
        while state == "PROC":
            state = agent.check_xfer_state(handle)
            if time.perf_counter() - began > READ_S:
                raise DeadlineExceeded("a raw NIXL READ timed out")
        agent.release_xfer_handle(handle)
        took = time.perf_counter() - began
        if state != "DONE":
            raise RuntimeError(f"a raw NIXL READ failed with state {state}")
        return took, inline


def reader(length: int, remote_address: int, metadata: bytes) -> None:
    """Run the reader process: connect, warm up, then do one timed READ per input line."""
    reads = NixlReader(length, remote_address, metadata)
    inline = False
    for _ in range(8):  # the first reads connect, and later ones settle which protocol large reads use
        _, inline = reads.read(1, length)
    answer("inline" if inline else "progress")
    for line in requests():
        blocks, block_bytes = line.split()
        answer(repr(reads.read(int(blocks), int(block_bytes))[0]))
    os._exit(0)


def main() -> None:
    """Run one process of the raw NIXL benchmark. The command line is ``owner <bytes>`` for the process that holds the
    source buffer, or ``reader <bytes> <address> <metadata>`` for the process that reads the buffer.
    """
    role, length, *rest = sys.argv[1:]
    if role == "owner":
        owner(int(length))
    else:
        reader(int(length), int(rest[0]), bytes.fromhex(rest[1]))


if __name__ == "__main__":
    main()
