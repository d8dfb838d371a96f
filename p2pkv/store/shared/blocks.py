"""Stores blocks as objects in shared storage: naming, headers, and eviction.

An object is a 128-byte header followed by the block's bytes; see docs/storage-formats.md. Names include the format
version, so agents of different versions can share one storage. Readers verify the bytes against the header's checksum.
"""

from __future__ import annotations

import logging
import math
import re
import struct
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import compress, islice
from typing import Final, NamedTuple, cast

import msgspec
import xxhash

from p2pkv.index.hashing import index_keys
from p2pkv.store.backoff import Backoff
from p2pkv.store.base import Block, BlockRange
from p2pkv.store.shared.changes import ChangeSignals, read_marker, write_marker
from p2pkv.store.shared.concurrency import Concurrency, limits_for
from p2pkv.store.shared.destination import Destination, ReadBuffer
from p2pkv.store.shared.listing import index_of, newest, time_reaching, without
from p2pkv.store.shared.objects import (
    FORMAT,
    NotDeleted,
    ObjectInfo,
    Rewritable,
    StorageBackend,
    Touchable,
    WrongLength,
    WrongType,
)
from p2pkv.store.shared.renewal import Renewals
from p2pkv.store.shared.rewrite_lock import RewriteLock
from p2pkv.store.shared.room import CapacityNote, WriteAllowance, read_note, write_note
from p2pkv.store.tier import WriteOutcome
from p2pkv.types import BLOCK_HASH_BYTES_MAX, BLOCK_HASH_BYTES_MIN, Layout

log = logging.getLogger(__name__)

HEAD_BYTES: Final = 128
MAGIC: Final = b"p2pkv\x00\x00\x01"
_HEAD: Final = struct.Struct("<8sQQ16sB64s15x")
"""Binary layout of a block object's header: magic, namespace, block length, XXH3-128 of the block, hash length, hash.

An XXH3-64 checksum of these fields follows them in the object.
"""
CLOCK: Final = f"{FORMAT}/clock"
NOTE: Final = f"{FORMAT}/used.json"
LOW_MARK: Final = 0.85
"""Low watermark: eviction reduces the shared storage's usage to this fraction of its capacity."""
HIGH_MARK: Final = 0.9
LIST_BATCH_OBJECTS: Final = 200
"""The number of listed objects processed before pausing to let other threads run."""
LIST_PAUSE_S: Final = 0.0005
DELETE_BATCH_OBJECTS: Final = 1_000
"""The number of listed objects that are deleted together, which is what one request to S3 takes."""
LOOKUPS_MAX: Final = 128
"""The most blocks that a deletion first looks up in an object store. They take one round trip, but a request each."""
LAYOUTS_MAX: Final = 4_096
"""Maximum number of KV cache layouts that a node remembers as already written to shared storage.

Registering a layout that is not remembered costs one extra storage request.
"""
ANNOUNCED_BLOCKS_MAX: Final = 1 << 21
"""Maximum number of blocks in shared storage that the leader node announces to its peers.

Peers limit the number of blocks that they index per node, and ignore all blocks of a node that exceeds the limit. This
value is half of that limit.
"""
MISSING_MAX: Final = 65_536
"""Maximum number of shared-storage blocks remembered as missing or corrupt.

A block's entry is removed when the block is successfully written or read.
"""
CHECKS_PER_RENEWAL: Final = 6
"""Maximum number of requests for the age of a block in use, per interval between its renewals."""
_NAME: Final = re.compile(rf"{FORMAT}/([0-9a-f]{{16}})/([0-9a-f]{{2}})/(\2(?:[0-9a-f]{{2}})+)")

OnError = Callable[[OSError], None]


class SharedBlock(NamedTuple):
    """A reference to a block in shared storage, which may or may not exist."""

    namespace: int
    key: bytes
    length: int


