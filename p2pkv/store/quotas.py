"""Per-tenant capacity quotas for a storage tier.

When a tenant exceeds its quota, its least recently used KV blocks are evicted. Any capacity beyond the sum of the
quotas therefore stays available to the tenants that have no quota.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import product
from typing import Final, Protocol

from p2pkv._native import Store
from p2pkv.config import parse_size
from p2pkv.index.siblings import siblings_of
from p2pkv.store.base import StoreStats, slot_bytes_for
from p2pkv.store.disk_manifest import SLOT_BYTES_MIN
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.types import DEFAULT_TENANT, Layout, namespace_of

QUEUED_BLOCKS_MAX: Final = 1_024
"""Number of queued victims that a quota looks past to find the age of a KV group's other blocks."""


class QuotaStore(Protocol):
    """The methods that a storage tier's block store must provide for per-tenant quotas to be enforced."""

    def layouts(self) -> list[Layout]: ...
    def count(self, namespace: int) -> int: ...
    def keys(self, namespace: int, limit: int) -> list[bytes]: ...
    def is_retired(self, namespace: int) -> bool: ...
    def stats(self) -> StoreStats: ...
    def evictable(self, namespace: int, most: int) -> list[bytes]: ...


class Quotas:
    """The per-tenant capacity quotas of one storage tier.

    Args:
        settings: strings of the form ``tenant=size``. A size may be a percentage of ``capacity_bytes``. The tenant name
            ``default`` applies to engines that have no tenant.
        key: the name of the configuration setting, for use in error messages.

    Raises:
        ConfigError: a quota is not a valid size.
    """

    def __init__(self, settings: Iterable[str], capacity_bytes: int, *, key: str) -> None:
        self._key = key
        self._limits: dict[str, int] = {}
        self._checked_commits: int | None = (
            None  # the store's commit count when all tenants were last within their quotas
        )
        for setting in settings:
            tenant, _, size = setting.partition("=")
            self._limits["" if tenant == DEFAULT_TENANT else tenant] = parse_size(
                size, key=key, percent_of=capacity_bytes
            )

    def __bool__(self) -> bool:
        return bool(self._limits)

    def limit(self, tenant: str) -> int | None:
        """Return a tenant's quota in bytes, or None if it has none."""
        return self._limits.get(tenant)

    def describe_excess(self, store: QuotaStore) -> Iterator[str]:
        """Yield a sentence for each tenant that is above its quota."""
        for tenant, used in used_by_tenant(store).items():
            limit = self.limit(tenant)
            if limit is not None and used > limit:
                name = tenant or DEFAULT_TENANT
                yield f"tenant {name!r} loses {used - limit} bytes of blocks: {self._key} allows {limit} of its {used}"

    def excess(self, store: QuotaStore, most: int | None = None) -> dict[int, list[bytes]]:
        """Return the hashes of the blocks to evict to bring all tenants within their quotas, grouped by namespace. The
        scan is skipped if no block was stored since a scan that found nothing to evict. ``most`` limits the blocks of
        each tenant.
        """
        if not self._limits or (commits := store.stats().commits_total) == self._checked_commits:
            return {}
        victims: dict[int, list[bytes]] = {}
        tenant_layouts: dict[str, list[Layout]] = {}
        for layout in store.layouts():
            if layout.tenant in self._limits:
                tenant_layouts.setdefault(layout.tenant, []).append(layout)
        used = used_by_tenant(store)
        sources: list[Callable[[Sequence[Layout], int], dict[int, list[bytes]]]] = [partial(_coldest, store)]
        if isinstance(store, DramStore):  # protected blocks go after the others of all the tenant's layouts
            sources.append(partial(_protected, store))
        for tenant, layouts in tenant_layouts.items():
            excess = used.get(tenant, 0) - self._limits[tenant]
            if excess <= 0:
                continue
            caches = _caches(layouts)
            caches.sort(key=lambda cache: -sum(store.count(namespace_of(each)) * each.block_bytes for each in cache))
            caches.sort(key=lambda cache: not store.is_retired(namespace_of(cache[0])))
            for source, cache in product(sources, caches):
                if excess <= 0:
                    break
                slot_bytes = {namespace_of(layout): slot_bytes_in(store, layout) for layout in cache}
                if most is not None:
                    excess = min(excess, most * min(slot_bytes.values()))
                for namespace, keys in source(cache, excess).items():
                    victims.setdefault(namespace, []).extend(keys)
                    excess -= len(keys) * slot_bytes[namespace]
        if not any(victims.values()):
            self._checked_commits = commits
        return victims


