"""Applies the deletion log to this node's tiers and leases, and records in each tier how far it has got."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from itertools import compress
from operator import not_
from typing import Final

import msgspec

from p2pkv.agent.cache.delete import delete_in_pages, delete_local
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.deletions.absent_keys import with_unlogged_stores
from p2pkv.agent.deletions.changes import (
    Change,
    Eviction,
    Gap,
    covering,
    deleted_keys,
    evicted_index_keys,
    evictions_in,
    stream_of,
)
from p2pkv.agent.deletions.contact import REMOVED_S
from p2pkv.agent.deletions.files import FORMAT, Mark, frame, read_mark
from p2pkv.agent.deletions.late_uploads import UPLOAD_S
from p2pkv.agent.deletions.removals import SHARED_STORAGE, Cause
from p2pkv.agent.deletions.replica import SAVE_S, Arrival, Restored
from p2pkv.agent.ops.erase_shared import SharedEraser
from p2pkv.agent.ops.evict import STEP_BLOCKS, take_wanted, withdraw_pages
from p2pkv.file_threads import FileWriter
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import POSITION
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout
from p2pkv.wire.deletions import Appended, DeleteBlocks, EvictCaches, Position, ReleaseLease, Stream, name_digest
from p2pkv.wire.eviction import Selection
from p2pkv.wire.limits import KEYS_MAX

KEPT_FILE: Final = "deletions"
SHARED_S: Final = 10.0
"""Maximum time in seconds that a deletion waits for shared storage. The request continues afterwards."""
SHARED_DELETES_MAX: Final = 256
NODE: Final = "this node"


class Eraser:
    """The :class:`~p2pkv.agent.deletions.replica.Target` of an agent. Used on the event loop.

    Attributes:
        completed_jobs: the latest cell-wide evictions that this node has carried out for their coordinators.
    """

    def __init__(self, plane: DataPlane) -> None:
        self.completed_jobs = deque[int](maxlen=64)
        self._plane = plane
        self._removals = plane.deletions.removals
        self._blocks = plane.tiers.blocks
        self._lower = plane.tiers.lower
        self._pages = plane.placement.pages
        self._cell = plane.config.peer.cell
        self._kept = plane.tiers.adoption.journal(KEPT_FILE, list[Mark]) if plane.tiers.adoption else None
        self._disk_mark = Mark(FORMAT, self._cell)
        self._disks = {
            disk: FileWriter(disk.directory / POSITION, partial(self._prepare_save, disk))
            for disk in self._lower.devices
        }
        self._shared = SharedEraser(plane, self._lower.shared) if self._lower.shared else None
        self._shared_deletes = Tasks(SHARED_DELETES_MAX)
        self._overdue: asyncio.Task[None] | None = None  # while it runs, no deletion waits for shared storage
        self._is_flushing = False

    # --- positions

    def restored(self, saved_log: Position) -> list[Restored]:
        """Return what earlier runs have left. Leases that were saved at a shutdown are as old as the saved log."""
        disk_marks = {disk: read_mark(disk.position, self._cell) for disk in self._disks}
        adoption = self._plane.tiers.adoption
        if adoption is not None and adoption.cold is None and self._kept is not None:
            marks = self._kept.read_or_reset()
            mark = marks[-1].in_cell(self._cell) if marks else Mark(FORMAT, self._cell)
        else:  # leases are saved only with a disk, whose mark has their age
            disk_mark = next(iter(disk_marks.values()), Mark(FORMAT, self._cell))
            mark = Mark(FORMAT, self._cell, saved_log, starts=disk_mark.starts, boot_id=disk_mark.boot_id)

        async def release(changes: Sequence[Change]) -> None:
            self._release(changes, Arrival.MISSED)

        arena = self._blocks.store
        parts = [
            Restored(mark, {entry.layout for entry in self._plane.retention.table}, release),
            Restored(mark, _caches_in(arena), partial(self._erase, arena, "the kept memory")),
        ]
        for disk, disk_mark in disk_marks.items():
            erase = partial(self._erase, disk, f"the disk tier in {disk.directory}")
            parts.append(Restored(disk_mark, _caches_in(disk), erase))
        if self._shared is not None:
            parts.append(self._shared.restored())
        return parts

    def record(self, mark: Mark) -> None:
        """Record a position in kept memory at once, and on the disks in the background."""
        if self._kept is not None:
            self._kept.replace([mark])
        of_blocks = {origin: number for origin, number in mark.position.items() if stream_of(origin) is Stream.BLOCKS}
        summary = mark.summary and [row for row in mark.summary if stream_of(row.origin) is Stream.BLOCKS]
        mark = msgspec.structs.replace(mark, position=of_blocks, summary=summary)
        if mark != self._disk_mark:
            self._disk_mark = mark
            if self._shared is not None:
                self._shared.record(mark)
            for writer in self._disks.values():
                writer.on_changed()

    def _prepare_save(self, disk: DiskStore) -> Callable[[], None]:
        return partial(disk.save_position, frame(self._disk_mark))

    def problems(self) -> list[str]:
        """Describe the disks whose position cannot be recorded."""
        return [writer.problem for writer in self._disks.values() if writer.problem]

    def tick(self) -> None:
        """Retry failed writes, and resume suspended ones. Called about once a second."""
        self.resume_writes()
        if self._shared is not None:
            self._shared.tick()
        for writer in self._disks.values():
            writer.tick()

    async def prepare_to_leave(self) -> None:
        """Flush to shared storage, and list this node's PrisKV keys. Call this while deletions still reach the node."""
        await self._flush_to_shared()
        await self._plane.absent_keys.list_to_peers(self._blocks.stores)

    async def _flush_to_shared(self) -> None:
        if self._shared is None:
            return
        has_responded = await self._plane.deletions.refresh()
        is_cut_off = self._plane.deletions.contact.needs_response() and not has_responded
        self.resume_writes()
        self._is_flushing = True
        await self._shared.flush_at_shutdown(is_cut_off=is_cut_off)

    async def stop(self) -> None:
        """Finish recording the position, within a timeout."""
        stopping = [self._shared_deletes.stop(), *(writer.flush(SAVE_S) for writer in self._disks.values())]
        if self._shared is not None:
            stopping.append(self._shared.stop())
        await asyncio.gather(*stopping)

    # --- at startup

    def resume_writes(self) -> None:
        """Let the lower tiers write. Shared storage cannot catch up later, so it waits until a peer has responded."""
        if self._is_flushing:
            return
        waits = self._plane.deletions.unconfirmed and time.monotonic() - self._plane.started_at < REMOVED_S
        for tier in self._lower:
            if tier.demotion.suspended and not (waits and tier in self._lower.remote):
                tier.demotion.resume()

    async def _erase(self, store: DramStore | DiskStore, place: str, changes: Sequence[Change]) -> None:
        """Apply changes to kept memory or one disk. No block moves between tiers yet."""
        layouts = {layout.namespace: layout for layout in store.layouts()}

        async def erase_keys(namespace: int, keys: Sequence[bytes], cause: Cause) -> None:
            count_before = store.count(namespace)
            store.delete_range(namespace, keys)
            self._removals.add_blocks(count_before - store.count(namespace), layouts.get(namespace), place, cause)
            self._plane.retention.guard.on_blocks_deleted(namespace, keys)
            self._blocks.publish()
            await asyncio.sleep(0)

        evictions = evictions_in(with_unlogged_stores(changes, self._plane.network.card))
        for namespace, layout in layouts.items():
            own_evictions = covering(evictions, layout)
            async for keys in _evicted_keys(store, layout, own_evictions):
                await erase_keys(namespace, keys, Cause.of(own_evictions, layout))
        for namespace, keys in deleted_keys(changes):
            await erase_keys(namespace, keys, Cause.CLIENT)

    # --- while serving

    def apply(self, changes: Sequence[Change], arrival: Arrival) -> Awaitable[Appended]:
        """Apply changes to all tiers. Leases end before this returns, so a GRANT that follows is not affected."""
        changes = [change for change in changes if not self._has_completed(change)]
        changes = with_unlogged_stores(changes, self._plane.network.card)
        if self._shared is not None:  # at once, before the sync that brought the changes confirms any write
            selected = evictions_in(changes) if arrival is Arrival.DIRECT else changes
            self._shared.select(selected, were_missed=arrival is Arrival.MISSED)
        return self._apply_to_blocks(changes, arrival, self._release(changes, arrival), self._mark_pages(changes))

    def _mark_pages(self, changes: Sequence[Change]) -> set[bytes]:
        """Mark the deleted blocks in GPU pages before the engines withdraw those, and return the ones saved late."""
        found = set[bytes]()
        for namespace, keys in deleted_keys(changes):
            found |= self._pages.holding(namespace, keys)
            delete_in_pages(self._blocks.announcer, self._pages, index_keys(namespace, keys))
        return found

    def _has_completed(self, change: Change) -> bool:
        return isinstance(change, EvictCaches) and change.job in self.completed_jobs

    def not_stored(self, deletion: DeleteBlocks) -> DeleteBlocks:
        """Return a deletion without the blocks that this node has."""
        stored = self._blocks.present(deletion.namespace, deletion.keys)
        return DeleteBlocks(deletion.namespace, list(compress(deletion.keys, map(not_, stored))))

    def has_lost_uploads(self) -> bool:
        """Return whether an upload that this run has given up may still land."""
        shared = self._lower.shared
        return shared is not None and time.monotonic() - shared.store.upload_failed_at < UPLOAD_S

    async def sweep(self, changes: Sequence[Change]) -> bool:
        """Delete all objects that these changes name, and return whether that has succeeded."""
        return self._shared is not None and await self._shared.sweep(changes)

    def _release(self, changes: Sequence[Change], arrival: Arrival) -> int:
        """End the leases that these changes release, and return their number of blocks."""
        retention = self._plane.retention
        causes: dict[tuple[str, str], Cause] = {}
        in_gap = {change.tenant for change in changes if isinstance(change, Gap) and change.stream is Stream.LEASES}
        if in_gap:
            for entry in retention.table:
                if None in in_gap or name_digest(entry.layout.tenant) in in_gap:
                    causes[entry.layout.tenant, entry.lease_id] = Cause.GAP
        for change in changes:
            if isinstance(change, ReleaseLease):
                causes[change.owner, change.lease_id] = Cause.CLIENT

        released_blocks = 0
        for (tenant, lease_id), cause in causes.items():
            was_missed = cause is Cause.GAP or arrival is Arrival.MISSED
            if was_missed and retention.table.has(tenant, lease_id):
                self._removals.add_leases(1, tenant, cause)
            released_blocks += retention.release_here(tenant, lease_id)
        return released_blocks

    async def _apply_to_blocks(
        self, changes: Sequence[Change], arrival: Arrival, released_blocks: int, in_pages: set[bytes]
    ) -> Appended:
        errors_before = self._lower.shared_write_errors()
        deleting = (self._delete(namespace, keys, arrival) for namespace, keys in deleted_keys(changes))
        found = in_pages.union(*await asyncio.gather(*deleting))
        shared_succeeded = None if self._shared is None else self._lower.shared_write_errors() == errors_before
        evictions = evictions_in(changes)
        if evictions:
            await self._evict(evictions)
        if self._shared is not None and (evictions or arrival is not Arrival.DIRECT):
            await self._shared.apply(evictions)  # again, because writes continue during an eviction
        return Appended(list(found)[:KEYS_MAX], released_blocks, shared_succeeded=shared_succeeded)

    async def _delete(self, namespace: int, keys: Sequence[bytes], arrival: Arrival) -> set[bytes]:
        """Apply a client's deletion. In shared storage, a late one covers only what this node had or announces."""
        on_node = await self._delete_on_node(namespace, keys)
        shared = self._lower.shared
        if shared is not None and arrival is not Arrival.DIRECT:
            announced = shared.has(index_keys(namespace, keys))
            keys = [key for key, is_announced in zip(keys, announced, strict=True) if is_announced or key in on_node]
        in_shared = await self._delete_shared(namespace, keys)
        if arrival is Arrival.MISSED:
            if self._shared is not None:
                self._shared.delete_copies_later(namespace, in_shared)
            layout = self._blocks.store.layout(namespace)
            self._removals.add_blocks(len(on_node), layout, NODE, Cause.CLIENT)
            self._removals.add_blocks(len(in_shared), layout, SHARED_STORAGE, Cause.CLIENT)
        return on_node | in_shared

    async def _evict(self, evictions: Sequence[Eviction]) -> None:
        blocks = self._blocks
        blocks.store.fences[id(evictions)] = lambda layout: any(eviction.covers(layout) for eviction in evictions)
        try:
            for layout in list(blocks.layouts.in_use):
                evicted_keys = evicted_index_keys(covering(evictions, layout), layout)
                if evicted_keys is None:
                    await withdraw_pages(self._plane, Selection(namespace=layout.namespace))
                else:
                    delete_in_pages(blocks.announcer, self._pages, pack_keys(evicted_keys))
            for store in blocks.stores:
                for layout in store.layouts():
                    await self._evict_cache(store, layout, covering(evictions, layout))
        finally:
            del blocks.store.fences[id(evictions)]

    async def _evict_cache(self, store: DramStore | Disks, layout: Layout, evictions: Sequence[Eviction]) -> None:
        """Evict a cache's blocks in one tier, their copies in the others, and the objects that this node wrote."""
        namespace = layout.namespace
        cause = Cause.of(evictions, layout)
        if any(map(_is_whole_cache, evictions)):
            leases = self._plane.retention.table
            count_before = len(leases)
            leases.release_namespace(namespace)
            self._removals.add_leases(count_before - len(leases), layout.tenant, cause)
        async for keys in _evicted_keys(store, layout, evictions):
            on_node = await self._delete_on_node(namespace, keys)
            self._removals.add_blocks(len(on_node), layout, NODE, cause)
            if self._shared is not None and cause is not Cause.GAP:
                in_shared = await self._delete_shared(namespace, self._shared.own_among(namespace, keys))
                self._removals.add_blocks(len(in_shared), layout, SHARED_STORAGE, cause)
            await asyncio.sleep(0)

    async def _delete_on_node(self, namespace: int, keys: Sequence[bytes]) -> set[bytes]:
        found = await delete_local(self._blocks, self._pages, namespace, keys, self._lower.local)
        self._plane.retention.guard.on_blocks_deleted(namespace, keys)
        return found

    async def _delete_shared(self, namespace: int, keys: Sequence[bytes]) -> set[bytes]:
        """Delete objects, and return those that existed. After a failure, retry this node's unconfirmed writes.

        Only this node knows whether such a write has followed the deletion that the client was told of.
        """
        shared = self._lower.shared
        eraser = self._shared
        found = set[bytes]()
        if shared is None or eraser is None:
            return found

        async def delete_shared() -> None:
            unconfirmed = eraser.unconfirmed_among(namespace, keys)
            errors_before = self._lower.shared_write_errors()
            found.update(await delete_local(self._blocks, self._pages, namespace, keys, [shared]))
            if self._lower.shared_write_errors() > errors_before:
                eraser.retry(unconfirmed)

        if self._shared_deletes.full:
            shared.store.backoff.record_failure("delete from", "too many deletions are in flight", write=True)
            eraser.retry(eraser.unconfirmed_among(namespace, keys))
        elif keys:
            deleting = self._shared_deletes.start(delete_shared(), "p2pkv-delete-shared")
            responds = self._overdue is None or self._overdue.done()
            if responds:
                await asyncio.wait([deleting], timeout=SHARED_S)
            if not deleting.done():
                shared.store.backoff.record_failure("delete from", "timed out", write=True)
                if responds:
                    self._overdue = deleting
        return found


def _caches_in(store: DramStore | DiskStore) -> list[Layout]:
    return [layout for layout in store.layouts() if store.count(layout.namespace)]


def _is_whole_cache(eviction: Eviction) -> bool:
    return isinstance(eviction, Gap) or eviction.selection.prompt is None


async def _evicted_keys(
    store: DramStore | DiskStore | Disks, layout: Layout, evictions: Sequence[Eviction]
) -> AsyncIterator[list[bytes]]:
    """Yield the hashes of a cache's evicted blocks in batches. The caller must delete each before it takes the next."""
    namespace = layout.namespace
    wanted = evicted_index_keys(evictions, layout)
    if wanted is None:
        while keys := store.keys(namespace, STEP_BLOCKS):
            yield keys
    elif wanted:
        stored = await asyncio.to_thread(store.keys, namespace, store.count(namespace))
        for start in range(0, len(stored), KEYS_MAX):
            yield take_wanted(namespace, stored[start : start + KEYS_MAX], wanted)
