"""The disk tier on one device: a file of block slots, in-memory metadata, and a journal for rebuilding the metadata.

The metadata uses the same C++ store as the DRAM tier (``store/core``), so allocation, eviction, leases and the
single-writer rule work the same way. A block is journaled only after its bytes are written, and the caller verifies the
checksum of every read. After a crash, a torn write or a bit flip, a read therefore returns either the intact block or a
miss. See docs/storage-formats.md.

Native code reads and writes the blocks (``native/disk``). Methods that do I/O are blocking and must be called from
worker threads.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import math
import mmap
import os
import random
import statistics
import tempfile
import threading
import time
from array import array
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import compress
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from p2pkv import _native, file_checks
from p2pkv.atomic_files import replace_file
from p2pkv.store.backoff import Backoff
from p2pkv.store.base import PAGE_BYTES, BlockRange, LeaseLimits, StoreStats
from p2pkv.store.disk_files import (
    BLOCKS,
    JOURNAL_BYTES_MIN,
    LOCK,
    MANIFEST,
    POSITION,
    as_config_errors,
    block_file_bytes,
    check_free_space,
    is_at,
    lock_directory,
    open_blocks,
    replace_fd,
)
from p2pkv.store.disk_manifest import DiskLayouts, DiskManifest, read_manifest
from p2pkv.store.disk_recovery import (
    DELETE_STEP_BLOCKS,
    ORDERED_BLOCKS_MAX,
    FoundFiles,
    StartupLoss,
    drop_beyond,
    records_in_eviction_order,
)
from p2pkv.store.disk_speed import Activity
from p2pkv.store.dram import BYTES_MAX, HotBlocksPage, StoreChanges
from p2pkv.store.journal import RECORD_BYTES, Journal
from p2pkv.store.mounts import MountGuard
from p2pkv.types import Layout

log = logging.getLogger(__name__)

POSITION_BYTES_MAX: Final = 4 << 20
UNJOURNALED_MARKS_BYTES_MAX: Final = 16 << 20
"""Limit for the marks that wait for the journal. Further ones are saved by its next compaction."""
LEASE_S_MAX: Final = 600.0
PROBE_BLOCKS: Final = 8
PROBE_CANDIDATES: Final = 256
"""A probe reads a random sample of this many recently used blocks, so that one bad sector cannot fail every probe."""
_EVICT_FIRST: Final = 1
"""The only reason (store/core/block.hpp) that a disk's blocks can have."""
_OPERATIONS: Final = ("read", "write to", "move a block in", "write the journal of")
"""The text for each ``Operation`` of native/disk/block_file.hpp."""


class DiskStats(msgspec.Struct):
    """The disk tier's block and byte counters since startup."""

    written_blocks: int = 0
    written_bytes: int = 0
    read_blocks: int = 0
    read_bytes: int = 0
    bad_blocks: int = 0


