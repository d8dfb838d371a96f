"""Sends this node's deletions to agents of 1.2.0 and earlier, which do not read the log."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from p2pkv.agent.deletions.changes import decode
from p2pkv.agent.deletions.files import LogFile, Record
from p2pkv.agent.deletions.log import DeletionLog
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.wire.deletions import FEATURE as LOG
from p2pkv.wire.deletions import Appended, Batch, DeleteBlocks, Entry
from p2pkv.wire.fields import Delete, Deleted

log = logging.getLogger(__name__)

FEATURE: Final = "delete"
"""The feature flag of an agent that accepts DELETE."""
REPEAT_S: Final = 30.0
JOURNAL: Final = "deletes"


class LegacyPeers:
    """The older agents in the roster, and the position in this node's entries from which each has missed deletions."""

    def __init__(self, network: PeerNetwork, roster: Roster, deletions: DeletionLog, file: LogFile) -> None:
        self._network = network
        self._roster = roster
        self._log = deletions
        self._file = file

    async def send(self, entry: Entry, deletion: DeleteBlocks, timeout_s: float) -> dict[int, Appended | None]:
        """Send a new deletion, and return the response of each older agent, or None if it must be repeated."""

        async def ask(node: int) -> Appended | None:
            if self._network.supports(node, FEATURE):
                with contextlib.suppress(P2PKVError):
                    return Appended(await self._delete(node, deletion, timeout_s))
            if entry.number <= (missed := self._file.missed.setdefault(node, {})).get(entry.origin, entry.number):
                missed[entry.origin] = entry.number - 1
                self._save()
            return None

        nodes = list(self._nodes())
        return dict(zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True))

    def behind(self) -> list[int]:
        """Return the live agents that have missed deletions, and forget those that were upgraded or removed."""
        if (missed := self._file.missed) and (gone := missed.keys() - self._nodes()):
            for node in gone:
                del missed[node]
            self._save()
        return [node for node in missed if self._network.supports(node, FEATURE)]

    async def repeat(self, node: int, on_found: Callable[[DeleteBlocks], Awaitable[object]]) -> None:
        """Send an agent what it has missed, and pass the blocks that it had to ``on_found``. Raises P2PKVError."""
        if (position := self._file.missed.get(node)) is None:
            return
        if self._log.after(self._log.position | position, 0).dropped:
            text = "node %s has missed more deletions than the log holds; upgrade it, or run p2pkv evict there"
            log.warning(text, self._network.label(node))
        found = []
        while entries := self._log.after(self._log.position | position, 0).entries:
            deletion = decode(entry := entries[0])
            if isinstance(deletion, DeleteBlocks) and (keys := await self._delete(node, deletion, REPEAT_S)):
                found.append(DeleteBlocks(deletion.namespace, keys))
            position[entry.origin] = entry.number
        self._file.missed.pop(node, None)
        self._save()
        for deletion in found:
            await on_found(deletion)

    async def _delete(self, node: int, deletion: DeleteBlocks, timeout_s: float) -> list[bytes]:
        return (await self._network.call(node, Delete(deletion.namespace, deletion.keys), Deleted, timeout_s)).keys

    def _nodes(self) -> set[int]:
        features = {each.node: each.features for each in self._roster.agents}
        features |= {int(peer.node): peer.card.features for peer in self._network.live_with(FEATURE)}
        return {node for node, has in features.items() if FEATURE in has and LOG not in has}

    def _save(self) -> None:
        self._file.append(Record(Batch(), self._file.missed))


class Logged(msgspec.Struct, array_like=True, tag=0):
    """A deletion in the journal of 1.2.0."""

    number: int
    request: Delete


class Cursor(msgspec.Struct, array_like=True, tag=1):
    """The first deletion in that journal that a node has missed, or None once it has caught up."""

    node: int
    first: int | None


async def take_over(adoption: Adoption, publish: Callable[[DeleteBlocks], Awaitable[object]]) -> None:
    """Publish the deletions that an agent of 1.2.0 has left in kept memory for its absent peers."""
    if JOURNAL not in adoption.memory.names:
        return
    records = (journal := adoption.journal(JOURNAL, list[Logged | Cursor])).read_or_reset()
    cursors = {each.node: each.first for each in records if isinstance(each, Cursor)}
    first = min((each for each in cursors.values() if each is not None), default=None)
    for each in records:
        if first is not None and isinstance(each, Logged) and each.number >= first:
            await publish(DeleteBlocks(each.request.namespace, each.request.keys))
    journal.replace([])
