"""Estimates an engine's prefill time per KV block, and the fixed overhead of loading cached blocks, from scheduler
events.

A request's prefill is timed from when the request is scheduled until the last scheduler step before vLLM submits its
blocks for offloading. Blocks submitted in the same step were computed concurrently, so the elapsed time is divided
evenly among those blocks.

Attention makes later blocks slower to compute, so the time per block is modeled as a linear function of the block's
position in the prompt. The line is fitted by weighted least squares, and the weights of older samples decay
exponentially. Each sample is also weighted by its block count. Small samples get less weight because a small batch on a
GPU mostly measures the fixed cost of a step.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import Final, NamedTuple

from p2pkv.wire.engine_types import PrefillRate

DECAY: Final = 0.9
"""Factor by which the weight of older prefill time samples decays with each new sample, so that the estimate tracks the
current load.
"""
REQUESTS_MAX: Final = 4_096
SAMPLES_MIN: Final = 2
VARIANCE_MIN: Final = 2.0
"""Lower bound on the variance of block positions, in blocks squared, in the linear regression of prefill time on block
position.

If all samples are at nearby positions, their times differ only by noise, and the fitted slope could be far too steep.
The line could then predict zero prefill time for a prompt's first block, which would make every fetch seem slower than
recomputing.
"""
SLOPE_ERRORS: Final = 2.0
"""Number of standard errors subtracted from the fitted slope of prefill time against block position. This prevents
noise in short prompts from being extrapolated to much longer prompts.
"""
FIRST_SHARE_MIN: Final = 0.1
"""Lower bound on the estimated prefill time of a prompt's first block, as a fraction of the mean prefill time per
block.
"""
US_MAX: Final = 0xFFFFFFFF
OVERHEAD_DEFAULT_S: Final = 0.005
"""Default estimate of the fixed overhead of a KV load, in seconds. It is used until the overhead has been measured, and
corresponds to one or two scheduler steps.
"""
OVERHEADS_MAX: Final = 8
"""Number of recent measurements of KV load overhead to keep. The minimum of these measurements is used as the estimate,
so that measurements inflated by an engine pause are ignored.
"""
OVERHEAD_TTL_S: Final = 300.0
"""Time in seconds after which the measured overhead of a KV load expires and the default is used again.