class RejectedWrite(NamedTuple):
    """A shared-storage write that was rejected because this node had used up its write quota.

    ``note`` is the record of storage usage and write quotas that was read from shared storage before the write, or None
    if that record was missing.
    """

    namespace: int
    key: bytes
    note: CapacityNote | None


class SharedStats(msgspec.Struct):
    """Shared-storage I/O counters, cumulative since startup.

    ``blocks`` and ``bytes`` are not cumulative. They are the totals found when this node last listed the objects in
    shared storage.
    """

    written_blocks: int = 0
    written_bytes: int = 0
    read_blocks: int = 0
    read_bytes: int = 0
    bad_blocks: int = 0
    evicted_blocks: int = 0
    blocks: int = 0
    bytes: int = 0
    repeated_requests: int = 0


class SharedListing(NamedTuple):
    """The result of listing all objects in shared storage.

    ``keys`` holds the concatenated 8-byte index keys of the most recently used KV blocks, up to
    :data:`ANNOUNCED_BLOCKS_MAX` keys. ``blocks`` is the total number of blocks, and ``bytes`` is the total size of all
    objects.
    """

    keys: bytes
    blocks: int
    bytes: int
    evicted_bytes: int = 0
    allowance_bytes: int | None = None
    """Per-node write quota for shared storage in bytes, or None if writes are unlimited. The quota is renewed each time
    the stored objects are listed.
    """
    oldest_s: float = 0.0
    """Upper bound in seconds on the age of the oldest block left in shared storage after eviction."""


class _Evicted(msgspec.Struct):
    """The index keys and the total size of the objects that an eviction has deleted so far."""

    keys: array[int] = msgspec.field(default_factory=lambda: array("Q"))
    freed_bytes: int = 0


