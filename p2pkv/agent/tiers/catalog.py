"""Keeps the engines' descriptions of this node's blocks, and tells each engine which of them have changed tiers.

See :mod:`p2pkv.wire.catalog`. This module performs no I/O, and does nothing until an engine describes a block.

A block in a GPU page counts as being in memory, because every engine of the node can load it. Routers therefore learn
of a prompt from its beginning, as they require, although late saves copy it from its end.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from p2pkv.index.hashing import pack_keys, unpack_keys
from p2pkv.types import Tier, namespace_salt
from p2pkv.wire.catalog import BATCH_BLOCKS, BATCH_BYTES, BlockChange, CatalogChanges, DescribedBlock, SyncCatalog

log = logging.getLogger(__name__)

ARENA_SHARE: Final = 1 / 1_024
"""The catalog's size limit relative to the arena. At 48 KiB per token, it describes two to five arenas."""
BUDGET_BYTES_MIN: Final = 64 << 20
ENTRY_BYTES: Final = 350
"""The memory that a block takes in addition to its description."""
ABSENT_S: Final = 30.0
"""How long a description is kept without its block. Pages are published on another connection, and may follow it."""
BEHIND_BLOCKS_MIN: Final = 65_536
BEHIND_SHARE: Final = 0.25
"""A reader gets a snapshot once its unread changes exceed both that number and this share of the catalog."""
STEP_KEYS: Final = 2_048
"""Number of keys that are examined at once. A deletion can announce a whole arena."""
STEPS_MAX: Final = 8_192
TICK_STEPS: Final = 16

_REPORTED_AS: Final[dict[int, Tier]] = {Tier.HBM: Tier.DRAM, Tier.DRAM: Tier.DRAM, Tier.SSD: Tier.SSD}


class _Entry(msgspec.Struct, gc=False):
    namespace: int
    parent_key: int | None
    description: bytes
    tier: Tier = Tier.GONE


class _Reader:
    """The index keys that one engine has yet to read: first those of a snapshot, then those that have changed."""

    def __init__(self, namespace: int, snapshot: Iterable[int]) -> None:
        self.namespace = namespace
        self.next_keys = deque(snapshot)
        self.is_in_snapshot = True
        self.changed: OrderedDict[int, None] = OrderedDict()


