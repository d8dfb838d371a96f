"""Caches the agent's KV block lookup results for each waiting request. This module performs no I/O and does not depend
on vLLM.

vLLM looks up every block key of a waiting request in every scheduler step. The p2pkv offloading tier queries the agent
once per request and range of keys, and serves repeated lookups from this cache. The rules are:

1. A hit is valid until the request is scheduled, preempted or finished. After that, a new query is sent.

2. A query's timeout is ``min(estimated prefill time of its blocks, lookup deadline)``. After the timeout, its keys are
   misses for the request, even if the response arrives later.

3. A key that failed to load stays a miss until the request finishes. Otherwise vLLM would retry the load forever.

4. If vLLM looks up a loaded block again, its CPU tier has evicted the block. The block is counted as lost, and is
   loaded again up to ``LOADS_MAX`` times in total.

5. Another replica may compute a prompt while its request waits. The misses that end a request's hit are therefore
   *rechecked* at intervals. If one of them has become a hit, all of the request's misses are queried again.

6. The number of tracked requests and the number of in-flight queries are bounded. On overflow, the oldest query is
   dropped and its keys time out.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

LOADS_MAX: Final = 8
"""Maximum number of times that one block is loaded for one request."""

RECHECK_S: Final = 0.1
"""Minimum interval in seconds between rechecks of a waiting request's misses."""
STALE_S: Final = 0.5
"""Age in seconds from which a request's misses are not used until the response to their recheck has arrived."""
DEFERRALS_MAX: Final = 2
"""Maximum number of rechecks that one request waits for. Each time, the requests behind it may overtake it."""


class LookupState(enum.Enum):
    """The state of one request's lookup of one KV block."""

    UNKNOWN = "unknown"  # not queried yet
    PENDING = "pending"
    LOCAL = "local"  # the node's own agent has it
    PEER = "peer"  # a live peer has it
    RECOMPUTE = "recompute"  # a peer has it, but recomputing it is faster
    MISS = "miss"

    def __init__(self, label: str) -> None:
        # Plain attributes are several times faster than properties, and these are read for every block.
        self.label = label
        self.is_hit = label in ("local", "peer")


_BY_SOURCE: Final = {None: LookupState.MISS} | {state.label: state for state in LookupState}


class _Query(NamedTuple):
    request_id: str
    keys: tuple[bytes, ...]
    sent_at: float
    is_recheck: bool = False


class _Request:
    __slots__ = (
        "answered_at", "answers", "deadlines", "deferrals", "deferred_until", "evictions", "failed", "first_queried",
        "hits", "loaded", "outdated", "promised", "rechecks", "repeats", "timeout_s",
    )  # fmt: skip

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s  # of the last query
        self.answers: dict[bytes, LookupState] = {}
        self.deadlines: dict[bytes, float] = {}  # of the keys with a query in flight
        self.failed: set[bytes] = set()
        self.promised: set[bytes] = set()
        self.loaded: set[bytes] = set()
        self.first_queried: dict[int, int] = {}  # by group: the position of the first query
        self.hits = 0
        self.evictions: Counter[bytes] = Counter()
        self.answered_at = -math.inf
        self.rechecks: set[int] = set()  # the queries in flight
        self.deferrals, self.deferred_until = 0, 0.0
        self.outdated = False  # whether a recheck has found a block
        self.repeats = False  # whether further queries repeat earlier ones


