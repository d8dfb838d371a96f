"""The SSD tier's blocks: one file of slots, their metadata, and a journal from which that is made again.

The metadata is that of the DRAM tier (``store/core``): extents, eviction, leases, one writer per block. Only the bytes
lie elsewhere. A block is written down once its bytes are, and every read is checksummed by whoever asked for it. So
after a crash, a torn write or a flipped bit a block is whole, or it is a miss. docs/disk-format.md describes the files.

Methods that read and write block: they are for threads.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import tempfile
import threading
import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv import _native
from p2pkv.errors import ConfigError
from p2pkv.store.backoff import Backoff
from p2pkv.store.base import PAGE_BYTES, LeaseLimits, Pinned, StoreStats, extent_bytes_for, slot_bytes_for
from p2pkv.store.disk_files import check_room, open_blocks, refusals
from p2pkv.store.dram import BYTES_MAX, NAMESPACES_MAX, Changes
from p2pkv.store.journal import RECORD_BYTES, Journal
from p2pkv.types import Layout

log = logging.getLogger(__name__)

FORMAT: Final = 1
MANIFEST: Final = "manifest.json"
BLOCKS: Final = "blocks"
LOCK: Final = "lock"
SLOT_BYTES_MIN: Final = 64 << 10
"""Smaller blocks take as much: the journal then needs at most one byte for each 170 of blocks."""
JOURNAL_SHARE: Final = 128
"""Of the capacity so much is kept for the journal, which is written anew when it has twice the records it needs."""
JOURNAL_BYTES_MIN: Final = 64 << 10
LEASE_S_MAX: Final = 600.0


class Manifest(msgspec.Struct, kw_only=True):
    """``manifest.json``."""

    format: int
    extent_bytes: int
    layouts: list[Layout]


class DiskStats(msgspec.Struct):
    """Counters since the start, in blocks and bytes."""

    written_blocks: int = 0
    written_bytes: int = 0
    read_blocks: int = 0
    read_bytes: int = 0
    bad_blocks: int = 0


class DiskStore:
    """A :class:`~p2pkv.store.tier.LowerTier`. Made by :meth:`open`. Thread-safe."""

    def __init__(self, directory: Path, capacity_bytes: int, manifest: Manifest, lock_fd: int) -> None:
        self.directory = directory
        self.capacity_bytes = capacity_bytes
        self.counters = DiskStats()
        self.restored_blocks = 0
        self._lock_fd = lock_fd
        self._manifest = manifest
        self._layouts: OrderedDict[int, Layout] = OrderedDict()  # the one written last at the end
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
        self._fd = open_blocks(directory / BLOCKS, blocks_bytes)
        self._journal = Journal(directory)
        self._writing_anew = threading.Lock()
        self._counting = threading.Lock()
        self._registering = threading.Lock()
        self.backoff = Backoff(f"the disk tier in {directory}")

    @property
    def deleted(self) -> bool:
        return os.fstat(self._fd).st_nlink == 0

    @classmethod
    def open(cls, path: str | Path, capacity_bytes: int) -> DiskStore:
        """Open a directory, with the blocks that are in it, or make it. Takes a second or so for a million blocks.

        Raises:
            ConfigError: it cannot be used, and why.
        """
        directory = Path(path)
        with contextlib.ExitStack() as undo, refusals(directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock_fd = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            undo.callback(os.close, lock_fd)
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            check_room(directory, directory, capacity_bytes)
            store = cls(directory, capacity_bytes, _read_manifest(directory, capacity_bytes), lock_fd)
            undo.callback(os.close, store._fd)
            store._restore()
            undo.pop_all()
        return store

    @staticmethod
    def check(path: str | Path, capacity_bytes: int, *, running: bool = False) -> None:
        """See whether :meth:`open` would work, and change nothing. ``running``: an agent may have the directory.

        Raises:
            ConfigError: as open does.
        """
        directory = nearest = Path(path)
        with refusals(directory):
            while not nearest.exists():
                nearest = nearest.parent
            with tempfile.TemporaryFile(dir=nearest):  # a right says little on a disk for reading only
                pass
            check_room(directory, nearest, capacity_bytes)
            _read_manifest(directory, capacity_bytes)
            if not running and (directory / LOCK).exists():
                with open(directory / LOCK, "rb") as lock:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def _restore(self) -> None:
        for layout in self._manifest.layouts:
            self._open_layout(layout)
        records = self._journal.read()
        self.restored_blocks, damaged = self._core.restore(records, time.monotonic())
        if damaged:
            log.warning("%d damaged records of the disk tier's journal were left out", damaged)
        for namespace in [each for each in self._layouts if not self._core.count(each)]:
            self._core.drop(namespace)
            del self._layouts[namespace]
        self._save_layouts()
        self._journal.begin(self._core.records)

    # ---- layouts

    def register(self, layout: Layout) -> bool:
        """Take blocks of this layout from now on; called before each write. False: they do not fit.

        Where there are too many layouts, another one goes."""
        with contextlib.suppress(KeyError):
            self._layouts.move_to_end(layout.namespace)
            return True
        with self._registering:
            if layout.namespace not in self._layouts:
                if not self._open_layout(layout):
                    return False
                if len(self._layouts) > NAMESPACES_MAX:
                    self._drop_a_layout()
                try:
                    self._save_layouts()
                except OSError as error:
                    self._core.drop(self._layouts.pop(layout.namespace).namespace)
                    self.backoff.failed("write to", error, write=True)
                    return False
        return True

    def _drop_a_layout(self) -> None:
        """One without blocks, else the least recently written. The newer half may be waiting for their first write."""
        older = list(self._layouts)[: NAMESPACES_MAX // 2]
        namespace = next((each for each in older if not self._core.count(each)), older[0])
        del self._layouts[namespace]
        self.delete(namespace, self.keys(namespace))  # in the journal, too: the layout may come again
        self._core.drop(namespace)

    def layouts(self) -> list[Layout]:
        """Of all that is here, the least recently written first."""
        return list(self._layouts.values())

    def _open_layout(self, layout: Layout) -> bool:
        slot_bytes = max(SLOT_BYTES_MIN, slot_bytes_for(layout.block_bytes))
        if not self._core.open(layout.namespace, layout.block_bytes, slot_bytes):
            return False
        self._layouts[layout.namespace] = layout
        return True

    def _save_layouts(self) -> None:
        manifest = msgspec.structs.replace(self._manifest, layouts=list(self._layouts.values()))
        new = self.directory / f"{MANIFEST}.new"
        with open(new, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(manifest)) + b"\n")
            file.flush()
            os.fsync(file.fileno())
        os.replace(new, self.directory / MANIFEST)

    # ---- what is here

    @property
    def paused(self) -> bool:
        """See :class:`~p2pkv.store.tier.LowerTier`."""
        return bool(self.backoff)

    @property
    def full(self) -> bool:
        """Only while it refuses writes: what was not used for longest makes room."""
        return self.backoff.writes_paused

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """One byte per key: 1 = here."""
        return self._core.present(namespace, keys)

    def keys(self, namespace: int, limit: int | None = None) -> list[bytes]:
        """Hashes of a namespace's blocks: of all, or of so many."""
        return self._core.keys(namespace, self._core.count(namespace) if limit is None else limit)

    def count(self, namespace: int) -> int:
        """Blocks of a namespace."""
        return self._core.count(namespace)

    def coldest(self, namespace: int, most: int) -> Sequence[bytes]:
        """Namespace and hash of blocks as large as this namespace's that go next, in that order."""
        return self._core.next(namespace, most)[1]

    def pin(self, namespace: int, keys: Sequence[bytes], ttl_s: float) -> Pinned[_native.Block]:
        """Hold those of these blocks that are here in their slots until :meth:`release`."""
        return Pinned(*self._core.pin(namespace, keys, ttl_s, time.monotonic(), 0))

    def release(self, lease_id: int) -> None:
        """What was pinned has been read."""
        self._core.release(lease_id, time.monotonic())

    def take_changes(self) -> Changes | None:
        """Index keys of the blocks that have gone, and of those that came, since the last call."""
        changes = self._core.take_changes()
        return None if changes is None else Changes(*(array("Q", each) for each in changes))

    def stats(self) -> StoreStats:
        """The store in figures."""
        return StoreStats(**self._core.stats())

    # ---- reading and writing, in threads

    def late(self) -> None:
        """See :class:`~p2pkv.store.tier.LowerTier`."""
        self.backoff.failed("read", "no answer in time")

    def read(self, block: _native.Block, into: memoryview) -> bytes:
        """Read a pinned block into memory that begins at a page. Its checksum; nothing: the device could not."""
        length, done = slot_bytes_for(block.length), 0
        try:
            while done < length:
                got = os.preadv(self._fd, [into[done:length]], block.offset + done)
                if got <= 0:
                    raise OSError(errno.EIO, "the file ends early")
                done += got
        except OSError as error:
            self.backoff.failed("read", error)
            return b""
        self.backoff.good()
        with self._counting:
            self.counters.read_blocks += 1
            self.counters.read_bytes += block.length
        return block.checksum

    def write(
        self, namespace: int, key: bytes, data: memoryview, checksum: bytes, still_good: Callable[[], bool]
    ) -> bool:
        """Write a block, out of whole pages, and then write down that it is here.

        ``still_good``: asked once its bytes have been read; if it says no, nothing was written. False: nothing was."""
        if namespace not in self._layouts:
            return False
        now = time.monotonic()
        slot = self._core.reserve(namespace, key, now)
        if isinstance(slot, int):
            return False
        try:
            done = 0
            while done < len(data):
                done += os.pwritev(self._fd, [data[done:]], slot.offset + done)
        except OSError as error:
            self._core.abort(slot)
            self.backoff.failed("write to", error, write=True)
            return False
        if not still_good():
            self._core.abort(slot)
            return False
        self._core.commit(slot, checksum, now)
        self.backoff.good(write=True)
        with self._counting:
            self.counters.written_blocks += 1
            self.counters.written_bytes += len(data)
        self._write_down(self._core.record(slot))
        return True

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Forget blocks for good, also after a restart. Returns those that were here."""
        gone = [key for key in keys if self._core.delete(namespace, key)]
        self._write_down(b"".join(self._core.record_gone(namespace, key) for key in gone))
        return gone

    def bad(self, namespace: int, key: bytes) -> None:
        """Its bytes are not those that were written."""
        self.counters.bad_blocks += 1
        log.warning("a block of the disk tier has gone bad, and was deleted")
        self.delete(namespace, [key])

    def _write_down(self, record: bytes) -> None:
        """A block that is not written down is there until the next start."""
        try:
            if record:
                self._journal.add(record)
            needed = RECORD_BYTES * self._core.stats()["blocks_live"]
            if self._journal.bytes > 2 * needed + JOURNAL_BYTES_MIN and self._writing_anew.acquire(blocking=False):
                try:
                    self._journal.begin(self._core.records)
                finally:
                    self._writing_anew.release()
        except OSError as error:
            self.backoff.failed("write the journal of", error, write=True)

    def close(self) -> None:
        """Have the journal on the device, and let others have the directory. No thread may be reading or writing."""
        with contextlib.suppress(OSError):
            self._journal.close()
        os.close(self._fd)
        os.close(self._lock_fd)


def _read_manifest(directory: Path, capacity_bytes: int) -> Manifest:
    """What a directory says of itself, or a new one's."""
    new = Manifest(format=FORMAT, extent_bytes=extent_bytes_for(capacity_bytes), layouts=[])
    try:
        data = (directory / MANIFEST).read_bytes()
        found = msgspec.json.decode(data, type=dict[str, object]).get("format")
        if isinstance(found, int) and found > FORMAT:
            hint = "Start the version that wrote it, or empty the directory."
            raise ConfigError("the disk tier was written by a later version", path=directory, format=found, hint=hint)
        manifest = msgspec.json.decode(data, type=Manifest)
    except FileNotFoundError:
        return new
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        log.warning("the disk tier in %s has a damaged manifest, and begins anew: %s", directory, error)
        return new
    fits = PAGE_BYTES <= manifest.extent_bytes <= capacity_bytes // 2 and manifest.extent_bytes % PAGE_BYTES == 0
    return manifest if fits else new
