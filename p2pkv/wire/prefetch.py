"""The message with which a router has an agent load a waiting request's prefix. See ``docs/router.md``."""

from __future__ import annotations

from typing import Final

import msgspec

from p2pkv.types import Layout
from p2pkv.wire.fields import U32, Hashes

FEATURE: Final = "prefetch"


class PrefetchBlocks(msgspec.Struct, frozen=True, array_like=True):
    """Request to load blocks into the receiver's memory at background priority. The response is BLOCKS_PREFETCHED."""

    layout: Layout
    keys: Hashes


class BlocksPrefetched(msgspec.Struct, frozen=True, array_like=True):
    """Response to PREFETCH_BLOCKS, sent when the load has ended: the number of blocks that it has added."""

    blocks: U32
