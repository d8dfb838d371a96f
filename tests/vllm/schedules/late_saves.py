"""Checks a replica's late saves against vLLM's free queue, and counts the situations that a scenario reaches."""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from vllm.v1.core.kv_cache_utils import get_group_id


class WrongLead(AssertionError):
    """The connector has lost track of the pages that vLLM reuses next."""


def _check_expiring(publisher: Any, expected: set[int], allowed: set[int]) -> None:
    with publisher._changed:
        expiring = set(publisher._expiry._expiring)
        if publisher._expiry.is_reporting and not expected <= expiring <= allowed:
            raise WrongLead(f"the expiring pages of shard {publisher.layouts[0].rank} are {expiring}, not {expected}")


def _ask_agent(publisher: Any) -> None:
    with publisher._changed:
        publisher._expiry._has_switched = True
        publisher._changed.notify()


class LateSavesProbe:
    """Reads the private state of a ``SchedulerSide`` that can save late, and of its other shards' ``mirrors``."""

    def __init__(self, side: Any, mirrors: Sequence[Any], counts: Counter[str], kinds: Sequence[str]) -> None:
        self._pool = side.pool
        self._kinds = kinds
        self._blocks = side._manager.block_pool.blocks
        self._late_saves = side.late_saves
        self._queue = side._manager.block_pool.free_block_queue
        self._counts = counts
        self._was_active = False
        self._held: list[str] = []  # in this step
        self._expire = self._pool.expire
        self._pool.expire = self._counted_expire
        self._holds = self._late_saves.holds
        self._late_saves.holds = self._counted_holds
        self._publishers = [self._pool, *(mirror._publisher for mirror in mirrors)]
        self._bounds_by_update: dict[int, tuple[set[int], set[int]]] = {}
        for mirror in mirrors:
            mirror.apply = functools.partial(self._checked_apply, mirror.apply, mirror._publisher)

    def count(self, event: str, number: int = 1) -> None:
        """Count an event if pages are being saved late."""
        if self._late_saves.is_active:
            self._counts[f"late saves: {event}"] += number

    def has_learned(self, host: int, is_short: bool) -> bool:
        """Return whether a host's publisher knows its agent's new state. If not, make it ask at once."""
        publisher = self._publishers[host]
        publisher.poll_saves()
        if publisher.is_memory_short == is_short or publisher.groups.stored_rank is None:
            return True
        _ask_agent(publisher)
        return False

    def ask_agents(self) -> None:
        """Ask for the unneeded pages, which an engine with nothing to report learns only after a timer."""
        for publisher in self._publishers:
            if publisher._expiry.is_reporting:
                _ask_agent(publisher)

    def has_answers(self) -> bool:
        """Return whether each agent has answered all reports, unless it is away or overdue."""
        for publisher in self._publishers:
            expiry = publisher._expiry
            if expiry.is_reporting and publisher.poll_saves():
                with publisher._changed:
                    if expiry.has_unsent or expiry._in_flight:
                        return False
        return True

    def finish(self, unless: Callable[[], bool] = lambda: False) -> None:
        """Wait until each agent has confirmed the reported pages, unless it is away or overdue."""
        for publisher in self._publishers:
            while publisher._expiry.unconfirmed and publisher.poll_saves() and not unless():
                connection = publisher.connection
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
            if any(publisher._expiry.is_reporting for publisher in self._publishers):
                raise WrongLead("an agent relies on reports, but the engine has no lead")
            return
        self.count("steps")
        self.count("steps with drafts", bool(planned.scheduled_spec_decode_tokens))
        self.count("steps with an unshared group", "ring" in self._kinds)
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
        allowed = expected
        if len(self._publishers) > 1:
            # When another shard begins to save late, the pages that have expired in the others are unreported again.
            allowed = self._pool.published(set(pages))
            self._bounds_by_update.setdefault(self._pool._next_update - 1, (expected, allowed))
        _check_expiring(self._pool, expected, allowed)

    def _checked_apply(self, apply: Callable[[Any], None], publisher: Any, update: Any) -> None:
        apply(update)
        if update.number in self._bounds_by_update:  # otherwise a reset has sent it, or the engine has no lead
            _check_expiring(publisher, *self._bounds_by_update[update.number])
            self.count("updates of another shard", publisher.is_reporting)

    def _counted_expire(self, expiring: list[int], renewed: list[int]) -> None:
        for page in self._pool.published(set(expiring)):
            self.count("expired pages")
            self.count(f"expired {self._kinds[get_group_id(self._blocks[page].block_hash)]} pages")
        self.count("renewed pages", len(renewed))
        self._expire(expiring, renewed)

    def _counted_holds(self, request: Any, have: int, load_tokens: int) -> bool:
        is_held = self._holds(request, have, load_tokens)
        if is_held:
            self._held.append(request.request_id)
            self.count("deferrals of loads" if load_tokens else "deferrals of prefills")
        return is_held
