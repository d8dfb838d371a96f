"""Evict blocks on an operator's request from this node's memory and disks, and from shared storage.

The work is done in small steps, so engines are served meanwhile. A reader that holds a lease keeps its block until the
lease ends.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from p2pkv.agent.cache.delete import delete_local
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.tiers import without_block_names
from p2pkv.agent.ops.types import Evicted, EvictedNamespace
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.index.hashing import KEY_BYTES, index_keys, unpack_keys
from p2pkv.index.key_recipe import is_recipe
from p2pkv.query.prompts import PromptKeys
from p2pkv.store.shared.layouts import stored_layouts
from p2pkv.types import Layout

if TYPE_CHECKING:
    from p2pkv.agent.tiers.disk import DiskTier
    from p2pkv.agent.tiers.shared import SharedTier

STEP_BLOCKS: Final = 256
"""Number of KV blocks that an eviction request deletes per event loop iteration."""
SCANS_MAX: Final = 3
"""Maximum number of arena scans when evicting a prompt's KV blocks. A scan can miss a block that is used during the
scan, because the block moves in the LRU order.
"""
RETRY_HINT: Final = "Check the storage (p2pkv status), then evict again."
RESET_HINT: Final = "vLLM empties them with POST /reset_prefix_cache"


class OperatorEviction:
    """Executes one eviction request from an operator. With ``dry_run``, the matching KV blocks are only counted.

    Call :meth:`find_layouts` before the other methods.

    Attributes:
        own_layouts: the KV-cache layouts of the blocks in this node's memory and on its disks.
        shared_layouts: the KV-cache layouts whose metadata is in shared storage.
        layouts: all KV-cache layouts whose blocks can be evicted.
        notes: messages for the operator about copies that were not evicted.
    """

    def __init__(self, plane: DataPlane, *, dry_run: bool) -> None:
        self._plane = plane
        self._dry_run = dry_run
        self._blocks = blocks = plane.tiers.blocks
        self._errors_before = {tier: _errors(tier) for tier in (blocks.disk, blocks.shared) if tier is not None}
        self._counts = Counter[int]()
        on_disk = [] if blocks.disk is None else blocks.disk.store.layouts()
        self.own_layouts = _caches([*blocks.store.layouts(), *on_disk])
        self.shared_layouts: list[Layout] = []
        self.layouts = self.own_layouts
        self.notes: list[str] = []

    async def find_layouts(self) -> None:
        """Read the KV-cache layout metadata from shared storage, so that blocks with those layouts can be evicted too.

        This node may not know those layouts, because shared storage can hold blocks written by engines and agents that
        are no longer running.
        """
        if (shared := self._blocks.shared) is not None:
            try:
                self.shared_layouts = await asyncio.to_thread(stored_layouts, shared.store.objects)
            except OSError as error:
                shared.store.backoff.record_failure("list", error)
            # A bucket's lifecycle rule may have deleted the description of a layout that is still in use.
            of_peers = (layout for peer in self._plane.network.peers() for layout in peer.card.layouts)
            self.layouts = _caches([*self.own_layouts, *self.shared_layouts, *of_peers])

    async def evict_namespaces(self, namespaces: Iterable[int]) -> None:
        """Evict all KV blocks of the given namespaces. Blocks that are stored during the eviction may remain."""
        store = self._blocks.store
        for namespace in namespaces:
            left = store.count(namespace)
            if self._dry_run:
                self._counts[namespace] = left + store.present(namespace, await self._lower_tier_keys(namespace)).count(
                    0
                )
            else:
                while left > 0 and (keys := store.keys(namespace, min(left, STEP_BLOCKS))):
                    await self._evict(namespace, keys)
                    left -= len(keys)
                await self._evict(namespace, await self._lower_tier_keys(namespace))
            if any(namespace in pool.groups and pool.blocks for pool in self._plane.hbm.pools.all):
                self._note(f"engines keep their blocks in HBM, where peers can read them: {RESET_HINT}")

    async def evict_prompts(self, prompts: Sequence[PromptKeys]) -> None:
        """Evict a prompt's KV blocks from every cache that contains the prompt.

        The storage tiers are scanned directly. The block index is not sufficient, because it shows only the fastest
        tier of each node, and lags behind shared storage.
        """
        by_namespace: dict[int, set[int]] = {}  # so that each is listed once
        for prompt in prompts:
            for layout, keys in prompt.stored():
                by_namespace.setdefault(layout.namespace, set()).update(unpack_keys(keys))
                if in_pages := (len(keys) - len(self._blocks.pages.without(keys))) // KEY_BYTES:
                    self._note(
                        f"engines keep {in_pages} of these blocks in HBM, where peers can read them: {RESET_HINT}"
                    )
        for namespace, wanted in by_namespace.items():
            below = await self._lower_tier_keys(namespace)
            await self._evict(namespace, await asyncio.to_thread(_take_wanted, namespace, below, wanted))
            await self._evict_from_arena(namespace, wanted)

    def result(self) -> Evicted:
        """Return a summary of the evicted KV blocks, by namespace.

        Raises:
            Busy: a disk or the shared storage failed during the eviction, so copies may remain in that tier.
        """
        layouts = {layout.namespace: layout for layout in self.layouts}
        rows = [
            EvictedNamespace(f"{namespace:016x}", layout.model, blocks, blocks * layout.block_bytes)
            for namespace, blocks in self._counts.items()
            if blocks and (layout := layouts.get(namespace)) is not None
        ]
        self.raise_if_failed()
        size = sum(row.bytes for row in rows)
        return Evicted(blocks=sum(row.blocks for row in rows), size=size, dry_run=self._dry_run, namespaces=rows)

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

    def _note(self, note: str) -> None:
        if note not in self.notes:
            self.notes.append(note)

    def _tiers(self) -> list[DiskTier | SharedTier]:
        """Return the disk and shared storage tiers to evict from. Shared storage is omitted once it has failed, because
        every further request to it could block until its timeout.
        """
        shared = self._blocks.shared
        return [tier for tier, before in self._errors_before.items() if tier is not shared or _errors(tier) == before]

    async def _lower_tier_keys(self, namespace: int) -> list[bytes]:
        found: dict[bytes, None] = {}
        for tier in self._tiers():
            found.update(dict.fromkeys(await asyncio.to_thread(tier.store.keys, namespace)))
        return list(found)

    async def _evict(self, namespace: int, keys: Sequence[bytes]) -> None:
        for start in range(0, len(keys), STEP_BLOCKS):
            batch = keys[start : start + STEP_BLOCKS]
            deleted = batch if self._dry_run else await delete_local(self._blocks, namespace, batch, self._tiers())
            self._counts[namespace] += len(deleted)
            if not self._dry_run and (shared := self._blocks.shared) is not None:
                shared.report_deleted(namespace, deleted)
            if not self._dry_run and any(tier.demotion.is_writing(namespace, batch) for tier in self._tiers()):
                raise Busy("cannot evict a block: a write of it to a lower tier has not finished", hint=RETRY_HINT)
            await asyncio.sleep(0)

    async def _evict_from_arena(self, namespace: int, wanted: set[int]) -> None:
        for _ in range(SCANS_MAX):
            after = b""
            with contextlib.suppress(InvalidArgument):  # the block to continue from is gone: scan again
                while wanted and (page := await self._plane.hot.page(namespace, after)):
                    found = _take_wanted(namespace, page, wanted)
                    await self._evict(namespace, found)
                    after = next((key for key in reversed(page) if self._dry_run or key not in found), after)
                    await asyncio.sleep(0)
            if not wanted:
                return


def _caches(layouts: Iterable[Layout]) -> list[Layout]:
    """Deduplicate KV-cache layouts, and drop the metadata-only entries under which no blocks are stored."""
    return [layout for layout in dict.fromkeys(layouts) if not is_recipe(layout)]


def _errors(tier: DiskTier | SharedTier) -> int:
    return sum(health.read_errors + health.write_errors for health in tier.health)


def _take_wanted(namespace: int, keys: Sequence[bytes], wanted: set[int]) -> list[bytes]:
    """Select the block hashes in ``keys`` that correspond to a block index key in the set ``wanted``.

    Return the selected hashes, and remove their index keys from ``wanted``.
    """
    names = unpack_keys(index_keys(namespace, keys))
    found = {key: name for key, name in zip(keys, names, strict=True) if name in wanted}
    wanted.difference_update(found.values())
    return list(found)
