"""How much of a tier each tenant may fill. A tenant that has more loses what it used least recently.

What tenants with a quota cannot take is left to the others: it is theirs for certain.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol

from p2pkv.agent.engine_tenants import DEFAULT
from p2pkv.config import parse_size
from p2pkv.store.base import StoreStats, slot_bytes_for
from p2pkv.store.disk import SLOT_BYTES_MIN
from p2pkv.store.disks import Disks
from p2pkv.types import Layout

LOOKED_AT_MAX: Final = 16_384
"""Blocks of all tenants, the coldest first, among which one tenant's are looked for. Else any of its blocks go."""
PLACE_BYTES: Final = 8
"""Of a namespace, before the hash, in a block's place."""


class Divided(Protocol):
    """A tier's store."""

    def layouts(self) -> list[Layout]: ...
    def count(self, namespace: int) -> int: ...
    def keys(self, namespace: int, limit: int) -> list[bytes]: ...
    def stats(self) -> StoreStats: ...

    def coldest(self, namespace: int, most: int) -> Sequence[bytes]:
        """Places of blocks as large as this namespace's, in the order in which they go: namespace and hash."""
        ...


class Quotas:
    """Of one tier.

    Args:
        settings: ``tenant=size``, or a share of ``capacity_bytes``; ``default``: who belongs to no tenant.
        key: the setting's name, for messages.

    Raises:
        ConfigError: a quota is no size.
    """

    def __init__(self, settings: Iterable[str], capacity_bytes: int, *, key: str) -> None:
        self._most: dict[str, int] = {}
        self._kept_at: int | None = None  # the store's commits when all tenants last kept to their quotas
        for setting in settings:
            tenant, _, size = setting.partition("=")
            self._most["" if tenant == DEFAULT else tenant] = parse_size(size, key=key, percent_of=capacity_bytes)

    def __bool__(self) -> bool:
        return bool(self._most)

    def excess(self, store: Divided) -> dict[int, list[bytes]]:
        """Blocks that have to go, by namespace. Looks at the layouts only if blocks have come since none had to."""
        if not self._most or (commits := store.stats().commits_total) == self._kept_at:
            return {}
        gone: dict[int, list[bytes]] = {}
        spaces: dict[str, list[Layout]] = {}
        for layout in store.layouts():
            if layout.tenant in self._most:
                spaces.setdefault(layout.tenant, []).append(layout)
        used = used_by_tenant(store)
        for tenant, layouts in spaces.items():
            excess = used.get(tenant, 0) - self._most[tenant]
            for layout in sorted(layouts, key=lambda each: -store.count(each.namespace) * each.block_bytes):
                if excess <= 0:
                    break
                slot_bytes = _slot_bytes(store, layout)
                keys = _coldest(store, layout.namespace, min(store.count(layout.namespace), -(-excess // slot_bytes)))
                gone[layout.namespace] = keys
                excess -= len(keys) * slot_bytes
        if not gone:
            self._kept_at = commits
        return gone


def used_by_tenant(store: Divided) -> Mapping[str, int]:
    """Bytes of the blocks' slots."""
    used: dict[str, int] = {}
    for layout in store.layouts():
        size = store.count(layout.namespace) * _slot_bytes(store, layout)
        used[layout.tenant] = used.get(layout.tenant, 0) + size
    return used


def _slot_bytes(store: Divided, layout: Layout) -> int:
    return max(slot_bytes_for(layout.block_bytes), SLOT_BYTES_MIN if isinstance(store, Disks) else 0)


def _coldest(store: Divided, namespace: int, wanted: int) -> list[bytes]:
    name, most = namespace.to_bytes(PLACE_BYTES, "little"), 4 * wanted
    while True:
        places = store.coldest(namespace, min(most, LOOKED_AT_MAX))
        found = [place[PLACE_BYTES:] for place in places if place.startswith(name)][:wanted]
        if len(found) == wanted:
            return found
        if len(places) < most:  # there are no more, or they are too far
            others = set(store.keys(namespace, wanted + len(found))).difference(found)
            return found + list(others)[: wanted - len(found)]
        most *= 4
