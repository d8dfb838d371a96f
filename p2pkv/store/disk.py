"""The disk tier on one device: a file of block slots, in-memory metadata, and a journal for rebuilding the metadata.

The metadata uses the same C++ store as the DRAM tier (``store/core``), so allocation, eviction, leases and the
single-writer rule work the same way. A block is journaled only after its bytes are written, and the caller verifies the
checksum of every read. After a crash, a torn write or a bit flip, a read therefore returns either the intact block or a
miss. See docs/disk-format.md.

Methods that do I/O are blocking and must be called from worker threads.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import mmap
import os
import struct
import tempfile
import threading
import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pkv import _native
from p2pkv.errors import ConfigError
from p2pkv.store.backoff import Backoff
from p2pkv.store.base import PAGE_BYTES, LeaseLimits, Pinned, StoreStats, extent_bytes_for, slot_bytes_for
from p2pkv.store.disk_files import (
    BLOCKS,
    LOCK,
    MANIFEST,
    as_config_errors,
    check_free_space,
    is_at,
    lock_directory,
    open_blocks,
)
from p2pkv.store.dram import BYTES_MAX, NAMESPACES_MAX, HotBlocksPage, StoreChanges
from p2pkv.store.journal import RECORD_BYTES, Journal, count_blocks, renumber
from p2pkv.store.mounts import MountGuard
from p2pkv.types import Layout

log = logging.getLogger(__name__)

FORMAT: Final = 1
SLOT_BYTES_MIN: Final = 64 << 10
"""Minimum size in bytes of the disk slot that holds one KV block. The journal has a record for each block, so this
minimum keeps the journal smaller than 1/170 of the block storage.
"""
JOURNAL_SHARE: Final = 128
"""Divisor for the journal's share of the disk tier: 1/JOURNAL_SHARE of the capacity is reserved for the journal.

The journal is compacted when it holds twice as many records as there are stored blocks.
"""
JOURNAL_BYTES_MIN: Final = 64 << 10
LEASE_S_MAX: Final = 600.0
ORDERED_BLOCKS_MAX: Final = 500_000
"""Maximum number of blocks on a disk for which a shutdown saves the eviction order. It bounds the shutdown time."""
_RECORD_LOCATION: Final = struct.Struct("<16xQQI9xB64s18x")
"""The fields of a journal record that locate a block: namespace, offset, length, hash length and hash."""


class DiskManifest(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The contents of a disk tier's ``manifest.json``."""

    format: int
    extent_bytes: int
    layouts: list[Layout]
    blocks: int | None = None
    """The number of blocks at a clean shutdown. None while an agent runs, and after a crash."""


class StartupLoss(NamedTuple):
    """The blocks of an earlier run that a disk could not restore. ``blocks`` is None if their number is unknown."""

    blocks: int | None
    cause: str

    @property
    def counted(self) -> int:
        """The number that is added to the bad block counter. A loss of unknown size counts as one block."""
        return self.blocks or 1


class DiskStats(msgspec.Struct):
    """The disk tier's block and byte counters since startup."""

    written_blocks: int = 0
    written_bytes: int = 0
    read_blocks: int = 0
    read_bytes: int = 0
    bad_blocks: int = 0


