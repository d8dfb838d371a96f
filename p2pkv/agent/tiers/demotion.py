"""Demotion: writes KV blocks to a lower tier in the background, before they are evicted from memory.

By default, a block is demoted only if it was read after insertion, or was reinserted soon after eviction. This excludes
blocks that are used only once. Eviction never waits for a write: if the lower tier is too slow, blocks are evicted
without being written.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, Literal, NamedTuple

from p2pkv._native import WriteQueue
from p2pkv.agent.tiers.promotion import shutdown_pool
from p2pkv.agent.tiers.quotas import Quotas
from p2pkv.agent.tiers.tier_order import TierOrder
from p2pkv.index.prefix import PrefixIndex
from p2pkv.ranges import Ranges
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockRange, slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import LowerTier, WriteOutcome
from p2pkv.types import Tier

log = logging.getLogger(__name__)

COLD_SHARE: Final = 0.25
"""Fraction of the arena whose KV blocks are written to a lower storage tier ahead of eviction. The fraction covers the
blocks that are next in the eviction order.
"""
BATCH_BLOCKS_MAX: Final = 256
BATCH_BYTES_MAX: Final = 128 << 20
"""Maximum size of the range that one thread writes at a time. Each batch costs the event loop about 0.2 ms."""
BATCH_S: Final = 0.1
"""Seconds after which a thread returns the rest of its batch to the queue. Deletions and shutdown wait for batches."""
THREADS: Final = 4
"""Number of threads per storage device that write KV blocks to a lower storage tier."""
EVICTED_KEYS_MAX: Final = 1_000_000
"""Maximum number of keys per generation in the history of recently evicted KV blocks.

The history consists of a current and a previous generation. When the current generation is full, the previous
generation is discarded. Each key takes about 17 bytes.
"""
DAY_S: Final = 86_400.0
WARN_S: Final = 600.0
"""Minimum interval in seconds between warnings that a lower tier rejects the blocks of a KV-cache layout."""
SWEEP_S: Final = 0.5
"""Minimum interval in seconds between sweeps that remove evicted KV blocks from the demotion queue and its bookkeeping.
"""
SEARCH_FACTOR: Final = 8
SEARCH_BLOCKS_MIN: Final = 1_024
"""A read looks for written blocks among ``SEARCH_FACTOR`` times as many victims as it needs, but at least this many."""
_NOT: Final = bytes([1]) + bytes(255)


class _FollowUp(enum.IntEnum):
    """What the queue does with a block after a write attempt. Mirrors native/disk/write_queue.hpp."""

    FORGET = 0
    RETRY_NOW = 1
    RETRY_IF_OFFERED = 2  # it is lost if it leaves memory before that
    NEVER_AGAIN = 3  # for as long as it stays in memory
    LOST = 4


class Writers(NamedTuple):
    """The writer threads of a tier that adapts their number. ``limit`` returns the current one for a block size."""

    threads_max: int
    limit: Callable[[int], int]


class RecentlyEvicted:
    """Remembers the keys of recently evicted KV blocks.

    To bound memory, the keys are kept in two generations. The older generation is discarded when the newer generation
    is full.
    """

    def __init__(self, keys_max: int = EVICTED_KEYS_MAX) -> None:
        self._keys_max = keys_max
        self._keys = PrefixIndex(max_nodes=2)
        self._generation = 0

    def add(self, keys: bytes) -> None:
        """Record KV blocks as evicted. ``keys`` holds the blocks' 8-byte index keys, concatenated."""
        if self._keys.count(self._generation) >= self._keys_max:
            self._generation = 1 - self._generation
            self._keys.remove_node(self._generation)
        self._keys.apply(self._generation, keys, Tier.DRAM)

    def has(self, keys: bytes) -> bytes:
        """Return one flag per KV block, which is true if the block was evicted recently. ``keys`` holds the blocks'
        8-byte index keys, concatenated.
        """
        return self._keys.contains_any(keys)


def cold_blocks(store: DramStore, share: float = COLD_SHARE) -> list[BlockRange]:
    """Return the KV blocks that have become demotion candidates since the last call, by namespace. A block becomes a
    candidate when it reaches the cold end of the arena's eviction order.
    """
    return store.core.cool_ranges(share)


