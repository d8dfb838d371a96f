"""The benchmark's result rows, and the targets that follow from them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar

from p2pkv.bench.goals import Goal
from p2pkv.bench.report import Row, Target, at_most, ratio

PLAIN: Final = "plain"
P2PKV: Final = "p2pkv"
HIT_OVERHEAD_SHARE: Final = 0.5
COPY_SHARE: Final = Goal(">=", 0.9, "x", tolerance=0)
THROUGHPUT_LOSS: Final = Goal("<=", 1.5, "%", tolerance=0)
MEAN_GAP: Final = Goal("<=", 1.0, "x", tolerance=0)
LONGEST_GAP: Final = Goal("<=", 50, "ms", tolerance=0)
TURNS: Final = Goal(">=", 1.5, "x", tolerance=0)
STEP_ERROR: Final = Goal("<=", 10, "%", tolerance=0)


class Result(Row, frozen=True, kw_only=True, tag=True):
    """One system's result in one case. ``page`` is in tokens."""

    model: str
    page: int
    system: str
    case: str


class Failure(Result, frozen=True, kw_only=True):
    """A part that a system did not complete. Standard error has the whole message."""

    error: str


class Copies(Result, frozen=True, kw_only=True):
    """The rate of saves or loads through the agent, beside a contiguous copy's. ``page_bytes`` is per layer."""

    page_bytes: int
    gb_s: float
    copy_gb_s: float


class Hit(Result, frozen=True, kw_only=True):
    """The TTFT of a cached prefix: from the GPU's cache for plain vLLM, and otherwise from host memory.

    Attributes:
        missed: the requests that did not find the whole prefix. They are no samples.
        copy_ms: the time of a contiguous copy of the prefix, at ``copy_gb_s``.
        overhead_ms: ``ttft_ms``, less plain vLLM's and ``copy_ms``.
    """

    samples: int
    missed: int
    ttft_ms: float | None
    min_ms: float | None
    max_ms: float | None
    recompute_ms: float | None = None
    copy_gb_s: float | None = None
    copy_ms: float | None = None
    overhead_ms: float | None = None


class Gaps(Result, frozen=True, kw_only=True):
    """The gaps between the tokens of running requests, during the event that ``case`` names."""

    samples: int
    mean_ms: float | None
    longest_ms: float | None


class Throughput(Result, frozen=True, kw_only=True):
    """Requests without hits. A loss is relative to plain vLLM in the same round: the median, and the extremes."""

    rounds: int
    requests_per_s: float | None
    spread_percent: float | None
    loss_percent: float | None
    loss_min_percent: float | None
    loss_max_percent: float | None


class Turns(Result, frozen=True, kw_only=True):
    """Turns of sessions. ``over_host`` is the sessions' size relative to host memory."""

    sessions: int
    over_host: float | None
    turns: int
    turns_per_s: float | None
    recomputed_percent: float | None
    ttft_mean_ms: float | None
    ttft_p90_ms: float | None


class Step(Result, frozen=True, kw_only=True):
    """A prefill's TTFT or a decode step's time, beside the simulated GPU's. The tokens are those of each request."""

    requests: int
    earlier_tokens: int
    new_tokens: int
    steps: int
    measured_ms: float | None
    simulated_ms: float | None


class SlowCopies(Result, frozen=True, kw_only=True):
    """The copies that p2pkv made by a fallback during a part, for example before its arena was registered."""

    copies: int


AnyResult = Failure | Copies | Hit | Gaps | Throughput | Turns | Step | SlowCopies
R = TypeVar("R", bound=Result)


def known(value: float | None) -> float:
    """Return the value, or NaN if it was not measured."""
    return math.nan if value is None else value


def rivals(row: R, rows: Sequence[Result], figure: Callable[[R], float | None]) -> list[float]:
    """Return a figure of the other caches in the same case."""
    alike = [other for other in rows if isinstance(other, type(row)) and other.system not in (PLAIN, P2PKV)]
    same = [other for other in alike if (other.model, other.page, other.case) == (row.model, row.page, row.case)]
    return [value for value in map(figure, same) if value is not None]


def _row_targets(row: Result, rows: Sequence[Result]) -> Iterator[Target]:
    id_ = f"gpu.{type(row).__name__.lower()}.{row.model}.{row.page}.{row.case.replace(' ', '-')}"
    where = f"{row.model}, pages of {row.page}, {row.case}"
    if isinstance(row, Step):
        error_percent = 100 * abs(ratio(row.simulated_ms, row.measured_ms) - 1)
        yield STEP_ERROR.check(id_, error_percent, f"{where}: the simulated GPU's error")
    if row.system != P2PKV:
        return
    if isinstance(row, Copies):
        yield COPY_SHARE.check(id_, ratio(row.gb_s, row.copy_gb_s), f"{where}: the rate, over a contiguous copy's")
    elif isinstance(row, Hit):
        overheads_ms = rivals(row, rows, lambda other: other.overhead_ms)
        if overheads_ms:
            goal = Goal("<=", round(HIT_OVERHEAD_SHARE * min(overheads_ms), 2), "ms", tolerance=0)
            yield goal.check(id_, known(row.overhead_ms), f"{where}: a hit's overhead, against half the best rival's")
    elif isinstance(row, Throughput):
        yield THROUGHPUT_LOSS.check(id_, known(row.loss_percent), f"{where}: throughput lost without hits")
    elif isinstance(row, Gaps) and row.case != "alone":
        yield LONGEST_GAP.check(f"{id_}.longest", known(row.longest_ms), f"{where}: the longest gap in decoding")
        means_ms = rivals(row, rows, lambda other: other.mean_ms)
        if means_ms:
            what = f"{where}: the mean gap in decoding, over the best rival's"
            yield MEAN_GAP.check(f"{id_}.mean", ratio(row.mean_ms, min(means_ms)), what)
    elif isinstance(row, Turns):
        rates = rivals(row, rows, lambda other: other.turns_per_s)
        if rates:
            what = f"{where}: turns per second, over the best rival's"
            yield TURNS.check(id_, ratio(row.turns_per_s, max(rates)), what)


def targets(rows: Sequence[Result]) -> list[Target]:
    """Return the checks of the run's validity, and the performance targets that these rows can decide."""
    failures = sum(isinstance(row, Failure) for row in rows)
    missed = sum(row.missed for row in rows if isinstance(row, Hit))
    return [
        at_most("gpu.failures", failures, 0, "parts", "parts that a system did not complete"),
        at_most("gpu.missed", missed, 0, "requests", "requests for a cached prefix that did not find all of it"),
        *(target for row in rows for target in _row_targets(row, rows)),
    ]
