"""This node's disk tier: its on-disk store, its read and write paths, and an in-memory index of its keys."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from p2pkv.agent.placement import TierPlacement
from p2pkv.agent.tiers.demotion import Demotion
from p2pkv.agent.tiers.disk_index import STEP_BLOCKS, DiskIndex
from p2pkv.agent.tiers.promotion import CALL_THREADS, TierTransport, shutdown_pool
from p2pkv.agent.tiers.tier_order import Returns, TierOrder
from p2pkv.agent.tiers.write_budget_file import WriteBudgetFile
from p2pkv.config import Disk as DiskSettings
from p2pkv.config import parse_size
from p2pkv.fetch.plan import ON_DISK
from p2pkv.file_threads import FileThreads, FileWriter
from p2pkv.index.chain import Chain
from p2pkv.store.arena import Arena
from p2pkv.store.backoff import TierHealth
from p2pkv.store.base import BlockRange
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_guard import DiskGuard
from p2pkv.store.disk_reader import DiskReader
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore, StoreChanges
from p2pkv.store.quotas import Quotas
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Tier

FEATURE: Final = "disk"
"""The feature flag that a node advertises if it has a disk tier."""
REORDER_S: Final = 0.05
"""Minimum interval in seconds between updates of the disks' eviction order."""
BATCH_BYTES_MIN: Final = 32 << 20
"""Amount of queued blocks that one thread writes alone. An NVMe disk takes about 10 ms for it."""
SCAN_PAUSE_S: Final = 0.01
"""Pause between the steps that withdraw a disk's blocks or announce them again. It also paces the gossip."""
STALLED_S: Final = 0.5
"""Seconds without a finished write after which the other disks take over the batches that a disk holds up."""
REWRITE_S: Final = 30.0
"""Seconds that an eviction waits for a disk's new journal, which has 128 MB per million blocks."""
WRITE_WAIT_S: Final = 1.0
"""Seconds that a deletion waits for a write, which fit into a client's deadline. A disk discards a write whose block
has left the arena, so this only has to cover the instant between that check and the commit, which involves no I/O.
"""


