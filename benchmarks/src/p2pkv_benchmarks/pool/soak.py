"""Kills, pauses and restarts nodes while they forward prompts, and checks that this costs only hits."""

from __future__ import annotations

import random
import signal
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Row, Target, at_least, at_most, ratio, rounded
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.harness.agents import Fleet, fleet, wait_until
from p2pkv_benchmarks.pool.workload import (
    BLOCK_BYTES,
    DEADLINE_MS,
    FORWARDED,
    LAYOUT,
    NODES,
    Engine,
    conversations,
    start_agent,
    total_metrics,
)

FAULTS: Final = ("kill", "pause", "restart")
PAUSE_MAX_S: Final = 6.0
"""Longer than ``peer.silence_ms`` and than :data:`HUNG_S`, so that a call that waits for a paused node is noticed."""
HUNG_S: Final = DEADLINE_MS / 1000 + 2.0
BANDWIDTH: Final = "8MiB"
"""Slightly less than a node needs, so that a move is in progress most of the time."""
REQUESTS_PER_S: Final = 50
"""The request rate of each engine."""
RECOVERY_TIMEOUT_S: Final = 60.0
IN_FLIGHT: Final = ("p2pkv_leases", "p2pkv_pulls_in_flight_blocks", "p2pkv_engine_requests_in_flight")


class SoakRow(Row, frozen=True, kw_only=True):
    """Result row of the soak.

    Attributes:
        failed_requests: engines' requests that ended with an error, because their own agent was down.
        failed_moves: the pool's requests that a peer refused or did not answer.
        hung_calls: calls that took longer than :data:`HUNG_S`, or never returned.
        stalls: the times that forwarding did not resume after a fault, or that work stayed in flight at the end.
        tracebacks: unexpected errors in the agents' logs.
    """

    seconds: int
    kills: int
    pauses: int
    restarts: int
    requests: int
    failed_requests: int
    loaded_blocks: int
    hit_rate: float | None
    forwarded_blocks: int
    failed_moves: int
    slowest_call_s: float | None
    wrong_blocks: int
    hung_calls: int
    stalls: int
    tracebacks: int


class EngineThread(threading.Thread):
    """Serves prompts on one node until ``stop`` is set. ``lock`` guards ``prompts``, which all engines share."""

    def __init__(self, engine: Engine, prompts: Iterator[list[bytes]], lock: threading.Lock, stop: threading.Event):
        super().__init__(name="engine", daemon=True)
        self.engine = engine
        self.counts: Counter[str] = Counter()
        self.finished = False
        self._prompts = prompts
        self._lock = lock
        self._stopping = stop

    def run(self) -> None:
        """Serve requests, and count their outcomes."""
        while not self._stopping.wait(1 / REQUESTS_PER_S):
            with self._lock:
                prompt = next(self._prompts)
            try:
                served = self.engine.serve(prompt)
            except P2PKVError:
                self.counts.update(requests=1, requested=len(prompt), failed=1)
            else:
                self.counts.update(requests=1, requested=len(prompt), hits=served.hits)
        self.finished = True


