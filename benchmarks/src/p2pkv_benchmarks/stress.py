"""``p2pkv bench stress``: verify that KV blocks read from a peer are never corrupt, even while the peer constantly
evicts blocks and reuses their memory.

Two agents run. The owner agent holds the blocks in a small arena, which a writer process overwrites about once per
second. Reader threads request the blocks through the reader agent and verify every byte. They use both ``get_statuses``
and ``load``, and include blocks that are about to be evicted. The reader agent caches almost nothing, so nearly every
read goes to the owner agent.

Reads alone would rarely race with memory reuse, because a transfer takes a millisecond and recently read blocks are
evicted last. The benchmark therefore injects these faults:

* It suspends the reader agent with SIGSTOP during a transfer, while the writer overwrites the owner agent's whole
  arena. Only read leases then protect the blocks that have not been transferred yet.
* It suspends the owner agent during a transfer, until the reads time out.
* It kills the owner agent and starts a replacement, which has a new identity and different blocks in the same arena
  slots.

``benchmarks/without_guards.py`` shows what happens when leases and checksums are disabled.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import random
import signal
import tempfile
import threading
import time
from collections import Counter as Tally
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from p2pkv import memfd
from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, Target, at_least, at_most
from p2pkv.client import AgentClient, Status
from p2pkv.errors import DeadlineExceeded, InvalidArgument, P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.child import Child
from p2pkv_benchmarks.harness.agents import Fleet, fleet, layout_of, wait_until
from p2pkv_benchmarks.harness.child import start_module
from p2pkv_benchmarks.harness.procfs import descendants
from p2pkv_benchmarks.stress_writer import BLOCK_BYTES, Counter, block_of, key_of

READS: Final = 1_000_000
READS_QUICK: Final = 100_000
READERS: Final = 2
BATCH: Final = 16
OWNER_SLOTS: Final = 1_024
WRITES_PER_S: Final = 1_024.0
"""Number of KV blocks that the stress benchmark writes per second. At this rate, every arena slot of the agent that
stores the blocks is reused after about one second.
"""
READER_SLOTS: Final = 128
BURST: Final = 3 * OWNER_SLOTS // 2
"""Number of KV blocks in a write burst, which is meant to overwrite the whole arena. The number exceeds the arena's
capacity because recently read blocks are evicted last.
"""
PAUSE_EVERY_S: Final = 0.25
PAUSE_TRIES: Final = 20
STOPS: Final = 8
KILLS: Final = 4
"""Number of times that a stress run kills the agent that serves the KV blocks."""
STOP_S: Final = 0.4
"""Seconds for which the agent that serves the KV blocks is suspended with SIGSTOP. The pause is long enough for the
reading agent's requests to time out.
"""
NAP_S: Final = 0.005
PINNED: Final = 'p2pkv_arena_used_bytes{use="pinned"}'
PULLED: Final = "p2pkv_pulled_blocks_total"
WINDOW: Final = (0.1, 1.1)
"""Minimum and maximum age of the KV blocks that the benchmark reads.

