"""Estimates the fraction of time that each engine spends on prefill, from its lookups. This module performs no I/O."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

WINDOW_S: Final = 60.0
"""Time constant in seconds of the moving average. It spans several prefills of long prompts."""
ENGINES_MAX: Final = 1_024


class _Average(NamedTuple):
    utilization: float
    updated_at: float


class PrefillUtilization:
    """A moving average for each engine. The engine that was updated least recently is forgotten first."""

    def __init__(self) -> None:
        self._averages: dict[int, _Average] = {}

    def of(self, engine: int, now: float) -> float:
        """Return an engine's utilization. It exceeds 1 if prompts arrive faster than the engine can compute them."""
        average = self._averages.get(engine)
        if average is None:
            return 0.0
        return average.utilization * math.exp((average.updated_at - now) / WINDOW_S)

    def add(self, engine: int, prefill_s: float, now: float) -> None:
        """Record that an engine is about to compute the uncached part of a prompt."""
        utilization = self.of(engine, now) + prefill_s / WINDOW_S
        self._averages.pop(engine, None)
        self._averages[engine] = _Average(utilization, now)
        if len(self._averages) > ENGINES_MAX:
            del self._averages[next(iter(self._averages))]
