"""Estimates a capacity from all points of all runs.

For each limit of the objective, the share of late requests is fitted as a logistic function of the logarithm of the
sessions. The capacity is where the first of these curves reaches its limit. Requests of one run are far from
independent, because one miss causes others, so the interval comes from leaving out one whole run at a time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from statistics import fmean
from typing import Final, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pkv.bench.fleet.points import Tally
from p2pkv.bench.fleet.results import student_t

SLOPES: Final = np.geomspace(3.0, 24.0, 48)
"""The slopes to try. The limits keep a few noisy points from making the curve flat, or a step."""
BANDWIDTH: Final = 0.15
"""A point's weight falls with its distance from the estimate, as a normal curve of this width in log(sessions)."""
PASSES: Final = 3
BISECTIONS: Final = 24
GAP_MAX: Final = 1.3
"""The largest factor between two measured numbers of sessions across which a capacity is interpolated."""

Floats = NDArray[np.float64]


class Observation(NamedTuple):
    """What the fit needs of a point."""

    run: int
    sessions: int
    tallies: Sequence[Tally]


class Capacity(NamedTuple):
    """A number of sessions. ``relation`` says whether the capacity is that, or only bounded by it."""

    relation: Literal["=", ">=", "<"]
    sessions: float

    @property
    def lower_bound(self) -> float:
        """The sessions that the system serves at least, or NaN."""
        return math.nan if self.relation == "<" else self.sessions

    @property
    def upper_bound(self) -> float:
        """The sessions that the system serves at most, or NaN."""
        return math.nan if self.relation == ">=" else self.sessions


def capacity(observations: Sequence[Observation]) -> Capacity:
    """Return the fitted capacity of at least one point, or a bound if no close points lie on both sides of it."""
    fitted = crossing(observations)
    below = max((point.sessions for point in observations if point.sessions <= fitted), default=None)
    above = min((point.sessions for point in observations if point.sessions > fitted), default=None)
    if below is None:
        return Capacity("<", min(point.sessions for point in observations))
    if above is None or not is_close(below, above):
        return Capacity(">=", below)
    return Capacity("=", fitted)


def is_close(fewer: int, more: int) -> bool:
    """Return whether a capacity between two numbers of sessions can be interpolated."""
    return more <= max(GAP_MAX * fewer, fewer + 1)


def crossing(observations: Sequence[Observation]) -> float:
    """Return the sessions at which the fitted curves first miss the objective, even if no point is near."""
    log_sessions = np.log([point.sessions for point in observations])
    by_limit = zip(*(point.tallies for point in observations), strict=True)
    fitted = math.exp(min(_log_crossing(log_sessions, tallies) for tallies in by_limit))
    # At a cliff that is steeper than all SLOPES, the curve can cross just beyond the points that enclose the cliff.
    fewest = min(point.sessions for point in observations)
    most = max(point.sessions for point in observations)
    if fitted < fewest and _is_met_at(fewest, observations):
        return fewest
    if fitted >= most and not _is_met_at(most, observations):
        return math.nextafter(most, 0)
    return fitted


def interval(estimate: float, runs: Collection[int], without: Callable[[int], float]) -> tuple[float, float]:
    """Return the 90 % jackknife interval of a positive estimate, or NaN for a single run.

    Args:
        without: returns the estimate from all runs but one.
    """
    if len(runs) < 2:
        return math.nan, math.nan
    logs = [math.log(without(run)) for run in runs]
    mean = fmean(logs)
    variance = (len(runs) - 1) * fmean((value - mean) ** 2 for value in logs)
    factor = math.exp(student_t(len(runs)) * math.sqrt(variance))
    return estimate / factor, estimate * factor


def _is_met_at(sessions: int, observations: Sequence[Observation]) -> bool:
    """Return whether the requests of all points with this number of sessions together meet every limit."""
    by_limit = zip(*(point.tallies for point in observations if point.sessions == sessions), strict=True)
    for tallies in by_limit:
        late = sum(tally.late for tally in tallies)
        requests = sum(tally.requests for tally in tallies)
        if not Tally(late, requests, tallies[0].share_max).is_met:
            return False
    return True


def _log_crossing(log_sessions: Floats, tallies: Sequence[Tally]) -> float:
    # A point without requests has missed the objective.
    late = np.array([tally.late if tally.requests else 1 for tally in tallies], float)
    requests = np.array([tally.requests or 1 for tally in tallies], float)
    weights = np.ones_like(requests)
    for _ in range(PASSES):
        estimate = _most_likely_crossing(log_sessions, weights * late, weights * requests, tallies[0].share_max)
        center = np.clip(estimate, log_sessions.min(), log_sessions.max())
        weights = np.exp(-0.5 * ((log_sessions - center) / BANDWIDTH) ** 2)
    return estimate


def _most_likely_crossing(log_sessions: Floats, late: Floats, requests: Floats, share_max: float) -> float:
    """Fit one curve for each of the ``SLOPES``, and return the crossing of the most likely one."""
    logit_at_limit = math.log(share_max / (1 - share_max))
    low = np.full(len(SLOPES), log_sessions.min() - math.log(GAP_MAX))
    high = np.full(len(SLOPES), log_sessions.max() + math.log(GAP_MAX))
    for _ in range(BISECTIONS):
        crossings = (low + high) / 2
        logits = logit_at_limit + SLOPES[:, None] * (log_sessions - crossings[:, None])
        expected_late = (requests / (1 + np.exp(-logits))).sum(axis=1)
        is_too_low = expected_late > late.sum()
        low = np.where(is_too_low, crossings, low)
        high = np.where(is_too_low, high, crossings)
    log_likelihoods = (late * logits - requests * np.logaddexp(0, logits)).sum(axis=1)
    return float(crossings[log_likelihoods.argmax()])
