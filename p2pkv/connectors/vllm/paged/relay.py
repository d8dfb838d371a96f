"""Relays the state of vLLM's block pool to the agents of an engine's other shards.

The scheduler publishes the first shard's pages itself. It cannot reach the agents of other hosts, so it sends each
change of the pool to the workers as a :class:`PoolUpdate`, along with the next step. Every worker applies the update
before it runs that step, so a page is invalidated before any worker overwrites it. No worker waits for an agent.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.generations import Generations
from p2pkv.connectors.pages.pool import PoolPublisher, SharedPool
from p2pkv.connectors.vllm.paged.metadata import PoolUpdate
from p2pkv.connectors.vllm.paged.shards import Shard
from p2pkv.errors import P2PKVError
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.engine_types import BlockOrigin

LOOKUPS_MAX: Final = 256
"""Maximum number of lookups that one step relays. Dropping the others affects only statistics and eviction order."""
INDEX_WAIT_S: Final = 1.0
"""Maximum time that a cache reset waits for other nodes to announce the newest blocks. Gossip takes up to 0.3 s."""
INDEX_POLL_S: Final = 0.02
NEWEST_PAGES: Final = 1024
"""The number of most recently published pages that a cache reset waits for. Older ones were announced earlier."""


class ShardAgents:
    """The scheduler's view of the agents of all shards, from the workers' reports."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._ranks = [shard.ranks for shard in shards]
        self._node_by_rank: dict[int, int] = {}
        self.nodes = [0] * len(shards)
        """The node ID of each shard's agent, or 0 if a worker of the shard has no responsive agent."""
        self.reports = 0
        """The number of reports so far. An idle engine's workers do not report, so :attr:`nodes` may be stale."""
        self.lookups: deque[tuple[int, MatchKeys]] = deque(maxlen=LOOKUPS_MAX)
        """The lookups to relay with the next step, each with its shard."""

    def take_lookups(self) -> list[tuple[int, MatchKeys]]:
        """Return and clear :attr:`lookups`."""
        return [self.lookups.popleft() for _ in range(len(self.lookups))]

    def record(self, node_by_rank: Mapping[int, int]) -> None:
        """Record which agent each of the reporting workers uses."""
        self.reports += 1
        self._node_by_rank |= node_by_rank
        for number, ranks in enumerate(self._ranks):
            node = min(self._node_by_rank.get(rank, 0) for rank in ranks)
            if self.nodes[number] and not node:
                log.warning("p2pkv: the agent of ranks %s is unavailable; prompts are recomputed meanwhile", ranks)
            self.nodes[number] = node


