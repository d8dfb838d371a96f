"""``p2pkv bench faults``: measure the throughput of a fetch from several peers, and the cost of one faulty peer.

Each host is a network namespace. Each holder (a peer that has the blocks) is behind a link that is rate-limited to 1
Gb/s. One reader agent repeatedly fetches prompt prefixes from the holders. Each fetch has new keys, and the previous
prefix is deleted first, so every fetch is remote and the reader has free memory for it.

The cases run in a new random order each round. In a fault case, one of four holders fails during or just before the
fetch. The holder recovers or is replaced afterwards.

A fault affects only a fetch that uses the faulty holder, so the benchmark verifies that the holder was used. Before
each four-holder case, the reader waits until no circuit breaker is open, and then runs untimed fetches until all four
holders serve blocks. A holder is stopped or killed only after it has sent part of the timed fetch.

In the burst case, many clients request the same uncached prefix at once. The bytes sent are taken from the holders'
counters, so they include any bytes that the reader discards.
"""

from __future__ import annotations

import contextlib
import random
import signal
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

import xxhash

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Target, at_least, at_most, ratio
from p2pkv.errors import IntegrityError, P2PKVError, Unavailable
from p2pkv.launch.agent import LocalAgent
from p2pkv.types import Tier
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.harness.agents import OVER_TCP, Fleet, fleet, layout_of, put_all, wait_until
from p2pkv_benchmarks.harness.netns import Network

MIB: Final = 1 << 20
GIGABIT: Final = 1e9
HOLDERS: Final = 4
BLOCK_BYTES: Final = MIB
PREFIX_BLOCKS: Final = 256
PREFIXES: Final = 3
READER: Final = 0
FAULTY: Final = HOLDERS - 1
"""Index of the source peer that the benchmark slows down, stops or kills."""
ROUNDS: Final = 7
ROUNDS_QUICK: Final = 2
DEADLINE_MS: Final = 30_000
FAULT_AFTER_BYTES: Final = 16 * MIB
"""Number of bytes that the faulty peer sends during a fetch before the benchmark stops or kills the peer. The value is
a quarter of what each of the four source peers normally sends, and takes about 0.14 s to transfer.
"""
POLL_INTERVAL_S: Final = 0.005
PART_BYTES: Final = PREFIX_BLOCKS * BLOCK_BYTES // HOLDERS // 2
"""Minimum number of bytes that a peer must send to count as a source of a fetch. The value is half of what each peer
would send if the fetch were split evenly.
"""
HEALTHY_TRIES: Final = 8
"""Maximum number of warm-up fetches to run while waiting for all four source peers to serve blocks. Reaching the limit
is not an error, because a separate pass/fail check verifies that the faulty peer served blocks.
"""
SLOW: Final = 0.01
SLOW_BYTES: Final = 64 << 10
"""Minimum number of bytes that the throttled peer must send during a fetch to count as a source. The value is too high
to be reached by gossip traffic alone. It is also below the 1 MB that the throttled link can carry during one fetch.
"""
BURST_GETS: Final = 64
BURST_BLOCKS: Final = 64
SERVED: Final = "p2pkv_served_bytes_total"
OPEN_BREAKERS: Final = "p2pkv_peers_not_asked"
RECOVERY_TIMEOUT_S: Final = 60.0
OVERRIDES: Final = {"agents": OVER_TCP}


class FaultRow(report.Row, frozen=True, kw_only=True):
    """Result row for one case of the multi-source fetch benchmark. ``gb_s`` is the median throughput.

    ``healthy_bytes`` is the number of bytes that the faulty peer sent in the warm-up fetch just before the fault.
    ``given_bytes`` is the number it sent in the timed fetch before it was stopped or killed, or 0 if the fetch finished
    first. For a throttled peer, ``given_bytes`` covers the whole fetch. Both fields are minimums over all samples, and
    are None for cases without a fault.
    """

    case: str
    holders: int
    seconds_p50: float
    seconds_max: float
    gb_s: float
    missing_blocks: int
    gets: int
    healthy_bytes: int | None
    given_bytes: int | None


class BurstRow(report.Row, frozen=True, kw_only=True):
    """Result row for a burst of concurrent gets of the same blocks.

    ``seconds`` is the time until the last get finished. ``bytes_sent`` is the total that the holders sent.
    """

    case: str
    gets: int
    prefix_bytes: int
    bytes_sent: int
    seconds: float


class GetSample(NamedTuple):
    """One timed fetch of a whole prefix, with the number of bytes that the faulty peer sent before and during the
    fetch.
    """

    seconds: float
    missing: int
    healthy_bytes: int = 0
    given_bytes: int = 0


