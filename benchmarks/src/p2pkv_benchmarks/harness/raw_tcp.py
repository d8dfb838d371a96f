"""Measures raw TCP between two processes, as an upper bound for p2pkv's TCP transport.

The receiver sends a request on each stream, and reads the replies directly into its buffers. There are no checksums or
leases. The speed depends severalfold on the number of streams and on the CPUs that their threads run on, so
:meth:`RawTcp.tune` tries several setups and keeps the fastest.
"""

from __future__ import annotations

import contextlib
import enum
import itertools
import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Final, NamedTuple

from p2pkv import _native, memfd
from p2pkv.errors import Unavailable
from p2pkv.transport.tcp.congestion import avoid_bbr
from p2pkv_benchmarks.harness.child import answer, requests, start_module
from p2pkv_benchmarks.harness.hosts import Hosts
from p2pkv_benchmarks.harness.procfs import process_seconds

REQUEST: Final = struct.Struct("<QQi?")
"""The offset and length of the bytes to send, the CPU to send them on, and whether to use ``sendfile``."""
ANY_CPU: Final = -1
STREAMS: Final = (1, 2, 4, 8)
STREAM_BYTES_MIN: Final = 1 << 20
TIMEOUT_S: Final = 30
TUNING_ROUNDS: Final = 5
TUNING_BYTES: Final = 64 << 20
"""Bytes to read with each setup, unless that takes more than ``TUNING_ROUNDS_MAX`` reads."""
TUNING_ROUNDS_MAX: Final = 50


class Placement(enum.StrEnum):
    """Where the two threads of a stream run."""

    UNPINNED = "unpinned"
    TOGETHER = "on one CPU"
    APART = "on two CPUs"


