"""Pins the blocks of a lease that this node has refused, until the node that takes the lease has fetched them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from typing import Final

from p2pkv.agent.retention.guard import Guard, Place
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.store.quotas import slot_bytes_in
from p2pkv.types import Layout

HOLDER: Final = (1 << 64) - 2
TRANSIT_S: Final = 10.0
"""Maximum duration of a pin. ``store.lease_ttl_ms`` may shorten it."""
EARLY: Final = 0.9
"""Fraction of its duration after which a pin is released, so that the store does not count it as an expired lease."""
PINS_MAX: Final = 1_024
UNEVICTABLE_SHARE: Final = 0.75
"""Maximum fraction of the arena, and of a tenant's quota, that retained and pinned blocks may take together."""


@dataclass(eq=False, slots=True)
class _Pin:
    tenant: str
    lease_id: str
    namespace: int
    unfetched: set[bytes]
    size_bytes: int
    store_lease: int


class TransitPins:
    """The pins of one node. Runs on the event loop thread."""

    def __init__(self, tiers: Tiers, guard: Guard) -> None:
        self._tiers = tiers
        self._guard = guard
        self._pins: dict[_Pin, asyncio.TimerHandle] = {}

    def add(self, layout: Layout, lease_id: str, hashes: Sequence[bytes]) -> None:
        """Pin the blocks that are in the arena, from the first one on and as far as the limits allow."""
        store, namespace = self._tiers.store, layout.namespace
        present = list(compress(hashes, store.present(namespace, hashes)))
        if not present or len(self._pins) >= PINS_MAX:
            return
        slot_bytes = slot_bytes_in(store, layout)
        keys = present[: self._room_bytes(layout.tenant) // slot_bytes]
        if keys and (pinned := store.pin_range(namespace, keys, TRANSIT_S, time.monotonic(), HOLDER)).lease_id:
            pin = _Pin(layout.tenant, lease_id, namespace, set(keys), len(keys) * slot_bytes, pinned.lease_id)
            self._pins[pin] = asyncio.get_running_loop().call_later(EARLY * pinned.ttl_s, self._end, pin)

    def release(self, tenant: str, lease_id: str, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that these blocks of a lease, or all if ``hashes`` is empty, need no pin any more."""
        for pin in [each for each in self._pins if each.lease_id == lease_id and each.tenant == tenant]:
            if pin.namespace == namespace:
                pin.unfetched.difference_update(hashes)
            if not hashes or not pin.unfetched:
                self._end(pin)

    def clear(self) -> None:
        """End all pins."""
        for pin in list(self._pins):
            self._end(pin)

    def _end(self, pin: _Pin) -> None:
        self._pins.pop(pin).cancel()
        self._tiers.store.release(pin.store_lease, time.monotonic(), HOLDER)

    def _room_bytes(self, tenant: str) -> int:
        def room(limit: int, of: str | None) -> int:
            pinned = sum(each.size_bytes for each in self._pins if of in (None, each.tenant))
            return max(0, int(UNEVICTABLE_SHARE * limit) - pinned - self._guard.used_bytes(Place.MEMORY, tenant=of))

        in_arena, quota = room(self._tiers.arena.capacity_bytes, None), self._tiers.quotas.limit(tenant)
        return in_arena if quota is None else min(in_arena, room(quota, tenant))
