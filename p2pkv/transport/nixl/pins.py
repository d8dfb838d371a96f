"""Builds and validates PINNED."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from p2pkv.errors import PeerUnavailable
from p2pkv.transport.base import STATUSES, PinnedBlocks
from p2pkv.transport.nixl.reads import OFFSET_BYTES
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv.wire.peer import Pinned

_STATUS_OF_FOUND: Final = bytes.maketrans(b"\0\1", bytes([Status.MISS, Status.OK]))
_KNOWN_STATUS: Final = bytes(STATUSES.get(byte, Status.INVALID) for byte in range(256))


def response(held: PinnedBlocks, nixl: str) -> Pinned:
    """Return the response to PIN."""
    blocks = held.blocks
    statuses = blocks.found[: held.considered].translate(_STATUS_OF_FOUND).ljust(len(blocks), bytes([Status.BUSY]))
    ttl_ms = int(held.ttl_s * 1000)
    return Pinned(
        held.lease_id, ttl_ms, statuses, [], [], blocks.checksums(), nixl, blocks.offsets(), blocks.block_bytes
    )


def validated(pinned: Pinned, count: int) -> Pinned:
    """Return a peer's response for ``count`` blocks, with known statuses. Raise PeerUnavailable if it is malformed."""
    if {len(pinned.statuses), len(pinned.offsets) / OFFSET_BYTES, len(pinned.checksums) / CHECKSUM_BYTES} != {count}:
        raise PeerUnavailable("the peer's response to PIN has the wrong length for the requested blocks")
    return replace(pinned, statuses=pinned.statuses.translate(_KNOWN_STATUS))
