"""From whom each block of a chain comes, how far it pays to pull, and why. Pure.

Blocks are assigned in the order of the chain, each to the source that is expected to have it here first (list
scheduling, Graham 1966): four equal holders get every fourth block, one of a hundredth of their speed gets none, and
whatever arrives, arrives in about the order in which the engine can use it. A source is asked once, for all of its
blocks; what it takes until its first byte counts once.

A request that pulls the first ``k`` blocks waits for them and computes the rest. The plan takes the ``k`` that
minimizes the sum, with a margin for the risk of pulling. Blocks in the local arena cost nothing in this comparison: the
engine loads them whether or not anything is pulled. An uncertain source counts as slower by its spread, because a late
pull costs more than an unnecessary prefill, and a source that fails every other block counts as half as fast.
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from p2pkv.types import Tier, mix64

SOURCES_MAX: Final = 8
"""Sources of one block that are considered, the quickest first: more add requests, not speed."""
ASK_S: Final = 0.0005
"""What one more request costs this node: a source that saves less than this is left in peace."""
SAVING_MIN: Final = 0.05
"""A pull must save this share of the prefill that it replaces to be worth its risk."""
STEPS: Final = 1_024
"""A longer chain is assigned several blocks at a time, in about this many steps, which bounds the time to plan it."""


SHARED_NODE: Final = 1
"""Stands for shared storage, which is no node's."""


class Source(NamedTuple):
    """A place where a block can be had. ``node`` 0: this node's own tier; :data:`SHARED_NODE`: shared storage."""

    node: int
    tier: Tier

    @property
    def is_peer(self) -> bool:
        """It is another node."""
        return self.node > SHARED_NODE


_ARENA: Final = Source(0, Tier.DRAM)


class Prefill(NamedTuple):
    """What computing blocks takes the engine: the first of the chain ``block_s``, each further one ``more_s`` more than
    the one before it, because there is more to attend to. ``overhead_s``: what a pull costs it besides waiting."""

    block_s: float
    more_s: float = 0.0
    overhead_s: float = 0.0

    def of(self, first: int, last: int) -> float:
        """Seconds for the blocks from position ``first`` to before ``last``."""
        return (last - first) * self.block_s + self.more_s * (last * (last - 1) - first * (first - 1)) / 2


class Estimate(NamedTuple):
    """What is expected of a source now.

    ``busy_s``: until it gets to us, because of what it sends already. ``spread``: the standard deviation of its pace,
    as a fraction of it. ``setup_s``: until it can be asked at all, where we are not connected to it. ``failing``: the
    share of the blocks asked of it that it does not give, or gives wrong; less than 1.
    """

    first_byte_s: float
    bytes_per_s: float
    busy_s: float = 0.0
    spread: float = 0.0
    setup_s: float = 0.0
    failing: float = 0.0

    @property
    def safety_factor(self) -> float:
        """How much longer than expected it is to be reckoned with."""
        return (1.0 + self.spread) / (1.0 - self.failing)

    @property
    def start_s(self) -> float:
        """Until its first byte."""
        return self.setup_s + self.busy_s + self.first_byte_s


class Limit(enum.Enum):
    """Why a plan goes no further."""

    COMPLETE = "all blocks are in it"
    NOBODY = "nobody has the next block"
    RECOMPUTE = "computing the rest is quicker"
    DEADLINE = "the rest would be late"


class Run(NamedTuple):
    """Blocks that one source is asked for, ascending, and when the last of them is expected, in seconds from now."""

    source: Source
    positions: list[int]
    ends_s: float


class Plan(NamedTuple):
    """Pull the first ``stop`` blocks by these runs; compute the others.

    Seconds: until all of the runs are here; of computing what is left then (0 where that is not known); of computing
    everything instead (infinite where not known). ``ends_s``: per block, until it and all before it are here.
    """

    runs: list[Run]
    stop: int
    limit: Limit
    pull_s: float
    rest_s: float
    without_s: float
    ends_s: list[float]


