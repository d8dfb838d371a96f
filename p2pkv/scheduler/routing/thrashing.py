"""Detects that a model's open sessions exceed the caches. This module performs no I/O.

Only then does a wait cost a cached request its prefix, so only then may the queue depart from the order of arrival. The
evidence is the router's own: prefixes that the index listed at one lookup, and has lost by a later one. The agents'
counts would mix all models of a node.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from p2pkv.scheduler.plugins import Request
from p2pkv.scheduler.routing.in_flight import sampled_lengths
from p2pkv.scheduler.routing.predict import PrefixMatch, uncached_tokens

EVICTED_SHARE_OF_UNCACHED: Final = 0.25
"""Below this share, a backlog consists of new prompts, which no order of requests can avoid."""
EVICTED_SHARE_OF_PROMPTS: Final = 0.05
"""Below this share, recomputing takes little of the engines' time. Every full cache evicts a few idle sessions."""
HALF_LIFE_S: Final = 60.0
"""The age at which a request has half the weight of a new one."""
GENERATION_S: Final = 600.0
"""A prefix is remembered for one to two such periods. A later return says nothing about the sessions open now."""
GENERATION_KEYS_MAX: Final = 100_000
POOLS_MAX: Final = 1_024


class _Listing(NamedTuple):
    """A prefix that the index has listed, and a node that held it."""

    blocks: int
    last_key: int
    holder: int
    holder_epoch: int | None


@dataclass(slots=True)
class _Arrivals:
    """Sums over a pool's requests, each weighted by its age at ``updated_at``."""

    updated_at: float
    requests: float = 0.0
    cached_requests: float = 0.0
    prompt_tokens: float = 0.0
    uncached_tokens: float = 0.0
    evicted_tokens: float = 0.0

    def advance(self, now: float) -> None:
        """Reduce the weights of all requests to those of ``now``."""
        weight = 0.5 ** ((now - self.updated_at) / HALF_LIFE_S)
        self.updated_at = now
        self.requests *= weight
        self.cached_requests *= weight
        self.prompt_tokens *= weight
        self.uncached_tokens *= weight
        self.evicted_tokens *= weight


class ThrashingDetector:
    """Measures, for each pool of engines, how much of the arriving prompts has been evicted. Not thread-safe.

    Args:
        epoch_of: returns a number that changes when a node restarts, or None if the node is not alive.
    """

    def __init__(self, epoch_of: Callable[[int], int | None] = lambda node: None) -> None:
        self._epoch_of = epoch_of
        self._pools: dict[str, _Arrivals] = {}  # least recently used first
        # Each is stored under its last key at a sampled length, so that a lookup need not try all keys of a prompt.
        self._listings: dict[int, _Listing] = {}
        self._older_listings: dict[int, _Listing] = {}
        self._rotated_at = 0.0

    def on_arrival(self, pool: str, request: Request, match: PrefixMatch) -> int:
        """Record a request with the result of its first lookup, and return the number of its evicted tokens."""
        uncached = uncached_tokens(request, match)
        evicted = self._evicted_tokens(request, match)
        arrivals = self._arrivals(pool, request.now)
        arrivals.requests += 1
        arrivals.cached_requests += 2 * uncached < request.tokens
        arrivals.prompt_tokens += request.tokens
        arrivals.uncached_tokens += uncached
        arrivals.evicted_tokens += evicted
        return evicted

    def on_wait(self, pool: str, request: Request, match: PrefixMatch, evicted_before: int) -> int:
        """Record a later lookup of a held request. ``evicted_before`` is the result of the previous call for it."""
        newly_evicted = max(0, self._evicted_tokens(request, match) - evicted_before)
        arrivals = self._arrivals(pool, request.now)
        arrivals.uncached_tokens += newly_evicted
        arrivals.evicted_tokens += newly_evicted
        return evicted_before + newly_evicted

    def is_thrashing(self, pool: str) -> bool:
        """Return whether a pool's engines spend much of their time on prefixes that were evicted."""
        arrivals = self._pools.get(pool)
        if arrivals is None:
            return False
        causes_backlog = arrivals.evicted_tokens > EVICTED_SHARE_OF_UNCACHED * arrivals.uncached_tokens
        is_frequent = arrivals.evicted_tokens > EVICTED_SHARE_OF_PROMPTS * arrivals.prompt_tokens
        return causes_backlog and is_frequent

    def cached_share(self, pool: str) -> float:
        """Return the share of a pool's recent requests of which more than half was cached."""
        arrivals = self._pools.get(pool)
        return arrivals.cached_requests / arrivals.requests if arrivals else 0.0

    def _arrivals(self, pool: str, now: float) -> _Arrivals:
        arrivals = self._pools.pop(pool, None) or _Arrivals(now)
        self._pools[pool] = arrivals
        if len(self._pools) > POOLS_MAX:
            del self._pools[next(iter(self._pools))]
        arrivals.advance(now)
        return arrivals

    def _evicted_tokens(self, request: Request, match: PrefixMatch) -> int:
        """Return how much of a prompt the index has listed and evicted, and remember its longest listed prefix."""
        self._rotate(request.now)
        listed_blocks = min(match.reach, len(match.keys))
        for blocks in reversed(sampled_lengths(listed_blocks, len(match.keys))):
            key = match.keys[blocks - 1]
            if blocks <= listed_blocks:
                last_key = match.keys[listed_blocks - 1]
                self._listings[key] = _Listing(listed_blocks, last_key, match.holder, self._epoch_of(match.holder))
                break
            listing = self._listings.get(key) or self._older_listings.get(key)
            if listing is not None and self._would_hit(listing, match):
                self._listings[key] = listing
                lost_tokens = (blocks - listed_blocks) * match.block_tokens
                return min(lost_tokens, uncached_tokens(request, match))  # an engine may be computing them again
        return 0

    def _would_hit(self, listing: _Listing, match: PrefixMatch) -> bool:
        """Return whether only an eviction can explain that a prompt misses a prefix that was listed."""
        if self._epoch_of(listing.holder) != listing.holder_epoch:
            return False
        is_continued = listing.blocks <= len(match.keys) and match.keys[listing.blocks - 1] == listing.last_key
        return is_continued or not match.windows  # there may be no window or state where two prompts diverge

    def _rotate(self, now: float) -> None:
        age_s = now - self._rotated_at
        if age_s < GENERATION_S and len(self._listings) < GENERATION_KEYS_MAX:
            return
        self._older_listings = self._listings if age_s < 2 * GENERATION_S else {}
        self._listings = {}
        self._rotated_at = now
