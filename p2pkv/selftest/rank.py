"""The worker process of the self-test. It simulates one tensor-parallel rank of an engine on one device.

    python -m p2pkv.selftest.rank SOCKET_FD

The process executes commands from the socket until the socket closes.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

import msgspec
import numpy as np

from p2pkv import _native
from p2pkv.client import AgentClient
from p2pkv.connectors.gpu.device import PageCopy
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.errors import P2PKVError
from p2pkv.selftest import messages
from p2pkv.selftest.memory import COPY_ROUNDS, Bytes, GpuMemory, HostMemory, Memory, gpu_environment, version_of
from p2pkv.selftest.messages import Blocks, Done, Message, SelfTestFailed, Timed
from p2pkv.transport.nixl.worker import load_nixl
from p2pkv.wire.pages import PagePart, WorkerPages

LOAD_S: Final = 30.0
LOAD_THREADS: Final = 4
PROBE_PAUSE_S: Final = 0.001
WARNINGS_MAX: Final = 8
BLANK: Final = 0xA5
WRONG_BYTES_HINT: Final = "Do not serve with P2PKVConnector on this host. Please report this, with the --json output."


class _Worker(NamedTuple):
    pages: PageWorker
    socket: str
    rank: int


class _Warnings(logging.Handler):
    """A log handler that keeps the connector's first warnings, which explain fallbacks to slower paths."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        line = " ".join(record.getMessage().removeprefix("p2pkv: ").split())
        if line not in self.lines and len(self.lines) < WARNINGS_MAX:
            self.lines.append(line)


class _StallProbe:
    """A background thread that repeatedly runs a tiny operation on the device and records the longest time that the
    operation was blocked.
    """

    def __init__(self, memory: Memory) -> None:
        self.began = time.monotonic()
        self._longest_s = 0.0
        self._stop = threading.Event()
        self._thread = ThreadPoolExecutor(1, "stall-probe", memory.device.enter)
        self._running = self._thread.submit(self._run, memory)

    def stop(self) -> float:
        """Stop the thread, and return the longest stall in seconds."""
        self._stop.set()
        self._running.result()
        self._thread.shutdown()
        return self._longest_s

    def _run(self, memory: Memory) -> None:
        last = self.began
        while True:
            memory.touch()
            self._longest_s = max(self._longest_s, time.monotonic() - last)
            last = time.monotonic() + PROBE_PAUSE_S  # a wait for the GIL after the pause stalls an engine too
            if self._stop.wait(PROBE_PAUSE_S):
                return


