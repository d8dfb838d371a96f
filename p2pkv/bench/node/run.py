"""The cases and the targets of ``p2pkv bench node``."""

from __future__ import annotations

import subprocess
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.bench.harness import raw_nixl
from p2pkv.bench.harness.agents import fleet
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, make_report, ratio
from p2pkv.bench.node.turns import SOURCES, WRITE_THROUGH, Case, TurnRow, measure
from p2pkv.bench.saves_replica import Model
from p2pkv.errors import ConfigError, InvalidArgument, P2PKVError
from p2pkv.launch.engine import find_vllm_python

PROMPT_TOKENS: Final = 98_304
SMALL: Final = Model("dense", layers=1, block_bytes=8 << 10, ranks=8, window_tokens=0, block_tokens=64)
"""With blocks this small, bytes cost almost nothing."""
REAL: Final = SMALL._replace(block_bytes=4 << 20)
REAL_PROMPT_BLOCKS: Final = 384
SIZES: Final = {
    "small": (
        SMALL._replace(ranks=1),
        SMALL,
        SMALL._replace(block_tokens=16),
        SMALL._replace(name="hybrid", window_tokens=128),
    ),
    "real": (REAL,),
}
TURN_MS_MAX: Final = {"memory": 5.0, "peer": 8.0, "pages": 8.0, "disk": 8.0}
"""Limits for 64-token blocks. Those for 16-token blocks are twice as high."""
GB_PER_S_MIN: Final = {"peer": 200, "pages": 200, "disk": 25, "prefill-to-disk": 25, "prefill": 64}
"""The rates that must not fill the event loop. Eight replicas prefill up to 8 GB/s each."""
OVERRIDES: Final = {
    "prefill-to-disk": WRITE_THROUGH,
    "holder of the pages": {"save": "false"},
    "scheduler": {"cost_aware": "false", "lookup_deadline_ms": "20000"},
}
SCHEDULER_TIMEOUT_S: Final = 900.0


class SchedulerRow(Row, frozen=True, kw_only=True):
    """The median CPU time of a turn on vLLM's scheduler thread: vLLM's own, and what ``P2PKVConnector`` adds."""

    model: str
    block_tokens: int
    turn: str
    connector_ms: float
    vllm_ms: float


def cases(sources: Collection[str], sizes: Collection[str], *, quick: bool) -> Iterator[Case]:
    """Yield the cases of the given sources and block sizes. Peers are also read over NIXL if it is installed."""
    for size in sizes:
        for source in sources:
            remote = source in ("peer", "pages")
            for transport in ("tcp", "nixl") if remote and raw_nixl.installed() else ("tcp",):
                if size == "real":
                    yield Case(source, transport, REAL, REAL_PROMPT_BLOCKS // (4 if quick else 1), 3, 1 if quick else 3)
                elif source != "prefill-to-disk":
                    for model in (SMALL,) if quick else SIZES[size]:
                        yield Case(
                            source, transport, model, PROMPT_TOKENS // model.block_tokens, 24, 4 if quick else 12
                        )


def run(
    sources: Sequence[str] = (),
    sizes: Sequence[str] = (),
    *,
    disk: Path | None = None,
    quick: bool = False,
    name: str = "node",
) -> Report:
    """Measure the given sources and block sizes, by default all, with new agents for each case.

    A full run of all sources also measures vLLM's scheduler thread.

    Raises:
        InvalidArgument: a source or a size is unknown, or ``disk`` is not a directory.
    """
    for what, given, known in ("source", sources, SOURCES), ("block size", sizes, SIZES):
        if unknown := [each for each in given if each not in known]:
            raise InvalidArgument(f"unknown {what} {unknown[0]!r}", hint=f"Choose from: {', '.join(known)}.")
    if disk is not None and not disk.is_dir():
        raise InvalidArgument(f"{disk} is not a directory")
    progress, chosen = Progress(), list(cases(sources or SOURCES, sizes or SIZES, quick=quick))
    if not chosen:
        raise InvalidArgument("prefill-to-disk is measured only with real blocks")
    turns = []
    for number, case in enumerate(chosen, 1):
        progress.say(f"case {number} of {len(chosen)}: {_name(case)}")
        turns.append(measure(case, disk))
    rows: list[Row] = [*turns, *(() if sources or quick else measure_scheduler(progress))]
    return make_report(name, rows, list(targets(chosen, turns)), quick=quick, overrides=OVERRIDES)


def measure_scheduler(progress: Progress) -> list[SchedulerRow]:
    """Run :mod:`.scheduler_thread` in vLLM's environment. Without one, say so and return no rows."""
    try:
        python = find_vllm_python()
    except ConfigError as error:
        progress.say(f"vLLM's scheduler thread is not measured: {error.message}")
        return []
    progress.say("vLLM's scheduler thread")
    with fleet() as agents:
        agent = agents.start("agent", capacity_bytes=512 << 20, transport="tcp")
        command = [str(python), "-P", str(Path(__file__).with_name("scheduler_thread.py")), "--socket", agent.socket]
        done = subprocess.run(command, capture_output=True, text=True, timeout=SCHEDULER_TIMEOUT_S, check=False)
    if done.returncode:
        raise P2PKVError(f"the measurement of vLLM's scheduler failed:\n{done.stderr[-2000:]}")
    return msgspec.json.decode(done.stdout.splitlines()[-1], type=list[SchedulerRow])


def targets(chosen: Sequence[Case], rows: Sequence[TurnRow]) -> Iterator[Target]:
    """Check the time per turn of small blocks, the time per GB of real ones, and that the sources were used."""
    for case, row in zip(chosen, rows, strict=True):
        name = f"node.{_name(case)}"
        if case.model != REAL and case.source in TURN_MS_MAX:
            limit = TURN_MS_MAX[case.source] * (2 if row.block_tokens == 16 else 1)
            yield at_most(name, ratio(row.loop_ms, 1), limit, "ms", "event loop time per turn")
        elif case.model == REAL and case.source in GB_PER_S_MIN:
            limit = 1000 / GB_PER_S_MIN[case.source]
            yield at_most(name, ratio(row.ms_per_gb, 1), limit, "ms/GB", "event loop time per GB")
    least = min(row.from_source or 0.0 for row in rows)
    yield at_least("node.from_source", least, 0.9, "of the blocks", "came from the case's source, in the worst case")


def _name(case: Case) -> str:
    model = case.model
    blocks = "real" if model == REAL else f"{model.block_tokens}-tokens"
    return f"{case.source}.{case.transport}.{model.name}.tp{model.ranks}.{blocks}"
