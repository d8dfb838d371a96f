"""``p2pkv bench route --compare queue``: simulates the router with and without its queue."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from statistics import fmean
from typing import Final

from p2pkv.bench import report
from p2pkv.bench.report import Row, Target, at_most
from p2pkv.bench.trace import Request, session_of
from p2pkv_benchmarks.route.experiment import Experiment
from p2pkv_benchmarks.route.simulation import RouterOptions, SimulationResult

QUEUE_SIZE: Final = 4_096
URGENT_ONE_IN: Final = 10
"""One conversation in this many has a high priority."""


class QueueRow(Row, frozen=True, kw_only=True):
    """Result row for the TTFT with one configuration of the router's queue.

    ``max_s`` and ``rejected`` are the worst of all runs, and the other figures are averages. ``urgent_p99_s`` covers
    the same tenth of the conversations in every row, whether or not they have a higher priority.
    """

    trace: str
    router: str
    speed: float
    requests: int
    mean_s: float | None
    p99_s: float | None
    max_s: float | None
    urgent_p99_s: float | None
    computed_percent: float | None
    rejected: int


def _priority(request: Request) -> int:
    return int(zlib.crc32(b"%d" % session_of(request)) % URGENT_ONE_IN == 0)


def compare(experiment: Experiment) -> tuple[list[Row], list[Target]]:
    """Simulate the router without a queue, with one, with priorities, and with only the urgent requests."""
    everything = experiment.requests
    urgent = [each for each in everything if _priority(each)] or everything[:1]
    rows = [
        _row(experiment, name, requests, experiment._replace(requests=requests).run(name, options=options))
        for name, requests, options in (
            ("no queue", everything, RouterOptions(holds=False)),
            ("queue", everything, RouterOptions(QUEUE_SIZE)),
            ("queue, priorities", everything, RouterOptions(QUEUE_SIZE, _priority)),
            ("urgent requests alone", urgent, RouterOptions(QUEUE_SIZE)),
        )
    ]
    # A rejected request has no TTFT, so a queue that rejects would seem faster.
    _, queue, priorities, _ = rows
    rejected = queue.rejected + priorities.rejected
    what = f"{experiment.trace} at {experiment.speed:g}x: rejected by the queue"
    target_id = f"route.{experiment.trace}.{experiment.speed:g}x.queue.rejected"
    return list(rows), [at_most(target_id, rejected, 0, "requests", what)]


def _row(experiment: Experiment, name: str, requests: Sequence[Request], runs: Sequence[SimulationResult]) -> QueueRow:
    urgent = [at for at, request in enumerate(requests) if _priority(request)] or [0]
    return QueueRow(
        trace=experiment.trace,
        router=name,
        speed=experiment.speed,
        requests=len(requests),
        mean_s=report.rounded(fmean(fmean(each.ttfts) for each in runs)),
        p99_s=report.rounded(fmean(report.percentile(each.ttfts, 99) for each in runs)),
        max_s=report.rounded(max(max(each.ttfts) for each in runs)),
        urgent_p99_s=report.rounded(fmean(report.percentile([each.ttfts[at] for at in urgent], 99) for each in runs)),
        computed_percent=report.rounded(fmean(100 * each.computed / each.requested for each in runs)),
        rejected=max(each.rejected for each in runs),
    )
