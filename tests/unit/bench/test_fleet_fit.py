"""The search for a capacity, its fit and its interval, on fleets whose true capacity is known."""

import math

import numpy as np
import pytest

from p2pkv.bench.fleet.capacity import fit, search
from p2pkv.bench.fleet.points import Tally


def observation(sessions, late, failed=0, requests=1_000, run=1):
    return fit.Observation(run, sessions, [Tally(late, requests, 0.1), Tally(failed, requests, 0.01)])


def late_share(sessions, capacity):
    return 1 / (1 + 9 * (capacity / sessions) ** 12)


@pytest.mark.parametrize(("true", "points_max"), [(110, 2), (90, 2), (130, 3), (7, 10), (1_500, 10)])
def test_the_search_finds_the_capacity(true, points_max):
    verdicts = {}
    sessions = 100
    while sessions:
        verdicts[sessions] = late_share(sessions, true) <= 0.1
        sessions = search.next_sessions(verdicts, 8_192)
    observed = [observation(sessions, round(1_000 * late_share(sessions, true))) for sessions in verdicts]
    assert fit.capacity(observed) == ("=", pytest.approx(true, rel=0.01))
    assert len(verdicts) <= points_max


@pytest.mark.parametrize(
    ("late", "expected"),
    [
        ({50: 0}, (">=", 50)),
        ({50: 0, 60: 0}, (">=", 60)),
        ({50: 20, 60: 90}, (">=", 60)),
        ({50: 5, 100: 900}, (">=", 50)),
        ({50: 1_000}, ("<", 50)),
        ({50: 150, 60: 900}, ("<", 50)),
    ],
)
def test_only_close_points_on_both_sides_give_a_capacity(late, expected):
    assert fit.capacity([observation(sessions, count) for sessions, count in late.items()]) == expected


@pytest.mark.parametrize(
    ("met", "missed"),
    [
        (observation(8, 0), observation(9, 800)),
        (observation(50, 0), observation(60, 600, failed=600)),
        (observation(50, 0), observation(55, 105)),
    ],
)
def test_a_cliff_lies_between_the_points_that_enclose_it(met, missed):
    found = fit.capacity([met, missed])
    assert found.relation == "="
    assert met.sessions <= found.sessions < missed.sessions


def test_failures_and_a_point_without_requests_limit_the_capacity():
    assert 50 < fit.capacity([observation(50, 0), observation(60, 0, failed=50)]).sessions < 58
    assert fit.capacity([observation(50, 0, requests=0)]) == ("<", 50)


def test_one_lucky_point_does_not_decide():
    steady = [observation(sessions, late, run=run) for run in range(5) for sessions, late in ((48, 60), (53, 170))]
    with_luck = fit.capacity([*steady, observation(58, 90, run=5)])
    assert with_luck.sessions == pytest.approx(fit.capacity(steady).sessions, rel=0.02)


def test_a_distant_point_hardly_moves_the_estimate():
    near = [observation(48, 60), observation(53, 170)]
    with_distant = fit.capacity([*near, observation(20, 30), observation(110, 350)])
    assert with_distant.sessions == pytest.approx(fit.capacity(near).sessions, rel=0.01)


def noisy_measurement(rng, runs):
    """Return points whose capacity varies by seed and by point, each run around the earlier runs' estimate."""
    observed = []
    for run in range(runs):
        expected = fit.crossing(observed) if observed else 50
        capacity = 50 * math.exp(rng.normal(0, 0.04))
        measured = []
        while sessions := search.next_around(expected, measured, 8_192):
            late = rng.binomial(800, late_share(sessions, capacity * math.exp(rng.normal(0, 0.04))))
            observed.append(observation(sessions, late, requests=800, run=run))
            measured.append(sessions)
    return observed


@pytest.mark.parametrize("measurements", [10, pytest.param(200, marks=pytest.mark.long)])
def test_about_nine_in_ten_intervals_include_the_true_capacity(measurements):
    rng = np.random.default_rng(1)
    luck = np.exp(rng.normal(0, math.hypot(0.04, 0.04), 5_000))
    true = next(sessions for sessions in np.arange(45, 55, 0.02) if late_share(sessions, 50 * luck).mean() > 0.1)
    included = 0
    widths = []
    for _ in range(measurements):
        observed = noisy_measurement(rng, runs=6)
        without = {run: fit.crossing([point for point in observed if point.run != run]) for run in range(6)}
        low, high = fit.interval(fit.crossing(observed), without, without.get)
        widths.append(high / low)
        included += low <= true <= high
    assert np.median(widths) < 1.12
    assert 0.8 <= included / measurements <= (0.95 if measurements > 100 else 1)
