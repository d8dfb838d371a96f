"""A synthetic engine process that stores and reads blocks, verifies their bytes and times each call.

A block's bytes are derived from its key, and keys from the clock, so every client knows all clients' keys without
communication. Clients read chains of every age: recent ones are in memory, older ones on disk, and the oldest in shared
storage or evicted. Counters are written to a file twice a second and once more after SIGTERM.
"""

from __future__ import annotations

import contextlib
import hashlib
import mmap
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pkv import memfd
from p2pkv.client import AgentClient, Cache
from p2pkv.client.jobs import JobResult
from p2pkv.errors import AgentUnavailable, Busy, DeadlineExceeded
from tests.cluster.agents import make_layout
from tests.cluster.blocks import block_of, blocks_of


class Workload(NamedTuple):
    """What a client writes and reads.

    Attributes:
        shapes: pairs of block size in bytes and blocks per chain.
        ages_s: the range of the ages of the chains that are read.
    """

    shapes: Sequence[tuple[int, int]]
    chains_per_s: int
    ages_s: tuple[float, float]


WORKLOADS = {
    "mixed": Workload(((20_000, 8), (128 << 10, 4), (1 << 20, 1)), 2, (0.5, 240.0)),
    "churn": Workload(((3_800, 256), (7_900, 128), (3_800, 192)), 12, (0.5, 30.0)),
}
"""With ``churn``, an agent's tables of evicted blocks reach their limits within minutes instead of days. Its blocks
nearly fill whole pages, because ``shared.capacity`` does not count a file system's padding.
"""
PAUSE_S = 0.06
"""Mean pause in seconds between a thread's calls, which leaves CPU time for the engines."""
NEW_CONNECTION_SHARE = 0.02
"""Fraction of blocking reads that use a new connection."""
DEADLINES_MS = (20, 200, 2_000, 2_000)
LATE_S = 1.0
"""Seconds past its deadline after which a call counts as late. Smaller overruns may be CPU scheduling delay."""
HUNG_S = 10.0
START_MS = 30_000
BLANK = b"\xa5"
NO_ANSWER = (AgentUnavailable, Busy, DeadlineExceeded)
"""Errors expected while an agent is down. Any other error terminates the client and fails the soak test."""


class ClientCounters(msgspec.Struct):
    """Counters for the outcomes of a client's calls."""

    calls: int = 0
    stored: int = 0
    asked: int = 0
    got: int = 0
    loaded: int = 0
    wrong: int = 0
    late: int = 0
    hung: int = 0
    overdue_s_max: float = 0.0


def counters_file(directory: Path, number: int) -> Path:
    return directory / f"client{number}.json"


def continued_file(directory: Path, number: int) -> Path:
    """Return the file with the monotonic time at which a stopped agent resumed, or infinity while it is stopped."""
    return directory / f"agent{number}.continued"


def replace(path: Path, content: bytes) -> None:
    """Replace a file's contents atomically."""
    new = path.with_suffix(".new")
    new.write_bytes(content)
    new.replace(path)


