"""``p2pkv bench stress``: reads between two agents while the owner evicts and reuses slots all the time.

A writer in a process of its own fills the owner's small arena about once a second. Readers here ask the other agent for
blocks of which the older ones are just being evicted, with both of an engine's ways to read, and compare every
byte that they are given. The reader's agent keeps next to nothing, so nearly every read is a pull.

A pull is over in a millisecond and a slot just pinned is the last to be evicted, so that alone would seldom meet a
reused slot. Therefore the reader's agent is stopped (SIGSTOP) again and again, in the middle of whatever it is pulling;
while it stands still the writer fills the owner's whole arena anew; then the agent goes on. Only the leases stand
between the bytes that it still has to read and the blocks that were written meanwhile. Every so often the owner is
stopped in the middle of what it is sending, and goes on when nobody waits for it any more; or it is killed, and another
one takes its place, with as many slots, other blocks in them, and a new identity.

`benchmarks/without_guards.py` shows what happens without them.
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

from p2pkv.bench import report
from p2pkv.bench.agents import AgentProcess, Fleet, fleet, layout_of, wait_until
from p2pkv.bench.child import Child
from p2pkv.bench.idle import descendants
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Claim, Report, Row, at_least, at_most
from p2pkv.bench.stress_writer import BLOCK_BYTES, Counter, block_of, key_of
from p2pkv.client import AgentClient, Status
from p2pkv.errors import DeadlineExceeded, InvalidArgument, P2PKVError

READS: Final = 1_000_000
READS_QUICK: Final = 100_000
READERS: Final = 2
BATCH: Final = 16
OWNER_SLOTS: Final = 1_024
WRITES_PER_S: Final = 1_024.0
"""A slot is used again after about a second."""
READER_SLOTS: Final = 128
BURST: Final = 3 * OWNER_SLOTS // 2
"""More than all slots: what was pinned last is evicted last."""
PAUSE_EVERY_S: Final = 0.25
PAUSE_TRIES: Final = 20
STOPS: Final = 8
KILLS: Final = 4
"""Of the owner, over all reads."""
STOP_S: Final = 0.4
"""Longer than a reader waits for an owner that it knows."""
NAP_S: Final = 0.005
PINNED: Final = 'p2pkv_arena_used_bytes{use="pinned"}'
WINDOW: Final = (0.1, 1.1)
"""Blocks this old are read, as shares of the owner's slots: from known at the reader to probably evicted."""
RECENT: Final = READER_SLOTS + 2 * BATCH * READERS
"""A reader does not ask for blocks that it asked for so few blocks ago: they may still be in its agent."""
TRIES: Final = 256
WAIT_S: Final = 0.001
DEADLINE_MS: Final = 5_000
STUCK_S: Final = 60.0
SETTINGS: Final = {"peer.hold_ms": "0", "peer.flush_ms": "10"}
"""Blocks live for a second only: tell the reader about them before they are gone."""
TRANSPORTS: Final = ("tcp", "nixl")


