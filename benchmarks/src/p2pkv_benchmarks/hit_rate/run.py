"""Compares a cell with one agent that has all its memory, and its capacity curve with a cell of twice the memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, make_report, rounded
from p2pkv.bench.trace import Request
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.harness.agents import OVER_TCP
from p2pkv_benchmarks.hit_rate import Model, Routing
from p2pkv_benchmarks.hit_rate.replay import EXTENT_BLOCKS, SETTINGS, Outcome, replay

OVERRIDES: Final = {"agents": OVER_TCP | SETTINGS}
BLOCKS_MIN: Final = 256
QUICK_FACTOR: Final = 5


class HitRateRow(Row, frozen=True, kw_only=True):
    """One replay. ``curve_percent`` is keyed by the multiple of this cell's memory, and ``miss_percent`` by cause."""

    model: str
    nodes: int
    blocks_per_node: int
    routing: str
    replay_s: float | None
    hit_percent: float | None
    curve_percent: dict[str, float | None]
    miss_percent: dict[str, float | None]


def run(
    trace: Sequence[Request],
    *,
    nodes: int,
    share: float,
    routings: Sequence[Routing],
    seconds: float,
    model: Model = Model.DENSE,
    quick: bool = False,
) -> Report:
    """Replay a trace on one agent, on a cell with each routing, and on a cell of twice the memory with the first.

    Raises:
        InvalidArgument: ``share`` of the trace's distinct blocks is too little memory for the nodes.
    """
    if quick:
        trace, seconds = trace[: len(trace) // QUICK_FACTOR], seconds / QUICK_FACTOR
    wanted = len({block for request in trace for block in request.chain}) * share / nodes
    if not wanted >= BLOCKS_MIN:
        hint = "Use a larger --share, more --requests or fewer --nodes."
        raise InvalidArgument(f"each agent would hold {wanted:.0f} blocks, but needs {BLOCKS_MIN}", hint=hint)
    blocks = int(wanted) // EXTENT_BLOCKS * EXTENT_BLOCKS
    progress = Progress()
    rows: list[Row] = []

    def play(count: int, size: int, routing: Routing) -> None:
        name = f"{count} x {size} blocks, {routing}"
        outcome = replay(
            trace, count, size, routing, seconds, lambda done: progress.step(name, done + 1, len(trace)), model
        )
        rows.append(_row(model, count, size, routing, outcome))

    play(1, nodes * blocks, routings[0])
    if nodes > 1:
        for routing in dict.fromkeys(routings):
            play(nodes, blocks, routing)
    play(nodes, 2 * blocks, routings[0])
    return make_report("hit-rate", rows, [], quick=quick, overrides=OVERRIDES)


def _row(model: Model, nodes: int, blocks: int, routing: Routing, outcome: Outcome) -> HitRateRow:
    return HitRateRow(
        model=model,
        nodes=nodes,
        blocks_per_node=blocks,
        routing=routing if nodes > 1 else "",
        replay_s=rounded(outcome.seconds),
        hit_percent=rounded(100 * outcome.hit_rate),
        curve_percent={
            f"{point.scale:g}x" if point.scale else "unlimited": rounded(100 * point.hit_rate)
            for point in outcome.curve.points
        },
        miss_percent={cause: rounded(100 * share) for cause, share in outcome.misses.items()},
    )
