"""Holds requests while the engines are full, and decides which goes next. See ``docs/router.md``.

Higher priorities go first. Within a priority, tenants get equal shares of prefill time (start-time fair queueing).
Within a tenant, requests go in order of arrival. Only while their pool thrashes does a request with much to compute let
later, cached requests pass. A request that lacks GPU memory also briefly lets those pass that fit.
"""

from __future__ import annotations

import asyncio
import bisect
import heapq
import itertools
import math
from collections import Counter, OrderedDict
from collections.abc import Container, Hashable, Iterator
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple, Protocol

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.routing.thrashing import ThrashingDetector

TIMEOUT_S: Final = 600.0
"""The longest wait, unless ``router.queue_max_s`` sets another. It is the request timeout of OpenAI's clients."""
HOLD_S: Final = 25.0
"""The longest wait in the default queue. A held request has no response headers, for which gateways commonly wait 30 or
60 s. It also bounds the time for which later requests can pass a request.
"""
TICK_S: Final = 0.05
"""Interval at which the queue looks for capacity. It also looks whenever a request ends or gets its first token."""
YIELD_FACTOR: Final = 30.0
"""Seconds for which a request of a thrashing pool lets later ones pass, per second of its own prefill."""
YIELD_SHARE: Final = 0.5
"""Upper bound of the time for which a request is passed, as a fraction of the timeout of a queue that rejects. The
default queue needs no bound, because its timeout sends the request to an engine.
"""
REQUEST_COST_S: Final = 0.1
"""Seconds that each request adds to its tenant's usage besides its prefill, so that cached requests are not free."""
DEFERRALS_MAX: Final = 16
"""Number of requests per lane that may decline the free engines in one pass. It bounds the pass's CPU time."""
RECONSIDER_MAX_S: Final = 5.0
"""Upper bound of the growing interval at which a request that waits for a busy engine is offered the free ones."""
REFRESHES_PER_TICK: Final = 8
REFRESH_S: Final = 0.5
"""Minimum interval between two estimates of a request's prefill time."""
PREFETCH_AHEAD: Final = 8
"""Number of requests at the front of each pool whose prefixes are prefetched. Fetching for all of them would evict
blocks that are needed sooner.
"""
IDLE_TENANTS_MAX: Final = 10_000
"""Number of tenants per priority whose usage is remembered while they have no request in the queue."""


class Attempt(Enum):
    """The result of offering the free engines to a waiting request."""

    PLACED = auto()
    NO_CAPACITY = auto()
    NO_ROOM = auto()  # in GPU memory; a smaller request may still fit


class Waiter(Protocol):
    """A request that the queue can hold."""

    def try_place(self, deferred_s: float) -> Attempt | Endpoint:
        """Assign the request to an engine, whose load must reflect it before this returns. Alternatively, decline the
        free engines by returning a busy one. ``deferred_s`` is the time since the request first did that.
        """

    def on_lack_of_memory(self) -> None:
        """Record that the request waits for GPU memory, or behind one that does."""

    def prefill_s(self) -> float:
        """Return the time to compute the part of the prompt that is not cached anywhere."""

    def prefetch(self) -> None:
        """Start to load the cached prefix from slow tiers. It is called at most once."""


class Ticket(NamedTuple):
    """The properties of a request that determine its place in the queue.

    Attributes:
        pool: the set of engines for which tenants compete, such as the name of a base model.
        lane: a value that is equal for requests that can use exactly the same engines.
        sequences: the number of requests that an engine's metrics would count for it.
    """

    priority: int = 0
    tenant: Hashable = ""
    pool: str = ""
    lane: Hashable = ""
    size_bytes: int = 0
    sequences: int = 1


class DropReason(StrEnum):
    """Why the queue rejected a request. The values are llm-d's, and are also metric labels."""

    FULL = "rejected-saturated"
    TIMEOUT = "rejected-ttl-expired"


class ReleaseReason(StrEnum):
    """Why the default queue let a request go to a busy engine. The values are metric labels."""

    TIMEOUT = "timeout"
    MEMORY = "memory"
    PRIORITY = "priority"
    BODY_MODE = "body_mode"
    OTHER_CLIENTS = "other_clients"
    SHUTDOWN = "shutdown"


class Dropped(Exception):
    """The queue has rejected a request. ``retry_after_s`` is the longest wait of its pool's held requests."""

    def __init__(self, reason: DropReason, retry_after_s: float) -> None:
        super().__init__(reason)
        self.reason = reason
        self.retry_after_s = retry_after_s