An overestimated overhead makes loading seem slower than recomputing, so no loads run and no new measurements are taken.
Expiry allows the estimate to recover.
"""


class _ComputedRun(NamedTuple):
    """A range of consecutive KV blocks that one request has computed, with the start and end time of the
    computation."""

    since: float
    until: float
    first: int
    blocks: int


class PrefillPace:
    """An online estimator of one engine's prefill rate. Use it only on the scheduler's thread."""

    def __init__(self) -> None:
        self._begun: OrderedDict[str, float] = OrderedDict()  # request -> when prefill of its next blocks started
        self._loaded: OrderedDict[str, float] = OrderedDict()  # request -> when its load finished
        self._step_at = 0.0
        self._sums = [0.0] * 6  # weighted sums of 1, x, x * x, y, x * y and y * y; x is the position, y the seconds
        self._squared_weights = 0.0
        self._samples = 0
        self._prompts: OrderedDict[str, float] = OrderedDict()  # request -> blocks that are prefilled
        self._computed_runs: list[_ComputedRun] = []  # since the last step
        self._busy_at = 0.0  # the last step in which some request was being computed
        self._overheads: deque[float] = deque([OVERHEAD_DEFAULT_S], maxlen=OVERHEADS_MAX)
        self._overhead_at = 0.0

    def stepped(self, now: float) -> None:
        """Record the end of a scheduler step, and add a prefill time sample for the blocks computed in that step."""
        self._step_at = now
        if self._begun:
            self._busy_at = now
        self._sample_step()

    def scheduled(self, request_id: str, now: float) -> None:
        """Record that a request starts its prefill in the next step."""
        _put_bounded(self._begun, request_id, now)
        loaded_at = self._loaded.pop(request_id, None)
        if loaded_at is not None and self._busy_at < loaded_at:
            self._overheads.append(now - loaded_at)
            self._overhead_at = now

    def set_prompt_blocks(self, request_id: str, blocks: int) -> None:
        """Record a request's prompt length in KV blocks. Blocks beyond this length are produced by decoding, and are
        excluded from the prefill time estimate.
        """
        _put_bounded(self._prompts, request_id, max(blocks, self._prompts.get(request_id, 0)))

    def loaded(self, request_id: str, now: float) -> None:
        """Record that a request's KV load has finished.

        The delay from now until the request is scheduled is counted as load overhead, but only if the engine is idle in
        the meantime. In a busy engine, the request would have been queued even without a load.
        """
        _put_bounded(self._loaded, request_id, now)

    def computed(self, request_id: str, position: int, blocks: int, now: float) -> None:
        """Record that ``blocks`` new blocks of a request were computed, starting at block index ``position``."""
        since = self._begun.get(request_id)
        blocks = min(blocks, round(self._prompts.get(request_id, position + blocks)) - position)
        if since is None or blocks < 1:
            return
        until = self._step_at if self._step_at > since else now
        self._begun[request_id] = until
        if until > since:
            self._computed_runs.append(_ComputedRun(since, until, position, blocks))

    def _sample_step(self) -> None:
        if not self._computed_runs:
            return
        blocks = sum(run.blocks for run in self._computed_runs)
        seconds = (
            max(run.until for run in self._computed_runs) - min(run.since for run in self._computed_runs)
        ) / blocks
        x = sum((run.first + (run.blocks - 1) / 2) * run.blocks for run in self._computed_runs) / blocks
        self._computed_runs.clear()
        self.sample(x, seconds, blocks)

    def sample(self, x: float, seconds: float, blocks: float = 1.0) -> None:
        """Add a prefill time sample: ``blocks`` KV blocks with mean block index ``x`` took ``seconds`` per block."""
        added = (1.0, x, x * x, seconds, x * seconds, seconds * seconds)
        self._sums = [DECAY * old + blocks * new for old, new in zip(self._sums, added, strict=True)]
        self._squared_weights = DECAY * DECAY * self._squared_weights + blocks * blocks
        self._samples += 1

    def finished(self, request_id: str) -> None:
        """Forget a request that has finished or was preempted."""
        self._begun.pop(request_id, None)
        self._loaded.pop(request_id, None)
        self._prompts.pop(request_id, None)

    def _overhead_s(self) -> float:
        known = self._step_at - self._overhead_at <= OVERHEAD_TTL_S
        return min(self._overheads) if known else OVERHEAD_DEFAULT_S

    def seconds(self, position: int, blocks: int) -> float:
        """Return the estimated time in seconds to prefill ``blocks`` KV blocks, starting at block index ``position``.
        Return infinity if there is no estimate yet.
        """
        pace = self.of(position)
        return blocks * (pace.block_us / 1e6 + (blocks - 1) * pace.more_ns / 2e9) if pace.block_us else math.inf

    def of(self, position: int, at_once: int = 1) -> PrefillRate:
        """Return the estimated prefill rate at block index ``position`` of a prompt.

        Times in the result are per unit of ``at_once`` consecutive KV blocks, rather than per single block.
        """
        if self._samples < SAMPLES_MIN:
            return PrefillRate()
        weight = self._sums[0]
        mean_x, mean_xx, mean_y, mean_xy, mean_yy = (each / weight for each in self._sums[1:])
        variance, covariance = max(0.0, mean_xx - mean_x * mean_x), mean_xy - mean_x * mean_y
        slope = covariance / max(variance, VARIANCE_MIN)
        residual = max(0.0, mean_yy - mean_y * mean_y - (covariance * covariance / variance if variance else 0.0))
        freedom = max(1.0, weight * weight / self._squared_weights - 2.0)
        slope -= SLOPE_ERRORS * math.sqrt(residual / freedom / max(variance, VARIANCE_MIN))
        slope = min(max(0.0, slope), (1.0 - FIRST_SHARE_MIN) * mean_y / mean_x if mean_x > 0 else 0.0)
        first_s = mean_y + slope * (position - mean_x)
        return PrefillRate(
            block_us=min(max(1, round(first_s * at_once * 1e6)), US_MAX),
            more_ns=min(round(slope * at_once**2 * 1e9), US_MAX),
            overhead_us=min(round(self._overhead_s() * 1e6), US_MAX),
        )


def _put_bounded(times: OrderedDict[str, float], request_id: str, now: float) -> None:
    times[request_id] = now
    times.move_to_end(request_id)
    if len(times) > REQUESTS_MAX:
        times.popitem(last=False)