class LookupTable:
    """Caches the KV block lookup results of waiting requests, keyed by request ID and block key. Must be used only on
    vLLM's scheduler thread.

    Args:
        deadline_s: the maximum timeout of a query, in seconds.
        requests_max: maximum number of tracked requests. On overflow, the oldest request's results are dropped.
        queries_max: maximum number of in-flight queries to the agent.
    """

    def __init__(self, *, deadline_s: float, requests_max: int = 8192, queries_max: int = 4096) -> None:
        self._deadline_s = deadline_s
        self._requests_max = requests_max
        self._queries_max = queries_max
        self._requests: OrderedDict[str, _Request] = OrderedDict()
        self._queries: OrderedDict[int, _Query] = OrderedDict()
        self.evicted = 0  # blocks that were lost by rule 4; the caller reads and resets it
        self.timeouts = 0  # keys that became misses by rule 2; the caller reads and resets it
        self.found: Counter[str] = Counter()
        """The blocks that the agent answered for, by outcome: ``miss``, ``recompute``, ``local`` or ``peer`` once
        reported to vLLM as a hit, and ``unused`` if the request went on without a hit. The caller reads and clears it.
        """

    def check(self, request_id: str, key: bytes, now: float) -> LookupState:
        """Return the lookup state of a request's key. Keys whose query has timed out become misses."""
        request = self._requests.get(request_id)
        if request is None:
            return LookupState.UNKNOWN
        if key in request.failed:
            return LookupState.MISS
        answer = request.answers.get(key)
        if answer is not None:
            return answer
        deadline = request.deadlines.get(key)
        if deadline is None:
            return LookupState.UNKNOWN
        if now < deadline:
            return LookupState.PENDING
        late = [other for other, until in request.deadlines.items() if until <= now]
        self.timeouts += self._resolve(request, late, LookupState.MISS)
        return LookupState.MISS

    def keys_to_query(
        self, request_id: str, key: bytes, positions: Mapping[bytes, int], group: int, *, windowed: bool = False
    ) -> list[bytes]:
        """Return the block keys to send to the agent in one lookup query. These are ``key`` and the keys that vLLM will
        look up next, excluding keys that were already queried. The result is in the order of ``positions``.

        Which keys come next depends on vLLM's scan direction. vLLM scans a full-attention group forward from the first
        uncached block, and scans a sliding-window group backward. A backward scan is also assumed if ``key`` comes
        before the first key that was queried in its group.

        Args:
            positions: mapping from each of the request's keys in the group to the token position at which its block
                ends. Keys with an unknown position are absent, and ``key`` may be one of them.
            group: ID of the KV cache group that ``key`` and ``positions`` belong to.
        """
        request = self._request(request_id)
        start = positions.get(key)
        if start is None:
            return [key]
        backward = windowed or start < request.first_queried.setdefault(group, start)
        return [
            k
            for k, position in positions.items()
            if (position <= start if backward else position >= start)
            and not (k in request.answers or k in request.deadlines or k in request.failed)
        ]

    def was_queried(self, request_id: str) -> bool:
        """Return whether any block of a waiting request has been looked up."""
        request = self._requests.get(request_id)
        return request is not None and bool(request.answers or request.deadlines)

    def expects_response(self) -> bool:
        """Return whether a query to the agent is in flight."""
        return bool(self._queries)

    def query_sent(
        self, request_id: str, keys: Iterable[bytes], query_id: int, now: float, wait_s: float = math.inf
    ) -> None:
        """Record that a lookup query for ``keys`` was sent to the agent. The query times out after ``wait_s`` seconds
        or at the lookup deadline, whichever comes first.
        """
        keys = tuple(keys)
        self._track(query_id, _Query(request_id, keys, now))
        request = self._request(request_id)
        request.timeout_s = min(wait_s, self._deadline_s)
        for key in keys:
            request.deadlines[key] = now + request.timeout_s

    def query_not_sent(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Record that a query could not be sent. Its keys are misses until a recheck finds them."""
        self._resolve(self._request(request_id), keys, LookupState.MISS)

    def record_response(self, query_id: int, sources: Sequence[str | None], now: float) -> float | None:
        """Record the agent's response to a block lookup query. ``sources`` has one entry per key: ``"local"``,
        ``"peer"``, ``"recompute"``, or None for a miss.

        Returns:
            The query's latency in seconds, or None if no request is still waiting for the response.
        """
        query = self._queries.pop(query_id, None)
        request = self._requests.get(query.request_id) if query is not None else None
        if query is None or request is None:
            return None
        request.answered_at = now
        if query.is_recheck:
            request.rechecks.discard(query_id)
            request.outdated |= any(sources)
            return None
        awaited = False
        for key, source in zip(query.keys, sources, strict=True):
            # A key without a deadline has already timed out (rule 2).
            if request.deadlines.pop(key, None) is not None:
                request.answers[key] = _BY_SOURCE[source]
                request.hits += source in ("local", "peer")
                if source in (None, "recompute") and not request.repeats:
                    self.found[source or "miss"] += 1
                awaited = True
        return now - query.sent_at if awaited else None

    def lost(self, query_id: int) -> int:
        """Mark the keys of a query as misses because the agent disconnected. Return the number of those keys."""
        query = self._queries.pop(query_id, None)
        request = self._requests.get(query.request_id) if query is not None else None
        if query is None or request is None:
            return 0
        request.rechecks.discard(query_id)
        return self._resolve(request, [key for key in query.keys if key in request.deadlines], LookupState.MISS)

    def recheck_is_due(self, request_id: str, now: float) -> bool:
        """Return whether a request's misses should be queried again (rule 5)."""
        request = self._requests.get(request_id)
        if request is None or request.rechecks or request.outdated:
            return False
        return now - request.answered_at > RECHECK_S

    def misses(self, request_id: str, keys: Iterable[bytes]) -> list[bytes]:
        """Return those ``keys`` that the agent did not find for a request, or did not answer for."""
        answers = self._request(request_id).answers
        return [key for key in keys if answers.get(key) is LookupState.MISS]

    def recheck_sent(self, request_id: str, query_id: int, now: float) -> None:
        """Record a recheck. If the request's misses are stale, it waits for the response as for a query."""
        self._track(query_id, _Query(request_id, (), now, is_recheck=True))
        request = self._request(request_id)
        if not request.rechecks:
            defers = now - request.answered_at > STALE_S and request.deferrals < DEFERRALS_MAX
            request.deferrals += defers
            request.deferred_until = now + defers * request.timeout_s
        request.rechecks.add(query_id)

    def is_rechecking(self, request_id: str) -> bool:
        """Return whether a request has a recheck in flight."""
        return bool(self._request(request_id).rechecks)

    def confirm_misses(self, request_id: str, now: float) -> bool:
        """Return whether a request may go on with its misses. If a recheck has found a block, drop them all."""
        request = self._request(request_id)
        if not request.outdated:
            return not request.rechecks or now >= request.deferred_until
        request.answers = {key: answer for key, answer in request.answers.items() if answer is not LookupState.MISS}
        request.outdated, request.repeats = False, True
        return False

    def repeats(self, request_id: str) -> bool:
        """Return whether a request's queries repeat earlier ones, which the agent's hit rate has counted."""
        return self._request(request_id).repeats

    def may_load(self, request_id: str, key: bytes) -> bool:
        """Return whether a block that vLLM's CPU tier lacks may be loaded for a request (rule 4)."""
        request = self._request(request_id)
        if key in request.loaded:
            request.loaded.remove(key)
            request.evictions[key] += 1
            self.evicted += 1
        return request.evictions.get(key, 0) < LOADS_MAX

    def loaded_keys(self, request_id: str) -> set[bytes]:
        """Return the blocks that have been loaded for a request. The caller must not change the set."""
        request = self._requests.get(request_id)
        return set() if request is None else request.loaded

    def promise(self, request_id: str, key: bytes) -> None:
        """Count a hit that is reported to vLLM, once per request."""
        request = self._request(request_id)
        if key not in request.promised and (answer := request.answers.get(key)) is not None:
            request.promised.add(key)
            self.found[answer.label] += 1

    def loaded(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Record that a request's KV blocks have been loaded into vLLM's primary (CPU) offloading tier."""
        request = self._requests.get(request_id)
        if request is not None:
            request.loaded.update(keys)

    def load_failed(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Record that KV blocks failed to load. The blocks count as misses until the request finishes, so that vLLM
        does not retry them forever.
        """
        request = self._requests.get(request_id)
        if request is not None:
            request.failed.update(keys)

    def loading(self, request_id: str) -> None:
        """Start tracking a request when its KV load begins, so that a failure of the load can be recorded later."""
        self._request(request_id)

    def scheduled(self, request_id: str) -> None:
        """Drop the cached lookup results of a request that was scheduled or preempted. Blocks that failed to load
        remain misses.
        """
        request = self._requests.get(request_id)
        self.finished(request_id)
        if request is not None and request.failed:
            self._request(request_id).failed = request.failed

    def finished(self, request_id: str) -> None:
        """Drop the lookup state of a finished request. Lookup responses that arrive later for the request are
        ignored."""
        request = self._requests.pop(request_id, None)
        if request is not None:
            self.found["unused"] += request.hits - len(request.promised)

    def _track(self, query_id: int, query: _Query) -> None:
        self._queries[query_id] = query
        if len(self._queries) > self._queries_max:
            self._queries.popitem(last=False)

    def __len__(self) -> int:
        return len(self._requests)

    def _request(self, request_id: str) -> _Request:
        request = self._requests.get(request_id)
        if request is None:
            request = self._requests[request_id] = _Request(self._deadline_s)
            if len(self._requests) > self._requests_max:
                self.finished(next(iter(self._requests)))
        return request

    @staticmethod
    def _resolve(request: _Request, keys: Iterable[bytes], answer: LookupState) -> int:
        keys = tuple(keys)
        for key in keys:
            request.deadlines.pop(key, None)
            request.answers[key] = answer
        return len(keys)
