"""The entries of the cell's deletion log, and the messages that replicate it. See ``docs/deletion-log.md``."""

from __future__ import annotations

from operator import attrgetter
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Layout
from p2pkv.wire.eviction import Selection
from p2pkv.wire.fields import U64, Hashes, Name
from p2pkv.wire.limits import NODES_MAX
from p2pkv.wire.retention import LeaseId

FEATURE: Final = "deletion-log"

Position = Annotated[dict[U64, U64], Meta(max_length=NODES_MAX)]
"""A position in the log: the number of the last entry of each origin. A missing origin counts as 0."""


class DeleteBlocks(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """A client's deletion."""

    namespace: U64
    keys: Hashes


class EvictCaches(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """An operator's cell-wide eviction."""

    job: U64
    selection: Selection
    older_agents: Annotated[list[U64], Meta(max_length=NODES_MAX)] = []  # those without the log that have evicted

    def covers(self, layout: Layout) -> bool:
        """Return whether a cache may have evicted blocks.

        A prompt has keys only for the caches that the coordinator knew. Its model's other caches are emptied.
        """
        if self.selection.prompt is None:
            return self.selection.matches(layout)
        owner = attrgetter("tenant", "model", "lora", "cache_salt")
        return any(owner(each) == owner(layout) for each, _ in self.selection.prompt)


class ReleaseLease(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The release of a retention lease."""

    tenant: Name
    lease_id: LeaseId


class RetireOrigins(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The removal of idle origins from all positions, with the number of each one's last entry."""

    last: Position


Deletion = DeleteBlocks | EvictCaches | ReleaseLease


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of the log. ``body`` is an encoded :data:`Deletion` or :class:`RetireOrigins`."""

    origin: U64
    number: U64
    body: bytes


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """What follows a position in the log.

    ``dropped`` has the origins whose next entries the log no longer has, each with the number of the last such entry.
    ``retired`` is set only with ``dropped``.
    """

    entries: list[Entry] = []
    dropped: Position = {}
    retired: Position = {}

    def __bool__(self) -> bool:
        return bool(self.entries or self.dropped)


class Append(msgspec.Struct, frozen=True, array_like=True):
    """Request to apply an entry that the sender has just created. The response is APPENDED."""

    entry: Entry


class Appended(msgspec.Struct, frozen=True, array_like=True):
    """Response to APPEND: the deleted blocks that existed, or the number of blocks in the released lease.

    With ``behind``, the receiver has not applied the entry, because it lacks earlier ones.
    """

    keys: Hashes = []
    released_blocks: U64 = 0
    behind: bool = False


class SyncLog(msgspec.Struct, frozen=True, array_like=True):
    """Request to apply a batch, and to return what follows the sender's position. The response is LOG_SYNCED."""

    position: Position
    batch: Batch
    age_s: float  # the time since the sender's log last grew, so all of its entries are older


class LogSynced(msgspec.Struct, frozen=True, array_like=True):
    """Response to SYNC_LOG. ``applied`` is the position up to which the blocks are gone, or None during startup."""

    position: Position
    batch: Batch
    age_s: float
    applied: Position | None
