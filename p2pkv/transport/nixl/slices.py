"""Divides the arena into the memory regions that are registered with NIXL.

Some NICs limit a region's size, or are slower with regions above 4 GiB. NIXL rejects a descriptor that no single region
covers, and a block can lie anywhere. The slices therefore overlap by the longest descriptor, so that a reader needs no
knowledge of them.
"""

from __future__ import annotations

from typing import Final

DESCRIPTOR_BYTES_MAX: Final = 64 << 20
"""The longest contiguous range that a reader of any version requests. It is part of the peer protocol."""
STRIDE_BYTES: Final = (4 << 30) - 2 * DESCRIPTOR_BYTES_MAX
SLICES_MAX: Final = 136
"""Larger arenas get larger slices, because peers accept only 64 KiB of metadata, with a key per slice and device."""


def slices(arena_bytes: int, stride_bytes: int = STRIDE_BYTES, *, most: int = SLICES_MAX) -> list[range]:
    """Return up to ``most`` byte ranges to register. Each starts at a multiple of ``stride_bytes``."""
    stride_bytes *= -(-arena_bytes // (stride_bytes * max(1, min(most, SLICES_MAX))))
    starts = range(0, max(1, arena_bytes - DESCRIPTOR_BYTES_MAX), stride_bytes)
    return [range(start, min(start + stride_bytes + DESCRIPTOR_BYTES_MAX, arena_bytes)) for start in starts]