class SharedStore:
    """The :class:`~p2pkv.store.tier.LowerTier` implementation for storage that all nodes share. Thread-safe.

    Args:
        block_bytes: callback that returns the KV block size in bytes for a namespace.
        bounded: whether to enforce per-node write quotas. If True, at least one node must call :meth:`list_and_evict`
            regularly to renew the quotas.
        read_only: whether this node writes no blocks, so that it may lack the permission to delete.
        present: callback that takes a namespace and block hashes, and returns one byte per hash. The byte is 1 if a
            node has announced that the block is in shared storage.
        is_new: callback that takes a namespace and a hash, and returns True if no node can be expected to have written
            the block. It runs in the writing thread.
        threads: the ``shared.threads`` setting.
        on_written, on_deleted: callbacks that receive the namespace and hashes of written or deleted blocks. They run
            in the thread that made the change.
        on_writing: callback that receives the namespace and hash of a block whose object is about to be created. It
            runs in the writing thread.
        on_missing: callback that receives the namespace and hash of a block that a read found to be missing or corrupt.
            It runs in the reading thread.
        may_renew: callback that returns False while no object may be rewritten. It runs in the renewing thread.
        is_fenced: callback that returns whether a namespace is being evicted. It runs in the renewing thread.
    """

    def __init__(
        self,
        objects: StorageBackend,
        *,
        block_bytes: Callable[[int], int],
        bounded: bool = False,
        read_only: bool = False,
        present: Callable[[int, Sequence[bytes]], bytes] = lambda namespace, keys: bytes(len(keys)),
        is_new: Callable[[int, bytes], bool] = lambda namespace, key: False,
        threads: int = 0,
        on_written: Callable[[int, Sequence[bytes]], None] = lambda namespace, keys: None,
        on_deleted: Callable[[int, Sequence[bytes]], None] = lambda namespace, keys: None,
        on_writing: Callable[[int, bytes], None] = lambda namespace, key: None,
        on_missing: Callable[[int, bytes], None] = lambda namespace, key: None,
        may_renew: Callable[[], bool] = lambda: True,
        is_fenced: Callable[[int], bool] = lambda namespace: False,
    ) -> None:
        self.objects = objects
        self.renewals: Renewals | None = None
        if isinstance(objects, Rewritable):
            self.renewals = Renewals(partial(self._renew, objects), objects.renew_s / CHECKS_PER_RENEWAL)
        self.rewrites = RewriteLock()
        self._may_renew = may_renew
        self._is_fenced = is_fenced
        self.backoff = Backoff("the shared storage")
        self.counters = SharedStats()
        _, write_limits = limits_for(threads, is_parallel=objects.is_parallel)
        self.write_concurrency = Concurrency(write_limits)
        self.changed = False
        """Whether this node has to call :meth:`mark_changed`, which updates the marker object that tells other nodes
        that shared storage has changed.

        Set when this node modifies the storage or uses up its write quota.
        """
        self.upload_failed_at = -math.inf
        """The monotonic time at which an upload last failed. The storage may still complete it."""
        self._refusal: RejectedWrite | None = None
        self._read_only = read_only
        self._announced = present
        self._is_new = is_new
        self._on_missing = on_missing
        self._missing: dict[tuple[int, bytes], bool] = {}  # whether a bad object may still be there; oldest first
        self._missing_lock = threading.Lock()
        self._block_bytes = block_bytes
        self._on_writing = on_writing
        self._on_written = on_written
        self._on_deleted = on_deleted
        self._layouts: set[int] = set()
        self._touch_warned = False
        self._retry_logged = False
        self._clock_offset_s = time.time() - time.monotonic()
        self._allowance = WriteAllowance(objects, NOTE) if bounded else None
        self._failing_operations: set[str] = set()  # a listing's operations whose latest attempt failed

    @property
    def paused(self) -> bool:
        """Whether the shared storage is temporarily out of use after consecutive read errors."""
        return bool(self.backoff)

    @property
    def full(self) -> bool:
        return self.backoff.writes_paused or (self._allowance is not None and self._allowance.full)

    @property
    def write_failing(self) -> bool:
        return self.backoff.health.writes is not None

    @property
    def unrenewed_blocks(self) -> int:
        """The number of blocks in use whose renewal was given up."""
        return 0 if self.renewals is None else self.renewals.dropped_blocks

    def touch(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Mark blocks as recently used, the last one first, if the backend supports that. Blocking.

        A failure does not pause the tier, because it affects only the eviction order.
        """
        if not isinstance(self.objects, Touchable) or self.paused or self.write_failing:
            return
        try:
            self.objects.touch([object_name(namespace, key) for key in reversed(keys)])
        except OSError as error:
            if not self._touch_warned:
                self._touch_warned = True
                log.warning(
                    "cannot mark blocks as used in the shared storage, so prompts may lose their first blocks: %s",
                    error.strerror or error,
                )

    def _renew(self, objects: Rewritable, namespace: int, key: bytes) -> None:
        """Rewrite a block if it is old and intact. Blocking."""
        block = SharedBlock(namespace, key, self._block_bytes(namespace))

        def may_write(content: memoryview) -> bool:
            is_intact = read_head(content[:HEAD_BYTES], block) == xxhash.xxh3_128_digest(content[HEAD_BYTES:])
            if not is_intact:
                return False
            if not self._may_renew():
                raise OSError("writes are suspended until this node has applied all deletions")
            self._on_writing(namespace, key)  # a deletion that this node learns of later must cover the new object
            return True

        with self.rewrites.rewriting(namespace, key) as is_free:
            if not is_free or self._is_fenced(namespace) or self._is_new(namespace, key):
                return
            # This comes after the check for a new block, because a write records the age before it announces the block.
            if self.renewals is None or self.renewals.is_needed(namespace, key):
                objects.rewrite(object_name(namespace, key), HEAD_BYTES + block.length, may_write)

    def _record_read(self, block: SharedBlock, renewed_at: float) -> None:
        """Refresh an old block's timestamp. If that takes a rewrite, the block waits to be queued with its prompt."""
        is_fresh = abs(time.time() - renewed_at) <= self.objects.renew_s  # a wrong clock only renews more often
        if self.renewals is not None:
            self.renewals.record_age(block.namespace, block.key, is_fresh=is_fresh)
        elif not is_fresh:
            cast(Touchable, self.objects).renew(object_name(block.namespace, block.key))

    def end_quota_pause(self) -> None:
        """Resume writes that an exhausted quota has paused. Each write still checks the quota."""
        if self._allowance is not None:
            self._allowance.end_pause()

    def take_rejected_write(self) -> RejectedWrite | None:
        """Return and clear the record of the most recent shared-storage write that exceeded this node's write quota.
        Return None if there is no such record.
        """
        refusal, self._refusal = self._refusal, None
        return refusal

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        """Return one byte per key: 1 if a node has announced that the block is in shared storage, else 0.

        Blocks that this node has found to be missing or corrupt are reported as 0.
        """
        announced = self._announced(namespace, keys)
        if not self._missing:
            return announced
        return bytes(
            stored and (namespace, key) not in self._missing for key, stored in zip(keys, announced, strict=True)
        )

    def _record_missing(self, namespace: int, keys: Sequence[bytes], *, bad: bool) -> None:
        with self._missing_lock:
            for key in keys:
                self._missing[namespace, key] = bad
            excess = max(0, len(self._missing) - MISSING_MAX)
            for oldest in list(islice(self._missing, excess)):
                del self._missing[oldest]
        self._on_deleted(namespace, keys)

    def _record_found(self, namespace: int, key: bytes) -> None:
        with self._missing_lock:
            self._missing.pop((namespace, key), None)

    def _exists(self, name: str) -> bool:
        """Return whether the name refers to an object, and not to nothing or to a non-object such as a directory."""
        try:
            return self.objects.exists(name)
        except WrongType:
            return False

    def _existing(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Look up blocks, and return those whose names refer to anything in the storage."""
        key_by_name = {object_name(namespace, key): key for key in keys}
        return [key_by_name[name] for name in self.objects.existing(list(key_by_name))]

    def recheck(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Check whether KV blocks still exist in shared storage, and pass the missing blocks to the ``on_deleted``
        callback. Return the missing blocks.
        """
        try:
            stored = set(self._existing(namespace, keys))
        except OSError as error:
            self.backoff.record_failure("read", error)
            return []
        removed = [key for key in keys if key not in stored]
        self._on_deleted(namespace, removed)
        return removed

    def register(self, layout: Layout) -> bool:
        """Write the namespace's ``layout.json`` if it does not exist. Return False on a storage error."""
        if layout.namespace in self._layouts:
            return True
        name = f"{FORMAT}/{layout.namespace:016x}/layout.json"
        text = msgspec.json.format(msgspec.json.encode(layout)) + b"\n"
        try:
            with self.backoff.watch("write to", write=True):
                if not self._exists(name):
                    self.objects.write(name, b"", memoryview(text), lambda: True)
        except OSError as error:
            self.backoff.record_failure("write to", error, write=True)
            return False
        if len(self._layouts) >= LAYOUTS_MAX:
            self._layouts.clear()
        self._layouts.add(layout.namespace)
        return True

    def record_timeout(self) -> None:
        self.backoff.record_failure("read", "timed out")

    def record_retry(self, error: Exception) -> None:
        """Count a request that is repeated because it failed beside many others."""
        self.counters.repeated_requests += 1
        if not self._retry_logged:
            self._retry_logged = True
            log.info("sending fewer requests at once to the shared storage, because one has failed: %s", error)

    def read(self, block: SharedBlock, into: ReadBuffer, on_error: OnError | None = None) -> bytes:
        """Read one block. Return its stored checksum, which the caller must verify, or ``b""`` on a miss. Blocking.

        A storage error counts against the tier's health, unless ``on_error`` takes it. Any other result claims
        ``into``, so only one of a block's concurrent requests has an effect.

        Raises:
            Superseded: another request has claimed ``into``.
        """
        on_error = on_error or partial(self.backoff.record_failure, "read")
        destination = into if isinstance(into, Destination) else Destination(into[: block.length])
        head = memoryview(bytearray(HEAD_BYTES))
        name = object_name(block.namespace, block.key)
        try:
            renewed_at = self.objects.read(name, head, destination)
            destination.claim()
            self.backoff.record_success()
            if renewed_at is None:
                self._layouts.discard(block.namespace)  # its description may have been deleted, too
                self._record_missing(block.namespace, [block.key], bad=False)
                self._on_missing(block.namespace, block.key)
                return b""
            checksum = read_head(head, block)
            if not checksum:
                self.discard_corrupt(block.namespace, block.key, "its header is wrong")
                return b""
            self._record_read(block, renewed_at)
        except WrongLength as error:
            destination.claim()
            self.backoff.record_success()
            cause = f"it is {error.kind}" if isinstance(error, WrongType) else "its length is wrong"
            self.discard_corrupt(block.namespace, block.key, cause)
            return b""
        except OSError as error:
            on_error(error)
            return b""
        self._record_found(block.namespace, block.key)
        self.counters.read_blocks += 1
        self.counters.read_bytes += block.length
        return checksum

    def has_copies(self, blocks: BlockRange) -> bytes:
        return self.present(blocks.namespace, blocks.hashes())

    def write_range(self, blocks: BlockRange, memory: memoryview, seconds: float) -> bytes:
        outcomes = bytearray([WriteOutcome.POSTPONED]) * len(blocks)
        until = time.monotonic() + seconds
        may_retry = self.write_concurrency.begin()
        try:
            for position, block in enumerate(blocks):
                assert block is not None
                outcomes[position] = self._write_block(block, memory, may_retry)
                has_failed = outcomes[position] in (WriteOutcome.FAILED, WriteOutcome.POSTPONED)
                if has_failed or self.paused or self.full or time.monotonic() >= until:
                    break
        finally:
            self.write_concurrency.end()
        return bytes(outcomes)

    def _write_block(self, block: Block, memory: memoryview, may_retry: bool) -> WriteOutcome:
        if not block.is_intact():
            return WriteOutcome.EVICTED
        errors: list[OSError] = []
        began_at = time.monotonic()
        content = memory[block.offset :]
        is_written = self.write(block.namespace, block.key, content, block.checksum, block.is_intact, errors.append)
        now = time.monotonic()
        if is_written:
            self.write_concurrency.on_transferred(block.length, now - began_at, now)
            return WriteOutcome.WRITTEN
        if errors:
            self.write_concurrency.on_failed(block.length, now)
            if may_retry:  # each error halves the window, so the retries end when it has reached its minimum
                self.record_retry(errors[0])
                return WriteOutcome.POSTPONED
            self.backoff.record_failure("write to", errors[0], write=True)
        if not block.is_intact():
            return WriteOutcome.EVICTED
        return WriteOutcome.FAILED if errors else WriteOutcome.DECLINED

    def write(
        self,
        namespace: int,
        key: bytes,
        data: memoryview,
        checksum: bytes,
        still_good: Callable[[], bool],
        on_error: OnError | None = None,
    ) -> bool:
        """Write one block, and return whether it was written. Blocking.

        ``still_good`` is called after ``data`` has been read. If it returns False, the write is discarded. A storage
        error counts against the tier's health, unless ``on_error`` takes it.
        """
        on_error = on_error or partial(self.backoff.record_failure, "write to", write=True)
        block = SharedBlock(namespace, key, self._block_bytes(namespace))
        try:
            with self.backoff.watch("write to", write=True):
                written = self._needs_write(namespace, key)
                if written and not self._write(block, make_head(block, checksum), data[: block.length], still_good):
                    return False
            self.backoff.record_success(write=True)
        except OSError as error:
            on_error(error)
            return False
        if written and self.renewals is not None:
            self.renewals.record_age(namespace, key, is_fresh=True)
        self._record_found(namespace, key)
        self._on_written(namespace, [key])
        if written:
            self.changed = True
            self.counters.written_blocks += 1
            self.counters.written_bytes += block.length
        return written

    def _needs_write(self, namespace: int, key: bytes) -> bool:
        """Return False if the storage has the block. A wrong True only replaces an object with an equivalent one."""
        has_bad_object = self._missing.get((namespace, key), False)
        if has_bad_object or (not self.objects.has_cheap_lookups and self._is_new(namespace, key)):
            return True
        try:
            return not self.objects.exists(object_name(namespace, key))
        except WrongType as error:
            self.discard_corrupt(namespace, key, f"it is {error.kind}")
            return True

    def _write(self, block: SharedBlock, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        name = object_name(block.namespace, block.key)
        self._on_writing(block.namespace, block.key)
        if self._allowance is None:
            return self._upload(name, head, body, still_good)
        size, stored = len(head) + len(body), False
        if not self._allowance.take(size):
            self._refusal = RejectedWrite(block.namespace, block.key, self._allowance.note)
            if self._allowance.note is None:  # the storage was emptied, so the layouts' descriptions are gone too
                self._layouts.clear()
            self.changed = True
            return False
        try:
            stored = self._upload(name, head, body, still_good)
        finally:
            self._allowance.written(size, stored)
        return stored

    def _upload(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        try:
            return self.objects.write(name, head, body, still_good)
        except OSError:
            self.upload_failed_at = time.monotonic()
            raise

    def discard_corrupt(self, namespace: int, key: bytes, cause: str = "its checksum is wrong") -> None:
        self.counters.bad_blocks += 1
        self._on_deleted(namespace, [key])  # at once, because the delete may take long
        log.warning("deleting a corrupt block from the shared storage: %s", cause)
        try:
            self.objects.delete([object_name(namespace, key)])
        except OSError as error:
            log.warning("cannot delete a corrupt block from the shared storage: %s", error)
            self.backoff.record_failure("delete from", error, write=True)
            self._record_missing(namespace, [key], bad=True)
        else:
            self.changed = True
            self._record_missing(namespace, [key], bad=False)
        self._on_missing(namespace, key)

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks that may or may not be stored, for all nodes. Return the hashes of the deleted ones.

        A batch call does not say which objects existed, so the result for more than :data:`LOOKUPS_MAX` blocks in an
        object store has only those that the cell has announced. A failure is recorded in ``backoff``.
        """
        may_look_up = self.objects.has_cheap_lookups or len(keys) <= LOOKUPS_MAX
        if may_look_up or self._read_only:  # a read-only node must not fail on blocks that are not stored
            return self._delete(namespace, keys, look_up=True)
        announced = set(compress(keys, self.present(namespace, keys)))
        deleted = [key for key in self.delete_listed(namespace, keys) if key in announced]
        self._record_missing(namespace, deleted, bad=False)  # peers announce them for a moment longer
        return deleted

    def delete_listed(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks without looking them up, and return those that are gone. A failure is recorded likewise."""
        return self._delete(namespace, keys, look_up=False)

    def _delete(self, namespace: int, keys: Sequence[bytes], *, look_up: bool) -> list[bytes]:
        key_by_name: dict[str, bytes] = {}
        try:
            with self.rewrites.deleting(namespace, keys):
                stored = self._existing(namespace, keys) if look_up else keys
                key_by_name = {object_name(namespace, key): key for key in stored}
                self.objects.delete(list(key_by_name))
        except OSError as error:
            self.backoff.record_failure("delete from", error, write=True)
            remaining = error.names if isinstance(error, NotDeleted) else key_by_name
            key_by_name = {name: key for name, key in key_by_name.items() if name not in remaining}
        deleted = list(key_by_name.values())
        self._on_deleted(namespace, deleted)
        if deleted:
            self.changed = True
        return deleted

    def keys(self, namespace: int, limit: int | None = None) -> list[bytes]:
        """Return the hashes of a namespace's KV blocks in shared storage, without listing the objects of other
        namespaces.
        """
        try:
            blocks = map(_parse, self.objects.names(f"{FORMAT}/{namespace:016x}"))
            return list(islice((key for owner, key in blocks if owner == namespace), limit))
        except OSError as error:
            self.backoff.record_failure("list", error)
            return []

    # ---- listing and eviction

    def mark_changed(self) -> None:
        """Update the marker object that signals a change in shared storage. This makes the leader node of every cluster
        that uses the storage list the stored objects again.
        """
        self.changed = False
        try:
            with self.backoff.watch("write to", write=True):
                write_marker(self.objects)
        except OSError as error:
            self.changed = True
            self.backoff.record_failure("write to", error, write=True)
        else:
            self.backoff.record_success(write=True)

    def read_signals(self, nodes: int) -> ChangeSignals | None:
        """Read the two small objects that indicate whether shared storage has changed: the marker that nodes overwrite
        after a modification, and the record of total usage.

        On a storage error, record the error and return None.
        """
        try:
            with self.backoff.watch("read"):
                marker, note = read_marker(self.objects), read_note(self.objects, NOTE)
        except OSError as error:
            self.backoff.record_failure("read", error)
            return None
        return ChangeSignals(marker, None if note is None else note.bytes, nodes)

    def list_and_evict(self, capacity_bytes: int, keep_s: float, *, nodes: int = 1) -> SharedListing:
        """List all objects in shared storage, evict KV blocks, and publish a new per-node write quota.

        Blocks that have not been used for ``keep_s`` seconds are evicted. If usage is close to ``capacity_bytes``, the
        least recently used blocks are evicted too. A value of 0 disables either limit. ``nodes`` is the number of nodes
        that write to the storage.

        Several nodes may call this method concurrently. The call succeeds even if the storage rejects changes because
        it is full or read-only.

        Raises:
            OSError: the storage is unreachable.
        """
        before = read_note(self.objects, NOTE) if capacity_bytes else None
        if keep_s:
            self._read_clock()
        now = time.monotonic() + self._clock_offset_s
        keys, sizes, times, total = array("Q"), array("Q"), array("d"), 0
        oldest, largest = float("inf"), 0
        for entry, namespace, key in self._blocks():
            total += entry.size
            if namespace is not None:
                keys.frombytes(index_keys(namespace, [key]))
                sizes.append(entry.size)
                times.append(entry.used_at)
                oldest, largest = min(oldest, entry.used_at), max(largest, entry.size)
        self.backoff.record_success()
        until = now - keep_s if keep_s else float("-inf")
        if capacity_bytes and total > HIGH_MARK * capacity_bytes:
            until = max(until, time_reaching(times, sizes, total - int(LOW_MARK * capacity_bytes)))
        evicted = _Evicted()
        if times and oldest <= until:
            with self._record_write_errors("delete from"):
                self._evict(until, evicted)
        removed = evicted.keys
        freed = evicted.freed_bytes
        total -= freed
        self.counters.evicted_blocks += len(removed)
        self.counters.blocks, self.counters.bytes = len(keys) - len(removed), total
        each = None
        if capacity_bytes:
            with self._record_write_errors("write to"):
                each = write_note(
                    self.objects, NOTE, after=before, used=total, capacity=capacity_bytes, nodes=nodes, block=largest
                )
        announced_keys = without(newest(keys, times, ANNOUNCED_BLOCKS_MAX), index_of(removed))
        if removed:
            self.changed = True
        return SharedListing(
            announced_keys.tobytes(), self.counters.blocks, total, freed, each, max(0.0, now - max(oldest, until))
        )

    def _read_clock(self) -> None:
        """Read the clock that stamps the objects, by writing one. If that fails, the previous reading stays in use."""
        with suppress(OSError, WrongLength):  # a full storage must still be listed; other writes report the error
            self.objects.write(CLOCK, b"", memoryview(b"\n"), lambda: True)
            if (now := self.objects.read(CLOCK, memoryview(bytearray()), memoryview(bytearray(1)))) is not None:
                self._clock_offset_s = now - time.monotonic()

    @contextmanager
    def _record_write_errors(self, operation: str) -> Iterator[None]:
        """Context manager that suppresses an OSError from a shared-storage write or delete, and records it as a write
        error.

        The error is not raised because the storage is still readable.
        """
        try:
            yield
        except OSError as error:
            self._failing_operations.add(operation)
            self.backoff.record_failure(operation, error, write=True)
        else:
            if self._failing_operations == {
                operation
            }:  # an idle leader has no other write that would clear the failure
                self.backoff.record_success(write=True)
            self._failing_operations.discard(operation)

    def _blocks(self) -> Iterator[tuple[ObjectInfo, int | None, bytes]]:
        for n, entry in enumerate(self.objects.entries()):
            yield entry, *_parse(entry.name)
            if n % LIST_BATCH_OBJECTS == 0:
                time.sleep(LIST_PAUSE_S)

    def _evict(self, until: float, evicted: _Evicted) -> None:
        """List the storage, delete the blocks last used at or before the Unix time ``until``, and add them to
        ``evicted``.

        Raises:
            OSError: some may remain. An object that cannot be deleted does not protect those that are listed after it.
        """
        expired = (
            (entry, namespace, key)
            for entry, namespace, key in self._blocks()
            if namespace is not None and entry.used_at <= until
        )
        failure: NotDeleted | None = None
        while batch := list(islice(expired, DELETE_BATCH_OBJECTS)):
            remaining = frozenset[str]()
            try:
                self.objects.delete([entry.name for entry, _, _ in batch])
            except NotDeleted as error:
                failure = error
                remaining = error.names
            if len(remaining) == len(batch):
                break
            for entry, namespace, key in batch:
                if entry.name not in remaining:
                    evicted.keys.frombytes(index_keys(namespace, [key]))
                    evicted.freed_bytes += entry.size
        if failure is not None:
            raise failure


def object_name(namespace: int, key: bytes) -> str:
    """Return the name of a block's object in shared storage."""
    name = key.hex()
    return f"{FORMAT}/{namespace:016x}/{name[:2]}/{name}"


def _parse(name: str) -> tuple[int | None, bytes]:
    """Parse the name of a shared-storage object into (namespace, block hash). The namespace is None if the object is
    not a KV block.
    """
    match = _NAME.fullmatch(name)
    if match is None or not BLOCK_HASH_BYTES_MIN <= len(match[3]) // 2 <= BLOCK_HASH_BYTES_MAX:
        return None, b""
    return int(match[1], 16), bytes.fromhex(match[3])


def make_head(block: SharedBlock, checksum: bytes) -> bytes:
    """Build the header that precedes a block's bytes in its object."""
    head = _HEAD.pack(MAGIC, block.namespace, block.length, checksum, len(block.key), block.key)
    return head + xxhash.xxh3_64_digest(head)


def read_head(head: memoryview, block: SharedBlock) -> bytes:
    """Validate an object header and return the block's checksum.

    Return ``b""`` if the header is corrupt or belongs to a different block.
    """
    header = bytes(head)
    if xxhash.xxh3_64_digest(header[: _HEAD.size]) != header[_HEAD.size :]:
        return b""
    checksum: bytes = _HEAD.unpack_from(header)[3]
    return checksum if make_head(block, checksum) == header else b""