A block's age is the number of blocks written after it, divided by the capacity in blocks of the serving agent's arena.
A block at the minimum age has already been announced to peers. A block at the maximum age has probably been evicted.
"""
RECENT: Final = READER_SLOTS + 2 * BATCH * READERS
"""Number of recently requested KV blocks that a reader thread avoids requesting again. The thread's local agent may
still cache these blocks, so reading them would not cause a transfer.
"""
TRIES: Final = 256
WAIT_S: Final = 0.001
DEADLINE_MS: Final = 5_000
STUCK_S: Final = 60.0
SETTINGS: Final = {"peer.hold_ms": "0", "peer.flush_ms": "10"}
"""Agent settings that shorten the delay before new and evicted KV blocks are announced to peers. The stress benchmark
needs a short delay because it evicts blocks after only one second.
"""
TRANSPORTS: Final = ("tcp", "nixl")
OVERRIDES: Final = {"agents": SETTINGS}


class StressRow(Row, frozen=True, kw_only=True):
    """The results of one stress benchmark run, in which a reader agent fetches KV blocks from an owner agent.

    Attributes:
        pulled: number of blocks that the reader agent fetched and verified, according to its metrics.
        rejected: number of received blocks that the reader agent rejected, according to its metrics.
        pauses: number of times the reader agent was suspended during a read while the owner agent's arena was
            overwritten.
        held_blocks: total number of blocks that read leases protected during those pauses.
        evicted: number of blocks that the owner agent evicted since it was last restarted.
        borrowed: number of batches that the reader agent borrowed through the pool.
    """

    transport: str
    block_bytes: int
    reads: int
    delivered: int
    pulled: int
    wrong: int
    rejected: int
    missed: int
    missed_at_owner: int
    timed_out: int
    pauses: int
    held_blocks: int
    owner_stops: int
    owner_kills: int
    written: int
    evicted: int
    borrowed: int = 0
    seconds: float
    pulled_per_s: float | None
    gb_s: float | None


def run(*, reads: int = READS, transport: str = "tcp", progress: Progress | None = None) -> Report:
    """Run the stress benchmark until ``reads`` KV blocks have been fetched from the peer.

    Raises:
        InvalidArgument: the transport is unknown.
        DeadlineExceeded: the reads stopped making progress.
    """
    if transport not in TRANSPORTS:
        raise InvalidArgument("unknown transport", transport=transport, hint=f"Choose from {', '.join(TRANSPORTS)}.")
    progress = progress or Progress()
    with contextlib.ExitStack() as exits:
        setup = StressSetup(exits.enter_context(fleet()), transport)
        reader = setup.reader
        path = Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-bench-"))) / "written"
        written = Counter(path)
        writer = exits.enter_context(start_module("stress_writer", setup.owner.socket, str(path), str(WRITES_PER_S)))
        writer.line()
        wait_until("the owner's arena to be full", lambda: written.value >= OWNER_SLOTS)
        readers = [VerifyingReader(number, reader.socket, written) for number in range(READERS)]
        began = time.monotonic()
        first = pulls(reader)
        for thread in readers:
            thread.start()
        try:
            _wait(setup, writer, readers, first, reads, progress)
        finally:
            for thread in readers:
                thread.stopping.set()
            for thread in readers:
                thread.join()
        seconds = time.monotonic() - began
        for thread in readers:
            if thread.error is not None:
                raise thread.error
        row = make_row(transport, readers, setup, first, written.value, seconds)
    return report.make_report("stress", [row], check_targets(row, reads), quick=reads < READS, overrides=OVERRIDES)


class StressSetup:
    """Manages the stress benchmark's two agents: one that serves KV blocks and one that fetches them. Provides methods
    that inject faults into the agents, and counts the faults.
    """

    def __init__(self, agents: Fleet, transport: str) -> None:
        self._agents = agents
        self._transport = transport
        self.owner = self._start("owner", OWNER_SLOTS)
        self.reader = self._start("reader", READER_SLOTS)
        self.pauses = self.pinned_bytes = self.stops = self.kills = 0

    def _start(self, name: str, slots: int) -> LocalAgent:
        size = slots * BLOCK_BYTES
        return self._agents.start(name, capacity_bytes=size, transport=self._transport, settings=SETTINGS)

    def pause_reader(self, writer: Child, rng: random.Random) -> None:
        """Try to suspend the reading agent in the middle of a block transfer. While it is suspended, overwrite the
        arena of the agent that serves the blocks.
        """
        for _ in range(PAUSE_TRIES):
            with paused(self.reader):
                held = int(self.owner.metrics(PINNED)[PINNED])
                if held:
                    writer.ask(str(BURST))
                    self.pauses += 1
                    self.pinned_bytes += held
                    return
            time.sleep(rng.uniform(0.0, NAP_S))  # the agent was between pulls

    def stop_owner(self) -> None:
        """Suspend the agent that serves the KV blocks with SIGSTOP, and resume it after ``STOP_S`` seconds."""
        with paused(self.owner):
            time.sleep(STOP_S)
        self.stops += 1

    def kill_owner(self) -> None:
        """Kill the agent that serves the KV blocks, and start a new agent in its place."""
        # Kill the children first. They exit on their own with the agent, after which their IDs could be reused.
        for pid in (*descendants(self.owner.process.pid), self.owner.process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.owner.process.wait()
        self.owner = self._start("owner", OWNER_SLOTS)
        self.kills += 1


def _wait(
    setup: StressSetup, writer: Child, readers: list[VerifyingReader], first: int, reads: int, progress: Progress
) -> None:
    """Inject faults until ``reads`` KV blocks have been fetched. A fault suspends the agent that fetches the blocks, or
    suspends or kills the agent that serves them.
    """
    rng = random.Random(0)
    moved_at, last = time.monotonic(), 0
    due = sorted(
        [(reads * n // STOPS, setup.stop_owner) for n in range(1, STOPS)]
        + [(reads * n // KILLS - reads // KILLS // 2, setup.kill_owner) for n in range(1, KILLS + 1)],
        key=lambda fault: fault[0],
    )
    while (done := pulls(setup.reader) - first) < reads and all(reader.is_alive() for reader in readers):
        progress.step("blocks pulled", done, reads)
        if done > last:
            moved_at, last = time.monotonic(), done
        elif time.monotonic() - moved_at > STUCK_S:
            raise DeadlineExceeded(
                "the stress benchmark stalled: no block was pulled within the timeout", seconds=STUCK_S, pulled=done
            )
        time.sleep(PAUSE_EVERY_S)
        setup.pause_reader(writer, rng)
        if due and done >= due[0][0]:
            due.pop(0)[1]()
    progress.step("blocks pulled", reads, reads)


@contextlib.contextmanager
def paused(agent: LocalAgent) -> Iterator[None]:
    """Stop an agent and its children with SIGSTOP for the duration of the context."""
    pids = [agent.process.pid, *descendants(agent.process.pid)]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def pulls(agent: LocalAgent) -> int:
    """Return the number of KV blocks that an agent has fetched from peers and verified."""
    return int(agent.metrics(PULLED)[PULLED])


def make_row(
    transport: str, readers: list[VerifyingReader], setup: StressSetup, first: int, written: int, seconds: float
) -> StressRow:
    """Combine the reader threads' results and the agents' metrics into one row of the benchmark report."""
    owner, reader = setup.owner.metrics(), setup.reader.metrics()
    statuses: Tally[Status] = Tally()
    for thread in readers:
        statuses += thread.statuses
    pulled = int(reader[PULLED]) - first
    return StressRow(
        transport=transport,
        block_bytes=BLOCK_BYTES,
        reads=statuses.total(),
        delivered=statuses[Status.OK],
        pulled=pulled,
        wrong=sum(thread.wrong for thread in readers),
        rejected=int(reader["p2pkv_rejected_blocks_total"]),
        missed=statuses.total() - statuses[Status.OK] - statuses[Status.TIMEOUT],
        missed_at_owner=int(reader["p2pkv_pull_missing_blocks_total"]),
        timed_out=statuses[Status.TIMEOUT],
        pauses=setup.pauses,
        held_blocks=setup.pinned_bytes // BLOCK_BYTES,
        owner_stops=setup.stops,
        owner_kills=setup.kills,
        written=written,
        evicted=int(owner["p2pkv_evictions_total"]),
        borrowed=int(reader["p2pkv_pool_borrowed_prompts_total"]),
        seconds=report.rounded(seconds) or seconds,
        pulled_per_s=report.rounded(pulled / seconds),
        gb_s=report.rounded(pulled * BLOCK_BYTES / seconds / 1e9),
    )


def check_targets(row: StressRow, reads: int) -> list[Target]:
    """Evaluate the stress benchmark's pass/fail criteria: no corrupt block was delivered, enough blocks were fetched,
    and every kind of fault was injected.
    """
    return [
        at_most("stress.wrong", row.wrong, 0, "blocks", "corrupt blocks delivered as OK"),
        at_least("stress.pulled", row.pulled, reads, "blocks", "read from the peer"),
        at_least("stress.owner_stops", row.owner_stops, 1, "times", "the owner was stopped during reads"),
        at_least("stress.owner_kills", row.owner_kills, 1, "times", "the owner was killed during reads"),
        at_least("stress.held_blocks", row.held_blocks, 1, "blocks", "under lease while all other slots were reused"),
    ]


class VerifyingReader(threading.Thread):
    """A thread that reads blocks through its own client and verifies their contents."""

    def __init__(self, number: int, socket: str, written: Counter) -> None:
        super().__init__(name=f"reader {number}", daemon=True)
        self.stopping = threading.Event()
        self.statuses: Tally[Status] = Tally()
        self.wrong = 0
        self.error: P2PKVError | None = None
        self._number = number
        self._socket = socket
        self._written = written
        self._rng = random.Random(number)
        self._recent: deque[int] = deque(maxlen=RECENT)

    def run(self) -> None:
        """Read and verify KV blocks until the thread is told to stop. Misses and timeouts of individual blocks are
        counted. A client error is recorded and ends the thread.
        """
        try:
            with AgentClient(self._socket, name=self.name) as client, _region() as (fd, slots):
                cache = client.open(layout_of(BLOCK_BYTES, "stress"))
                region = cache.map_region(fd, slots=BATCH)
                buffers = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(BATCH)]
                while keys := self._choose():
                    self._verify(keys, buffers, cache.get_statuses(keys, buffers, DEADLINE_MS))
                    if not (keys := self._choose()):
                        break
                    with contextlib.suppress(DeadlineExceeded):  # the pool acts only on prompts that are looked up
                        cache.match(keys, deadline_ms=DEADLINE_MS)
                    job = cache.load(keys, region, range(BATCH), deadline_ms=DEADLINE_MS)
                    results = client.poll(4 * DEADLINE_MS)
                    if [result.job_id for result in results] != [job] or results[0].lost:
                        raise P2PKVError("a load job was lost", results=results)
                    self._verify(keys, slots, [Status(status) for status in results[0].statuses])
        except P2PKVError as error:
            self.error = error

    def _choose(self) -> list[bytes]:
        """Pick a batch of block keys that this reader thread has not requested recently. Return an empty list if the
        thread has been told to stop.
        """
        recent = set(self._recent)
        chosen: list[int] = []
        tries = 0
        while len(chosen) < BATCH:
            if tries % TRIES == 0:
                # All candidates may be in `recent` already, so wait for the writer to add more.
                if self.stopping.wait(WAIT_S if tries else 0.0):
                    return []
                young, old = (self._written.value - int(share * OWNER_SLOTS) for share in WINDOW)
            tries += 1
            number = self._rng.randrange(max(0, old), max(BATCH * 2, young)) // READERS * READERS + self._number
            if number not in recent:
                recent.add(number)
                chosen.append(number)
        self._recent.extend(chosen)
        return [key_of(number) for number in chosen]

    def _verify(self, keys: list[bytes], blocks: list[memoryview], statuses: list[Status]) -> None:
        for key, block, status in zip(keys, blocks, statuses, strict=True):
            if status is Status.OK and block != block_of(key):
                self.wrong += 1
        self.statuses.update(statuses)


@contextlib.contextmanager
def _region() -> Iterator[tuple[int, list[memoryview]]]:
    """Create a memfd that holds one batch of KV blocks. Yield its file descriptor and one memory view per block."""
    fd = memfd.create("p2pkv-stress")
    try:
        os.ftruncate(fd, BATCH * BLOCK_BYTES)
        memory = memoryview(mmap.mmap(fd, BATCH * BLOCK_BYTES))
        yield fd, [memory[i * BLOCK_BYTES : (i + 1) * BLOCK_BYTES] for i in range(BATCH)]
    finally:
        os.close(fd)
