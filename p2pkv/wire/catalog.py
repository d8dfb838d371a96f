"""Messages through which a node's engines learn which blocks to report in their own KV events.

Routers identify a block by its tokens, which only the engine that computed or loaded it knows. That engine gives the
agent a *description*, which the agent keeps in its *catalog* and passes on without decoding it.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Tier
from p2pkv.wire.fields import U32, U64

FEATURE: Final = "block-catalog"
"""Feature of an agent that accepts SYNC_CATALOG."""
BATCH_BLOCKS: Final = 1_024
"""Maximum number of blocks in a message. They occupy either side for about 2 ms."""
BATCH_BYTES: Final = 256 << 10
"""Maximum size of a description. A message takes no further block once its descriptions have this size."""

Description = Annotated[bytes, Meta(max_length=BATCH_BYTES)]


class DescribedBlock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A block's description, with its index hash and that of the preceding block, if there is one."""

    block: U64
    parent: U64 | None
    description: Description


class BlockChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A block's index hash and its current tier: DRAM (which includes the node's GPU pages), SSD or GONE."""

    block: U64
    tier: Tier
    description: Description = b""


class SyncCatalog(msgspec.Struct, frozen=True, array_like=True):
    """Request to add descriptions to the catalog, and to ``read`` its next changes. The response is CATALOG_CHANGES.

    A connection's first read of a namespace starts a snapshot, as does a read with ``restart``. ``dropped_blocks`` is
    the number of descriptions that the engine has discarded since its last request.
    """

    namespace: U64
    described: Annotated[list[DescribedBlock], Meta(max_length=BATCH_BLOCKS)]
    read: bool
    restart: bool = False
    dropped_blocks: U32 = 0


class CatalogChanges(msgspec.Struct, frozen=True, array_like=True):
    """Response to SYNC_CATALOG. A change may repeat a block's known tier.

    Blocks that are not listed between ``starts_snapshot`` and ``ends_snapshot``, both inclusive, are gone. The agent
    also starts a snapshot if the engine has fallen too far behind.
    """

    changes: Annotated[list[BlockChange], Meta(max_length=BATCH_BLOCKS)]
    has_more: bool = False
    starts_snapshot: bool = False
    ends_snapshot: bool = False
