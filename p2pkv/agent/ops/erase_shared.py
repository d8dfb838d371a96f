"""Deletes the objects that have reached shared storage after their blocks were deleted."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.deletions.changes import (
    Change,
    Eviction,
    Gap,
    covering,
    deleted_keys,
    evicted_index_keys,
    evictions_in,
)
from p2pkv.agent.deletions.files import Mark
from p2pkv.agent.deletions.removals import SHARED_STORAGE, Cause
from p2pkv.agent.deletions.replica import SAVE_S, Restored
from p2pkv.agent.deletions.shared_writes import BLOCKS_MAX
from p2pkv.agent.ops.evict import take_wanted
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.clock import boot_s
from p2pkv.errors import Busy
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.shared.blocks import DELETE_BATCH_OBJECTS, LOOKUPS_MAX
from p2pkv.types import Layout, Tier, namespace_of
from p2pkv.wire.deletions import DeleteBlocks
from p2pkv.wire.eviction import Selection
from p2pkv.wire.limits import KEYS_MAX

log = logging.getLogger(__name__)

WAIT_S: Final = 10.0
"""Maximum time in seconds that catching up waits for shared storage. The deletion continues afterwards."""
CONFIRM_SILENCES: Final = 3
"""Failure detection timeouts that must pass between a write and the sync that confirms it. By then, this node has
noticed a partition that began before the write.
"""
RETRY_TICKS_MAX: Final = 60
"""Longest interval between retries of a failed deletion. Failures in quick succession would pause all writes."""
TRACKED_MAX: Final = 1 << 20
"""Number of this run's writes, and of its reads, that are tracked. Beyond it, this node may have written any object."""


@dataclass(slots=True)
class _Pending:
    """The objects of one cache that must be deleted. Those with ``listed`` index keys need a listing; None is all."""

    cause: Cause
    keys: set[bytes] = field(default_factory=set)
    listed: set[int] | None = field(default_factory=set)
    may_have_copies: bool = False  # whether the objects have outlasted the deletion, so that peers may have read them


