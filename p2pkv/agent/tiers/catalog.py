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

from p2pkv.agent.tiers.key_queue import KeyQueue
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
ABSENT_WHEN_FULL_S: Final = 2.0
"""The same in a full catalog. A busy node can evict more blocks in ``ABSENT_S`` than its arena holds."""
BEHIND_BLOCKS_MIN: Final = 65_536
BEHIND_SHARE: Final = 0.25
"""A reader gets a snapshot once its backlog has grown by more than both that number and this share of the catalog."""
STEP_KEYS: Final = 2_048
"""Number of keys that are examined at once. A deletion can announce a whole arena."""
STEPS_MAX: Final = 8_192
TICK_STEPS: Final = 16
"""Minimum number of steps per tick. One takes up to 15 ms, so the engines' polls spread them out where they can."""
SHARDS: Final = 1_024
"""Number of tables of entries. Resizing a single one would stall the event loop for over 0.1 s per TiB of arena."""

_REPORTED_AS: Final[dict[int, Tier]] = {Tier.HBM: Tier.DRAM, Tier.DRAM: Tier.DRAM, Tier.SSD: Tier.SSD}


class _Entry(msgspec.Struct, gc=False):
    namespace: int
    parent_key: int | None
    description: bytes
    segment: int  # in the queue of its namespace
    tier: Tier = Tier.GONE
    tier_segment: int = 0  # in the queue of its tier
    absent_since: float = 0.0


class _Reader:
    """The index keys that one engine has yet to read: first those of a snapshot, then those that have changed."""

    def __init__(self, namespace: int, snapshot: Iterable[int]) -> None:
        self.namespace = namespace
        self.next_keys = deque(snapshot)
        self.is_in_snapshot = True
        self.changed: OrderedDict[int, None] = OrderedDict()
        self.initial_keys = len(self.next_keys)  # 0 once it has caught up

    @property
    def backlog_growth(self) -> int:
        """The number of keys by which the reader is further behind than at first, or since it has caught up."""
        return len(self.next_keys) + len(self.changed) - self.initial_keys


