"""Handles an engine's STORE request: copies KV blocks from the engine's shared memory region into the arena."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.agent.cache.service import CacheService
from p2pkv.index.chain import Chain
from p2pkv.store.base import Reservation
from p2pkv.transport.io_workers import CopyOperation
from p2pkv.types import Status
from p2pkv.wire.engine import Done

SLICE_BLOCKS: Final = 256
"""Number of KV blocks of a store request that are processed per batch. One batch occupies the event loop for about 3
ms.
"""


async def store_blocks(
    service: CacheService,
    prompt: Chain,
    region: MappedRegion,
    slots: Sequence[int],
    deadline_s: float,
    is_connected: Callable[[], bool],
) -> Done:
    """Copy the last KV blocks of a prompt from ``slots`` of an engine's shared memory region into the arena.

    ``is_connected`` returns whether the engine is still connected. If the engine disconnects, the copied blocks are
    discarded, because the slots may have changed during the copy.
    """
    deadline = time.monotonic() + deadline_s
    namespace, start = prompt.namespace, len(prompt) - len(slots)
    keys, addresses = prompt.hashes[start:], region.addresses(slots)
    storable = service.blocks.heads.storable(prompt, start)
    statuses: list[Status] = []
    region.acquire()  # between slices, too
    try:
        for first in range(0, storable, SLICE_BLOCKS):
            part = addresses[first : min(first + SLICE_BLOCKS, storable)]
            statuses += await _store_slice(service, prompt, start + first, region, part, deadline, is_connected)
    finally:
        region.release()
    statuses += [
        Status.EXISTS if here else Status.NO_SPACE for here in service.store.present(namespace, keys[storable:])
    ]
    for i, status in enumerate(statuses):
        if status is Status.BUSY and service.store.lookup(namespace, keys[i]) is not None:
            statuses[i] = Status.EXISTS  # its writer has finished (this request, if it has the key twice)
    counts = Counter(statuses)
    stored, duplicate = counts[Status.OK], counts[Status.EXISTS]
    service.stats.record_store(stored=stored, duplicate=duplicate, failed=len(keys) - stored - duplicate)
    return Done(bytes(statuses), bytes(len(keys)), 0, 0)


async def _store_slice(
    service: CacheService,
    prompt: Chain,
    start: int,
    region: MappedRegion,
    addresses: Sequence[int],
    deadline: float,
    is_connected: Callable[[], bool],
) -> list[Status]:
    namespace, end = prompt.namespace, start + len(addresses)
    keys = prompt.hashes[start:end]
    service.blocks.heads.protect(prompt, start, end)
    statuses = [Status.EXISTS] * len(keys)
    reservations: list[tuple[int, Reservation]] = []
    draining = service.state.draining
    for i, key in enumerate(keys):
        if draining and service.store.lookup(namespace, key) is None:
            statuses[i] = Status.NO_SPACE
            continue
        reservation = service.blocks.reserve(namespace, key)
        if isinstance(reservation, Status):
            statuses[i] = reservation
        else:
            reservations.append((i, reservation))
    base = service.blocks.arena.base_address
    items = [(base + reservation.offset, addresses[i], reservation.length) for i, reservation in reservations]
    committed = committed_bytes = discarded = 0
    try:
        copied = await service.io.copy(CopyOperation.COPY_HASH, items, deadline_s=max(0.0, deadline - time.monotonic()))
        connected = is_connected()
        for n, (i, reservation) in enumerate(reservations):
            if copied.ok[n] and connected:
                service.store.commit(reservation, copied.digest(n), time.monotonic())
                statuses[i] = Status.OK
                committed_bytes += reservation.length
            else:
                service.store.abort(reservation)
                late = time.monotonic() >= deadline
                statuses[i] = Status.LOST if not connected else Status.TIMEOUT if late else Status.INVALID
                if connected and not late:
                    region.fail()
                discarded += 1
            committed += 1
    finally:
        service.stats.record_copy(committed_bytes, discarded=discarded)
        for _, reservation in reservations[committed:]:
            service.store.abort(reservation)
        service.blocks.heads.protect(prompt, start, end)  # before the quota is enforced
        service.blocks.stored(namespace, [keys[i] for i, _ in reservations])
    return statuses