class DiskStore:
    """One directory of :class:`~p2pkv.store.disks.Disks`. Use :meth:`open` to create an instance. Thread-safe."""

    def __init__(
        self, directory: Path, capacity_bytes: int, manifest: DiskManifest, lock_fd: int, mount: MountGuard
    ) -> None:
        self._mount = mount
        self._damaged = self._repair_pending = self._repair_failed = False
        self.directory = directory
        self.capacity_bytes = capacity_bytes
        self._bad_blocks = 0
        self._corrupt_reads = 0
        self.withdrawn = False
        self.avoided = False
        """This and ``withdrawn`` are set by the disk's :class:`~p2pkv.store.disk_guard.DiskGuard`."""
        file_system = os.fstatvfs(lock_fd)
        self.file_system_bytes = file_system.f_blocks * file_system.f_frsize
        self.restored_blocks = 0
        self.startup_loss: StartupLoss | None = None
        self.position = b""
        """The encoded position in the deletion log that was read or saved last."""
        self._unjournaled = deque[bytes]()  # the records of deleted blocks
        self._unjournaled_lock = threading.Lock()
        self._unjournaled_marks = bytearray()  # the records of returned blocks
        self._marks_lock = threading.Lock()  # never held during I/O
        self._lock_fd = lock_fd
        limits = LeaseLimits(ttl_max_s=LEASE_S_MAX)
        blocks_bytes = block_file_bytes(capacity_bytes)
        self._core = _native.Store(
            capacity_bytes=blocks_bytes,
            extent_bytes=manifest.extent_bytes,
            evict=True,
            ttl_min_s=limits.ttl_min_s,
            ttl_max_s=limits.ttl_max_s,
            leases_max=limits.leases_max,
            leases_per_holder_max=limits.leases_max,
            bytes_per_holder_max=BYTES_MAX,
            pinned_bytes_max=blocks_bytes // 2,
            lease_seed=None,
        )
        self._blocks_bytes = blocks_bytes
        self.extents_bytes = blocks_bytes - blocks_bytes % manifest.extent_bytes
        """The part of the capacity that can hold blocks."""
        self._layouts = DiskLayouts(directory, manifest, self._core)
        self.discards = self._layouts.discards
        self._journal = Journal(directory)
        self._fd = open_blocks(directory / BLOCKS, blocks_bytes)
        self.file = _native.BlockFile(self._fd, self._core, self._journal.file)
        self._compaction_lock = threading.Lock()
        self._counters_lock = threading.Lock()
        self._results_lock = threading.Lock()
        self.backoff = Backoff(f"the disk tier in {directory}")

    @classmethod
    def open(cls, path: str | Path, capacity_bytes: int, state_dir: Path | None = None) -> DiskStore:
        """Open or create a disk tier directory, and restore its blocks. This takes about a second per million blocks.

        ``state_dir`` is the agent's state directory. The mount that contains the disk tier is recorded there, so that a
        missing mount can be detected after a restart.

        Raises:
            ConfigError: the directory is unusable.
        """
        directory = Path(path)
        with contextlib.ExitStack() as undo, as_config_errors(directory):
            mount = MountGuard(directory, state_dir)
            if not file_checks.exists(directory / LOCK):
                mount.check()
            lock_fd = lock_directory(directory)
            undo.callback(os.close, lock_fd)
            check_free_space(directory, directory, capacity_bytes)
            found_bytes = (directory / BLOCKS).stat().st_size if file_checks.exists(directory / BLOCKS) else 0
            manifest, manifest_problem = read_manifest(directory, capacity_bytes)
            store = cls(directory, capacity_bytes, manifest, lock_fd, mount)
            undo.callback(os.close, store._fd)
            store._restore(manifest, manifest_problem, found_bytes)
            mount.remember()
            undo.pop_all()
        return store

    @staticmethod
    def check(path: str | Path, capacity_bytes: int, *, running: bool = False) -> None:
        """Check that a disk tier directory could be opened, without modifying it.

        If ``running`` is True, a directory that is locked by an agent passes the check.

        Raises:
            ConfigError: the directory is unusable.
        """
        directory = nearest = Path(path)
        with as_config_errors(directory):
            if not file_checks.exists(directory / LOCK):
                MountGuard(directory).check()
            while not file_checks.exists(nearest):
                nearest = nearest.parent
            with tempfile.TemporaryFile(dir=nearest):  # permission bits do not reveal a read-only mount
                pass
            check_free_space(directory, nearest, capacity_bytes)
            read_manifest(directory, capacity_bytes)
            if not running and file_checks.exists(directory / LOCK):
                with open(directory / LOCK, "rb") as lock:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def _restore(self, manifest: DiskManifest, manifest_problem: str, found_bytes: int) -> None:
        with contextlib.suppress(OSError), open(self.directory / POSITION, "rb") as file:
            self.position = file.read(POSITION_BYTES_MAX)  # without it, the whole log applies to this disk
        records = self._journal.read()
        restored, damaged = self._core.restore(records, time.monotonic())
        truncated = self._drop_beyond(found_bytes)
        self.restored_blocks = restored - truncated
        found = FoundFiles(manifest, manifest_problem, records, found_bytes, self._blocks_bytes, self._mount.remembered)
        if loss := found.loss(restored=self.restored_blocks, damaged=damaged, truncated=truncated):
            self.startup_loss = loss
            self._bad_blocks += loss.counted
            log.warning("%s", self.describe_loss(loss))
        elif damaged:
            log.warning("skipped %d damaged records in the journal of the disk tier in %s", damaged, self.directory)
        self._layouts.drop_empty()
        self._layouts.save()
        self._journal.begin(self._core.records)

    def describe_loss(self, loss: StartupLoss) -> str:
        """Return the sentence that the log and ``p2pkv status`` show for blocks that were lost at startup."""
        blocks = "any" if loss.blocks is None else loss.blocks
        return f"the disk tier in {self.directory} could not restore {blocks} blocks at startup: {loss.cause}"

    def discard_all(self, cause: str) -> None:
        """Delete all restored blocks permanently, and report why. Call this before any write. Raises OSError."""
        for layout in self.layouts():
            self._core.drop(layout.namespace)
        self._layouts.drop_empty()
        self._journal.begin(self._core.records)
        self._layouts.save()
        if self.restored_blocks:
            blocks = f"{self.restored_blocks} blocks"
            self.discards.report(f"dropped {blocks} from the disk tier in {self.directory}: {cause}")
        self.restored_blocks = 0

    # ---- files that change under a running agent

    def check_files(self) -> None:
        """Recreate disk tier files that were deleted or truncated, and drop the lost blocks from the metadata.

        Call this periodically from a worker thread. The repair starts only after two consecutive checks find damage, so
        that a running ``rm -r`` can finish. If the repair fails, for example because the disk was unmounted, reads from
        the open files continue but writes stop.
        """
        try:
            seen_before, self._damaged = self._damaged, not self._files_intact()
            if self._damaged and (seen_before or self._repair_failed):
                self._repair()
                self._damaged = False
        except OSError as error:
            self._repair_failed = True
            self.backoff.record_failure("recreate the files of", error, write=True)
            return
        if self._repair_failed:
            self._repair_failed = False
            self.backoff.record_success(write=True)

    def _files_intact(self) -> bool:
        return (
            not self._repair_pending
            and is_at(self._lock_fd, self.directory / LOCK)
            and is_at(self._fd, self.directory / BLOCKS)
            and os.fstat(self._fd).st_size >= self._blocks_bytes
            and file_checks.exists(self.directory / MANIFEST)
            and self._journal.intact
        )

    def _repair(self) -> None:
        if not is_at(self._lock_fd, self.directory / LOCK):
            self._mount.check()
            replace_fd(self._lock_fd, lock_directory(self.directory))
        self._repair_pending = True
        lost = self._drop_beyond(os.fstat(self._fd).st_size if is_at(self._fd, self.directory / BLOCKS) else 0)
        with self._counters_lock:
            self._bad_blocks += lost
        if not is_at(self._fd, self.directory / BLOCKS) and not os.fstat(self._fd).st_nlink:
            os.ftruncate(self._fd, 0)  # the new file needs this space
        # A write that is in flight may land in the old file. Its block fails the checksum when it is read.
        replace_fd(self._fd, open_blocks(self.directory / BLOCKS, self._blocks_bytes))
        self._layouts.save()
        with self._compaction_lock:
            self._journal.begin(self._core.records)
        if self.position:
            self.save_position(self.position)
        self._repair_pending = False
        log.warning(
            "the disk tier's files in %s were deleted or truncated, and have been recreated; %d blocks are lost",
            self.directory,
            lost,
        )

    def _drop_beyond(self, size: int) -> int:
        """Drop the blocks that extend beyond the first ``size`` bytes of the block file. Return the number dropped."""
        return drop_beyond(self._core, size) if size < self._blocks_bytes else 0

    # ---- layouts

    def register(self, layout: Layout) -> bool:
        """Register a KV layout with this disk before each write. Return False if its blocks cannot be stored."""
        try:
            return self._layouts.register(layout, self._delete_namespace)
        except OSError as error:
            self.backoff.record_failure("write to", error, write=True)
            return False

    def _delete_namespace(self, namespace: int) -> None:
        self.delete(namespace, self.keys(namespace))

    def layouts(self) -> list[Layout]:
        """Return the KV cache layouts that are registered with this disk, least recently written first."""
        return self._layouts.all()

    # ---- lookup

    @property
    def core(self) -> _native.Store:
        """The metadata store. Callers may change its eviction order, but not its blocks, which are journaled."""
        return self._core

    @property
    def paused(self) -> bool:
        """Whether the disk is out of use, so that its blocks count as absent."""
        return self.withdrawn or bool(self.backoff)

    @property
    def full(self) -> bool:
        """Whether the disk gets no writes, because they fail or are slow. A disk at its capacity evicts instead."""
        return self.avoided or self.backoff.writes_paused or self._repair_failed

    @property
    def write_failing(self) -> bool:
        """Whether the latest write failed with an I/O error."""
        return self.backoff.health.writes is not None

    def touch(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Mark blocks as recently used, the last one first."""
        self._core.touch(namespace, keys, time.monotonic())

    def mark_returned(self, namespace: int, keys: Sequence[bytes], *, tentative: bool = False) -> None:
        """Mark blocks of a prompt that was requested again, without I/O. :meth:`update_journal` saves confirmations."""
        records = self._core.mark_returned(namespace, keys, time.monotonic(), tentative=tentative)
        with self._marks_lock:
            if len(self._unjournaled_marks) < UNJOURNALED_MARKS_BYTES_MAX:
                self._unjournaled_marks += records

    def forget_victims(self, keys: bytes) -> None:
        """Keep the next write of evicted blocks, given by packed index keys, from counting as a miss."""
        self._core.forget_victims(keys)

    def evict_first(self, namespace: int, keys: Sequence[bytes], is_first: bool) -> None:
        """Evict blocks before all others, even if they are used, or undo that. A restart undoes it too."""
        if is_first:
            self._core.add_reasons(namespace, keys, _EVICT_FIRST)
        else:
            self._core.remove_reasons(namespace, keys, _EVICT_FIRST)

    def resist_scans(self, share_max: float) -> None:
        """Let returned blocks outlast newer ones, in up to this fraction of the disk. See docs/eviction.md."""
        self._core.resist_scans(int(share_max * self._blocks_bytes))

    def retain(self, namespace: int, keys: Sequence[bytes], retained: bool) -> bytes:
        """Exempt blocks from eviction, or end the exemption. Return a byte per key: 1 if the block is on this disk."""
        return self._core.retain(namespace, keys, retained)

    def evictable(self, namespace: int, most: int) -> list[bytes]:
        """Return the hashes of up to ``most`` blocks that are neither pinned nor retained, coldest first."""
        return self._core.evictable(namespace, most).hashes()

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return one byte per key: 1 if the block is on this disk, else 0."""
        return self._core.present(namespace, keys)

    def keys(self, namespace: int, limit: int | None = None) -> list[bytes]:
        """Return the hashes of a namespace's blocks, at most ``limit`` if one is given."""
        return self._core.keys(namespace, self._core.count(namespace) if limit is None else limit)

    def count(self, namespace: int) -> int:
        """Return the number of blocks of a namespace on this disk."""
        return self._core.count(namespace)

    def hot_page(self, namespace: int, limit: int, place: bytes = b"") -> HotBlocksPage | None:
        """Return a page of block hashes, most recently used first. See :meth:`p2pkv.store.dram.DramStore.hot_page`."""
        found = self._core.hot(namespace, limit, place)
        return HotBlocksPage(found[:-1], found[-1]) if found else None

    def pages(self, limit: int) -> Iterator[BlockRange]:
        """Yield all blocks in pages of one namespace. If blocks are removed meanwhile, others may be repeated."""
        for layout in self.layouts():
            page = self._core.page_after(layout.namespace, BlockRange(), limit)
            while page:
                # Look ahead, because the caller may delete the whole page, which is the cursor.
                following = self._core.page_after(layout.namespace, page, limit)
                stored = self._core.lookup_range(layout.namespace, page.hashes()).compact()
                if stored:
                    yield stored
                page = following

    def delete_unretained(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Act like :meth:`delete_range` on the blocks that are neither retained nor being read."""
        kept = self._core.spare_unevictable(namespace, keys)
        self.delete_range(namespace, [key for key, is_kept in zip(keys, kept, strict=True) if not is_kept])

    def delete_range(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks without I/O, and return the hashes of those that existed. Then call :meth:`update_journal`."""
        if existed := list(compress(keys, self._core.delete_range(namespace, keys))):
            self._unjournaled.append(self._core.record_gone_range(namespace, existed))
        return existed

    def take_changes(self) -> StoreChanges | None:
        """Return the index keys of the blocks removed and added since the last call, or None if nothing changed."""
        changes = self._core.take_changes()
        return None if changes is None else StoreChanges(*(array("Q", each) for each in changes))

    def stats(self) -> StoreStats:
        """Return this disk's usage statistics."""
        return StoreStats(**self._core.stats())

    @property
    def counters(self) -> DiskStats:
        """A snapshot of this disk's counters."""
        return DiskStats(*self.file.counters(), self._bad_blocks)

    # ---- health

    @property
    def read_faults(self) -> int:
        """The number of reads since startup that failed or returned a corrupt block."""
        return self.backoff.health.read_errors + self._corrupt_reads

    def activity(self, *, writing: bool) -> Activity:
        """Return the totals of this disk's writes or reads."""
        return Activity(*self.file.activity(writing))

    def record_results(self) -> None:
        """Apply the results of the native reads and writes since the last call to this disk's error state."""
        with self._results_lock:
            for operation, number in self.file.take_results():
                if number:
                    cause = "unexpected end of file" if number == errno.ENODATA else os.strerror(number)
                    self.backoff.record_failure(_OPERATIONS[operation], OSError(number, cause), write=operation != 0)
                else:
                    self.backoff.record_success(write=operation != 0)

    def record_timeout(self) -> None:
        """Record a read timeout as an error of this disk."""
        self.backoff.record_failure("read", "timed out")

    def check_hangs(self) -> None:
        """Record an error if a write has hung. Must be called periodically."""
        self.record_results()
        self.backoff.check_hangs(self.file.busy_since(writing=True))

    # ---- blocking I/O, for worker threads

    def probe(self) -> float:
        """Read and verify a few blocks. Return the median seconds per byte, or infinity if one is bad."""
        for layout in reversed(self.layouts()):
            page = self.hot_page(layout.namespace, PROBE_CANDIDATES)
            candidates = page.keys if page is not None else []
            keys = random.sample(candidates, min(PROBE_BLOCKS, len(candidates)))
            blocks = self._core.lookup_range(layout.namespace, keys)
            costs = [self._probe_block(block) for block in blocks if block is not None]
            if costs:
                return math.inf if math.inf in costs else statistics.median(costs)
        is_readable = self.file.probe(0, memoryview(mmap.mmap(-1, PAGE_BYTES)))
        return 0.0 if is_readable else math.inf

    def _probe_block(self, block: _native.Block) -> float:
        size = math.ceil(block.length / PAGE_BYTES) * PAGE_BYTES
        pages = memoryview(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
        began = time.monotonic()
        if not self.file.probe(block.offset, pages):
            return math.inf
        took_s = time.monotonic() - began
        # The block is not pinned, so a disk that is in use may have overwritten it.
        if self.withdrawn and xxhash.xxh3_128_digest(pages[: block.length]) != block.checksum:
            self.discard_corrupt(block.namespace, block.key)
            return math.inf
        return took_s / size

    def rewrite_journal(self) -> None:
        """Compact and sync the journal, so that no crash restores a removed block. Errors are recorded, not raised."""
        try:
            with self._compaction_lock:
                if not is_at(self._lock_fd, self.directory / LOCK):
                    self._mount.check()
                self._journal.begin(self._core.records)
        except OSError as error:
            self.backoff.record_failure("write the journal of", error, write=True)

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks permanently, including from the journal. Return the hashes of those that existed."""
        deleted: list[bytes] = []
        for at in range(0, len(keys), DELETE_STEP_BLOCKS):
            deleted += self.delete_range(namespace, keys[at : at + DELETE_STEP_BLOCKS])
            self.update_journal()
        return deleted

    def discard_corrupt(self, namespace: int, key: bytes) -> None:
        """Delete a block that failed checksum verification, and increment the corrupt block counter."""
        with self._counters_lock:
            self._bad_blocks += 1
            self._corrupt_reads += 1
        if not self.withdrawn:
            log.warning("deleted a corrupt block from the disk tier in %s: checksum mismatch", self.directory)
        self.delete(namespace, [key])

    def save_position(self, position: bytes) -> None:
        """Sync the journal, and then save a position in the deletion log. Raises OSError."""
        if not is_at(self._lock_fd, self.directory / LOCK):
            raise OSError("the directory was unmounted or deleted")
        self._journal_deletions()
        with self._compaction_lock:
            self._journal.sync()
            replace_file(self.directory / POSITION, position, sync=os.fdatasync, mode=0o600)
            self.position = position

    def _journal_deletions(self) -> None:
        with self._unjournaled_lock:
            while self._unjournaled:
                self._journal.file.append(self._unjournaled[0])
                self._unjournaled.popleft()

    def _journal_marks(self) -> None:
        """Append the marks without any retry, because they affect only the eviction order after a restart."""
        with self._marks_lock:
            records = bytes(self._unjournaled_marks)
            self._unjournaled_marks.clear()
        if records:
            self._journal.file.append(records)

    @property
    def has_unjournaled_records(self) -> bool:
        """Whether :meth:`update_journal` has records to write."""
        return bool(self._unjournaled or self._unjournaled_marks)

    def update_journal(self) -> None:
        """Journal the deletions and marks, and compact the journal if it is too large. Errors are only recorded."""
        try:
            self._journal_deletions()
            self._journal_marks()
        except OSError as error:
            self.backoff.record_failure("write the journal of", error, write=True)
        else:
            self.compact_journal()

    def compact_journal(self) -> None:
        """Compact the journal if it has grown too large. A hung disk blocks only the first caller."""
        try:
            needed = RECORD_BYTES * self._core.stats()["blocks_live"]
            too_long = self._journal.file.size > 2 * needed + JOURNAL_BYTES_MIN
            if too_long and not self._damaged and self._compaction_lock.acquire(blocking=False):
                try:
                    self._journal.begin(self._core.records)
                finally:
                    self._compaction_lock.release()
        except OSError as error:
            self.backoff.record_failure("write the journal of", error, write=True)

    def close(self) -> None:
        """Save the metadata and unlock the directory. No thread may be reading or writing."""
        try:
            if is_at(self._lock_fd, self.directory / LOCK):  # otherwise it is unmounted, or another agent's
                self._journal_deletions()
                self._journal_marks()
                self._layouts.save(blocks := self._core.stats()["blocks_live"])
                if blocks <= ORDERED_BLOCKS_MAX:
                    self._journal.begin(lambda: records_in_eviction_order(self._core, self.layouts()))
        except OSError as error:
            log.warning("cannot save the metadata of the disk tier in %s: %s", self.directory, error)
        with contextlib.suppress(OSError):
            self._journal.close()
        os.close(self._fd)
        os.close(self._lock_fd)
