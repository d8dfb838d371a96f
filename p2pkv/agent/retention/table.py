"""The retention leases of one node, and the blocks that they name. This module performs no I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import filterfalse, groupby
from typing import Final

from p2pkv.errors import Busy
from p2pkv.types import Layout

ENTRIES_MAX: Final = 65_536
REFERENCES_MAX: Final = 1 << 21
"""Maximum number of blocks in all entries together. Each takes up to 300 bytes of the agent's memory."""


@dataclass(eq=False, slots=True)
class Entry:
    """The blocks of one namespace that one request has added to a lease. ``expires_at`` is a monotonic time."""

    layout: Layout
    namespace: int
    lease_id: str
    hashes: list[bytes]
    stamp: int
    expires_at: float


class LeaseTable:
    """Counts the entries that name each block. A lease is identified by its tenant and its ID.

    Args:
        on_unreferenced: callback invoked with a namespace and the blocks that no entry names any more.
        on_changed: callback invoked with an entry that was added or has lost blocks. One without blocks has ended.
    """

    def __init__(
        self,
        on_unreferenced: Callable[[int, list[bytes]], None],
        on_changed: Callable[[Entry], None] = lambda entry: None,
    ) -> None:
        self._on_changed = on_changed
        self._on_unreferenced = on_unreferenced
        self._leases: dict[tuple[str, str], dict[Entry, None]] = {}
        self._owners: dict[tuple[str, str, int], dict[bytes, Entry]] = {}  # a block is in one entry of a lease
        self._counts: dict[int, Counter[bytes]] = {}
        self._entries = Counter[str]()  # by tenant
        self._references = Counter[str]()

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[Entry]:
        return (entry for entries in self._leases.values() for entry in entries)

    def has(self, tenant: str, lease_id: str) -> bool:
        """Return whether this node holds a part of a lease."""
        return (tenant, lease_id) in self._leases

    def check_room(self, entry: Entry, share: float) -> None:
        """Raise Busy if adding an entry would exceed the table's limits, or the tenant's ``share`` of them."""
        tenant = entry.layout.tenant
        overlaps = self._overlaps(tenant, entry.lease_id, entry.namespace, entry.hashes)
        replaced = sum(len(shared) == len(old.hashes) and _outlasts(entry, old) for old, shared in overlaps.items())
        for used, more, limit, what in (
            (self._entries, 1 - replaced, ENTRIES_MAX, "prompts in leases"),
            (
                self._references,
                len(entry.hashes) - sum(map(len, overlaps.values())),
                REFERENCES_MAX,
                "blocks in leases",
            ),
        ):
            if more > 0 and (used.total() + more > limit or used[tenant] + more > share * limit):
                raise Busy(f"a node holds at most {limit} {what}, and this tenant {int(min(share, 1) * limit)} of them")

    def add(self, entry: Entry) -> None:
        """Add an entry with distinct hashes. Of two entries of a lease, the one that ends later keeps a block."""
        name = tenant, _ = entry.layout.tenant, entry.lease_id
        overlaps = self._overlaps(*name, entry.namespace, entry.hashes)
        for old in overlaps:
            if not _outlasts(entry, old) and old.stamp < entry.stamp:  # it now stands in for the new grant
                old.stamp = entry.stamp
                self._on_changed(old)
        if kept := {block for old, shared in overlaps.items() if not _outlasts(entry, old) for block in shared}:
            entry.hashes = list(filterfalse(kept.__contains__, entry.hashes))
        if not entry.hashes:
            return
        self._counts.setdefault(entry.namespace, Counter()).update(entry.hashes)
        replaced = [old for old in overlaps if _outlasts(entry, old)]
        entry.stamp = max(each.stamp for each in (entry, *replaced))  # or a concurrent renewal's REVOKE could end both
        self._on_changed(entry)  # first, so that a crash during a renewal does not end the lease
        for old in replaced:
            self._remove(old, overlaps[old])
        self._owners.setdefault((*name, entry.namespace), {}).update(dict.fromkeys(entry.hashes, entry))
        self._leases.setdefault(name, {})[entry] = None
        self._entries[tenant] += 1
        self._references[tenant] += len(entry.hashes)

    def trim(
        self,
        tenant: str,
        lease_id: str,
        namespace: int,
        hashes: Sequence[bytes],
        *,
        before: int,
        until: float = math.inf,
    ) -> int:
        """Remove blocks from a lease's entries with a stamp below ``before`` that end by ``until``, and count them."""
        count = 0
        for entry, shared in self._overlaps(tenant, lease_id, namespace, hashes).items():
            if entry.stamp < before and entry.expires_at <= until:
                count += len(shared)
                self._remove(entry, shared)
        return count

    def release(self, tenant: str, lease_id: str) -> int:
        """End a lease, and return its number of distinct blocks."""
        entries = list(self._leases.get((tenant, lease_id), ()))
        count = sum(len(entry.hashes) for entry in entries)
        for entry in entries:
            self._shrink(entry, entry.hashes, [])
        return count

    def release_namespace(self, namespace: int) -> None:
        """Remove the blocks of a namespace from all leases."""
        for entry in [entry for entry in self if entry.namespace == namespace] if namespace in self._counts else ():
            self._shrink(entry, entry.hashes, [])

    def discard(self, entry: Entry) -> None:
        """Remove an entry that has blocks."""
        self._shrink(entry, entry.hashes, [])

    def expire(self, now: float) -> None:
        """Remove the entries whose time is up."""
        for entry in [entry for entry in self if entry.expires_at <= now]:
            self._shrink(entry, entry.hashes, [])

    def _overlaps(self, tenant: str, lease_id: str, namespace: int, hashes: Sequence[bytes]) -> dict[Entry, set[bytes]]:
        """Return the entries of a lease that name some of the blocks, each with those blocks."""
        found: dict[Entry, set[bytes]] = {}
        if owners := self._owners.get((tenant, lease_id, namespace)):
            for entry, run in groupby(filter(owners.__contains__, hashes), owners.__getitem__):
                found.setdefault(entry, set()).update(run)
        return found

    def _remove(self, entry: Entry, hashes: set[bytes]) -> None:
        self._shrink(entry, hashes, list(filterfalse(hashes.__contains__, entry.hashes)))

    def _shrink(self, entry: Entry, removed: Collection[bytes], left: list[bytes]) -> None:
        name = tenant, _ = entry.layout.tenant, entry.lease_id
        counts, unreferenced = self._counts[entry.namespace], []
        owners = self._owners[*name, entry.namespace]
        for block in removed:
            del owners[block]
            if (count := counts[block]) > 1:
                counts[block] = count - 1
            else:
                counts.pop(block)
                unreferenced.append(block)
        self._references[tenant] -= len(removed)
        entry.hashes = left
        self._on_changed(entry)
        if not left:
            del self._leases[name][entry]
            self._entries[tenant] -= 1
            if not self._leases[name]:
                del self._leases[name]
            if not self._entries[tenant]:
                del self._entries[tenant], self._references[tenant]
        if not owners:
            del self._owners[*name, entry.namespace]
        if not counts:
            del self._counts[entry.namespace]
        if unreferenced:
            self._on_unreferenced(entry.namespace, unreferenced)


def _outlasts(new: Entry, old: Entry) -> bool:
    """Return whether a new entry ends no earlier. Stamps cannot tell, because they come from wall clocks."""
    return new.expires_at >= old.expires_at
