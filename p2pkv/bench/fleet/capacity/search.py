"""Chooses the numbers of sessions to measure. ``verdicts`` says for each measured one whether it met the objective."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Final

from p2pkv.bench.fleet.capacity.fit import is_close

STEPS: Final = (1.2, 1.2, 1.44, 2.07)
"""The factors between the first points, until two of them bracket the capacity. The last is repeated."""
POINTS_MAX: Final = 10
SPREAD: Final = 1.05
"""The factor by which the two points of a later run lie below and above the capacity of the earlier runs."""
OVERLOAD: Final = 2


def bracket(verdicts: Mapping[int, bool]) -> tuple[int | None, int | None]:
    """Return the most sessions below any that missed the objective, and the fewest that missed it."""
    missed = min((sessions for sessions, is_met in verdicts.items() if not is_met), default=None)
    met = max((sessions for sessions in verdicts if missed is None or sessions < missed), default=None)
    return met, missed


def next_sessions(verdicts: Mapping[int, bool], sessions_max: int) -> int | None:
    """Return the number of sessions to measure after at least one point, or None if the search is over."""
    met, missed = bracket(verdicts)
    step = STEPS[min(len(verdicts), len(STEPS)) - 1]
    if met and missed:
        if is_close(met, missed):
            return None
        sessions = round(math.sqrt(met * missed))
    elif met:
        sessions = math.ceil(met * step)
    else:
        sessions = math.floor(min(verdicts) / step)
    sessions = max(1, min(sessions, sessions_max))
    return None if sessions in verdicts or len(verdicts) >= POINTS_MAX else sessions


def next_around(expected: float, measured: Collection[int], sessions_max: int) -> int | None:
    """Return the next of two points around an expected capacity, or None after both.

    They do not depend on the run's own results, so every system meets the same stretch of a seed's requests.
    """
    fewer = max(1, math.floor(expected / SPREAD))
    more = min(sessions_max, math.ceil(expected * SPREAD))
    if not measured:
        return fewer
    if len(measured) > 1:
        return None
    sessions = more if min(measured) < expected else fewer
    return None if sessions in measured else sessions
