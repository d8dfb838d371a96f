"""Helpers shared by the child processes that benchmark third-party KV cache systems (baselines).

Each baseline runs a holder process, which stores blocks, and a reader process, which reads them. A block's contents are
derived from its number, so the reader can verify a block without a reference copy.

The processes talk to the benchmark in lines of text:

* The holder prints its address.
* The reader reads all of the holder's blocks once and prints ``ready``.
* Each input line then gives the reader a number of blocks to read. The reply is ``ok SECONDS``, ``failed`` (a block did
  not arrive) or ``wrong`` (corrupt data).
* A process that cannot start prints ``cannot`` followed by the reason.

A baseline's processes sleep while other systems are measured. Each timed read is therefore preceded by an untimed read
of one block, which wakes the processes. p2pkv is warmed up in the same way.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import mmap
import os
import random
import socket
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

import xxhash

from p2pkv.errors import DeadlineExceeded, IntegrityError, Unavailable
from p2pkv.launch.child import Child
from p2pkv_benchmarks.harness.child import answer, requests

UNAVAILABLE_PREFIX: Final = "cannot "
WARM_SINGLES: Final = 8
START_TIMEOUT_S: Final = 300.0
"""Startup timeout in seconds for a baseline's processes. It is long because some baselines import torch, and the reader
process reads every block once before it is ready.
"""
GET_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 20e-6
"""Interval in seconds between polls for the result of a benchmarked operation. Polling without a pause would starve the
third-party library's threads of the GIL.
"""
T = TypeVar("T")
Read = Callable[[Sequence[int]], bool]
CopyOut = Callable[[Sequence[int]], None]


class BaselineWorkload(NamedTuple):
    """The workload for benchmarking a third-party KV cache system: the block size, the number of stored blocks, and the
    maximum number of blocks per read.
    """

    block_bytes: int
    ring_blocks: int
    batch: int

    def arguments(self) -> tuple[str, ...]:
        """Encode the workload as command-line arguments for a child process."""
        return tuple(map(str, self))

    @staticmethod
    def of(arguments: Sequence[str]) -> BaselineWorkload:
        """Decode the workload from a child process's command-line arguments."""
        block_bytes, ring_blocks, batch = map(int, arguments)
        return BaselineWorkload(block_bytes, ring_blocks, batch)


def first_line(baseline: str, child: Child, hint: str) -> str:
    """Return the first output line of a baseline process.

    Raises:
        Unavailable: the process reports that it cannot run on this host. The error includes ``hint`` as the suggested
            fix.
    """
    line = child.line(START_TIMEOUT_S)
    if line.startswith(UNAVAILABLE_PREFIX):
        raise Unavailable(
            "the baseline cannot run on this host", rival=baseline, why=line.removeprefix(UNAVAILABLE_PREFIX), hint=hint
        )
    return line


def parse_reply(baseline: str, line: str) -> float | None:
    """Parse a baseline reader's reply into the duration of the get in seconds, or None if the get failed.

    Raises:
        IntegrityError: the reader received corrupt data.
    """
    word, _, seconds = line.partition(" ")
    if word == "wrong":
        raise IntegrityError("a baseline's get returned corrupt data", rival=baseline)
    return float(seconds) if word == "ok" else None


def load(module: str) -> Any:
    """Import a baseline's module in a child process. If the import fails, report the error and exit."""
    try:
        return importlib.import_module(module)
    except (ImportError, OSError) as error:
        exit_unavailable(f"{type(error).__name__}: {error}")


def exit_unavailable(why: str) -> None:
    """Report to the benchmark why this child process cannot run, and exit."""
    answer(UNAVAILABLE_PREFIX + " ".join(why.split()))
    os._exit(0)


def block(block_bytes: int, number: int) -> bytes:
    """Return the deterministic contents of block ``number``."""
    return random.Random(f"{block_bytes} {number}").randbytes(block_bytes)


class HostBuffer:
    """A prefaulted buffer with a known address. It lives until the child process exits."""

    def __init__(self, length: int) -> None:
        self._map = mmap.mmap(-1, length)
        self.view = memoryview(self._map)
        self.view[:] = b"\x01" * length
        self.address = ctypes.addressof(ctypes.c_char.from_buffer(self._map))