def run(*, quick: bool = False, progress: Progress | None = None) -> Report:
    """Run the multi-source fetch benchmark.

    Raises:
        IntegrityError: a get returned corrupt data.
        Unavailable: rate-limited network namespaces cannot be created on this host.
    """
    if why := netns.unavailable_reason(rates=True):
        raise Unavailable("cannot create network namespaces", reason=why, hint="Run as root, with iproute2 installed.")
    progress = progress or Progress()
    with contextlib.ExitStack() as exits:
        setup = FaultSetup(exits.enter_context(fleet()), exits.enter_context(Network(1 + HOLDERS)), progress)
        samples = setup.measure(ROUNDS_QUICK if quick else ROUNDS)
        burst = setup.burst()
    rows = [make_row(case, samples[case.name]) for case in CASES]
    checks = [*check_targets(rows), check_burst(burst)]
    return report.make_report("faults", [*rows, burst], checks, quick=quick, overrides=OVERRIDES)


def check_burst(burst: BurstRow) -> Target:
    """Check that concurrent reads of one prefix fetch it only once, apart from protocol overhead."""
    sent_over_prefix = ratio(burst.bytes_sent, burst.prefix_bytes)
    what = f"bytes sent by the holders for {burst.gets} concurrent gets of one prefix vs. the prefix size"
    return at_most("faults.crowd.pulled", sent_over_prefix, 1.05, "x", what)


def make_row(case: FaultCase, samples: Sequence[GetSample]) -> FaultRow:
    """Summarize the samples of one case as a result row."""
    seconds = [sample.seconds for sample in samples]
    median = statistics.median(seconds)
    return FaultRow(
        case=case.name,
        holders=case.holders,
        seconds_p50=median,
        seconds_max=max(seconds),
        gb_s=PREFIX_BLOCKS * BLOCK_BYTES / median / 1e9,
        missing_blocks=sum(sample.missing for sample in samples),
        gets=len(samples),
        healthy_bytes=min(sample.healthy_bytes for sample in samples) if case.fault else None,
        given_bytes=min(sample.given_bytes for sample in samples) if case.fault else None,
    )


def check_targets(rows: Sequence[FaultRow]) -> list[Target]:
    """Check that each faulty holder was a source when its fault occurred, and that every block arrived."""
    targets = []
    by_case = {row.case: row for row in rows}
    for case in CASES:
        if case.fault:
            row = by_case[case.name]
            what = f"minimum sent by the {case.fault} holder in the preceding get, while healthy"
            name = f"faults.{case.fault}.was_a_source"
            targets.append(at_least(name, _mib(row.healthy_bytes), PART_BYTES / MIB, "MiB", what))
            least = SLOW_BYTES if case.fault == "slow" else FAULT_AFTER_BYTES
            until = "in total" if case.fault == "slow" else f"before it was {case.fault}"
            what = f"minimum sent by the {case.fault} holder in the timed get, {until}"
            targets.append(at_least(f"faults.{case.fault}.had_given", _mib(row.given_bytes), least / MIB, "MiB", what))
    lost = sum(row.missing_blocks for row in rows)
    targets.append(at_most("faults.missing", lost, 0, "blocks", "blocks not received, over all cases"))
    return targets


def _mib(count: int | None) -> float:
    return ratio(count, MIB)


class FaultCase(NamedTuple):
    """A case of the multi-source fetch benchmark. ``holders`` is the number of peers that hold the prompt prefix.
    ``fault`` is the fault to inject into the last of those peers, or an empty string for no fault.
    """

    name: str
    holders: int
    fault: str = ""


CASES: Final = (
    FaultCase("one holder", 1),
    FaultCase("three holders", 3),
    FaultCase("four holders", 4),
    FaultCase("four holders, one of them at 1 % of its speed", 4, "slow"),
    FaultCase("four holders, one of them stopped meanwhile", 4, "stopped"),
    FaultCase("four holders, one of them killed meanwhile", 4, "killed"),
)


