"""What a disk carries across a restart: its eviction order, and an account of the blocks that were lost."""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

from p2pkv import _native
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.disk_files import BLOCKS
from p2pkv.store.disk_manifest import DiskManifest, disk_slot_bytes
from p2pkv.store.journal import RECORD_BYTES, count_blocks, renumber
from p2pkv.types import Layout

ORDERED_BLOCKS_MAX: Final = 500_000
"""Maximum number of blocks on a disk for which a shutdown saves the eviction order. It bounds the shutdown time."""
DELETE_STEP_BLOCKS: Final = 4_096
"""Number of blocks deleted per call, during which the event loop cannot run."""
_RECORD_LOCATION: Final = struct.Struct("<16xQQI9xB64s18x")
"""The fields of a journal record that locate a block: namespace, offset, length, hash length and hash."""


class StartupLoss(NamedTuple):
    """The blocks of an earlier run that a disk could not restore. ``blocks`` is None if their number is unknown."""

    blocks: int | None
    cause: str

    @property
    def counted(self) -> int:
        """The number that is added to the bad block counter. A loss of unknown size counts as one block."""
        return self.blocks or 1


class FoundFiles(NamedTuple):
    """What an earlier run left in a disk's directory.

    Attributes:
        manifest_problem: why the manifest was replaced with an empty one, if it was.
        found_bytes, wanted_bytes: the size of the block file, and the size that the capacity now gives it.
        was_used: whether the agent's state directory records an earlier use of this directory.
    """

    manifest: DiskManifest
    manifest_problem: str
    records: bytes
    found_bytes: int
    wanted_bytes: int
    was_used: bool

    def loss(self, *, restored: int, damaged: int, truncated: int) -> StartupLoss | None:
        """Compare the restored blocks with what the earlier run left, and return the loss, if any."""
        if self.manifest_problem and self.records:
            lost = count_blocks(self.records)
            return StartupLoss(lost, self.manifest_problem) if lost else None
        if self.manifest_problem:
            if self.found_bytes:
                return StartupLoss(None, f"{self.manifest_problem}, and the journal is missing or empty")
            return StartupLoss(None, "its files were deleted") if self.was_used else None
        causes = []
        if no_journal := not self.records and bool(self.manifest.layouts):
            causes.append("the journal is missing or empty")
        if damaged:
            causes.append(f"the journal has {damaged} damaged records")
        if truncated:
            causes.append(f"the file '{BLOCKS}' was deleted or truncated")
        if self.found_bytes > self.wanted_bytes and self.records:
            causes.append("disk.capacity was lowered")
        if self.manifest.blocks is not None:
            lost = self.manifest.blocks - restored
        elif no_journal:
            return StartupLoss(None, causes[0])
        elif self.found_bytes > self.wanted_bytes:
            lost = count_blocks(self.records) - restored
        else:
            lost = damaged + truncated
        return StartupLoss(lost, ", and ".join(causes) or "the journal is incomplete") if lost > 0 else None


def drop_beyond(core: _native.Store, size: int) -> int:
    """Drop the blocks that extend beyond the first ``size`` bytes of the block file. Return the number dropped."""
    beyond: dict[int, list[bytes]] = defaultdict(list)
    for namespace, offset, length, key_bytes, key in _RECORD_LOCATION.iter_unpack(core.records()):
        if offset + slot_bytes_for(length) > size:
            beyond[namespace].append(key[:key_bytes])
    return sum(
        core.delete_range(namespace, keys[at : at + DELETE_STEP_BLOCKS]).count(1)
        for namespace, keys in beyond.items()
        for at in range(0, len(keys), DELETE_STEP_BLOCKS)
    )


def records_in_eviction_order(core: _native.Store, layouts: Sequence[Layout]) -> bytes:
    """Return a record per block, numbered so that a restart restores the current eviction order."""
    by_slot_size = {disk_slot_bytes(layout): layout.namespace for layout in layouts}
    places: list[bytes] = []
    for namespace in by_slot_size.values():
        places += core.next(namespace, ORDERED_BLOCKS_MAX, queued=True)[1]  # retired blocks are queued
    records = b"".join(
        core.record_range(core.lookup_range(int.from_bytes(namespace, "little"), [place[8:] for place in run]))
        for namespace, run in groupby(places, lambda place: place[:8])
    )
    split = (records[at : at + RECORD_BYTES] for at in range(0, len(records), RECORD_BYTES))
    return renumber(split, after=core.record_gone_range(0, [b""]))
