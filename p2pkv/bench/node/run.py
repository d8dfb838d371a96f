"""The cases and the targets of ``p2pkv bench node``."""

from __future__ import annotations

import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.bench.harness import raw_nixl
from p2pkv.bench.harness.agents import fleet
from p2pkv.bench.harness.progress import Progress
from p2pkv.bench.harness.report import Report, Row, Target, at_least, at_most, make_report, ratio, rounded
from p2pkv.bench.node.turns import SOURCES, WRITE_THROUGH, Case, TurnRow, measure
from p2pkv.bench.saves_replica import Model
from p2pkv.errors import ConfigError, InvalidArgument, P2PKVError
from p2pkv.launch.engine import find_vllm_python

PROMPT_TOKENS: Final = 98_304
SMALL: Final = Model("dense", layers=1, block_bytes=8 << 10, ranks=8, window_tokens=0, block_tokens=64)
"""With blocks this small, bytes cost almost nothing."""
REAL: Final = SMALL._replace(block_bytes=4 << 20)
REAL_PROMPT_BLOCKS: Final = 384
QUICK_PROMPT_BLOCKS: Final = 96
SHORT_PROMPT_BLOCKS: Final = 176
"""The second length of a prompt of real blocks, which separates the cost per GB from the fixed cost of a turn.

A shorter borrowed prompt would take fewer windows than the long one, because a window has a minimum number of blocks.
"""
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
                if size == "real" and quick:
                    yield Case(source, transport, REAL, QUICK_PROMPT_BLOCKS, 3, 1)
                elif size == "real":
                    if remote or source == "disk":
                        yield Case(source, transport, REAL, SHORT_PROMPT_BLOCKS, 3, 3)
                    yield Case(source, transport, REAL, REAL_PROMPT_BLOCKS, 3, 3)
                elif source != "prefill-to-disk":
                    turns = 3 if quick or source == "prefill" else 8
                    for model in (SMALL,) if quick or transport == "nixl" else SIZES[size]:
                        yield Case(source, transport, model, PROMPT_TOKENS // model.block_tokens, 24, turns)


def run(
    sources: Sequence[str] = (),
    sizes: Sequence[str] = (),
    *,
    disk: Path | None = None,
    quick: bool = False,
    name: str = "node",
) -> Report:
    """Measure the given sources and block sizes, by default all.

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
    scheduler = [] if sources or quick else measure_scheduler(progress)  # first, so that a broken vLLM fails early
    turns = with_marginal_costs(_measure_cells(chosen, disk, progress))
    failed = at_most("node.failed_cases", len(chosen) - len(turns), 0, "cases", "could not be measured")
    return make_report(name, [*turns.values(), *scheduler], [*targets(turns), failed], quick=quick, overrides=OVERRIDES)


def _measure_cells(chosen: Sequence[Case], disk: Path | None, progress: Progress) -> dict[Case, TurnRow]:
    """Measure the cases. Those of a cell that fails are reported and omitted, unless no cell has worked yet."""
    rows: dict[Case, TurnRow] = {}
    for cell in dict.fromkeys(case.cell for case in chosen):
        together = [case for case in chosen if case.cell == cell]
        names = "; ".join(map(_label, together))
        progress.say(f"{len(rows)} of {len(chosen)} cases done; measuring {names}")
        try:
            rows.update(zip(together, measure(together, disk), strict=True))
        except P2PKVError as error:
            if not rows:
                raise
            progress.say(f"error: cannot measure {names}: {error}")
    return {case: rows[case] for case in chosen if case in rows}


def with_marginal_costs(rows: Mapping[Case, TurnRow]) -> dict[Case, TurnRow]:
    """Return the rows, with the marginal time per GB in those that were also measured with a short prompt."""
    result = dict(rows)
    for case, row in rows.items():
        if short := rows.get(case._replace(prompt_blocks=SHORT_PROMPT_BLOCKS)):
            more_ms = ratio(row.loop_ms, 1) - ratio(short.loop_ms, 1)
            more_gb = (row.blocks - short.blocks) * row.block_bytes / 1e9
            result[case] = msgspec.structs.replace(row, marginal_ms_per_gb=rounded(ratio(more_ms, more_gb)))
    return result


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


def targets(rows: Mapping[Case, TurnRow]) -> Iterator[Target]:
    """Check the time per turn of small blocks, the time per GB of real ones, and that the sources were used."""
    longest = max((case.prompt_blocks for case in rows if case.model == REAL), default=0)
    for case, row in rows.items():
        name, label = f"node.{_name(case)}", _label(case)
        if case.model != REAL and case.source in TURN_MS_MAX:
            limit = TURN_MS_MAX[case.source] * (2 if row.block_tokens == 16 else 1)
            yield at_most(name, ratio(row.loop_ms, 1), limit, "ms", f"{label}: event loop time per turn")
        elif case.model == REAL and case.prompt_blocks == longest and case.source in GB_PER_S_MIN:
            limit = 1000 / GB_PER_S_MIN[case.source]
            yield at_most(
                name, ratio(row.ms_per_gb, 1), limit, "ms/GB", f"{label}: event loop time of a whole turn, per GB"
            )
            if row.marginal_ms_per_gb is not None:
                yield at_most(
                    f"{name}.marginal", row.marginal_ms_per_gb, limit, "ms/GB", f"{label}: time per additional GB"
                )
    least = min(row.from_source or 0.0 for row in rows.values())
    yield at_least("node.from_source", least, 0.9, "of the blocks", "came from the case's source, in the worst case")


def _label(case: Case) -> str:
    return _name(case).replace(".", ", ")


def _name(case: Case) -> str:
    model = case.model
    blocks = "real" if model == REAL else f"{model.block_tokens}-tokens"
    return f"{case.source}.{case.transport}.{model.name}.tp{model.ranks}.{blocks}"
