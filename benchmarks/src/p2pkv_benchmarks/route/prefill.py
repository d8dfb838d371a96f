"""``p2pkv bench route --compare prefill``: simulates the router's choice between prefiller and decoder, and fixed
thresholds for that choice.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Final

from p2pkv.bench import report
from p2pkv.bench.report import Row, Target
from p2pkv.errors import InvalidArgument
from p2pkv.scheduler.policy.profiles import Threshold
from p2pkv_benchmarks.route.experiment import Experiment
from p2pkv_benchmarks.route.overload import QUEUE_SIZE
from p2pkv_benchmarks.route.simulation import RouterOptions, SimulationResult

THRESHOLDS: Final = {"from 2,048": 2_048, "from 8,192": 8_192, "from 32,768": 32_768, "from 131,072": 131_072}
"""The fixed rules, as the number of tokens that the decoder's node must lack for a prefiller to be used."""


class PrefillRow(Row, frozen=True, kw_only=True):
    """Result row for one rule of using prefillers. ``latency_s`` is the mean time to a request's last token, or to its
    rejection by the queue.
    """

    trace: str
    rule: str
    speed: float
    requests: int
    latency_s: float | None
    mean_ttft_s: float | None
    p99_ttft_s: float | None
    handed_off_percent: float | None
    rejected_percent: float | None


def compare(experiment: Experiment) -> tuple[list[Row], list[Target]]:
    """Simulate the comparison of costs and each fixed threshold, all with the router's queue.

    Raises:
        InvalidArgument: the fleet has no prefiller.
    """
    if not experiment.engines.prefillers:
        raise InvalidArgument("--compare prefill needs prefillers", hint="Add --prefillers 4, for example.")
    rules = {"by cost": None} | {name: Threshold(tokens) for name, tokens in THRESHOLDS.items()}
    rows: list[Row] = [
        _row(experiment, name, experiment.run(name, options=RouterOptions(QUEUE_SIZE, threshold=rule)))
        for name, rule in rules.items()
    ]
    return rows, []


def _row(experiment: Experiment, name: str, runs: Sequence[SimulationResult]) -> PrefillRow:
    return PrefillRow(
        trace=experiment.trace,
        rule=name,
        speed=experiment.speed,
        requests=len(experiment.requests),
        latency_s=report.rounded(fmean(fmean(each.latencies) for each in runs)),
        mean_ttft_s=report.rounded(fmean(fmean(each.ttfts) for each in runs)),
        p99_ttft_s=report.rounded(fmean(report.percentile(each.ttfts, 99) for each in runs)),
        handed_off_percent=report.rounded(fmean(100 * each.handoffs / len(each.ttfts) for each in runs)),
        rejected_percent=report.rounded(fmean(100 * each.rejected / len(each.ttfts) for each in runs)),
    )