class Demotion:
    """Writes KV blocks from memory to one lower storage tier. Runs on the event loop thread, and performs the writes in
    its own thread pool.

    Args:
        write: the write policy. "all" writes every block that is close to eviction. "reused" writes such a block only
            if the block was reused. "through" acts like "all", and also writes each block as soon as an engine stores
            it. "none" writes nothing.
        write_max: maximum number of bytes to write per day, or 0 for no limit.
        stop_s: maximum time in seconds spent writing in-memory blocks at shutdown. The most recently used blocks are
            written first.
        writers: replaces the fixed number of threads per device.
        batch_bytes_min: the amount of queued blocks that is not worth dividing among several threads.
        exact: True if the tier reliably reports which blocks it has. If False, the "through" policy queues every newly
            stored block, even if the tier appears to have a copy.
        capacity_bytes: the tier's capacity, or 0 for no limit.
        quotas: the per-tenant capacity quotas of the tier.
        order: the tier's prompt order, or None if the tier's eviction order cannot be changed.
        elsewhere: callback that flags, given index keys, the cold blocks that need no write because a peer has them.
    """

    def __init__(
        self,
        store: DramStore,
        arena: Arena,
        tier: LowerTier,
        recently_evicted: RecentlyEvicted,
        *,
        write: Literal["reused", "all", "through", "none"],
        write_max: int = 0,
        stop_s: float,
        devices: int = 1,
        writers: Writers | None = None,
        batch_bytes_min: int = 0,
        exact: bool = True,
        capacity_bytes: int = 0,
        quotas: Quotas | None = None,
        order: TierOrder | None = None,
        elsewhere: Callable[[bytes], bytes] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store = store
        self._arena = arena
        self._tier = tier
        self._write_policy = write
        self._exact = exact
        self._capacity_bytes = capacity_bytes or math.inf
        self._memory_bytes = store.stats().capacity_bytes
        self._quotas = quotas
        self._order = order
        self._elsewhere = elsewhere
        self._write_max = write_max
        self._stop_s = stop_s
        self._clock = clock
        self._writing_min = THREADS * devices
        self._writers = writers or Writers(THREADS * devices, lambda block_bytes: THREADS * devices)
        self._threads = ThreadPoolExecutor(self._writers.threads_max, thread_name_prefix="p2pkv-demote")
        self._batch_bytes_min = batch_bytes_min
        self._queue = WriteQueue()
        self._aborted = 0  # the blocks of consecutive batches that were evicted meanwhile
        self._sweep_at = clock()
        self._backlog_paused = False  # writes have been paused since the queue was last empty
        self._writing: dict[asyncio.Future[bytes | None], BlockRange] = {}
        self._day_began = clock()
        self._day_bytes = 0
        self._limit_logged = False
        self._stopping = self._stopped = False
        self.suspended = False
        self._warn_at = clock()
        self._recently_evicted = recently_evicted
        self.missed_blocks = 0
        """Number of KV blocks that should have been written to the lower tier but were not, because they were evicted
        first or the tier rejected their layout.
        """
        self.missed_while_paused = 0
        """Number of KV blocks that were evicted before being written to the lower tier because writes to the tier were
        paused. Blocks lost because the tier was too slow are not included.
        """

    @property
    def waiting(self) -> int:
        """Number of KV blocks that are queued or being written. Evicted ones are included until they are swept."""
        return len(self._queue) + sum(map(len, self._writing.values()))

    @property
    def write_limit_reached(self) -> bool:
        """Whether the tier's daily write limit (``write_max`` bytes) has been reached."""
        return not self._may_write()

    @property
    def writable(self) -> bool:
        """Whether the tier accepts writes now."""
        return self._accepts_writes() and self._may_write()

    @property
    def writes_all(self) -> bool:
        """Whether the write policy also selects blocks that were not reused."""
        return self._write_policy in ("all", "through")

    def is_writing(self, namespace: int, keys: Sequence[bytes] | None = None) -> bool:
        """Return whether any of the given KV blocks, or by default any of the namespace, is being written."""
        batches = [batch for batch in self._writing.values() if batch.namespace == namespace]
        return bool(batches) and (keys is None or not set(keys).isdisjoint(BlockRange.join(batches).hashes()))

    def cancel(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Cancel the queued lower-tier writes of KV blocks that are about to be deleted. Otherwise the blocks would be
        counted as evicted before they could be written.
        """
        if self._queue.tracked:
            self._queue.cancel(self._store.lookup_range(namespace, keys))

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue newly stored KV blocks for writing to the lower tier, if the write policy is write-through."""
        if self._write_policy == "through":
            self.offer([self._store.lookup_range(namespace, keys).compact()], skip_present=self._exact, every=True)

    def write_now(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks for writing, whether or not they were reused."""
        self.offer([self._store.lookup_range(namespace, keys).compact()], every=True)

    def offer(self, cold_blocks: Sequence[BlockRange], *, skip_present: bool = True, every: bool = False) -> None:
        """Queue the KV blocks that the write policy selects for writing to the lower storage tier, and start as many
        writes as possible. With ``every``, blocks are also queued if they were not reused, or if a peer has them.
        """
        if self._stopping or self._write_policy == "none":
            return
        for blocks in filter(None, cold_blocks):
            if absent := self._absent(blocks) if skip_present else blocks:
                self._queue.add(absent if every else self._worth_writing(absent))
        if self._clock() >= self._sweep_at:
            self._sweep_at = self._clock() + SWEEP_S
            self._queue.sweep()
        self._start_writes()

    def spare_unwritten(self, namespace: int, count: int) -> None:
        """Free slots for ``count`` blocks from the tier, if they would otherwise evict blocks that await their write.

        Reads are faster than writes, so reading one prompt would destroy others. Blocks that the tier already has leave
        memory instead, coldest first. Recent ones stay until their first use, because they may have been prefetched.
        """
        if not self.waiting or not self.writable or self._tenant_capacity(namespace) <= self._memory_bytes:
            return
        core = self._store.core
        live, free, _ = core.room(namespace)
        if count <= free or not (victims := core.evictable(namespace, count - free)):
            return
        owned = victims.select(core.owned(namespace, victims.hashes()))
        if not self._worth_writing(owned.select(self._tier.has_copies(owned).translate(_NOT))):
            return
        coldest = core.evictable(namespace, max(SEARCH_BLOCKS_MIN, SEARCH_FACTOR * count))
        expendable = Ranges.span(0, int(COLD_SHARE * live)) | Ranges.where(coldest.used())
        written = (Ranges.where(self._tier.has_copies(coldest)) & expendable)[: len(owned)]
        hashes = coldest.select(written.flags(len(coldest))).hashes()
        self._store.delete_range(namespace, hashes)
        if self._order is not None:
            self._order.on_used(namespace, hashes[::-1])

    def _absent(self, blocks: BlockRange) -> BlockRange:
        """Return the blocks that the tier lacks, and mark its copies of the others as used."""
        present = self._tier.has_copies(blocks)
        if self._order is not None and self._capacity_bytes > self._memory_bytes and 1 in present:
            # These copies may soon be the only ones. They must last as long as those that are written now.
            self._order.on_used(blocks.namespace, blocks.select(present) if 0 in present else blocks)
        return blocks.select(present.translate(_NOT))

    def _worth_writing(self, blocks: BlockRange) -> BlockRange:
        """Return the cold blocks that the write policy selects, and that no peer has."""
        if self._write_policy == "reused":
            reinserted = self._recently_evicted.has(blocks.index_keys())
            blocks = blocks.select((int.from_bytes(blocks.used()) | int.from_bytes(reinserted)).to_bytes(len(blocks)))
        if blocks and self._elsewhere is not None:
            blocks = blocks.select(self._elsewhere(blocks.index_keys()).translate(_NOT))
        return blocks

    def _count_missed(self) -> None:
        """Count the blocks that were evicted before their write, unless the tier or memory has another copy."""
        for lost in self._queue.take_lost():
            in_tier, in_memory = self._tier.has_copies(lost), self._store.present(lost.namespace, lost.hashes())
            missed = len(Ranges.where(in_tier, 0) & Ranges.where(in_memory, 0))
            self.missed_blocks += missed
            self.missed_while_paused += missed * self._backlog_paused

    def _tenant_capacity(self, namespace: int) -> float:
        """Return the maximum number of bytes that the tenant of the given namespace may occupy in the lower storage
        tier.
        """
        layout = self._store.layout(namespace)
        quota = self._quotas.limit(layout.tenant) if self._quotas and layout is not None else None
        return self._capacity_bytes if quota is None else min(quota, self._capacity_bytes)

    def _start_writes(self) -> None:
        while len(self._writing) < self._writers.threads_max and (block_bytes := self._queue.next_block_bytes()):
            threads = self._writers.limit(block_bytes)
            if len(self._writing) >= threads:
                break
            if not self.writable:
                self._backlog_paused = True
                break
            batch = self._queue.take(self._batch_blocks(block_bytes, threads))
            if not batch:  # another thread has just evicted the rest
                break
            self._day_bytes += len(batch) * batch.block_bytes
            if self._order is not None:
                self._order.on_writing(len(batch) * batch.block_bytes / max(1, self._tenant_capacity(batch.namespace)))
            if self.write_limit_reached and not self._limit_logged:
                self._limit_logged = True
                log.warning("disk.write_max_per_day is reached: no blocks are written to the disk until the next day")
            future = asyncio.get_running_loop().run_in_executor(self._threads, self._write, batch)
            self._writing[future] = batch
            future.add_done_callback(self._on_written)
        self._count_missed()
        if not self._queue and not self._writing:
            self._backlog_paused = False

    def _batch_blocks(self, block_bytes: int, threads: int) -> int:
        """Return the size of the next batch: an idle thread's share of the queue, within the limits."""
        share = len(self._queue) * block_bytes // (threads - len(self._writing))
        # More threads take smaller batches. Otherwise they would write blocks from all over the queue, not its front.
        bytes_max = BATCH_BYTES_MAX * self._writing_min // threads
        size = min(max(share, self._batch_bytes_min, 1), bytes_max)
        if self._write_max:
            size = min(size, self._write_max - self._day_bytes)
        return min(BATCH_BLOCKS_MAX, -(-size // block_bytes))

    def _on_written(self, future: asyncio.Future[bytes | None]) -> None:
        batch = self._writing.pop(future)
        if future.cancelled():
            return
        if future.exception() is not None:
            log.error("cannot demote blocks to a lower tier: %r", future.exception())
            self._queue.finish(batch, bytes([_FollowUp.RETRY_IF_OFFERED]) * len(batch))
        elif (outcomes := future.result()) is None:
            self._on_refused(batch)
        else:
            self._queue.finish(batch, outcomes.translate(self._follow_ups(batch.namespace)))
            postponed = outcomes.count(WriteOutcome.POSTPONED)
            self._day_bytes = max(0, self._day_bytes - postponed * batch.block_bytes)
            self._on_aborted(outcomes.count(WriteOutcome.EVICTED))
            if self._order is not None:
                self._order.on_used(batch.namespace, batch[: len(batch) - postponed].hashes()[::-1])
        if not self._stopped:
            self._start_writes()

    def _follow_ups(self, namespace: int) -> bytes:
        """Return the table that translates write outcomes to follow-ups."""
        # If so small a tier has evicted a block by the time it is cold, it holds only newer ones.
        once = self._write_policy == "through" and self._tenant_capacity(namespace) <= self._memory_bytes
        table = bytearray([_FollowUp.RETRY_NOW]) * 256
        table[WriteOutcome.WRITTEN] = _FollowUp.NEVER_AGAIN if once else _FollowUp.FORGET
        table[WriteOutcome.EVICTED] = _FollowUp.LOST
        if self._accepts_writes():
            table[WriteOutcome.DECLINED] = _FollowUp.FORGET
            table[WriteOutcome.FAILED] = _FollowUp.RETRY_IF_OFFERED
        return bytes(table)

    def _on_refused(self, batch: BlockRange) -> None:
        self._queue.finish(batch, bytes([_FollowUp.NEVER_AGAIN]) * len(batch))
        self.missed_blocks += len(batch)
        if self._clock() >= self._warn_at:
            self._warn_at = self._clock() + WARN_S
            log.warning(
                "a lower tier rejects the blocks of namespace %016x: it is too small for blocks of %d bytes",
                batch.namespace,
                batch.block_bytes,
            )

    def _on_aborted(self, blocks: int) -> None:
        """Skip ahead in the queue if eviction keeps overtaking the writes. Otherwise a tier that is too slow would only
        start writes of blocks that are about to be evicted, and complete none.
        """
        self._aborted = self._aborted + blocks if blocks else 0
        if self._aborted >= 2 * max(self._writing_min, len(self._writing)):
            self._aborted = 0
            self._queue.rotate()

    def _accepts_writes(self) -> bool:
        return not self.suspended and not self._tier.paused and not self._tier.full

    def _write(self, batch: BlockRange) -> bytes | None:
        """Write blocks in a writer thread. Return an outcome for each, or None if the tier rejects their layout."""
        if (layout := self._store.layout(batch.namespace)) is None:
            return bytes([WriteOutcome.EVICTED]) * len(batch)
        if self._store.core.unverified_blocks():  # adopted from an earlier run
            self._store.core.verify_range(self._arena.base_address, batch)
        if not self._tier.register(layout):
            if self._accepts_writes() and not self._tier.write_failing:
                return None
            return bytes([WriteOutcome.FAILED]).ljust(len(batch), bytes([WriteOutcome.POSTPONED]))
        memory = self._arena.view(0, self._arena.capacity_bytes)
        outcomes = self._tier.write_range(batch, memory, BATCH_S)
        # At shutdown, a block is not offered again, and its loss makes the rest of its prompt useless.
        if self._stopping and (at := outcomes.find(WriteOutcome.FAILED)) >= 0 and self._accepts_writes():
            return outcomes[:at] + self._tier.write_range(batch[at:], memory, 0.0)
        return outcomes

    def _may_write(self) -> bool:
        now = self._clock()
        if now - self._day_began >= DAY_S:
            self._day_began, self._day_bytes, self._limit_logged = now, 0, False
        return not self._write_max or self._day_bytes < self._write_max

    def resume(self) -> None:
        """End the suspension of writes."""
        self.suspended = False
        self._start_writes()

    async def stop(self) -> None:
        """Flush in-memory KV blocks to the lower tier, then stop the writer threads.

        Blocks that the tier does not have are written hottest first, until the tier's capacity or the shutdown timeout
        is reached.
        """
        if self._stopped:
            return
        self._stopping = True
        if self._write_policy == "none":
            self._stop_s = 0.0
        until = self._clock() + self._stop_s
        self._queue.clear()
        used = Counter[str]()  # by tenant; blocks beyond the tier's capacity would displace the hotter ones
        for layout in self._store.layouts():
            place = b""
            while self._clock() < until and self._accepts_writes():
                page = self._store.hot_page(layout.namespace, BATCH_BLOCKS_MAX * self._writing_min, place)
                if page is None:
                    break
                free_bytes = min(
                    self._tenant_capacity(layout.namespace) - used[layout.tenant], self._capacity_bytes - used.total()
                )
                slot_bytes = slot_bytes_for(layout.block_bytes)
                keys = page.keys[: int(min(len(page.keys), free_bytes / slot_bytes))]
                used[layout.tenant] += len(keys) * slot_bytes
                blocks = self._store.lookup_range(layout.namespace, keys).compact()
                self._queue.add(blocks.select(self._tier.has_copies(blocks).translate(_NOT)))
                self._start_writes()
                while self._writing and self._clock() < until:
                    await asyncio.sleep(0.001)
                if len(keys) < len(page.keys) or not (place := page.place):
                    break
        self._stopped = True
        self._queue.clear()
        await asyncio.gather(shutdown_pool(self._threads), *([self._order.stop()] if self._order else []))