class Judge:
    """Verifies and counts the results and latencies of client calls. Thread-safe."""

    def __init__(self, continued: Path) -> None:
        self.seen = ClientCounters()
        self._continued = continued
        self._lock = threading.Lock()

    def count(self, **more: int) -> None:
        with self._lock:
            for name, value in more.items():
                setattr(self.seen, name, getattr(self.seen, name) + value)

    @contextlib.contextmanager
    def call(self, name: str, deadline_ms: int) -> Iterator[None]:
        """Time a call. Jobs wait for a stopped agent by design, so they are timed from when the agent resumed."""
        began = time.monotonic()
        with contextlib.suppress(*NO_ANSWER):
            yield
        ended = time.monotonic()
        if name in ("load", "store") and self._continued.exists():
            began = max(began, float(self._continued.read_bytes()))
        overdue_s = ended - began - deadline_ms / 1000
        self.count(calls=1, late=overdue_s > LATE_S, hung=overdue_s > HUNG_S)
        with self._lock:
            self.seen.overdue_s_max = max(self.seen.overdue_s_max, overdue_s)
        if overdue_s > LATE_S:
            log_problem(f"{name} returned {overdue_s:.2f} s after its deadline of {deadline_ms} ms")

    def blocks(self, name: str, keys: Sequence[bytes], blocks: Sequence[memoryview], ok: Sequence[bool]) -> None:
        """Verify every byte of the blocks that the call reported as hits."""
        for key, block, there in zip(keys, blocks, ok, strict=True):
            if there and bytes(block) != block_of(key, len(block)):
                self.count(wrong=1)
                log_problem(f"{name} gave wrong bytes for block {key.hex()} of {len(block)} bytes")
        self.count(asked=len(keys), **{"loaded" if name == "load" else "got": sum(ok)})

    def untouched(self, blocks: Sequence[memoryview]) -> None:
        """Check that slots blanked after their job completed have not been written to since."""
        for block in blocks:
            if bytes(block) != BLANK * len(block):
                self.count(wrong=1)
                log_problem(f"a slot of {len(block)} bytes was written to after its job's result")


def log_problem(text: str) -> None:
    print(time.strftime("%H:%M:%S", time.gmtime()), text, flush=True)


def blank(blocks: Sequence[memoryview]) -> None:
    for block in blocks:
        block[:] = BLANK * len(block)


class Shape:
    """The cache for one block size, with buffers and a shared region that each hold one chain."""

    def __init__(self, client: AgentClient, block_bytes: int, blocks: int) -> None:
        self.block_bytes = block_bytes
        self.cache = client.open(make_layout(block_bytes), deadline_ms=START_MS)
        self.buffers = [memoryview(bytearray(block_bytes)) for _ in range(blocks)]
        fd = memfd.create("p2pkv-soak")
        os.ftruncate(fd, blocks * block_bytes)
        memory = memoryview(mmap.mmap(fd, blocks * block_bytes))
        self.region = self.cache.map_region(fd, slots=blocks, deadline_ms=START_MS)
        os.close(fd)
        self.slots = [memory[i * block_bytes : (i + 1) * block_bytes] for i in range(blocks)]
        blank(self.slots)


class Chain(NamedTuple):
    shape: Shape
    keys: list[bytes]


