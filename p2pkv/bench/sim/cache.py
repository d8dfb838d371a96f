"""``p2pkv sim-cache``: simulate the hit rates of eviction policies on a trace, compared with LRU and the optimal
policy.

A request's blocks count as hits up to its first uncached block. All of the request's blocks are then cached, and the
policy chooses which blocks to evict. The first half of the trace warms the cache, and only hits in the second half are
counted.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Final

from p2pkv.bench.progress import Progress
from p2pkv.bench.report import Report, Row, make_report, rounded
from p2pkv.bench.sim import store_replay
from p2pkv.bench.trace import Request
from p2pkv.errors import InvalidArgument
from p2pkv.store.eviction.policy import Key, Policy

LRU: Final = "lru"
OPTIMUM: Final = "optimum"
ENDLESS: Final = "endless"
STEP: Final = 256

Tick = Callable[[int], None]
"""Progress callback that receives the number of requests simulated so far."""


class CacheRow(Row, frozen=True, kw_only=True):
    """Result row for the hit rates at one cache size. ``share_percent`` is the cache size as a percentage of the number
    of distinct blocks in the trace.
    """

    blocks: int
    share_percent: float | None
    hit_percent: dict[str, float | None]


def run(
    trace: Sequence[Request],
    policies: Mapping[str, type[Policy]],
    sizes: Sequence[int],
    progress: Progress,
    *,
    in_store: bool = False,
) -> Report:
    """Simulate every eviction policy at every cache size (in blocks), along with the optimal policy and an unbounded
    cache.

    With ``in_store``, each policy selects eviction candidates for the agent's real block store instead of managing a
    simulated cache.
    """
    first = len(trace) // 2
    requested = sum(len(request.chain) for request in trace[first:])
    different = distinct_blocks(trace)
    upcoming = next_uses(trace)

    def tick(name: str, size: int) -> Tick:
        return lambda done: progress.step(f"{name}, {size} blocks", done, len(trace))

    endless = best_hits(trace, upcoming, different, first, tick(ENDLESS, different))
    rows = []
    for size in sizes:
        counts = {
            name: store_replay.hits(trace, None if name == LRU else kind, size, first, tick(name, size))
            if in_store
            else hits(trace, kind(size), size, first, tick(name, size))
            for name, kind in policies.items()
        }
        counts[OPTIMUM] = best_hits(trace, upcoming, size, first, tick(OPTIMUM, size))
        counts[ENDLESS] = endless
        percent = {name: rounded(100 * count / requested) for name, count in counts.items()}
        rows.append(CacheRow(blocks=size, share_percent=rounded(100 * size / different), hit_percent=percent))
    progress.step("all", 1, 1)
    return make_report("sim-cache", rows, [])


def distinct_blocks(trace: Sequence[Request]) -> int:
    """Return the number of distinct blocks in a trace."""
    return len({key for request in trace for key in request.chain})


def hits(trace: Sequence[Request], policy: Policy, size: int, first: int, tick: Tick) -> int:
    """Count the block hits in a cache of ``size`` blocks, from request number ``first`` onwards.

    Raises:
        InvalidArgument: the policy evicted the wrong number of blocks, or blocks that are not cached.
    """
    cached: set[Key] = set()
    found = 0
    for number, (now, chain, *_) in enumerate(trace):
        if number >= first:
            found += prefix(chain, cached)
        cached.update(chain)
        policy.use(chain, now)
        too_many = len(cached) - size
        if too_many > 0:
            cached.difference_update(policy.evict(too_many, now))
            if len(cached) != size:
                hint = "evict(count, now) must return exactly count distinct keys, all of them cached."
                name = type(policy).__name__
                raise InvalidArgument(
                    "the eviction policy returned invalid keys to evict", policy=name, request=number, hint=hint
                )
        if not number % STEP:
            tick(number)
    return found


def prefix(chain: Sequence[Key], cached: Container[Key]) -> int:
    """Return the number of leading blocks of ``chain`` that are cached."""
    return next((place for place, key in enumerate(chain) if key not in cached), len(chain))


def next_uses(trace: Sequence[Request]) -> list[list[int]]:
    """Return, for each block of each request, the index of the next request that uses it (``len(trace)`` if none)."""
    later: dict[Key, int] = {}
    found: list[list[int]] = []
    for number in range(len(trace) - 1, -1, -1):
        chain = trace[number].chain
        found.append([later.get(key, len(trace)) for key in chain])
        for key in chain:
            later[key] = number
    return found[::-1]


def best_hits(trace: Sequence[Request], upcoming: list[list[int]], size: int, first: int, tick: Tick) -> int:
    """Count the cache hits of the optimal eviction policy (Belady, 1966), which evicts the block whose next use is
    farthest away.

    Hits in the warm-up part of the trace are not counted. A block is therefore not cached if its next use is in the
    warm-up part, or if it is never used again. On a tie, the block that comes later in the prompt is evicted first, so
    that the remaining blocks still form a usable prefix.
    """
    cached: dict[Key, int] = {}
    farthest: list[tuple[int, int, Key]] = []
    found = 0
    for number, (request, following) in enumerate(zip(trace, upcoming, strict=True)):
        if number >= first:
            found += prefix(request.chain, cached)
        for place, (key, use) in enumerate(zip(request.chain, following, strict=True)):
            if first <= use < len(trace):
                cached[key] = use
                heapq.heappush(farthest, (-use, -place, key))
            else:
                cached.pop(key, None)
        while len(cached) > size:
            use, _, last = heapq.heappop(farthest)
            if cached.get(last) == -use:
                del cached[last]
        if not number % STEP:
            tick(number)
    return found
