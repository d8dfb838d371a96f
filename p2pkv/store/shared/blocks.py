"""Blocks in shared storage: their names, and the head by which a reader knows that it got the right one.

An object is a head of 128 bytes and the block's bytes; docs/shared-format.md describes both. A name says the format, so
agents of several versions can use one storage. Whoever reads proves the bytes by the checksum in the head.
"""

from __future__ import annotations

import logging
import struct
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec
import xxhash

from p2pkv.index.hashing import index_keys
from p2pkv.store.backoff import Backoff
from p2pkv.store.base import Pinned
from p2pkv.store.shared.listing import index_of, newest, time_reaching, without
from p2pkv.store.shared.objects import Entry, Objects, WrongLength
from p2pkv.store.shared.room import Room, leave_note, read_note
from p2pkv.types import Layout

log = logging.getLogger(__name__)

FORMAT: Final = "v1"
HEAD_BYTES: Final = 128
MAGIC: Final = b"p2pkv\x00\x00\x01"
_HEAD: Final = struct.Struct("<8sQQ16sB64s15x")
"""Magic, namespace, length, XXH3-128 of the block, length of its hash, hash; XXH3-64 of all that follows."""
NOTE: Final = f"{FORMAT}/used.json"
LOW_MARK: Final = 0.85
"""Of the capacity: what eviction leaves."""
HIGH_MARK: Final = 0.9
TURN: Final = 200
"""Entries looked at before other threads get their turn."""
TURN_S: Final = 0.0005
DELETE_AT_ONCE: Final = 500
LAYOUTS_MAX: Final = 4_096
"""Layouts that are remembered as written down; one that is forgotten costs a request."""
NAMED_MAX: Final = 1 << 21
"""Blocks that the keeper tells of: half of what peers take of one node, who hide it whole beyond that."""


class SharedBlock(NamedTuple):
    """A block that may be there."""

    namespace: int
    key: bytes
    length: int


class SharedStats(msgspec.Struct):
    """Counters since the start; ``blocks`` and ``bytes``: what was there when this node looked last."""

    written_blocks: int = 0
    written_bytes: int = 0
    read_blocks: int = 0
    read_bytes: int = 0
    bad_blocks: int = 0
    evicted_blocks: int = 0
    blocks: int = 0
    bytes: int = 0


class Found(NamedTuple):
    """What is in the storage: the packed index keys of the :data:`NAMED_MAX` blocks that were used last, how many
    blocks there are, and the bytes of all objects."""

    keys: bytes
    blocks: int
    bytes: int
    evicted_bytes: int = 0
    each: int | None = None
    """Bytes that each node may write until the next look; None: there is no limit."""


