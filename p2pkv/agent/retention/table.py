"""The retention leases of one node, and the blocks that they name. This module performs no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from typing import Final

from p2pkv.errors import Busy
from p2pkv.types import Layout

ENTRIES_MAX: Final = 65_536
REFERENCES_MAX: Final = 1 << 21
"""Maximum number of blocks in all entries together. Each takes up to 250 bytes of the agent's memory."""
ENTRIES_PER_LEASE_MAX: Final = 1_024
"""Maximum number of entries with the same lease ID. A renewal compares its blocks with all of them."""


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
    """

    def __init__(self, on_unreferenced: Callable[[int, list[bytes]], None]) -> None:
        self._on_unreferenced = on_unreferenced
        self._leases: dict[tuple[str, str], list[Entry]] = {}
        self._counts: dict[int, Counter[bytes]] = {}
        self._entries = Counter[str]()  # by tenant
        self._references = Counter[str]()

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[Entry]:
        return (entry for entries in self._leases.values() for entry in entries)

    def check_room(self, entry: Entry, share: float) -> None:
        """Raise Busy if adding an entry would exceed the table's limits, or the tenant's ``share`` of them."""
        tenant = entry.layout.tenant
        siblings = self._leases.get((tenant, entry.lease_id), ())
        hashes = set(entry.hashes) if siblings else ()
        replaced = [len(each.hashes) for each in siblings if _is_covered(each, entry, hashes)]
        for used, more, limit, what in (
            (self._entries, 1 - len(replaced), ENTRIES_MAX, "leases"),
            (self._references, len(entry.hashes) - sum(replaced), REFERENCES_MAX, "blocks in leases"),
        ):
            if more > 0 and (used.total() + more > limit or used[tenant] + more > share * limit):
                raise Busy(f"the node has too many {what}", limit=int(share * limit))
        if len(siblings) - len(replaced) >= ENTRIES_PER_LEASE_MAX:
            raise Busy("the lease has too many prompts", limit=ENTRIES_PER_LEASE_MAX)

    def add(self, entry: Entry) -> None:
        """Add an entry with distinct hashes. It takes its blocks over from the lease's entries that end earlier."""
        name = tenant, _ = entry.layout.tenant, entry.lease_id
        self._counts.setdefault(entry.namespace, Counter()).update(entry.hashes)
        self.trim(tenant, entry.lease_id, entry.namespace, entry.hashes, before=entry.stamp + 1)
        self._leases.setdefault(name, []).append(entry)
        self._entries[tenant] += 1
        self._references[tenant] += len(entry.hashes)

    def trim(self, tenant: str, lease_id: str, namespace: int, hashes: Sequence[bytes], *, before: int) -> int:
        """Remove blocks from a lease's entries with a stamp below ``before``, and return their number."""
        entries = self._leases.get((tenant, lease_id), ())
        older = [each for each in entries if each.namespace == namespace and each.stamp < before]
        wanted, count = set(hashes) if older else set(), 0
        for entry in older:
            if removed := wanted.intersection(entry.hashes):
                count += len(removed)
                self._shrink(entry, removed, list(filterfalse(removed.__contains__, entry.hashes)))
        return count

    def release(self, tenant: str, lease_id: str) -> int:
        """End a lease, and return its number of distinct blocks."""
        named: dict[int, set[bytes]] = {}
        for entry in list(self._leases.get((tenant, lease_id), ())):
            named.setdefault(entry.namespace, set()).update(entry.hashes)
            self._shrink(entry, entry.hashes, [])
        return sum(map(len, named.values()))

    def release_namespace(self, namespace: int) -> None:
        """Remove the blocks of a namespace from all leases."""
        for entry in [entry for entry in self if entry.namespace == namespace] if namespace in self._counts else ():
            self._shrink(entry, entry.hashes, [])

    def expire(self, now: float) -> None:
        """Remove the entries whose time is up."""
        for entry in [entry for entry in self if entry.expires_at <= now]:
            self._shrink(entry, entry.hashes, [])

    def _shrink(self, entry: Entry, removed: Collection[bytes], left: list[bytes]) -> None:
        name = tenant, _ = entry.layout.tenant, entry.lease_id
        counts, unreferenced = self._counts[entry.namespace], []
        for block in removed:
            if (count := counts[block]) > 1:
                counts[block] = count - 1
            else:
                counts.pop(block)
                unreferenced.append(block)
        self._references[tenant] -= len(removed)
        entry.hashes = left
        if not left:
            self._leases[name].remove(entry)
            self._entries[tenant] -= 1
            if not self._leases[name]:
                del self._leases[name]
            if not self._entries[tenant]:
                del self._entries[tenant], self._references[tenant]
        if not counts:
            del self._counts[entry.namespace]
        if unreferenced:
            self._on_unreferenced(entry.namespace, unreferenced)


def _is_covered(old: Entry, new: Entry, hashes: Collection[bytes]) -> bool:
    return old.namespace == new.namespace and old.stamp <= new.stamp and all(map(hashes.__contains__, old.hashes))