class FaultyCell:
    """A cell whose nodes keep their IDs across restarts. The first half of the nodes is meant to have engines."""

    def __init__(self, agents: Fleet, state_dir: str) -> None:
        self.counts: Counter[str] = Counter()
        self._agents = agents
        self._state_dir = state_dir
        self.nodes = [self._start(number) for number in range(NODES)]
        self.busy = range(NODES // 2)

    def wait_for_forwarding(self) -> None:
        """Wait until every node with an engine has forwarded more blocks."""
        before = {number: self._forwarded(number) for number in self.busy}
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while before := {number: size for number, size in before.items() if self._forwarded(number) == size}:
            if time.monotonic() > deadline:
                self.counts["stalls"] += 1
                return
            time.sleep(0.2)

    def inject(self, fault: str, number: int, rng: random.Random) -> None:
        """Apply one fault to a node, and return when the node runs again."""
        node = self.nodes[number]
        self.counts[fault] += 1
        if fault == "pause":
            node.process.send_signal(signal.SIGSTOP)
            try:
                time.sleep(rng.uniform(0.1, PAUSE_MAX_S))
            finally:
                node.process.send_signal(signal.SIGCONT)
            return
        self.counts += total_metrics([node])
        if fault == "kill":
            node.kill()
        node.stop()
        self.counts["tracebacks"] += node.log().count("Traceback")
        time.sleep(rng.choice([0.0, rng.uniform(0, PAUSE_MAX_S)]))
        self.nodes[number] = self._start(number)

    def finish(self) -> None:
        """Wait until nothing is in flight, and add the running agents to :attr:`counts`."""
        try:
            wait_until("leases and pulls to end", self._is_idle, RECOVERY_TIMEOUT_S)
        except DeadlineExceeded:
            self.counts["stalls"] += 1
        self.counts += total_metrics(self.nodes)
        self.counts["tracebacks"] += sum(node.log().count("Traceback") for node in self.nodes)

    def _is_idle(self) -> bool:
        total = total_metrics(self.nodes)
        return not any(total[name] for name in IN_FLIGHT)

    def _forwarded(self, number: int) -> float:
        return self.nodes[number].metrics(FORWARDED)[FORWARDED]

    def _start(self, number: int) -> LocalAgent:
        settings = {"state_dir": f"{self._state_dir}/{number}", "pool.bandwidth": BANDWIDTH}
        return start_agent(self._agents, f"node{number}", settings)


def measure(seconds: float, progress: Progress) -> tuple[list[Row], list[Target]]:
    """Inject faults for ``seconds``, each once forwarding has resumed, and at least one of each kind."""
    rng, prompts, lock, stop = random.Random(3), conversations(seed=1), threading.Lock(), threading.Event()
    with tempfile.TemporaryDirectory(prefix="p2pkv-bench-") as state_dir, fleet() as agents:
        cell = FaultyCell(agents, state_dir)
        threads = [EngineThread(Engine(agents.open(cell.nodes[n], LAYOUT)[1]), prompts, lock, stop) for n in cell.busy]
        began, faults = time.monotonic(), 0
        try:
            for thread in threads:
                thread.start()
            cell.wait_for_forwarding()
            while (elapsed := time.monotonic() - began) < seconds or faults < len(FAULTS):
                progress.step("pool soak, seconds", int(elapsed), int(seconds))
                time.sleep(rng.uniform(0.5, 3.0))
                cell.inject(FAULTS[faults % len(FAULTS)], rng.randrange(NODES), rng)
                faults += 1
                cell.wait_for_forwarding()
        finally:
            stop.set()
        for thread in threads:
            thread.join(3 * HUNG_S)
        cell.finish()
    counts = sum((thread.counts for thread in threads), cell.counts)
    calls_s = [each for thread in threads for each in thread.engine.calls_s]
    row = SoakRow(
        seconds=int(elapsed),
        kills=counts["kill"],
        pauses=counts["pause"],
        restarts=counts["restart"],
        requests=counts["requests"],
        failed_requests=counts["failed"],
        loaded_blocks=counts["hits"],
        hit_rate=rounded(ratio(counts["hits"], counts["requested"])),
        forwarded_blocks=counts[FORWARDED] // BLOCK_BYTES,
        failed_moves=counts["p2pkv_pool_failed_requests_total"],
        slowest_call_s=rounded(max(calls_s)),
        wrong_blocks=sum(thread.engine.wrong_blocks for thread in threads),
        hung_calls=sum(each > HUNG_S for each in calls_s) + sum(not thread.finished for thread in threads),
        stalls=counts["stalls"],
        tracebacks=counts["tracebacks"],
    )
    return [row], [
        at_most("pool.soak.wrong", row.wrong_blocks, 0, "blocks", "hits with wrong bytes in the soak"),
        at_most("pool.soak.hung", row.hung_calls, 0, "calls", f"calls that took more than {HUNG_S:g} s"),
        at_most("pool.soak.stalls", row.stalls, 0, "times", "forwarding did not resume, or work stayed in flight"),
        at_most("pool.soak.tracebacks", row.tracebacks, 0, "errors", "unexpected errors in the agents' logs"),
        at_least("pool.soak.failed_moves", row.failed_moves, 1, "requests", "pool requests that the faults made fail"),
    ]