class SharedStore:
    """A :class:`~p2pkv.store.tier.LowerTier`. Thread-safe.

    Args:
        block_bytes: of each of a namespace's blocks.
        bounded: nothing is written for which there may be no room; somebody has to :meth:`look` at the storage then.
        present: which of these blocks are known to be there, one byte each.
        on_written, on_deleted: told of a namespace's blocks, in whichever thread it was.
    """

    def __init__(
        self,
        objects: Objects,
        *,
        block_bytes: Callable[[int], int],
        bounded: bool = False,
        present: Callable[[int, Sequence[bytes]], bytes] = lambda namespace, keys: bytes(len(keys)),
        on_written: Callable[[int, Sequence[bytes]], None] = lambda namespace, keys: None,
        on_deleted: Callable[[int, Sequence[bytes]], None] = lambda namespace, keys: None,
    ) -> None:
        self.objects = objects
        self.backoff = Backoff("the shared storage")
        self.counters = SharedStats()
        self.present = present
        self._block_bytes = block_bytes
        self._on_written = on_written
        self._on_deleted = on_deleted
        self._layouts: set[int] = set()
        self._room = Room(objects, NOTE) if bounded else None
        self._refused: set[str] = set()  # what the log has told of

    @property
    def paused(self) -> bool:
        """See :class:`~p2pkv.store.tier.LowerTier`, as for all that follow."""
        return bool(self.backoff)

    @property
    def full(self) -> bool:
        return self.backoff.writes_paused or (self._room is not None and self._room.full)

    @property
    def without_note(self) -> bool:
        """The last write has found no note of how much room there is: none is tried until somebody has looked."""
        return self._room is not None and self._room.missed_note

    def register(self, layout: Layout) -> bool:
        """Write down, for people, whose blocks these are."""
        if layout.namespace in self._layouts:
            return True
        name = f"{FORMAT}/{layout.namespace:016x}/layout.json"
        text = msgspec.json.format(msgspec.json.encode(layout)) + b"\n"
        try:
            if not self.objects.exists(name):
                self.objects.write(name, b"", memoryview(text), lambda: True)
        except OSError as error:
            self.backoff.failed("write to", error, write=True)
            return False
        if len(self._layouts) >= LAYOUTS_MAX:
            self._layouts.clear()
        self._layouts.add(layout.namespace)
        return True

    def pin(self, namespace: int, keys: Sequence[bytes], ttl_s: float) -> Pinned[SharedBlock]:
        """Nothing is held: an object that goes while it is read is read to its end, or missing."""
        length = self._block_bytes(namespace)  # 0: the layout is not known here, and good objects would seem too long
        blocks = [SharedBlock(namespace, key, length) if length else None for key in keys]
        return Pinned(0, ttl_s, time.monotonic() + ttl_s, blocks, len(keys))

    def release(self, lease_id: int) -> None:
        """Nothing was held."""

    def late(self) -> None:
        self.backoff.failed("read", "no answer in time")

    def read(self, block: SharedBlock, into: memoryview) -> bytes:
        head, body = memoryview(bytearray(HEAD_BYTES)), into[: block.length]
        name = name_of(block.namespace, block.key)
        try:
            renewed_at = self.objects.read(name, head, body)
            if renewed_at is None:
                self._on_deleted(block.namespace, [block.key])
                return b""
            self.backoff.good()
            checksum = read_head(head, block)
            if not checksum:
                self.bad(block.namespace, block.key)
                return b""
            if time.time() - renewed_at > self.objects.renew_s:
                self.objects.renew(name, head, body, lambda copy: xxhash.xxh3_128_digest(copy) == checksum)
        except WrongLength:
            self.backoff.good()
            self.bad(block.namespace, block.key)
            return b""
        except OSError as error:
            self.backoff.failed("read", error)
            return b""
        self.counters.read_blocks += 1
        self.counters.read_bytes += block.length
        return checksum

    def write(
        self, namespace: int, key: bytes, data: memoryview, checksum: bytes, still_good: Callable[[], bool]
    ) -> bool:
        block = SharedBlock(namespace, key, self._block_bytes(namespace))
        name = name_of(namespace, key)
        try:
            written = not self.objects.exists(name)
            if written and not self._write(name, make_head(block, checksum), data[: block.length], still_good):
                return False
            self.backoff.good(write=True)
        except OSError as error:
            self.backoff.failed("write to", error, write=True)
            return False
        self._on_written(namespace, [key])
        if written:
            self.counters.written_blocks += 1
            self.counters.written_bytes += block.length
        return written

    def _write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        if self._room is None:
            return self.objects.write(name, head, body, still_good)
        size, there = len(head) + len(body), False
        if not self._room.take(size):
            return False
        try:
            there = self.objects.write(name, head, body, still_good)
        finally:
            self._room.written(size, there)
        return there

    def bad(self, namespace: int, key: bytes) -> None:
        self.counters.bad_blocks += 1
        log.warning("a block of the shared storage has gone bad, and is deleted")
        self._on_deleted(namespace, [key])  # at once, and also where the storage refuses to delete it
        self.delete(namespace, [key])

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Delete blocks for everybody. Returns those that were there."""
        try:
            there = [key for key in keys if self.objects.exists(name_of(namespace, key))]
            self.objects.delete([name_of(namespace, key) for key in there])
        except OSError as error:
            self.backoff.failed("delete from", error, write=True)
            return []
        self._on_deleted(namespace, there)
        return there

    def keys(self, namespace: int) -> list[bytes]:
        """Hashes of all blocks of a namespace. Looks at all that is there."""
        try:
            return [key for _, owner, key in self._blocks() if owner == namespace]
        except OSError as error:
            self.backoff.failed("list", error)
            return []

    # ---- looking at all of it

    def look(self, capacity_bytes: int, keep_s: float, *, nodes: int = 1) -> Found:
        """See what is there, and delete what is too old, or too much: what was not used for longest goes first.

        Many may do this at the same time. 0 means no limit. ``nodes``: that write to it. A storage that
        refuses changes, being full or read-only, is looked at all the same.

        Raises:
            OSError: the storage does not answer.
        """
        now, before = time.time(), read_note(self.objects, NOTE) if capacity_bytes else None
        keys, sizes, times, total = array("Q"), array("Q"), array("d"), 0
        oldest, largest = float("inf"), 0
        for entry, namespace, key in self._blocks():
            total += entry.size
            if namespace is not None:
                keys.frombytes(index_keys(namespace, [key]))
                sizes.append(entry.size)
                times.append(entry.used_at)
                oldest, largest = min(oldest, entry.used_at), max(largest, entry.size)
        until = now - keep_s if keep_s else float("-inf")
        if capacity_bytes and total > HIGH_MARK * capacity_bytes:
            until = max(until, time_reaching(times, sizes, total - int(LOW_MARK * capacity_bytes)))
        gone, freed = array("Q"), 0
        if times and oldest <= until:
            with self._unless_refused("delete from"):
                gone, freed = self._evict(until)
            total -= freed
        self.counters.blocks, self.counters.bytes = len(keys) - len(gone), total
        each = None
        if capacity_bytes:
            with self._unless_refused("write to"):
                each = leave_note(
                    self.objects, NOTE, after=before, used=total, capacity=capacity_bytes, nodes=nodes, block=largest
                )
        named = without(newest(keys, times, NAMED_MAX), index_of(gone))
        return Found(named.tobytes(), self.counters.blocks, total, freed, each)

    @contextmanager
    def _unless_refused(self, did: str) -> Iterator[None]:
        """A refusal is counted, and logged once for as long as it lasts."""
        try:
            yield
        except OSError as error:
            self.backoff.errors += 1
            if did not in self._refused:
                log.error("cannot %s the shared storage: %s. It is still read.", did, error)
            self._refused.add(did)
        else:
            self._refused.discard(did)

    def _blocks(self) -> Iterator[tuple[Entry, int | None, bytes]]:
        for n, entry in enumerate(self.objects.entries()):
            yield entry, *_parse(entry.name)
            if n % TURN == 0:
                time.sleep(TURN_S)

    def _evict(self, until: float) -> tuple[array[int], int]:
        """Delete what was not used since then, by what the storage says now."""
        gone, freed, names = array("Q"), 0, []
        for entry, namespace, key in self._blocks():
            if namespace is None or entry.used_at > until:
                continue
            gone.frombytes(index_keys(namespace, [key]))
            freed += entry.size
            names.append(entry.name)
            if len(names) >= DELETE_AT_ONCE:
                self.objects.delete(names)
                names = []
        self.objects.delete(names)
        self.counters.evicted_blocks += len(gone)
        return gone, freed


def name_of(namespace: int, key: bytes) -> str:
    """Of a block's object."""
    name = key.hex()
    return f"{FORMAT}/{namespace:016x}/{name[:2]}/{name}"


def _parse(name: str) -> tuple[int | None, bytes]:
    """The block that an object of this name is; None: it is something else."""
    parts = name.split("/")
    if len(parts) != 4 or parts[0] != FORMAT:
        return None, b""
    try:
        return int(parts[1], 16), bytes.fromhex(parts[3])
    except ValueError:
        return None, b""


def make_head(block: SharedBlock, checksum: bytes) -> bytes:
    """What stands before a block's bytes."""
    head = _HEAD.pack(MAGIC, block.namespace, block.length, checksum, len(block.key), block.key)
    return head + xxhash.xxh3_64_digest(head)


def read_head(head: memoryview, block: SharedBlock) -> bytes:
    """The checksum that the block's bytes must have; nothing: this is not its head."""
    said = bytes(head)
    if xxhash.xxh3_64_digest(said[: _HEAD.size]) != said[_HEAD.size :]:
        return b""
    checksum: bytes = _HEAD.unpack_from(said)[3]
    return checksum if make_head(block, checksum) == said else b""