class Client:
    """A client with two threads on one connection: one makes blocking calls and the other submits jobs.

    Args:
        number, clients: this client's index and the total number of clients.
        began: the monotonic time at which chain 0 of every client was due.
    """

    def __init__(self, directory: Path, number: int, clients: int, seed: int, began: float, workload: Workload) -> None:
        self._workload = workload
        self._directory, self._number, self._clients, self._seed, self._began = directory, number, clients, seed, began
        self._socket = directory / f"agent{number}.sock"
        self._judge = Judge(continued_file(directory, number))
        self._client = AgentClient(self._socket, name=f"soak {number}")
        self._shapes = [Shape(self._client, *shape) for shape in workload.shapes]
        self._stopping = False

    def run(self) -> int:
        """Run until SIGTERM and return the exit status."""
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_stopping", True))
        ways = [(0, self._put, self._get), (1, self._store, self._load)]
        threads = [threading.Thread(target=self._work, args=way, daemon=True) for way in ways]
        for thread in threads:
            thread.start()
        while not self._stopping:
            if not all(thread.is_alive() for thread in threads) and not self._stopping:
                return 1
            self._write_counters()
            time.sleep(0.5)
        until = time.monotonic() + max(DEADLINES_MS) / 1000 + HUNG_S
        for thread in threads:
            thread.join(max(0.0, until - time.monotonic()))
        self._judge.count(hung=sum(thread.is_alive() for thread in threads))
        self._write_counters()
        return 0

    def _write_counters(self) -> None:
        replace(counters_file(self._directory, self._number), msgspec.json.encode(self._judge.seen))

    def _work(self, parity: int, write: Callable[[Chain], None], read: Callable[[Chain, random.Random], None]) -> None:
        """Write every second chain when it is due, and read in between."""
        rng = random.Random(f"{self._seed} {self._number} {parity}")
        written, (_, chains_per_s, ages_s) = -1, self._workload
        while not self._stopping:
            due = int((time.monotonic() - self._began) * chains_per_s)
            if (mine := due - (due - parity) % 2) > written:
                write(self._chain(self._number, mine))
                written = mine
            youngest, oldest = ages_s[0] * chains_per_s, min(ages_s[1] * chains_per_s, due + 1)
            age = int(youngest * (oldest / youngest) ** rng.random())  # log-uniform distribution
            read(self._chain(rng.randrange(self._clients), due - age), rng)
            time.sleep(rng.uniform(0.0, 2 * PAUSE_S))

    def _chain(self, writer: int, number: int) -> Chain:
        shape = self._shapes[number % len(self._shapes)]
        names = (f"{self._seed} {writer} {number} {i}" for i in range(len(shape.slots)))
        return Chain(shape, [hashlib.sha256(name.encode()).digest() for name in names])

    def _put(self, chain: Chain) -> None:
        blocks = blocks_of(chain.keys, chain.shape.block_bytes)
        with self._judge.call("put", max(DEADLINES_MS)):
            self._judge.count(stored=sum(chain.shape.cache.put(chain.keys, blocks, deadline_ms=max(DEADLINES_MS))))

    def _get(self, chain: Chain, rng: random.Random) -> None:
        deadline_ms = rng.choice(DEADLINES_MS)
        if rng.random() >= NEW_CONNECTION_SHARE:
            self._get_from(chain.shape.cache, chain, deadline_ms)
            return
        with AgentClient(self._socket, name="visitor") as visitor:
            cache = None
            with self._judge.call("open", deadline_ms):
                cache = visitor.open(chain.shape.cache.layout, deadline_ms=deadline_ms)
            if cache is not None:
                self._get_from(cache, chain, deadline_ms)

    def _get_from(self, cache: Cache, chain: Chain, deadline_ms: int) -> None:
        buffers = chain.shape.buffers
        blank(buffers)
        ok = [False] * len(buffers)
        with self._judge.call("get_into", deadline_ms):
            ok = cache.get_into(chain.keys, buffers, deadline_ms)
        self._judge.blocks("get_into", chain.keys, buffers, ok)

    def _store(self, chain: Chain) -> None:
        shape, keys = chain
        self._judge.untouched(shape.slots)
        for key, slot in zip(keys, shape.slots, strict=True):
            slot[:] = block_of(key, shape.block_bytes)
        with self._judge.call("store", max(DEADLINES_MS)):
            job = shape.cache.store(keys, shape.region, range(len(keys)), deadline_ms=max(DEADLINES_MS))
            self._judge.count(stored=sum(self._result(job).ok))
        blank(shape.slots)  # a late copy by the agent would now show up as wrong bytes

    def _load(self, chain: Chain, rng: random.Random) -> None:
        shape, keys = chain
        deadline_ms = rng.choice(DEADLINES_MS)
        self._judge.untouched(shape.slots)
        ok = [False] * len(keys)
        with self._judge.call("load", deadline_ms):
            ok = self._result(shape.cache.load(keys, shape.region, range(len(keys)), deadline_ms)).ok
        self._judge.blocks("load", keys, shape.slots, ok)
        blank(shape.slots)

    def _result(self, job: int) -> JobResult:
        """Wait for the only job in flight. If it never completes, the blocked thread counts as a hung call."""
        while not (results := self._client.poll(1_000)):
            time.sleep(0.001)
        assert [result.job_id for result in results] == [job], results
        return results[0]


if __name__ == "__main__":
    sys.exit(Client(Path(sys.argv[1]), *map(int, sys.argv[2:5]), float(sys.argv[5]), WORKLOADS[sys.argv[6]]).run())
