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
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import compress, islice
from typing import Any, Final, Literal

from p2pkv._native import Block
from p2pkv.agent.tiers.promotion import shutdown_pool
from p2pkv.agent.tiers.quotas import Quotas
from p2pkv.agent.tiers.tier_order import TierOrder
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockState, slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import LowerTier
from p2pkv.types import Tier

log = logging.getLogger(__name__)

COLD_SHARE: Final = 0.25
"""Fraction of the arena whose KV blocks are written to a lower storage tier ahead of eviction. The fraction covers the
blocks that are next in the eviction order.
"""
WAITING_MAX: Final = 4_096
"""Maximum number of KV blocks in the queue of writes to a lower tier. With write-through, additional blocks wait in a
backlog, which the number of blocks in memory bounds. With other policies, they are not queued.
"""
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


class _Outcome(enum.Enum):
    """The result of an attempt to write a KV block to a lower tier. The result is remembered while the block is in
    memory, because the block may be considered for demotion again.
    """

    WRITTEN = enum.auto()  # written through, to a tier that may evict it before memory does
    DROPPED = enum.auto()  # the queue was full or the write failed; it is missed if it leaves memory unwritten
    REFUSED = enum.auto()  # the tier rejects its layout; already counted as missed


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

    def has(self, keys: bytes) -> Sequence[int]:
        """Return one flag per KV block, which is true if the block was evicted recently. ``keys`` holds the blocks'
        8-byte index keys, concatenated.
        """
        return self._keys.contains_any(keys)