class Rank:
    """The state of one self-test rank: the KV cache pages on its device, and the connector workers that expose those
    pages to agents.
    """

    def __init__(self, command: messages.Allocate) -> None:
        self._groups = command.groups
        sizes = [group.tensor_bytes for group in self._groups]
        self._memory: Memory = HostMemory(sizes) if command.gpu is None else GpuMemory(command.gpu, sizes)
        # What the device must hold, by group, with the axes (layer, page, byte).
        self._expected = [
            np.full((group.shape.layers, group.pages, group.shape.page_bytes), BLANK, np.uint8)
            for group in self._groups
        ]
        self._workers: dict[str, _Worker] = {}
        self._threads = ThreadPoolExecutor(LOAD_THREADS, "p2pkv-load", self._memory.device.enter)
        self._probe: _StallProbe | None = None  # set while a registration is in progress
        self._registration = messages.Registration(False, 0, 0.0, 0.0)
        self._warnings = _Warnings()
        log.addHandler(self._warnings)

    def describe(self) -> messages.Allocated:
        """Import NIXL in the same way as an engine's worker process, and return the device name and the NIXL build that
        was loaded.
        """
        try:
            build = load_nixl().__name__.replace("_", "-")
        except ImportError as error:
            return messages.Allocated(self._memory.name, "", str(error))
        return messages.Allocated(self._memory.name, f"{build} {version_of(build)}", "")

    def execute(self, command: Message) -> Message:
        """Execute a command and return its reply."""
        match command:
            case messages.Attach():
                self._attach(command)
            case messages.AwaitRegistration():
                return self._await_registration(command)
            case messages.Seed():
                self._expect(command, self._groups[command.group].source_pages)
                self._memory.write(command.group, self._expected[command.group].ravel())
            case messages.ClearTargets():
                self._expected[command.group][:, self._groups[command.group].target_pages] = BLANK
                self._memory.write(command.group, self._expected[command.group].ravel())
            case messages.VerifyArena():
                self._verify_arena(command)
            case messages.Load():
                return self._threads.submit(self._load, command).result()
            case messages.Scatter():
                return self._threads.submit(self._scatter, command).result()
            case messages.VerifyPages():
                self._verify_pages(command)
            case messages.PlainCopy():
                return Timed(self._memory.plain_copy_s(command.length, to_device=command.to_device))
            case messages.Summarize():
                return messages.Summary(self._memory.foreign_contexts(), self._warnings.lines)
        return Done()

    def close(self) -> None:
        """Detach from all agents."""
        for worker in self._workers.values():
            worker.pages.close()

    def _parts(self, group: int, rank: int, ranks: int) -> list[PagePart]:
        """Return the byte ranges of a KV block that belong to one rank, one range per layer. As in the vLLM connector,
        a block is ordered by layer, and by rank within each layer.
        """
        spec, base = self._groups[group], self._memory.addresses[group]
        size = spec.shape.page_bytes
        return [
            PagePart((layer * ranks + rank) * size, size, base + layer * spec.pages * size, size)
            for layer in range(spec.shape.layers)
        ]

    def _attach(self, command: messages.Attach) -> None:
        device, groups = self._memory.device, self._groups
        ranks = groups[0].layout.block_bytes // groups[0].shape.rank_bytes
        parts = [self._parts(number, command.rank, ranks) for number in range(len(groups))]
        own = WorkerPages(command.worker, command.rank, groups[-1].pages, device.memory, device.index, parts)
        allocations = [(at, group.tensor_bytes) for at, group in zip(self._memory.addresses, groups, strict=True)]
        name = f"p2pkv doctor rank {command.rank}"
        pages = PageWorker(command.socket, name, device, own, saved=parts, allocations=allocations)
        self._workers[command.worker] = _Worker(pages, command.socket, command.rank)
        self._probe = _StallProbe(self._memory)

    def _await_registration(self, command: messages.AwaitRegistration) -> messages.Registration:
        if self._probe is not None:
            pages = [*self._workers.values()][-1].pages
            timeout_at = time.monotonic() + command.timeout_s
            finished = pages.wait_registered(command.timeout_s) or time.monotonic() < timeout_at  # or it has failed
            seconds = time.monotonic() - self._probe.began
            stall_s = self._probe.stop() if finished else 0.0
            self._registration = messages.Registration(finished, pages.registered_bytes, seconds, stall_s)
            self._probe = None if finished else self._probe
        return self._registration

    def _content(self, command: Blocks, key: bytes) -> Bytes:
        """Generate the test data for a worker's shard of a KV block, as an array of shape (layers, bytes per page)."""
        shape = self._groups[command.group].shape
        generator = np.random.PCG64([self._workers[command.worker].rank, *key])
        return generator.random_raw(shape.rank_bytes // 8).view(np.uint8).reshape(shape.layers, -1)

    def _expect(self, command: Blocks, pages: list[int]) -> None:
        for key, page in zip(command.keys, pages, strict=False):
            self._expected[command.group][:, page] = self._content(command, key)

    def _load(self, command: messages.Load) -> Timed:
        group, span = self._groups[command.group], slice(command.start, command.stop)
        worker, began = self._workers[command.worker].pages, time.monotonic()
        if not worker.load(group.layout, command.keys[span], group.target_pages[span], began + LOAD_S):
            cause = "".join(f": {line}" for line in self._warnings.lines[-1:])
            raise SelfTestFailed(
                f"loading the test blocks failed{cause}", hint="See the agents' logs, and `p2pkv status`."
            )
        return Timed(time.monotonic() - began)

    def _scatter(self, command: messages.Scatter) -> Timed:
        group, device, count = self._groups[command.group], self._memory.device, len(command.keys)
        size = group.shape.rank_bytes
        buffer = mmap.mmap(-1, count * size)
        for number, key in enumerate(command.keys):
            buffer[number * size : (number + 1) * size] = self._content(command, key).tobytes()
        address = _native.address_of(buffer)
        parts = self._parts(command.group, 0, 1)
        load = PageCopy.load(parts, group.target_pages[:count], address, range(0, count * size, size))
        registration, times = device.pin(address, len(buffer), owner=buffer), []
        try:
            registration.wait(LOAD_S)
            for _ in range(COPY_ROUNDS):
                began = time.perf_counter()
                device.copy(load)
                times.append(time.perf_counter() - began)
        finally:
            registration.release()
        return Timed(min(times))

    def _verify_pages(self, command: messages.VerifyPages) -> None:
        self._expect(command, self._groups[command.group].target_pages)
        expected = self._expected[command.group].ravel()
        _compare(self._memory.read(command.group), expected, "the pages")

    def _verify_arena(self, command: messages.VerifyArena) -> None:
        group, worker = self._groups[command.group], self._workers[command.worker]
        with (
            AgentClient(worker.socket, name="p2pkv doctor") as client,
            client.open(group.layout).hold(command.keys, deadline_ms=int(LOAD_S * 1000)) as held,
        ):
            for key, block in zip(command.keys, held.blocks, strict=True):
                if block is None:
                    raise SelfTestFailed("a saved block is not in the arena", hint="See the agent's log.")
                by_rank = np.frombuffer(block, np.uint8).reshape(group.shape.layers, -1, group.shape.page_bytes)
                _compare(by_rank[:, worker.rank], self._content(command, key), "a block in the arena")


def _compare(found: Bytes, expected: Bytes, what: str) -> None:
    if wrong := np.count_nonzero(found != expected):
        raise SelfTestFailed(f"wrong bytes in {what}: {wrong} of {expected.size}", hint=WRONG_BYTES_HINT)


def serve(connection: Connection) -> None:
    """Execute commands until the connection closes."""
    rank: Rank | None = None
    with contextlib.suppress(EOFError, OSError):
        while True:
            command = msgspec.msgpack.decode(connection.recv_bytes(), type=messages.Command)
            reply: Message
            try:
                if isinstance(command, messages.Inspect):
                    reply = gpu_environment() if command.gpu else messages.Environment()
                elif rank is not None:
                    reply = rank.execute(command)
                else:
                    assert isinstance(command, messages.Allocate)
                    rank = Rank(command)
                    reply = rank.describe()
            except P2PKVError as error:
                reply = messages.Failure(error.problem, error.hint)
            except Exception as error:  # PyTorch's and NIXL's errors have no common base
                where = traceback.extract_tb(error.__traceback__)[-1]
                problem = f"{type(error).__name__}: {error} ({where.filename}:{where.lineno})"
                reply = messages.Failure(problem, "Please report this, with the --json output.")
            connection.send_bytes(msgspec.msgpack.encode(reply))
    if rank is not None:
        rank.close()


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])))
    os._exit(0)  # UCX's destructors can wait for peers
