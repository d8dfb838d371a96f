"""Decides, on SGLang's scheduler thread, when a waiting request's pages are fetched, and when it may be admitted.

SGLang aborts a request whose load fails, so a hit is reported only for blocks that all ranks have pinned. A request's
lookup starts when it is queued, and the scheduler skips the request until the lookup has ended.

Every rank calls these methods in the same order. Each branch depends only on that order and on values that the ranks
have agreed on, never on one rank's threads or clock. Otherwise, the ranks would wait for different collectives.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, Final

import numpy as np

from p2pkv.connectors.sglang.fetches import Fetch, FetchThreads, Found, Lengths, Query, longest
from p2pkv.connectors.sglang.pin_budget import PinBudget
from p2pkv.connectors.sglang.pinned_blocks import PinnedBlocks
from p2pkv.connectors.sglang.pools import RankPools
from p2pkv.connectors.sglang.ranks import AttentionGroup

RUNNING_MAX: Final = 256
"""Maximum number of lookups in flight. Further requests wait for their turn."""
FETCH_ATTEMPTS: Final = 2
"""If a block of the longest prefix cannot be fetched, the second attempt uses an earlier checkpoint or window."""
RESTARTS_MAX: Final = 4
"""Maximum number of times that a lookup is repeated because the GPU has evicted the start of the prompt."""
SHORT_TOKENS: Final = 4_096
SHORT_WAIT_S: Final = 0.002
"""A step waits this long for new lookups of up to ``SHORT_TOKENS``. A miss or a local hit then loses no step."""
STALE_S: Final = 1.0
STALE_TOKENS_MIN: Final = 1_024
"""A miss of so many tokens is looked up again after ``STALE_S`` in the queue: a peer may have computed them since."""
LOOKAHEAD_TOKENS: Final = 32_768
"""While a request keeps its place, the lookups of so many tokens behind it are brought up to date too."""
KEEP_PLACE_S: Final = 0.5
"""The longest time for which a repeated lookup delays the requests behind it."""
SKIPPED_MAX: Final = 512
"""The scheduler stops walking its queue after so many requests that are not ready."""
TIMEOUT_ROUNDS_MAX: Final = 2
"""A request that waits for the budget is recomputed once so many fetches have timed out, one after another."""
PIN_TTL_S: Final = 30.0
"""Blocks are unpinned if the scheduler has not asked for their request for this long."""


class Lookup:
    """The state of one request's lookup."""

    def __init__(self, rid: str, timeout_round: int) -> None:
        self.rid = rid
        self.timeout_round = timeout_round
        """The round of timeouts in which it was last started or deferred."""
        self.keys: list[str] = []
        self.lengths: Lengths = np.zeros(1, np.bool_)
        """The prefixes of ``keys`` that all ranks have pinned."""
        self.fetch: Fetch | None = None
        self.running: Future[Found] | None = None
        self.attempts = 0
        self.restarts = 0
        self.cost = 0
        self.starts_prompt = False
        self.keeps_place = False
        """Whether later requests must wait. Without this, new requests could overtake a repeated lookup forever."""
        self.is_repeated = False
        self.is_slow = False
        """Whether it has exceeded ``KEEP_PLACE_S``. It then gives up its place, and is not repeated for a miss."""
        self.started_at = 0.0
        self.ended_step = 0
        self.ended_at = 0.0
        self.asked_at = 0.0

    def hit(self, keys: list[str]) -> int:
        """Return how many of ``keys`` can be loaded. They may start later than the keys that were looked up."""
        if self.running is not None or keys[0] not in self.keys:
            return 0
        first = self.keys.index(keys[0])
        pages = longest(self.lengths[first : first + len(keys) + 1])
        return pages if keys[:pages] == self.keys[first : first + pages] else 0


