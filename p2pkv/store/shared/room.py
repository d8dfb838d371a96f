"""Per-node write quotas that keep shared storage below its capacity at any write rate.

After scanning the storage, a node writes a small object (:class:`CapacityNote`) that states how many bytes each node
may write. Before each write, a node compares a recent copy of this quota with the bytes that it has written since the
scan began.

The quotas add up to only half of the free space, because some nodes may still be writing under the previous quota.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from concurrent.futures import Future
from typing import Final

import msgspec

from p2pkv.store.shared.objects import StorageBackend, WrongLength

NOTE_BYTES: Final = 256
"""Size in bytes of the shared-storage object that records total usage and the per-node write quota.

The size is fixed so that the object can be read in one request. See docs/storage-formats.md.
"""
NOTES_REMEMBERED: Final = 16
"""Maximum number of recent shared-storage write quotas that a node remembers.

For each quota, the node records how many bytes it had written when it first read that quota.
"""
FULL_S: Final = 1.0
"""Time in seconds for which a node pauses writes to shared storage after using up its write quota."""
FRESH_S: Final = 1.0
"""Seconds for which a copy of the quota is used. Scans are at least twice as far apart, so it misses at most one."""
FRESH_SHARE: Final = 1 / 16
"""Share of a quota after which it is read again, however recent the copy is. Several leaders may be scanning."""


class CapacityNote(msgspec.Struct, frozen=True):
    """A record of shared-storage usage and the per-node write quota. It is written to the storage after each scan of
    the stored objects.

    ``look`` is the ID of this record, and ``after`` is the ID of the previous record.
    """

    look: str
    after: str
    bytes: int
    each: int
    """Per-node write quota for shared storage, in bytes. Writes count against the quota from the start of the storage
    scan that produced it.
    """


def read_note(objects: StorageBackend, name: str) -> CapacityNote | None:
    """Read the shared-storage object that records total usage and the per-node write quota. Return None if the object
    is missing or malformed.
    """
    text = bytearray(NOTE_BYTES)
    try:
        if objects.read(name, memoryview(bytearray()), memoryview(text)) is None:
            return None
        return msgspec.json.decode(text, type=CapacityNote)
    except (WrongLength, RecursionError, msgspec.DecodeError):
        return None


def write_note(
    objects: StorageBackend, name: str, *, after: CapacityNote | None, used: int, capacity: int, nodes: int, block: int
) -> int:
    """Compute the per-node write quota, publish it in shared storage together with the current usage, and return the
    quota in bytes.

    The quota is ``free space / (2 * nodes)``. If the free space can hold one KV block per node, the quota is raised to
    at least the size of one block.
    """
    free = max(0, capacity - used)
    each = max(free // (2 * nodes), block if free >= nodes * block else 0)
    note = CapacityNote(secrets.token_hex(8), after.look if after is not None else "", used, each)
    text = msgspec.json.encode(note).ljust(NOTE_BYTES)
    objects.write(name, b"", memoryview(text), lambda: True)
    return each


class WriteAllowance:
    """Tracks this node's writes to shared storage against its write quota. Thread-safe."""

    def __init__(self, objects: StorageBackend, name: str) -> None:
        self._objects = objects
        self._name = name
        self._lock = threading.Lock()
        self._seen: deque[tuple[str, int]] = deque(
            [("", 0)], maxlen=NOTES_REMEMBERED
        )  # notes; bytes written before them
        self._taken = 0
        self._writing = 0
        self._full_until = 0.0
        self._fresh_until = 0.0
        self._fresh_bytes = 0
        self._refreshing: Future[None] | None = None
        self.note: CapacityNote | None = None
        """The record of storage usage and write quota that was read from shared storage before the latest write
        attempt, or None.
        """

    @property
    def full(self) -> bool:
        """Whether a write to shared storage was recently rejected for exceeding this node's write quota."""
        return time.monotonic() < self._full_until

    def end_pause(self) -> None:
        """Let the next write check the quota again."""
        self._full_until = 0.0

    def take(self, size: int) -> bool:
        """Reserve ``size`` bytes of this node's shared-storage write quota.

        Return True if the bytes were reserved. The caller must then call :meth:`written` when the write has finished.

        Raises:
            OSError: the storage is unreachable.
        """
        with self._lock:
            is_fresh = time.monotonic() < self._fresh_until and size <= self._fresh_bytes
            if is_fresh and self._reserve(size):
                return True
        self._refresh()
        with self._lock:
            if self._reserve(size):
                return True
            self._full_until = time.monotonic() + FULL_S
            return False

    def _reserve(self, size: int) -> bool:
        if self.note is None or self._since(self.note) + size > self.note.each:
            return False
        self._taken += size
        self._writing += size
        self._fresh_bytes -= size
        return True

    def _refresh(self) -> None:
        """Read the quota. Concurrent callers share one request, with its timeout and its error."""
        with self._lock:
            is_first = self._refreshing is None
            refreshing = self._refreshing or Future()
            self._refreshing = refreshing
        if is_first:
            try:
                self._read_note()
            except Exception as error:
                refreshing.set_exception(error)
            else:
                refreshing.set_result(None)
        refreshing.result()

    def _read_note(self) -> None:
        began_at = time.monotonic()
        try:
            note = read_note(self._objects, self._name)
            with self._lock:
                self.note = note
                self._fresh_until = began_at + FRESH_S
                self._fresh_bytes = 0 if note is None else int(FRESH_SHARE * note.each)
        finally:
            with self._lock:
                self._refreshing = None

    def written(self, size: int, stored: bool) -> None:
        """Record that a write to shared storage has finished. If ``stored`` is False, return the reserved bytes to this
        node's write quota.
        """
        with self._lock:
            self._writing -= size
            if not stored:
                self._taken -= size

    def _since(self, note: CapacityNote) -> int:
        """Return an upper bound on the number of bytes that this node has used of the write quota in ``note``.

        The bound includes all writes since the start of the shared-storage scan that produced ``note``.
        """
        if all(look != note.look for look, _ in self._seen):
            self._seen.append((note.look, self._taken - self._writing))
        return self._taken - next((taken for look, taken in self._seen if look == note.after), self._seen[0][1])