class BlockCatalog:
    """The descriptions of this node's blocks. Used on the event loop.

    Args:
        tiers: returns the tier in which this node announces each of the packed index keys.
    """

    def __init__(self, tiers: Callable[[bytes], Sequence[int]], arena_bytes: int) -> None:
        self._tiers = tiers
        self._free_bytes = max(BUDGET_BYTES_MIN, int(arena_bytes * ARENA_SHARE))
        self._shards: list[dict[int, _Entry]] = [{} for _ in range(SHARDS)]  # by index key
        self._count = 0
        self._keys_by_namespace: defaultdict[int, KeyQueue] = defaultdict(KeyQueue)  # as described: parents first
        self._keys_by_tier = {Tier.SSD: KeyQueue(), Tier.GONE: KeyQueue()}
        self._announced: deque[Sequence[int]] = deque()  # steps of keys that are not examined yet
        self._readers: dict[int, _Reader] = {}  # by connection
        self._syncs_since_tick = 0
        self.dropped_blocks = 0
        """The number of descriptions that did not fit into the catalog or into an engine's queue."""
        self.resyncs = 0
        """The number of times that an engine fell so far behind that it needed a snapshot."""

    def __len__(self) -> int:
        return self._count

    def on_announced(self, keys: bytes, now: float) -> None:
        """Record that the tiers of the packed index keys may have changed."""
        if not self._count:
            return
        unpacked = unpack_keys(keys)
        self._announced.extend(unpacked[at : at + STEP_KEYS] for at in range(0, len(unpacked), STEP_KEYS))
        self._advance(max(1, len(self._announced) - STEPS_MAX), now)

    def tick(self, now: float) -> None:
        """Continue the deferred work, also while no engine is connected."""
        self._advance(max(0, TICK_STEPS - self._syncs_since_tick), now)
        self._syncs_since_tick = 0

    def sync(self, connection: int, request: SyncCatalog, now: float) -> CatalogChanges:
        """Execute an engine's request. The caller must check that the engine may use the namespace."""
        self._advance(1, now)
        self._syncs_since_tick += 1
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
        if not has_more:
            reader.initial_keys = 0
        return CatalogChanges(changes, has_more, starts_snapshot, ends_snapshot)

    def disconnect(self, connection: int) -> None:
        """Stop collecting changes for a connection. Its descriptions stay."""
        self._readers.pop(connection, None)

    def _advance(self, steps: int, now: float) -> None:
        """Examine announced keys, and forget the blocks that have been absent for too long."""
        for _ in range(min(steps, len(self._announced))):
            self._refresh(self._announced.popleft(), now)
        for _ in range(steps * STEP_KEYS):
            if not self._forget_oldest_absent(now - ABSENT_S):
                break

    def _forget_oldest_absent(self, absent_by: float) -> bool:
        """Forget one block that has been absent since ``absent_by`` or earlier. Return whether there was one."""
        key = next(iter(self._keys_by_tier[Tier.GONE]), None)
        if key is None or self._shard(key)[key].absent_since > absent_by:
            return False
        self._forget(key)
        return True

    def _add(self, namespace: int, blocks: Sequence[DescribedBlock], now: float) -> None:
        salt = namespace_salt(namespace)
        keys = [block.block ^ salt for block in blocks]
        for key, block in zip(keys, blocks, strict=True):
            entry = self._shard(key).get(key)
            if entry is None and self._reserve(len(block.description) + ENTRY_BYTES, now):
                parent_key = None if block.parent is None else block.parent ^ salt
                segment = self._keys_by_namespace[namespace].append(key)
                entry = self._shard(key)[key] = _Entry(namespace, parent_key, block.description, segment)
                self._count += 1
                self._enter_tier(key, entry, Tier.GONE, now)
            elif entry is not None and entry.tier is Tier.GONE:  # its time starts over
                self._leave_tier(key, entry)
                self._enter_tier(key, entry, Tier.GONE, now)
        self._refresh(keys, now)

    def _shard(self, key: int) -> dict[int, _Entry]:
        return self._shards[(key >> 32) % SHARDS]  # dictionaries use the low bits

    def _enter_tier(self, key: int, entry: _Entry, tier: Tier, now: float) -> None:
        entry.tier = tier
        if tier in self._keys_by_tier:
            entry.tier_segment = self._keys_by_tier[tier].append(key)
        if tier is Tier.GONE:
            entry.absent_since = now

    def _leave_tier(self, key: int, entry: _Entry) -> None:
        if entry.tier in self._keys_by_tier:
            self._keys_by_tier[entry.tier].remove(key, entry.tier_segment)

    def _reserve(self, size_bytes: int, now: float) -> bool:
        """Take memory from the budget, if necessary from absent blocks, and then from the oldest ones on disk."""
        while self._free_bytes < size_bytes:
            if self._forget_oldest_absent(now - ABSENT_WHEN_FULL_S):
                continue
            self._count_dropped(1, "the agent's catalog of their tokens is full")
            key = next(iter(self._keys_by_tier[Tier.SSD]), None)
            if key is None:
                return False
            self._notify(key)
            self._forget(key)
        self._free_bytes -= size_bytes
        return True

    def _forget(self, key: int) -> None:
        entry = self._shard(key).pop(key)
        self._count -= 1
        self._leave_tier(key, entry)
        self._free_bytes += len(entry.description) + ENTRY_BYTES
        keys = self._keys_by_namespace[entry.namespace]
        keys.remove(key, entry.segment)
        if not keys:
            del self._keys_by_namespace[entry.namespace]

    def _count_dropped(self, blocks: int, cause: str) -> None:
        if blocks and not self.dropped_blocks:
            log.warning("the engines' KV events omit some of this node's blocks: %s", cause)
        self.dropped_blocks += blocks

    def _refresh(self, keys: Iterable[int], now: float) -> None:
        """Bring the tiers of the described blocks among ``keys`` up to date."""
        described = [key for key in keys if key in self._shard(key)]
        for key, announced in zip(described, self._tiers(pack_keys(described)), strict=True):
            entry = self._shard(key)[key]
            tier = _REPORTED_AS.get(announced, Tier.GONE)
            if tier is entry.tier:
                continue
            self._leave_tier(key, entry)
            self._enter_tier(key, entry, tier, now)
            self._notify(key)
        self._drop_slow_readers()

    def _notify(self, key: int) -> None:
        namespace = self._shard(key)[key].namespace
        for reader in self._readers.values():
            if reader.namespace == namespace:
                reader.changed[key] = None

    def _drop_slow_readers(self) -> None:
        """Give up on readers that lose ground. One that gains would never reach new blocks if it started over."""
        limit = max(BEHIND_BLOCKS_MIN, self._count * BEHIND_SHARE)
        slow = [connection for connection, reader in self._readers.items() if reader.backlog_growth > limit]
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
            entry = self._shard(key).get(key)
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
            entry = self._shard(key).get(key)
            key = None if entry is None else entry.parent_key
