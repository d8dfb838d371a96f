"""The index of the blocks that this node's disks can serve, which is what the node announces for its disk tier."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import Final

from p2pkv._native import select_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.base import BlockRange
from p2pkv.store.disk import DiskStore
from p2pkv.store.disks import Disks
from p2pkv.store.dram import StoreChanges
from p2pkv.types import Tier

STEP_BLOCKS: Final = 2_048
"""Number of blocks that one step withdraws or announces again, during which the event loop cannot run."""
_NOT: Final = bytes([1]) + bytes(255)


class DiskIndex:
    """Tracks each disk's keys, so that a block is gone only with its last readable copy. Used on the event loop.

    When a disk is withdrawn or returns, a scan of its blocks updates the index in steps.
    """

    def __init__(self, disks: Disks) -> None:
        self._disks = disks.all
        self._keys = PrefixIndex(max_nodes=len(disks.all))
        self._is_served = [True] * len(disks.all)
        self._scans: dict[int, Iterator[BlockRange]] = {}
        self._changes = _no_changes()
        self._is_restoring = True

    def has(self, keys: bytes) -> bytes:
        """Return one flag per index key: whether a disk serves the block."""
        return self._keys.contains_any(keys)

    def take_changes(self) -> StoreChanges:
        """Return the index keys that were removed and added since the last call."""
        self._follow_disks()
        gone, added, namespaces = self._changes
        self._changes = _no_changes()
        if not gone:
            return StoreChanges(gone, added, namespaces)
        is_gone = self.has(gone.tobytes()).translate(_NOT)
        is_added = self.has(added.tobytes())
        return StoreChanges(_select(gone, is_gone), _select(added, is_added), _select(namespaces, is_added))

    def step(self) -> bool:
        """Continue a scan by one page. Return False if none is due."""
        self._follow_disks()
        if not self._scans:
            return False
        number = min(self._scans, key=self._is_served.__getitem__)  # withdrawals first
        page = next(self._scans[number], None)
        if page is None:
            del self._scans[number]
        elif self._is_served[number]:
            self._add(number, array("Q", page.index_keys()), array("Q", [page.namespace]) * len(page))
            self._delete_duplicates(self._disks[number], page)
        else:
            self._remove(number, array("Q", page.index_keys()))
        return True

    def _follow_disks(self) -> None:
        for number, disk in enumerate(self._disks):
            is_served = not disk.paused
            if is_served != self._is_served[number]:
                self._is_served[number] = is_served
                self._scans[number] = disk.pages(STEP_BLOCKS)
            changes = disk.take_changes()
            if changes is None:
                continue
            self._remove(number, changes.gone)
            # An earlier run that ended while a disk was withdrawn has left duplicates.
            if self._is_restoring and number > 0 and 1 in self.has(changes.dram.tobytes()):
                self._scans[number] = disk.pages(STEP_BLOCKS)
            if is_served:
                self._add(number, changes.dram, changes.namespaces)
        self._is_restoring = False

    def _add(self, number: int, keys: array[int], namespaces: array[int]) -> None:
        self._keys.apply(number, keys, Tier.SSD)
        self._changes.dram.extend(keys)
        self._changes.namespaces.extend(namespaces)

    def _remove(self, number: int, keys: array[int]) -> None:
        self._keys.apply(number, keys, Tier.GONE)
        self._changes.gone.extend(keys)

    def _delete_duplicates(self, disk: DiskStore, page: BlockRange) -> None:
        """Delete a disk's copies of the blocks that were stored again elsewhere, which would count twice in quotas."""
        hashes = page.hashes()
        for other in self._disks:
            if other is not disk and not other.paused:
                duplicates = page.select(other.present(page.namespace, hashes))
                disk.delete_unretained(page.namespace, duplicates.hashes())


def _no_changes() -> StoreChanges:
    return StoreChanges(array("Q"), array("Q"), array("Q"))


def _select(values: array[int], flags: bytes) -> array[int]:
    return array("Q", select_keys(values.tobytes(), flags))
