"""Demotion: writes KV blocks to a lower tier in the background, before they are evicted from memory.

This module runs the writes. Placement decides whose prompt is next, and which of its blocks are written.
Eviction never waits for a write: a tier that is too slow loses whole prompts or their ends.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from p2pkv.agent.placement import TierWrites
from p2pkv.agent.tiers.arrivals import Arrivals
from p2pkv.agent.tiers.promotion import shutdown_pool
from p2pkv.agent.tiers.tier_order import TierOrder
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockRange, BlockState
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import BATCH_BLOCKS_MAX, BATCH_BYTES_MAX, FollowUp, LowerTier, Priority, WriteOutcome

log = logging.getLogger(__name__)

BATCH_S: Final = 0.1
"""Seconds after which a thread returns the rest of its batch to the queue. Deletions and shutdown wait for batches."""
THREADS: Final = 4
"""Number of threads per storage device that write KV blocks to a lower storage tier."""
WARN_S: Final = 600.0
"""Minimum interval in seconds between warnings that a lower tier rejects the blocks of a KV-cache layout."""
SWEEP_S: Final = 0.5
"""Minimum interval in seconds between sweeps that remove evicted KV blocks from the demotion queue and its bookkeeping.
"""
POLL_S: Final = 0.01
PLAN_S: Final = 0.002
"""Seconds after which the search for blocks to write yields to the event loop."""
_NOT: Final = bytes([1]) + bytes(255)


class Writers(NamedTuple):
    """The writer threads of a tier that adapts their number. ``limit`` returns the current one for a block size."""

    threads_max: int
    limit: Callable[[int], int]


class Demotion:
    """Writes KV blocks from memory to one lower storage tier. Runs on the event loop thread, and performs the writes in
    its own thread pool.

    Args:
        early: whether a large tier gets the policy's blocks on arrival, instead of shortly before their eviction. That
            takes about as many writes, but neither a burst of arrivals nor a restart finds the blocks unwritten.
        stop_s: maximum time in seconds spent writing in-memory blocks at shutdown. The most recently used blocks are
            written first.
        writers: replaces the fixed number of threads per device.
        batch_bytes_min: the amount of queued blocks that is not worth dividing among several threads.
        exact: True if the tier reliably reports which blocks it has. If False, the "through" policy queues every newly
            stored block, even if the tier appears to have a copy.
        order: the tier's prompt order, or None if the tier's eviction order cannot be changed.
        on_written: callback invoked with each batch whose write has ended.
        take_moved_bytes: callback that returns how much the tier has written since the last call to move its blocks.
    """

    def __init__(
        self,
        store: DramStore,
        arena: Arena,
        tier: LowerTier,
        writes: TierWrites,
        *,
        early: bool = False,
        stop_s: float,
        devices: int = 1,
        writers: Writers | None = None,
        batch_bytes_min: int = 0,
        exact: bool = True,
        order: TierOrder | None = None,
        on_written: Callable[[BlockRange], None] = lambda blocks: None,
        take_moved_bytes: Callable[[], int] = lambda: 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._report_written = on_written
        self._take_moved_bytes = take_moved_bytes
        self._store = store
        self._arena = arena
        self._tier = tier
        self._write_policy = writes.policy
        self._exact = exact
        self._early = early
        self._arrivals = Arrivals(store, self._on_gathered)
        self._order = order
        self._planner = writes.planner
        self._flush_order = writes.flush_order
        self.budget = writes.budget
        self._stop_s = stop_s
        self._clock = clock
        self._writing_min = THREADS * devices
        self._writers = writers or Writers(THREADS * devices, lambda block_bytes: THREADS * devices)
        self._threads = ThreadPoolExecutor(self._writers.threads_max, thread_name_prefix="p2pkv-demote")
        self._batch_bytes_min = batch_bytes_min
        self._queue = writes.queue
        self._backlog = writes.backlog
        self._read_room = writes.read_room
        self._next_step: asyncio.Handle | None = None
        self._sweep_at = clock()
        self._backlog_paused = False  # writes have been paused since the queue was last empty
        self._writing: dict[asyncio.Future[bytes | None], BlockRange] = {}
        self._began_at: dict[asyncio.Future[bytes | None], float] = {}  # lacks the writes that were queued again
        self._stopping = self._stopped = False
        self.suspended = False
        self._warn_at = clock()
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
        return len(self._arrivals) + len(self._backlog) + sum(len(self._writing[write]) for write in self._began_at)

    @property
    def write_limit_reached(self) -> bool:
        """Whether the tier's daily write limit (``write_max`` bytes) is holding back any prompts."""
        return self.budget.is_tight()

    @property
    def writable(self) -> bool:
        """Whether the tier accepts writes now."""
        return self._accepts_writes() and self.budget.left_bytes() > 0

    @property
    def writes_all(self) -> bool:
        """Whether the write policy also selects blocks that were not reused."""
        return self._write_policy in ("all", "through")

    @property
    def writes_through(self) -> bool:
        """Whether the write policy demands every block as soon as it is stored."""
        return self._write_policy == "through"

    def in_tier(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that the tier has."""
        return Ranges.where(self._tier.present(blocks.namespace, blocks.hashes))

    def needs_no_write(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that the tier has, and of the superseded checkpoints."""
        return self.in_tier(blocks) | self._planner.superseded(blocks.keys)

    def affords_copies(self, namespace: int) -> bool:
        """Return whether the tier is written at all, and can afford a copy of all that a namespace has in memory."""
        return self._write_policy != "none" and self._planner.is_large(namespace)

    def keeps_everything(self, namespace: int) -> bool:
        """Return whether a namespace's blocks can be expected to outlast their eviction from memory in this tier."""
        has_budget = not self.budget.holds_back(self._planner.share(namespace))
        return self.writes_all and self.writable and has_budget and self._planner.is_large(namespace)

    def is_writing(self, namespace: int, keys: Sequence[bytes] | None = None) -> bool:
        """Return whether any of the given KV blocks, or by default any of the namespace, is being written."""
        batches = [batch for batch in self._writing.values() if batch.namespace == namespace]
        return bool(batches) and (keys is None or not set(keys).isdisjoint(BlockRange.join(batches).hashes()))

    async def wait_for_writes(self, namespace: int, keys: Sequence[bytes], timeout_s: float) -> None:
        """Wait until none of the given blocks is being written, but no longer than the timeout."""
        deadline = time.monotonic() + timeout_s
        while self.is_writing(namespace, keys) and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)

    def keys_in_flight(self, namespace: int) -> set[bytes]:
        """Return the hashes of a namespace's blocks that are being written."""
        return {key for batch in self._writing.values() if batch.namespace == namespace for key in batch.hashes()}

    def retry_stalled(self, stalled_s: float) -> None:
        """Queue the batches again that have taken ``stalled_s`` seconds, so that other devices get their blocks."""
        if self._stopped:
            return
        for write, began_at in list(self._began_at.items()):
            if self._clock() - began_at >= stalled_s:
                del self._began_at[write]
                batch = self._writing[write]
                self._queue.finish(batch, bytes([FollowUp.RETRY_NOW]) * len(batch))
        self._start_writes()

    def on_reused(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Mark the tier's copies of blocks that were found to be reused as used, and offer it the others."""
        if self._order is not None:
            self._order.on_used(namespace, keys)
        self.offer_early(namespace, keys)

    def cancel(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Cancel the queued lower-tier writes of KV blocks that are about to be deleted. Otherwise the blocks would be
        counted as evicted before they could be written.
        """
        if self._queue.tracked:
            self._queue.cancel(self._store.lookup_range(namespace, keys))

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks that an engine has stored, unless they wait until they are close to eviction."""
        if self._write_policy != "through":
            self.offer_early(namespace, keys)
        elif self._is_open:
            blocks = self._store.lookup_range(namespace, keys).compact()
            wanted = self._absent(blocks) if self._exact else blocks
            self._backlog.add(wanted, early=False, duplicates=True)
            self._start_writes()

    def offer_early(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks that have arrived or were found to be reused, if the tier is written early."""
        if self._early:
            self.offer_ahead(namespace, keys)

    def offer_ahead(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks that are not close to eviction, if the tier can afford that."""
        if keys and self._is_open and self._planner.is_large(namespace):
            self._arrivals.add(namespace, keys)

    def _on_gathered(self, arrivals: list[BlockRange]) -> None:
        for blocks in arrivals:
            self._backlog.add(blocks.select(self._tier.has_copies(blocks).translate(_NOT)), early=True)
        self._start_writes()

    def write_now(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue blocks ahead of all others, even if they were not reused or a peer has them."""
        if self._is_open:
            self._queue.add(self._absent(self._store.lookup_range(namespace, keys).compact()), Priority.REQUIRED)
            self._start_writes()

    def offer(self, cold_blocks: Sequence[BlockRange]) -> None:
        """Queue the blocks close to eviction that the write policy selects, and start as many writes as possible."""
        if not self._is_open:
            return
        for blocks in cold_blocks:
            self._backlog.add(self._absent(blocks), early=False)
        if self._clock() >= self._sweep_at:
            self._sweep_at = self._clock() + SWEEP_S
            self._backlog.sweep()
        self._start_writes()

    def spare_unwritten(self, namespace: int, count: int) -> None:
        """Free slots for ``count`` blocks from the tier, if they would otherwise evict blocks that await a write."""
        if not self.waiting or not self.writable:
            return
        hashes = self._read_room.written_victims(namespace, count)
        if not hashes:
            return
        self._store.delete_range(namespace, hashes)
        if self._order is not None:
            self._order.on_used(namespace, hashes[::-1])

    @property
    def _is_open(self) -> bool:
        return not self._stopping and self._write_policy != "none"

    def _absent(self, blocks: BlockRange) -> BlockRange:
        """Return the blocks that the tier lacks, and mark its copies of the others as used."""
        present = self._tier.has_copies(blocks)
        if self._order is not None and self._planner.capacity_bytes > self._planner.memory_bytes and 1 in present:
            # These copies may soon be the only ones. They must last as long as those that are written now.
            self._order.on_used(blocks.namespace, blocks.select(present) if 0 in present else blocks)
        return blocks.select(present.translate(_NOT))

    def _handle_lost(self) -> None:
        """Queue the blocks again that moved to another slot before their write, and count those that were evicted."""
        for lost, priority in self._queue.take_lost():
            if self._store.is_retired(lost.namespace):
                continue
            in_memory = self._store.lookup_range(lost.namespace, lost.hashes())
            evicted = Ranges.where(in_memory.found, 0)
            unwritten = Ranges.where(self._tier.has_copies(lost), 0)
            moved = Ranges.where(lost.in_state(BlockState.LIVE), 0) - evicted
            if evicted:
                self._backlog.on_overtaken()
            if moved & unwritten:
                self._queue.add(in_memory.select((moved & unwritten).flags(len(lost))), priority)
                self._step_soon()
            missed = len(evicted & unwritten)
            self.missed_blocks += missed
            if self._backlog_paused or self.budget.holds_back(self._planner.share(lost.namespace)):
                self.missed_while_paused += missed

    def _start_writes(self) -> None:
        yield_at = time.monotonic() + PLAN_S
        while self._backlog and len(self._writing) < self._writers.threads_max:
            if not self.writable:
                self._backlog_paused = True
                self._backlog.unschedule()  # the plans would be outdated when the pause ends
                break
            if self._queue.ready:
                if not self._start_batch():
                    break
            elif time.monotonic() >= yield_at:
                self._step_soon()
                break
            elif not self._backlog.schedule_next():
                self._backlog_paused |= bool(self._backlog)
                break
        self._handle_lost()
        if not self._backlog and not self._began_at:
            self._backlog_paused = False
            self._backlog.on_idle()

    def _step_soon(self) -> None:
        self._next_step = self._next_step or asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        self._next_step = None
        if not self._stopped:
            self._start_writes()

    def _start_batch(self) -> bool:
        """Pass the next scheduled blocks to a thread. Return False if the tier has enough writes in flight."""
        block_bytes = self._queue.next_block_bytes()
        threads = self._writers.limit(block_bytes)
        if len(self._writing) >= threads:
            return False
        batch = self._queue.take(self._batch_blocks(block_bytes, threads))
        is_live = batch.in_state(BlockState.LIVE)
        if 0 in is_live:
            self._queue.finish(batch, bytes(FollowUp.RETRY_NOW if live else FollowUp.LOST for live in is_live))
            self._backlog.on_hole()
            return True
        size = len(batch) * block_bytes
        self.budget.spend(size, self._planner.share(batch.namespace))
        if self._order is not None:
            self._order.on_writing(batch, size / max(1, self._planner.tenant_capacity(batch.namespace)))
        future = asyncio.get_running_loop().run_in_executor(self._threads, self._write, batch)
        self._writing[future] = batch
        self._began_at[future] = self._clock()
        future.add_done_callback(self._on_written)
        return True

    def _batch_blocks(self, block_bytes: int, threads: int) -> int:
        """Return the size of the next batch: an idle thread's share of the queue, within the limits."""
        share = self._queue.ready * block_bytes // (threads - len(self._writing))
        # More threads take smaller batches. Otherwise they would write blocks from all over the queue, not its front.
        bytes_max = BATCH_BYTES_MAX * self._writing_min // threads
        size = int(min(max(share, self._batch_bytes_min, 1), bytes_max, self.budget.left_bytes()))
        return min(BATCH_BLOCKS_MAX, -(-size // block_bytes))

    def _on_written(self, future: asyncio.Future[bytes | None]) -> None:
        batch = self._writing.pop(future)
        was_queued_again = self._began_at.pop(future, None) is None
        share = self._planner.share(batch.namespace)
        self.budget.spend(self._take_moved_bytes(), None)
        if future.cancelled():
            return
        if was_queued_again:
            outcomes = None if future.exception() else future.result()
            self.budget.refund((outcomes or b"").count(WriteOutcome.POSTPONED) * batch.block_bytes, share)
        elif future.exception() is not None:
            log.error("cannot demote blocks to a lower tier: %r", future.exception())
            self._queue.finish(batch, bytes([FollowUp.RETRY_IF_OFFERED]) * len(batch))
        elif (outcomes := future.result()) is None:
            self._on_refused(batch)
        else:
            self._queue.finish(batch, outcomes.translate(self._follow_ups(batch.namespace)))
            postponed = outcomes.count(WriteOutcome.POSTPONED)
            skipped = postponed + outcomes.count(WriteOutcome.DECLINED)
            self.budget.refund(skipped * batch.block_bytes, share)
            self._backlog.shares.add((len(batch) - skipped) * batch.block_bytes, share)
            if WriteOutcome.EVICTED in outcomes:
                self._backlog.on_hole()
            if self._order is not None:
                self._order.on_used(batch.namespace, batch[: len(batch) - postponed].hashes()[::-1])
            self._report_written(batch)
        if not self._stopped:
            self._start_writes()

    def _follow_ups(self, namespace: int) -> bytes:
        """Return the table that translates write outcomes to follow-ups."""
        # If so small a tier has evicted a block by the time it is cold, it holds only newer ones.
        once = (
            self._write_policy == "through" and self._planner.tenant_capacity(namespace) <= self._planner.memory_bytes
        )
        table = bytearray([FollowUp.RETRY_NOW]) * 256
        # A tier that is not exact reports its new blocks with a delay, during which a plan would repeat them.
        written = FollowUp.FORGET if self._exact else FollowUp.REMEMBER
        table[WriteOutcome.WRITTEN] = FollowUp.NEVER_AGAIN if once else written
        table[WriteOutcome.EVICTED] = FollowUp.LOST
        if self._accepts_writes():
            table[WriteOutcome.DECLINED] = FollowUp.FORGET
            table[WriteOutcome.FAILED] = FollowUp.RETRY_IF_OFFERED
        return bytes(table)

    def _on_refused(self, batch: BlockRange) -> None:
        self._queue.finish(batch, bytes([FollowUp.NEVER_AGAIN]) * len(batch))
        self.missed_blocks += len(batch)
        if self._clock() >= self._warn_at:
            self._warn_at = self._clock() + WARN_S
            log.warning(
                "a lower tier rejects the blocks of namespace %016x: it is too small for blocks of %d bytes",
                batch.namespace,
                batch.block_bytes,
            )

    def _accepts_writes(self) -> bool:
        return not self.suspended and not self._tier.paused and not self._tier.full

    def _write(self, batch: BlockRange) -> bytes | None:
        """Write blocks in a writer thread. Return an outcome for each, or None if the tier rejects their layout."""
        if self._order is not None:
            self._order.before_write()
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

    def resume(self) -> None:
        """End the suspension of writes."""
        self.suspended = False
        self._start_writes()

    async def stop(self) -> None:
        """Write the hottest prompts that the tier lacks for up to ``stop_s`` seconds, then stop the threads."""
        if self._stopped:
            return
        self._stopping = True
        self._arrivals.clear()
        self._backlog.clear()
        if self._write_policy != "none":
            await self._flush(self._clock() + self._stop_s)
        self._stopped = True
        self._backlog.clear()
        await asyncio.gather(shutdown_pool(self._threads), *([self._order.stop()] if self._order else []))

    async def _flush(self, until: float) -> None:
        steps = self._flush_order.steps()
        while self._clock() < until and self.writable:
            ranges = None if self._queue else next(steps, None)
            if ranges is None and not self.waiting:
                return
            for blocks in ranges or ():
                self._queue.schedule(blocks, Priority.REQUIRED)
            self._start_writes()
            await asyncio.sleep(0.001 if ranges is None else 0)
