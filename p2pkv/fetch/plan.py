"""Plans a fetch: decides how many of a prompt's KV blocks to fetch, and from which source to fetch each block. This
module performs no I/O.

Blocks are assigned in prompt order, in stripes. Each stripe goes to the source that is expected to deliver it first
(list scheduling, Graham 1966), so blocks arrive roughly in the order in which the engine needs them. For example, four
equally fast sources each get every fourth stripe, and a fifth source that is a hundred times slower gets none. Stripes
shrink toward the end, so that the sources finish together. A source's time to first byte is counted once per fetch.

An inference request waits for the first ``k`` blocks and prefills the rest. The planner chooses the ``k`` that
minimizes the sum of the fetch time and the prefill time, with a safety margin in favor of prefill. Blocks in the local
DRAM cache add no fetch time, because the engine loads them regardless of ``k``.

A source's expected time is multiplied by ``(1 + relative standard deviation) / (1 - failure rate)``. Uncertainty is
penalized because a late fetch costs more than an unnecessary prefill.
"""

from __future__ import annotations

import enum
import heapq
import math
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from p2pkv.ranges import Ranges
from p2pkv.types import Tier, mix64

SOURCES_MAX: Final = 8
"""Maximum number of sources considered for each block, fastest first. Using more sources would add requests without
adding throughput.
"""
ASK_S: Final = 0.0005
"""Estimated overhead in seconds of sending a request to one additional source. The planner does not add a source that
would save less time than this.
"""
SAVING_MIN: Final = 0.05
"""Minimum time that fetching blocks must save, as a fraction of their prefill time, for the planner to choose fetching
over recomputing. The margin covers the risk of a slow or failed transfer.
"""
STRIPES: Final = 32
"""Number of stripes into which a prompt with several sources is divided, unless a stripe would exceed ``STRIPE_S``."""
STRIPE_S: Final = 0.05
"""Maximum transfer time of a stripe, in seconds. This bounds how long a block arrives after the blocks behind it."""
STRIPES_MAX: Final = 512
"""No stripe is smaller than the prompt divided by this number, which bounds the planning time."""


SHARED_NODE: Final = 1
"""Reserved node id that represents shared storage in a :class:`Source`."""


class Source(NamedTuple):
    """A node and storage tier from which a KV block can be read. Node id 0 stands for the local node, and
    :data:`SHARED_NODE` stands for shared storage.
    """

    node: int
    tier: Tier

    @property
    def is_peer(self) -> bool:
        """Whether the source is on another node, as opposed to this node or shared storage."""
        return self.node > SHARED_NODE


_ARENA: Final = Source(0, Tier.DRAM)

SourceRuns = Sequence[tuple[range, Sequence[Source]]]
"""The sources of a prompt's blocks: ascending ranges from position 0, without gaps, each with its blocks' sources."""


def source_runs(sources: Iterable[Sequence[Source]]) -> SourceRuns:
    """Convert one list of sources per block to runs."""
    runs, stop = [], 0
    for holders, same in groupby(sources):
        start, stop = stop, stop + len(list(same))
        runs.append((range(start, stop), holders))
    return runs


class Prefill(NamedTuple):
    """A linear model of an engine's prefill time per KV block, in seconds.

    The first block of a prompt takes ``block_s``. Each later block takes ``more_s`` longer than the previous block,
    because it attends to more tokens. ``overhead_s`` is the engine's fixed cost of loading external KV blocks,
    excluding the transfer time. A second of prefill costs as much as ``weight`` seconds of fetching.
    """

    block_s: float
    more_s: float = 0.0
    overhead_s: float = 0.0
    weight: int = 1

    def of(self, first: int, last: int) -> float:
        """Return the seconds needed to prefill the blocks from position ``first`` up to, but excluding, ``last``."""
        return (last - first) * self.block_s + self.more_s * (last * (last - 1) - first * (first - 1)) / 2


class Estimate(NamedTuple):
    """The expected latency, throughput and reliability of a source of KV blocks.

    Attributes:
        busy_s: queueing delay in seconds, caused by transfers that the source is already serving.
        spread: relative standard deviation of the source's transfer time per byte.
        setup_s: time in seconds to connect to the source, or 0 if already connected.
        failing: fraction of requested blocks that are lost or corrupt. Always less than 1.
    """

    first_byte_s: float
    bytes_per_s: float
    busy_s: float = 0.0
    spread: float = 0.0
    setup_s: float = 0.0
    failing: float = 0.0

    @property
    def safety_factor(self) -> float:
        """The factor by which the fetch planner multiplies this source's expected transfer times, to allow for
        uncertainty and failures.
        """
        return (1.0 + self.spread) / (1.0 - self.failing)

    @property
    def start_s(self) -> float:
        """The expected seconds until the source's first byte arrives, including connecting and queueing."""
        return self.setup_s + self.busy_s + self.first_byte_s


