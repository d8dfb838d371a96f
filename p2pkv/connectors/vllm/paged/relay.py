"""Relays the state of vLLM's block pool to the agents of an engine's other shards.

The scheduler publishes the first shard's pages itself. It cannot reach the agents of other hosts, so it sends each
change of the pool to the workers as a :class:`PoolUpdate`, along with the next step. Every worker applies the update
before it runs that step, so a page is invalidated before any worker overwrites it. No worker waits for an agent.

The updates also carry the lead (:mod:`.late_saves`), and the workers' reports carry the confirmations and the
unneeded pages back. Each shard saves late only while its own agent is short of memory, and the engine has a lead while
any shard does.
"""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import Any, Final

from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.groups import PoolGroups
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.paged.block_pool import PoolWatch
from p2pkv.connectors.vllm.paged.metadata import PoolUpdate, ShardSaves
from p2pkv.connectors.vllm.paged.shards import Shard
from p2pkv.connectors.vllm.paged.use_order import IN_USE, PageUse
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

    def __init__(self, shards: Sequence[Shard], groups: Sequence[PoolGroups]) -> None:
        self._stores = [each.stored_rank is not None for each in groups]
        self._ranks = [shard.ranks for shard in shards]
        self._node_by_rank: dict[int, int] = {}
        self.nodes = [0] * len(shards)
        """The node ID of each shard's agent, or 0 if a worker of the shard has no responsive agent."""
        self.reports = 0
        """The number of reports so far. An idle engine's workers do not report, so :attr:`nodes` may be stale."""
        self.lookups: deque[tuple[int, MatchKeys]] = deque(maxlen=LOOKUPS_MAX)
        """The lookups to relay with the next step, each with the rank of its layout."""

    @property
    def storing_nodes(self) -> list[int]:
        """The :attr:`nodes` by the rank of their layouts. Empty if a single shard stores all blocks."""
        nodes = list(itertools.compress(self.nodes, self._stores))
        return nodes if len(nodes) > 1 else []

    @property
    def lacks_other_agent(self) -> bool:
        """Whether a shard that only loads has no agent, which :attr:`storing_nodes` does not show."""
        return any(not node and not stores for node, stores in zip(self.nodes, self._stores, strict=True))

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


