"""Takes over the blocks of draining peers. They may evict older blocks, up to a limit that all such peers share."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.placement.admission import Admitted, Room
from p2pkv.agent.tiers.intake import Intake
from p2pkv.fetch.plan import Source
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout, Status, Tier
from p2pkv.wire.hand_over import HandedOver, HandOver

LEAVING_SHARE: Final = 0.25
"""Fraction of the arena that draining peers may fill together if that requires evictions. With a much larger share, the
later blocks of a hand-over would evict its earlier ones.
"""
HAND_OVER_S: Final = 60.0
"""Time in seconds after a draining peer's last accepted request for which its blocks count against that fraction."""


class TakeOver:
    """The receiving side of drains. Runs on the event loop thread."""

    def __init__(self, store: DramStore, intake: Intake) -> None:
        self._store = store
        self._intake = intake
        self._taken: dict[int, tuple[int, float]] = {}  # by draining peer: accepted bytes, and their expiry

    def admit(self, node: int, layout: Layout, hashes: Sequence[bytes]) -> Admitted:
        """Admit as many of a draining peer's blocks as the arena will keep."""
        now = time.monotonic()
        self._taken = {peer: entry for peer, entry in self._taken.items() if entry[1] > now}
        share = int(LEAVING_SHARE * self._intake.capacity_bytes) if self._store.evicts else 0
        room = Room(arena_bytes=max(0, share - sum(size for size, _ in self._taken.values())))
        admitted = self._intake.admit(layout, hashes, room)
        self._charge(node, layout, len(admitted.hashes))
        return admitted

    async def take(self, node: int, request: HandOver) -> tuple[HandedOver, int]:
        """Pull a draining peer's blocks. Return the response, and the number of blocks that arrived."""
        layout, timeout_s = request.layout, min(request.timeout_ms / 1000, HAND_OVER_S)
        self._intake.check(layout)
        began, arrived, refused = time.monotonic(), 0, set[bytes]()
        if timeout_s:
            admitted = self.admit(node, layout, request.hashes)
            charged, source = len(admitted.hashes), Source(node, Tier.SSD if request.on_disk else Tier.DRAM)
            arrived = await self._intake.pull(admitted, timeout_s, source)
            self._charge(node, layout, arrived - charged)
            refused.update(admitted.refused)
        else:  # the final check, coldest batch first; otherwise the hottest blocks, which came first, would go first
            self._store.touch(layout.namespace, request.hashes, began)
        failed = Status.TIMEOUT if 0 < timeout_s <= time.monotonic() - began else Status.MISS
        present = zip(request.hashes, self._store.present(layout.namespace, request.hashes), strict=True)
        statuses = bytes(Status.OK if here else Status.NO_SPACE if key in refused else failed for key, here in present)
        return HandedOver(statuses), arrived

    def _charge(self, node: int, layout: Layout, blocks: int) -> None:
        if blocks:
            size = self._taken.get(node, (0, 0.0))[0] + blocks * slot_bytes_for(layout.block_bytes)
            self._taken[node] = max(0, size), time.monotonic() + HAND_OVER_S
