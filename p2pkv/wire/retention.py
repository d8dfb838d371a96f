"""Messages that keep a prefix in the cache for a limited time. See ``docs/retention.md``.

An engine sends RETAIN and END_RETENTION to its agent. That agent sends GRANT and REVOKE to the nodes that hold the
lease. A router sends PLACE_LEASE and END_LEASE to any agent, which then acts as it does for an engine. Peer messages
are sent only to agents that advertise :data:`FEATURE`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Annotated, Final, TypeVar

import msgspec
from msgspec import Meta

from p2pkv.types import Layout
from p2pkv.wire.fields import U32, U64, Hashes, Name, Text
from p2pkv.wire.limits import KEYS_MAX, NAME_CHARS_MAX

FEATURE: Final = "retention"
PARTS_FEATURE: Final = "retention-parts"
"""The feature flag of agents that accept the field ``more``."""
DEFAULT_TTL_S: Final = 300.0
PARTS_MAX: Final = 128
CALL_BLOCKS_MAX: Final = 3 * KEYS_MAX
"""Maximum number of blocks in all parts of one request, so that it fits in a frame."""

_Cache = TypeVar("_Cache")

LeaseId = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]


def in_requests(parts: Iterable[tuple[_Cache, list[bytes]]]) -> Iterator[list[tuple[_Cache, list[bytes]]]]:
    """Group the parts of a prompt into as few requests as possible."""
    group: list[tuple[_Cache, list[bytes]]] = []
    for part in parts:
        if len(group) == PARTS_MAX or sum(len(keys) for _, keys in (*group, part)) > CALL_BLOCKS_MAX:
            yield group
            group = []
        group.append(part)
    if group:
        yield group


class Retain(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to keep blocks somewhere in the cell for ``ttl_ms``. The response is RETAINED."""

    namespace: U64
    keys: Hashes
    lease_id: LeaseId
    ttl_ms: U32
    more: Annotated[list[tuple[U64, Hashes]], Meta(max_length=PARTS_MAX)] = []  # granted or refused with ``keys``


class Retained(msgspec.Struct, frozen=True, array_like=True):
    """Response to RETAIN or PLACE_LEASE: the node that keeps the blocks, for how long, and how many it has so far."""

    node: U64
    ttl_ms: U32
    blocks: U32


class EndRetention(msgspec.Struct, frozen=True, array_like=True):
    """An engine's request to end a lease of the namespace's tenant everywhere. The response is RETENTION_ENDED."""

    namespace: U64
    lease_id: LeaseId


class RetentionEnded(msgspec.Struct, frozen=True, array_like=True):
    """Response to END_RETENTION or END_LEASE: the number of blocks in the lease, and of nodes that did not respond."""

    blocks: U64
    unreachable: U32


class PlaceLease(msgspec.Struct, frozen=True, array_like=True):
    """A router's request to keep blocks somewhere in the cell for ``ttl_ms``. The response is RETAINED."""

    layout: Layout
    keys: Hashes
    lease_id: LeaseId
    ttl_ms: U32
    more: Annotated[list[tuple[Layout, Hashes]], Meta(max_length=PARTS_MAX)] = []  # granted or refused with ``keys``
    age_ms: U32 | None = None  # the time for which the router has delayed the request


class EndLease(msgspec.Struct, frozen=True, array_like=True):
    """A router's request to end a lease everywhere. The response is RETENTION_ENDED."""

    tenant: Text
    lease_id: LeaseId


class Grant(msgspec.Struct, frozen=True, array_like=True):
    """Request that the receiver keep blocks, and fetch those that it lacks. The response is GRANTED.

    ``stamp`` is the expiry time in Unix milliseconds by the sender's clock. It only orders the grants of one lease.

    With ``reserves_for``, this is a short lease that only reserves room for the lease of that ID. The grant that
    follows names it as its ``reservation``.

    ``age_ms`` is the time since the lease was requested. If it was released in that time, the receiver keeps nothing.
    """

    layout: Layout
    keys: Hashes
    lease_id: LeaseId
    ttl_ms: U32
    stamp: U64
    reserves_for: Name = ""
    reservation: Name = ""
    age_ms: U32 = 0


class Granted(msgspec.Struct, frozen=True, array_like=True):
    """Response to GRANT: a byte per block that is 1 if it is now protected, and the duration that was granted."""

    protected: Annotated[bytes, Meta(max_length=KEYS_MAX)]
    ttl_ms: U32


class Revoke(msgspec.Struct, frozen=True, array_like=True):
    """Request to end a lease. The response is REVOKED.

    If ``keys`` is not empty, another node has taken these blocks over. Only they are released then, and only from
    grants with an earlier ``stamp``, so that concurrent renewals cannot cancel each other. ``ttl_ms`` is the duration
    that the other node has granted. A grant with more time left stays, so that a wrong clock cannot shorten a lease.
    """

    tenant: Text
    lease_id: LeaseId
    namespace: U64 = 0
    keys: Hashes = []
    stamp: U64 = 0
    ttl_ms: U32 = 0xFFFFFFFF  # absent up to 1.2.0


class Revoked(msgspec.Struct, frozen=True, array_like=True):
    """Response to REVOKE, with the number of blocks that were removed from the lease."""

    blocks: U64
