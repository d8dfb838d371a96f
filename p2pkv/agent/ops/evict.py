"""Evict blocks on an operator's request from this node's memory and disks, and from shared storage.

The work is done in small steps, so engines are served meanwhile. A reader that holds a lease keeps its block until the
lease ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from p2pkv.agent.cache.delete import delete_local
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.tiers import without_block_names
from p2pkv.agent.ops.types import Evicted, EvictedNamespace
from p2pkv.agent.tiers.demotion import POLL_S
from p2pkv.agent.tiers.shared import WRITE_WAIT_S
from p2pkv.agent.tiers.tier_below import TierBelow
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.index.key_recipe import is_recipe
from p2pkv.index.prefix import PrefixIndex
from p2pkv.monitor.findings import abbreviate
from p2pkv.ranges import Ranges
from p2pkv.store.shared.blocks import DELETE_BATCH_OBJECTS
from p2pkv.types import DEFAULT_TENANT, Layout, Tier
from p2pkv.wire.eviction import Selection
from p2pkv.wire.pages import PAGES_MAX, UpdatePages

STEP_BLOCKS: Final = 256
"""Number of KV blocks that an eviction request deletes per event loop iteration."""
SCANS_MAX: Final = 3
"""Maximum number of arena scans when evicting a prompt's KV blocks. A scan can miss a block that is used during the
scan, because the block moves in the LRU order.
"""
RETRY_HINT: Final = "Check the storage (p2pkv status), then evict again."
ENGINES_S: Final = 10.0
"""Maximum time in seconds that an eviction waits for this node's engines."""
OLD_ENGINE: Final = "an engine of p2pkv 1.5.0 or earlier keeps the blocks in its own cache: restart it"
REMAINS: Final = (
    "the bytes stay in memory and in disk files until they are overwritten, and in the shared storage's snapshots",
)