def plan(
    sources: Sequence[Sequence[Source]],
    estimate: Callable[[Source], Estimate],
    *,
    block_bytes: int,
    deadline_s: float,
    prefill: Prefill | None = None,
    link_bytes_per_s: float = float("inf"),
    salt: int = 0,
) -> Plan:
    """Plan one chain.

    Args:
        sources: by block, who has it. The first block that nobody has ends the plan.
        estimate: of a source; asked once of each.
        deadline_s: from now; nothing is planned that would come later.
        prefill: what computing takes the engine; None: not known, so whatever can come is pulled.
        link_bytes_per_s: what this node can receive, of all sources together.
        salt: of this node, so that not all nodes ask the same few of many equal holders.
    """
    steps, limit = _schedule(sources, _Sources(estimate, block_bytes, salt), block_bytes / link_bytes_per_s, deadline_s)
    blocks = len(sources)
    if prefill is not None and (worthwhile := _worthwhile(steps, prefill)) < len(steps):
        steps, limit = steps[:worthwhile], Limit.RECOMPUTE
    runs: dict[Source, list[int]] = {}
    run_ends_s: dict[Source, float] = {}
    ends_s: list[float] = []
    for source, first, last, own_end_s, end_s in steps:
        runs.setdefault(source, []).extend(range(first, last))
        run_ends_s[source] = own_end_s
        ends_s += [end_s] * (last - first)
    stop = len(ends_s)
    return Plan(
        runs=[Run(source, positions, run_ends_s[source]) for source, positions in runs.items()],
        stop=stop,
        limit=limit,
        pull_s=ends_s[-1] if stop else 0.0,
        rest_s=prefill.of(stop, blocks) if prefill is not None else 0.0,
        without_s=prefill.of(0, blocks) if prefill is not None else float("inf"),
        ends_s=ends_s,
    )


class _Sources:
    """Estimates as the assigning needs them, each asked once."""

    def __init__(self, estimate: Callable[[Source], Estimate], block_bytes: int, salt: int) -> None:
        self._estimate = estimate
        self._block_bytes = block_bytes
        self._salt = salt
        self._paces: dict[Source, tuple[float, float]] = {}
        self._sets: dict[tuple[Source, ...], list[Source]] = {}

    def pace(self, source: Source) -> tuple[float, float]:
        """Seconds before its first block begins, and of each block."""
        pace = self._paces.get(source)
        if pace is None:
            known = self._estimate(source)
            pace = known.start_s * known.safety_factor, self._block_bytes / known.bytes_per_s * known.safety_factor
            self._paces[source] = pace
        return pace

    def _order(self, source: Source) -> tuple[float, int, Tier]:
        return sum(self.pace(source)), mix64(source.node ^ self._salt), source.tier

    def best(self, sources: Sequence[Source]) -> list[Source]:
        """The quickest few of them; which ones they are is worked out once for all blocks that have the same."""
        name = tuple(sources)
        best = self._sets.get(name)
        if best is None:
            best = heapq.nsmallest(SOURCES_MAX, name, key=self._order)
            self._sets[name] = best
        return best


_Step = tuple[Source, int, int, float, float]
"""Adjacent blocks assigned to one source: the source, their first position and the one after their last, when they have
arrived, and when all before them have, too. A plain tuple, which is several times cheaper to make than a named one."""


def _schedule(
    sources: Sequence[Sequence[Source]], known: _Sources, link_block_s: float, deadline_s: float
) -> tuple[list[_Step], Limit]:
    steps: list[_Step] = []
    free_at: dict[Source, float] = {}
    latest = received = 0.0
    stride, stop = max(1, -(-len(sources) // STEPS)), 0
    for holders, same in groupby(sources):
        if not holders:
            return steps, Limit.NOBODY
        start, stop = stop, stop + len(list(same))
        if _ARENA in holders:
            steps.append((_ARENA, start, stop, received, latest))
            continue
        paces = [(source, *known.pace(source)) for source in known.best(holders)]
        for first in range(start, stop, stride):
            count = stride if first + stride <= stop else stop - first
            end_s, chosen = math.inf, None
            ask_s = ASK_S if free_at else 0.0
            for source, start_s, block_s in paces:
                at = free_at.get(source, start_s + ask_s) + count * block_s
                if at < end_s:
                    end_s, chosen = at, source
            if chosen is None:
                return steps, Limit.DEADLINE
            free_at[chosen] = end_s
            if chosen.node != 0:
                received += count * link_block_s
            end_s = end_s if end_s > received else received
            latest = latest if latest > end_s else end_s
            if latest > deadline_s:
                return steps, Limit.DEADLINE
            steps.append((chosen, first, first + count, end_s, latest))
    return steps, Limit.COMPLETE


def _worthwhile(steps: Sequence[_Step], prefill: Prefill) -> int:
    """Return how many of the steps to take for the shortest TTFT."""
    best = next((n for n, (source, *_) in enumerate(steps) if source != _ARENA), len(steps))
    local = steps[best - 1][2] if best else 0
    overhead_s = 0.0 if local else prefill.overhead_s  # a local prefix is loaded in any case
    best_saving_s = 0.0
    for count, (_, _, last, _, end_s) in enumerate(steps[best:], best + 1):
        saving_s = (1.0 - SAVING_MIN) * prefill.of(local, last) - end_s - overhead_s
        if saving_s >= best_saving_s:
            best, best_saving_s = count, saving_s
    return best
