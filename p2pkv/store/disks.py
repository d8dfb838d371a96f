"""The disk tier across one or more devices. Each device has its own store, and small blocks are distributed by hash.

Lookups check every device, so devices can be added and reordered. A prompt is striped over all of them, so the loss of
one breaks nearly every prompt until it is stored again. :mod:`.disk_guard` takes faulty devices out of use.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from operator import or_
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from p2pkv import _native
from p2pkv.store.base import BlockRange, StoreStats
from p2pkv.store.disk import DiskStats, DiskStore
from p2pkv.store.disk_startup import open_disks
from p2pkv.store.tier import WriteOutcome
from p2pkv.types import Layout

TIMEOUT_SILENT_S: Final = 0.5
"""A disk that has ended a read within this time is only busy, and is not blamed for a request's timeout."""
LARGE_BLOCK_BYTES: Final = 8 << 20
"""Blocks from this size on go to the disks in turn. A prompt has few of them, and its read lasts as long as that of the
fullest disk. By hash, one of eight disks would get 30 of 187 blocks instead of 24.
"""
TURN_WRITES_MAX: Final = 4
TURN_SILENT_S: Final = 0.1
"""A disk loses its turn if it has ``TURN_WRITES_MAX`` writes in flight, or has ended none for this long. These are the
limits from which native/disk/block_file.cpp treats a disk as congested.
"""
_Stats = TypeVar("_Stats", DiskStats, StoreStats)


