"""An engine's STORE: slots of its region are copied into the arena."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.regions import MappedRegion
from p2pkv.agent.service import CacheService
from p2pkv.store.base import Reservation
from p2pkv.transport.io import Work
from p2pkv.types import Status
from p2pkv.wire.engine import Done

SLICE_BLOCKS: Final = 256
"""Stored at once: some 3 ms of the event loop, in which nobody else is served."""


async def store_blocks(
    service: CacheService,
    namespace: int,
    keys: Sequence[bytes],
    region: MappedRegion,
    slots: Sequence[int],
    deadline_s: float,
    still_there: Callable[[], bool],
) -> Done:
    """Copy slots of a region into the store.

    ``still_there``: whether the engine still waits. Once it does not, its slots may have changed under the copy,
    and nothing of it is published.
    """
    deadline = time.monotonic() + deadline_s
    addresses = region.addresses(slots)
    statuses: list[Status] = []
    region.use()  # between slices, too
    try:
        for first in range(0, len(keys), SLICE_BLOCKS):
            now = slice(first, first + SLICE_BLOCKS)
            statuses += await _store_some(service, namespace, keys[now], region, addresses[now], deadline, still_there)
    finally:
        region.leave()
    service.store.touch(namespace, keys, time.monotonic())  # so that of the chain the tail is evicted first
    for i, status in enumerate(statuses):
        if status is Status.BUSY and service.store.lookup(namespace, keys[i]) is not None:
            statuses[i] = Status.EXISTS  # whoever was writing it is done (this request, if it names it twice)
    counts = Counter(statuses)
    service.stats.stored += counts[Status.OK]
    service.stats.stored_again += counts[Status.EXISTS]
    service.stats.store_failed += len(keys) - counts[Status.OK] - counts[Status.EXISTS]
    return Done(bytes(statuses), bytes(len(keys)), 0, 0)


async def _store_some(
    service: CacheService,
    namespace: int,
    keys: Sequence[bytes],
    region: MappedRegion,
    addresses: Sequence[int],
    deadline: float,
    still_there: Callable[[], bool],
) -> list[Status]:
    statuses = [Status.EXISTS] * len(keys)
    places: list[tuple[int, Reservation]] = []
    for i, key in enumerate(keys):
        if service.draining and service.store.lookup(namespace, key) is None:
            statuses[i] = Status.NO_SPACE
            continue
        place = service.blocks.reserve(namespace, key)
        if isinstance(place, Status):
            statuses[i] = place
        else:
            places.append((i, place))
    base = service.blocks.arena.base_address
    items = [(base + place.offset, addresses[i], place.length) for i, place in places]
    committed = 0
    try:
        copied = await service.io.copy(Work.COPY_HASH, items, deadline_s=max(0.0, deadline - time.monotonic()))
        engine_waits = still_there()
        for n, (i, place) in enumerate(places):
            if copied.ok[n] and engine_waits:
                service.store.commit(place, copied.digest(n), time.monotonic())
                statuses[i] = Status.OK
                service.stats.bytes_stored += place.length
            else:
                service.store.abort(place)
                late = time.monotonic() >= deadline
                statuses[i] = Status.LOST if not engine_waits else Status.TIMEOUT if late else Status.INVALID
                if engine_waits and not late:
                    region.fail()
                service.stats.stores_discarded += 1
            committed += 1
    finally:
        for _, place in places[committed:]:
            service.store.abort(place)
        service.blocks.stored(namespace, [keys[i] for i, _ in places])
    return statuses
