"""``p2pkv bench fetch``: measure the latency and throughput of remote reads, compared with raw TCP and raw NIXL.

Two agents run on two hosts (``harness.hosts``), and this process acts as the engine of both agents. It
stores blocks in the owner agent and reads them through the reader agent. A read uses either ``load``, where the agent
writes into a shared memory region as it does for the vLLM connector, or ``get_into``, which fills this process's own
buffers.

* Every read is remote. As an engine does, the benchmark looks the blocks up first. It skips those that the reader
  agent has kept.
* p2pkv and the raw transport are interleaved in a new random order each round, so they see the same machine load.
* Every block is verified outside the timed interval, using a checksum implementation that the agents do not use.
* All blocks are read once as a warm-up before timing starts.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import mmap
import os
import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import xxhash

from p2pkv import memfd
from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Target, at_most, ratio
from p2pkv.errors import IntegrityError, InvalidArgument, P2PKVError, TransportUnavailable
from p2pkv_benchmarks.baselines import registry
from p2pkv_benchmarks.baselines.child import BaselineWorkload
from p2pkv_benchmarks.baselines.pair import Baseline, BaselinePair
from p2pkv_benchmarks.baselines.registry import BASELINES
from p2pkv_benchmarks.harness import iperf, raw_nixl
from p2pkv_benchmarks.harness.agents import Fleet, fleet, layout_of, put_all, wait_remote
from p2pkv_benchmarks.harness.hosts import Hosts, two_hosts
from p2pkv_benchmarks.harness.procfs import command_of, descendants, process_seconds
from p2pkv_benchmarks.harness.raw_nixl import RawNixl
from p2pkv_benchmarks.harness.raw_tcp import RawTcp
from p2pkv_benchmarks.harness.rows import Times, times
from p2pkv_benchmarks.sglang import cases as sglang_cases
from p2pkv_benchmarks.sglang import run as sglang

MIB: Final = 1 << 20
KIB: Final = 1 << 10
TRANSPORTS: Final = ("tcp", "nixl")
NIXL_WORKER: Final = "p2pkv.transport.nixl.worker"
DEADLINE_MS: Final = 20_000
FAILED_SHARE_MAX: Final = 0.05
"""Maximum fraction of reads that may fail before the measurement is rejected."""
SPARE_BYTES: Final = 64 * MIB
SPARE_BLOCKS: Final = 1_024
"""Number of spare blocks in the reader's arena, in addition to the space for two reads. The spare space is capped at
``SPARE_BYTES``.
"""
QUICK_BYTES: Final = 64 * MIB
SMALL_BYTES: Final = 4 * MIB
OVER_BASELINE_MAX: Final = 1.1
NIXL_SETTINGS: Final = {"transport.nixl_tls": "tcp"}
"""Keeps UCX from detecting that both hosts are one machine, and copying in memory."""


class FetchCase(NamedTuple):
    """One case of the fetch benchmark, which reads ``blocks`` blocks using the client method named by ``way``.

    If ``with_baselines`` is True, third-party KV cache systems are also measured.
    """

    transport: str
    way: str
    blocks: int
    block_bytes: int
    with_baselines: bool = False

    @property
    def name(self) -> str:
        """The case's label in reports, such as ``32x8MiB``."""
        size = f"{self.block_bytes // MIB}MiB" if self.block_bytes >= MIB else f"{self.block_bytes // KIB}KiB"
        return size if self.blocks == 1 else f"{self.blocks}x{size}"

    @property
    def read_bytes(self) -> int:
        """The number of bytes read by one call."""
        return self.blocks * self.block_bytes

    def quick(self) -> FetchCase:
        """Return a copy of this benchmark case that reads at most :data:`QUICK_BYTES` per call, so that generating the
        blocks does not dominate a short run.
        """
        return self._replace(blocks=max(1, min(self.blocks, QUICK_BYTES // self.block_bytes)))

    @property
    def reader_bytes(self) -> int:
        """The size in bytes of the reader agent's arena. The arena holds at least twice the data of one read, because
        an engine may pin at most half of the arena at a time.
        """
        return 2 * self.read_bytes + min(SPARE_BYTES, SPARE_BLOCKS * self.block_bytes)

    @property
    def ring_reads(self) -> int:
        """The number of distinct block batches stored on the owner agent. Together they are about twice the size of the
        reader's arena.
        """
        return 2 * self.reader_bytes // self.read_bytes


CASES: Final = (
    FetchCase("tcp", "load", 32, 8 * MIB, with_baselines=True),
    FetchCase("tcp", "load", 8, 32 * MIB),
    FetchCase("tcp", "load", 64, MIB),
    FetchCase("tcp", "get_into", 1, MIB, with_baselines=True),
    FetchCase("tcp", "get_into", 1, 4 * MIB, with_baselines=True),
    FetchCase("tcp", "load", 1, 4 * KIB),
    FetchCase("tcp", "load", 64, 4 * KIB),
    FetchCase("nixl", "load", 32, 8 * MIB, with_baselines=True),
)


def run(
    *,
    transports: Sequence[str] = (),
    rival: Sequence[str] = (),
    quick: bool = False,
    progress: Progress | None = None,
) -> Report:
    """Run the fetch benchmark.

    Args:
        transports: names from :data:`TRANSPORTS`; empty selects all that are installed.
        rival: names from :data:`p2pkv_benchmarks.baselines.registry.BASELINES` to measure as well, or ``sglang`` to run
            :mod:`p2pkv_benchmarks.sglang` instead.
        quick: take fewer and smaller samples.

    Raises:
        InvalidArgument: a transport or baseline is unknown.
        TransportUnavailable: a requested transport is not installed.
        Unavailable: a baseline is not installed or cannot run on this host.
        IntegrityError: a read returned corrupt data.
    """
    progress = progress or Progress()
    if sglang_cases.is_requested(rival):
        if set(transports) - {"tcp"}:
            raise InvalidArgument("--rival sglang runs only over tcp", hint="Omit --transport.")
        return sglang.run(rival, quick=quick, progress=progress)
    chosen = choose(transports, progress)
    baselines = registry.choose(rival, chosen)
    rows: list[Times] = []
    targets: list[Target] = []
    with two_hosts() as hosts:
        progress.say(f"fetch: over {hosts.link}")
        for case in (case.quick() if quick else case for case in CASES if case.transport in chosen):
            with fleet() as agents:  # new agents per case, so that layouts do not compete for memory
                measured = measure(AgentPair(agents, case, hosts), 5 if quick else 30, progress, baselines)
            rows += measured
            if case.transport == "tcp" and case.way == "load" and case.with_baselines:
                targets += check_baseline(case, measured, hosts, progress)
    overrides = {"NIXL agents": NIXL_SETTINGS} if "nixl" in chosen else {}
    return report.make_report("fetch", rows, targets, quick=quick, overrides=overrides)


def choose(transports: Sequence[str], progress: Progress) -> Sequence[str]:
    """Validate the requested transports, and return the ones to measure."""
    for transport in transports:
        if transport not in TRANSPORTS:
            raise InvalidArgument(
                "unknown transport", transport=transport, hint=f"Choose from {', '.join(TRANSPORTS)}."
            )
    if raw_nixl.installed():
        return transports or TRANSPORTS
    if "nixl" in transports:
        raise TransportUnavailable("NIXL is not installed", hint="Run `make nixl`, or pass --transport tcp.")
    progress.say("NIXL is not installed: only tcp is measured (`make nixl` installs it)")
    return ("tcp",)


def check_baseline(case: FetchCase, rows: Sequence[Times], hosts: Hosts, progress: Progress) -> list[Target]:
    """Check that raw TCP is a true upper bound: neither p2pkv nor iperf3 may be much faster."""
    gb_s = {row.way: row.gb_s for row in rows}
    rivals = {case.way: gb_s[case.way]}
    if iperf.installed():
        rivals["iperf3"] = iperf.bytes_per_s(hosts) / 1e9
    else:
        progress.say("iperf3 is not installed, so the raw TCP baseline is not checked against it")
    what = "throughput vs. raw_tcp, which is too slow a baseline above the limit"
    return [
        at_most(f"fetch.tcp.baseline.{way}", ratio(rate, gb_s["raw_tcp"]), OVER_BASELINE_MAX, "x", f"{way}: {what}")
        for way, rate in rivals.items()
    ]


class ReadCost(NamedTuple):
    """The cost of one read. ``seconds`` is the wall-clock time. ``cpu`` holds the CPU seconds used on the sending
    ("owner") and receiving ("reader") side.
    """

    seconds: float
    cpu: Mapping[str, float] = {}


ReadMethod = Callable[[], ReadCost | None]
"""A function that performs one timed read, and returns None if a block did not arrive."""


def measure_cpu(read: Callable[[], float | None], cpu: Callable[[], Mapping[str, float]]) -> ReadCost | None:
    """Run one read, and measure the CPU time used on the sending and on the receiving side. ``cpu`` is a function that
    returns the CPU seconds used so far by the child processes of each side.

    The benchmark's own process counts towards the receiving side. Its CPU time is sampled immediately before and after
    the read. This excludes the calls to ``cpu``, which can take as long as the read itself.
    """
    before = cpu()
    began = time.process_time()
    seconds = read()
    own = time.process_time() - began
    used = {side: after - before[side] for side, after in cpu().items()}
    if used:  # empty for baselines, whose CPU time is not measured
        used["reader"] += own
    return None if seconds is None else ReadCost(seconds, used)


def read_warm(way: ReadMethod) -> ReadCost | None:
    """Run an untimed read to wake all processes, then return the cost of a timed read. Baselines are warmed up in the
    same way.
    """
    way()
    return way()


def measure(pair: AgentPair, rounds: int, progress: Progress, baselines: Sequence[Baseline] = ()) -> list[Times]:
    """Measure one fetch benchmark case, alternating between p2pkv, the raw transport and the given third-party systems.

    ``rounds`` is the number of rounds for large reads. Small reads are faster and noisier, so they run ten times as
    many rounds.
    """
    case = pair.case
    ring = BlockRing(pair, case.ring_reads)
    with contextlib.ExitStack() as exits:
        ways: dict[str, ReadMethod] = {case.way: ring.read}
        if case.transport == "nixl":
            nixl = exits.enter_context(RawNixl(case.read_bytes, pair.hosts))
            ways["raw_nixl"] = lambda: measure_cpu(lambda: nixl.read(case.blocks, case.block_bytes), nixl.cpu)
        else:
            tcp = exits.enter_context(RawTcp(case.read_bytes, pair.hosts))
            tcp.tune(ring.buffers)
            progress.say(f"fetch: raw TCP is fastest for {case.name} with {tcp.setup}")
            ways["raw_tcp"] = lambda: measure_cpu(lambda: tcp.read(ring.buffers), tcp.cpu)
        for baseline in (
            baseline for baseline in baselines if case.with_baselines and baseline.transport == case.transport
        ):
            shape = BaselineWorkload(case.block_bytes, 2 * case.blocks, case.blocks)
            baseline_pair = exits.enter_context(BaselinePair(baseline, shape, pair.hosts))
            ways[baseline.name] = functools.partial(
                measure_cpu, functools.partial(baseline_pair.read, case.blocks), dict
            )
        if ways.keys() & BASELINES.keys():
            ways = {name: way if name in BASELINES else functools.partial(read_warm, way) for name, way in ways.items()}
        for _ in range(case.ring_reads):
            ring.read()
        rounds *= 1 if case.read_bytes > SMALL_BYTES else 10
        samples = interleave(ways, rounds, f"{case.transport}, {case.way} of {case.name}", progress)
    seconds = {way: [cost.seconds for cost in samples[way]] for way in ways}
    return [
        times(
            seconds[way],
            case=case.name,
            way=way,
            transport=case.transport,
            link=pair.hosts.link,
            blocks=case.blocks,
            block_bytes=case.block_bytes,
            failed=rounds - len(seconds[way]),
            limits={other: seconds[other] for other in ways if other != way} if way == case.way else {},
            cpu={side: sum(cost.cpu[side] for cost in samples[way]) for side in samples[way][0].cpu},
        )
        for way in ways
    ]


def interleave(ways: Mapping[str, ReadMethod], rounds: int, what: str, progress: Progress) -> dict[str, list[ReadCost]]:
    """Run each read method once per round in random order, after one untimed warm-up round.

    Raises:
        P2PKVError: too many reads failed.
    """
    samples: dict[str, list[ReadCost]] = {name: [] for name in ways}
    rng = random.Random(0)
    gc.collect()
    gc.disable()  # GC pauses in this process are not the cache's latency
    try:
        for round_ in range(rounds + 1):
            progress.step(what, max(0, round_ - 1), rounds)
            for name in rng.sample(list(ways), len(ways)):
                cost = ways[name]()
                if round_ and cost is not None:
                    samples[name].append(cost)
    finally:
        gc.enable()
    for name, received in samples.items():
        if len(received) < (1 - FAILED_SHARE_MAX) * rounds:
            raise P2PKVError("too many reads failed", case=what, way=name, succeeded=len(received), of=rounds)
    return samples


class AgentPair:
    """The two agents of one fetch benchmark case, each on its own host. The owner agent stores the KV blocks, and the
    reader agent fetches them.
    """

    def __init__(self, agents: Fleet, case: FetchCase, hosts: Hosts) -> None:
        self.agents, self.case, self.hosts = agents, case, hosts
        self.owner, self.reader = (
            agents.start(
                name,
                capacity_bytes=capacity,
                transport=case.transport,
                host=host.address,
                prefix=host.prefix,
                settings=NIXL_SETTINGS if case.transport == "nixl" else {},
            )
            for name, capacity, host in (
                ("owner", case.ring_reads * case.read_bytes + SPARE_BYTES, hosts.owner),
                ("reader", case.reader_bytes, hosts.reader),
            )
        )

        # Looked up once, because walking /proc around each read would evict the agents' data from the CPU caches.
        self._processes = {
            side: [
                agent.process.pid,
                *(pid for pid in descendants(agent.process.pid) if NIXL_WORKER in command_of(pid)),
            ]
            for side, agent in (("owner", self.owner), ("reader", self.reader))
        }

    def cpu(self) -> dict[str, float]:
        """Return the CPU seconds used so far by the owner agent and by the reader agent."""
        return {side: sum(map(process_seconds, pids)) for side, pids in self._processes.items()}


class BlockRing:
    """The KV blocks that the fetch benchmark stores on the source agent and reads in round-robin order, together with
    the destination buffers for the reads.
    """

    def __init__(self, pair: AgentPair, reads: int) -> None:
        self._pair, self._case = pair, (case := pair.case)
        layout = layout_of(case.block_bytes)
        _, self._at_owner = pair.agents.open(pair.owner, layout)
        self._client, self._cache = pair.agents.open(pair.reader, layout)
        fd = memfd.create("p2pkv-bench")
        os.ftruncate(fd, case.read_bytes)
        memory = memoryview(mmap.mmap(fd, case.read_bytes))
        memory[:] = bytes(len(memory))
        self.buffers = [memory[i * case.block_bytes :][: case.block_bytes] for i in range(case.blocks)]
        self._region = self._cache.map_region(fd, slots=case.blocks)
        os.close(fd)
        self._digests: dict[bytes, bytes] = {}
        self._rng = random.Random(case.block_bytes)
        self._remote: deque[list[bytes]] = deque()
        self._kept: list[list[bytes]] = []  # batches of which the reader had blocks when their turn came
        self._store(reads)

    def _store(self, reads: int) -> None:
        """Store a new batch of blocks for each read, and wait until the reader knows them."""
        case, rng = self._case, self._rng
        content = memoryview(rng.randbytes(case.block_bytes + MIB))  # each block starts at a different offset in this
        self._digests.clear()
        for _ in range(reads):
            keys = [rng.randbytes(32) for _ in range(case.blocks)]
            blocks = [content[at : at + case.block_bytes] for at in rng.sample(range(MIB), case.blocks)]
            put_all(self._at_owner, keys, blocks)
            self._digests |= {key: xxhash.xxh3_128_digest(block) for key, block in zip(keys, blocks, strict=True)}
            self._remote.append(keys)
        for keys in self._remote:
            wait_remote(self._cache, keys)

    def next_keys(self) -> list[bytes]:
        """Return the next batch that only the owner has. If the reader has kept a part of each, replace them all."""
        if keys := self._next_remote():
            return keys
        self._remote, self._kept = deque(self._kept), []  # the reader may have evicted them since
        if keys := self._next_remote():
            return keys
        old, self._kept = self._kept, []
        for keys in old:
            self._cache.delete(keys, deadline_ms=DEADLINE_MS)
        self._store(len(old))
        self._remote.rotate(-1)
        return self._remote[-1]

    def _next_remote(self) -> list[bytes]:
        while self._remote:
            keys = self._remote.popleft()
            if set(self._cache.match(keys, deadline_ms=DEADLINE_MS).present) == {"peer"}:
                self._remote.append(keys)
                return keys
            self._kept.append(keys)
        return []

    def call(self, keys: Sequence[bytes]) -> bool:
        """Read the given KV blocks once, and return True if all of them arrived. If the case uses the ``load`` client
        method, all blocks must also have come from the remote peer.
        """
        if self._case.way == "get_into":
            return all(self._cache.get_into(keys, self.buffers, deadline_ms=DEADLINE_MS))
        job = self._cache.load(keys, self._region, range(len(keys)), deadline_ms=DEADLINE_MS)
        done = self._client.poll(2 * DEADLINE_MS)
        return [result.job_id for result in done] == [job] and all(done[0].ok) and set(done[0].sources) == {"peer"}

    def read(self) -> ReadCost | None:
        """Time and verify the next read. Return None if a block was missing or did not come from the other host.

        Raises:
            IntegrityError: the read returned corrupt data.
        """
        keys = self.next_keys()
        cost = measure_cpu(lambda: self._timed(keys), self._pair.cpu)
        if cost is None:
            return None
        for key, block in zip(keys, self.buffers, strict=True):
            if xxhash.xxh3_128_digest(block) != self._digests[key]:
                raise IntegrityError("a read returned corrupt data", key=key.hex())
        return cost

    def _timed(self, keys: Sequence[bytes]) -> float | None:
        began = time.perf_counter()
        received = self.call(keys)
        return time.perf_counter() - began if received else None
