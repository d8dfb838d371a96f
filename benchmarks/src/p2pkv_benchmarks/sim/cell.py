"""``p2pkv sim``: run the production gossip protocol in a simulated cluster of any size, using virtual time.

The report includes the :class:`Scenario`, so that ``--replay`` can rerun the simulation. Runs are deterministic, and
identical runs report the same ``trace`` hash.

To save memory, a large simulated cluster disables protection against replayed packets, and keeps only a checksum of
each node's block index entries. The checksum is enough to detect an incorrect index. Small clusters and random-fault
runs (:func:`run_chaos`) keep both the packet replay protection and all index entries.
"""

from __future__ import annotations

import random
import time
from typing import Final

import msgspec

from p2pkv.bench import report
from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Target, at_least, at_most, percentile
from p2pkv.errors import InvalidArgument
from p2pkv.gossip._gossip import Simulation, chaos
from p2pkv_benchmarks.harness import goals
from p2pkv_benchmarks.harness.rows import Figure

WHOLE_SETS_NODES_MAX: Final = 64
"""Maximum number of nodes for which the simulation stores all index entries rather than only their checksums. Memory
for the entries grows with the square of the node count.
"""
STEP_S: Final = 0.25
JOIN_TIMEOUT_S: Final = 60.0
CRASH_EVERY_S: Final = 10.0
STALL_EVERY_S: Final = 30.0
PARAMETER_MAX: Final = 1e12


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The size, network conditions and faults of a simulated cell. Times are simulated."""

    nodes: int = 1_000
    seed: int = 1
    loss: float = 0.1  # share of frames dropped
    doubled: float = 0.0
    corrupt: float = 0.0
    latency_ms: float = 0.5  # typical one-way latency; 1 % of frames take ten times as long
    flush_ms: float = 100.0
    frames_per_s: float = 5_000.0  # per-node send budget; flush and heartbeat intervals stretch to fit
    changes_per_s: float = 780.0  # per node, while visibility is measured
    load_s: float = 5.0
    pair_seconds: float = 0.0  # healthy pair-seconds to watch for false positives, while nodes crash and restart
    stall_nodes: int = 0  # nodes that stall every 30 seconds
    stall_s: float = 16.0
    partition_s: float = 0.0  # duration of a partition into two halves
    restarts: int = 0  # simultaneous restarts of all nodes


class SimOutcome(msgspec.Struct):
    """The report of a simulated scenario, and the data for its plot."""

    report: Report
    visible_ms: list[float]
    detection: list[tuple[float, float]]  # (seconds after a crash, share of nodes that still list the crashed node)


def _check_seed(seed: int) -> None:
    if not 0 <= seed < 1 << 64:
        raise InvalidArgument("the seed must be from 0 to 2^64 - 1", seed=seed)


def build(scenario: Scenario) -> Simulation:
    """Create the simulated cell for a scenario, with no node started yet.

    Raises:
        InvalidArgument: a scenario parameter is out of range.
    """
    if not 2 <= scenario.nodes <= 4_000:
        raise InvalidArgument("a simulated cell must have 2 to 4,000 nodes", nodes=scenario.nodes)
    _check_seed(scenario.seed)
    for name in ("loss", "doubled", "corrupt"):
        if not 0 <= getattr(scenario, name) < 1:
            raise InvalidArgument(f"{name} must be at least 0 and less than 1", value=getattr(scenario, name))
    for name, value in msgspec.structs.asdict(scenario).items():
        if name != "seed" and not 0 <= value <= PARAMETER_MAX:
            raise InvalidArgument(f"{name} must be from 0 to {PARAMETER_MAX:g}", value=value)
    if not scenario.flush_ms or not scenario.frames_per_s:
        raise InvalidArgument("flush_ms and frames_per_s must be greater than 0")
    if scenario.stall_nodes >= scenario.nodes:
        raise InvalidArgument(
            "too many stalled nodes: at least one node must keep running",
            nodes=scenario.nodes,
            stall_nodes=scenario.stall_nodes,
        )
    small = scenario.nodes <= WHOLE_SETS_NODES_MAX
    settings = {
        "flush_s": scenario.flush_ms / 1e3,
        "frames_per_s": scenario.frames_per_s,
        "members_max": max(16, scenario.nodes + 8),
    }
    return Simulation(
        scenario.nodes, scenario.seed, loss=scenario.loss, doubled=scenario.doubled, corrupt=scenario.corrupt,
        latency_s=scenario.latency_ms / 1e3, whole_sets=small, settings=settings,
    )  # fmt: skip


class ScenarioRunner:
    """Runs the phases of one gossip simulation scenario, and collects their measurements and pass/fail checks."""

    def __init__(self, scenario: Scenario, progress: Progress) -> None:
        self.scenario = scenario
        self.rows: list[Figure] = []
        self.targets: list[Target] = []
        self.detection: list[tuple[float, float]] = []
        self.visible_ms: list[float] = []
        self._progress = progress
        self._cell = build(scenario)
        self._rng = random.Random(scenario.seed)
        self._began = time.monotonic()
        self._start = self._cell.now

    def row(self, case: str, value: float | None, unit: str) -> None:
        """Add one measurement to the report."""
        self.rows.append(
            Figure(case=case, value=report.rounded(value if value is not None else float("nan")), unit=unit)
        )

    def say(self, what: str) -> None:
        """Print a progress line with the simulated and the wall-clock time."""
        wall = time.monotonic() - self._began
        self._progress.say(f"{what}: {self._cell.now - self._start:.1f} s simulated in {wall:.0f} s")

    def wait_converged(self, timeout_s: float, what: str) -> float:
        """Run the gossip simulation until the nodes' views of the cluster have converged. Return the simulated seconds
        taken, or infinity if the views have not converged within ``timeout_s``.
        """
        waited = 0.0
        why = ""
        while waited < timeout_s:
            self._cell.run(STEP_S)
            waited += STEP_S
            converged, why = self._cell.converged()
            if converged:
                return waited
            self.say(f"{what}: {why}")
        return float("inf")

    def join(self) -> None:
        """Start all nodes at once with only three seed addresses, and measure the time to converge."""
        for node in range(self.scenario.nodes):
            self._cell.start(node)
        self.row(
            "all nodes started at once: every view right after", self.wait_converged(JOIN_TIMEOUT_S, "joining"), "s"
        )

    def load(self) -> None:
        """Simulate continuous KV block insertions and evictions on every node. Measure the gossip traffic, and how long
        each change takes to reach all nodes.
        """
        if not self.scenario.load_s:
            return
        cell, scenario = self._cell, self.scenario
        cell.set_changes_per_s(scenario.changes_per_s)
        cell.run(1.0)
        cell.measure(True)
        before = cell.results
        waited = 0.0
        while waited < scenario.load_s:
            cell.run(STEP_S)
            waited += STEP_S
            self.say("changes")
        cell.measure(False)
        cell.set_changes_per_s(0.0)
        after = cell.results
        cell.run(3.0)
        seconds = scenario.load_s * scenario.nodes
        received = {
            name: (after[name] - before[name]) / seconds
            for name in ("frames", "frame_bytes", "message_bytes", "useful_bytes")
        }
        self.visible_ms = cell.visible_ms
        p99 = percentile(self.visible_ms, 99)
        over = (received["frame_bytes"] + received["message_bytes"]) / max(received["useful_bytes"], 1e-9)
        self.row("changes of all nodes", scenario.changes_per_s * scenario.nodes, "1/s")
        self.row("a change is visible at all nodes, p50", percentile(self.visible_ms, 50), "ms")
        self.row("a change is visible at all nodes, p99", p99, "ms")
        self.row("a change is visible at all nodes, slowest", max(self.visible_ms, default=float("nan")), "ms")
        self.row("frames received by a node", received["frames"], "1/s")
        self.row("bytes received by a node", received["frame_bytes"] + received["message_bytes"], "B/s")
        self.row("bytes received, including seals and repairs, vs. key bytes", over, "x")
        what = "a change is visible at all nodes, p99"
        self.targets.append(goals.CHANGE_VISIBLE_P99.check("sim.visible_p99", p99, what))

    def crash(self) -> None:
        """Crash two nodes one after the other, and measure how long the cell takes to detect each crash."""
        worst = 0.0
        for victim in (5 % self.scenario.nodes, self.scenario.nodes - 1):
            self._cell.crash(victim)
            waited = 0.0
            while waited < 8.0:
                self._cell.run(0.05)
                waited += 0.05
                self.detection.append((waited, self._cell.shown_by(victim) / (self.scenario.nodes - 1)))
                if self._cell.shown_by(victim) == 0:
                    break
            known = self._cell.known_after(victim)
            worst = max(worst, known if known >= 0 else float("inf"))
            self._cell.run(1.0)
            self._cell.start(victim)
            self.wait_converged(20.0, "rejoining")
        self.targets.append(goals.CRASH_DETECTED.check("sim.crash_known", worst, "time until all nodes detect a crash"))

    def watch(self) -> None:
        """Crash and stall some nodes while watching for healthy nodes being falsely marked unreachable."""
        scenario, cell = self.scenario, self._cell
        began = cell.results["pair_seconds"]
        crash_at, stall_at = cell.now + CRASH_EVERY_S, cell.now + 2.0
        down: int | None = None
        while cell.results["pair_seconds"] - began < scenario.pair_seconds:
            if cell.now >= crash_at:
                crash_at += CRASH_EVERY_S
                if down is None:
                    down = self._rng.randrange(scenario.nodes)
                    cell.crash(down)
                else:
                    cell.start(down)
                    down = None
            if scenario.stall_nodes and cell.now >= stall_at:
                stall_at += STALL_EVERY_S
                for node in self._rng.sample(range(scenario.nodes), scenario.stall_nodes):
                    cell.stall(node, scenario.stall_s)
            cell.run(1.0)
            self.say(f"watching, {cell.results['pair_seconds'] - began:.2g} pair-seconds")
        if down is not None:
            cell.start(down)
        if scenario.stall_nodes:
            cell.run(scenario.stall_s)
        self.wait_converged(30.0, "settling")

    def partition(self) -> None:
        """Partition the simulated cluster into two halves for ``partition_s`` seconds. Then restore connectivity, and
        measure how long gossip takes to converge.
        """
        scenario, cell = self.scenario, self._cell
        if not scenario.partition_s:
            return
        half = scenario.nodes // 2
        for a in range(half):
            for b in range(half, scenario.nodes):
                cell.cut(a, b)
                cell.cut(b, a)
        waited = 0.0
        while waited < scenario.partition_s:
            cell.run(1.0)
            waited += 1.0
            self.say("partitioned")
        self.row(
            "of the other half, shown after the partition",
            float(max(cell.alive_by_node) - (scenario.nodes - half - 1)),
            "nodes",
        )
        cell.heal()
        healed = self.wait_converged(60.0, "healing")
        self.targets.append(at_most("sim.partition_heals", healed, 10, "s", "time to converge after a partition"))

    def restart(self) -> None:
        """Restart all nodes at once with new identities and entries, and measure the time to converge."""
        if not self.scenario.restarts:
            return
        worst = 0.0
        for turn in range(self.scenario.restarts):
            for node in range(self.scenario.nodes):
                self._cell.crash(node)
            for node in range(self.scenario.nodes):
                self._cell.start(node)
                self._cell.write(node, 50)
            took = self.wait_converged(60.0, f"restart {turn + 1}")
            self.row(f"restart {turn + 1} of all nodes: every view right after", took, "s")
            worst = max(worst, took)
        self.targets.append(at_most("sim.restart", worst, 5, "s", "time to converge after all nodes restart at once"))

    def finish(self) -> SimOutcome:
        """Add the summary rows and invariant checks to the simulation report, and return the report with its plot
        data."""
        results = self._cell.results
        for violation in results["violations"]:
            self.rows.append(Figure(case=violation, value=None, unit=""))
        self.row("healthy pairs watched", results["pair_seconds"], "pair-seconds")
        self.row("marks of nodes that were not well", results["marks"] - results["false_marks"], "")
        self.row("looks at a view", results["checks"], "")
        self.row("events", results["events"], "")
        self.row("simulated", self._cell.now - self._start, "s")
        self.row("took", time.monotonic() - self._began, "s")
        if self.scenario.pair_seconds:
            self.targets.append(
                at_least(
                    "sim.pair_seconds", results["pair_seconds"], self.scenario.pair_seconds, "", "healthy pairs watched"
                )
            )
        self.targets += [
            at_most("sim.false_marks", results["false_marks"], 0, "", "healthy nodes marked unreachable"),
            at_most("sim.violations", len(results["violations"]), 0, "", "invariant violations"),
        ]
        made = report.make_report("sim", self.rows, self.targets)
        return SimOutcome(made, self.visible_ms, self.detection)

    @property
    def trace(self) -> int:
        """A hash of all simulated events, which is identical for identical runs."""
        return self._cell.trace


def run(scenario: Scenario, *, progress: Progress | None = None) -> SimOutcome:
    """Run all phases of a scenario."""
    runner = ScenarioRunner(scenario, progress or Progress())
    runner.join()
    runner.load()
    runner.crash()
    runner.watch()
    runner.partition()
    runner.restart()
    runner.rows.append(Figure(case=f"scenario {msgspec.json.encode(scenario).decode()}", value=None, unit=""))
    runner.rows.append(Figure(case=f"trace {runner.trace:016x}", value=None, unit=""))
    return runner.finish()


def run_chaos(seeds: int, *, first: int = 1, progress: Progress | None = None) -> Report:
    """Simulate one small gossip cluster with random faults for each random seed. Report every seed whose run violates
    an invariant.
    """
    progress = progress or Progress()
    broken: list[Figure] = []
    checks = 0
    for seed in range(first, first + seeds):
        _check_seed(seed)
        what, seed_checks, _ = chaos(seed)
        checks += seed_checks
        if what:
            broken.append(
                Figure(case=f"seed {seed}: {what} (reproduce: p2pkv sim --chaos 1 --seed {seed})", value=None, unit="")
            )
        if seed % 100 == 0:
            progress.say(f"chaos: {seed - first + 1} seeds, {len(broken)} violated an invariant")
    rows = [
        *broken,
        Figure(case="seeds", value=float(seeds), unit=""),
        Figure(case="looks at a view", value=float(checks), unit=""),
    ]
    return report.make_report(
        "sim", rows, [at_most("sim.chaos", len(broken), 0, "", "seeds that violated an invariant")]
    )
