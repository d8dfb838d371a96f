"""Handles an engine's STORE request: copies KV blocks from the engine's shared memory region into the arena."""

from __future__ import annotations

import asyncio
import time
from array import array
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.cache.regions import MappedRegion
from p2pkv.agent.cache.service import CacheService
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.ranges import Ranges
from p2pkv.transport.io_workers import CopyOperation
from p2pkv.types import CHECKSUM_BYTES, Status
from p2pkv.wire.engine import Done

SLICE_BLOCKS: Final = 256
"""Number of KV blocks of a store request that are stored before the eviction policy selects more victims."""
FETCH_WAIT_S: Final = 0.1
"""Maximum time in seconds that a store waits for a fetch of the same blocks. A read that the client has just given up
keeps its slots for a moment, and the recomputed blocks would be refused.
"""

_EXISTS_IF_PRESENT: Final = bytes.maketrans(b"\0\1", bytes([Status.NO_SPACE, Status.EXISTS]))


async def store_blocks(
    service: CacheService,
    batch: StoreBatch,
    region: MappedRegion,
    slots: Sequence[int],
    deadline_s: float,
    is_connected: Callable[[], bool],
) -> Done:
    """Copy a batch of KV blocks from ``slots`` of an engine's shared memory region into the arena.

    ``is_connected`` returns whether the engine is still connected. If the engine disconnects, the copied blocks are
    discarded, because the slots may have changed during the copy.
    """
    deadline = time.monotonic() + deadline_s
    wait_until = time.monotonic() + deadline_s / 4
    namespace, hashes, addresses = batch.blocks.namespace, batch.blocks.hashes, array("Q", region.addresses(slots))
    storable = service.heads.storable(batch)
    statuses = bytearray([Status.NO_SPACE]) * len(hashes)
    region.acquire()  # between slices, too
    try:
        await _wait_for_fetches(service, batch.blocks, min(wait_until, time.monotonic() + FETCH_WAIT_S))
        for start in range(0, storable, SLICE_BLOCKS):
            stop = min(start + SLICE_BLOCKS, storable)
            part, sources = batch.part(start, stop), addresses[start:stop]
            if service.forwarder is not None:
                await service.forwarder.wait_for_room(part.blocks, wait_until - time.monotonic())
            statuses[start:stop] = await _store_slice(service, part, region, sources, deadline, is_connected)
    finally:
        region.release()
    # The writer of a busy block may have finished (this request, if it has the key twice).
    if skipped := Ranges.where(statuses, Status.BUSY) | Ranges.span(storable, len(hashes)):
        skipped.having(service.store.present(namespace, skipped.pick(hashes))).fill(statuses, Status.EXISTS)
    stored, duplicate = statuses.count(Status.OK), statuses.count(Status.EXISTS)
    service.stats.record_store(stored=stored, duplicate=duplicate, failed=len(hashes) - stored - duplicate)
    return Done(bytes(statuses), bytes(len(hashes)), 0, 0)


async def _wait_for_fetches(service: CacheService, blocks: Chain, until: float) -> None:
    fetcher, namespace, positions = service.fetcher, blocks.namespace, Ranges.span(0, len(blocks))
    while fetcher.flights.find(namespace, blocks.hashes, positions) and (left_s := until - time.monotonic()) > 0:
        await asyncio.wait(fetcher.running(namespace), timeout=left_s, return_when=asyncio.FIRST_COMPLETED)


async def _store_slice(
    service: CacheService,
    batch: StoreBatch,
    region: MappedRegion,
    addresses: array[int],
    deadline: float,
    is_connected: Callable[[], bool],
) -> bytearray:
    namespace, hashes, store = batch.blocks.namespace, batch.blocks.hashes, service.store
    service.heads.protect_batch(batch)
    if store.is_fenced(namespace):
        return bytearray([Status.NO_SPACE]) * len(hashes)
    if service.state.draining:
        return bytearray(store.present(namespace, hashes).translate(_EXISTS_IF_PRESENT))
    slots, outcomes = service.blocks.reserve_range(namespace, hashes)
    slots, statuses, reserved = slots.compact(), bytearray(outcomes), Ranges.where(outcomes, Status.OK)
    try:
        if not reserved:
            await asyncio.sleep(0)  # a long request must not occupy the event loop
            return statuses
        copied = await service.io.copy_blocks(
            CopyOperation.COPY_HASH,
            slots.offsets(service.blocks.arena.base_address),
            reserved.pick_words(addresses),
            slots.block_bytes,
            deadline_s=max(0.0, deadline - time.monotonic()),
        )
        connected, now = is_connected(), time.monotonic()
        good = copied.ok if connected else bytes(len(slots))
        store.commit_range(slots.select(good), Ranges.where(good).pick_bytes(copied.digests, CHECKSUM_BYTES), now)
        service.stats.record_copy(good.count(1) * slots.block_bytes, discarded=good.count(0))
        if 0 in good:
            status = Status.LOST if not connected else Status.TIMEOUT if now >= deadline else Status.INVALID
            reserved.having(good, 0).fill(statuses, status)
            if status is Status.INVALID:
                region.fail()
        return statuses
    finally:
        store.abort_range(slots)
        marked = statuses.count(Status.OK) + statuses.count(Status.EXISTS)
        service.heads.protect_batch(batch, marked)  # before the quota is enforced
        service.blocks.stored(namespace, reserved.pick(hashes))