@dataclass(eq=False)
class _Entry:
    waiter: Waiter
    ticket: Ticket
    arrived_at: float
    placed: asyncio.Future[ReleaseReason | None]
    age_s: float
    prefill_s: float = 0.0
    due_at: float = 0.0
    awaited: Endpoint | None = None
    deferred_at: float = math.inf
    reconsider_at: float = 0.0
    prefetched: bool = False


@dataclass
class _Band:
    """The tenants that compete at one priority in one pool. ``usage`` is in seconds, on the virtual clock ``now``."""

    now: float = 0.0
    usage: OrderedDict[Hashable, float] = field(default_factory=OrderedDict)
    held: Counter[Hashable] = field(default_factory=Counter)

    def start_of(self, tenant: Hashable) -> float:
        """Return the virtual time at which a tenant's next request starts. An idle tenant saves up no credit."""
        return max(self.now, self.usage.get(tenant, 0.0))


_FlowKey = tuple[int, Hashable, str, Hashable]


def _due_at(entry: _Entry) -> float:
    return entry.due_at


def _may_pass(entry: _Entry, without_room: _Entry, now: float) -> bool:
    """Return whether a request may take GPU memory that does not yet suffice for one ahead of it."""
    is_yielding = now < entry.due_at  # its prefill would slow the running requests, which then keep their memory
    return entry.ticket.priority >= without_room.ticket.priority and not is_yielding


