"""Queues an engine's KV blocks to be saved in the background from its GPU pages to the arena.

Each engine has its own queue with one batch in flight, so a stalled engine delays only its own saves. A block stays
queued until it is saved or its GPU page is reused. Each batch has a fixed cost of a few hundred microseconds on the
event loop, so the blocks of consecutive decode steps are saved together.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.hbm.pools import Pool, Pools
from p2pkv.agent.peers.staging import Stager
from p2pkv.agent.placement import LatePages
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.index.chain import Chain
from p2pkv.index.key_map import RecentKeys
from p2pkv.types import Status
from p2pkv.wire.pages import PAGES_MAX

log = logging.getLogger(__name__)

BATCH_S: Final = 0.1
"""Seconds to wait between background saves from GPU memory, so that more KV blocks accumulate. This is about seven
decode steps.
"""
BATCH_BLOCKS: Final = 256
"""Number of queued KV blocks that triggers a background save from GPU memory without waiting for the batching interval.

The effective threshold is ``min(BATCH_BLOCKS, engine GPU pages // 8)``. An engine with few pages reuses them quickly,
so its blocks must be saved sooner.
"""
ROUND_BLOCKS: Final = 16_384
"""Maximum number of KV blocks taken from the queue in one round of background saves from GPU memory. This is enough for
a 262,144-token prompt.

The LRU order of all blocks in a round is updated in one step, so that a prompt's last blocks are evicted before its
first blocks.
"""
FETCH_BYTES: Final = 4 << 30
SAVE_S: Final = 10.0
"""Timeout in seconds for saving one batch of up to :data:`FETCH_BYTES` from GPU memory. Time spent in the queue is not
included.
"""
ATTEMPTS_MAX: Final = 3
"""Maximum number of consecutive attempts to save KV blocks from GPU memory that may time out without saving any block.
At this limit, the blocks are dropped from the queue.

A stalled engine worker uses up only one attempt, however long it stalls, because the next attempt does not start until
the worker responds again.
"""
GROWING_PAGES_MAX: Final = 1 << 12
"""Number of keys in each of two generations. A key matters only until the page's first save."""

CAUSES: Final = {
    "page_reused": "the engine reused their pages first",
    "timeout": "a worker of the engine repeatedly did not copy them in time",
    "no_space": "the arena or the tenant's quota had no free or evictable slot; raise store.capacity or store.quotas",
    "engine_gone": "an engine that saved late has crashed, or was stopped without time to save them",
}
"""Reasons why a KV block was not saved from GPU memory, as a map from the metric label to the log message."""


class DroppedSaves:
    """Counts the KV blocks that could not be saved from GPU memory to the arena, and logs each cause at most once a
    minute.
    """

    def __init__(self) -> None:
        self.blocks = Counter(dict.fromkeys(CAUSES, 0))
        self._log = LimitedLog(log)
        self._growing = RecentKeys[bool](GROWING_PAGES_MAX)

    def on_growing_page(self, block: Chain) -> None:
        """Record a partly filled attention page. Its hash is replaced without notice once its request has filled it."""
        self._growing.assign(block.keys, True)

    def growing(self, blocks: Chain) -> Chain:
        """Return the blocks that are such pages."""
        return blocks.select(self._growing.has(blocks.keys)) if self._growing else blocks[:0]

    def add_reused(self, blocks: Chain) -> None:
        """Record unsaved blocks that have left their pages. A growing page is still saved under its next hash."""
        self.add("page_reused", len(blocks) - len(self.growing(blocks)))

    def add(self, cause: str, blocks: int) -> None:
        """Record that ``blocks`` KV blocks were not saved from GPU memory. ``cause`` is a key of :data:`CAUSES`."""
        if blocks:
            self.blocks[cause] += blocks
            text = f"{blocks} blocks were not saved from HBM to the arena: {CAUSES[cause]}"
            self._log.emit(cause, "", text, logging.WARNING)

    def warn_of_retry(self, blocks: int) -> None:
        """Log a warning that saving KV blocks from GPU memory timed out and will be retried."""
        text = f"saving {blocks} blocks from HBM timed out waiting for an engine worker; it will be retried"
        self._log.emit("retry", "", text, logging.WARNING)


class SaveQueue:
    """Queue of the KV blocks waiting to be saved from one engine's GPU pages to the arena.

    Blocks are deduplicated, and the queue length is limited to twice the engine's number of GPU pages.

    Args:
        select: callback that returns those of the next batch's blocks that are still to be saved.
        on_saved: callback invoked with the namespace and the hashes of each saved batch.

    Attributes:
        serves_drain: whether a drain waits for this queue. Otherwise, a draining node saves nothing.
        handled_batches: the number of batches that have made progress, unlike those that a worker did not copy.
    """

    def __init__(
        self,
        pool: Pool,
        pools: Pools,
        service: CacheService,
        stager: Stager,
        late_pages: LatePages,
        dropped: DroppedSaves,
        select: Callable[[Chain], Chain],
        on_saved: Callable[[int, Sequence[bytes]], None],
    ) -> None:
        self.serves_drain = False
        self.handled_batches = 0
        self._pool = pool
        self._pools = pools
        self._service = service
        self._stager = stager
        self._late_pages = late_pages
        self._dropped = dropped
        self._select = select
        self._on_saved = on_saved
        self._waiting: dict[int, dict[bytes, None]] = {}  # by namespace, oldest first
        self._in_progress = 0  # blocks of the current round that have no outcome yet
        self._timeouts = 0  # consecutive fetches that timed out without saving a block
        self._batch_blocks = max(1, min(BATCH_BLOCKS, pool.spec.pages // 8))
        self._next_batch_at = 0.0
        self._batch_ready = asyncio.Event()
        self._saved: asyncio.Future[None] | None = None  # awaited until the blocks queued so far have an outcome
        self._task: asyncio.Task[None] | None = None

    @property
    def backlog(self) -> int:
        """The number of blocks that are queued or being saved."""
        return self._waiting_blocks() + self._in_progress

    def add(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue consecutive KV blocks for saving from GPU memory. Do nothing if all of them are already in the arena,
        or if the node is draining.
        """
        if self._needs_save(namespace, keys):
            self._enqueue(namespace, keys)

    def add_hit(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue the KV blocks of a prompt prefix to be saved to the arena, after the prefix hit in the engine's own GPU
        prefix cache. Blocks that the engine has not yet reported to the agent are skipped.
        """
        if self._needs_save(namespace, keys):
            self._service.store.touch(namespace, keys, time.monotonic())  # or saving the tail would evict the head
            self._enqueue(namespace, self._pool.holding(namespace, keys))

    def _is_suspended(self) -> bool:
        return self._service.state.draining and not self.serves_drain

    def _needs_save(self, namespace: int, keys: Sequence[bytes]) -> bool:
        return not self._is_suspended() and 0 in self._service.store.present(namespace, keys)

    def _enqueue(self, namespace: int, keys: Sequence[bytes]) -> None:
        self._waiting.setdefault(namespace, {}).update(dict.fromkeys(keys))
        waiting = self._waiting_blocks()
        if waiting > 2 * self._pool.spec.pages:
            self._drop_reused()
        if waiting >= self._batch_blocks:
            self._batch_ready.set()
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def wait_until_saved(self, timeout_s: float) -> None:
        """Save the blocks that are queued now without a pause, and wait for that for at most ``timeout_s``."""
        if self._task is None or not self.backlog:
            return
        if self._saved is None:
            self._saved = asyncio.get_running_loop().create_future()
        self._batch_ready.set()
        await asyncio.wait([self._task, self._saved], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)

    def close(self) -> None:
        """Discard the queued saves from GPU memory, and cancel the background save task.

        A copy that is already in flight still cleans up its reserved arena slots. Each slot is committed, freed, or
        quarantined until the engine worker can no longer write to it.
        """
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()

    def _waiting_blocks(self) -> int:
        return sum(map(len, self._waiting.values()))

    def _drop_reused(self) -> None:
        for namespace, keys in self._waiting.items():
            self._waiting[namespace] = kept = dict.fromkeys(self._pool.holding(namespace, list(keys)))
            reused = Chain.of(namespace, list(itertools.filterfalse(kept.__contains__, keys)))
            self._dropped.add_reused(reused.select(self._service.store.present(namespace, reused.hashes), 0))

    async def _run(self) -> None:
        while self._waiting:
            pause_s = self._next_batch_at - time.monotonic()
            if pause_s > 0:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._batch_ready.wait()
            saved = None
            if self._waiting_blocks() <= ROUND_BLOCKS:
                saved = self._saved
                self._saved = None
            for namespace in list(self._waiting):
                await self._save_round(namespace, self._take_round(namespace))
            if saved is not None:
                saved.set_result(None)
            self._next_batch_at = time.monotonic() + BATCH_S
            is_awaited = self._saved is not None and bool(self._waiting)
            if self._waiting_blocks() < self._batch_blocks and not is_awaited:
                self._batch_ready.clear()

    def _take_round(self, namespace: int) -> list[bytes]:
        """Remove and return a namespace's oldest queued blocks. Copying the rest would take quadratic time."""
        waiting = self._waiting.pop(namespace)
        keys = list(itertools.islice(waiting, ROUND_BLOCKS))
        if len(keys) < len(waiting):
            for key in keys:
                del waiting[key]
            self._waiting[namespace] = waiting
        return keys

    async def _save_round(self, namespace: int, keys: list[bytes]) -> None:
        service = self._service
        if service.loans is not None:
            self._in_progress = len(keys)
            keys = list(await service.loans.not_at_home(namespace, keys))
        block_bytes = service.store.block_bytes(namespace)
        fetch_blocks = max(1, min(PAGES_MAX, FETCH_BYTES // max(1, block_bytes)))
        if surplus := service.heads.prepare_save(namespace, keys):
            self._dropped.add("no_space", len(surplus))
            keys = list(itertools.filterfalse(surplus.__contains__, keys))
            fetch_blocks = min(fetch_blocks, service.heads.part_blocks(namespace))
        for at in range(0, len(keys), fetch_blocks):
            self._in_progress = len(keys) - at
            # After a restart of the agent the scheduler can attach long before its workers do.
            while not self._pools.takes_orders(self._pool):
                await asyncio.sleep(BATCH_S)
            if self._is_suspended() or service.store.is_fenced(namespace):
                break
            if surplus:  # the arena may have fewer usable slots than its size implies
                service.heads.protect_all(namespace, keys[:at])
            part = self._select(Chain.of(namespace, keys[at : at + fetch_blocks]))
            staged = await self._stager.stage(part, SAVE_S, background=True)
            results = {status: list(positions.pick(part.hashes)) for status, positions in staged.items()}
            saved = results.pop(Status.OK, [])
            deleted_meanwhile = self._late_pages.deleted_among(namespace, saved)
            if deleted_meanwhile:
                service.store.delete_range(namespace, deleted_meanwhile)
            service.stats.record_store(stored=len(saved))
            service.stats.record_copy(len(saved) * block_bytes)
            service.blocks.stored(namespace, saved)
            self._on_saved(namespace, saved)
            self._in_progress = max(0, self._in_progress - fetch_blocks)
            self._on_failed(namespace, results, progress=bool(saved))
            if saved or not results or Status.NO_SPACE in results:
                self.handled_batches += 1
            if results and not saved:
                await asyncio.sleep(BATCH_S)  # a full batch of requeued blocks would be retried without a pause
        self._in_progress = 0
        service.heads.protect_all(namespace, keys)  # so that the tail of a chain is evicted first
        if service.loans is not None and service.loans.active:  # a home may have responded meanwhile
            service.loans.on_delivered(Chain.of(namespace, keys))

    def _on_failed(self, namespace: int, failed: dict[Status, list[bytes]], *, progress: bool) -> None:
        """Handle the KV blocks that a background save failed to copy.

        A block that is still in a GPU page is requeued, unless the arena is full or the retry limit is reached. Other
        blocks are counted as dropped.
        """
        timed_out: list[bytes] = []
        for status, keys in failed.items():
            if status is Status.NO_SPACE:
                self._dropped.add("no_space", len(keys))
                continue
            in_pages = self._pool.holding(namespace, keys)
            if status is Status.BUSY:  # a load or a put is writing the same block, and may fail before its deadline
                self._enqueue(namespace, in_pages)
            else:
                self._dropped.add_reused(Chain.of(namespace, list(set(keys).difference(in_pages))))
                timed_out += in_pages
        self._timeouts = 0 if progress else self._timeouts + bool(timed_out)
        if self._timeouts == ATTEMPTS_MAX:
            self._timeouts = 0
            self._dropped.add("timeout", len(timed_out))
        elif timed_out:
            self._dropped.warn_of_retry(len(timed_out))
            self._enqueue(namespace, timed_out)