class DiskTier:
    """The local disk tier. Implements :class:`~.tier_below.TierBelow`. Create instances with :meth:`open`, on the
    event loop.
    """

    tier = Tier.SSD
    source = ON_DISK

    def __init__(
        self,
        disk: Disks,
        transport: TierTransport,
        demotion: Demotion,
        quotas: Quotas,
        on_changes: Callable[[], None],
        budget_file: WriteBudgetFile | None = None,
    ) -> None:
        self.store = disk
        self.threads = FileThreads("disk-call", CALL_THREADS)
        self.transport = transport
        self.demotion = demotion
        self.quotas = quotas
        self._budget_file = budget_file
        self._deleted_in_flight: dict[int, set[bytes]] = {}
        self._deleting: asyncio.Task[None] | None = None
        self._journals = {device: _journal_writer(device, device.update_journal) for device in disk.all}
        self._rewriters = {device: _journal_writer(device, device.rewrite_journal) for device in disk.all}
        self._checkers = ThreadPoolExecutor(len(disk.all), thread_name_prefix="p2pkv-disk-check")
        self._checks: dict[DiskStore, Future[None]] = {}
        self.guards = [DiskGuard(device, disk.all) for device in disk.all]
        self._index = DiskIndex(disk)
        self._on_changes = on_changes
        self._next_scan_step: asyncio.TimerHandle | None = None

    @classmethod
    async def open(
        cls,
        settings: DiskSettings,
        *,
        state_dir: Path | None,
        store: DramStore,
        arena: Arena,
        io: IoWorkers,
        placement: TierPlacement,
        on_clear: Callable[[tuple[str, int]], None],
        on_peer_disks: Callable[[bytes], bytes],
        on_changes: Callable[[], None],
        on_written: Callable[[BlockRange], None],
    ) -> DiskTier:
        """Open the disk tier's directories, and recover the blocks in them.

        ``on_changes`` is called when the result of :meth:`take_changes` should be published.

        Raises:
            ConfigError: a directory or a disk setting is unusable.
        """
        capacity = parse_size(settings.capacity, key="disk.capacity")
        disk = await asyncio.to_thread(Disks, settings.path, capacity, state_dir)
        reuse = placement.history
        order = TierOrder(
            placement.prompts,
            disk.touch,
            REORDER_S,
            store.layouts,
            returns=Returns(reuse.confirmed, disk.mark_returned),
            tentative_returns=Returns(reuse.marked, partial(disk.mark_returned, tentative=True)),
            writes_evict=True,
        )

        def on_read(namespace: int, hashes: Sequence[bytes]) -> None:
            reuse.mark(Chain.of(namespace, hashes), len(hashes))  # this node sees no lookup of a peer's request
            order.on_used(namespace, hashes)

        reader = DiskReader(disk, arena.view(0, arena.capacity_bytes), settings.threads)
        transport = TierTransport("disk", disk, reader, io, on_clear=on_clear, on_read=on_read)
        quotas = Quotas(settings.quotas, disk.capacity_bytes, key="disk.quotas")
        write_max = parse_size(settings.write_max_per_day or "0", key="disk.write_max_per_day")
        writes = placement.writes_to_disk(disk, settings.write, write_max, quotas, on_peer_disks)
        demotion = Demotion(
            store,
            arena,
            disk,
            writes,
            early=True,
            stop_s=settings.stop_s,
            devices=len(disk.all),
            batch_bytes_min=BATCH_BYTES_MIN,
            order=order,
            on_written=on_written,
            take_moved_bytes=disk.take_moved_bytes,
        )
        budget_file = None
        if state_dir is not None and demotion.budget.bytes_per_day:
            budget_file = WriteBudgetFile(state_dir, demotion.budget)
            await budget_file.load()
        return cls(disk, transport, demotion, quotas, on_changes, budget_file)

    @property
    def health(self) -> list[TierHealth]:
        """The error state of each disk."""
        return [disk.backoff.health for disk in self.store.all]

    @property
    def paused(self) -> bool:
        """Whether all disks are out of use after consecutive errors."""
        return self.store.paused

    def states(self) -> dict[str, str]:
        """Return the state of each configured disk by path: ok, avoided (for writes), withdrawn or absent."""
        states = {}
        for guard in self.guards:
            path = str(guard.disk.directory)
            if guard.disk.paused:
                states[path] = "withdrawn"
            elif guard.problem or guard.disk.full:
                states[path] = "avoided"
            else:
                states[path] = "ok"
        return states | dict.fromkeys(self.store.left_out, "absent")

    def has(self, keys: bytes) -> bytes:
        """Return one flag per KV block, which is true if the block is on disk. ``keys`` holds the blocks' 8-byte index
        keys, concatenated.
        """
        return self._index.has(keys)

    def can_read(self, chain: Chain) -> bytes:
        """Return one flag per block that is on disk, including those written since :meth:`take_changes`."""
        return self.store.present(chain.namespace, chain.hashes)

    def take_changes(self) -> StoreChanges:
        """Return the index keys that were removed from and added to the disk tier since the last call."""
        return self._index.take_changes()

    def tick(self) -> None:
        """Check the disks and their files, and enforce the tenants' quotas. Called about once a second."""
        for guard in self.guards:
            guard.tick(time.monotonic())
            last_check = self._checks.get(guard.disk)
            if last_check is None or last_check.done():
                self._checks[guard.disk] = self._checkers.submit(_check, guard)
                if last_check is not None:
                    last_check.result()
        self._bypass_stalled_disks()
        self._repeat_deletions()
        if self._budget_file is not None:
            self._budget_file.tick()
        if self._next_scan_step is None:
            self._scan()
        if self._deleting is None:
            excess = self.quotas.excess(self.store)
            if excess:
                self._deleting = asyncio.get_running_loop().create_task(self._delete_excess(excess))

    def _bypass_stalled_disks(self) -> None:
        stalled = [disk for disk in self.store.all if disk.activity(writing=True).silent_s >= STALLED_S]
        working = [disk for disk in self.store.all if disk not in stalled and not disk.paused and not disk.full]
        if stalled and working:
            self.demotion.retry_stalled(STALLED_S)

    async def list_blocks(self, namespace: int, limit: int | None = None) -> list[bytes]:
        """Return the hashes of a namespace's blocks."""
        return await self.threads.run(self.store.keys, namespace, limit)

    async def erase(
        self, namespace: int, keys: Sequence[bytes], *, wait_s: float | None = None, is_listed: bool = False
    ) -> list[bytes]:
        """Delete blocks, including those that are being written, and return the hashes of those that existed."""
        deleted = self.delete(namespace, keys)  # a write that hangs must not keep the other blocks readable
        await self.demotion.wait_for_writes(namespace, keys, WRITE_WAIT_S if wait_s is None else wait_s)
        deleted += self.delete(namespace, keys)
        self.delete_after_writes(namespace, keys)
        await self.flush_deletions()
        return deleted

    def delete_after_writes(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Delete those of the blocks that are being written once more, when their writes have ended."""
        in_flight = self.demotion.keys_in_flight(namespace).intersection(keys)
        if in_flight:
            self._deleted_in_flight.setdefault(namespace, set()).update(in_flight)

    def _repeat_deletions(self) -> None:
        for namespace, keys in list(self._deleted_in_flight.items()):
            ended = keys - self.demotion.keys_in_flight(namespace)
            self.delete(namespace, list(ended))
            keys.difference_update(ended)
            if not keys:
                del self._deleted_in_flight[namespace]

    def _scan(self) -> None:
        self._next_scan_step = None
        if self._index.step():
            self._next_scan_step = asyncio.get_running_loop().call_later(SCAN_PAUSE_S, self._scan)
            self._on_changes()

    async def _delete_excess(self, excess: dict[int, list[bytes]]) -> None:
        for namespace, keys in excess.items():
            while keys:
                # A withdrawn disk's blocks count toward the quota, but must not displace blocks that can be read.
                spared = self.store.delete_withdrawn(namespace, min(len(keys), STEP_BLOCKS))
                if spared:
                    del keys[-spared:]
                else:
                    self.delete(namespace, keys[:STEP_BLOCKS])
                    del keys[:STEP_BLOCKS]
                await asyncio.sleep(0)
        self._deleting = None

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks at once, and journal that in the background. Return the hashes of those that existed."""
        deleted = []
        for disk, journal in self._journals.items():
            if existed := disk.delete_range(namespace, keys):
                deleted += existed
                journal.on_changed()
        return deleted

    async def flush_deletions(self) -> None:
        """Wait until the deletions are in the journals, except on a disk that is slow or hangs."""
        for journal in self._journals.values():
            await journal.flush()

    async def rewrite_journals(self) -> None:
        """Make all deletions so far survive a crash. A disk that fails or hangs records a write error."""
        for rewriter in self._rewriters.values():
            rewriter.on_changed()
        for disk, rewriter in self._rewriters.items():
            if not await rewriter.flush(REWRITE_S):
                disk.backoff.record_failure("write the journal of", rewriter.error or "timed out", write=True)

    async def stop(self) -> None:
        """Flush in-memory KV blocks to disk, most recently used first, until the shutdown timeout expires. Then close
        the disk tier.
        """
        await asyncio.gather(self.demotion.stop(), shutdown_pool(self._checkers))
        self._repeat_deletions()
        if self._budget_file is not None:
            await self._budget_file.stop()
        if self._deleting is not None:
            await asyncio.wait([self._deleting])
        if self._next_scan_step is not None:
            self._next_scan_step.cancel()
        await self.flush_deletions()
        await self.transport.stop()
        self.threads.close()
        await asyncio.to_thread(self.store.close)


def _check(guard: DiskGuard) -> None:
    """Run a disk's blocking maintenance."""
    disk = guard.disk
    disk.check_files()
    guard.probe(time.monotonic())
    if disk.has_unjournaled_records and not disk.backoff.writes_paused:
        disk.update_journal()


def _journal_writer(disk: DiskStore, write: Callable[[], None]) -> FileWriter:
    return FileWriter(disk.directory, lambda: write)