def cold_blocks(store: DramStore, share: float = COLD_SHARE) -> dict[int, list[Block]]:
    """Return the KV blocks that have become demotion candidates since the last call, by namespace. A block becomes a
    candidate when it reaches the cold end of the arena's eviction order.
    """
    blocks: dict[int, list[Block]] = {}
    for block in store.core.cool(share):
        blocks.setdefault(block.namespace, []).append(block)
    return blocks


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
        tier: LowerTier[Any],
        recently_evicted: RecentlyEvicted,
        *,
        write: Literal["reused", "all", "through", "none"],
        write_max: int = 0,
        stop_s: float,
        devices: int = 1,
        exact: bool = True,
        capacity_bytes: int = 0,
        quotas: Quotas | None = None,
        order: TierOrder | None = None,
        elsewhere: Callable[[bytes], Sequence[int]] | None = None,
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
        self._writing_max = THREADS * devices
        self._threads = ThreadPoolExecutor(self._writing_max, thread_name_prefix="p2pkv-demote")
        self._waiting: OrderedDict[tuple[int, bytes], Block] = OrderedDict()
        self._backlog: OrderedDict[Block, None] = OrderedDict()
        self._aborted = 0  # consecutive writes whose block was evicted meanwhile
        self._backlog_swept = 0  # its length after the last full sweep
        self._outcomes: OrderedDict[Block, _Outcome] = OrderedDict()
        self._outcomes_swept = 0  # their number after the last sweep
        self._sweep_at = clock()
        self._backlog_paused = False  # writes have been paused since the queue was last empty
        self._writing: set[tuple[int, bytes]] = set()
        self._day_began = clock()
        self._day_bytes = 0
        self._stopping = False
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
        """Number of KV blocks that are being written to the lower tier, or that are queued for writing and have not
        been evicted. Evicted blocks in the write-through backlog are included until they are swept.
        """
        return len(self._writing) + len(self._backlog) + sum(map(self._in_memory, list(self._waiting.values())))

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
        if keys is None:
            return any(each == namespace for each, _ in self._writing)
        return bool(self._writing) and any((namespace, key) in self._writing for key in keys)

    def cancel(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Cancel the queued lower-tier writes of KV blocks that are about to be deleted. Otherwise the blocks would be
        counted as evicted before they could be written.
        """
        for key in keys if self._waiting or self._backlog or self._outcomes else ():
            self._waiting.pop((namespace, key), None)
            if (block := self._store.lookup(namespace, key)) is not None:
                self._outcomes.pop(block, None)
                self._backlog.pop(block, None)

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue newly stored KV blocks for writing to the lower tier, if the write policy is write-through."""
        if self._write_policy == "through":
            blocks = [block for key in keys if (block := self._store.lookup(namespace, key))]
            self.offer({namespace: blocks}, skip_present=self._exact, every=True)

    def write_now(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks for writing, whether or not they were reused. Those that do not fit in the queue are skipped."""
        new = (key for key in keys if (namespace, key) not in self._waiting and (namespace, key) not in self._writing)
        fitting = islice(new, max(0, WAITING_MAX - len(self._waiting)))
        self.offer({namespace: [block for key in fitting if (block := self._store.lookup(namespace, key))]}, every=True)

    def offer(
        self, cold_blocks: Mapping[int, Sequence[Block]], *, skip_present: bool = True, every: bool = False
    ) -> None:
        """Queue the KV blocks that the write policy selects for writing to the lower storage tier, and start as many
        writes as possible. With ``every``, blocks are also queued if they were not reused, or if a peer has them.
        """
        if self._stopping or self._write_policy == "none":
            return
        for namespace, blocks in cold_blocks.items():
            keys = [block.key for block in blocks]
            present = self._tier.present(namespace, keys) if skip_present else bytes(len(keys))
            if self._order is not None and self._capacity_bytes > self._memory_bytes and any(present):
                # These copies may soon be the only ones. They must last as long as those that are written now.
                self._order.on_used(namespace, list(compress(keys, present)))
            evicted = self._recently_evicted.has(packed := index_keys(namespace, keys))
            if self._elsewhere is not None and not every:
                present = bytes(map(max, present, self._elsewhere(packed)))
            for block, is_present, reinserted in zip(blocks, present, evicted, strict=True):
                if is_present or not (every or self._write_policy != "reused" or block.uses or reinserted):
                    continue
                if self._outcomes.get(block, _Outcome.DROPPED) is not _Outcome.DROPPED:
                    continue
                if (namespace, block.key) in self._waiting or (len(self._waiting) < WAITING_MAX and not self._backlog):
                    self._outcomes.pop(block, None)
                    self._waiting[namespace, block.key] = block
                elif self._write_policy == "through":
                    self._outcomes.pop(block, None)
                    self._backlog[block] = None
                else:
                    self._outcomes[block] = _Outcome.DROPPED
        if self._clock() >= self._sweep_at:
            self._sweep()
        self._start_writes()

    def _sweep(self) -> None:
        """Remove evicted KV blocks from the queue of pending lower-tier writes, and from the table that records each
        block's write result.

        Each call scans only part of the table, in round-robin order. The scan covers at least twice as many entries as
        were added since the previous call, so it keeps up with the table's growth.
        """
        self._sweep_at = self._clock() + SWEEP_S
        for name in [name for name, block in self._waiting.items() if not self._in_memory(block)]:
            self._count_if_missed(self._waiting.pop(name))
        self._refill()
        self._backlog_swept = min(self._backlog_swept, len(self._backlog))
        if len(self._backlog) > 2 * self._backlog_swept + WAITING_MAX:  # amortized: the backlog has doubled
            for block in [block for block in self._backlog if not self._in_memory(block)]:
                del self._backlog[block]
                self._count_if_missed(block)
            self._backlog_swept = len(self._backlog)
        added = max(0, len(self._outcomes) - self._outcomes_swept)
        for _ in range(min(len(self._outcomes), WAITING_MAX + 2 * added)):
            block, outcome = self._outcomes.popitem(last=False)
            if self._in_memory(block):
                self._outcomes[block] = outcome
            elif outcome is _Outcome.DROPPED:
                self._count_if_missed(block)
        self._outcomes_swept = len(self._outcomes)

    def _refill(self) -> None:
        """Move blocks from the write-through backlog to the queue, oldest first."""
        while self._backlog and len(self._waiting) < WAITING_MAX:
            block, _ = self._backlog.popitem(last=False)
            if self._in_memory(block):
                self._waiting[block.namespace, block.key] = block
            else:
                self._count_if_missed(block)

    def _count_if_missed(self, block: Block) -> None:
        """Count a KV block as evicted before it could be written to the lower storage tier. The block is not counted if
        the tier already has a copy.
        """
        if not self._tier.present(block.namespace, [block.key])[0]:
            self.missed_blocks += 1
            self.missed_while_paused += self._backlog_paused

    def _tenant_capacity(self, namespace: int) -> float:
        """Return the maximum number of bytes that the tenant of the given namespace may occupy in the lower storage
        tier.
        """
        layout = self._store.layout(namespace)
        quota = self._quotas.limit(layout.tenant) if self._quotas and layout is not None else None
        return self._capacity_bytes if quota is None else min(quota, self._capacity_bytes)

    def _start_writes(self) -> None:
        self._refill()
        if not self._waiting and not self._writing:
            self._backlog_paused = False
        while self._waiting and len(self._writing) < self._writing_max:
            if not self.writable:
                self._backlog_paused = True
                return
            name, block = self._waiting.popitem(last=False)
            self._refill()
            if name in self._writing:  # offered when it was stored, and again when it became cold
                continue
            if not self._in_memory(block):
                self._count_if_missed(block)
                continue
            self._writing.add(name)
            self._day_bytes += block.length
            if self.write_limit_reached:
                log.warning("disk.write_max_per_day is reached: no blocks are written to the disk until the next day")
            future = asyncio.get_running_loop().run_in_executor(self._threads, self._write, block)
            future.add_done_callback(partial(self._on_written, block))

    def _on_written(self, block: Block, future: asyncio.Future[bool | None]) -> None:
        self._writing.remove(name := (block.namespace, block.key))
        if self._waiting.get(name) is block:
            del self._waiting[name]
        self._outcomes.pop(block, None)
        self._backlog.pop(block, None)
        if future.cancelled():
            return
        if self._order is not None:
            self._order.on_used(block.namespace, [block.key])
        if future.exception() is not None:
            log.error("cannot demote a block to a lower tier: %r", future.exception())
            self._outcomes[block] = _Outcome.DROPPED
        elif written := future.result():
            self._aborted = 0
            # If so small a tier has evicted the block by the time it is cold, it holds only newer ones.
            if self._write_policy == "through" and self._tenant_capacity(block.namespace) <= self._memory_bytes:
                self._outcomes[block] = _Outcome.WRITTEN
        elif not self._accepts_writes():
            self._waiting.setdefault(name, block)
            self._waiting.move_to_end(name, last=False)
        elif written is not None:
            if not self._in_memory(block):
                self._count_if_missed(block)
                self._on_aborted()
            elif self._tier.write_failing:
                self._outcomes[block] = _Outcome.DROPPED
        else:
            self._outcomes[block] = _Outcome.REFUSED
            self.missed_blocks += 1
            if self._clock() >= self._warn_at:
                self._warn_at = self._clock() + WARN_S
                log.warning(
                    "a lower tier rejects the blocks of namespace %016x: it is too small for blocks of %d bytes",
                    block.namespace,
                    block.length,
                )
        self._start_writes()

    def _on_aborted(self) -> None:
        """Move the queue behind the backlog if eviction keeps overtaking the writes. Otherwise a tier that is too slow
        would only start writes of blocks that are about to be evicted, and complete none.
        """
        self._aborted += 1
        if self._backlog and self._aborted >= 2 * self._writing_max:
            self._aborted = 0
            self._backlog.update(dict.fromkeys(self._waiting.values()))
            self._waiting.clear()

    def _accepts_writes(self) -> bool:
        return not self._tier.paused and not self._tier.full

    def _write(self, block: Block) -> bool | None:
        """Write one KV block to the lower tier. Runs in a writer thread.

        The block is not pinned, so the write is aborted if the block is evicted meanwhile.

        Returns:
            Whether the block was written, or None if the tier rejects the block's layout.
        """
        layout = self._store.layout(block.namespace)
        if not block.verified:  # adopted from an earlier run
            self._store.core.verify_block(self._arena.base_address, block)
        if layout is None or not block.verified:
            return False
        if not self._tier.register(layout):
            return False if self._tier.write_failing else None
        data = self._arena.view(block.offset, slot_bytes_for(block.length))
        write = partial(
            self._tier.write, block.namespace, block.key, data, block.checksum, lambda: self._in_memory(block)
        )
        # At shutdown, a block is not offered again, and its loss makes the rest of its prompt useless.
        return write() or (self._stopping and self._tier.write_failing and self._accepts_writes() and write())

    @staticmethod
    def _in_memory(block: Block) -> bool:
        return block.state == BlockState.LIVE

    def _may_write(self) -> bool:
        now = self._clock()
        if now - self._day_began >= DAY_S:
            self._day_began, self._day_bytes = now, 0
        return not self._write_max or self._day_bytes < self._write_max

    async def stop(self) -> None:
        """Flush in-memory KV blocks to the lower tier, then stop the writer threads.

        Blocks that the tier does not have are written hottest first, until the tier's capacity or the shutdown timeout
        is reached.
        """
        self._stopping = True
        if self._write_policy == "none":
            self._stop_s = 0.0
        until = self._clock() + self._stop_s
        self._waiting.clear()
        self._backlog.clear()
        used = Counter[str]()  # by tenant; blocks beyond the tier's capacity would displace the hotter ones
        for layout in self._store.layouts():
            place = b""
            while self._clock() < until and self._accepts_writes():
                page = self._store.hot_page(layout.namespace, 64, place)
                if page is None:
                    break
                free_bytes = min(
                    self._tenant_capacity(layout.namespace) - used[layout.tenant], self._capacity_bytes - used.total()
                )
                slot_bytes = slot_bytes_for(layout.block_bytes)
                keys = page.keys[: int(min(len(page.keys), free_bytes / slot_bytes))]
                used[layout.tenant] += len(keys) * slot_bytes
                for key, is_present in zip(keys, self._tier.present(layout.namespace, keys), strict=True):
                    if not is_present and (block := self._store.lookup(layout.namespace, key)) is not None:
                        self._waiting[layout.namespace, key] = block
                self._start_writes()
                while self._writing and self._clock() < until:
                    await asyncio.sleep(0.001)
                if len(keys) < len(page.keys) or not (place := page.place):
                    break
        self._waiting.clear()
        await asyncio.gather(shutdown_pool(self._threads), *([self._order.stop()] if self._order else []))
