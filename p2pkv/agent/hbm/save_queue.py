"""Background saves: the blocks of one engine that wait to be copied from its pages into the arena.

Each pool has its own queue with one fetch in flight, so a stalled engine delays only its own saves. A block waits for
as long as its page holds it. A fetch has a fixed cost of some hundred microseconds on the event loop, so the few blocks
of consecutive decode steps are saved together.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from p2pkv.agent.hbm.pools import Pool, Pools
from p2pkv.agent.service import CacheService
from p2pkv.agent.staging import Stager
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.types import Status
from p2pkv.wire.pages import PAGES_MAX

log = logging.getLogger(__name__)

BATCH_S: Final = 0.1
"""The pause after a save, in which more blocks collect: about seven decode steps."""
BATCH_BLOCKS: Final = 256
"""This many waiting blocks end the pause early. So does an eighth of the pool, since a small pool is reused soon."""
ROUND_BLOCKS: Final = 16_384
"""Blocks that are marked as used together, so that the tail is evicted first: a prompt of 262,144 tokens."""
FETCH_BYTES: Final = 4 << 30
SAVE_S: Final = 10.0
"""The deadline of one fetch of at most :data:`FETCH_BYTES`. Time in the queue does not count."""

CAUSES: Final = {
    "page_reused": "the engine reused their pages first",
    "timeout": "a worker of the engine did not copy them in time, or disconnected",
    "no_space": "the arena had no free or evictable slot; raise store.capacity",
}
"""Why a block was not saved: the metric's label, and the text of the log line."""


class DroppedSaves:
    """Counts the blocks that were not saved, and logs each cause at most once a minute."""

    def __init__(self) -> None:
        self.blocks = Counter(dict.fromkeys(CAUSES, 0))
        self._log = LimitedLog(log)

    def add(self, cause: str, blocks: int) -> None:
        """Record ``blocks`` more for one of :data:`CAUSES`."""
        if blocks:
            self.blocks[cause] += blocks
            text = f"{blocks} blocks were not saved from HBM to the arena: {CAUSES[cause]}"
            self._log.say(cause, "", text, logging.WARNING)


class SaveQueue:
    """The pending saves of one pool. It holds each block once, and at most twice as many as the pool has pages."""

    def __init__(self, pool: Pool, pools: Pools, service: CacheService, stager: Stager, dropped: DroppedSaves) -> None:
        self._pool = pool
        self._pools = pools
        self._service = service
        self._stager = stager
        self._dropped = dropped
        self._waiting: dict[int, dict[bytes, None]] = {}  # by namespace, oldest first
        self._taken = 0  # of the round in progress, the blocks that are not settled yet
        self._batch_blocks = max(1, min(BATCH_BLOCKS, pool.told.pages // 8))
        self._batch_ready = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def backlog(self) -> int:
        """Blocks that are waiting or being saved."""
        return self._waiting_blocks() + self._taken

    def add(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue a chain of the pool's blocks, unless the arena has all of them or the node is draining."""
        if self._needs_saving(namespace, keys):
            self._enqueue(namespace, keys)

    def add_hit(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Like :meth:`add`, for a prefix that the engine hit. Blocks that it has not announced yet are left out."""
        if self._needs_saving(namespace, keys):
            self._service.store.touch(namespace, keys, time.monotonic())  # or saving the tail would evict the head
            self._enqueue(namespace, self._pool.holding(namespace, keys))

    def _needs_saving(self, namespace: int, keys: Sequence[bytes]) -> bool:
        return not self._service.draining and 0 in self._service.store.present(namespace, keys)

    def _enqueue(self, namespace: int, keys: Sequence[bytes]) -> None:
        self._waiting.setdefault(namespace, {}).update(dict.fromkeys(keys))
        waiting = self._waiting_blocks()
        if waiting > 2 * self._pool.told.pages:
            self._drop_reused()
        if waiting >= self._batch_blocks:
            self._batch_ready.set()
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    def close(self) -> None:
        """Stop saving. A fetch in flight still commits, releases or quarantines its slots."""
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()

    def _waiting_blocks(self) -> int:
        return sum(map(len, self._waiting.values()))

    def _drop_reused(self) -> None:
        for namespace, keys in self._waiting.items():
            self._waiting[namespace] = kept = dict.fromkeys(self._pool.holding(namespace, list(keys)))
            reused = [key for key in keys if key not in kept]
            self._dropped.add("page_reused", self._service.store.present(namespace, reused).count(0))

    async def _run(self) -> None:
        while self._waiting:
            for namespace in list(self._waiting):
                waiting = iter(self._waiting.pop(namespace))
                keys = list(itertools.islice(waiting, ROUND_BLOCKS))
                if rest := dict.fromkeys(waiting):
                    self._waiting[namespace] = rest
                await self._save_round(namespace, keys)
            if self._waiting_blocks() < self._batch_blocks:
                self._batch_ready.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(BATCH_S):
                        await self._batch_ready.wait()

    async def _save_round(self, namespace: int, keys: list[bytes]) -> None:
        service = self._service
        block_bytes = service.store.block_bytes(namespace)
        most = max(1, min(PAGES_MAX, FETCH_BYTES // max(1, block_bytes)))
        for at in range(0, len(keys), most):
            self._taken = len(keys) - at
            # After a restart of the agent the scheduler can attach long before its workers do.
            while not self._pools.takes_orders(self._pool):
                await asyncio.sleep(BATCH_S)
            if service.draining:
                break
            results = await self._stager.stage(namespace, keys[at : at + most], SAVE_S, background=True)
            saved = results.pop(Status.OK, [])
            service.stats.stored += len(saved)
            service.stats.bytes_stored += len(saved) * block_bytes
            service.blocks.stored(namespace, saved)
            self._on_failed(namespace, results, progress=bool(saved))
        self._taken = 0
        service.store.touch(namespace, keys, time.monotonic())  # so that the tail of a chain is evicted first

    def _on_failed(self, namespace: int, failed: dict[Status, list[bytes]], *, progress: bool) -> None:
        """Count the blocks that a fetch did not save. If it was only slow, requeue those still in pages."""
        for status, keys in failed.items():
            if status is Status.NO_SPACE:
                self._dropped.add("no_space", len(keys))
            elif status is not Status.BUSY:  # BUSY: a load is writing the same block into the arena
                in_pages = self._pool.holding(namespace, keys)
                self._dropped.add("page_reused", len(keys) - len(in_pages))
                if progress:
                    self._enqueue(namespace, in_pages)
                else:
                    self._dropped.add("timeout", len(in_pages))
