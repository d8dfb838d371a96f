"""Takes over the blocks that an earlier run has left in memory and on disk."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Final

from p2pkv.agent.placement import TierPlacement
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.errors import P2PKVError
from p2pkv.store.discards import describe_blocks

CATCH_UP_PAUSE_S: Final = 0.02


def recover_arena(blocks: LocalBlocks, placement: TierPlacement) -> Coroutine[None, None, None]:
    """Return the work that applies quotas and demotion to an adopted arena in steps, which the caller must run."""
    if placement.quotas:
        for text in placement.quotas.describe_excess(blocks.store):
            blocks.discards.report(text)
    placement.pressure.begin_catch_up()
    return _catch_up(blocks, placement)


async def _catch_up(blocks: LocalBlocks, placement: TierPlacement) -> None:
    while placement.pressure.advance():
        blocks.publish()
        await asyncio.sleep(CATCH_UP_PAUSE_S)


def recover_disk(blocks: LocalBlocks, disk: DiskTier) -> None:
    """Register the layouts that are on disk, and announce their blocks."""
    for layout in disk.store.layouts():
        described = describe_blocks(disk.store.count(layout.namespace), layout)
        if not blocks.layouts.allows(layout.tenant):  # a peer's read would stage its blocks in the arena
            blocks.announcer.exclude_on_disk(layout.namespace)
            blocks.discards.report(f"the disk's {described} are not served: the tenant is not in engine.tenants")
            continue
        try:
            blocks.layouts.adopt(layout)
        except P2PKVError as error:  # its blocks do not fit in this arena, or the table is full
            blocks.discards.report(f"the disk's {described} are not served: {error.problem}")
    for text in disk.quotas.describe_excess(disk.store):
        blocks.discards.report(text)
    blocks.publish()