class PlanLimit(enum.Enum):
    """The reason why a fetch plan includes no further blocks. The values appear in API responses."""

    COMPLETE = "all blocks are in it"
    NO_HOLDER = "nobody has the next block"
    RECOMPUTE = "computing the rest is quicker"
    DEADLINE = "the rest would be late"


class Assignment(NamedTuple):
    """The part of a fetch plan that is assigned to one source: the block positions in ascending order, and the expected
    time in seconds until the last of those blocks arrives.
    """

    source: Source
    positions: Ranges
    ends_s: float


_Step = tuple[Source, int, int, float, float, float]
"""One step of a fetch plan, which assigns a range of adjacent blocks to one source.

The fields are the source, the start position, the end position, the arrival time of the range, and the arrival times of
the whole prefix up to the range's first and last block. A plain tuple is several times cheaper than a named tuple.
"""


class Plan(NamedTuple):
    """A fetch plan: fetch the first ``stop`` KV blocks of a prompt from the sources in ``runs``, and recompute the
    rest.

    Attributes:
        pull_s: expected time until all planned blocks have arrived.
        rest_s: prefill time of the remaining blocks, or 0 if unknown.
        without_s: prefill time if no block is fetched, or infinity if unknown.
    """

    runs: list[Assignment]
    stop: int
    limit: PlanLimit
    pull_s: float
    rest_s: float
    without_s: float
    steps: Sequence[_Step]

    def arrival_s(self, position: int) -> float:
        """Return the expected time until a block and all earlier ones have arrived, or ``pull_s`` beyond the plan."""
        if position >= self.stop:
            return self.pull_s
        _, first, last, _, first_s, last_s = self.steps[bisect_right(self.steps, position, key=itemgetter(2))]
        return first_s + (last_s - first_s) * (position - first) / max(1, last - 1 - first)


def plan(
    sources: SourceRuns,
    estimate: Callable[[Source], Estimate],
    *,
    block_bytes: int,
    deadline_s: float,
    prefill: Prefill | None = None,
    link_bytes_per_s: float = float("inf"),
    salt: int = 0,
) -> Plan:
    """Choose how many of a prompt's consecutive KV blocks to fetch, and assign each of those blocks to a source.

    Args:
        sources: the holders of the blocks. The fetch plan ends at the first block without a source.
        estimate: callback that returns a source's expected performance. It is called once per source.
        deadline_s: deadline in seconds from now. Blocks that would arrive later are left out of the fetch plan.
        prefill: model of the engine's prefill time. If None, every block that can arrive in time is fetched.
        link_bytes_per_s: this node's total receive bandwidth.
        salt: per-node seed for breaking ties, so that different nodes spread their requests over equally fast sources.
    """
    steps, limit = _schedule(
        sources, _EstimateCache(estimate, block_bytes, salt), block_bytes / link_bytes_per_s, deadline_s
    )
    blocks = sources[-1][0].stop if sources else 0
    if prefill is not None and (to_pull := _steps_to_pull(steps, prefill)) < len(steps):
        steps, limit = steps[:to_pull], PlanLimit.RECOMPUTE
    runs: dict[Source, list[range]] = {}
    run_ends_s: dict[Source, float] = {}
    for source, first, last, own_end_s, _, _ in steps:
        runs.setdefault(source, []).append(range(first, last))
        run_ends_s[source] = own_end_s
    stop = steps[-1][2] if steps else 0
    return Plan(
        runs=[Assignment(source, Ranges.join(stripes), run_ends_s[source]) for source, stripes in runs.items()],
        stop=stop,
        limit=limit,
        pull_s=steps[-1][5] if steps else 0.0,
        rest_s=prefill.of(stop, blocks) if prefill is not None else 0.0,
        without_s=prefill.of(0, blocks) if prefill is not None else float("inf"),
        steps=steps,
    )


class _EstimateCache:
    """Caches the performance estimates and speed rankings of KV block sources while one fetch plan is computed."""

    def __init__(self, estimate: Callable[[Source], Estimate], block_bytes: int, salt: int) -> None:
        self._estimate = estimate
        self._block_bytes = block_bytes
        self._salt = salt
        self._paces: dict[Source, tuple[float, float]] = {}
        self._sets: dict[tuple[Source, ...], list[Source]] = {}

    def pace(self, source: Source) -> tuple[float, float]:
        """Return a source's expected time to first byte and its transfer time per KV block, in seconds. Both values
        include a safety margin for uncertainty and failures.
        """
        pace = self._paces.get(source)
        if pace is None:
            estimates = self._estimate(source)
            pace = (
                estimates.start_s * estimates.safety_factor,
                self._block_bytes / estimates.bytes_per_s * estimates.safety_factor,
            )
            self._paces[source] = pace
        return pace

    def _order(self, source: Source) -> tuple[float, int, Tier]:
        return sum(self.pace(source)), mix64(source.node ^ self._salt), source.tier

    def best(self, sources: Sequence[Source]) -> list[Source]:
        """Return the fastest of the given KV block sources, at most ``SOURCES_MAX``. The result is cached, because many
        blocks have the same list of sources.
        """
        name = tuple(sources)
        best = self._sets.get(name)
        if best is None:
            best = heapq.nsmallest(SOURCES_MAX, name, key=self._order)
            self._sets[name] = best
        return best


