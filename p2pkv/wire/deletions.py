"""The entries of the cell's deletion log, and the messages that replicate it. See ``docs/deletion-log.md``."""

from __future__ import annotations

import enum
import hashlib
from functools import lru_cache
from operator import attrgetter
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Layout, namespace_of
from p2pkv.wire.eviction import Selection
from p2pkv.wire.fields import U32, U64, Hashes, Text
from p2pkv.wire.limits import NAME_CHARS_MAX, NODES_MAX
from p2pkv.wire.retention import LeaseId

FEATURE: Final = "deletion-log"
OVERWRITES_FEATURE: Final = "overwrites"
"""The feature flag of an agent that accepts HELD_KEYS."""
SCOPES_MAX: Final = 4_096
STARTS_MAX: Final = 32
HELD_BYTES_MAX: Final = 3 << 20

Position = Annotated[dict[U64, U64], Meta(max_length=NODES_MAX)]
"""A position in the log: the number of the last entry of each origin. A missing origin counts as 0."""


class Stream(enum.IntEnum):
    """A part of the log, and the lowest bit of its origins. Frequent releases must not displace deletions of blocks."""

    BLOCKS = 0
    LEASES = 1


@lru_cache(maxsize=4_096)
def name_digest(name: str) -> int:
    """Return the 64 bits that stand for a tenant or model. A client cannot choose a name with another's digest."""
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest())


class Scope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The caches or leases that an entry may concern. ``tenant`` and ``model`` are digests, and None matches all."""

    stream: Stream
    tenant: U64 | None = None
    model: U64 | None = None
    namespace: U64 | None = None

    def covers(self, layout: Layout) -> bool:
        """Return whether the blocks of a cache are in this scope."""
        return (
            self.stream is Stream.BLOCKS
            and self.tenant in (None, name_digest(layout.tenant))
            and self.model in (None, name_digest(layout.model))
            and self.namespace in (None, namespace_of(layout))
        )


class DeleteBlocks(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """A client's deletion.

    With ``checked``, the origin announces that it will store further PrisKV keys without an entry, if the listed
    agents do not have them: live ones by instance, and absent ones by node ID. For any other agent, this is a gap.

    With ``late_uploads``, no node reads the blocks from shared storage until :class:`UploadsSwept` covers the entry.
    """

    namespace: U64
    keys: Hashes
    checked: Annotated[list[U64], Meta(max_length=NODES_MAX)] | None = None
    late_uploads: bool = False


class EvictCaches(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """An operator's cell-wide eviction."""

    job: U64
    selection: Selection
    older_agents: Annotated[list[U64], Meta(max_length=NODES_MAX)] = []  # unused
    late_uploads: bool = False  # as in DeleteBlocks

    def covers(self, layout: Layout) -> bool:
        """Return whether a cache may have evicted blocks.

        A prompt has keys only for the caches that the coordinator knew. Its model's other caches are emptied.
        """
        if self.selection.prompt is None:
            return self.selection.matches(layout)
        owner = attrgetter("tenant", "model", "lora", "cache_salt")
        return any(owner(each) == owner(layout) for each, _ in self.selection.prompt)


class ReleaseLease(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The release of a retention lease. Create it with :meth:`of`."""

    tenant: Text
    lease_id: LeaseId
    long_tenant: Text = ""

    @classmethod
    def of(cls, tenant: str, lease_id: str) -> ReleaseLease:
        """Return a release. An agent of 1.3.0 takes a long tenant for a gap, so it gets a name that matches none."""
        if len(tenant) <= NAME_CHARS_MAX:
            return cls(tenant, lease_id)
        return cls(f"\0{name_digest(tenant):016x}", lease_id, tenant)

    @property
    def owner(self) -> str:
        """The lease's tenant."""
        return self.long_tenant or self.tenant


class RetireOrigins(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The removal of idle origins from all positions, with the number of each one's last entry."""

    last: Position


class UploadsSwept(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The record that the objects of all entries with ``late_uploads`` up to a position were deleted again.

    It has no scopes, so it removes nothing from an agent that cannot read it.
    """

    until: Position


Deletion = DeleteBlocks | EvictCaches | ReleaseLease | UploadsSwept


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of the log. ``body`` is an encoded :data:`Deletion` or :class:`RetireOrigins`.

    ``scopes`` limits the gap if the entry is dropped or unreadable, and is None from an agent of 1.3.0. ``age_s`` is a
    lower bound.
    """

    origin: U64
    number: U64
    body: bytes
    scopes: Annotated[tuple[Scope, ...], Meta(max_length=SCOPES_MAX)] | None = None
    age_s: float = 0.0


class SummaryRow(msgspec.Struct, frozen=True, array_like=True):
    """The last of an origin's dropped entries in a scope, and a lower bound of its age.

    Rows with the number 0 form a pool of scopes. A stream in place of a scope stands for its pooled scopes.
    """

    origin: U64
    number: U64
    scope: Scope | Stream
    age_s: float = 0.0


class Start(msgspec.Struct, frozen=True, array_like=True):
    """The start of an agent, and the interval of the writer's monotonic clock in which it happened."""

    id: U32
    earliest_s: float
    latest_s: float


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """What follows a position in the log.

    ``dropped`` has the origins whose next entries the log no longer has, each with the number of the last such entry.
    ``retired`` is set only with ``dropped``. ``summary`` has the scopes of the dropped entries, and is None from an
    agent of 1.3.0.
    """

    entries: list[Entry] = []
    dropped: Position = {}
    retired: Position = {}
    summary: list[SummaryRow] | None = None

    def __bool__(self) -> bool:
        return bool(self.entries or self.dropped)


class Append(msgspec.Struct, frozen=True, array_like=True):
    """Request to apply an entry that the sender has just created. The response is APPENDED."""

    entry: Entry


class Appended(msgspec.Struct, frozen=True, array_like=True):
    """Response to APPEND: the deleted blocks that existed, or the number of blocks in the released lease.

    With ``behind``, the receiver has not applied the entry, because it lacks earlier ones.
    ``shared_succeeded`` says whether it has deleted the blocks from shared storage, and is nil if it has none.
    ``late_uploads`` says that the receiver knows of an upload that may land after the deletion.
    """

    keys: Hashes = []
    released_blocks: U64 = 0
    behind: bool = False
    shared_succeeded: bool | None = None
    late_uploads: bool = False


class SyncLog(msgspec.Struct, frozen=True, array_like=True):
    """Request to apply a batch, and to return what follows the sender's position. The response is LOG_SYNCED."""

    position: Position
    batch: Batch
    age_s: float  # unused, because the batch has its own ages
    starts: Annotated[list[U32], Meta(max_length=STARTS_MAX)] = []  # those whose times the sender wants


class LogSynced(msgspec.Struct, frozen=True, array_like=True):
    """Response to SYNC_LOG. ``applied`` is the position up to which the blocks are gone, or None during startup."""

    position: Position
    batch: Batch
    age_s: float
    applied: Position | None
    starts: Annotated[list[Start], Meta(max_length=2 * STARTS_MAX)] = []  # the requested ones and the sender's own
    now_s: float = 0.0  # by the clock in ``starts``


class HeldKeys(msgspec.Struct, frozen=True, array_like=True):
    """The packed index keys of all PrisKV keys that a stopping agent has. The response is an empty DELETED."""

    keys: Annotated[bytes, Meta(max_length=HELD_BYTES_MAX)]