class FaultSetup:
    """The agents of the multi-source fetch benchmark: one agent that reads KV blocks, and several agents that hold
    them. Each agent runs in its own network namespace.
    """

    def __init__(self, agents: Fleet, network: Network, progress: Progress) -> None:
        self._agents = agents
        self._network = network
        self._progress = progress
        self._layout = layout_of(BLOCK_BYTES)
        rng = random.Random(0)
        self._blocks = [[rng.randbytes(BLOCK_BYTES) for _ in range(PREFIX_BLOCKS)] for _ in range(PREFIXES)]
        self._digests = [[xxhash.xxh3_128_digest(block) for block in blocks] for blocks in self._blocks]
        self._keys: list[bytes] = []
        self._buffers = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(PREFIX_BLOCKS)]
        self._rng = rng
        self._reader = self._start("reader", READER)
        self._cache = agents.open(self._reader, self._layout)[1]
        self._started = 0
        self._owners: list[LocalAgent] = []
        for holder in range(HOLDERS):
            progress.say(f"faults: holder {holder + 1} of {HOLDERS}")
            self._owners.append(self._new_holder(holder))
        self._gets_done = 0

    def _start(self, name: str, host: int) -> LocalAgent:
        return self._agents.start(
            name,
            capacity_bytes=2 * PREFIX_BLOCKS * BLOCK_BYTES,
            transport="tcp",
            host=self._network.address(host),
            prefix=self._network.prefix(host),
        )

    def _new_holder(self, holder: int) -> LocalAgent:
        """Start a source peer behind a link of 1 Gb/s."""
        self._started += 1
        owner = self._start(f"holder{holder}-{self._started}", 1 + holder)
        self._network.rate(1 + holder, GIGABIT)
        return owner

    def _make_remote(self, case: FaultCase, prefix: int) -> list[bytes]:
        """Store a prefix at this case's holders under new keys, and return them once the reader has indexed them."""
        if self._keys:
            self._cache.delete(self._keys, deadline_ms=DEADLINE_MS)  # on all nodes
        keys = self._keys = [self._rng.randbytes(32) for _ in range(PREFIX_BLOCKS)]
        for owner in self._owners[: case.holders]:
            client, cache = self._agents.open(owner, self._layout)
            with client:
                put_all(cache, keys, self._blocks[prefix])

        def known() -> bool:
            depths = [depth[Tier.GONE] for depth in self._cache.match(keys).nodes.values()]
            return depths.count(len(keys)) == case.holders

        wait_until("the reader to discover all holders", known)
        return keys

    def measure(self, rounds: int) -> dict[str, list[GetSample]]:
        """Run every case once per round in random order, after one untimed warm-up round."""
        samples: dict[str, list[GetSample]] = {case.name: [] for case in CASES}
        for round_ in range(rounds + 1):
            for n, case in enumerate(self._rng.sample(CASES, len(CASES))):
                self._progress.step("faults", round_ * len(CASES) + n, (rounds + 1) * len(CASES))
                self._wait_breakers_closed()
                healthy = self._warm_until_all_serve() if case.holders == HOLDERS else 0
                sample = self._get(case)
                if round_:
                    samples[case.name].append(sample._replace(healthy_bytes=healthy))
        return samples

    def _warm_until_all_serve(self) -> int:
        """Run warm-up fetches until all four source peers serve blocks, up to a maximum number of attempts. Return the
        number of bytes sent in the final fetch by the peer that will later be made to fail.
        """
        sent = 0
        for _ in range(HEALTHY_TRIES):
            before = [self._sent(holder) for holder in range(HOLDERS)]
            self._get(CASES[2])
            each = [self._sent(holder) - before[holder] for holder in range(HOLDERS)]
            sent = each[FAULTY]
            if min(each) >= PART_BYTES:
                break
            self._wait_breakers_closed()
        return sent

    def _wait_breakers_closed(self) -> None:
        wait_until("all circuit breakers to close", lambda: not self._metric(READER, OPEN_BREAKERS), RECOVERY_TIMEOUT_S)

    def _get(self, case: FaultCase) -> GetSample:
        prefix = self._gets_done % PREFIXES
        self._gets_done += 1
        keys = self._make_remote(case, prefix)
        with self._fault(case.fault) as given:
            began = time.perf_counter()
            ok = self._cache.get_into(keys, self._buffers, deadline_ms=DEADLINE_MS)
            took = time.perf_counter() - began
        received = [i for i, present in enumerate(ok) if present]
        self._check([self._buffers[i] for i in received], [self._digests[prefix][i] for i in received])
        return GetSample(took, len(ok) - sum(ok), given_bytes=given.bytes)

    def burst(self) -> BurstRow:
        """Request the first blocks of an uncached prefix from many clients at once, each with its own connection.

        Separate buffers for every client would take 4 GiB. Each client therefore has private buffers for a few blocks,
        and uses shared buffers for the remaining blocks. Every block is still verified in the private buffers of
        several clients.
        """
        case = CASES[2]
        self._wait_breakers_closed()
        self._warm_until_all_serve()
        prefix = self._gets_done % PREFIXES
        keys = self._make_remote(case, prefix)[:BURST_BLOCKS]
        digests = self._digests[prefix][:BURST_BLOCKS]
        shared = [memoryview(bytearray(BLOCK_BYTES)) for _ in range(BURST_BLOCKS)]
        own = PREFIX_BLOCKS // BURST_GETS
        for buffer in self._buffers:
            buffer[:] = bytes(BLOCK_BYTES)
        assigned = {  # per get: block index -> private buffer
            get: {(get + i * BURST_BLOCKS // own) % BURST_BLOCKS: self._buffers[get * own + i] for i in range(own)}
            for get in range(BURST_GETS)
        }
        caches = [self._agents.open(self._reader, self._layout)[1] for _ in range(BURST_GETS)]

        def run_get(get: int) -> list[bool]:
            buffers = [assigned[get].get(block, shared[block]) for block in range(BURST_BLOCKS)]
            return caches[get].get_into(keys, buffers, deadline_ms=DEADLINE_MS)

        before = self._served()
        began = time.perf_counter()
        with ThreadPoolExecutor(BURST_GETS) as threads:
            results = list(threads.map(run_get, range(BURST_GETS)))
        took = time.perf_counter() - began
        sent = self._served() - before
        if not all(all(ok) for ok in results):
            raise P2PKVError("some of the concurrent gets missed blocks", gets=sum(not all(ok) for ok in results))
        self._check(shared, digests)
        for blocks in assigned.values():
            self._check(list(blocks.values()), [digests[block] for block in blocks])
        return BurstRow(
            case="a crowd for one cold prefix",
            gets=BURST_GETS,
            prefix_bytes=BURST_BLOCKS * BLOCK_BYTES,
            bytes_sent=sent,
            seconds=took,
        )

    def _metric(self, host: int, name: str) -> float:
        """Return the sum of an agent's samples of a metric, over all labels."""
        agent = self._reader if host == READER else self._owners[host - 1]
        with netns.inside(self._network.names[host]):
            samples = agent.metrics(name)
        found = [value for sample, value in samples.items() if sample.partition("{")[0] == name]
        if not found:
            raise P2PKVError("the agent does not export a metric that the benchmark needs", metric=name)
        return sum(found)

    def _served(self) -> int:
        """Return the total bytes served to peers, according to the holders' metrics."""
        return int(sum(self._metric(1 + holder, SERVED) for holder in range(HOLDERS)))

    def _sent(self, holder: int) -> int:
        """Return the bytes sent on a holder's link, according to the kernel."""
        return sent_bytes(Path(f"/proc/{self._owners[holder].process.pid}/net/dev").read_text(), "eth0")

    @staticmethod
    def _check(buffers: Sequence[memoryview], digests: Sequence[bytes]) -> None:
        if [xxhash.xxh3_128_digest(buffer) for buffer in buffers] != list(digests):
            raise IntegrityError("a get returned corrupt data")

    @contextlib.contextmanager
    def _fault(self, fault: str) -> Iterator[SentBytes]:
        """Inject a fault into one source peer for the duration of the context. On exit, restore the peer, or replace it
        if it was killed.
        """
        given = SentBytes()
        owner = self._owners[FAULTY]
        if not fault:
            yield given
        elif fault == "slow":
            self._network.rate(1 + FAULTY, GIGABIT * SLOW)
            before = self._sent(FAULTY)
            try:
                yield given
            finally:
                given.bytes = self._sent(FAULTY) - before
                self._network.rate(1 + FAULTY, GIGABIT)
        elif fault == "stopped":
            try:
                with self._midway(given, lambda: owner.process.send_signal(signal.SIGSTOP)):
                    yield given
            finally:
                owner.process.send_signal(signal.SIGCONT)
        elif fault == "killed":
            with self._midway(given, owner.kill):
                yield given
            owner.stop()
            self._owners[FAULTY] = self._new_holder(FAULTY)
        else:
            raise P2PKVError("unknown fault type", fault=fault)

    @contextlib.contextmanager
    def _midway(self, given: SentBytes, do: Callable[[], object]) -> Iterator[None]:
        """Call ``do`` as soon as the faulty peer has sent ``FAULT_AFTER_BYTES`` bytes since the context was entered. If
        the context exits first, ``do`` is not called.
        """
        over = threading.Event()
        before = self._sent(FAULTY)

        def watch() -> None:
            while not over.wait(POLL_INTERVAL_S):
                sent = self._sent(FAULTY) - before
                if sent >= FAULT_AFTER_BYTES:
                    do()
                    given.bytes = sent
                    return

        watching = threading.Thread(target=watch, name="fault")
        watching.start()
        try:
            yield
        finally:
            over.set()
            watching.join()


class SentBytes:
    """A mutable count of the bytes that the faulty peer sent during a fetch. The fault injector sets the count."""

    def __init__(self) -> None:
        self.bytes = 0


def sent_bytes(text: str, device: str) -> int:
    """Parse the bytes sent by a network device from the contents of ``/proc/PID/net/dev``."""
    for line in text.splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == device:
            return int(counts.split()[8])
    raise P2PKVError("network device not found", device=device)