def _caches(layouts: Sequence[Layout]) -> list[list[Layout]]:
    """Return each layout alone, except for the ranks and KV groups of a model with windows or recurrent state.

    Those grow at different rates. Evicting from the largest would leave checkpoints without their attention blocks.
    """
    hybrid: dict[int, int] = {}  # the first sibling, by namespace
    for layout in layouts:
        if layout.window_tokens and namespace_of(layout) not in hybrid:
            lanes = siblings_of(namespace_of(layout), layouts).lanes
            namespaces = [namespace for lane in lanes for namespace in lane.namespaces]
            hybrid |= dict.fromkeys(namespaces, namespaces[0])
    caches: dict[int, list[Layout]] = {}
    for layout in layouts:
        namespace = namespace_of(layout)
        caches.setdefault(hybrid.get(namespace, namespace), []).append(layout)
    return list(caches.values())


def _blocks_for(store: QuotaStore, layout: Layout, size_bytes: int) -> int:
    return min(store.count(namespace_of(layout)), -(-size_bytes // slot_bytes_in(store, layout)))


def _coldest(store: QuotaStore, cache: Sequence[Layout], size_bytes: int) -> dict[int, list[bytes]]:
    """Return the hashes of a cache's least recently used blocks that take ``size_bytes``, by namespace."""
    counts = {namespace_of(layout): _blocks_for(store, layout, size_bytes) for layout in cache}
    if len(cache) == 1:
        return {namespace: store.evictable(namespace, count) for namespace, count in counts.items()}
    slot_bytes = {namespace_of(layout): slot_bytes_in(store, layout) for layout in cache}
    queues = [_candidates(core, *counted) for core in _cores(store) for counted in counts.items()]
    victims: dict[int, list[bytes]] = {}
    for _, namespace, key in heapq.merge(*queues):
        victims.setdefault(namespace, []).append(key)
        size_bytes -= slot_bytes[namespace]
        if size_bytes <= 0:
            break
    return victims


def _cores(store: QuotaStore) -> list[Store]:
    if isinstance(store, Disks):
        return [disk.core for disk in store.all if not disk.paused]
    assert isinstance(store, DramStore)
    return [store.core]


def _candidates(core: Store, namespace: int, count: int) -> Iterator[tuple[float, int, bytes]]:
    """Yield the last use, namespace and hash of the next blocks to evict. An unneeded block counts as never used."""
    _, _, queued = core.room(namespace)
    listed = core.evictable(namespace, count + min(queued, QUEUED_BLOCKS_MAX))
    blocks = listed[:count]
    # Superseded checkpoints are queued first despite a recent use, and must not hold up the older blocks behind them.
    behind = listed[count:]
    samples = [behind[(1 << power) - 1] for power in range(len(behind).bit_length())]
    oldest_behind = min((block.used_at for block in samples if block is not None), default=math.inf)
    for block, is_needed in zip(blocks, core.needed(namespace, blocks.hashes()), strict=True):
        if block is not None:
            used_at = min(block.used_at, oldest_behind) if is_needed else -math.inf
            yield used_at, namespace, block.key


def _protected(store: DramStore, cache: Sequence[Layout], size_bytes: int) -> dict[int, list[bytes]]:
    """Return the hashes of a cache's protected blocks that take ``size_bytes``, by namespace.

    Each layout loses the same share of its oldest ones, and so about the same prompts.
    """
    stored_bytes = {namespace_of(each): store.count(namespace_of(each)) * slot_bytes_in(store, each) for each in cache}
    total_bytes = max(1, sum(stored_bytes.values()))
    victims = {}
    for layout in cache:
        namespace = namespace_of(layout)
        share_bytes = -(-size_bytes * stored_bytes[namespace] // total_bytes)
        victims[namespace] = store.core.deferred(namespace, _blocks_for(store, layout, share_bytes)).hashes()
    return victims


def used_by_tenant(store: QuotaStore) -> Mapping[str, int]:
    """Return the number of bytes that each tenant's KV blocks occupy in the block store. Each block's size is rounded
    up to the size of its storage slot.
    """
    used: dict[str, int] = {}
    for layout in store.layouts():
        size = store.count(namespace_of(layout)) * slot_bytes_in(store, layout)
        used[layout.tenant] = used.get(layout.tenant, 0) + size
    return used


def slot_bytes_in(store: QuotaStore, layout: Layout) -> int:
    """Return the space that one block of a layout takes in the arena or on disk."""
    return max(slot_bytes_for(layout.block_bytes), SLOT_BYTES_MIN if isinstance(store, Disks) else 0)