class Setup(NamedTuple):
    """One way to run the transfer. ``zero_copy`` sends with ``sendfile`` from shared memory, as an agent does."""

    streams: int = 1
    placement: Placement = Placement.UNPINNED
    zero_copy: bool = False

    def __str__(self) -> str:
        return f"{self.streams} stream(s), each {self.placement}, {'sendfile' if self.zero_copy else 'send'}"

    def cpus(self, stream: int, available: Sequence[int]) -> tuple[int, int]:
        """Return the CPUs of a stream's receiver and sender."""
        if self.placement is Placement.UNPINNED:
            return ANY_CPU, ANY_CPU
        sender = stream if self.placement is Placement.TOGETHER else stream + max(1, len(available) // 2)
        return available[stream % len(available)], available[sender % len(available)]


class RawTcp:
    """The receiving side, as a context manager. It starts the sending process, which holds ``bytes_max`` bytes."""

    def __init__(self, bytes_max: int, hosts: Hosts) -> None:
        self.setup = Setup()
        self._cpus, owner = sorted(os.sched_getaffinity(0)), hosts.owner
        with contextlib.ExitStack() as exits:
            self._child = exits.enter_context(
                start_module("harness.raw_tcp", str(bytes_max), owner.address, prefix=owner.prefix)
            )
            self._threads = [exits.enter_context(ThreadPoolExecutor(1)) for _ in range(max(STREAMS) - 1)]
            address = owner.address, int(self._child.line())
            with hosts.reader.sockets():
                self._sockets = [exits.enter_context(_connect(address)) for _ in range(max(STREAMS))]
            self._exits = exits.pop_all()

    def __enter__(self) -> RawTcp:
        return self

    def __exit__(self, *_: object) -> None:
        self._exits.close()

    def tune(self, buffers: Sequence[memoryview]) -> None:
        """Set :attr:`setup` to the one that fills the buffers fastest."""
        total = sum(map(len, buffers))
        streams = [n for n in STREAMS if n == 1 or (n <= 2 * len(self._cpus) and n * STREAM_BYTES_MIN <= total)]
        seconds = {Setup(*each): list[float]() for each in itertools.product(streams, Placement, (False, True))}
        for _ in range(min(max(TUNING_ROUNDS, TUNING_BYTES // total), TUNING_ROUNDS_MAX)):
            for self.setup, samples in seconds.items():
                samples.append(self.read(buffers))
        self.setup = min(seconds, key=lambda setup: median(seconds[setup]))

    def read(self, buffers: Sequence[memoryview]) -> float:
        """Fill the buffers, and return the seconds from the first request to the last byte."""
        shares = list(_split(buffers, self.setup.streams))
        with _pinned(self.setup.cpus(0, self._cpus)[0]):
            began = time.perf_counter()
            others = [self._threads[n - 1].submit(self._receive_pinned, n, *shares[n]) for n in range(1, len(shares))]
            self._receive(0, *shares[0])
            for each in others:
                each.result()
            return time.perf_counter() - began

    def cpu(self) -> dict[str, float]:
        """Return the CPU seconds of each side's child processes. The receiver has none: it is this process."""
        return {"owner": process_seconds(self._child.pid), "reader": 0.0}

    def _receive_pinned(self, stream: int, offset: int, buffers: Sequence[memoryview]) -> None:
        _pin(self.setup.cpus(stream, self._cpus)[0], self._cpus)
        self._receive(stream, offset, buffers)

    def _receive(self, stream: int, offset: int, buffers: Sequence[memoryview]) -> None:
        connection, sender_cpu = self._sockets[stream], self.setup.cpus(stream, self._cpus)[1]
        try:
            connection.sendall(REQUEST.pack(offset, sum(map(len, buffers)), sender_cpu, self.setup.zero_copy))
            for buffer in buffers:
                got = 0
                while got < len(buffer):
                    if not (count := connection.recv_into(buffer[got:], 0, socket.MSG_WAITALL)):
                        raise Unavailable("the raw TCP sender closed the connection")
                    got += count
        except OSError as error:
            raise Unavailable("the raw TCP sender stopped responding", reason=error) from error


def _connect(address: tuple[str, int]) -> socket.socket:
    connection = socket.create_connection(address, timeout=TIMEOUT_S)
    connection.settimeout(None)  # Python's timeout would add a poll to each call
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", TIMEOUT_S, 0))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _split(buffers: Sequence[memoryview], streams: int) -> Iterator[tuple[int, list[memoryview]]]:
    """Yield each stream's offset, and the parts of the buffers that it fills."""
    starts = list(itertools.accumulate(map(len, buffers), initial=0))
    for first, end in itertools.pairwise(starts[-1] * n // streams for n in range(streams + 1)):
        parts = (buffer[max(0, first - at) : max(0, end - at)] for at, buffer in zip(starts, buffers, strict=False))
        yield first, [part for part in parts if len(part)]


def _pin(cpu: int, available: Sequence[int]) -> None:
    os.sched_setaffinity(0, available if cpu == ANY_CPU else [cpu])


@contextlib.contextmanager
def _pinned(cpu: int) -> Iterator[None]:
    available = sorted(os.sched_getaffinity(0))
    _pin(cpu, available)
    try:
        yield
    finally:
        _pin(ANY_CPU, available)


def serve(connection: socket.socket, fd: int, data: memoryview) -> None:
    """Answer one stream's requests until the receiver disconnects. ``data`` maps the file ``fd``."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    avoid_bbr(connection)  # as an agent does
    available, current = sorted(os.sched_getaffinity(0)), ANY_CPU
    while request := connection.recv(REQUEST.size, socket.MSG_WAITALL):
        offset, length, cpu, zero_copy = REQUEST.unpack(request)
        if cpu != current:
            _pin(current := cpu, available)
        end = offset + length
        while offset < end:
            if zero_copy:
                offset += os.sendfile(connection.fileno(), fd, offset, end - offset)
            else:
                offset += connection.send(data[offset:end])


def main() -> None:
    """Run the sender. It takes a size and an address, prints its port, and serves until standard input closes."""
    size, fd = int(sys.argv[1]), memfd.create("p2pkv-raw-tcp")
    os.ftruncate(fd, size)
    memory = _native.Mapping(fd, size, True)
    _native.collapse(memory.address, size)  # into huge pages, as an agent's arena
    data = memoryview(memory)
    data[:] = b"\x5a" * size
    with socket.create_server((sys.argv[2], 0)) as listener:
        answer(str(listener.getsockname()[1]))
        for _ in range(max(STREAMS)):
            threading.Thread(target=serve, args=(listener.accept()[0], fd, data), daemon=True).start()
    for _ in requests():
        pass
    os._exit(0)


if __name__ == "__main__":
    main()