class RelayedWatch(PoolWatch):
    """A pool watch that also records the changes of :meth:`reuse_order`, for the shards that may save late."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._used_pages: set[int] = set()

    def written(self, done: int) -> list[tuple[int, list[int], list[bytes]]]:
        """Return the newly filled pages, and record their use."""
        filled = super().written(done)
        for _, pages, _ in filled:
            self._used_pages.update(pages)
        return filled

    def on_admitted(self, request: Any, groups: Sequence[Sequence[Any]]) -> None:
        """Record the use of the pages that a request has hit."""
        super().on_admitted(request, groups)
        self._used_pages.update(block.block_id for blocks in groups for block in blocks)

    def on_freed(self, blocks: Sequence[Any]) -> None:
        """Record that the use of pages has ended."""
        super().on_freed(blocks)
        self._used_pages.update(block.block_id for block in blocks)

    def take_uses(self) -> list[PageUse]:
        """Return the last use of each cached page that has been written, hit or freed since the previous call."""
        uses = []
        for page in self._used_pages:
            if self._keys[page] is not None:
                block = self._pool.blocks[page]
                step = IN_USE if block.ref_cnt else self._idle_after[page]
                uses.append((page, step, block.block_hash_num_tokens or 0))
        self._used_pages.clear()
        return uses


class RelayedPool(SharedPool):
    """The page pool of an engine with several shards. It records every change for the workers.

    The methods for expiring pages stand for all shards. :meth:`flush` and :meth:`finish_saves` wait only for the first.
    """

    def __init__(
        self,
        socket: str | None,
        name: str,
        layouts: Sequence[Layout],
        workers: list[str],
        *,
        pages: int,
        groups: PoolGroups,
        save: bool,
        can_save_late: bool,
        reuse_order: Callable[[], list[int]],
        pages_in_use: Callable[[], Set[int]] = frozenset,
        has_stop_signal: Callable[[], bool],
    ) -> None:
        self._next_update = 1
        self._shared_pages: dict[int, tuple[int, int, int, bytes]] = {}  # oldest first
        self._changes: dict[int, tuple[int, int, int, bytes] | None] = {}
        self._cleared = False
        self._expiring: list[int] = []
        self._renewed: list[int] = []
        self._expired_in: dict[int, int] = {}  # by page of the lead: the update that has carried it
        self._started_in = 0  # the last update that has let shards begin to save late
        self._saves_by_shard = {layout.rank: ShardSaves() for layout in layouts if layout.rank}
        self._unneeded: dict[int, int] = {}  # generations by page, from the other shards
        self._has_relayed_stop = False
        super().__init__(
            socket,
            name,
            layouts,
            workers,
            pages=pages,
            groups=groups,
            save=save,
            can_save_late=can_save_late,
            reuse_order=reuse_order,
            pages_in_use=pages_in_use,
            has_stop_signal=has_stop_signal,
        )

    @property
    def has_update(self) -> bool:
        """Whether there are changes that the workers have not been sent.

        A stop is no reason for a step: the workers of another host may be exiting, and would never answer it.
        """
        has_lead_changes = self._started_in == self._next_update or bool(self._expiring or self._renewed)
        return self._cleared or bool(self._changes) or has_lead_changes

    @property
    def is_reporting(self) -> bool:
        """Whether the agent of any shard may rely on reports of expiring pages."""
        return super().is_reporting or bool(self._late_shards())

    @property
    def should_start_reporting(self) -> bool:
        """Whether the agent of any shard asks for reports that it does not get yet."""
        current = (saves for saves in self._saves_by_shard.values() if saves.applied_update >= self._started_in)
        return super().should_start_reporting or any(saves.should_start_reporting for saves in current)

    @property
    def _must_relay_stop(self) -> bool:
        return self.has_saved_late and self.is_stopping and not self._has_relayed_stop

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
        for page in self._expired_in.keys() & shared:
            del self._expired_in[page]
        super().empty(*shared)

    def clear(self) -> None:
        """Invalidate all GPU pages in all shards."""
        super().clear()
        self._shared_pages.clear()
        self._changes.clear()
        self._expired_in.clear()
        self._cleared = True

    def start_reporting(self) -> None:
        """Let the agents that are short of memory postpone their saves. The whole lead must then expire again."""
        super().start_reporting()
        self._started_in = self._next_update

    def expire(self, expiring: Iterable[int], renewed: Iterable[int]) -> None:
        """Report the lead's changes to all shards. Call this directly before :meth:`take_update`."""
        shared = list(filter(self._shared_pages.__contains__, expiring))
        hits = list(renewed)
        super().expire(shared, hits)
        for page in hits:
            self._expired_in.pop(page, None)
        if self._late_shards():
            self._expiring = shared
            self._renewed = hits
            self._expired_in.update(dict.fromkeys(shared, self._next_update))

    def record_saves(self, saves_by_shard: Mapping[int, ShardSaves], unneeded: Mapping[int, int]) -> None:
        """Record what the workers have reported about their shards' late saves."""
        self._saves_by_shard |= saves_by_shard
        self._unneeded |= unneeded

    def take_unneeded(self) -> dict[int, int]:
        """Return the pages that the agent of any shard has found unneeded. A hit would need them in every shard."""
        generations = self._generations.by_page
        relayed = {page: named for page, named in self._unneeded.items() if generations[page] == named}
        self._unneeded.clear()
        return super().take_unneeded() | relayed

    def poll_saves(self) -> bool:
        """Return whether further confirmations can be expected soon from all agents that save late."""
        first_keeps_up = super().poll_saves() or not super().is_reporting
        return first_keeps_up and all(saves.keeps_up for saves in self._saves_by_shard.values())

    def published(self, pages: set[int]) -> set[int]:
        """Return those of ``pages`` that hold shared blocks in any shard."""
        return self._shared_pages.keys() & pages

    def unconfirmed(self, pages: Set[int]) -> set[int]:
        """Return those of ``pages`` that are expiring, and whose saves any shard has not confirmed."""
        saved_update = min((saves.saved_update for saves in self._late_shards()), default=self._next_update)
        relayed = {page for page in self._expired_in.keys() & pages if self._expired_in[page] > saved_update}
        return relayed | super().unconfirmed(pages)

    def take_stop_order(self) -> list[int] | None:
        """Return the order of the pages if the other shards have yet to learn of a stop. The caller must deliver it."""
        if not self._must_relay_stop:
            return None
        self._has_relayed_stop = True
        return self._reuse_order()

    def wait_until_indexed(self) -> None:
        """Wait until the scheduler's agent knows the other shards' newest blocks, for at most :data:`INDEX_WAIT_S`.

        That agent answers the lookups for all shards, but learns of other nodes' blocks only through gossip. Until
        then, the engine could not load a prefix that it has just saved.
        """
        relayed = (each for page, each in reversed(self._shared_pages.items()) if page not in self._changes)
        newest = list(itertools.islice(relayed, NEWEST_PAGES))
        wait_until_announced(self.connection, [layout for layout in self.layouts if layout.rank], newest)

    def take_update(self, uses: list[PageUse]) -> PoolUpdate | None:
        """Return the changes since the last call, if any. The caller must deliver them to every worker."""
        if not (self.has_update or self._must_relay_stop or uses):
            return None
        emptied = [page for page, filled in self._changes.items() if filled is None]
        filled = [each for each in self._changes.values() if each is not None]
        update = PoolUpdate(
            number=self._next_update,
            reset_layouts=self.layouts if self._cleared else None,
            emptied=emptied,
            filled=filled,
            starts_reporting=self._started_in == self._next_update,
            expiring=self._expiring,
            renewed=self._renewed,
            stop_order=self.take_stop_order(),
            uses=uses,
        )
        self._next_update += 1
        self._changes = {}
        self._cleared = False
        self._expiring = []
        self._renewed = []
        return update

    def _late_shards(self) -> list[ShardSaves]:
        """Return the other shards that save late, or that may have begun to since their last report."""
        shards = self._saves_by_shard.values()
        return [saves for saves in shards if saves.is_reporting or saves.applied_update < self._started_in]


def wait_until_announced(
    connection: Connection | None, layouts: Sequence[Layout], pages: Sequence[tuple[int, int, int, bytes]]
) -> None:
    """Wait until an agent knows other shards' blocks of some filled pages, for at most :data:`INDEX_WAIT_S`."""
    if connection is None:
        return
    deadline = time.monotonic() + INDEX_WAIT_S
    for layout in layouts:
        keys = [key for _, _, group, key in pages if group == layout.group]
        if keys and not _wait_for_keys(connection, layout, keys, deadline):
            log.warning(
                "p2pkv: the agent of shard %d did not announce its newest blocks within %g s of a cache reset; "
                "their prompts are recomputed until it does",
                layout.rank,
                INDEX_WAIT_S,
            )
            return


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
