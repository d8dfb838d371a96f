"""Repeats the scheduler's changes of the block pool at the agent of another shard. Runs in that shard's workers.

:mod:`.relay` is the scheduler's side. The methods that a step calls never wait for the agent.
"""

from __future__ import annotations

import contextlib
import threading
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final

from p2pkv.connectors.pages.generations import Generations
from p2pkv.connectors.pages.pool import PoolPublisher
from p2pkv.connectors.vllm.paged.metadata import PoolUpdate, ShardSaves
from p2pkv.connectors.vllm.paged.relay import NEWEST_PAGES, wait_until_announced
from p2pkv.connectors.vllm.paged.use_order import UseOrder
from p2pkv.errors import P2PKVError
from p2pkv.wire.engine import MatchKeys

STOP_POLL_S: Final = 0.1
"""Maximum time in seconds for which one call of a stopping scheduler waits for the shard's saves."""


class PoolMirror:
    """Applies the scheduler's pool updates in a worker of any shard but the first.

    Args:
        generations: the counters that all workers of the shard share. The mirror closes them.
        publisher: the shard's connection to its agent. Only the shard's first worker has one.
        use_order: the source of the publisher's ``reuse_order``, which the mirror keeps up to date.
        timeout_s: the time after which an agent that has not answered a lookup is considered hung.
    """

    def __init__(
        self,
        generations: Generations,
        publisher: PoolPublisher | None,
        use_order: UseOrder,
        timeout_s: float,
    ) -> None:
        self._generations = generations
        self._publisher = publisher
        self._use_order = use_order
        self._timeout_s = timeout_s
        self._lock = threading.Lock()  # under Ray, a reset can run on another thread and overtake a step
        self._last_update = 0
        self._expired_in: dict[int, int] = {}  # by page: the last update in which it expired
        self._newest: OrderedDict[int, tuple[int, int, int, bytes]] = OrderedDict()  # filled pages, oldest first
        self._stop_saves: threading.Thread | None = None

    @property
    def has_publisher(self) -> bool:
        """Whether this is the shard's first worker."""
        return self._publisher is not None

    def apply(self, update: PoolUpdate) -> None:
        """Update the generation counters, and queue the changes for the agent."""
        with self._lock:
            if update.number <= self._last_update:
                return
            self._last_update = update.number
            with self._generations.updating(update.number) as first:
                if first:
                    self._write_generations(update)
            if self._publisher is not None:
                self._use_order.record(update.uses)
                self._record_newest(update)
                self._publish(self._publisher, update)
                self._expire(self._publisher, update)

    def has_applied(self, update: PoolUpdate) -> bool:
        """Return whether :meth:`apply` has been called with this update or a later one."""
        return update.number <= self._last_update

    def flush(self) -> None:
        """Wait briefly until this shard's agent has saved the published pages, and knows those that it must fetch."""
        publisher = self._publisher
        if publisher is None:
            return
        publisher.flush()
        with self._lock:
            newest = list(self._newest.values())
        wait_until_announced(publisher.connection, publisher.groups.stored_elsewhere(publisher.layouts), newest)

    def poll_saves(self) -> dict[int, ShardSaves]:
        """Return the state of the late saves by shard, for the scheduler. Only the shard's first worker knows it."""
        publisher = self._publisher
        if publisher is None or publisher.groups.stored_rank is None:
            return {}
        with self._lock:
            keeps_up = not publisher.is_reporting or publisher.poll_saves()
            unconfirmed = publisher.unconfirmed(self._expired_in.keys())
            first_unsaved_update = min(map(self._expired_in.__getitem__, unconfirmed), default=self._last_update + 1)
            saves = ShardSaves(
                applied_update=self._last_update,
                saved_update=first_unsaved_update - 1,
                should_start_reporting=publisher.should_start_reporting,
                is_reporting=publisher.is_reporting,
                keeps_up=keeps_up,
            )
        return {publisher.groups.stored_rank: saves}

    def take_unneeded(self) -> dict[int, int]:
        """Return the generation of each page that the shard's agent has newly found unneeded, for the scheduler."""
        return {} if self._publisher is None else self._publisher.take_unneeded()

    def poll_stop(self, stop_order: Sequence[int]) -> bool:
        """Start or continue :meth:`finish_saves` in the background, and return whether it has ended."""
        if self._publisher is None:
            return True
        if self._stop_saves is None:
            self._publisher.begin_stop(stop_order)
            self._stop_saves = threading.Thread(target=self._publisher.finish_saves, name="p2pkv-stop", daemon=True)
            self._stop_saves.start()
        self._stop_saves.join(STOP_POLL_S)
        return not self._stop_saves.is_alive()

    def finish_saves(self) -> None:
        """Wait for a bounded time for the postponed saves of a stopping engine."""
        if self._stop_saves is not None:
            self._stop_saves.join()
        elif self._publisher is not None:
            self._publisher.finish_saves()

    def relay(self, lookups: Iterable[tuple[int, MatchKeys]]) -> None:
        """Repeat the scheduler's lookups at this shard's agent, whose eviction policy and statistics need them."""
        if self._publisher is None or (connection := self._publisher.connection) is None:
            return
        for rank, lookup in lookups:
            if rank == self._publisher.groups.stored_rank:
                with contextlib.suppress(P2PKVError):  # the agent is gone or busy with earlier lookups
                    connection.submit(lookup, lambda response: None)

    def agent_hangs(self) -> bool:
        """Return whether the shard's agent is disconnected, or has stopped answering the relayed lookups."""
        if self._publisher is None:
            return False
        return (connection := self._publisher.connection) is None or connection.silent_s() > self._timeout_s

    def close(self) -> None:
        """Invalidate all pages, and disconnect from the agent."""
        self._generations.clear()
        if self._publisher is not None:
            self._publisher.close()
        self._generations.close()

    def _write_generations(self, update: PoolUpdate) -> None:
        if update.reset_layouts is not None:
            self._generations.clear()
        self._generations.invalidate(update.emptied)
        by_page = self._generations.by_page
        for page, generation, _, _ in update.filled:
            by_page[page] = generation

    def _record_newest(self, update: PoolUpdate) -> None:
        newest = self._newest
        if update.reset_layouts is not None:
            newest.clear()
        for page in newest.keys() & update.emptied:
            del newest[page]
        for filled in update.filled[-NEWEST_PAGES:]:
            newest[filled[0]] = filled
        while len(newest) > NEWEST_PAGES:
            newest.popitem(last=False)

    def _publish(self, publisher: PoolPublisher, update: PoolUpdate) -> None:
        if update.reset_layouts is not None:
            layouts = publisher.groups.select(update.reset_layouts)
            if layouts == publisher.layouts:
                publisher.clear()
            else:
                publisher.rename(layouts)
        # A refilled page may now belong to a group of which this shard has no layers.
        publisher.empty(*update.emptied, *[each[0] for each in update.filled])
        publisher.publish(update.filled)

    def _expire(self, publisher: PoolPublisher, update: PoolUpdate) -> None:
        if update.starts_reporting and publisher.should_start_reporting:
            publisher.start_reporting()
        if update.expiring or update.renewed:
            self._expired_in.update(dict.fromkeys(update.expiring, update.number))
            publisher.expire(update.expiring, update.renewed)
        if update.stop_order is not None:
            publisher.begin_stop(update.stop_order)
