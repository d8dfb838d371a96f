"""What blocks from another host take, beside raw TCP and raw NIXL of the same bytes.

Two agents on two hosts (:mod:`p2pkv.bench.hosts`), and this process, which is the engine of both: it puts blocks at the
owner and reads them at the reader, either by ``load`` into a region that the agent writes to, as vLLM's connector does,
or by ``get_into`` buffers of its own.

* Every block comes from the other host: the reader's arena has lost it when its turn comes again, and the agent is
  asked before each read.
* A read and its limit take turns, in a new random order each round: they see the same machine.
* Every block's bytes are checked by another implementation of the checksum than the agents', outside the timed part.
* Nothing is measured cold: all blocks have been read once before.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import math
import mmap
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Literal, NamedTuple

import xxhash

from p2pkv.bench import raw_nixl, report, rival_pair, rivals
from p2pkv.bench.agents import Fleet, fleet, layout_of, put_all, wait_remote
from p2pkv.bench.child import process_seconds
from p2pkv.bench.hosts import Hosts, two_hosts
from p2pkv.bench.idle import descendants
from p2pkv.bench.progress import Progress
from p2pkv.bench.raw_nixl import RawNixl
from p2pkv.bench.raw_tcp import RawTcp
from p2pkv.bench.report import Claim, Report, Times, at_least, at_most, ratio
from p2pkv.bench.rival_child import Shape
from p2pkv.bench.rivals import RIVALS
from p2pkv.errors import IntegrityError, InvalidArgument, P2PKVError, TransportUnavailable

MIB: Final = 1 << 20
KIB: Final = 1 << 10
TRANSPORTS: Final = ("tcp", "nixl")
DEADLINE_MS: Final = 20_000
FAILED_SHARE_MAX: Final = 0.05
"""More failures than this, and it is not a measurement any more."""
SPARE_BYTES: Final = 64 * MIB
SPARE_BLOCKS: Final = 1_024
"""So much more than two reads the reader's arena has room for, whichever is less."""
QUICK_BYTES: Final = 64 * MIB
SMALL_BYTES: Final = 4 * MIB