class OperatorEviction:
    """Executes one eviction request from an operator. With ``dry_run``, the matching KV blocks are only counted.

    Call :meth:`find_layouts` before the other methods.

    Attributes:
        layouts: all KV-cache layouts whose blocks can be evicted.
        notes: messages for the operator about copies that were not evicted.
        in_engines: whether an engine had blocks in its own caches.
    """

    def __init__(self, plane: DataPlane, *, dry_run: bool) -> None:
        self._plane = plane
        self._dry_run = dry_run
        self._blocks = plane.tiers.blocks
        self._lower = plane.tiers.lower
        self._pages = plane.placement.pages
        self._errors_before = {tier: _errors(tier) for tier in self._lower}
        self._tolerated_errors = dict(self._errors_before)  # and those of deletions that have partly succeeded
        self._counts = Counter[int]()
        self._counted = PrefixIndex(max_nodes=1)
        self._synced_at = -1  # the count of evicted blocks when the journals were last rewritten
        self._with_shared = True
        self._undescribed: set[int] = set()
        self._spared: set[int] = set()
        self.layouts: list[Layout] = []
        self.notes: list[str] = []
        self._removals_before = plane.deletions.engines.removal_count
        self.in_engines = False

    async def find_layouts(self, *, with_shared: bool = True) -> None:
        """Find the caches in memory and on disk, whether or not an engine has opened them.

        ``with_shared`` includes shared storage, here and in the following calls of :meth:`evict`.
        """
        self._with_shared = with_shared
        self._undescribed = set()
        found = [*self.layouts, *self._own_layouts()]
        shared = self._lower.shared
        if with_shared and shared is not None:
            # A bucket's lifecycle rule may have deleted the description of a layout that is still in use.
            found += (layout for peer in self._plane.network.peers() for layout in peer.card.layouts)
            self._undescribed, described = await shared.list_caches()
            found += described
        self.layouts = _caches(found)
        self._undescribed -= {layout.namespace for layout in self.layouts}

    def _own_layouts(self) -> list[Layout]:
        return [layout for store in self._blocks.stores for layout in store.layouts()]

    async def spare_unused(self, used_by_peers: Iterable[int] = ()) -> None:
        """Exclude the caches that only shared storage has, which may be another cell's. The result names them."""
        own = {layout.namespace for layout in self._own_layouts()}.union(used_by_peers)
        for namespace in set(self.namespaces(Selection())) - own:
            if await self._keys_in(self._lower.remote, namespace, limit=1):
                self._spared.add(namespace)
        self.layouts = [each for each in self.layouts if each.namespace in own or each.namespace in self._spared]
        self._undescribed &= own

    async def spare_prompt(self, prompt: Iterable[tuple[Layout, bytes]]) -> None:
        """Name in the result those of these caches that have blocks of a prompt in a lower tier."""
        for layout, keys in prompt:
            below = await self._lower_tier_keys(layout.namespace)
            if await asyncio.to_thread(take_wanted, layout.namespace, below, set(unpack_keys(keys))):
                self._spared.add(layout.namespace)

    def namespaces(self, selection: Selection) -> list[int]:
        """Return the namespaces that a selection covers."""
        unknown = (each for each in self._undescribed if selection in (Selection(), Selection(namespace=each)))
        return [*(layout.namespace for layout in self.layouts if selection.matches(layout)), *unknown]

    async def evict(self, selection: Selection) -> None:
        """Evict the selected blocks. Unless their caches are fenced, blocks that are stored meanwhile may remain.

        Raises:
            Busy: a fetch, or a write to a lower tier, does not finish.
        """
        if selection.prompt is not None:
            await self._evict_prompt(selection.prompt)
        else:
            await self.evict_namespaces(each for each in self.namespaces(selection) if each not in self._spared)
        if not self._dry_run and self._counts.total() != self._synced_at:
            self._synced_at = self._counts.total()
            for disk in self._lower.local:
                await disk.rewrite_journals()

    async def evict_with_engines(self, selection: Selection) -> None:
        """Call :meth:`evict` for an eviction that is not logged, and remove the blocks from this node's engines too.

        Raises:
            Busy: as for :meth:`evict` and :meth:`wait_for_engines`.
        """
        await self.evict(selection)  # first, so that the blocks that only the engines have are counted
        if self._dry_run or not self._plane.deletions.engines.evict(selection):
            return
        await self.wait_for_engines(selection)
        await self.evict(selection)  # what the engines have saved meanwhile

    async def wait_for_engines(self, selection: Selection) -> None:
        """Wait until this node's engines have applied all deletions. Raises Busy after a timeout."""
        if not await self._plane.deletions.engines.wait_for_confirmations(ENGINES_S):
            reason = f"an engine has not removed the blocks from its own cache within {ENGINES_S:g} s"
            raise Busy(reason, hint="Check whether it hangs, then evict again.")
        self.in_engines = self._plane.deletions.engines.has_removed(selection, self._removals_before)

    async def withdraw_pages(self, selection: Selection) -> None:
        """Call :func:`withdraw_pages`, and count the blocks that were to be saved late."""
        for layout in list(filter(selection.matches, self._blocks.layouts.in_use)):
            self._count(layout.namespace, await self._withhold_pages(layout.namespace))
        await withdraw_pages(self._plane, selection)

    async def raise_if_unattributed(self, selection: Selection) -> None:
        """Raise Busy if shared storage has blocks without a layout, which may be of the selected tenant or model."""
        by_owner = selection.tenant is not None or selection.model is not None
        if left := [f"{n:016x}" for n in sorted(self._undescribed) if by_owner and await self._lower_tier_keys(n)]:
            raise Busy(f"shared storage has blocks of unknown owners; evict them by namespace: {abbreviate(left)}")

    async def evict_namespaces(self, namespaces: Iterable[int]) -> None:
        """Evict all KV blocks of the given namespaces."""
        store = self._blocks.store
        for namespace in namespaces:
            only_in_pages = await self._withhold_pages(namespace)
            left = store.count(namespace)
            if self._dry_run:
                below = only_in_pages + await self._lower_tier_keys(namespace)
                self._counts[namespace] = max(self._counts[namespace], left + store.present(namespace, below).count(0))
            else:
                self._count(namespace, only_in_pages)
                if store.is_fenced(namespace):  # or a lease would fetch the blocks that it still awaits
                    self._plane.retention.table.release_namespace(namespace)
                while left > 0 and (keys := store.keys(namespace, min(left, STEP_BLOCKS))):
                    await self._evict(namespace, keys)
                    left -= len(keys)
                if store.is_fenced(namespace):
                    await self._end_writes(namespace)
                await self._evict(namespace, await self._keys_in(self._lower.local, namespace))
                await self._evict_from_shared(namespace, await self._keys_in(self._lower.remote, namespace))
            if any(namespace in pool.groups and pool.blocks for pool in self._plane.hbm.pools.all):
                self._note_if_unwatched(namespace)

    async def _withhold_pages(self, namespace: int, wanted: set[int] | None = None) -> list[bytes]:
        """Keep a cache's pages, or those with the ``wanted`` index keys, from being saved.

        Return the blocks that the arena lacks because they were to be saved late.
        """
        pages = self._pages
        listed: dict[bytes, None] = {}
        for step in pages.hashes_in_steps(namespace):
            listed.update(dict.fromkeys(step))
            await asyncio.sleep(0)
        hashes = list(listed)
        if wanted is not None and hashes:
            hashes = await asyncio.to_thread(take_wanted, namespace, hashes, set(wanted))
        only_in_pages: list[bytes] = []
        for start in range(0, len(hashes), PAGES_MAX):
            batch = hashes[start : start + PAGES_MAX]
            held = list(pages.holding(namespace, batch))
            only_in_pages += Ranges.where(self._blocks.store.present(namespace, held), 0).pick(held)
            if not self._dry_run:
                pages.delete(index_keys(namespace, batch))
            await asyncio.sleep(0)
        return only_in_pages

    def _count(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Add evicted blocks to the result, unless they have been counted."""
        keys = index_keys(namespace, hashes)
        if keys:
            self._counts[namespace] += len(hashes) - sum(self._counted.contains_any(keys))
            self._counted.apply(0, keys, Tier.DRAM)

    async def _end_writes(self, namespace: int) -> None:
        """Void the transfers into the arena that began before the fence, and wait for those to lower tiers."""
        self._blocks.store.clear(namespace)
        self._blocks.publish()
        await self._wait_for_writes(namespace, None)
        await self._wait_for_renewals(namespace)

    async def _wait_for_renewals(self, namespace: int) -> None:
        """Wait for the renewals that began before the fence, which could restore objects that another node evicts."""
        await _wait_while(lambda: self._lower.is_renewing(namespace))

    async def _wait_for_fetches(self, namespace: int) -> None:
        """Wait for the fetches that began before the fence, whose blocks would otherwise arrive after the eviction."""
        transfers = self._plane.transfers
        if fetches := transfers.fetcher.running(namespace) + transfers.stager.fetcher.running(namespace):
            _, unfinished = await asyncio.wait(fetches, timeout=WRITE_WAIT_S)
            if unfinished:
                raise Busy("cannot evict the prompt: a fetch into its cache has not finished", hint="Evict again.")

    async def _wait_for_writes(self, namespace: int, keys: Sequence[bytes] | None) -> None:
        # Without ``with_shared``, another node evicts from there. Otherwise, a failed storage must not stop the rest.
        tiers = self._tiers() if self._with_shared else list(self._lower)
        await _wait_while(lambda: any(tier.demotion.is_writing(namespace, keys) for tier in tiers))

    async def _evict_prompt(self, prompt: Sequence[tuple[Layout, bytes]]) -> None:
        """Evict a prompt's KV blocks from every cache that contains the prompt.

        The storage tiers are scanned directly. The block index is not sufficient, because it shows only the fastest
        tier of each node, and lags behind shared storage.
        """
        by_namespace: dict[int, set[int]] = {}  # so that each is listed once
        for layout, keys in prompt:
            by_namespace.setdefault(layout.namespace, set()).update(unpack_keys(keys))
            if len(self._blocks.announcer.pages.without(keys)) < len(keys):
                self._note_if_unwatched(layout.namespace)
        for namespace, wanted in by_namespace.items():
            self._count(namespace, await self._withhold_pages(namespace, wanted))
            if not self._dry_run and self._blocks.store.is_fenced(namespace):
                await self._wait_for_fetches(namespace)
                await self._wait_for_renewals(namespace)
            not_found = set(wanted)
            on_disk = await self._keys_in(self._lower.local, namespace)
            await self._evict(namespace, await asyncio.to_thread(take_wanted, namespace, on_disk, not_found))
            await self._evict_from_arena(namespace, not_found)
            in_shared = await self._keys_in(self._lower.remote, namespace)
            await self._evict_from_shared(namespace, await asyncio.to_thread(take_wanted, namespace, in_shared, wanted))

    def rows(self) -> list[EvictedNamespace]:
        """Return the evicted blocks by namespace. One without a known layout has no model, tenant or size."""
        known = {layout.namespace: layout for layout in self.layouts}
        return [_row(namespace, known.get(namespace), blocks) for namespace, blocks in self._counts.items() if blocks]

    def spared(self) -> list[str]:
        """Describe the caches that have selected blocks, but were excluded."""
        owners = {each.namespace: f"{each.model}, tenant {each.tenant or DEFAULT_TENANT}" for each in self.layouts}
        return [f"{each:016x} ({owners.get(each, 'unknown model')})" for each in sorted(self._spared)]

    def result(self) -> Evicted:
        """Return a summary of the evicted KV blocks, by namespace.

        Raises:
            Busy: a disk or the shared storage failed during the eviction, so copies may remain in that tier.
        """
        self.raise_if_failed()
        rows = self.rows()
        return Evicted(
            blocks=sum(row.blocks for row in rows),
            size=sum(row.bytes for row in rows),
            dry_run=self._dry_run,
            namespaces=rows,
            confirmed=1,
            in_engines=self.in_engines,
            spared=self.spared(),
            remains=[] if self._dry_run else ["other nodes keep their copies, unless you evict with --cell", *REMAINS],
        )

    def raise_if_failed(self) -> None:
        """Raise Busy if a disk or the shared storage has failed since the request began."""
        for tier, before in self._errors_before.items():
            if _errors(tier) > before:
                causes = [each.last_error for health in tier.health for each in (health.writes, health.reads) if each]
                cause = without_block_names(causes[0]) if causes else f"the {tier.tier.name.lower()} tier had an error"
                done = "found" if self._dry_run else "evicted"
                raise Busy(
                    f"{self._counts.total()} blocks were {done}, but copies may remain: {cause}",
                    hint=RETRY_HINT,
                )

    def _note_if_unwatched(self, namespace: int) -> None:
        if OLD_ENGINE not in self.notes and not self._plane.deletions.engines.is_watched(namespace):
            self.notes.append(OLD_ENGINE)

    def _tiers(self) -> list[TierBelow]:
        """Return the disk and shared storage tiers to evict from. Shared storage is omitted once it has failed, because
        every further request to it could block until its timeout.
        """
        return [
            tier
            for tier, tolerated in self._tolerated_errors.items()
            if tier in self._lower.local or (self._with_shared and _errors(tier) == tolerated)
        ]

    async def _keys_in(self, tiers: Iterable[TierBelow], namespace: int, limit: int | None = None) -> list[bytes]:
        """List up to ``limit`` of a namespace's blocks in each of the tiers that are not omitted."""
        keys: list[bytes] = []
        for tier in tiers:
            if tier in self._tiers():
                keys += await tier.list_blocks(namespace, limit)
        return keys

    async def _lower_tier_keys(self, namespace: int) -> list[bytes]:
        return list(dict.fromkeys(await self._keys_in(self._lower, namespace)))

    async def _evict(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Evict blocks from memory and disks, and wait for their writes, so that a later listing has their objects."""
        for start in range(0, len(keys), STEP_BLOCKS):
            batch = keys[start : start + STEP_BLOCKS]
            if self._dry_run:
                self._count(namespace, batch)
            else:
                deleted = await delete_local(
                    self._blocks, self._pages, namespace, batch, self._lower.local, wait_s=WRITE_WAIT_S
                )
                self._plane.retention.guard.on_blocks_deleted(namespace, batch)
                self._count(namespace, list(deleted))
                await self._wait_for_writes(namespace, batch)
            await asyncio.sleep(0)

    async def _evict_from_shared(self, namespace: int, listed: Sequence[bytes]) -> None:
        """Evict blocks that a listing of shared storage has shown, and the copies that were read from there."""
        shared = self._lower.shared
        for start in range(0, len(listed), DELETE_BATCH_OBJECTS):
            batch = listed[start : start + DELETE_BATCH_OBJECTS]
            await self._evict(namespace, batch)
            if self._dry_run or shared is None or shared not in self._tiers():
                continue
            deleted = await delete_local(self._blocks, self._pages, namespace, batch, [shared], is_listed=True)
            self._count(namespace, list(deleted))
            shared.report_deleted(namespace, deleted)
            if deleted:  # an object that cannot be deleted must not protect the following ones
                self._tolerated_errors[shared] = _errors(shared)

    async def _evict_from_arena(self, namespace: int, wanted: set[int]) -> None:
        for _ in range(SCANS_MAX):
            after = b""
            with contextlib.suppress(InvalidArgument):  # the block to continue from is gone: scan again
                while wanted and (page := await self._plane.hot.page(namespace, after)):
                    found = take_wanted(namespace, page, wanted)
                    await self._evict(namespace, found)
                    after = next((key for key in reversed(page) if self._dry_run or key not in found), after)
                    await asyncio.sleep(0)
            if not wanted:
                return


async def withdraw_pages(plane: DataPlane, selection: Selection) -> None:
    """Forget which blocks the selected engines hold in HBM, so that they are neither served nor saved again."""
    pools, layouts = plane.hbm.pools, plane.tiers.blocks.layouts.in_use
    selected = {layout.namespace for layout in layouts if selection.matches(layout)}
    for pool in [each for each in pools.all if not selected.isdisjoint(each.groups)]:
        pages = pools.table.filled_pages(pool.number) if pool in pools.all else []
        for at in range(0, len(pages), PAGES_MAX):
            if pool in pools.all:
                pools.apply(pool, UpdatePages.of(pages[at : at + PAGES_MAX]))
                await asyncio.sleep(0)


async def _wait_while(is_writing: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WRITE_WAIT_S
    while is_writing():
        if time.monotonic() >= deadline:
            raise _unfinished_write()
        await asyncio.sleep(POLL_S)


def _unfinished_write() -> Busy:
    return Busy("cannot evict a block: a write of it to a lower tier has not finished", hint=RETRY_HINT)


def _caches(layouts: Iterable[Layout]) -> list[Layout]:
    """Deduplicate KV-cache layouts, and drop the metadata-only entries under which no blocks are stored."""
    return [layout for layout in dict.fromkeys(layouts) if not is_recipe(layout)]


def _row(namespace: int, layout: Layout | None, blocks: int) -> EvictedNamespace:
    name = f"{namespace:016x}"
    if layout is None:
        return EvictedNamespace(name, "", blocks, 0)
    return EvictedNamespace(name, layout.model, blocks, blocks * layout.block_bytes, layout.tenant or DEFAULT_TENANT)


def _errors(tier: TierBelow) -> int:
    return sum(health.read_errors + health.write_errors for health in tier.health)


def take_wanted(namespace: int, keys: Sequence[bytes], wanted: set[int]) -> list[bytes]:
    """Select the block hashes in ``keys`` that correspond to a block index key in the set ``wanted``.

    Return the selected hashes, and remove their index keys from ``wanted``.
    """
    names = unpack_keys(index_keys(namespace, keys))
    found = {key: name for key, name in zip(keys, names, strict=True) if name in wanted}
    wanted.difference_update(found.values())
    return list(found)
