"""Takes over the blocks of draining peers."""

from __future__ import annotations

import time
from typing import Final

from p2pkv.agent.tiers.intake import Intake
from p2pkv.fetch.plan import Source
from p2pkv.store.dram import DramStore
from p2pkv.types import Status, Tier
from p2pkv.wire.hand_over import HandedOver, HandOver

TIMEOUT_MAX_S: Final = 60.0


class TakeOver:
    """The receiving side of drains. Runs on the event loop thread."""

    def __init__(self, store: DramStore, intake: Intake) -> None:
        self._store = store
        self._intake = intake
        self._admission = intake.admission

    async def take(self, node: int, request: HandOver) -> tuple[HandedOver, int]:
        """Pull a draining peer's blocks. Return the response, and the number of blocks that arrived."""
        layout, timeout_s = request.layout, min(request.timeout_ms / 1000, TIMEOUT_MAX_S)
        self._admission.check(layout)
        began, arrived, refused = time.monotonic(), 0, set[bytes]()
        if timeout_s:
            admitted = self._admission.admit_hand_over(node, layout, request.hashes, began)
            charged, source = len(admitted.hashes), Source(node, Tier.SSD if request.on_disk else Tier.DRAM)
            arrived = await self._intake.pull(admitted, timeout_s, source)
            self._admission.refund_hand_over(node, layout, charged - arrived, time.monotonic())
            refused.update(admitted.refused)
        else:  # the final check, coldest batch first; otherwise the hottest blocks, which came first, would go first
            self._store.touch(layout.namespace, request.hashes, began)
        failed = Status.TIMEOUT if 0 < timeout_s <= time.monotonic() - began else Status.MISS
        present = zip(request.hashes, self._store.present(layout.namespace, request.hashes), strict=True)
        statuses = bytes(Status.OK if here else Status.NO_SPACE if key in refused else failed for key, here in present)
        return HandedOver(statuses), arrived
