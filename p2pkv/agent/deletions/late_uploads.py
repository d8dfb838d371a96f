"""Keeps an upload that lands after a deletion from undoing it.

Shared storage may complete an upload after its writer has crashed or given up, and a node that is cut off keeps
writing. If such an upload is possible, the deletion is logged with ``late_uploads``. No node then reads the deleted
blocks from shared storage, until one has waited for the uploads, deleted the objects again, and logged that.

An object does not show when its upload began, so this also applies to blocks that were stored again meanwhile.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from p2pkv.agent.deletions.changes import Change, Gap, decode, scopes_of
from p2pkv.agent.deletions.log import cost_bytes
from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.agent.tiers.shared import READ_ONLY
from p2pkv.gossip.roster import ABSENT_MAX, Roster
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.types import Layout
from p2pkv.wire.deletions import DeleteBlocks, Entry, EvictCaches, Position, Stream, UploadsSwept

UPLOAD_S: Final = 900.0
"""Time in seconds within which an upload lands, if ever. S3 and Azure reject requests that were signed earlier."""
TURN_S: Final = 60.0
"""Time in seconds that a writer leaves to each one with a smaller ID, before it deletes the objects itself."""
TURNS_MAX: Final = 16
BYTES_MAX: Final = 16 << 20
"""Size of the entries whose blocks are tracked. A further one applies to its whole caches."""


class _Open(NamedTuple):
    change: Change
    logged_by: float
    size_bytes: int


class Sweep(NamedTuple):
    """The changes whose objects must be deleted again, and the position to log afterwards."""

    changes: list[Change]
    until: Position


def writes_to_shared(features: Collection[str]) -> bool:
    """Return whether an agent with these features uploads blocks."""
    return SHARED in features and READ_ONLY not in features


class LostWriters:
    """Knows whether any writer has recently vanished, and may have left uploads in flight. Used on the event loop."""

    def __init__(self, roster: Roster, clock: Callable[[], float]) -> None:
        self._roster = roster
        self._clock = clock
        self._instances: dict[int, int] = {}  # of the writers that have not announced their shutdown
        self._silent_since: dict[int, float] = {}
        self._crashed_at = -math.inf

    def on_peer_change(self, peer: PeerView) -> None:
        """Track a peer. The roster forgets a crash once a new run has taken the node's ID or address."""
        node = int(peer.node)
        if not writes_to_shared(peer.card.features):
            return
        if self._instances.pop(node, peer.card.instance) != peer.card.instance:
            self.on_crash()
        if peer.alive or peer.state is PeerState.LEFT:
            self._silent_since.pop(node, None)
        else:
            self._silent_since.setdefault(node, self._clock())
        if peer.state is not PeerState.LEFT:
            self._instances[node] = peer.card.instance
        if len(self._instances) > len(self._roster.agents) + ABSENT_MAX:
            idlest = next(iter(self._instances))
            del self._instances[idlest]
            self._silent_since.pop(idlest, None)

    def on_crash(self) -> None:
        """Record that a run of some writer has ended without finishing its uploads."""
        self._crashed_at = self._clock()

    def exist(self) -> bool:
        """Return whether an upload of such a writer may still land."""
        lost_at = max([self._crashed_at, *self._silent_since.values()])
        if self._clock() - lost_at < UPLOAD_S:
            return True
        unreachable = (agent for agent in self._roster.unreachable(UPLOAD_S) if writes_to_shared(agent.features))
        return any(agent.node not in self._instances for agent in unreachable)  # known only to an earlier run


class LateUploads:
    """The deletions that an upload may still undo. This class performs no I/O."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._open: dict[tuple[int, int], _Open] = {}  # by origin and number
        self._swept: Position = {}  # entries of different origins arrive in any order
        self._bytes = 0
        self._keys: dict[int, set[int]] = {}  # index keys by namespace
        self._whole: list[EvictCaches | Gap] = []

    def __len__(self) -> int:
        return len(self._open)

    def on_logged(self, entries: Sequence[Entry]) -> None:
        """Record new entries of the log."""
        for entry in entries:
            content = decode(entry)
            if isinstance(content, UploadsSwept):
                self._close(content.until)
            elif isinstance(content, DeleteBlocks | EvictCaches) and content.late_uploads:
                self._add(entry, content)

    def includes_any(self, layout: Layout, hashes: Sequence[bytes]) -> bool:
        """Return whether the object of any of these blocks may be a late upload."""
        if any(eviction.covers(layout) for eviction in self._whole):
            return True
        keys = self._keys.get(layout.namespace)
        return keys is not None and not keys.isdisjoint(unpack_keys(index_keys(layout.namespace, hashes)))

    def due_sweep(self, turn: int) -> Sweep | None:
        """Return the deletions whose uploads have landed, if the ``turn`` writers before this one have left any."""
        landed_by = self._clock() - UPLOAD_S
        oldest = min((each.logged_by for each in self._open.values()), default=math.inf)
        if oldest + TURN_S * (1 + min(turn, TURNS_MAX)) > landed_by:  # the first turn gathers a minute's entries
            return None
        until: Position = {}
        for (origin, number), each in self._open.items():
            if each.logged_by <= landed_by:
                until[origin] = max(number, until.get(origin, 0))
        changes = [each.change for (origin, number), each in self._open.items() if number <= until.get(origin, 0)]
        return Sweep(changes, until)

    def _add(self, entry: Entry, deletion: DeleteBlocks | EvictCaches) -> None:
        if entry.number <= self._swept.get(entry.origin, 0):
            return
        logged_by = self._clock() - entry.age_s
        item = _Open(deletion, logged_by, cost_bytes(entry))
        if self._bytes > BYTES_MAX:
            item = self._widened(entry, deletion, logged_by)
        self._open[entry.origin, entry.number] = item
        self._bytes += item.size_bytes
        self._index(item.change)

    def _widened(self, entry: Entry, deletion: DeleteBlocks | EvictCaches, logged_by: float) -> _Open:
        """Return a gap for a deletion. It replaces the origin's equal gap, so that their number stays small."""
        scopes = scopes_of(deletion)
        gap = Gap.within(scopes.pop()) if len(scopes) == 1 else Gap(Stream.BLOCKS)
        for key in reversed(self._open):
            earlier = self._open[key]
            if earlier.size_bytes:
                break
            if key[0] == entry.origin and earlier.change == gap:
                del self._open[key]
                break
        return _Open(gap, logged_by, 0)

    def _index(self, change: Change) -> None:
        if isinstance(change, DeleteBlocks):
            packed = index_keys(change.namespace, change.keys)
            self._keys.setdefault(change.namespace, set()).update(unpack_keys(packed))
        elif isinstance(change, EvictCaches) and change.selection.prompt is not None:
            for layout, packed in change.selection.prompt:
                self._keys.setdefault(layout.namespace, set()).update(unpack_keys(packed))
        elif isinstance(change, EvictCaches | Gap) and change not in self._whole:
            self._whole.append(change)

    def _close(self, until: Position) -> None:
        for origin, number in until.items():
            self._swept[origin] = max(number, self._swept.pop(origin, 0))
        while len(self._swept) > ABSENT_MAX:
            del self._swept[next(iter(self._swept))]
        remaining = {key: each for key, each in self._open.items() if key[1] > until.get(key[0], 0)}
        if len(remaining) == len(self._open):
            return
        self._open = remaining
        self._bytes = sum(each.size_bytes for each in remaining.values())
        self._keys = {}
        self._whole = []
        for each in remaining.values():
            self._index(each.change)
