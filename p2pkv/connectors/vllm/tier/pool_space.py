"""Divides vLLM's CPU pool between the hits of waiting requests and the stores of running ones.

vLLM recomputes a hit if the pool has no room for it at the time of the lookup, and evicts loaded chunks while their
request waits for GPU pages. These rules prevent both:

1. A hit's chunks stay pinned until its request leaves the queue.
2. Requests get room in the order in which vLLM's scheduler visits them, which follows its scheduling policy. A request
   may take the room of any request that was not visited before it in the same step. That one loads its chunks again.
3. A request that finds no room waits, and so do the loads behind it. If no load can start for twice the time that its
   hit would take to compute, it loads what fits.
4. A store may take the room of waiting hits, because vLLM drops the chunks of a finished request that do not fit.
   A store without any newly computed chunk is skipped instead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext

from p2pkv.connectors.vllm.tier.internals import available_slots, call_before_stores

STALL_STEPS_MIN: Final = 8
"""Minimum number of scheduler steps for which a request waits for room. A load or store occupies its slots for up to
four steps, however long those take.
"""
YIELDS_MAX: Final = 2
"""Maximum number of times that one request gives its room to stores. Each time delays it by another load."""


@dataclass(slots=True)
class _Hold:
    """The chunks of one request's hit."""

    context: ReqContext
    keys: Sequence[OffloadKey] = ()
    pinned: set[OffloadKey] = field(default_factory=set)
    awaited: list[OffloadKey] = field(default_factory=list)  # vLLM can pin a chunk only once it is written


class PoolSpace:
    """The pins and the queue of vLLM's primary (CPU) tier. Runs on the scheduler thread, under vLLM's lock.

    Args:
        withdraw: callback that removes vLLM's own pins from the hit of a request that gives up its room.
        is_reused: callback that tells whether a request found a chunk in a cache instead of computing it.
    """

    def __init__(
        self, primary: Any, withdraw: Callable[[ReqContext], None], is_reused: Callable[[ReqContext, OffloadKey], bool]
    ) -> None:
        self._is_reused = is_reused
        self._withdraw = withdraw
        self._primary = primary
        self._holds: dict[str, _Hold] = {}
        self._yields: Counter[str] = Counter()
        self._visited: set[str] = set()
        self._load_started = False
        self._stalled_steps, self._stalled_since = 0, 0.0
        self.blocked = False
        """Whether a request has found no room in this step."""
        call_before_stores(primary, self._before_store)

    @property
    def holders(self) -> list[str]:
        """The IDs of the requests that have room."""
        return list(self._holds)

    @property
    def available(self) -> int:
        """The number of slots that are free or evictable."""
        return available_slots(self._primary)

    def visit(self, request_id: str) -> None:
        """Record that vLLM considers a request for scheduling, ahead of all that it has not considered in this step."""
        self._visited.add(request_id)

    def reserve(self, context: ReqContext, keys: Sequence[OffloadKey], absent: int, *, urgent: bool) -> bool:
        """Pin a hit's chunks, and return whether there is room to load the ``absent`` ones now.

        An ``urgent`` request has waited for too long, and does not queue behind others.
        """
        if absent and self.blocked and not urgent:
            return False
        hold = self._holds.setdefault(context.req_id, _Hold(context))
        if keys != hold.keys:
            self._primary.complete_read(dropped := hold.pinned.difference(keys), context)
            hold.pinned -= dropped
            hold.keys, hold.awaited = keys, [key for key in keys if key not in hold.pinned]
        self._pin_ready(hold)
        if not absent:
            return True
        self._pin_loaded()
        for request_id in reversed(self.holders):
            if absent > self.available and request_id not in self._visited:
                self.release(request_id)
        fits = absent <= self.available
        self._load_started |= fits
        self.blocked |= not fits
        return fits

    def is_stalled(self, seconds: float, now: float) -> bool:
        """Return whether requests have waited for room for more than ``seconds`` in which no load started."""
        return self._stalled_steps >= STALL_STEPS_MIN and now - self._stalled_since > seconds

    def end_step(self, now: float) -> None:
        """Start a new round of visits."""
        if self.blocked and not self._load_started:
            self._stalled_since = self._stalled_since if self._stalled_steps else now
            self._stalled_steps += 1
        else:
            self._stalled_steps = 0
        self.blocked = self._load_started = False
        self._visited.clear()

    def release(self, request_id: str) -> None:
        """Unpin a request's chunks, if it has any."""
        if (hold := self._holds.pop(request_id, None)) is not None:
            self._withdraw(hold.context)
            self._primary.complete_read([key for key in reversed(hold.keys) if key in hold.pinned], hold.context)

    def forget(self, request_id: str) -> None:
        """Drop the state of a request that no longer waits."""
        self.release(request_id)
        self._yields.pop(request_id, None)

    def _before_store(self, keys: Collection[OffloadKey], context: ReqContext) -> bool:
        if not self._holds:
            return True
        self._pin_loaded()
        if len(keys) <= self.available:
            return True
        if all(self._is_reused(context, key) for key in keys):
            return False
        found = {key: self._primary.lookup(key, context) for key in keys}
        absent = sum(result is LookupResult.MISS for result in found.values())
        present = [key for key, result in found.items() if result is LookupResult.HIT]
        self._primary.prepare_read(present, context)  # a store does not evict its own chunks, so they are no room
        yielding = [name for name, hold in self._holds.items() if not hold.awaited and self._yields[name] < YIELDS_MAX]
        if absent <= self.available + sum(len(self._holds[name].pinned) for name in yielding):
            while yielding and absent > self.available:
                self.release(name := yielding.pop())
                self._yields[name] += 1
        self._primary.complete_read(present, context)
        return True

    def _pin_loaded(self) -> None:
        """Pin the chunks of loads that have finished. This must precede every eviction."""
        for hold in self._holds.values():
            if hold.awaited and self._primary.lookup(hold.awaited[-1], hold.context) is not LookupResult.HIT_PENDING:
                self._pin_ready(hold)

    def _pin_ready(self, hold: _Hold) -> None:
        if ready := [key for key in hold.awaited if self._primary.lookup(key, hold.context) is LookupResult.HIT]:
            self._primary.prepare_read(ready, hold.context)
            hold.pinned.update(ready)
            hold.awaited = [key for key in hold.awaited if key not in hold.pinned]
