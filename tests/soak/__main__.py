"""Soak test: run a full deployment under load and inject one fault at a time (``python -m tests.soak --minutes 60``).

Progress goes to standard error, the report to standard output. The exit status is 1 if a claim fails.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import signal
import sys
import time
import traceback
from pathlib import Path

from msgspec.structs import replace

from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.report import make_report, write_tables
from p2pkv.errors import ConfigError
from p2pkv.launch.child import ProcessFailed
from tests.soak.cell import ROOT, Cell, own_mounts
from tests.soak.claims import Record, Snapshot, after_faults, claims_of, rows_of
from tests.soak.client import WORKLOADS
from tests.soak.faults import Faults
from tests.soak.prompts import Prompts
from tests.soak.watch import Watch

FULL_MINUTES = 60
RECOVERY = 0.5
"""Minimum fault-free time after each fault, as a fraction of the fault interval."""
CALM_S_MAX = 180.0
"""Seconds after the last fault within which every tier must serve hits again."""
REST_S_MAX = 30.0
"""Seconds to wait for clients to exit and for in-flight work to drain. Longer than any lease."""


def say(text: str) -> None:
    """Print a progress line with a UTC timestamp, to match the process logs."""
    print(time.strftime("%H:%M:%S", time.gmtime()), text, file=sys.stderr, flush=True)


class Soak:
    """One soak run on a started cell. ``record`` is filled incrementally, so an aborted run still has a report."""

    def __init__(self, cell: Cell, record: Record, seed: int, every_s: float) -> None:
        self._cell, self._record, self._every_s = cell, record, every_s
        self._faults = Faults(cell, seed, every_s)
        self._prompts = Prompts(cell, seed)
        self._watch = Watch(cell, self._prompts)
        self._began = time.monotonic()
        record.faults = self._faults.done

    @property
    def _passed_s(self) -> float:
        return time.monotonic() - self._began

    def run(self) -> None:
        self._prompts.start()
        try:
            self._inject_faults()
            self._verify_recovery()
            self._end_load()
        finally:
            self._prompts.stop(0)
            self._record.seconds = self._passed_s
            self._record.logs = self._watch.logs()

    def _snapshot(self) -> Snapshot:
        self._cell.check_alive()
        return self._watch.snapshot()

    def _inject_faults(self) -> None:
        due_s, last_minute = self._every_s, 0
        while True:
            time.sleep(max(0.0, due_s - self._passed_s))
            self._record.snapshots.append(snapshot := self._snapshot())
            if (minute := int(self._passed_s / 60)) > last_minute:
                say(f"minute {minute}: {progress_of(snapshot)}")
                last_minute = minute
            if due_s >= self._record.planned_s:
                return
            self._faults.next()
            due_s = max(due_s + self._every_s, self._passed_s + RECOVERY * self._every_s)

    def _verify_recovery(self) -> None:
        say("faults finished; waiting for every tier to serve hits again")
        if self._cell.has_engines:
            self._cell.wait_for(*self._cell.replicas)
        before, until = self._snapshot(), time.monotonic() + CALM_S_MAX
        while time.monotonic() < until:
            time.sleep(2.0)
            self._record.calm = before, self._snapshot()
            if all(claim.ok for claim in after_faults(*self._record.calm)):
                return

    def _end_load(self) -> None:
        self._prompts.stop()
        self._cell.check_alive()
        clients = [child for name, child in self._cell.running.items() if name.startswith("client")]
        for child in clients:
            child.terminate()
        for child in clients:
            if code := child.wait(REST_S_MAX):
                raise ProcessFailed(f"{child.name} exited with code {code}:\n{child.tail()}")
        until = time.monotonic() + REST_S_MAX
        while (in_flight := self._watch.in_flight()) and time.monotonic() < until:
            time.sleep(0.5)
        self._record.in_flight, self._record.last = in_flight, self._watch.snapshot()


def progress_of(snapshot: Snapshot) -> str:
    tiers = ("memory", "disk", "peer_memory", "peer_disk", "shared")
    hits = ", ".join(f"{tier} {snapshot.total('agent', f'{tier}_hits')}" for tier in tiers)
    blocks, answers = snapshot.total("client", "got", "loaded"), snapshot.total("requests", "compared")
    bad = {
        "wrong": snapshot.total("client", "wrong") + snapshot.total("requests", "wrong"),
        "late": snapshot.total("client", "late"),
        "hung": snapshot.total("client", "hung") + snapshot.total("requests", "hung"),
        "failed": snapshot.total("requests", "failed"),
    }
    memory = ", ".join(f"{name} {held.memory_mib:.0f}/{held.descriptors}" for name, held in snapshot.held.items())
    return (
        f"{blocks} blocks and {answers} answers compared; {', '.join(f'{n} {what}' for what, n in bad.items())}\n"
        f"    hits: {hits}, by engines {snapshot.total('replica', 'engine_loads')}\n"
        f"    evictions by agent 0: {snapshot.total('agent 0', 'evictions')}; MiB/descriptors: {memory}"
    )


def positive(text: str) -> float:
    if not 0 < (number := float(text)) < math.inf:
        raise ValueError(text)
    return number


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=positive, default=FULL_MINUTES, help="run time (default: %(default)s)")
    parser.add_argument(
        "--every", type=positive, default=30.0, metavar="S", help="fault interval (default: %(default)s)"
    )
    parser.add_argument("--no-engines", action="store_true", help="use mock engines instead of vLLM")
    parser.add_argument("--connector", type=Connector, choices=list(Connector), default=Connector.PAGES)
    parser.add_argument("--transport", choices=("tcp", "nixl"), default="tcp")
    parser.add_argument("--workload", choices=WORKLOADS, default="mixed", help="churn: many small blocks")
    parser.add_argument("--seed", type=int, default=0, help="random seed for faults, blocks and prompts")
    parser.add_argument("--logs", type=Path, default=ROOT / ".cache" / "soak", help="directory for the processes' logs")
    parser.add_argument("--json", action="store_true", help="print the report as one JSON object")
    options = parser.parse_args()
    for number in signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    if not (may_mount := own_mounts()):
        say("SKIPPED: disk-full faults, which need permission to mount")
    engines = not options.no_engines
    try:
        cell = Cell(
            engines=engines,
            connector=options.connector,
            transport=options.transport,
            may_mount=may_mount,
            logs=options.logs,
            progress=say,
        )
    except ConfigError as error:
        parser.error(f"{error}. {error.hint} Use --no-engines to run without vLLM.")
    saves_late = engines and options.connector is Connector.PAGES
    record = Record(options.minutes * 60, cell.sizes.shared, saves_late=saves_late)
    with contextlib.suppress(KeyboardInterrupt), cell:
        say(f"starting; logs are in {options.logs}")
        try:
            cell.start(options.seed, options.workload)
            Soak(cell, record, options.seed, options.every).run()
        except Exception:  # still report the results so far
            say(f"the soak test aborted:\n{traceback.format_exc()}")
    quick = options.minutes < FULL_MINUTES or not engines or not may_mount
    report = make_report("soak", rows_of(record), claims_of(record), quick=quick)
    if options.json:
        print(report.to_json())
    else:
        named = [replace(each, what=f"{each.id}: {each.what}") for each in report.claims]
        write_tables(replace(report, claims=named), sys.stdout)
    return 0 if report.ok else 1


if __name__ == "__main__":
    sys.exit(main())
