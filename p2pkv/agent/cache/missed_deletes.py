"""Repeats deletions for the peers with kept memory that have missed them, so that deleted blocks do not return.

All peers share one numbered log, in which each has a range. Nodes that never return therefore take no room from others.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from itertools import chain
from typing import Final

import msgspec

from p2pkv.agent.kept.adoption import FEATURE as KEEPER
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.tasks import Tasks
from p2pkv.gossip.views import PeerView
from p2pkv.wire.fields import Delete, Deleted

log = logging.getLogger(__name__)

FILE: Final = "deletes"
KEYS_MAX: Final = 1 << 17
"""Maximum number of deleted blocks in the log. The oldest are forgotten first."""
BATCH_KEYS: Final = 256
TIMEOUT_S: Final = 30.0
"""Time in seconds that a peer has for a batch, which it also deletes from its disks and from shared storage."""


class Logged(msgspec.Struct, array_like=True, tag=0, gc=False):
    """The record of a deletion."""

    number: int
    request: Delete


class Cursor(msgspec.Struct, array_like=True, tag=1):
    """The record of the first deletion that a node has missed, or of None once it has caught up."""

    node: int
    first: int | None


class MissedDeletes:
    """The deletions that this node owes its peers, for as long as the roster lists them. Used on the event loop.

    Args:
        on_found: callback invoked with the deleted blocks that a peer still had.

    Attributes:
        absent: the peers with kept memory that are not known to be alive.
    """

    def __init__(
        self,
        network: PeerNetwork,
        roster: Roster,
        adoption: Adoption | None,
        on_found: Callable[[Delete], Awaitable[None]],
    ) -> None:
        self.absent = {each.node for each in roster.agents if KEEPER in each.features}
        self._returned: set[int] = set()  # the live peers that have yet to catch up after an absence
        self._on_found = on_found
        self._network = network
        self._roster = roster
        self._tasks = Tasks()
        self._sending: set[int] = set()
        self._journal = adoption.journal(FILE, list[Logged | Cursor]) if adoption else None
        records = self._journal.read_or_reset() if self._journal else []
        self._log = {each.number: each.request for each in records if isinstance(each, Logged)}
        self._first, self._end = min(self._log, default=0), max(self._log, default=-1) + 1
        self._keys = sum(len(each.keys) for each in self._log.values())
        cursors = {each.node: each.first for each in records if isinstance(each, Cursor)}
        self._owed = {node: range(first, self._end) for node, first in cursors.items() if first is not None}
        if self._journal is not None:
            self._journal.follow(self._snapshot)

    def add(self, request: Delete, nodes: Iterable[int]) -> None:
        """Record that peers with kept memory have missed a deletion."""
        if not request.keys or not (nodes := list(nodes)):
            return
        number, self._end = self._end, self._end + 1
        self._log[number] = request
        self._keys += len(request.keys)
        self._record(Logged(number, request))
        for node in nodes:
            if (owed := self._owed.get(node)) is None:
                self._record(Cursor(node, number))
            self._owed[node] = range(number if owed is None else owed.start, self._end)
        while self._keys > KEYS_MAX:
            self._forget_oldest()

    def is_behind(self, node: int) -> bool:
        """Return whether a peer may still have blocks that were deleted during its absence."""
        return node in self._owed and (node in self.absent or node in self._returned)

    def on_peer_change(self, peer: PeerView) -> None:
        """Note an absent peer, or send a live one what it has missed."""
        if peer.alive:
            if self.is_behind(peer.node):
                self._returned.add(peer.node)
            self.absent.discard(peer.node)
            self._start_sending(int(peer.node))
        elif KEEPER in peer.card.features:
            self.absent.add(int(peer.node))

    def tick(self) -> None:
        """Retry failed requests, and forget what no peer needs. Call this right after each update of the roster."""
        known = {each.node for each in self._roster.agents}
        self.absent &= known
        for node in self._owed.keys() - known - self._sending:
            self._advance(node, self._end)
        for node in self._owed.keys() - self.absent:
            self._start_sending(node)
        needed = min((owed.start for owed in self._owed.values()), default=self._end)
        while self._first < needed:
            self._forget_oldest()

    async def stop(self) -> None:
        """Cancel the requests in flight."""
        await self._tasks.stop()

    def _start_sending(self, node: int) -> None:
        if node in self._owed and node not in self._sending:
            self._sending.add(node)
            self._tasks.start(self._send(node), "p2pkv-missed-deletes")

    async def _send(self, node: int) -> None:
        try:
            while (owed := self._owed.get(node)) is not None:
                if owed.start < self._first:
                    text = "node %s has missed more deletions than this node remembers; run p2pkv evict there"
                    log.warning(text, self._network.label(node))
                    self._advance(node, self._first)
                    continue
                requests, end = self._batch(owed)
                for request in requests:
                    if found := (await self._network.call(node, request, Deleted, TIMEOUT_S)).keys:
                        await self._on_found(Delete(request.namespace, found))
                self._advance(node, end)
        except P2PKVError as error:
            log.debug("cannot repeat deletions for node %s yet: %s", self._network.label(node), error)
        finally:
            self._sending.remove(node)

    def _batch(self, owed: range) -> tuple[list[Delete], int]:
        """Merge the first deletions of a range. Return the requests, and the number of the next deletion."""
        merged, count, end = dict[int, list[bytes]](), 0, owed.start
        while end < owed.stop and count < BATCH_KEYS:
            request, end = self._log[end], end + 1
            merged.setdefault(request.namespace, []).extend(request.keys)
            count += len(request.keys)
        requests = [
            Delete(namespace, keys[at : at + BATCH_KEYS])
            for namespace, keys in merged.items()
            for at in range(0, len(keys), BATCH_KEYS)
        ]
        return requests, end

    def _advance(self, node: int, first: int) -> None:
        if left := range(first, self._owed.pop(node).stop):
            self._owed[node] = left
        else:
            self._returned.discard(node)
        self._record(Cursor(node, first if left else None))

    def _forget_oldest(self) -> None:
        self._keys -= len(self._log.pop(self._first).keys)
        self._first += 1

    def _record(self, record: Logged | Cursor) -> None:
        if self._journal is not None:
            self._journal.append(record)

    def _snapshot(self) -> Iterable[Logged | Cursor]:
        log, cursors = self._log.copy(), [Cursor(node, owed.start) for node, owed in self._owed.items()]
        return chain(map(Logged, log, log.values()), cursors)
