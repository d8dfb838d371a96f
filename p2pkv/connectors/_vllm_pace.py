"""How long this engine takes to compute a block, learnt from what the tier sees anyway; and what a load costs besides.

A request's prefill begins when it is scheduled, and ends at the last step before its blocks are offered to the tier.
Blocks that are offered together were computed side by side: they share the time from the first one's beginning to the
last one's end. What a block takes grows with the blocks before it (attention), so the pace is a line: time per block
over the position, fitted by weighted least squares in which old samples fade. A sample weighs by its blocks, because a
small batch on a GPU mostly measures the step's fixed cost. For the scheduler's thread.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import Final, NamedTuple

from p2pkv.wire.engine_types import Pace

FADE: Final = 0.9
"""Per sample: what an engine does under today's load counts, not last week's."""
REQUESTS_MAX: Final = 4_096
SAMPLES_MIN: Final = 2
SPREAD: Final = 2.0
"""In blocks squared: positions have to vary by more than that for a slope to be believed. What few near ones differ by
is noise, and a line through it ends at nothing for the first block: a pull would seem to be slower than computing."""
SLOPE_ERRORS: Final = 2.0
"""The slope is reduced by this many standard errors. Noise among short prompts would otherwise be extrapolated to a
prompt that is hundreds of times as long."""
FIRST_SHARE_MIN: Final = 0.1
"""The first block of a prompt takes at least this share of the mean sample."""
US_MAX: Final = 0xFFFFFFFF
OVERHEAD_FIRST_S: Final = 0.005
"""Until a load has shown it: a scheduler's step or two."""
OVERHEADS_MAX: Final = 8
"""What a load costs is the least that one of the last ones took: a pause of the engine is no part of it."""
OVERHEAD_KEPT_S: Final = 300.0
"""Without a load for so long nothing is known of it any more. Too large a value keeps loads away, and would stay."""


class _Offered(NamedTuple):
    """New blocks of one request, and when they were computed."""

    since: float
    until: float
    first: int
    blocks: int


class PrefillPace:
    """One per engine."""

    def __init__(self) -> None:
        self._begun: OrderedDict[str, float] = OrderedDict()  # request -> since when its next blocks are computed
        self._loaded: OrderedDict[str, float] = OrderedDict()  # request -> when its load was over
        self._step_at = 0.0
        self._sums = [0.0] * 6  # weighted, of 1, x, x * x, y, x * y and y * y: x is the position, y the seconds
        self._squared_weights = 0.0
        self._samples = 0
        self._prompts: OrderedDict[str, float] = OrderedDict()  # request -> blocks that are prefilled
        self._offered: list[_Offered] = []  # since the last step
        self._busy_at = 0.0  # the last step in which some request was being computed
        self._overheads: deque[float] = deque([OVERHEAD_FIRST_S], maxlen=OVERHEADS_MAX)
        self._overhead_at = 0.0

    def stepped(self, now: float) -> None:
        """A scheduler's step is over."""
        self._step_at = now
        if self._begun:
            self._busy_at = now
        self._learn()

    def scheduled(self, request_id: str, now: float) -> None:
        """A request begins to be computed in the step that follows."""
        _keep(self._begun, request_id, now)
        loaded_at = self._loaded.pop(request_id, None)
        if loaded_at is not None and self._busy_at < loaded_at:
            self._overheads.append(now - loaded_at)
            self._overhead_at = now

    def asked(self, request_id: str, blocks: int) -> None:
        """So many blocks a request has before it is computed: later ones are its answer's, and no prefill."""
        _keep(self._prompts, request_id, max(blocks, self._prompts.get(request_id, 0)))

    def loaded(self, request_id: str, now: float) -> None:
        """A load that the request waits for is over. What passes from now on until it is scheduled is overhead, if the
        engine has nothing else to do; else it waits for room, as it would have to if its blocks had been computed."""
        _keep(self._loaded, request_id, now)

    def computed(self, request_id: str, position: int, blocks: int, now: float) -> None:
        """So many new blocks of a request have been computed; the first of them is at ``position`` of its chain."""
        since = self._begun.get(request_id)
        blocks = min(blocks, round(self._prompts.get(request_id, position + blocks)) - position)
        if since is None or blocks < 1:
            return
        until = self._step_at if self._step_at > since else now
        self._begun[request_id] = until
        if until > since:
            self._offered.append(_Offered(since, until, position, blocks))

    def _learn(self) -> None:
        if not self._offered:
            return
        blocks = sum(one.blocks for one in self._offered)
        seconds = (max(one.until for one in self._offered) - min(one.since for one in self._offered)) / blocks
        x = sum((one.first + (one.blocks - 1) / 2) * one.blocks for one in self._offered) / blocks
        self._offered.clear()
        self.sample(x, seconds, blocks)

    def sample(self, x: float, seconds: float, blocks: float = 1.0) -> None:
        """Record that ``blocks`` blocks around position ``x`` took ``seconds`` each."""
        added = (1.0, x, x * x, seconds, x * seconds, seconds * seconds)
        self._sums = [FADE * old + blocks * new for old, new in zip(self._sums, added, strict=True)]
        self._squared_weights = FADE * FADE * self._squared_weights + blocks * blocks
        self._samples += 1

    def finished(self, request_id: str) -> None:
        """The request is over, or preempted."""
        self._begun.pop(request_id, None)
        self._loaded.pop(request_id, None)
        self._prompts.pop(request_id, None)

    def _overhead_s(self) -> float:
        known = self._step_at - self._overhead_at <= OVERHEAD_KEPT_S
        return min(self._overheads) if known else OVERHEAD_FIRST_S

    def seconds(self, position: int, blocks: int) -> float:
        """What computing so many blocks from there on would take; infinite: not known yet."""
        pace = self.of(position)
        return blocks * (pace.block_us / 1e6 + (blocks - 1) * pace.more_ns / 2e9) if pace.block_us else math.inf

    def of(self, position: int, at_once: int = 1) -> Pace:
        """The pace from the block at ``position`` of a chain on, for ``at_once`` blocks taken as one."""
        if self._samples < SAMPLES_MIN:
            return Pace()
        weight = self._sums[0]
        mean_x, mean_xx, mean_y, mean_xy, mean_yy = (each / weight for each in self._sums[1:])
        variance, covariance = max(0.0, mean_xx - mean_x * mean_x), mean_xy - mean_x * mean_y
        slope = covariance / max(variance, SPREAD)
        residual = max(0.0, mean_yy - mean_y * mean_y - (covariance * covariance / variance if variance else 0.0))
        freedom = max(1.0, weight * weight / self._squared_weights - 2.0)
        slope -= SLOPE_ERRORS * math.sqrt(residual / freedom / max(variance, SPREAD))
        slope = min(max(0.0, slope), (1.0 - FIRST_SHARE_MIN) * mean_y / mean_x if mean_x > 0 else 0.0)
        first_s = mean_y + slope * (position - mean_x)
        return Pace(
            block_us=min(max(1, round(first_s * at_once * 1e6)), US_MAX),
            more_ns=min(round(slope * at_once**2 * 1e9), US_MAX),
            overhead_us=min(round(self._overhead_s() * 1e6), US_MAX),
        )


def _keep(times: OrderedDict[str, float], request_id: str, now: float) -> None:
    times[request_id] = now
    times.move_to_end(request_id)
    if len(times) > REQUESTS_MAX:
        times.popitem(last=False)
