"""Searches for the most sessions that meet the objective. ``strains`` maps each measured number to its strain."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

STEPS: Final = (1.2, 1.2, 1.44, 2.07)
"""The factors between the first points, until two of them bracket the capacity. The last is repeated."""
BRACKET_MAX: Final = 1.3
FAILED_BRACKET_MAX: Final = 1.15
"""Nothing can be interpolated toward a point whose requests failed, so a wide bracket would understate the capacity."""
POINTS_MAX: Final = 10
OVERLOAD: Final = 2


class Capacity(NamedTuple):
    """A number of sessions. ``relation`` says whether the capacity is that, or only bounded by it."""

    relation: Literal["=", ">=", "<"]
    sessions: float


def bracket(strains: Mapping[int, float]) -> tuple[int | None, int | None]:
    """Return the most sessions below any that missed the objective, and the fewest that missed it."""
    missed = min((sessions for sessions, strain in strains.items() if strain > 1), default=None)
    met = max((sessions for sessions in strains if missed is None or sessions < missed), default=None)
    return met, missed


def _is_close(strains: Mapping[int, float], met: int, missed: int) -> bool:
    factor = BRACKET_MAX if math.isfinite(strains[missed]) else FAILED_BRACKET_MAX
    return missed <= max(factor * met, met + 1)


def first_sessions(expected: float) -> int:
    """Return the first point of a search whose first two points should lie evenly around an expected capacity."""
    return max(1, round(expected / math.sqrt(STEPS[0])))


def overload_sessions(strains: Mapping[int, float]) -> int | None:
    """Return twice the capacity, or None if only a bound is known. A point there does not change the capacity."""
    found = capacity(strains)
    return round(OVERLOAD * found.sessions) if found.relation == "=" else None


def next_sessions(strains: Mapping[int, float], sessions_max: int) -> int | None:
    """Return the number of sessions to measure after at least one point, or None if the search is over."""
    met, missed = bracket(strains)
    step = STEPS[min(len(strains), len(STEPS)) - 1]
    if met and missed:
        if _is_close(strains, met, missed):
            return None
        sessions = round(math.sqrt(met * missed))
    elif met:
        sessions = math.ceil(met * step)
    else:
        sessions = math.floor(min(strains) / step)
    sessions = max(1, min(sessions, sessions_max))
    return None if sessions in strains or len(strains) >= POINTS_MAX else sessions


def capacity(strains: Mapping[int, float]) -> Capacity:
    """Return where the strain reaches 1, on a logarithmic line between two close points, or else a bound."""
    met, missed = bracket(strains)
    if met is None:
        return Capacity("<", min(strains))
    if missed is None or not _is_close(strains, met, missed):
        return Capacity(">=", met)
    share = math.log(1 / strains[met]) / math.log(strains[missed] / strains[met])
    return Capacity("=", met * (missed / met) ** share)
