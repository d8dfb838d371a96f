"""Applies the deletion log to this node's tiers and leases, and records in each tier how far it has got."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
from operator import not_, or_
from typing import Final

import msgspec

from p2pkv.agent.cache.delete import delete_local
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.deletions.files import FORMAT, Mark, frame, read_mark
from p2pkv.agent.deletions.log import Change, Gap, Stream, stream_of
from p2pkv.agent.deletions.replica import SAVE_S, Restored
from p2pkv.agent.ops.evict import STEP_BLOCKS, take_wanted, withdraw_pages
from p2pkv.file_threads import FileWriter
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_files import POSITION
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout
from p2pkv.wire.deletions import Appended, DeleteBlocks, EvictCaches, Position, ReleaseLease
from p2pkv.wire.eviction import Selection
from p2pkv.wire.limits import KEYS_MAX

KEPT_FILE: Final = "deletions"
SHARED_S: Final = 10.0
"""Maximum time in seconds that a deletion waits for shared storage. The request continues afterwards."""
SHARED_DELETES_MAX: Final = 256
UNCONFIRMED_S: Final = 3_600.0
"""Uptime in seconds after which a node without peers assumes that they were removed."""
_EVERYTHING: Final = EvictCaches(0, Selection())


class Eraser:
    """The :class:`~p2pkv.agent.deletions.replica.Target` of an agent. Used on the event loop.

    Attributes:
        completed_jobs: the latest cell-wide evictions that this node has carried out for their coordinators.
    """

    def __init__(self, plane: DataPlane) -> None:
        self.completed_jobs = deque[int](maxlen=64)
        self._plane = plane
        self._blocks = blocks = plane.tiers.blocks
        self._cell = plane.config.peer.cell
        self._kept = plane.tiers.adoption.journal(KEPT_FILE, list[Mark]) if plane.tiers.adoption else None
        self._disk_mark = Mark(FORMAT, self._cell)
        self._disks = {
            disk: FileWriter(disk.directory / POSITION, partial(self._prepare_save, disk))
            for disk in (blocks.disk.store.all if blocks.disk else ())
        }
        self._shared_deletes = Tasks(SHARED_DELETES_MAX)
        self._overdue: asyncio.Task[None] | None = None  # while it runs, no deletion waits for shared storage

    # --- positions

    def restored(self, saved_log: Position) -> list[Restored]:
        """Return what earlier runs have left. Leases that were saved at a shutdown are as old as the saved log."""
        adoption, mark = self._plane.tiers.adoption, Mark(FORMAT, self._cell, saved_log)
        if adoption is not None and adoption.cold is None and self._kept is not None:
            mark = marks[-1].in_cell(self._cell) if (marks := self._kept.read_or_reset()) else Mark(FORMAT, self._cell)

        async def release(changes: Sequence[Change]) -> None:
            self._release(changes)

        no_blocks, no_leases = not self._blocks.store.stats().blocks_live, not len(self._plane.retention.table)
        parts = [
            Restored("the retention leases", Stream.LEASES, mark, no_leases, release),
            Restored("the kept memory", Stream.BLOCKS, mark, no_blocks, partial(self._erase, self._blocks.store)),
        ]
        for disk in self._disks:
            name, mark = f"the disk tier in {disk.directory}", read_mark(disk.position, self._cell)
            parts.append(Restored(name, Stream.BLOCKS, mark, not disk.restored_blocks, partial(self._erase, disk)))
        if self._plane.deletions.file.is_missing and self._plane.identity.epoch > 1:  # the first start after an upgrade
            return [
                each if each.mark.position else replace(each, has_applied=self._applied_without_log) for each in parts
            ]
        return parts

    def _applied_without_log(self, change: Change) -> bool:
        """Return whether an older agent of this node got a change as a request. This is assumed for a gap."""
        return isinstance(change, Gap) or (isinstance(change, EvictCaches) and self._plane.node in change.older_agents)

    def record(self, mark: Mark) -> None:
        """Record a position in kept memory at once, and on the disks in the background."""
        if self._kept is not None:
            self._kept.replace([mark])
        of_blocks = {origin: number for origin, number in mark.position.items() if stream_of(origin) is Stream.BLOCKS}
        if (mark := msgspec.structs.replace(mark, position=of_blocks)) != self._disk_mark:
            self._disk_mark = mark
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
        for writer in self._disks.values():
            writer.tick()

    async def stop(self) -> None:
        """Finish recording the position, within a timeout."""
        await asyncio.gather(self._shared_deletes.stop(), *(writer.flush(SAVE_S) for writer in self._disks.values()))

    # --- at startup

    def resume_writes(self) -> None:
        """Let the lower tiers write. Shared storage cannot catch up later, so it waits until a peer has responded."""
        waits = self._plane.deletions.unconfirmed and time.monotonic() - self._plane.started_at < UNCONFIRMED_S
        for tier in self._blocks.below:
            if tier.demotion.suspended and not (waits and tier is self._blocks.shared):
                tier.demotion.resume()

    async def _erase(self, store: DramStore | DiskStore, changes: Sequence[Change]) -> None:
        """Apply changes to kept memory or one disk. No block moves between tiers yet."""
        evictions = _evictions(changes)
        for layout in store.layouts():
            async for keys in _evicted_keys(store, layout, evictions):
                await self._erase_keys(store, layout.namespace, keys)
        for namespace, keys in _deleted_keys(changes):
            await self._erase_keys(store, namespace, keys)

    async def _erase_keys(self, store: DramStore | DiskStore, namespace: int, keys: Sequence[bytes]) -> None:
        store.delete_range(namespace, keys)
        self._plane.retention.guard.on_blocks_deleted(namespace, keys)
        self._blocks.publish()
        await asyncio.sleep(0)

    # --- while serving

    def apply(self, changes: Sequence[Change], *, late: bool) -> Awaitable[Appended]:
        """Apply changes to all tiers. Leases end before this returns, so a GRANT that follows is not affected."""
        return self._apply_to_blocks(changes, late, self._release(changes))

    def not_stored(self, deletion: DeleteBlocks) -> DeleteBlocks:
        """Return a deletion without the blocks that this node has."""
        stored = self._blocks.present(deletion.namespace, deletion.keys)
        return DeleteBlocks(deletion.namespace, list(compress(deletion.keys, map(not_, stored))))

    def _release(self, changes: Sequence[Change]) -> int:
        retention = self._plane.retention
        leases = {(each.tenant, each.lease_id) for each in changes if isinstance(each, ReleaseLease)}
        if Gap(Stream.LEASES) in changes:
            leases.update((each.layout.tenant, each.lease_id) for each in retention.table)
        return sum(retention.release_here(*lease) for lease in leases)

    async def _apply_to_blocks(self, changes: Sequence[Change], late: bool, released_blocks: int) -> Appended:
        found = set[bytes]().union(
            *await asyncio.gather(*(self._delete(*each, late) for each in _deleted_keys(changes)))
        )
        if evictions := [each for each in _evictions(changes) if each.job not in self.completed_jobs]:
            await self._evict(evictions)
        return Appended(list(found)[:KEYS_MAX], released_blocks)

    async def _evict(self, evictions: Sequence[EvictCaches]) -> None:
        blocks, whole = self._blocks, [each.selection for each in evictions if each.selection.prompt is None]
        blocks.store.fences[id(evictions)] = lambda layout: any(each.covers(layout) for each in evictions)
        try:
            for selection in whole:
                await withdraw_pages(self._plane, selection)
            stores: list[DramStore | Disks] = [blocks.store, blocks.disk.store] if blocks.disk else [blocks.store]
            for store in stores:
                for layout in store.layouts():
                    if any(each.matches(layout) for each in whole):
                        self._plane.retention.table.release_namespace(layout.namespace)
                    async for keys in _evicted_keys(store, layout, evictions):
                        await self._delete(layout.namespace, keys, True, in_shared=_EVERYTHING not in evictions)
                        await asyncio.sleep(0)
        finally:
            del blocks.store.fences[id(evictions)]

    async def _delete(self, namespace: int, keys: Sequence[bytes], late: bool, *, in_shared: bool = True) -> set[bytes]:
        """Delete blocks. In shared storage, a late deletion covers only those that this node had or announces."""
        blocks, shared = self._blocks, self._blocks.shared
        found = await delete_local(blocks, namespace, keys, [blocks.disk] if blocks.disk else [])
        self._plane.retention.guard.on_blocks_deleted(namespace, keys)
        if shared is None or not in_shared:
            return found
        if late:
            keys = list(
                compress(keys, map(or_, map(found.__contains__, keys), shared.has(index_keys(namespace, keys))))
            )

        async def delete_shared() -> None:
            found.update(await delete_local(blocks, namespace, keys, [shared]))

        if self._shared_deletes.full:
            shared.store.backoff.record_failure("delete from", "too many deletions are in flight", write=True)
        elif keys:
            deleting = self._shared_deletes.start(delete_shared(), "p2pkv-delete-shared")
            responds = self._overdue is None or self._overdue.done()
            if responds and not (await asyncio.wait([deleting], timeout=SHARED_S))[0]:
                self._overdue = deleting
            if not deleting.done():
                shared.store.backoff.record_failure("delete from", "timed out", write=True)
        return found


def _evictions(changes: Sequence[Change]) -> list[EvictCaches]:
    return (
        [_EVERYTHING] if Gap(Stream.BLOCKS) in changes else [each for each in changes if isinstance(each, EvictCaches)]
    )


def _deleted_keys(changes: Iterable[Change]) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the namespace and the hashes of deleted blocks, in as few batches as possible."""
    merged: dict[int, list[bytes]] = {}
    for change in changes:
        if isinstance(change, DeleteBlocks):
            merged.setdefault(change.namespace, []).extend(change.keys)
    for namespace, keys in merged.items():
        yield from ((namespace, keys[at : at + KEYS_MAX]) for at in range(0, len(keys), KEYS_MAX))


async def _evicted_keys(
    store: DramStore | DiskStore | Disks, layout: Layout, evictions: Sequence[EvictCaches]
) -> AsyncIterator[list[bytes]]:
    """Yield the hashes of a cache's evicted blocks in batches. The caller must delete each before it takes the next."""
    namespace, wanted = layout.namespace, set[int]()
    for eviction in (each for each in evictions if each.covers(layout)):
        if not (parts := [packed for each, packed in eviction.selection.prompt or () if each == layout]):
            while keys := store.keys(namespace, STEP_BLOCKS):
                yield keys
            return
        wanted.update(*map(unpack_keys, parts))
    stored = await asyncio.to_thread(store.keys, namespace, store.count(namespace)) if wanted else []
    for at in range(0, len(stored), KEYS_MAX):
        yield take_wanted(namespace, stored[at : at + KEYS_MAX], wanted)
