"""Turns the cell's sampled lookups into a capacity curve. This module performs no I/O.

Only the misses are estimated from the sample, and are divided by the exact number of tokens. An estimate of the hits
would depend on whether the few blocks of a popular system prompt happen to be sampled.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

from p2pkv._native import ScaledCaches
from p2pkv.agent.curve.members import CellSize
from p2pkv.errors import InvalidArgument
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.wire.causes import CheckpointTotals
from p2pkv.wire.curve import SCALES, CapacityCurve, CurvePoint, Simulate

WINDOW_S: Final = 900.0
WARM_S: Final = 3600.0
"""Age at which a simulated cache counts as warm although it has never filled."""
SAMPLES_MIN: Final = 1_000
"""Number of sampled blocks in the window below which the curve is still warming up."""
GROWTH_MAX: Final = 2
SHRINKAGE_MAX: Final = 4
"""Factors by which the cell's memory may change before a simulation's sample is too large or too small for it."""
RESIZED_SHARE: Final = 0.1
"""No size is warm if the window's lookups met, on average, a memory that differs by more from the current one."""
SHARE_SMOOTHING: Final = 1 / 32


class _Totals(NamedTuple):
    """The counts up to a time. See ``Totals`` in ``native/scaled_caches.hpp``."""

    at: float
    lookups: float
    tokens: float
    sampled_blocks: float
    represented_blocks: float
    new_tokens: float
    missed_tokens: list[list[float]]
    filled: list[bool]
    token_bytes: float = 0  # the sum over tokens of the cell's memory at their lookup
    reported: CheckpointTotals = CheckpointTotals()


def _resumable_share(reported: CheckpointTotals, reused_share: float) -> float:
    """Return the share of the hits on attention blocks that a checkpoint follows. It is taken to suit every size.

    ``reused_share`` is the share of all tokens whose attention blocks hit with unlimited memory.
    """
    reused_tokens = reused_share * reported.prompt_tokens
    if reused_tokens <= 0:
        return 1.0
    return max(0.0, 1 - reported.no_checkpoint_tokens / reused_tokens)


class Simulation:
    """The simulated caches of a cell. One thread may call :meth:`add` while another runs :meth:`advance`.

    Args:
        learns: whether agents evict in the better of the learned order and LRU order, instead of always in the latter.
    """

    def __init__(self, cell: CellSize, now: float, *, learns: bool = True) -> None:
        self.started_at = now
        self._orders = range(1 + learns)
        self._stride_bytes = GROWTH_MAX * (cell.simulated_stride_bytes + 1)
        self._caches = ScaledCaches(self._stride_bytes)
        self._checkpoint_share = 0.0
        self._reported = CheckpointTotals()
        self._batches = 0
        self._window = deque([_Totals(now, 0, 0, 0, 0, 0, [[0, 0]] * len(SCALES), [False] * len(SCALES))])

    def suits(self, cell: CellSize) -> bool:
        """Return whether the simulation can continue in a cell of this size."""
        wanted_bytes = cell.simulated_stride_bytes
        return wanted_bytes <= self._stride_bytes <= GROWTH_MAX * SHRINKAGE_MAX * (wanted_bytes + 1)

    def add(self, batch: Simulate, now: float) -> bool:
        """Queue a batch that has just arrived. Return False if its sample is too sparse or the queue is full.

        Raises:
            InvalidArgument: the batch is malformed.
        """
        if any(each[0] > batch.sent_at or len(each[-1]) % KEY_BYTES for each in batch.lookups):
            raise InvalidArgument("a sampled lookup is newer than its batch or has a truncated block")
        if batch.stride_bytes > self._stride_bytes:
            return False
        self._batches += 1
        weight = max(SHARE_SMOOTHING, 1 / self._batches)
        self._checkpoint_share += weight * (batch.checkpoint_share - self._checkpoint_share)
        prompt_tokens = self._reported.prompt_tokens + batch.prompt_tokens
        no_checkpoint_tokens = self._reported.no_checkpoint_tokens + batch.no_checkpoint_tokens
        self._reported = CheckpointTotals(prompt_tokens, no_checkpoint_tokens)
        return self._caches.add(batch.lookups, now - batch.sent_at)

    def advance(self, until: float, cell: CellSize, budget_s: float = math.inf) -> CapacityCurve | None:
        """Replay the lookups up to a time, for at most ``budget_s`` and without the GIL.

        Return the curve, or None if the window has no lookups. The window leaves out the first half of all lookups,
        which met empty caches.
        """
        attention_share = max(0.0, 1 - self._checkpoint_share)
        # Only the arenas scale, because an operator cannot set the size of the GPUs.
        sizes_bytes = [attention_share * (scale * cell.capacity_bytes + cell.added_hbm_bytes) for scale in SCALES]
        last = _Totals(until, *self._caches.advance(until, sizes_bytes, budget_s))
        window = self._window
        token_bytes = window[-1].token_bytes + (last.tokens - window[-1].tokens) * cell.total_bytes
        last = last._replace(token_bytes=token_bytes, reported=self._reported)
        window.append(last)
        while len(window) > 1 and (window[1].at <= until - WINDOW_S or window[1].lookups <= last.lookups / 2):
            window.popleft()
        return self._curve(window[0], last, cell) if last.tokens > window[0].tokens else None

    def close(self) -> None:
        """Free the caches, without the GIL."""
        self._caches.clear()

    def _curve(self, first: _Totals, last: _Totals, cell: CellSize) -> CapacityCurve:
        tokens = last.tokens - first.tokens
        old = last.at - self.started_at >= WARM_S
        mean_bytes = (last.token_bytes - first.token_bytes) / tokens
        settled = math.isclose(mean_bytes, cell.total_bytes, rel_tol=RESIZED_SHARE)
        new_tokens = last.new_tokens - first.new_tokens
        resumable = _resumable_share(last.reported.since(first.reported), 1 - new_tokens / tokens)
        points = []
        missed = tokens
        sizes = zip(SCALES, first.missed_tokens, last.missed_tokens, first.filled, strict=True)
        for scale, before, after, filled in sizes:
            missed = min(missed, *(after[order] - before[order] for order in self._orders))
            warm = settled and (filled or old)
            points.append(CurvePoint(scale, int(scale * cell.capacity_bytes), resumable * (1 - missed / tokens), warm))
        missed = min(missed, new_tokens)
        points.append(CurvePoint(None, None, resumable * (1 - missed / tokens), points[-1].warm))
        samples = last.sampled_blocks - first.sampled_blocks
        return CapacityCurve(
            points=points,
            capacity_bytes=cell.capacity_bytes,
            nodes=cell.nodes,
            nodes_missing=0,
            window_s=round(max(0.0, last.at - first.at), 1),
            lookups=int(last.lookups - first.lookups),
            sample_one_in=round((last.represented_blocks - first.represented_blocks) / samples) if samples else 1,
            warming_up=samples < SAMPLES_MIN or not points[SCALES.index(1)].warm,
            added_hbm_bytes=cell.added_hbm_bytes,
        )
