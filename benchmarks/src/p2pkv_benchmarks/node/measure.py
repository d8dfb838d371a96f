"""The process that measures one case, and prints the result. Its arguments are a name, size, clock and directory.

It is the engine of all the case's nodes, so it needs their clock. Its parent's clock keeps the real speed.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from pathlib import Path

import msgspec

from p2pkv.errors import P2PKVError
from p2pkv_benchmarks.harness.child import answer
from p2pkv_benchmarks.node import workloads
from p2pkv_benchmarks.node.cases import CASES, FULL_SIZE, QUICK_SIZE, Measured, Workload
from p2pkv_benchmarks.node.cell import Cell
from p2pkv_benchmarks.node.registration import measure_registration
from p2pkv_benchmarks.node.simulated import nixl


def _measure(cell: Cell) -> Measured:
    match cell.case.workload:
        case Workload.REGISTER:
            return measure_registration(cell)
        case Workload.OVERFLOW:
            return workloads.measure_overflow(cell)
        case Workload.SAVE:
            return workloads.measure_saves(cell)
        case Workload.PREFILL:
            return workloads.measure_prefill(cell)
        case _:
            return workloads.measure_hits(cell)


def main(name: str, size: str, clock: str, directory: str) -> None:
    """Measure a case. If that fails, print the cause and the end of the agents' logs."""
    case = next(case for case in CASES if case.name == name)
    is_quick = size == "quick"
    if is_quick:
        case = case._replace(samples=1)
    nixl.install(case.hardware)
    with contextlib.ExitStack() as exits:
        cell = Cell(case, QUICK_SIZE if is_quick else FULL_SIZE, Path(directory), exits, real_time=clock == "real")
        try:
            measured = _measure(cell)
        except P2PKVError as error:
            logs = [f"log of the {agent.name} agent:\n{agent.child.tail()}" for agent in cell.agents]
            print(*logs, f"error: {error}", sep="\n", file=sys.stderr)
            measured = Measured()
        logging.disable()  # the replicas are about to lose their agents
    answer(msgspec.json.encode(measured).decode())


if __name__ == "__main__":
    main(*sys.argv[1:])