def _schedule(
    sources: SourceRuns, estimates: _EstimateCache, link_block_s: float, deadline_s: float
) -> tuple[list[_Step], PlanLimit]:
    steps: list[_Step] = []
    free_at: dict[Source, float] = {}
    latest = received = 0.0
    blocks = sources[-1][0].stop if sources else 0
    stripe_min = -(-blocks // STRIPES_MAX)
    for run, holders in sources:
        first, stop = run.start, run.stop
        if not holders:
            return steps, PlanLimit.NO_HOLDER
        if _ARENA in holders:
            steps.append((_ARENA, first, stop, received, latest, latest))
            continue
        paces = [(source, *estimates.pace(source)) for source in estimates.best(holders)]
        best, best_start_s, best_block_s = paces[0]
        stripe, count_max = _blocks_in(STRIPE_S, best_block_s, blocks // STRIPES), len(run)
        while first < stop:
            ask_s, rest = ASK_S if free_at else 0.0, stop - first
            if len(paces) > 1:
                count = max(stripe_min, min(stripe, rest // (2 * len(paces))))
            elif first == run.start:  # blocks that arrive before the earlier ones are free, so a plan may end there
                count = _blocks_in(latest - free_at.get(best, best_start_s + ask_s), best_block_s, rest) or rest
            else:
                count = rest
            count = min(count, rest, count_max)
            own_end_s, chosen, chosen_block_s = math.inf, best, 0.0
            for source, start_s, block_s in paces:
                at = free_at.get(source, start_s + ask_s) + count * block_s
                if at < own_end_s:
                    own_end_s, chosen, chosen_block_s = at, source, block_s
            link_s = link_block_s if chosen.node else 0.0
            end_s = max(own_end_s, received + count * link_s)
            if end_s > deadline_s or end_s == math.inf:
                if count == 1:
                    return steps, PlanLimit.DEADLINE
                count_max = count // 2
                continue
            first_s = max(latest, own_end_s - (count - 1) * chosen_block_s, received + link_s)
            free_at[chosen], received, latest = own_end_s, received + count * link_s, max(latest, end_s)
            steps.append((chosen, first, first + count, end_s, first_s, latest))
            first += count
    return steps, PlanLimit.COMPLETE


def _blocks_in(seconds: float, block_s: float, most: int) -> int:
    """Return how many whole blocks, up to ``most``, a source delivers in the given time."""
    if seconds <= 0:
        return 0
    return most if most * block_s <= seconds else int(seconds / block_s)


def _steps_to_pull(steps: Sequence[_Step], prefill: Prefill) -> int:
    """Return the number of leading block ranges in ``steps`` to fetch in order to minimize TTFT. The remaining blocks
    are recomputed.
    """
    in_arena = next((n for n, (source, *_) in enumerate(steps) if source != _ARENA), len(steps))
    local = steps[in_arena - 1][2] if in_arena else 0
    return in_arena + ranges_to_fetch(map(itemgetter(2, 5), steps[in_arena:]), local, prefill)


def ranges_to_fetch(arrivals: Iterable[tuple[int, float]], local: int, prefill: Prefill) -> int:
    """Return how many consecutive block ranges of a prompt to fetch in order to minimize TTFT. The rest is recomputed.

    The agent, the router's prediction and the routing simulator all call it. Only the agent also counts other loads.

    Args:
        arrivals: for each range, its end position and the seconds until it and all earlier ranges have arrived.
        local: the number of leading blocks that need no fetch. The first range starts there.
    """
    overhead_s = 0.0 if local else prefill.overhead_s  # a local prefix is loaded in any case
    best, best_saving_s = 0, 0.0
    for count, (last, end_s) in enumerate(arrivals, 1):
        saving_s = (1.0 - SAVING_MIN) * prefill.weight * prefill.of(local, last) - end_s - overhead_s
        if saving_s >= best_saving_s:
            best, best_saving_s = count, saving_s
    return best


IN_ARENA: Final = Source(0, Tier.DRAM)
ON_DISK: Final = Source(0, Tier.SSD)
IN_PAGES: Final = Source(0, Tier.HBM)
IN_SHARED: Final = Source(SHARED_NODE, Tier.SHARED)