class RequestQueue:
    """A bounded queue of requests that wait for engine capacity. Must be used from the event loop thread.

    Attributes:
        rejects: whether the queue rejects requests at its limits. Otherwise it releases them without a placement.
        passed_max_s: the longest time for which later requests may pass a request.
        thrashing: decides whether a pool's cached requests go first. The caller reports every request to it.
        dropped: the number of rejected requests, by priority and reason.
        delayed: the number of requests that were placed or released after waiting, by priority.
        waited_s: the total time that these requests waited, by priority.
    """

    def __init__(
        self,
        requests_max: int,
        timeout_s: float,
        bytes_max: float = math.inf,
        *,
        rejects: bool = True,
        thrashing: ThrashingDetector | None = None,
    ) -> None:
        self.rejects = rejects
        self.timeout_s = timeout_s
        self.passed_max_s = YIELD_SHARE * timeout_s if rejects else math.inf
        self.thrashing = thrashing or ThrashingDetector()
        self._requests_max = requests_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: dict[_Entry, None] = {}  # in order of arrival
        self._refreshed_at: OrderedDict[_Entry, float] = OrderedDict()  # oldest first
        self._flows: dict[_FlowKey, list[_Entry]] = {}  # each sorted by due time
        self._bands: dict[tuple[str, int], _Band] = {}
        self._suspensions: dict[tuple[str | None, ReleaseReason], float] = {}  # the end, by pool; None stands for all
        self._wakeup: asyncio.Handle | None = None
        self._ticker: asyncio.TimerHandle | None = None
        self.dropped: Counter[tuple[int, DropReason]] = Counter()
        self.delayed: Counter[int] = Counter()
        self.waited_s: dict[int, float] = {}

    def held(self) -> Counter[int]:
        """Return the number of waiting requests, by priority."""
        return Counter(entry.ticket.priority for entry in self._entries)

    def backlog(self) -> Counter[str]:
        """Return the number of waiting sequences, by pool."""
        sequences = Counter[str]()
        for entry in self._entries:
            sequences[entry.ticket.pool] += entry.ticket.sequences
        return sequences

    def optional_for(self, pool: str) -> bool:
        """Return whether a new request may skip the queue: it enforces no limits, and holds no request of that pool."""
        return not self.rejects and all(each != pool for each, _ in self._bands)

    def suspend(self, pool: str | None, reason: ReleaseReason, seconds: float = HOLD_S) -> None:
        """Release the requests of a pool, or of all if it is None, unless the operator has configured the queue."""
        if not self.rejects:
            now = asyncio.get_running_loop().time()
            self._suspensions = {each: end for each, end in self._suspensions.items() if end > now}
            self._suspensions[pool, reason] = now + seconds
            self.wake()

    def _suspension(self, pool: str, now: float) -> ReleaseReason | None:
        """Return why the requests of a pool must not be held now, if so."""
        return next((why for (each, why), end in self._suspensions.items() if each in (pool, None) and now < end), None)

    async def wait(self, waiter: Waiter, ticket: Ticket, age_s: float = 0.0) -> ReleaseReason | None:
        """Return None once the request has been placed, or else why it is released. A request that returns after a
        failed attempt keeps the place that its ``age_s`` has earned it.

        Raises:
            Dropped: the queue is full, or the request has waited for the timeout.
        """
        loop = asyncio.get_running_loop()
        if reason := self._suspension(ticket.pool, loop.time()):
            return reason
        if not self._entries and waiter.try_place(0.0) is Attempt.PLACED:
            return None
        entry = _Entry(waiter, ticket, loop.time(), loop.create_future(), age_s)
        self._add(entry)
        try:
            self.wake()
            if self._ticker is None:
                self._ticker = loop.call_later(TICK_S, self._tick)
            return await entry.placed
        finally:
            if entry in self._entries:  # the client has disconnected
                self._remove(entry)

    def wake(self) -> None:
        """Look for capacity soon. Call this when an engine's load has fallen."""
        if self._entries and self._wakeup is None:
            self._wakeup = asyncio.get_running_loop().call_soon(self._on_wakeup)

    def _on_wakeup(self) -> None:
        self._wakeup, now = None, asyncio.get_running_loop().time()
        if pools := {pool: why for pool, _ in self._bands if (why := self._suspension(pool, now))}:
            for entry in [each for each in self._entries if each.ticket.pool in pools and not each.placed.cancelled()]:
                self._end_wait(entry, now, pools[entry.ticket.pool])
        self._dispatch(now)
        while len(self._entries) > self._requests_max or self._bytes > self._bytes_max:
            self._drop(self._least_deserving(), DropReason.FULL, now)

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._ticker, now = loop.call_later(TICK_S, self._tick) if self._entries else None, loop.time()
        for entry, at in list(itertools.islice(self._refreshed_at.items(), REFRESHES_PER_TICK)):
            if now - at >= REFRESH_S:
                self._flows[entry.ticket[:4]].remove(entry)
                self._insert(entry, now)
        for entry in list(itertools.takewhile(lambda each: now - each.arrived_at >= self.timeout_s, self._entries)):
            self._drop(entry, DropReason.TIMEOUT, now)
        self._dispatch(now)
        self._prefetch()

    def _prefetch(self) -> None:
        ahead = Counter[str]()  # by pool
        closed_lanes = set[Hashable]()
        for entry in self._in_order(closed_lanes):
            ahead[entry.ticket.pool] += 1
            if ahead[entry.ticket.pool] > PREFETCH_AHEAD:
                closed_lanes.add(entry.ticket.lane)
            elif not entry.prefetched:
                entry.prefetched = True
                entry.waiter.prefetch()

    def _in_order(
        self, closed_lanes: Container[Hashable] = (), busy: Container[Endpoint | None] = ()
    ) -> Iterator[_Entry]:
        """Yield the entries in dispatch order, except those that wait for a ``busy`` engine. The caller may remove each
        one, and may add to both arguments meanwhile.
        """
        flows, heap = list(self._flows.values()), list[tuple[int, float, float, int, int]]()
        clocks = {key: band.now for key, band in self._bands.items()}  # they advance during the pass

        def push(number: int, at: int) -> None:
            flow = flows[number]
            while at < len(flow) and flow[at].awaited in busy:
                at += 1
            if at < len(flow):
                priority, tenant, pool = flow[at].ticket[:3]
                lead_s = self._bands[pool, priority].start_of(tenant) - clocks[pool, priority]
                heapq.heappush(heap, (-priority, lead_s, flow[at].due_at, number, at))

        for number in range(len(flows)):
            push(number, 0)
        while heap:
            *_, number, at = heapq.heappop(heap)
            if (entry := flows[number][at]).ticket.lane not in closed_lanes:
                if entry.awaited not in busy:
                    yield entry
                push(number, at + (entry in self._entries))

    def _dispatch(self, now: float) -> None:
        closed_lanes = set[Hashable]()
        deferrals = Counter[Hashable]()
        first_without_room: dict[Hashable, _Entry] = {}  # by lane
        awaited = {entry.awaited for entry in self._entries}
        busy = {each for each in awaited if each is not None and not each.has_capacity(now)}
        for entry in self._in_order(closed_lanes, busy):
            if entry.placed.cancelled():
                self._remove(entry)
                continue
            lane = entry.ticket.lane
            attempt: Attempt | Endpoint = Attempt.NO_ROOM
            if lane not in first_without_room or _may_pass(entry, first_without_room[lane], now):
                attempt = entry.waiter.try_place(max(0.0, now - entry.deferred_at))
            if attempt is Attempt.PLACED:
                self._end_wait(entry, now)
            elif isinstance(attempt, Endpoint):
                entry.awaited, entry.deferred_at = attempt, min(now, entry.deferred_at)
                entry.reconsider_at = now + min((now - entry.deferred_at) / 2, RECONSIDER_MAX_S)
                busy.add(attempt)
                deferrals[lane] += 1
            elif attempt is Attempt.NO_ROOM:
                entry.waiter.on_lack_of_memory()
                first_without_room.setdefault(lane, entry)
                deferrals[lane] += 1
            if attempt is Attempt.NO_CAPACITY or deferrals[lane] >= DEFERRALS_MAX:
                closed_lanes.add(lane)

    def _end_wait(self, entry: _Entry, now: float, released: ReleaseReason | None = None) -> None:
        priority, tenant, pool = entry.ticket[:3]
        band = self._bands[pool, priority]
        band.now = band.start_of(tenant)
        band.usage[tenant] = band.now + entry.prefill_s + REQUEST_COST_S
        band.usage.move_to_end(tenant)
        if len(band.usage) > self._requests_max + IDLE_TENANTS_MAX:
            band.usage.popitem(last=False)
        self.delayed[priority] += 1
        self.waited_s[priority] = self.waited_s.get(priority, 0.0) + now - entry.arrived_at
        self._remove(entry)
        entry.placed.set_result(released)

    def _least_deserving(self) -> _Entry:
        """Return the request to reject: the newest one of the tenant that has the most at the lowest priority."""
        lowest = min(priority for _, priority in self._bands)
        most = max(max(band.held.values()) for (_, priority), band in self._bands.items() if priority == lowest)
        return next(
            entry
            for entry in reversed(self._entries)
            if entry.ticket.priority == lowest
            and self._bands[entry.ticket.pool, lowest].held[entry.ticket.tenant] == most
        )

    def _drop(self, entry: _Entry, reason: DropReason, now: float) -> None:
        if not self.rejects and not entry.placed.cancelled():
            self._end_wait(entry, now, ReleaseReason.TIMEOUT if reason is DropReason.TIMEOUT else ReleaseReason.MEMORY)
            return
        oldest = next(other for other in self._entries if other.ticket.pool == entry.ticket.pool)
        self._remove(entry)
        if not entry.placed.cancelled():
            self.dropped[entry.ticket.priority, reason] += 1
            entry.placed.set_exception(Dropped(reason, now - oldest.arrived_at))

    def _add(self, entry: _Entry) -> None:
        ticket = entry.ticket
        self._insert(entry, entry.arrived_at)
        self._entries[entry] = None
        self._bytes += ticket.size_bytes
        self._bands.setdefault((ticket.pool, ticket.priority), _Band()).held[ticket.tenant] += 1

    def _insert(self, entry: _Entry, now: float) -> None:
        """Estimate a request's prefill time, and sort the request into its flow."""
        entry.prefill_s = entry.waiter.prefill_s()
        if now >= entry.reconsider_at:
            entry.awaited = None
        entry.due_at = entry.arrived_at - entry.age_s + self._yield_s(entry)
        bisect.insort(self._flows.setdefault(entry.ticket[:4], []), entry, key=_due_at)
        self._refreshed_at[entry] = now
        self._refreshed_at.move_to_end(entry)

    def _yield_s(self, entry: _Entry) -> float:
        """Return for how long a request lets later ones pass."""
        if not self.thrashing.is_thrashing(entry.ticket.pool):
            return 0.0
        return min(YIELD_FACTOR * entry.prefill_s, self.passed_max_s)

    def _remove(self, entry: _Entry) -> None:
        ticket = entry.ticket
        flow, band = self._flows[ticket[:4]], self._bands[ticket.pool, ticket.priority]
        flow.remove(entry)
        if not flow:
            del self._flows[ticket[:4]]
        del self._entries[entry], self._refreshed_at[entry]
        self._bytes -= ticket.size_bytes
        band.held[ticket.tenant] -= 1
        if not band.held[ticket.tenant]:
            del band.held[ticket.tenant]
        if not band.held:  # the competition is over
            del self._bands[ticket.pool, ticket.priority]