class Disks:
    """A :class:`~p2pkv.store.tier.LowerTier` that combines one :class:`DiskStore` per directory. Thread-safe.

    See :class:`DiskStore` for documentation of the methods. Lookups skip paused disks. Deletions, and the listings and
    counts that they and quotas rely on, cover all disks.

    Args:
        capacity_bytes: the capacity of each directory.
        state_dir: the agent's state directory. The mount of each disk directory is recorded there, so that a missing
            mount can be detected after a restart.

    Raises:
        ConfigError: a setting is wrong, or no disk works.
    """

    def __init__(self, paths: Sequence[str], capacity_bytes: int, state_dir: Path | None = None) -> None:
        self.all, self.left_out = open_disks(paths, capacity_bytes, state_dir)
        self._is_closed = False
        self._blamed_at = dict.fromkeys(self.all, -math.inf)
        self._turns: list[DiskStore] = []  # the disks that are left in this round
        self._writes = dict.fromkeys(self.all, 0)  # in flight, of blocks whose disk was chosen by turn
        self._turns_lock = threading.Lock()
        self.capacity_bytes = capacity_bytes * len(self.all)
        self.files = tuple(disk.file for disk in self.all)

    def close(self) -> None:
        """Close the disks, the faulty ones last, because they may hang."""
        if self._is_closed:
            return
        self._is_closed = True
        with contextlib.ExitStack() as closing:
            for disk in sorted(self.all, key=self._writable().__contains__):
                closing.callback(disk.close)

    @property
    def paused(self) -> bool:
        return all(disk.paused for disk in self.all)

    @property
    def full(self) -> bool:
        return not self._writable()

    @property
    def write_failing(self) -> bool:
        return any(disk.write_failing for disk in self.all)

    def touch(self, namespace: int, keys: Sequence[bytes]) -> None:
        for disk in self.all:
            disk.touch(namespace, keys)

    def mark_returned(self, namespace: int, keys: Sequence[bytes], *, tentative: bool = False) -> None:
        for disk in self.all:
            disk.mark_returned(namespace, keys, tentative=tentative)

    def forget_victims(self, keys: bytes) -> None:
        for disk in self.all:
            disk.forget_victims(keys)

    def evict_first(self, namespace: int, keys: Sequence[bytes], is_first: bool) -> None:
        for disk in self.all:
            disk.evict_first(namespace, keys, is_first)

    def resist_scans(self, share_max: float) -> None:
        for disk in self.all:
            disk.resist_scans(share_max)

    def _readable(self) -> list[DiskStore]:
        return [disk for disk in self.all if not disk.paused]

    def _writable(self) -> list[DiskStore]:
        return [disk for disk in self.all if not disk.paused and not disk.full]

    def register(self, layout: Layout) -> bool:
        return sum(disk.register(layout) for disk in self._writable()) > 0

    def present(self, namespace: int, keys: Sequence[bytes]) -> bytes:
        flags = [disk.present(namespace, keys) for disk in self._readable()]
        return _on_any(flags) if flags else bytes(len(keys))

    def retain(self, namespace: int, keys: Sequence[bytes], retained: bool) -> bytes:
        return _on_any([disk.retain(namespace, keys, retained) for disk in self.all])

    def record_timeout(self) -> None:
        """Record a read timeout against the disks that have stopped responding.

        One stall, or a pause of the process, ends many requests together. They count as one timeout.
        """
        now = time.monotonic()
        for disk in self.all:
            uncounted_silence_s = min(disk.activity(writing=False).silent_s, now - self._blamed_at[disk])
            if uncounted_silence_s > TIMEOUT_SILENT_S:
                self._blamed_at[disk] = now
                disk.record_timeout()

    def discard_corrupt(self, namespace: int, key: bytes) -> None:
        for disk in (*self._readable(), *self.all):  # of two copies, the first readable one was read
            if any(disk.present(namespace, [key])):
                disk.discard_corrupt(namespace, key)
                return

    def has_copies(self, blocks: BlockRange) -> bytes:
        return _native.find_on_disks([disk.file for disk in self._readable()], blocks)

    def write_range(self, blocks: BlockRange, memory: memoryview, seconds: float) -> bytes:
        disks = self._writable()
        readable_files = [disk.file for disk in self._readable()]

        def write(candidates: Sequence[DiskStore], part: BlockRange) -> bytes:
            return _native.write_to_disks([disk.file for disk in candidates], readable_files, part, memory, seconds)

        if len(disks) > 1 and blocks.block_bytes >= LARGE_BLOCK_BYTES:
            outcomes = self._write_in_turn(disks, blocks, write, seconds)
        else:
            outcomes = write(disks, blocks)
        for disk in disks:
            disk.record_results()
            disk.compact_journal()
        return outcomes

    def _write_in_turn(
        self,
        disks: Sequence[DiskStore],
        blocks: BlockRange,
        write: Callable[[Sequence[DiskStore], BlockRange], bytes],
        seconds: float,
    ) -> bytes:
        """Write each block to the next disk, or to another if that one is congested, fails or has no room."""
        until = time.monotonic() + seconds
        outcomes = bytearray([WriteOutcome.POSTPONED]) * len(blocks)
        for at in range(len(blocks)):
            block = blocks[at : at + 1]
            with self._turn(disks) as first_choice:
                (outcome,) = write(first_choice, block)
            others = [disk for disk in disks if disk not in first_choice]
            if others and outcome in (WriteOutcome.FAILED, WriteOutcome.DECLINED):
                (elsewhere,) = write(others, block)
                outcome = outcome if elsewhere == WriteOutcome.DECLINED else elsewhere
            outcomes[at] = outcome
            if outcome == WriteOutcome.FAILED or time.monotonic() >= until:
                break
        return bytes(outcomes)

    @contextlib.contextmanager
    def _turn(self, disks: Sequence[DiskStore]) -> Iterator[Sequence[DiskStore]]:
        """Yield the next of the disks for one write, or all of them if it is congested."""
        with self._turns_lock:
            # Each round is shuffled, or prompts whose blocks alternate could each keep one disk.
            self._turns = [disk for disk in self._turns if disk in disks] or random.sample(disks, len(disks))
            disk = self._turns.pop()
            is_congested = self._writes[disk] >= TURN_WRITES_MAX or disk.activity(writing=True).silent_s > TURN_SILENT_S
            self._writes[disk] += not is_congested
        try:
            yield disks if is_congested else [disk]
        finally:
            with self._turns_lock:
                self._writes[disk] -= not is_congested

    def take_moved_bytes(self) -> int:
        """Return the bytes that were written since the last call to move blocks within a disk."""
        return sum(file.take_moved_bytes() for file in self.files)

    def delete(self, namespace: int, keys: Sequence[bytes]) -> list[bytes]:
        return [key for disk in self.all for key in disk.delete(namespace, keys)]

    def layouts(self) -> list[Layout]:
        return list({layout.namespace: layout for disk in self.all for layout in disk.layouts()}.values())

    def keys(self, namespace: int, limit: int | None = None) -> list[bytes]:
        return [key for disk in self.all for key in disk.keys(namespace, limit)][:limit]

    def count(self, namespace: int) -> int:
        return sum(disk.count(namespace) for disk in self.all)

    def is_retired(self, namespace: int) -> bool:
        return any(disk.core.is_retired(namespace) for disk in self.all)

    def evictable(self, namespace: int, most: int) -> list[bytes]:
        interleaved = itertools.zip_longest(*(disk.evictable(namespace, most) for disk in self._readable()))
        return list(itertools.islice(filter(None, itertools.chain.from_iterable(interleaved)), most))

    def delete_withdrawn(self, namespace: int, most: int) -> int:
        """Delete up to ``most`` evictable blocks from paused disks only, without I/O. Return their number."""
        deleted = 0
        for disk in self.all:
            if disk.paused:
                deleted += len(disk.delete_range(namespace, disk.evictable(namespace, most - deleted)))
        return deleted

    def stats(self) -> StoreStats:
        return _total([disk.stats() for disk in self.all])

    @property
    def counters(self) -> DiskStats:
        return _total([disk.counters for disk in self.all])

    @property
    def errors(self) -> int:
        """The number of failed reads and writes across all disks."""
        return sum(disk.backoff.errors for disk in self.all)


def _on_any(flags: Sequence[bytes]) -> bytes:
    return flags[0] if len(flags) == 1 else reduce(or_, map(int.from_bytes, flags)).to_bytes(len(flags[0]))


def _total(stats: Sequence[_Stats]) -> _Stats:
    sums = {name: sum(getattr(each, name) for each in stats) for name in stats[0].__struct_fields__}
    return msgspec.structs.replace(stats[0], **sums)
