"""Caches the agent's KV block lookup results for each waiting request. This module performs no I/O and does not depend
on vLLM.

vLLM looks up every block key of a waiting request in every scheduler step. The p2pkv offloading tier queries the agent
once per request and range of keys, and serves repeated lookups from this cache. The rules are:

1. A result is valid until the request is scheduled, preempted or finished. After that, a new query is sent.

2. A query's timeout is ``min(estimated prefill time of its blocks, lookup deadline)``. After the timeout, its keys are
   misses for the request, even if the response arrives later. While any query is unanswered past the lookup deadline,
   the agent is considered hung and no new queries are sent (:meth:`LookupTable.agent_hangs`).

3. A key that failed to load stays a miss until the request finishes. Otherwise vLLM would retry the load forever.

4. Each loaded block occupies one slot in vLLM's primary (CPU) tier, so a request's hits are capped at the number of
   slots. Each block is loaded only once. If vLLM looks up a loaded block again, the block must have been evicted from
   the CPU tier. Reloading the block would only evict the request's next block.

5. The total hits of all requests are also capped at the number of slots. Otherwise one request's blocks could evict
   another request's blocks before they are used. Requests that do not fit wait in arrival order until earlier requests
   are scheduled (:meth:`LookupTable.reserve_slots`). This queue can stall, because vLLM may delay the earlier requests,
   for example at the LoRA adapter limit. If the stall lasts twice a waiting request's prefill time, that request is
   recomputed. If the prefill time is unknown, the request may start loading once the stall exceeds the load timeout.

6. The number of tracked requests and the number of in-flight queries are bounded. On overflow, the oldest query is
   dropped and its keys time out.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

STUCK_AFTER: Final = 2.0
"""Maximum time that a request waits for free space in vLLM's CPU offloading tier while the wait queue makes no
progress. The value is a multiple of the request's estimated prefill time. After this time, the request's prefix is
recomputed instead of loaded.
"""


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


class _Request:
    __slots__ = (
        "answers", "deadlines", "failed", "first_queried", "hits", "loaded", "needed", "prefill_s", "promised", "slots",
    )  # fmt: skip

    def __init__(self) -> None:
        self.answers: dict[bytes, LookupState] = {}
        self.deadlines: dict[bytes, float] = {}  # of the keys with a query in flight
        self.failed: set[bytes] = set()
        self.promised: set[bytes] = set()
        self.loaded: set[bytes] = set()
        self.first_queried: dict[int, int] = {}  # by group: the position of the first query
        self.hits = 0
        self.needed: int | None = None  # how many of the hits vLLM will load, if known
        self.slots = 0  # slots reserved in the primary tier
        self.prefill_s = 0.0  # the estimated prefill time of all queried blocks


class LookupTable:
    """Caches the KV block lookup results of waiting requests, keyed by request ID and block key. Must be used only on
    vLLM's scheduler thread.

    Args:
        deadline_s: time in seconds without a response after which the agent is considered hung.
        promised_max: maximum number of hits reported to vLLM at once. Equals the number of block slots in vLLM's
            primary (CPU) tier.
        slot_wait_s: maximum time in seconds that a request waits for free CPU tier slots. The timer restarts whenever
            any request reserves or releases slots.
        requests_max: maximum number of tracked requests. On overflow, the oldest request's results are dropped.
        queries_max: maximum number of in-flight queries to the agent.
    """

    def __init__(
        self,
        *,
        deadline_s: float,
        promised_max: int,
        slot_wait_s: float,
        requests_max: int = 8192,
        queries_max: int = 4096,
    ) -> None:
        self._deadline_s = deadline_s
        self._promised_max = promised_max
        self._slot_wait_s = slot_wait_s
        self._requests_max = requests_max
        self._queries_max = queries_max
        self._requests: OrderedDict[str, _Request] = OrderedDict()
        self._queries: OrderedDict[int, _Query] = OrderedDict()
        self._slots_reserved = 0
        self._next_in_queue: str | None = None  # the request at the head of the queue for slots
        self._stuck_since: float | None = None  # since when a request has waited with no slot reserved or released
        self.timeouts = 0  # keys that became misses by rule 2; the caller reads and resets it
        self.found: Counter[str] = Counter()
        """The blocks that the agent found, by outcome: ``local`` or ``peer`` once reported to vLLM as a hit, and
        ``unused`` if the request went on without them. The caller reads and clears it.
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

    def expects_response(self, now: float) -> bool:
        """Return whether at least one lookup query to the agent is in flight and no query has exceeded the lookup
        deadline.
        """
        return bool(self._queries) and not self.agent_hangs(now)

    def agent_hangs(self, now: float) -> bool:
        """Return whether the agent has left a query unanswered for longer than the deadline."""
        oldest = next(iter(self._queries.values()), None)
        return oldest is not None and now - oldest.sent_at > self._deadline_s

    def query_sent(
        self, request_id: str, keys: Iterable[bytes], query_id: int, now: float, wait_s: float = math.inf
    ) -> None:
        """Record that a lookup query for ``keys`` was sent to the agent. The query times out after ``wait_s`` seconds
        or at the lookup deadline, whichever comes first.
        """
        keys = tuple(keys)
        self._queries[query_id] = _Query(request_id, keys, now)
        if len(self._queries) > self._queries_max:
            self._queries.popitem(last=False)
        request = self._request(request_id)
        request.prefill_s += wait_s
        for key in keys:
            request.deadlines[key] = now + min(wait_s, self._deadline_s)

    def query_not_sent(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Record that a query could not be sent. Its keys are misses until the request is scheduled or finishes."""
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
        awaited = False
        for key, source in zip(query.keys, sources, strict=True):
            # A key without a deadline has already timed out (rule 2).
            if request.deadlines.pop(key, None) is not None:
                request.answers[key] = _BY_SOURCE[source]
                request.hits += source in ("local", "peer")
                awaited = True
        return now - query.sent_at if awaited else None

    def lost(self, query_id: int) -> int:
        """Mark the keys of a query as misses because the agent disconnected. Return the number of those keys."""
        query = self._queries.pop(query_id, None)
        request = self._requests.get(query.request_id) if query is not None else None
        if query is None or request is None:
            return 0
        return self._resolve(request, [key for key in query.keys if key in request.deadlines], LookupState.MISS)

    def expect_loads(self, request_id: str, keys: Iterable[bytes]) -> None:
        """Record which blocks vLLM will load for a request, so that no slots are reserved for its other hits."""
        request = self._requests.get(request_id)
        if request is not None:
            request.needed = sum(map(request.answers.__contains__, keys))

    def was_loaded(self, request_id: str, key: bytes) -> bool:
        """Return whether a block has been loaded for a request, and so may not be loaded again (rule 4)."""
        request = self._requests.get(request_id)
        return request is not None and key in request.loaded

    def loaded_keys(self, request_id: str) -> set[bytes]:
        """Return the blocks that have been loaded for a request. The caller must not change the set."""
        request = self._requests.get(request_id)
        return set() if request is None else request.loaded

    def reserve_slots(self, request_id: str, now: float) -> bool:
        """Reserve slots in vLLM's primary (CPU) tier for a request's cache hits, and return whether the request may
        start loading.

        The reservation always succeeds if no other request holds slots. If the request has waited too long for slots,
        its hits are turned into misses so that vLLM recomputes them.
        """
        request = self._request(request_id)
        if request.slots:
            return True
        wanted = max(1, min(request.hits, request.needed or request.hits, self._promised_max))
        fits = self._slots_reserved + wanted <= self._promised_max and self._next_in_queue in (None, request_id)
        if self._slots_reserved and not fits:
            self._next_in_queue = self._next_in_queue or request_id
            self._stuck_since = now if self._stuck_since is None else self._stuck_since
            stuck_s = now - self._stuck_since
            if stuck_s > STUCK_AFTER * request.prefill_s:
                self._resolve(
                    request, [key for key, answer in request.answers.items() if answer.is_hit], LookupState.MISS
                )
                self._leave_queue(request_id)
                return False
            if stuck_s <= self._slot_wait_s:
                return False
            self._next_in_queue = None  # the head of the queue is held back too, or it would have been admitted
        request.slots = wanted
        self._slots_reserved += wanted
        self._stuck_since = None
        self._leave_queue(request_id)
        return True

    def promise(self, request_id: str, key: bytes) -> bool:
        """Return whether a cache hit may be reported to vLLM, which then allocates a slot in its primary (CPU) tier and
        loads the block.

        Returns False if the request already has as many hits as the tier has slots, or has already loaded the block
        once.
        """
        request = self._request(request_id)
        if key in request.promised:
            return key not in request.loaded
        if len(request.promised) >= self._promised_max:
            return False
        request.promised.add(key)
        if (answer := request.answers.get(key)) is not None:
            self.found[answer.label] += 1
        return True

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
        if request is None:
            return
        self._end_lookup(request_id, request)
        if request.failed:
            request.hits, request.needed, request.prefill_s = 0, None, 0.0
            for table in (request.answers, request.deadlines, request.first_queried, request.promised, request.loaded):
                table.clear()
        else:
            del self._requests[request_id]

    def running(self, request_ids: Iterable[str]) -> None:
        """Release the CPU tier slots that are reserved for requests that are now running. This is needed because some
        vLLM versions do not report resumed requests as scheduled.
        """
        if not self._slots_reserved:
            return
        for request_id in request_ids:
            request = self._requests.get(request_id)
            if request is not None:
                self._release_slots(request_id, request)

    def finished(self, request_id: str) -> None:
        """Drop the lookup state of a finished request. Lookup responses that arrive later for the request are
        ignored."""
        request = self._requests.pop(request_id, None)
        if request is not None:
            self._end_lookup(request_id, request)

    def _end_lookup(self, request_id: str, request: _Request) -> None:
        self.found["unused"] += request.hits - len(request.promised)
        self._release_slots(request_id, request)

    def _release_slots(self, request_id: str, request: _Request) -> None:
        if request.slots:
            self._slots_reserved -= request.slots
            self._stuck_since = None
        request.slots = 0
        self._leave_queue(request_id)

    def _leave_queue(self, request_id: str) -> None:
        if self._next_in_queue == request_id:
            self._next_in_queue = None

    def __len__(self) -> int:
        return len(self._requests)

    def _request(self, request_id: str) -> _Request:
        request = self._requests.get(request_id)
        if request is None:
            request = self._requests[request_id] = _Request()
            if len(self._requests) > self._requests_max:
                self._end_lookup(*self._requests.popitem(last=False))
        return request

    @staticmethod
    def _resolve(request: _Request, keys: Iterable[bytes], answer: LookupState) -> int:
        keys = tuple(keys)
        for key in keys:
            request.deadlines.pop(key, None)
            request.answers[key] = answer
        return len(keys)