class DiskStore:
    """The disk tier for a single local directory. Implements :class:`~p2pkv.store.tier.LowerTier`. Use :meth:`open` to
    create an instance. Thread-safe.
    """

    def __init__(
        self, directory: Path, capacity_bytes: int, manifest: DiskManifest, lock_fd: int, mount: MountGuard
    ) -> None:
        self._mount = mount
        self._damaged = self._repair_pending = self._repair_failed = False
        self.directory = directory
        self.capacity_bytes = capacity_bytes
        self.counters = DiskStats()
        self.restored_blocks = 0
        self.startup_loss: StartupLoss | None = None
        self._lock_fd = lock_fd
        self._manifest = manifest
        self._layouts: OrderedDict[int, Layout] = OrderedDict()  # most recently written last
        limits = LeaseLimits(ttl_max_s=LEASE_S_MAX)
        blocks_bytes = capacity_bytes - max(capacity_bytes // JOURNAL_SHARE, 2 * JOURNAL_BYTES_MIN)
        blocks_bytes = blocks_bytes // PAGE_BYTES * PAGE_BYTES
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
        self._journal = Journal(directory)
        self._fd = open_blocks(directory / BLOCKS, blocks_bytes)
        self._compaction_lock = threading.Lock()
        self._reserve_lock = threading.Lock()  # or several writers would move the same retained blocks
        self._counters_lock = threading.Lock()
        self._layouts_lock = threading.Lock()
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
            if not (directory / LOCK).exists():
                mount.check()
            lock_fd = lock_directory(directory)
            undo.callback(os.close, lock_fd)
            check_free_space(directory, directory, capacity_bytes)
            found_bytes = (directory / BLOCKS).stat().st_size if (directory / BLOCKS).exists() else 0
            manifest, manifest_problem = _read_manifest(directory, capacity_bytes)
            store = cls(directory, capacity_bytes, manifest, lock_fd, mount)
            undo.callback(os.close, store._fd)
            store._restore(found_bytes, manifest_problem)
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
            if not (directory / LOCK).exists():
                MountGuard(directory).check()
            while not nearest.exists():
                nearest = nearest.parent
            with tempfile.TemporaryFile(dir=nearest):  # permission bits do not reveal a read-only mount
                pass
            check_free_space(directory, nearest, capacity_bytes)
            _read_manifest(directory, capacity_bytes)
            if not running and (directory / LOCK).exists():
                with open(directory / LOCK, "rb") as lock:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def _restore(self, found_bytes: int, manifest_problem: str) -> None:
        for layout in self._manifest.layouts:
            self._open_layout(layout)
        records = self._journal.read()
        restored, damaged = self._core.restore(records, time.monotonic())
        truncated = self._drop_beyond(found_bytes)
        self.restored_blocks = restored - truncated
        if loss := self._find_loss(records, found_bytes, manifest_problem, damaged=damaged, truncated=truncated):
            self.startup_loss = loss
            self.counters.bad_blocks += loss.counted
            log.warning("%s", self.describe_loss(loss))
        elif damaged:
            log.warning("skipped %d damaged records in the journal of the disk tier in %s", damaged, self.directory)
        for namespace in [each for each in self._layouts if not self._core.count(each)]:
            self._core.drop(namespace)
            del self._layouts[namespace]
        self._save_layouts()
        self._journal.begin(self._core.records)

    def _find_loss(
        self, records: bytes, found_bytes: int, manifest_problem: str, *, damaged: int, truncated: int
    ) -> StartupLoss | None:
        """Compare the restored blocks with what the earlier run left, and return the loss, if any."""
        if manifest_problem and records:
            lost = count_blocks(records)
            return StartupLoss(lost, manifest_problem) if lost else None
        if manifest_problem:
            if found_bytes:
                return StartupLoss(None, f"{manifest_problem}, and the journal is missing or empty")
            return StartupLoss(None, "its files were deleted") if self._mount.remembered else None
        causes = []
        if no_journal := not records and bool(self._manifest.layouts):
            causes.append("the journal is missing or empty")
        if damaged:
            causes.append(f"the journal has {damaged} damaged records")
        if truncated:
            causes.append(f"the file '{BLOCKS}' was deleted or truncated")
        if found_bytes > self._blocks_bytes and records:
            causes.append("disk.capacity was lowered")
        if self._manifest.blocks is not None:
            lost = self._manifest.blocks - self.restored_blocks
        elif no_journal:
            return StartupLoss(None, causes[0])
        elif found_bytes > self._blocks_bytes:
            lost = count_blocks(records) - self.restored_blocks
        else:
            lost = damaged + truncated
        return StartupLoss(lost, ", and ".join(causes) or "the journal is incomplete") if lost > 0 else None

    def describe_loss(self, loss: StartupLoss) -> str:
        """Return the sentence that the log and ``p2pkv status`` show for blocks that were lost at startup."""
        blocks = "any" if loss.blocks is None else loss.blocks
        return f"the disk tier in {self.directory} could not restore {blocks} blocks at startup: {loss.cause}"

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
            and (self.directory / MANIFEST).exists()
            and self._journal.intact
        )

    def _repair(self) -> None:
        if not is_at(self._lock_fd, self.directory / LOCK):
            self._mount.check()
            _replace_fd(self._lock_fd, lock_directory(self.directory))
        self._repair_pending = True
        lost = self._drop_beyond(os.fstat(self._fd).st_size if is_at(self._fd, self.directory / BLOCKS) else 0)
        with self._counters_lock:
            self.counters.bad_blocks += lost
        if not is_at(self._fd, self.directory / BLOCKS) and not os.fstat(self._fd).st_nlink:
            os.ftruncate(self._fd, 0)  # the new file needs this space
        # A write that is in flight may land in the old file. Its block fails the checksum when it is read.
        _replace_fd(self._fd, open_blocks(self.directory / BLOCKS, self._blocks_bytes))
        with self._layouts_lock:
            self._save_layouts()
        with self._compaction_lock:
            self._journal.begin(self._core.records)
        self._repair_pending = False
        log.warning(
            "the disk tier's files in %s were deleted or truncated, and have been recreated; %d blocks are lost",
            self.directory,
            lost,
        )

    def _drop_beyond(self, size: int) -> int:
        """Drop the blocks that extend beyond the first ``size`` bytes of the block file. Return the number dropped."""
        if size >= self._blocks_bytes:
            return 0
        return sum(
            self._core.delete(namespace, key[:key_bytes])
            for namespace, offset, length, key_bytes, key in _RECORD_LOCATION.iter_unpack(self._core.records())
            if offset + slot_bytes_for(length) > size
        )

    # ---- layouts

    def register(self, layout: Layout) -> bool:
        """Register a KV layout with this disk. Return False if blocks of the layout cannot be stored.

        Call this before each write. If the limit on layouts is exceeded, an older layout and its blocks are evicted.
        """
        with contextlib.suppress(KeyError):
            self._layouts.move_to_end(layout.namespace)
            return True
        with self._layouts_lock:
            if layout.namespace not in self._layouts:
                if not self._open_layout(layout):
                    return False
                if len(self._layouts) > NAMESPACES_MAX:
                    self._evict_layout()
                try:
                    self._save_layouts()
                except OSError as error:
                    self._core.drop(self._layouts.pop(layout.namespace).namespace)
                    self.backoff.record_failure("write to", error, write=True)
                    return False
        return True

    def _evict_layout(self) -> None:
        """Evict one KV layout: a layout without blocks if possible, otherwise the least recently written layout.

        Only the older half of the layouts is considered, because newer layouts may still be waiting for their first
        write.
        """
        older = list(self._layouts)[: NAMESPACES_MAX // 2]
        namespace = next((each for each in older if not self._core.count(each)), older[0])
        del self._layouts[namespace]
        self.delete(namespace, self.keys(namespace))  # journals the deletions: the layout may be registered again
        self._core.drop(namespace)

    def layouts(self) -> list[Layout]:
        """Return the KV cache layouts that are registered with this disk, least recently written first."""
        return list(self._layouts.values())

    def _open_layout(self, layout: Layout) -> bool:
        slot_bytes = max(SLOT_BYTES_MIN, slot_bytes_for(layout.block_bytes))
        if not self._core.open(layout.namespace, layout.block_bytes, slot_bytes):
            return False
        self._layouts[layout.namespace] = layout
        return True

    def _save_layouts(self, blocks: int | None = None) -> None:
        manifest = msgspec.structs.replace(self._manifest, layouts=list(self._layouts.values()), blocks=blocks)
        new = self.directory / f"{MANIFEST}.new"
        with open(new, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(manifest)) + b"\n")
            file.flush()
            os.fsync(file.fileno())
        os.replace(new, self.directory / MANIFEST)

    # ---- lookup

    @property
    def paused(self) -> bool:
        """Whether the disk is temporarily out of use after consecutive read errors."""
        return bool(self.backoff)

    @property
    def full(self) -> bool:
        """Whether the disk currently rejects writes because of I/O errors. Reaching the configured capacity does not
        make this True, because old blocks are then evicted.
        """
        return self.backoff.writes_paused or self._repair_failed

    @property
    def write_failing(self) -> bool:
        """Whether the latest write failed with an I/O error."""
        return self.backoff.health.writes is not None

    def touch(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Mark blocks as recently used, the last one first."""
        self._core.touch(namespace, keys, time.monotonic())

    def retain(self, namespace: int, keys: Sequence[bytes], retained: bool) -> bytes:
        """Exempt blocks from eviction, or end the exemption. Return a byte per key: 1 if the block is on this disk."""
        return self._core.retain(namespace, keys, retained)

    def spare_unevictable(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return a byte per key: 1 if its block is retained or pinned. Mark retained ones as most recently used."""
        return self._core.spare_unevictable(namespace, keys)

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

    def coldest(self, namespace: int, most: int) -> Sequence[bytes]:
        """Return up to ``most`` blocks that are next in line for eviction from this disk, in eviction order.

        Namespaces with the same slot size share one eviction order, so the result may include blocks of other
        namespaces. Each block is identified by its 8-byte namespace ID followed by its hash.
        """
        return self._core.next(namespace, most)[1]

    def pin(self, namespace: int, keys: Sequence[bytes], ttl_s: float) -> Pinned[_native.Block]:
        """Protect the requested blocks that are on this disk from eviction until :meth:`release`."""
        return Pinned(*self._core.pin(namespace, keys, ttl_s, time.monotonic(), 0))

    def release(self, lease_id: int) -> None:
        """Release a lease once its blocks have been read."""
        self._core.release(lease_id, time.monotonic())

    def take_changes(self) -> StoreChanges | None:
        """Return the index keys of the blocks removed and added since the last call, or None if nothing changed."""
        changes = self._core.take_changes()
        return None if changes is None else StoreChanges(*(array("Q", each) for each in changes))

    def stats(self) -> StoreStats:
        """Return this disk's usage statistics."""
        return StoreStats(**self._core.stats())

    # ---- blocking I/O, for worker threads

    def record_timeout(self) -> None:
        """Record a read timeout as an error of this disk."""
        self.backoff.record_failure("read", "timed out")

    def read(self, block: _native.Block, into: memoryview) -> bytes:
        """Read a pinned block into a page-aligned buffer. Return its stored checksum, or ``b""`` on an I/O error."""
        try:
            self._read_at(block.offset, into[: slot_bytes_for(block.length)])
        except OSError as error:
            self.backoff.record_failure("read", error)
            self.delete(block.namespace, [block.key])  # otherwise it would stay announced and never be rewritten
            return b""
        self.backoff.record_success()
        with self._counters_lock:
            self.counters.read_blocks += 1
            self.counters.read_bytes += block.length
        return block.checksum

    def write(
        self, namespace: int, key: bytes, data: memoryview, checksum: bytes, still_good: Callable[[], bool]
    ) -> bool:
        """Write a block to disk and record it in the journal. Return True if the block was stored.

        The length of ``data`` must be a multiple of the page size. ``still_good`` is a callback that is called after
        ``data`` has been written, and returns whether the source buffer is still valid. If the callback returns False,
        the write is discarded.
        """
        if namespace not in self._layouts:
            return False
        now = time.monotonic()
        with self._reserve_lock:
            slot = self._core.reserve(namespace, key, now, self._move)
        if isinstance(slot, int):
            return False
        try:
            with self.backoff.watch("write to", write=True):
                self._write_at(slot.offset, data)
        except OSError as error:
            self._core.abort(slot)
            self.backoff.record_failure("write to", error, write=True)
            return False
        if not still_good():
            self._core.abort(slot)
            return False
        self._core.commit(slot, checksum, now)
        self.backoff.record_success(write=True)
        with self._counters_lock:
            self.counters.written_blocks += 1
            self.counters.written_bytes += len(data)
        self._append_to_journal(self._core.record(slot))
        return True

    def _move(self, moves: Sequence[tuple[_native.Block, _native.Block]]) -> None:
        """Move retained blocks to reserved slots, because a layout with another block size needs their extent."""
        for block, slot in moves:
            try:
                buffer = memoryview(mmap.mmap(-1, slot_bytes_for(block.length)))  # O_DIRECT needs aligned memory
                with self.backoff.watch("write to", write=True):
                    self._read_at(block.offset, buffer)
                    self._write_at(slot.offset, buffer)
            except OSError as error:
                self._core.abort(slot)
                self.backoff.record_failure("move a retained block in", error, write=True)
            else:
                if self._core.commit_move(block, slot):
                    self._append_to_journal(self._core.record(slot))

    def _read_at(self, offset: int, into: memoryview) -> None:
        done = 0
        while done < len(into):
            count = os.preadv(self._fd, [into[done:]], offset + done)
            if count <= 0:
                raise OSError(errno.EIO, "unexpected end of file")
            done += count

    def _write_at(self, offset: int, data: memoryview) -> None:
        done = 0
        while done < len(data):
            done += os.pwritev(self._fd, [data[done:]], offset + done)

    def rewrite_journal(self) -> None:
        """Compact and sync the journal, so that no crash restores a removed block. Errors are recorded, not raised."""
        try:
            with self._compaction_lock:
                self._mount.check()
                self._journal.begin(self._core.records)
        except OSError as error:
            self.backoff.record_failure("write the journal of", error, write=True)

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks permanently, including from the journal. Return the hashes of those that existed."""
        deleted = [key for key in keys if self._core.delete(namespace, key)]
        self._append_to_journal(b"".join(self._core.record_gone(namespace, key) for key in deleted))
        return deleted

    def discard_corrupt(self, namespace: int, key: bytes) -> None:
        """Delete a block that failed checksum verification, and increment the corrupt block counter."""
        self.counters.bad_blocks += 1
        log.warning("deleted a corrupt block from the disk tier: checksum mismatch")
        self.delete(namespace, [key])

    def _append_to_journal(self, record: bytes) -> None:
        """Append records to the journal, and compact the journal if it has grown too large.

        Errors are recorded, not raised. A new block whose record could not be written stays readable but is lost on
        restart.
        """
        try:
            if record:
                self._journal.add(record)
            needed = RECORD_BYTES * self._core.stats()["blocks_live"]
            too_long = self._journal.bytes > 2 * needed + JOURNAL_BYTES_MIN
            if too_long and not self._damaged and self._compaction_lock.acquire(blocking=False):
                try:
                    self._journal.begin(self._core.records)
                finally:
                    self._compaction_lock.release()
        except OSError as error:
            self.backoff.record_failure("write the journal of", error, write=True)

    def _records_in_eviction_order(self) -> bytes:
        """Return a record per block, numbered so that a restart restores the current eviction order."""
        by_slot_size = {max(SLOT_BYTES_MIN, slot_bytes_for(each.block_bytes)): each for each in self.layouts()}
        places = (place for each in by_slot_size.values() for place in self.coldest(each.namespace, ORDERED_BLOCKS_MAX))
        blocks = (self._core.lookup(int.from_bytes(place[:8], "little"), place[8:]) for place in places)
        records = (record for block in blocks if block is not None and (record := self._core.record(block)))
        return renumber(records, after=self._core.record_gone(0, b""))

    def close(self) -> None:
        """Save the metadata and unlock the directory. No thread may be reading or writing."""
        try:
            if is_at(self._lock_fd, self.directory / LOCK):  # otherwise it is unmounted, or another agent's
                self._save_layouts(blocks := self._core.stats()["blocks_live"])
                if blocks <= ORDERED_BLOCKS_MAX:
                    self._journal.begin(self._records_in_eviction_order)
        except OSError as error:
            log.warning("cannot save the metadata of the disk tier in %s: %s", self.directory, error)
        with contextlib.suppress(OSError):
            self._journal.close()
        os.close(self._fd)
        os.close(self._lock_fd)


def _replace_fd(fd: int, new_fd: int) -> None:
    """Atomically make ``fd`` refer to the same file as ``new_fd``, and close ``new_fd``. Other threads never observe
    ``fd`` as closed.
    """
    os.dup2(new_fd, fd, inheritable=False)
    os.close(new_fd)


def _read_manifest(directory: Path, capacity_bytes: int) -> tuple[DiskManifest, str]:
    """Return the disk tier's manifest and an empty string.

    If the file is missing or damaged, or if its extent size does not suit the capacity, return a new, empty manifest
    and the reason.
    """
    new = DiskManifest(format=FORMAT, extent_bytes=extent_bytes_for(capacity_bytes), layouts=[])
    try:
        data = (directory / MANIFEST).read_bytes()
        found = msgspec.json.decode(data, type=dict[str, object]).get("format")
        if isinstance(found, int) and found > FORMAT:
            hint = "Start the version that wrote it, or empty the directory."
            raise ConfigError("the disk tier was written by a later version", path=directory, format=found, hint=hint)
        manifest = msgspec.json.decode(data, type=DiskManifest)
    except FileNotFoundError:
        return new, f"{MANIFEST} is missing"
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        return new, f"{MANIFEST} is damaged ({error})"
    fits = PAGE_BYTES <= manifest.extent_bytes <= capacity_bytes // 2 and manifest.extent_bytes % PAGE_BYTES == 0
    return (manifest, "") if fits else (new, f"the extent size in {MANIFEST} does not suit disk.capacity")
