"""Checks a replica's late saves against vLLM's free queue, and counts the situations that a scenario reaches."""

from __future__ import annotations

import itertools
from collections import Counter
from typing import Any


class WrongLead(AssertionError):
    """The connector has lost track of the pages that vLLM reuses next."""


class LateSavesProbe:
    """Reads the private state of a ``SchedulerSide`` that can save late."""

    def __init__(self, side: Any, counts: Counter[str]) -> None:
        self._pool = side.pool
        self._late_saves = side.late_saves
        self._queue = side._manager.block_pool.free_block_queue
        self._counts = counts
        self._was_active = False
        self._held: list[str] = []  # in this step
        self._expire = self._pool.expire
        self._pool.expire = self._counted_expire
        self._holds = self._late_saves.holds
        self._late_saves.holds = self._counted_holds

    def count(self, event: str, number: int = 1) -> None:
        """Count an event if pages are being saved late."""
        if self._late_saves.is_active:
            self._counts[f"late saves: {event}"] += number

    def has_learned(self, is_short: bool) -> bool:
        """Return whether the connector knows the agent's new state. If not, make it ask at once."""
        self._pool.poll_saves()
        if self._pool.is_memory_short == is_short:
            return True
        with self._pool._changed:
            self._pool._expiry._has_switched = True
            self._pool._changed.notify()
        return False

    def finish(self) -> None:
        """Wait until the agent has confirmed the reported pages, unless it is away or overdue."""
        while self._pool._expiry.unconfirmed and self._pool.poll_saves():
            connection = self._pool.connection
            if connection is not None:
                connection.wait_readable(0.001)

    def check_step(self, planned: Any) -> None:
        """Check that the lead is the head of the free queue, and that exactly its shared pages are expiring."""
        held = self._held
        self._held = []
        is_active = self._late_saves.is_active
        if is_active != self._was_active:
            self._counts["late saves: starts" if is_active else "late saves: ends"] += 1
            self._was_active = is_active
        if not is_active:
            return
        self.count("steps")
        self.count("preemptions", len(planned.preempted_req_ids or ()))
        lead = self._late_saves._lead
        pages = list(lead._blocks)
        head = [block.block_id for block in itertools.islice(self._queue.iter_blocks_after(None), len(pages))]
        if pages != head:
            raise WrongLead(f"the lead is {pages}, but the free queue starts with {head}")
        for demand in filter(None, map(self._late_saves._demands.get, held)):
            if not demand.awaited.isdisjoint(lead.unreported):
                raise WrongLead(f"a request waits for the pages {demand.awaited}, but not all are reported")
        expected = self._pool.published(set(pages) - set(lead.unreported))
        with self._pool._changed:
            expiring = set(self._pool._expiry._expiring)
            if self._pool.is_reporting and expiring != expected:
                raise WrongLead(f"the expiring pages are {expiring} instead of {expected}")

    def _counted_expire(self, expiring: list[int], renewed: list[int]) -> None:
        self.count("expired pages", len(self._pool.published(set(expiring))))
        self.count("renewed pages", len(renewed))
        self._expire(expiring, renewed)

    def _counted_holds(self, request: Any, have: int, load_tokens: int) -> bool:
        is_held = self._holds(request, have, load_tokens)
        if is_held:
            self._held.append(request.request_id)
            self.count("deferrals of loads" if load_tokens else "deferrals of prefills")
        return is_held