class Case(NamedTuple):
    """So many blocks in one call of ``way``, and what is promised of it.

    ``claim``: "share" of the raw transport's rate at least, "times" what it takes at most, or "cpu": milliseconds of
    CPU time at most, of blocks so small that moving them costs next to nothing. ``rivals``: they are measured at it.
    """

    transport: str
    way: str
    blocks: int
    block_bytes: int
    claim: Literal["share", "times", "cpu"]
    limit: float
    rivals: bool = False

    @property
    def name(self) -> str:
        """Such as 32x8MiB."""
        size = f"{self.block_bytes // MIB}MiB" if self.block_bytes >= MIB else f"{self.block_bytes // KIB}KiB"
        return size if self.blocks == 1 else f"{self.blocks}x{size}"

    @property
    def read_bytes(self) -> int:
        """Of one call."""
        return self.blocks * self.block_bytes

    def quick(self) -> Case:
        """The same of no more than :data:`QUICK_BYTES`: most of a short run would be the making of blocks."""
        return self._replace(blocks=max(1, min(self.blocks, QUICK_BYTES // self.block_bytes)))

    @property
    def reader_bytes(self) -> int:
        """The reader's arena: one engine may hold half of it."""
        return 2 * self.read_bytes + min(SPARE_BYTES, SPARE_BLOCKS * self.block_bytes)

    @property
    def ring_reads(self) -> int:
        """How many reads there are blocks for: about twice what the reader's arena holds."""
        return 2 * self.reader_bytes // self.read_bytes


CASES: Final = (
    Case("tcp", "load", 32, 8 * MIB, "share", 0.85, rivals=True),
    Case("tcp", "load", 8, 32 * MIB, "share", 0.85),
    Case("tcp", "load", 64, MIB, "share", 0.8),
    Case("tcp", "get_into", 1, MIB, "times", 2.2, rivals=True),
    Case("tcp", "get_into", 1, 4 * MIB, "times", 1.5, rivals=True),
    Case("tcp", "load", 1, 4 * KIB, "cpu", 0.6),
    Case("tcp", "load", 64, 4 * KIB, "cpu", 1.2),
    Case("nixl", "load", 32, 8 * MIB, "share", 0.8, rivals=True),
)


def run(
    *,
    transports: Sequence[str] = (),
    rival: Sequence[str] = (),
    quick: bool = False,
    progress: Progress | None = None,
) -> Report:
    """Measure.

    Args:
        transports: of :data:`TRANSPORTS`; empty = those that this host has.
        rival: of :data:`p2pkv.bench.rivals.RIVALS`: these too, each beside the transport that it is like.
        quick: fewer samples, of less.

    Raises:
        InvalidArgument: no such transport or rival. TransportUnavailable: it is not installed.
        Unavailable: a rival is not installed, or does not run here.
        IntegrityError: a read delivered bytes that are not the block's.
    """
    progress = progress or Progress()
    chosen = choose(transports, progress)
    beside = rivals.choose(rival, chosen)
    rows: list[Times] = []
    claims: list[Claim] = []
    with two_hosts() as hosts:
        progress.say(f"fetch: over {hosts.link}")
        for case in (case.quick() if quick else case for case in CASES if case.transport in chosen):
            with fleet() as agents:  # of its own: layouts would take each other's memory away
                times = measure(Pair(agents, case, hosts), 5 if quick else 30, progress, beside)
            rows += times
            claims += claims_of(case, times)
    return report.make_report("fetch", rows, claims, quick=quick)


def choose(transports: Sequence[str], progress: Progress) -> Sequence[str]:
    """The transports to measure."""
    for transport in transports:
        if transport not in TRANSPORTS:
            raise InvalidArgument("no such transport", transport=transport, hint=f"One of {', '.join(TRANSPORTS)}.")
    if raw_nixl.installed():
        return transports or TRANSPORTS
    if "nixl" in transports:
        raise TransportUnavailable("NIXL is not installed", hint="`make nixl`, or leave it out: --transport tcp.")
    progress.say("NIXL is not installed: only tcp is measured (`make nixl` installs it)")
    return ("tcp",)


def claims_of(case: Case, rows: Sequence[Times]) -> list[Claim]:
    """What is promised of a case, over its limit and over the rivals that were measured."""
    middles = {row.way: row.p50_us for row in rows}
    ours, raw = middles[case.way], f"raw_{case.transport}"
    name, over = f"fetch.{case.transport}.{case.way}.{case.name}", f"interleaved, over {rows[0].link}"
    if case.claim == "share":
        what = f"its GB/s at p50 of that of {raw}, {over}"
        return [at_least(f"{name}.of_{raw}", ratio(middles[raw], ours), case.limit, "x", what)]
    if case.claim == "cpu":
        used_s = sum(side or math.nan for row in rows if row.way == case.way for side in row.cpu_s_gb.values())
        what = f"CPU time of one {case.way} in all processes, over {rows[0].link}"
        return [at_most(f"{name}.cpu", used_s * case.read_bytes / 1e6, case.limit, "ms", what)]
    limits = {raw: case.limit} | {rival: 1.0 for rival in middles if rival in RIVALS}
    return [
        at_most(f"{name}.over_{way}", ratio(ours, middles[way]), limit, "x", f"its p50 over that of {way}, {over}")
        for way, limit in limits.items()
    ]


class Taken(NamedTuple):
    """What one read took: seconds, and seconds of CPU time by side."""

    seconds: float
    cpu: Mapping[str, float] = {}


Way = Callable[[], Taken | None]
"""One read; None where a block did not come."""


def counted(read: Callable[[], float | None], cpu: Callable[[], Mapping[str, float]]) -> Taken | None:
    """Read, and count the CPU time of it; ``cpu``: seconds that other processes have used so far.

    This process is of the reader's side. Its own time is taken next to the read: asking for the others' takes as long.
    """
    before = cpu()
    began = time.process_time()
    seconds = read()
    own = time.process_time() - began
    used = {side: after - before[side] for side, after in cpu().items()}
    if used:  # else nobody says
        used["reader"] += own
    return None if seconds is None else Taken(seconds, used)


def again(way: Way) -> Taken | None:
    """A read behind one that does not count, which is how rivals are measured: all sides are awake, and warm."""
    way()
    return way()


def measure(pair: Pair, rounds: int, progress: Progress, beside: Sequence[rival_pair.Rival] = ()) -> list[Times]:
    """A case and what it is compared with, interleaved; ``beside``: the rivals that run here.

    ``rounds``: of large reads; small ones are quicker and vary more, and take ten times as many.
    """
    case = pair.case
    ring = Ring(pair, case.ring_reads)
    with contextlib.ExitStack() as exits:
        ways: dict[str, Way] = {case.way: ring.read}
        if case.transport == "nixl":
            nixl = exits.enter_context(RawNixl(case.read_bytes, pair.hosts))
            ways["raw_nixl"] = lambda: counted(lambda: nixl.read(case.blocks, case.block_bytes), nixl.cpu)
        else:
            tcp = exits.enter_context(RawTcp(case.read_bytes, pair.hosts))
            ways["raw_tcp"] = lambda: counted(lambda: tcp.read(ring.buffers), tcp.cpu)
        for rival in (rival for rival in beside if case.rivals and rival.transport == case.transport):
            shape = Shape(case.block_bytes, 2 * case.blocks, case.blocks)
            theirs = exits.enter_context(rival_pair.Pair(rival, shape, pair.hosts))
            ways[rival.name] = functools.partial(counted, functools.partial(theirs.read, case.blocks), dict)
        if ways.keys() & RIVALS.keys():
            ways = {name: way if name in RIVALS else functools.partial(again, way) for name, way in ways.items()}
        for _ in range(case.ring_reads):
            ring.read()
        rounds *= 1 if case.read_bytes > SMALL_BYTES else 10
        samples = interleave(ways, rounds, f"{case.transport}, {case.way} of {case.name}", progress)
    seconds = {way: [taken.seconds for taken in samples[way]] for way in ways}
    return [
        report.times(
            seconds[way],
            case=case.name,
            way=way,
            transport=case.transport,
            link=pair.hosts.link,
            blocks=case.blocks,
            block_bytes=case.block_bytes,
            failed=rounds - len(seconds[way]),
            limits={other: seconds[other] for other in ways if other != way} if way == case.way else {},
            cpu={side: sum(taken.cpu[side] for taken in samples[way]) for side in samples[way][0].cpu},
        )
        for way in ways
    ]


def interleave(ways: Mapping[str, Way], rounds: int, what: str, progress: Progress) -> dict[str, list[Taken]]:
    """Read in turns, after one round that does not count.

    Raises:
        P2PKVError: too many reads failed.
    """
    samples: dict[str, list[Taken]] = {name: [] for name in ways}
    rng = random.Random(0)
    gc.collect()
    gc.disable()  # its pauses are this process's, not the cache's
    try:
        for round_ in range(rounds + 1):
            progress.step(what, max(0, round_ - 1), rounds)
            for name in rng.sample(list(ways), len(ways)):
                taken = ways[name]()
                if round_ and taken is not None:
                    samples[name].append(taken)
    finally:
        gc.enable()
    for name, came in samples.items():
        if len(came) < (1 - FAILED_SHARE_MAX) * rounds:
            raise P2PKVError("too many reads failed", case=what, way=name, came=len(came), of=rounds)
    return samples


class Pair:
    """An agent on each host, and a client of each."""

    def __init__(self, agents: Fleet, case: Case, hosts: Hosts) -> None:
        self.agents, self.case, self.hosts = agents, case, hosts
        # All memory is used before anything is measured, and what was read goes before its turn comes again.
        settings = {"store.prefault": "0"}
        if case.transport == "nixl":
            settings["transport.nixl_tls"] = "tcp"  # else UCX finds out that both hosts are one machine
        self.owner, self.reader = (
            agents.start(
                name,
                capacity_bytes=capacity,
                transport=case.transport,
                host=host.address,
                prefix=host.prefix,
                settings=settings,
            )
            for name, capacity, host in (
                ("owner", case.ring_reads * case.read_bytes + SPARE_BYTES, hosts.owner),
                ("reader", case.reader_bytes, hosts.reader),
            )
        )

        # Looked up once: to walk through /proc next to each read would take the agents' caches away.
        self._processes = {
            side: [agent.process.pid, *descendants(agent.process.pid)]
            for side, agent in (("owner", self.owner), ("reader", self.reader))
        }

    def cpu(self) -> dict[str, float]:
        """Seconds used so far by the agent of each side."""
        return {side: sum(map(process_seconds, pids)) for side, pids in self._processes.items()}


class Ring:
    """Blocks at the owner, read one after the other and round again, and the memory that they are read into."""

    def __init__(self, pair: Pair, reads: int) -> None:
        self._pair, self._case = pair, (case := pair.case)
        layout = layout_of(case.block_bytes)
        _, at_owner = pair.agents.open(pair.owner, layout)
        self._client, self._cache = pair.agents.open(pair.reader, layout)
        fd = os.memfd_create("p2pkv-bench", os.MFD_CLOEXEC)
        os.ftruncate(fd, case.read_bytes)
        memory = memoryview(mmap.mmap(fd, case.read_bytes))
        memory[:] = bytes(len(memory))
        self.buffers = [memory[i * case.block_bytes :][: case.block_bytes] for i in range(case.blocks)]
        self._region = self._cache.map_region(fd, slots=case.blocks)
        os.close(fd)
        self._digests: dict[bytes, bytes] = {}
        self._next = 0
        rng = random.Random(case.block_bytes)
        content = memoryview(rng.randbytes(case.block_bytes + MIB))  # blocks differ in where in it they begin
        for _ in range(reads):
            keys = [rng.randbytes(32) for _ in range(case.blocks)]
            blocks = [content[at : at + case.block_bytes] for at in rng.sample(range(MIB), case.blocks)]
            put_all(at_owner, keys, blocks)
            self._digests |= {key: xxhash.xxh3_128_digest(block) for key, block in zip(keys, blocks, strict=True)}
        self._keys = list(self._digests)
        for at in range(0, len(self._keys), 1_024):
            wait_remote(self._cache, self._keys[at : at + 1_024])

    def next_keys(self) -> list[bytes]:
        """Of the next read."""
        keys = self._keys[self._next :][: self._case.blocks]
        self._next = (self._next + self._case.blocks) % len(self._keys)
        return keys

    def call(self, keys: Sequence[bytes]) -> bool:
        """One read; whether all blocks came, and, as far as a read tells, from the other host."""
        if self._case.way == "get_into":
            return all(self._cache.get_into(keys, self.buffers, deadline_ms=DEADLINE_MS))
        job = self._cache.load(keys, self._region, range(len(keys)), deadline_ms=DEADLINE_MS)
        done = self._client.poll(2 * DEADLINE_MS)
        return [result.job_id for result in done] == [job] and all(done[0].ok) and set(done[0].sources) == {"peer"}

    def read(self) -> Taken | None:
        """The next read; None where a block did not come, or not from the other host.

        Raises:
            IntegrityError: other bytes came.
        """
        keys = self.next_keys()
        remote = set(self._cache.match(keys).present) == {"peer"}
        taken = counted(lambda: self._timed(keys), self._pair.cpu)
        if taken is None or not remote:
            return None
        for key, block in zip(keys, self.buffers, strict=True):
            if xxhash.xxh3_128_digest(block) != self._digests[key]:
                raise IntegrityError("a read delivered bytes that are not the block's", key=key.hex())
        return taken

    def _timed(self, keys: Sequence[bytes]) -> float | None:
        began = time.perf_counter()
        came = self.call(keys)
        return time.perf_counter() - began if came else None