class Lookups:
    """The lookups of all waiting requests.

    Args:
        query_of: matches a request with SGLang's radix tree, and returns the pages that it lacks, if any.
    """

    def __init__(
        self,
        cell: RankPools,
        ranks: AttentionGroup,
        query_of: Callable[[Any], Query | None],
        *,
        page_tokens: int,
        deadline_s: float,
    ) -> None:
        self._cell = cell
        self._ranks = ranks
        self._query_of = query_of
        self._page_tokens = page_tokens
        self._threads = FetchThreads(deadline_s)
        self._budget = PinBudget(cell, ranks)
        # SGLang reports no end of a request that it admits with a miss.
        self._requests: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._lookups: weakref.WeakKeyDictionary[Any, Lookup] = weakref.WeakKeyDictionary()
        self._running: dict[str, Any] = {}
        self._pinning: dict[str, Any] = {}
        """The requests that have a part of the budget."""
        self._deferred: dict[str, Any] = {}
        """The requests that wait for the budget or for ``RUNNING_MAX``, in order of arrival."""
        self._short: list[Future[Found]] = []
        self._step = 0
        self._timeout_round = 0
        self._begin_step()

    # --- SGLang's events

    def enqueue(self, request: Any) -> None:
        """Start the lookup of a request that SGLang has queued, for the first time or after a retraction."""
        self.forget(request.rid)
        self._requests[request.rid] = request
        self._lookups[request] = Lookup(request.rid, self._timeout_round)
        if len(self._running) >= RUNNING_MAX:
            self._deferred[request.rid] = request
        else:
            self._start(request, self._query_of(request), may_pin=not self._deferred)

    def poll(self) -> None:
        """Collect the lookups that have ended on all ranks, and start deferred ones. Call this once per step."""
        for request in self._passed:
            rid = request.rid
            if _was_admitted(request) and self._requests.get(rid) is request:
                self.forget(rid)
        self._step += 1
        self._begin_step()
        if self._running or self._pinning:
            self._agree()
        while self._deferred and len(self._running) < RUNNING_MAX:
            request = next(iter(self._deferred.values()))
            if _was_admitted(request):  # matching it again would overwrite its prefix
                self.forget(request.rid)
            elif self._budget.fits(self._lookups[request].cost):
                self._start(request, self._query_of(request), may_pin=True)
            else:
                break

    def is_ready(self, rid: str) -> bool:
        """Return whether the scheduler may admit a request. In each step, it asks in the order of its queue."""
        request = self._requests.get(rid)
        if request is None:
            return not self._is_blocked
        lookup = self._lookups[request]
        lookup.asked_at = time.monotonic()
        self._asked.add(rid)
        if self._is_blocked:
            self._lookahead_tokens += max(len(lookup.keys) * self._page_tokens, STALE_TOKENS_MIN)
            if self._lookahead_tokens > LOOKAHEAD_TOKENS:
                return False
        if rid in self._deferred:
            self._start_out_of_turn(request)
        elif rid not in self._running:
            self._repeat_if_outdated(request)
        is_running = rid in self._running
        self._is_blocked |= is_running and lookup.keeps_place and not lookup.is_slow
        if is_running or rid in self._deferred or self._is_blocked:
            self._skipped += 1
            return False
        self._passed.append(request)
        return True

    @property
    def ends_walk(self) -> bool:
        """Whether the scheduler should ask for no further request in this step."""
        return self._lookahead_tokens > LOOKAHEAD_TOKENS or self._skipped >= SKIPPED_MAX

    def hit(self, rid: str, keys: list[str]) -> int:
        """Return how many of a request's pages all ranks have pinned."""
        request = self._requests.get(rid)
        return 0 if request is None else self._lookups[request].hit(keys)

    def take(self, rid: str) -> PinnedBlocks:
        """End a request's lookup, and hand its blocks to the caller, who must release them."""
        request = self._pinning.get(rid)
        lookup = None if request is None else self._lookups[request]
        pinned = PinnedBlocks(self._cell)
        if lookup is not None and lookup.fetch is not None and lookup.running is None:
            pinned = lookup.fetch.pinned
            lookup.fetch = None
        self.forget(rid)
        return pinned

    def forget(self, rid: str) -> None:
        """End a request's lookup, and release its blocks."""
        request = self._requests.pop(rid, None)
        if request is not None:
            self._stop(self._lookups.pop(request))

    def wait_for(self, request: Any, query: Query) -> None:
        """Run a whole lookup on the calling thread, for a caller that does not announce its requests."""
        repeated = request.rid in self._requests
        for rid in list(self._requests):
            self.forget(rid)
        self._requests[request.rid] = request
        self._lookups[request] = lookup = Lookup(request.rid, self._timeout_round)
        lookup.is_repeated = repeated
        self._start(request, query, may_pin=True)
        while lookup.running is not None:
            wait([lookup.running])
            self._agree()

    def reset(self) -> None:
        """Release all blocks. The requests that are still waiting will be looked up again."""
        for request in [*self._running.values(), *self._pinning.values()]:
            self._defer(request)

    def close(self) -> None:
        """Release all blocks, and stop the threads."""
        for rid in list(self._requests):
            self.forget(rid)
        self._threads.close()

    # --- starting

    def _begin_step(self) -> None:
        self._asked: set[str] = set()
        self._passed: list[Any] = []
        self._is_blocked = False
        self._is_budget_spent = False
        self._lookahead_tokens = 0
        self._skipped = 0

    def _start(self, request: Any, query: Query | None, *, may_pin: bool) -> None:
        """Ask the index for a query, and pin its hit if the budget allows. Blocks that are pinned already stay so."""
        lookup = self._lookups[request]
        rid = lookup.rid
        if query is None:
            self._stop(lookup)
            lookup.keys = []
            lookup.starts_prompt = False
            self._end(request)
            return
        self._deferred.pop(rid, None)
        lookup.keys = query.keys
        lookup.starts_prompt = not query.prefix
        lookup.cost = self._budget.cost_of(query)
        pins = rid in self._pinning or (may_pin and self._budget.fits(lookup.cost))
        if pins:
            self._pinning[rid] = request
            self._budget.spend(rid, lookup.cost)
        pinned = PinnedBlocks(self._cell) if lookup.fetch is None else lookup.fetch.pinned
        pinned.has_timed_out = False
        lookup.fetch = Fetch(self._cell, query, pinned)
        lookup.attempts = 1
        lookup.started_at = time.monotonic()
        lookup.timeout_round = self._timeout_round
        lookup.running = self._threads.look_up(lookup.fetch, pins=pins, repeated=lookup.is_repeated)
        lookup.is_repeated = True
        self._running[rid] = request
        if len(query.keys) * self._page_tokens <= SHORT_TOKENS:
            self._short.append(lookup.running)

    def _start_out_of_turn(self, request: Any) -> None:
        """Start a deferred lookup with the budget of requests that the scheduler puts later, or cannot admit yet."""
        if len(self._running) >= RUNNING_MAX:
            return
        lookup = self._lookups[request]
        if not self._is_budget_spent:
            later = [rid for rid in self._pinning if self._may_take_budget_of(rid)]
            # Once one request lacks the budget, smaller ones behind it must not take it.
            self._is_budget_spent = not self._budget.fits(lookup.cost, without=later)
            while not self._is_budget_spent and not self._budget.fits(lookup.cost):
                self._defer(self._pinning[later.pop()])
        may_be_miss = not lookup.is_repeated
        if may_be_miss or not self._is_budget_spent:
            self._start(request, self._query_of(request), may_pin=not self._is_budget_spent)

    def _may_take_budget_of(self, rid: str) -> bool:
        """Every fetch gets one chance of admission, or two requests could cancel each other's forever."""
        had_chance = rid not in self._running and self._lookups[self._pinning[rid]].ended_step < self._step
        return had_chance and rid not in self._asked

    def _repeat_if_outdated(self, request: Any) -> None:
        lookup = self._lookups[request]
        missed_tokens = (len(lookup.keys) - longest(lookup.lengths)) * self._page_tokens
        may_be_stale = lookup.ended_step < self._step and missed_tokens >= STALE_TOKENS_MIN and not lookup.is_slow
        is_stale = may_be_stale and not self._ranks.all(time.monotonic() - lookup.ended_at < STALE_S)
        if lookup.starts_prompt and not is_stale:
            return
        query = self._query_of(request)
        if query is None:
            return
        was_evicted = query.keys[0] not in lookup.keys and lookup.restarts < RESTARTS_MAX
        if is_stale or was_evicted:
            lookup.restarts += not is_stale
            lookup.keeps_place = True
            self._start(request, query, may_pin=True)

    # --- ending

    def _agree(self) -> None:
        """Let the ranks vote on which lookups have ended, and which pinned blocks have expired."""
        if self._short:
            wait(self._short, SHORT_WAIT_S)
            self._short.clear()
        if self._running:
            time.sleep(0)  # an idle scheduler spins, and would keep the GIL from the threads
        running = list(self._running.values())
        idle = [request for rid, request in self._pinning.items() if rid not in self._running]
        results = [_result_of(self._lookups[request].running) for request in running]
        has_ended: list[int] = [result is not None for result in results]
        may_hit: list[int] = [result is None or bool(result.available.any()) for result in results]
        now = time.monotonic()
        is_wanted: list[int] = [now - self._lookups[request].asked_at < PIN_TTL_S for request in idle]
        is_quick: list[int] = [
            ended or now - self._lookups[request].started_at < KEEP_PLACE_S
            for request, ended in zip(running, has_ended, strict=True)
        ]
        is_timely = not any(self._ends_timeout_round(self._lookups[request]) for request in running)
        (arena_mib, are_all_timely), has_ended, may_hit, is_wanted, is_quick = self._ranks.minimum(
            [self._budget.arena_mib(), is_timely], has_ended, may_hit, is_wanted, is_quick
        )
        self._budget.set_arena(arena_mib)
        if not are_all_timely:
            self._begin_timeout_round()
        for request, quick in zip(running, is_quick, strict=True):
            self._lookups[request].is_slow |= not quick
        for request, wanted in zip(idle, is_wanted, strict=True):
            if not wanted:
                self._expire(self._lookups[request])
        for request, result, ended, possible in zip(running, results, has_ended, may_hit, strict=True):
            if not possible:  # there is no need to wait for the other ranks
                self._stop(self._lookups[request])
                self._end(request)
            elif ended and result is not None:
                self._use(request, Found(*self._ranks.intersect(np.stack(result))))

    def _ends_timeout_round(self, lookup: Lookup) -> bool:
        """Concurrent fetches time out together, so only one that has started in this round counts."""
        has_timed_out = lookup.fetch is not None and lookup.fetch.pinned.has_timed_out
        return has_timed_out and lookup.timeout_round == self._timeout_round

    def _begin_timeout_round(self) -> None:
        self._timeout_round += 1
        for request in list(self._deferred.values()):
            lookup = self._lookups[request]
            if self._timeout_round - lookup.timeout_round >= TIMEOUT_ROUNDS_MAX:
                self._stop(lookup)
                self._end(request)
                lookup.is_slow = True

    def _use(self, request: Any, agreed: Found) -> None:
        lookup = self._lookups[request]
        pinned_pages = longest(agreed.pinned)
        available_pages = longest(agreed.available)
        if available_pages > pinned_pages and lookup.rid not in self._pinning:
            self._end(request)
            self._defer(request)
        elif available_pages > pinned_pages and lookup.attempts < FETCH_ATTEMPTS and lookup.fetch is not None:
            lookup.attempts += 1
            lookup.running = self._threads.pin(lookup.fetch, available_pages)
        else:
            self._end(request)
            lookup.lengths = agreed.pinned
            if not pinned_pages:
                self._stop(lookup)

    def _end(self, request: Any) -> None:
        lookup = self._lookups[request]
        self._running.pop(lookup.rid, None)
        lookup.running = None
        lookup.ended_step = self._step
        lookup.ended_at = lookup.asked_at = time.monotonic()
        if hasattr(request, "external_hit_end"):
            request.external_hit_end = None  # SGLang's cache-aware policies then rank the request by its new hit

    def _expire(self, lookup: Lookup) -> None:
        """Release a lookup's blocks. It is repeated if the scheduler still asks for the request."""
        self._stop(lookup)
        lookup.keys = []
        lookup.starts_prompt = False
        lookup.restarts = 0

    def _defer(self, request: Any) -> None:
        lookup = self._lookups[request]
        self._stop(lookup)
        lookup.timeout_round = self._timeout_round
        self._deferred[request.rid] = request

    def _stop(self, lookup: Lookup) -> None:
        """Cancel a lookup's work, and return its blocks and its budget."""
        if lookup.fetch is not None:
            lookup.fetch.is_cancelled = True
            self._threads.release(lookup.fetch.pinned, lookup.running)
        lookup.fetch = None
        lookup.running = None
        lookup.lengths = np.zeros(1, np.bool_)
        self._budget.refund(lookup.rid)
        for requests in (self._running, self._pinning, self._deferred):
            requests.pop(lookup.rid, None)


def _was_admitted(request: Any) -> bool:
    return bool(request.kv.holds_kv or request.finished())


def _result_of(running: Future[Found] | None) -> Found | None:
    return running.result() if running is not None and running.done() else None