class Stress(Row, frozen=True, kw_only=True):
    """What came of all reads, in blocks. ``pulled`` and ``rejected`` are the reader's agent's own counts.

    ``pauses``: times that the reader's agent was stopped in the middle of a read while the owner's arena was written
    anew; ``held_blocks``: blocks that were under lease then, so that their slots had to be left alone. ``evicted``: by
    the last owner.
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
    seconds: float
    pulled_per_s: float | None
    gb_s: float | None


def run(*, reads: int = READS, transport: str = "tcp", progress: Progress | None = None) -> Report:
    """Read until so many blocks have been pulled.

    Raises:
        InvalidArgument: no such transport. DeadlineExceeded: nothing moves any more.
    """
    if transport not in TRANSPORTS:
        raise InvalidArgument("no such transport", transport=transport, hint=f"One of {', '.join(TRANSPORTS)}.")
    progress = progress or Progress()
    with contextlib.ExitStack() as exits:
        scene = Scene(exits.enter_context(fleet()), transport)
        reader = scene.reader
        path = Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-bench-"))) / "written"
        written = Counter(path)
        writer = exits.enter_context(Child("stress_writer", scene.owner.socket, str(path), str(WRITES_PER_S)))
        writer.line()
        wait_until("the owner's arena to be full", lambda: written.value >= OWNER_SLOTS)
        readers = [Reader(number, reader.socket, written) for number in range(READERS)]
        began = time.monotonic()
        first = pulls(reader)
        for one in readers:
            one.start()
        try:
            _wait(scene, writer, readers, first, reads, progress)
        finally:
            for one in readers:
                one.stopping.set()
            for one in readers:
                one.join()
        seconds = time.monotonic() - began
        for one in readers:
            if one.error is not None:
                raise one.error
        row = row_of(transport, readers, scene, first, written.value, seconds)
    return report.make_report("stress", [row], claims_of(row, reads), quick=reads < READS)


class Scene:
    """Two agents, what is done to them, and how often that was."""

    def __init__(self, agents: Fleet, transport: str) -> None:
        self._agents = agents
        self._transport = transport
        self.owner = self._start("owner", OWNER_SLOTS)
        self.reader = self._start("reader", READER_SLOTS)
        self.pauses = self.pinned_bytes = self.stops = self.kills = 0

    def _start(self, name: str, slots: int) -> AgentProcess:
        size = slots * BLOCK_BYTES
        return self._agents.start(name, capacity_bytes=size, transport=self._transport, http=True, settings=SETTINGS)

    def pause_reader(self, writer: Child, rng: random.Random) -> None:
        """Stop the reader's agent in the middle of a read, if one is met soon; the owner's arena is written anew."""
        for _ in range(PAUSE_TRIES):
            with paused(self.reader):
                held = int(self.owner.metrics()[PINNED])
                if held:
                    writer.ask(str(BURST))
                    self.pauses += 1
                    self.pinned_bytes += held
                    return
            time.sleep(rng.uniform(0.0, NAP_S))  # it was between two pulls

    def stop_owner(self) -> None:
        """Have the owner stand still for a while."""
        with paused(self.owner):
            time.sleep(STOP_S)
        self.stops += 1

    def kill_owner(self) -> None:
        """Have another owner in the place of this one."""
        # Its children first: they end by themselves when it does, and then an id may be nobody's.
        for pid in (*descendants(self.owner.process.pid), self.owner.process.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.owner.process.wait()
        self.owner = self._start("owner", OWNER_SLOTS)
        self.kills += 1


def _wait(scene: Scene, writer: Child, readers: list[Reader], first: int, reads: int, progress: Progress) -> None:
    """Stop and kill agents, and write, until enough has been pulled."""
    rng = random.Random(0)
    moved_at, last = time.monotonic(), 0
    due = sorted(
        [(reads * n // STOPS, scene.stop_owner) for n in range(1, STOPS)]
        + [(reads * n // KILLS - reads // KILLS // 2, scene.kill_owner) for n in range(1, KILLS + 1)],
        key=lambda fault: fault[0],
    )
    while (done := pulls(scene.reader) - first) < reads and all(reader.is_alive() for reader in readers):
        progress.step("blocks pulled", done, reads)
        if done > last:
            moved_at, last = time.monotonic(), done
        elif time.monotonic() - moved_at > STUCK_S:
            raise DeadlineExceeded("no block has been pulled for long", seconds=STUCK_S, pulled=done)
        time.sleep(PAUSE_EVERY_S)
        scene.pause_reader(writer, rng)
        if due and done >= due[0][0]:
            due.pop(0)[1]()
    progress.step("blocks pulled", reads, reads)


@contextlib.contextmanager
def paused(agent: AgentProcess) -> Iterator[None]:
    """Stop an agent and its children for a while."""
    pids = [agent.process.pid, *descendants(agent.process.pid)]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def pulls(agent: AgentProcess) -> int:
    """Blocks that an agent has pulled and proven."""
    return int(agent.metrics()["p2pkv_pulled_blocks_total"])


def row_of(transport: str, readers: list[Reader], scene: Scene, first: int, written: int, seconds: float) -> Stress:
    """Sum up what the readers saw and what the agents counted."""
    owner, reader = scene.owner.metrics(), scene.reader.metrics()
    statuses: Tally[Status] = Tally()
    for one in readers:
        statuses += one.statuses
    pulled = int(reader["p2pkv_pulled_blocks_total"]) - first
    return Stress(
        transport=transport,
        block_bytes=BLOCK_BYTES,
        reads=statuses.total(),
        delivered=statuses[Status.OK],
        pulled=pulled,
        wrong=sum(one.wrong for one in readers),
        rejected=int(reader["p2pkv_rejected_blocks_total"]),
        missed=statuses.total() - statuses[Status.OK] - statuses[Status.TIMEOUT],
        missed_at_owner=int(reader["p2pkv_pull_missing_blocks_total"]),
        timed_out=statuses[Status.TIMEOUT],
        pauses=scene.pauses,
        held_blocks=scene.pinned_bytes // BLOCK_BYTES,
        owner_stops=scene.stops,
        owner_kills=scene.kills,
        written=written,
        evicted=int(owner["p2pkv_evictions_total"]),
        seconds=report.rounded(seconds) or seconds,
        pulled_per_s=report.rounded(pulled / seconds),
        gb_s=report.rounded(pulled * BLOCK_BYTES / seconds / 1e9),
    )


def claims_of(row: Stress, reads: int) -> list[Claim]:
    """That no block was wrong, and that this was put to the test."""
    return [
        at_most("stress.wrong", row.wrong, 0, "blocks", "delivered as OK with other bytes"),
        at_least("stress.pulled", row.pulled, reads, "blocks", "read from the peer"),
        at_least("stress.owner_stops", row.owner_stops, 1, "times", "the owner stood still while it was asked"),
        at_least("stress.owner_kills", row.owner_kills, 1, "times", "the owner was killed while it was asked"),
        at_least("stress.held_blocks", row.held_blocks, 1, "blocks", "under lease while all other slots were reused"),
    ]


class Reader(threading.Thread):
    """Reads with a client of its own and judges what it gets."""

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
        """Until told to stop, or until something is wrong that is not about one block."""
        try:
            with AgentClient(self._socket, name=self.name) as client, _region() as (fd, slots):
                cache = client.open(layout_of(BLOCK_BYTES, "stress"))
                region = cache.map_region(fd, slots=BATCH)
                buffers = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(BATCH)]
                while keys := self._choose():
                    self._judge(keys, buffers, cache.get_statuses(keys, buffers, DEADLINE_MS))
                    if not (keys := self._choose()):
                        break
                    job = cache.load(keys, region, range(BATCH), deadline_ms=DEADLINE_MS)
                    results = client.poll(4 * DEADLINE_MS)
                    if [result.job_id for result in results] != [job] or results[0].lost:
                        raise P2PKVError("a load was lost", results=results)
                    self._judge(keys, slots, [Status(status) for status in results[0].statuses])
        except P2PKVError as error:
            self.error = error

    def _choose(self) -> list[bytes]:
        """Blocks that this reader has not asked for lately; none when it is to stop."""
        recent = set(self._recent)
        chosen: list[int] = []
        tries = 0
        while len(chosen) < BATCH:
            if tries % TRIES == 0:
                # What there is may all be in `recent` already: then the writer has to go on first.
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

    def _judge(self, keys: list[bytes], blocks: list[memoryview], statuses: list[Status]) -> None:
        for key, block, status in zip(keys, blocks, statuses, strict=True):
            if status is Status.OK and block != block_of(key):
                self.wrong += 1
        self.statuses.update(statuses)


@contextlib.contextmanager
def _region() -> Iterator[tuple[int, list[memoryview]]]:
    """Shared memory for one batch."""
    fd = os.memfd_create("p2pkv-stress", os.MFD_CLOEXEC)
    try:
        os.ftruncate(fd, BATCH * BLOCK_BYTES)
        memory = memoryview(mmap.mmap(fd, BATCH * BLOCK_BYTES))
        yield fd, [memory[i * BLOCK_BYTES : (i + 1) * BLOCK_BYTES] for i in range(BATCH)]
    finally:
        os.close(fd)