class BlockCatalog:
    """The descriptions of this node's blocks. Used on the event loop.

    Args:
        tiers: returns the tier in which this node announces each of the packed index keys.
    """

    def __init__(self, tiers: Callable[[bytes], Sequence[int]], arena_bytes: int) -> None:
        self._tiers = tiers
        self._free_bytes = max(BUDGET_BYTES_MIN, int(arena_bytes * ARENA_SHARE))
        self._entries: dict[int, _Entry] = {}  # by index key
        # In the order of their description, so parents come first.
        self._keys_by_namespace: defaultdict[int, dict[int, None]] = defaultdict(dict)
        self._on_disk: OrderedDict[int, None] = OrderedDict()  # in the order of their demotion
        self._absent_since: OrderedDict[int, float] = OrderedDict()
        self._announced: deque[Sequence[int]] = deque()  # steps of keys that are not examined yet
        self._readers: dict[int, _Reader] = {}  # by connection
        self.dropped_blocks = 0
        """The number of descriptions that did not fit into the catalog or into an engine's queue."""
        self.resyncs = 0
        """The number of times that an engine fell so far behind that it needed a snapshot."""

    def __len__(self) -> int:
        return len(self._entries)

    def on_announced(self, keys: bytes, now: float) -> None:
        """Record that the tiers of the packed index keys may have changed."""
        if not self._entries:
            return
        unpacked = unpack_keys(keys)
        self._announced.extend(unpacked[at : at + STEP_KEYS] for at in range(0, len(unpacked), STEP_KEYS))
        self._advance(max(1, len(self._announced) - STEPS_MAX), now)

    def tick(self, now: float) -> None:
        """Continue the deferred work, also while no engine is connected."""
        self._advance(TICK_STEPS, now)

    def sync(self, connection: int, request: SyncCatalog, now: float) -> CatalogChanges:
        """Execute an engine's request. The caller must check that the engine may use the namespace."""
        self._advance(1, now)
        self._count_dropped(request.dropped_blocks, "an engine could not send their tokens")
        self._add(request.namespace, request.described, now)
        if not request.read:
            return CatalogChanges([])
        reader = self._readers.get(connection)
        starts_snapshot = False
        if reader is None or reader.namespace != request.namespace or request.restart:
            snapshot = self._keys_by_namespace.get(request.namespace, ())
            reader = self._readers[connection] = _Reader(request.namespace, snapshot)
            starts_snapshot = True
        changes = self._read(reader)
        ends_snapshot = reader.is_in_snapshot and not reader.next_keys
        if ends_snapshot:
            reader.is_in_snapshot = False
        has_more = bool(reader.next_keys or reader.changed or self._announced)
        return CatalogChanges(changes, has_more, starts_snapshot, ends_snapshot)

    def disconnect(self, connection: int) -> None:
        """Stop collecting changes for a connection. Its descriptions stay."""
        self._readers.pop(connection, None)

    def _advance(self, steps: int, now: float) -> None:
        """Examine announced keys, and forget the blocks that have been absent for too long."""
        for _ in range(min(steps, len(self._announced))):
            self._refresh(self._announced.popleft(), now)
        for _ in range(min(steps * STEP_KEYS, len(self._absent_since))):
            key = next(iter(self._absent_since))
            if now - self._absent_since[key] < ABSENT_S:
                break
            del self._absent_since[key]
            self._forget(key)

    def _add(self, namespace: int, blocks: Sequence[DescribedBlock], now: float) -> None:
        salt = namespace_salt(namespace)
        keys = [block.block ^ salt for block in blocks]
        for key, block in zip(keys, blocks, strict=True):
            if key not in self._entries:
                if not self._reserve(len(block.description) + ENTRY_BYTES):
                    continue
                parent_key = None if block.parent is None else block.parent ^ salt
                self._entries[key] = _Entry(namespace, parent_key, block.description)
                self._keys_by_namespace[namespace][key] = None
            if self._entries[key].tier is Tier.GONE:
                self._absent_since[key] = now
                self._absent_since.move_to_end(key)
        self._refresh(keys, now)

    def _reserve(self, size_bytes: int) -> bool:
        """Take memory from the budget, if necessary from the blocks that have been only on disk for longest."""
        while self._free_bytes < size_bytes:
            self._count_dropped(1, "the agent's catalog of their tokens is full")
            if not self._on_disk:
                return False
            key, _ = self._on_disk.popitem(last=False)
            self._notify(key)
            self._forget(key)
        self._free_bytes -= size_bytes
        return True

    def _forget(self, key: int) -> None:
        entry = self._entries.pop(key)
        self._free_bytes += len(entry.description) + ENTRY_BYTES
        keys = self._keys_by_namespace[entry.namespace]
        del keys[key]
        if not keys:
            del self._keys_by_namespace[entry.namespace]

    def _count_dropped(self, blocks: int, cause: str) -> None:
        if blocks and not self.dropped_blocks:
            log.warning("the engines' KV events omit some of this node's blocks: %s", cause)
        self.dropped_blocks += blocks

    def _refresh(self, keys: Iterable[int], now: float) -> None:
        """Bring the tiers of the described blocks among ``keys`` up to date."""
        described = list(filter(self._entries.__contains__, keys))
        for key, announced in zip(described, self._tiers(pack_keys(described)), strict=True):
            entry = self._entries[key]
            tier = _REPORTED_AS.get(announced, Tier.GONE)
            if tier is entry.tier:
                continue
            entry.tier = tier
            self._on_disk.pop(key, None)
            self._absent_since.pop(key, None)
            if tier is Tier.SSD:
                self._on_disk[key] = None
            elif tier is Tier.GONE:
                self._absent_since[key] = now
            self._notify(key)
        self._drop_slow_readers()

    def _notify(self, key: int) -> None:
        namespace = self._entries[key].namespace
        for reader in self._readers.values():
            if reader.namespace == namespace:
                reader.changed[key] = None

    def _drop_slow_readers(self) -> None:
        limit = max(BEHIND_BLOCKS_MIN, len(self._entries) * BEHIND_SHARE)
        slow = [connection for connection, reader in self._readers.items() if len(reader.changed) > limit]
        for connection in slow:
            if not self.resyncs:
                log.warning("an engine's KV events are over %d blocks behind; it resynchronizes from a snapshot", limit)
            self.resyncs += 1
            del self._readers[connection]

    def _read(self, reader: _Reader) -> list[BlockChange]:
        salt = namespace_salt(reader.namespace)
        changes: list[BlockChange] = []
        size_bytes = 0
        for _ in range(BATCH_BLOCKS):
            # The keys that are not examined yet may include the ancestors of changed blocks.
            if not (reader.next_keys or reader.is_in_snapshot or self._announced):
                self._queue_oldest_change(reader)
            if not reader.next_keys or size_bytes >= BATCH_BYTES:
                break
            key = reader.next_keys.popleft()
            entry = self._entries.get(key)
            if entry is not None and entry.namespace == reader.namespace and entry.tier is not Tier.GONE:
                changes.append(BlockChange(key ^ salt, entry.tier, entry.description))
                size_bytes += len(entry.description)
            elif not reader.is_in_snapshot:
                changes.append(BlockChange(key ^ salt, Tier.GONE))
        return changes

    def _queue_oldest_change(self, reader: _Reader) -> None:
        """Queue a changed block behind its changed ancestors. Routers ignore a block whose parent they do not know."""
        key = next(iter(reader.changed), None)
        while key is not None and key in reader.changed:
            del reader.changed[key]
            reader.next_keys.appendleft(key)
            entry = self._entries.get(key)
            key = None if entry is None else entry.parent_key