class RelayedPool(SharedPool):
    """The page pool of an engine with several shards. It records every change for the workers."""

    def __init__(
        self, socket: str | None, name: str, layouts: Sequence[Layout], workers: list[str], *, pages: int, save: bool
    ) -> None:
        self._update_numbers = itertools.count(1)
        self._shared_pages: dict[int, tuple[int, int, int, bytes]] = {}  # oldest first
        self._changes: dict[int, tuple[int, int, int, bytes] | None] = {}
        self._cleared = False
        super().__init__(socket, name, layouts, workers, pages=pages, save=save)

    @property
    def has_update(self) -> bool:
        """Whether there are changes that the workers have not been sent."""
        return self._cleared or bool(self._changes)

    def publish(self, pages: Iterable[tuple[int, int, int, bytes]]) -> None:
        """Record that GPU pages now hold KV blocks in all shards."""
        filled = {each[0]: each for each in pages}
        self._changes.update(filled)
        self._shared_pages.update(filled)
        super().publish(filled.values())

    def empty(self, *pages: int) -> None:
        """Invalidate GPU pages in all shards before they are overwritten."""
        shared = [page for page in pages if self._shared_pages.pop(page, None)]
        self._changes.update(dict.fromkeys(shared))
        super().empty(*shared)

    def clear(self) -> None:
        """Invalidate all GPU pages in all shards."""
        super().clear()
        self._shared_pages.clear()
        self._changes.clear()
        self._cleared = True

    def wait_until_indexed(self) -> None:
        """Wait until the scheduler's agent knows the other shards' newest blocks, for at most :data:`INDEX_WAIT_S`.

        That agent answers the lookups for all shards, but learns of other nodes' blocks only through gossip. Until
        then, the engine could not load a prefix that it has just saved.
        """
        if (connection := self.connection) is None:
            return
        relayed = (each for page, each in reversed(self._shared_pages.items()) if page not in self._changes)
        newest, deadline = list(itertools.islice(relayed, NEWEST_PAGES)), time.monotonic() + INDEX_WAIT_S
        for layout in self.layouts:
            keys = [key for _, _, group, key in newest if group == layout.group]
            if layout.rank and keys and not _wait_for_keys(connection, layout, keys, deadline):
                log.warning(
                    "p2pkv: the agent of shard %d did not announce its newest blocks within %g s of a cache reset; "
                    "their prompts are recomputed until it does",
                    layout.rank,
                    INDEX_WAIT_S,
                )
                return

    def take_update(self) -> PoolUpdate | None:
        """Return the changes since the last call, if any. The caller must deliver them to every worker."""
        if not self.has_update:
            return None
        emptied = [page for page, filled in self._changes.items() if filled is None]
        filled = [each for each in self._changes.values() if each is not None]
        update = PoolUpdate(next(self._update_numbers), self.layouts if self._cleared else None, emptied, filled)
        self._changes, self._cleared = {}, False
        return update


def _wait_for_keys(connection: Connection, layout: Layout, keys: list[bytes], deadline: float) -> bool:
    """Poll the agent's index until it has all ``keys``. Return False at the deadline, or if the agent fails."""
    query = MatchKeys(layout.namespace, keys, False, for_peer=True)
    try:
        while BlockOrigin.NONE in connection.request(query, Matched, deadline=deadline).present:
            if time.monotonic() + INDEX_POLL_S >= deadline:
                return False
            time.sleep(INDEX_POLL_S)
    except P2PKVError:
        return False
    return True


class PoolMirror:
    """Applies the scheduler's pool updates in a worker of any shard but the first.

    Args:
        generations: the counters that all workers of the shard share. The mirror closes them.
        publisher: the shard's connection to its agent. Only the shard's first worker has one.
        timeout_s: the time after which an agent that has not answered a lookup is considered hung.
    """

    def __init__(self, shard: int, generations: Generations, publisher: PoolPublisher | None, timeout_s: float) -> None:
        self._shard = shard
        self._generations = generations
        self._publisher = publisher
        self._timeout_s = timeout_s
        self._lock = threading.Lock()  # under Ray, a reset can run on another thread and overtake a step
        self._last_update = 0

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
                self._publish(self._publisher, update)

    def has_applied(self, update: PoolUpdate) -> bool:
        """Return whether :meth:`apply` has been called with this update or a later one."""
        return update.number <= self._last_update

    def flush(self) -> None:
        """Wait briefly until this shard's agent has saved the published pages."""
        if self._publisher is not None:
            self._publisher.flush()

    def relay(self, lookups: Iterable[tuple[int, MatchKeys]]) -> None:
        """Repeat the scheduler's lookups at this shard's agent, whose eviction policy and statistics need them."""
        if self._publisher is None or (connection := self._publisher.connection) is None:
            return
        for shard, lookup in lookups:
            if shard == self._shard:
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
        by_page = self._generations.by_page
        for page in update.emptied:
            by_page[page] = 0
        for page, generation, _, _ in update.filled:
            by_page[page] = generation

    def _publish(self, publisher: PoolPublisher, update: PoolUpdate) -> None:
        if update.reset_layouts is not None:
            layouts = [layout for layout in update.reset_layouts if layout.rank == self._shard]
            if layouts == publisher.layouts:
                publisher.clear()
            else:
                publisher.rename(layouts)
        # A refilled page may now belong to a group of which this shard has no layers.
        publisher.empty(*update.emptied, *[each[0] for each in update.filled])
        publisher.publish(update.filled)