class SharedEraser:
    """Applies missed deletions to this node's unconfirmed writes, and retries on failures. Used on the event loop."""

    def __init__(self, plane: DataPlane, shared: SharedTier) -> None:
        self._shared = shared
        self._plane = plane
        self._deletions = plane.deletions
        self._contact = plane.deletions.contact
        self._writes = plane.deletions.shared_writes
        self._confirm_s = CONFIRM_SILENCES * plane.config.peer.silence_ms / 1000
        self._written = PrefixIndex(max_nodes=1)
        self._read = PrefixIndex(max_nodes=1)
        self._applied = self._writes.mark
        self._queued: dict[Layout, _Pending] = {}
        self._started: dict[Layout, _Pending] = {}
        self._deleting = Tasks()
        self._with_copies: dict[int, set[bytes]] = {}  # by namespace: blocks to delete from the whole cell again
        self._publishing = Tasks()
        self._retry_ticks = 0  # the interval between retries, which doubles with each failure
        self._idle_ticks = 0
        self._in_minority = self._contact.is_in_minority
        shared.watch(self._on_writing, partial(_track, self._read))

    def restored(self) -> Restored:
        """Return the earlier run's unconfirmed writes."""
        apply = partial(self.apply, were_missed=True)
        return Restored(self._writes.mark, list(self._writes.by_cache()), apply, is_served=False)

    def own_among(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of this node's blocks whose objects it may have written: all that it has not merely read."""
        if self._written.count(0) >= TRACKED_MAX:
            return list(keys)
        packed = index_keys(namespace, keys)
        flags = zip(keys, self._written.contains_any(packed), self._read.contains_any(packed), strict=True)
        return [key for key, was_written, was_read in flags if was_written or not was_read]

    def unconfirmed_among(self, namespace: int, keys: Sequence[bytes]) -> dict[Layout, set[bytes]]:
        """Return the blocks whose objects this node may have written after the other nodes deleted them."""
        return {
            layout: set(keys) if written is None else written & keys
            for layout, written in self._writes.by_cache().items()
            if namespace_of(layout) == namespace
        }

    def retry(self, blocks: Mapping[Layout, set[bytes]]) -> None:
        """Queue objects whose deletion has failed."""
        for layout, keys in blocks.items():
            self._queue(layout, _Pending(Cause.CLIENT, keys))

    def _on_writing(self, layout: Layout, keys: list[bytes]) -> None:
        _track(self._written, namespace_of(layout), keys)
        self._writes.add(layout, keys, in_minority=self._in_minority)

    # --- missed deletions

    async def apply(self, changes: Sequence[Change], *, were_missed: bool = False) -> None:
        """Delete the unconfirmed writes that these changes concern."""
        self.select(changes, were_missed=were_missed)
        if self._start_deleting():
            await self._deleting.wait(WAIT_S)

    def select(self, changes: Sequence[Change], *, were_missed: bool) -> None:
        """Queue the unconfirmed writes that these changes concern. None is confirmed until they are deleted."""
        evictions = evictions_in(changes)
        deleted = _by_namespace(changes)
        if not evictions and not deleted:
            return
        for layout, written in self._writes.by_cache().items():
            namespace = namespace_of(layout)
            own_evictions = covering(evictions, layout)
            cause = Cause.of(own_evictions, layout) if own_evictions else Cause.CLIENT
            evicted = evicted_index_keys(own_evictions, layout)
            named = deleted.get(namespace, set())
            may_have_copies = were_missed and cause in (Cause.CLIENT, Cause.EVICTION)  # others may name nothing
            if written is None:
                self._queue(layout, _Pending(cause, named, evicted, may_have_copies))
            elif evicted is None:
                self._queue(layout, _Pending(cause, set(written), set(), may_have_copies))
            elif named or evicted:
                of_prompts = take_wanted(namespace, list(written), evicted) if evicted else []
                self._queue(layout, _Pending(cause, (written & named).union(of_prompts), set(), may_have_copies))

    def _queue(self, layout: Layout, new: _Pending) -> None:
        if not new.keys and new.listed == set():
            return
        pending = self._queued.setdefault(layout, _Pending(new.cause))
        pending.may_have_copies |= new.may_have_copies
        is_too_long = len(pending.keys) + len(pending.listed or ()) > BLOCKS_MAX  # after a long outage
        if pending.listed is None or new.listed is None or is_too_long:
            pending.keys.clear()
            pending.listed = None
        else:
            pending.keys |= new.keys
            pending.listed |= new.listed

    @property
    def _has_pending(self) -> bool:
        return bool(self._queued or self._started)

    def _start_deleting(self) -> bool:
        if self._deleting or not self._has_pending or self._shared.store.backoff.writes_paused:
            return False
        self._deleting.start(self._delete_pending(), "p2pkv-delete-shared-writes")
        return True

    async def _delete_pending(self) -> None:
        has_failed = False
        while self._has_pending and not has_failed:  # the tier reports an error, and a later tick retries
            if not self._started:
                self._started, self._queued = self._queued, {}
            for layout, pending in list(self._started.items()):
                if not await self._delete(layout, pending):
                    has_failed = True
                    self._queue(layout, pending)
                del self._started[layout]
        self._retry_ticks = min(max(1, 2 * self._retry_ticks), RETRY_TICKS_MAX) if has_failed else 0
        self._idle_ticks = 0
        self._deletions.removals.report()
        self._shared.on_vanished()

    async def _delete(self, layout: Layout, pending: _Pending) -> bool:
        """Delete one cache's objects, and return whether that has succeeded."""
        shared = self._shared
        namespace = namespace_of(layout)
        in_listing = None
        if pending.listed != set() or len(pending.keys) > DELETE_BATCH_OBJECTS:  # or each would need a lookup
            errors_before = shared.store.backoff.errors
            stored = await shared.threads.run(shared.store.keys, namespace)
            if shared.store.backoff.errors > errors_before:
                return False
            in_listing = await asyncio.to_thread(set, stored)
            if pending.listed is not None:
                stored = await asyncio.to_thread(take_wanted, namespace, stored, pending.listed)
            pending.keys.update(stored)
            pending.listed = set()

        keys = list(pending.keys)
        step = LOOKUPS_MAX if in_listing is None else DELETE_BATCH_OBJECTS
        is_complete = True
        for start in range(0, len(keys), step):
            batch = keys[start : start + step]
            errors_before = shared.store.backoff.errors
            if in_listing is None:
                existed = await shared.threads.run(shared.store.delete, namespace, batch)
            else:
                gone = await shared.threads.run(shared.store.delete_listed, namespace, batch)
                existed = [key for key in gone if key in in_listing]
            shared.report_deleted(namespace, existed)
            self._deletions.removals.add_blocks(len(existed), layout, SHARED_STORAGE, pending.cause)
            if pending.may_have_copies:
                self.delete_copies_later(namespace, existed)
            has_failed = shared.store.backoff.errors > errors_before
            if has_failed and not existed:
                return False
            pending.keys.difference_update(existed if has_failed else batch)
            is_complete = is_complete and not has_failed
        return is_complete

    def delete_copies_later(self, namespace: int, keys: Collection[bytes]) -> None:
        """Have the cell delete blocks again, because peers may have read their objects since the first deletion."""
        if keys:
            self._with_copies.setdefault(namespace, set()).update(keys)

    async def _delete_copies(self) -> None:
        while self._with_copies:
            namespace, keys = next(iter(self._with_copies.items()))
            batch = list(islice(keys, KEYS_MAX))
            try:
                await self._deletions.publish(DeleteBlocks(namespace, batch))
            except Busy:  # a later tick retries
                return
            keys.difference_update(batch)
            if not keys:
                del self._with_copies[namespace]

    # --- late uploads

    async def sweep(self, changes: Sequence[Change]) -> bool:
        """Delete all objects that these changes name, whichever node wrote them. Return whether that has succeeded."""
        errors_before = self._shared.store.backoff.errors
        _, described = await self._shared.list_caches()
        in_cell = {layout for store in self._plane.tiers.blocks.stores for layout in store.layouts()}
        in_cell.update(layout for peer in self._plane.network.peers() for layout in peer.card.layouts)
        evictions = evictions_in(changes)
        deleted = _by_namespace(changes)
        for layout in in_cell.union(described):
            own_evictions = [each for each in evictions if _sweeps(each, layout, is_in_cell=layout in in_cell)]
            keys = deleted.pop(layout.namespace, set())
            pending = _Pending(Cause.LATE_UPLOAD, keys, evicted_index_keys(own_evictions, layout))
            if not await self._delete(layout, pending):
                return False
        for namespace, keys in deleted.items():  # these caches have lost their descriptions
            await self._shared.threads.run(self._shared.store.delete_listed, namespace, list(keys))
        self._deletions.removals.report()
        self._shared.on_vanished()
        return self._shared.store.backoff.errors == errors_before

    # --- confirming writes

    def record(self, mark: Mark) -> None:
        """Record that :meth:`apply` has seen all entries up to a position."""
        self._applied = mark
        if not self._has_pending:
            self._writes.advance(mark)

    def tick(self) -> None:
        """Retry failed deletions, and confirm writes. Called about once a second."""
        self._idle_ticks += 1
        if self._idle_ticks >= self._retry_ticks:
            self._start_deleting()
        if self._with_copies and not self._publishing:
            self._publishing.start(self._delete_copies(), "p2pkv-delete-copies")
        self.record(self._applied)
        self._in_minority = self._contact.is_in_minority
        if self._writes:
            in_contact_at = boot_s() if self._contact.is_standalone else self._contact.confirmed_at
            self._confirm(in_contact_at - self._confirm_s)

    def _confirm(self, until: float) -> None:
        if not self._has_pending:
            self._writes.confirm(until)

    async def flush_at_shutdown(self, *, is_cut_off: bool) -> None:
        """Write the arena's blocks to shared storage, unless this node cannot know which of them were deleted."""
        if is_cut_off and not self._shared.read_only:
            log.warning("skipping the flush to shared storage: no agent responds, so blocks may have been deleted")
            self._shared.demotion.suspended = True
        await self._shared.flush()
        flushed_at = boot_s()
        if is_cut_off or not self._writes:
            return
        await self._deletions.refresh()
        if self._contact.confirmed_at < flushed_at:  # that sync may have begun during the flush
            await self._deletions.refresh()
        if self._contact.is_standalone or self._contact.confirmed_at >= flushed_at:
            self._confirm(math.inf)

    async def stop(self) -> None:
        """Cancel the deletions, which the next run repeats, and save the unconfirmed writes."""
        await self._deleting.stop()
        await self._publishing.stop()
        await self._writes.writer.flush(SAVE_S)


def _by_namespace(changes: Sequence[Change]) -> dict[int, set[bytes]]:
    deleted: dict[int, set[bytes]] = {}
    for namespace, keys in deleted_keys(changes):
        deleted.setdefault(namespace, set()).update(keys)
    return deleted


def _sweeps(eviction: Eviction, layout: Layout, *, is_in_cell: bool) -> bool:
    """Return whether an eviction names a cache. That of everything spares those that may be another cell's."""
    if isinstance(eviction, Gap):
        return is_in_cell and eviction.covers(layout)
    return eviction.selection.matches(layout) and (is_in_cell or eviction.selection != Selection())


def _track(tracked: PrefixIndex, namespace: int, keys: Sequence[bytes]) -> None:
    if tracked.count(0) < TRACKED_MAX:
        tracked.apply(0, index_keys(namespace, keys), Tier.SHARED)