class RingReader:
    """Times and verifies block reads from a third-party KV cache system, cycling through the stored blocks.

    Args:
        memory: the destination buffer.
        read: a function that takes block numbers and writes those blocks, in order, to the start of ``memory``. It
            returns True if all blocks arrived.
        copy_out: an optional function for systems that choose the destination themselves. It copies the blocks to
            ``memory`` after the timer has stopped.
    """

    def __init__(
        self, shape: BaselineWorkload, memory: memoryview, read: Read, copy_out: CopyOut | None = None
    ) -> None:
        self._copy_out = copy_out
        self._shape = shape
        self._memory = memory
        self._read = read
        self._digests = [xxhash.xxh3_128_digest(block(shape.block_bytes, i)) for i in range(shape.ring_blocks)]
        self._next = 0

    def get(self, blocks: int) -> str:
        """Time a read of the next ``blocks`` blocks, and return the line to report to the benchmark. The line is ``ok
        SECONDS`` on success, ``failed`` if a block did not arrive, or ``wrong`` if the data was corrupt.
        """
        length = self._shape.block_bytes
        numbers = [(self._next + i) % self._shape.ring_blocks for i in range(blocks)]
        self._next = (self._next + blocks) % self._shape.ring_blocks
        began = time.perf_counter()
        received = self._read(numbers)
        took = time.perf_counter() - began
        if self._copy_out:
            self._copy_out(numbers)
        if not received:
            return "failed"
        for i, number in enumerate(numbers):
            if xxhash.xxh3_128_digest(self._memory[i * length : (i + 1) * length]) != self._digests[number]:
                return "wrong"
        return f"ok {took!r}"


def serve(shape: BaselineWorkload, memory: HostBuffer, read: Read, copy_out: CopyOut | None = None) -> None:
    """Warm up the reader process, then run one timed block read for each line on standard input, until the input
    closes.
    """
    ring = RingReader(shape, memory.view, read, copy_out)
    batches = -(-shape.ring_blocks // shape.batch)
    for blocks in [shape.batch] * batches + [1] * WARM_SINGLES:
        if not (reply := ring.get(blocks)).startswith("ok "):
            exit_unavailable(f"a warm-up get failed on an idle system: {reply}")
    gc.collect()
    gc.disable()  # as in p2pkv's own measurement
    answer("ready")
    for line in requests():
        reply = ring.get(1)
        answer(reply if reply == "wrong" else ring.get(int(line)))


def poll_until(poll: Callable[[], T]) -> T:
    """Poll a function until it returns a true value, and return that value. Time out after ``GET_TIMEOUT_S``."""
    deadline = time.monotonic() + GET_TIMEOUT_S
    while not (found := poll()):
        if time.monotonic() > deadline:
            raise DeadlineExceeded("a baseline operation timed out", seconds=GET_TIMEOUT_S)
        time.sleep(POLL_INTERVAL_S)
    return found


def free_port(host: str) -> int:
    """Return a currently free port. Baselines accept only port numbers, not bound sockets."""
    with socket.socket() as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


def main(
    module: str, holder: Callable[[str, BaselineWorkload], None], reader: Callable[[str, BaselineWorkload, str], None]
) -> None:
    """Run a child process of a third-party system's benchmark, in the role given on the command line.

    * ``probe`` only checks that the system's package can be imported.
    * ``holder HOST SHAPE...`` stores and serves blocks.
    * ``reader HOST SHAPE... HOLDER_ADDRESS`` reads blocks from the holder.

    ``SHAPE...`` is the block size, the number of stored blocks, and the maximum number of blocks per read.
    """
    role, *rest = sys.argv[1:]
    load(module)
    if role == "probe":
        answer("ready")
    elif role == "holder":
        holder(rest[0], BaselineWorkload.of(rest[1:]))
    else:
        reader(rest[0], BaselineWorkload.of(rest[1:-1]), rest[-1])
    os._exit(0)  # do not wait for the baseline's threads
