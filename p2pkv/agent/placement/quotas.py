"""Per-tenant capacity quotas for a storage tier.

When a tenant exceeds its quota, its least recently used KV blocks are evicted. Any capacity beyond the sum of the
quotas therefore stays available to the tenants that have no quota.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import product
from typing import Protocol

from p2pkv.config import parse_size
from p2pkv.store.base import StoreStats, slot_bytes_for
from p2pkv.store.disk_manifest import SLOT_BYTES_MIN
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.types import DEFAULT_TENANT, Layout, namespace_of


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
        sources: list[Callable[[int, int], list[bytes]]] = [store.evictable]
        if isinstance(store, DramStore):  # protected blocks go after the others of all the tenant's layouts
            sources.append(lambda namespace, count: store.core.deferred(namespace, count).hashes())
        for tenant, layouts in tenant_layouts.items():
            excess = used.get(tenant, 0) - self._limits[tenant]
            layouts.sort(key=lambda each: -store.count(namespace_of(each)) * each.block_bytes)
            layouts.sort(key=lambda layout: not store.is_retired(namespace_of(layout)))
            for source, layout in product(sources, layouts):
                if excess <= 0:
                    break
                slot_bytes = slot_bytes_in(store, layout)
                if most is not None:
                    excess = min(excess, most * slot_bytes)
                namespace = namespace_of(layout)
                keys = source(namespace, min(store.count(namespace), -(-excess // slot_bytes)))
                victims.setdefault(namespace, []).extend(keys)
                excess -= len(keys) * slot_bytes
        if not any(victims.values()):
            self._checked_commits = commits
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
