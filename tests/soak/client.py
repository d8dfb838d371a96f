"""A synthetic engine, a process of its own: stores and reads blocks whose bytes follow from their keys, and times it.

Every client stores chains by the clock, so each knows the keys of all without being told. It reads chains of any age:
young ones are in memory, older ones on disks, the oldest in shared storage or nowhere. What it has seen is in a file,
which it writes anew twice a second, and once more after SIGTERM.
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

from p2pkv.client import AgentClient, Cache
from p2pkv.client.jobs import JobResult
from p2pkv.errors import AgentUnavailable, Busy, DeadlineExceeded
from tests.cluster.agents import make_layout
from tests.cluster.blocks import block_of, blocks_of

SHAPES = ((20_000, 8), (128 << 10, 4), (1 << 20, 1))
"""Bytes of a block, and blocks of a chain."""
CHAINS_PER_S = 2
AGES_S = (0.5, 240.0)
PAUSE_S = 0.06
"""Between two calls of a thread: engines need the processors, too."""
VISITS = 0.02
"""Share of the blocking reads that come over a connection of their own."""
DEADLINES_MS = (20, 200, 2_000, 2_000)
LATE_S = 1.0
"""A call that returns so long after its deadline is late. Less may be the wait for a processor."""
HUNG_S = 10.0
START_MS = 30_000
BLANK = b"\xa5"
NO_ANSWER = (AgentUnavailable, Busy, DeadlineExceeded)
"""What calls may raise while an agent is away. Anything else ends the client, and the soak with it."""


class Seen(msgspec.Struct):
    """What came of a client's calls."""

    calls: int = 0
    stored: int = 0
    asked: int = 0
    got: int = 0
    loaded: int = 0
    wrong: int = 0
    late: int = 0
    hung: int = 0
    overdue_s_max: float = 0.0


def seen_file(directory: Path, number: int) -> Path:
    return directory / f"client{number}.json"


def continued_file(directory: Path, number: int) -> Path:
    """Says when a stopped agent last went on, by the monotonic clock; infinity while it stands."""
    return directory / f"agent{number}.continued"


def replace(path: Path, content: bytes) -> None:
    """So that no reader finds a part of it."""
    new = path.with_suffix(".new")
    new.write_bytes(content)
    new.replace(path)


class Judge:
    """Counts what calls give and how long they take. Thread-safe."""

    def __init__(self, continued: Path) -> None:
        self.seen = Seen()
        self._continued = continued
        self._lock = threading.Lock()

    def count(self, **more: int) -> None:
        with self._lock:
            for name, value in more.items():
                setattr(self.seen, name, getattr(self.seen, name) + value)

    @contextlib.contextmanager
    def call(self, name: str, deadline_ms: int) -> Iterator[None]:
        """Time one. A job waits for a stopped agent by design: its time counts from when that went on."""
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
            complain(f"{name} returned {overdue_s:.2f} s after its deadline of {deadline_ms} ms")

    def blocks(self, name: str, keys: Sequence[bytes], blocks: Sequence[memoryview], ok: Sequence[bool]) -> None:
        """Compare every byte of those that are said to be there."""
        for key, block, there in zip(keys, blocks, ok, strict=True):
            if there and bytes(block) != block_of(key, len(block)):
                self.count(wrong=1)
                complain(f"{name} gave wrong bytes for block {key.hex()} of {len(block)} bytes")
        self.count(asked=len(keys), **{"loaded" if name == "load" else "got": sum(ok)})

    def untouched(self, blocks: Sequence[memoryview]) -> None:
        """Slots that were blanked after their job's result are still blank."""
        for block in blocks:
            if bytes(block) != BLANK * len(block):
                self.count(wrong=1)
                complain(f"a slot of {len(block)} bytes was written to after its job's result")


def complain(text: str) -> None:
    print(time.strftime("%H:%M:%S", time.gmtime()), text, flush=True)


def blank(blocks: Sequence[memoryview]) -> None:
    for block in blocks:
        block[:] = BLANK * len(block)


class Shape:
    """The cache for one size of blocks, with buffers for a chain, and a region for one."""

    def __init__(self, client: AgentClient, block_bytes: int, blocks: int) -> None:
        self.block_bytes = block_bytes
        self.cache = client.open(make_layout(block_bytes), deadline_ms=START_MS)
        self.buffers = [memoryview(bytearray(block_bytes)) for _ in range(blocks)]
        fd = os.memfd_create("p2pkv-soak")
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
    """Two threads on one connection: one makes blocking calls, the other submits jobs.

    Args:
        number, clients: which one this is, and of how many.
        began: when all clients' chain 0 was due, by the monotonic clock.
    """

    def __init__(self, directory: Path, number: int, clients: int, seed: int, began: float) -> None:
        self._directory, self._number, self._clients, self._seed, self._began = directory, number, clients, seed, began
        self._socket = directory / f"agent{number}.sock"
        self._judge = Judge(continued_file(directory, number))
        self._client = AgentClient(self._socket, name=f"soak {number}")
        self._shapes = [Shape(self._client, *shape) for shape in SHAPES]
        self._stopping = False

    def run(self) -> int:
        """Until SIGTERM; the exit status."""
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_stopping", True))
        ways = [(0, self._put, self._get), (1, self._store, self._load)]
        threads = [threading.Thread(target=self._work, args=way, daemon=True) for way in ways]
        for thread in threads:
            thread.start()
        while not self._stopping:
            if not all(thread.is_alive() for thread in threads) and not self._stopping:
                return 1
            self._tell()
            time.sleep(0.5)
        until = time.monotonic() + max(DEADLINES_MS) / 1000 + HUNG_S
        for thread in threads:
            thread.join(max(0.0, until - time.monotonic()))
        self._judge.count(hung=sum(thread.is_alive() for thread in threads))
        self._tell()
        return 0

    def _tell(self) -> None:
        replace(seen_file(self._directory, self._number), msgspec.json.encode(self._judge.seen))

    def _work(self, parity: int, write: Callable[[Chain], None], read: Callable[[Chain, random.Random], None]) -> None:
        """Write every second chain when it is due, and read in between."""
        rng = random.Random(f"{self._seed} {self._number} {parity}")
        written = -1
        while not self._stopping:
            due = int((time.monotonic() - self._began) * CHAINS_PER_S)
            if (mine := due - (due - parity) % 2) > written:
                write(self._chain(self._number, mine))
                written = mine
            youngest, oldest = AGES_S[0] * CHAINS_PER_S, min(AGES_S[1] * CHAINS_PER_S, due + 1)
            age = int(youngest * (oldest / youngest) ** rng.random())  # as many of each order of magnitude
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
        if rng.random() >= VISITS:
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
        blank(shape.slots)  # an agent that still copied and published them would show as wrong bytes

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
        """Of the one job that is under way. One that never comes keeps this thread, which counts as a hung call."""
        while not (results := self._client.poll(1_000)):
            time.sleep(0.001)
        assert [result.job_id for result in results] == [job], results
        return results[0]


if __name__ == "__main__":
    sys.exit(Client(Path(sys.argv[1]), *map(int, sys.argv[2:5]), float(sys.argv[5])).run())
