"""Keeps copies of blocks that disks already have from displacing a node's own prompts in memory.

With sessions of twice the host memory behind p2pkv's router, these rules together lowered disk reads by a quarter and
disk writes by two fifths (``capacity-ssd``, one run).
"""

from __future__ import annotations

import asyncio
from typing import Final

from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges

STAGED_HOLD_S: Final = 0.1
"""Time in seconds that a peer has to lease the blocks that were staged for it. It needs one round trip."""


class DiskCopies:
    """The pool's rules for a node with a disk tier. Runs on the event loop thread."""

    def __init__(self, tiers: Tiers) -> None:
        self._tiers = tiers

    def refuses_forwards(self, namespace: int) -> bool:
        """Return whether forwarded prompts may use only this node's free memory.

        The members of a pool have the same kinds of tiers, so the sender's disk keeps its prompt in any case. On a busy
        node, taking it over would only cause a disk read of another prompt.
        """
        disk = self._tiers.blocks.disk
        return disk is not None and disk.demotion.keeps_everything(namespace) and self._tiers.peer_disks.is_busy

    def on_staged(self, blocks: Chain) -> None:
        """Evict blocks first that were read from disk only for a peer, whose memory will have them too."""
        if self._tiers.blocks.disk is not None:
            asyncio.get_running_loop().call_later(STAGED_HOLD_S, self._mark_as_spare, blocks)

    def _mark_as_spare(self, blocks: Chain) -> None:
        disk = self._tiers.blocks.disk
        advisor = self._tiers.eviction.pooled(blocks.namespace)
        if disk is not None and advisor is not None:
            advisor.borrow(blocks.pick(Ranges.where(disk.has(blocks.keys))))
