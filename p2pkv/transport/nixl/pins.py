"""Builds and validates PINNED, and converts the per-block form that agents of 1.1.0 and earlier use."""

from __future__ import annotations

from array import array
from typing import Final

from msgspec.structs import replace

from p2pkv.errors import PeerUnavailable
from p2pkv.transport.base import STATUSES, PinnedBlocks
from p2pkv.transport.nixl.reads import OFFSET_BYTES
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv.wire.fields import Extent
from p2pkv.wire.peer import Pinned

_STATUS_OF_FOUND: Final = bytes.maketrans(b"\0\1", bytes([Status.MISS, Status.OK]))
_KNOWN_STATUS: Final = bytes(STATUSES.get(byte, Status.INVALID) for byte in range(256))


def response(held: PinnedBlocks, nixl: str, *, packed: bool) -> Pinned:
    """Return the response to PIN, in the form that the reader asked for."""
    blocks = held.blocks
    statuses = blocks.found[: held.considered].translate(_STATUS_OF_FOUND).ljust(len(blocks), bytes([Status.BUSY]))
    pinned = Pinned(held.lease_id, int(held.ttl_s * 1000), statuses, [], [], blocks.checksums(), nixl)
    if packed:
        return replace(pinned, offsets=blocks.offsets(), block_bytes=blocks.block_bytes)
    length, places = blocks.block_bytes, zip(array("Q", blocks.offsets()), blocks.found, strict=True)
    extents = [Extent(offset, length) if found else Extent(0, 0) for offset, found in places]
    return replace(pinned, extents=extents, generations=array("Q", blocks.generations()).tolist())


def to_packed(pinned: Pinned, count: int) -> Pinned:
    """Return a peer's response for ``count`` blocks in the packed form. Raise PeerUnavailable if it is malformed."""
    offsets, block_bytes = pinned.offsets, pinned.block_bytes
    if pinned.extents:
        offsets = array("Q", [extent.offset for extent in pinned.extents]).tobytes()
        lengths = {extent.length for extent in pinned.extents} - {0}
        block_bytes = lengths.pop() if len(lengths) == 1 else 0
    if not count == len(pinned.statuses) == len(offsets) / OFFSET_BYTES == len(pinned.checksums) / CHECKSUM_BYTES:
        raise PeerUnavailable("the peer's response to PIN has the wrong length for the requested blocks")
    return replace(pinned, statuses=pinned.statuses.translate(_KNOWN_STATUS), offsets=offsets, block_bytes=block_bytes)
