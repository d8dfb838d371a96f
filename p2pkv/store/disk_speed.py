"""Decides whether a disk hangs, or is much slower than the other disks of its node.

Disks are compared with each other, so load that affects them all, such as a busy CPU, marks none as slow.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from statistics import median_low
from typing import Final, NamedTuple

SLOW_FACTOR: Final = 4.0
"""A slow disk takes this many times as long per byte as the median of the others."""
SLOW_BUSY_S: Final = 0.5
"""The I/O time that a measurement needs to count as slow. It is far longer than a thread waits for a CPU."""
SLOW_MEASUREMENTS: Final = 3
"""Number of consecutive slow measurements that mark a disk as slow. A single stall affects only one."""
NORMAL_BLOCKS: Final = 16
"""Number of blocks that a measurement needs to count as normal."""
HUNG_SAMPLES: Final = 5
SILENT_S: Final = 1.0
"""A disk hangs if it has ended no operation during ``HUNG_SAMPLES`` samples, in each for at least this long."""


class Activity(NamedTuple):
    """A disk's reads or writes since startup. Mirrors native/disk/block_file.hpp."""

    blocks: int = 0
    moved_bytes: int = 0
    busy_s: float = 0.0
    silent_s: float = 0.0

    def since(self, start: Activity) -> Activity:
        """Return the activity after an earlier sample."""
        return Activity(self.blocks - start.blocks, self.moved_bytes - start.moved_bytes, self.busy_s - start.busy_s)


class DiskSpeed:
    """The verdict on the reads or the writes of disk ``number``, among ``disk_count`` disks."""

    def __init__(self, number: int, disk_count: int, *, writing: bool) -> None:
        self._number = number
        self._writing = writing
        self._start: Sequence[Activity] = [Activity()] * disk_count
        self._previous = Activity()
        self._silent_samples = 0
        self._slowdown = 1.0
        self.slow_measurements = 0

    @property
    def hangs(self) -> bool:
        """Whether the disk has stopped ending operations."""
        return self._silent_samples >= HUNG_SAMPLES

    @property
    def problem(self) -> str:
        """How the disk is slow, or an empty string if it is not."""
        operations = "writes" if self._writing else "reads"
        if self.hangs:
            return f"its {operations} hang"
        if self.slow_measurements >= SLOW_MEASUREMENTS:
            return f"it is slow, and its {operations} take {self._slowdown:.0f} times as long as the other disks'"
        return ""

    def reset(self, sample: Sequence[Activity]) -> None:
        """Forget the measurements up to a sample."""
        self._start = sample
        self.slow_measurements = 0

    def observe(self, sample: Sequence[Activity], peers: Collection[int]) -> None:
        """Take a sample of all disks, about once a second. ``peers`` has the numbers of those to compare with."""
        latest = sample[self._number]
        is_silent = latest.silent_s >= SILENT_S and latest.busy_s == self._previous.busy_s
        self._silent_samples = self._silent_samples + 1 if is_silent else 0
        self._previous = latest
        if not peers:
            self.reset(sample)
            return

        measured = [now.since(start) for now, start in zip(sample, self._start, strict=True)]
        own = measured[self._number]
        others = [measured[peer] for peer in peers if measured[peer].moved_bytes and measured[peer].busy_s]
        if not own.moved_bytes or not others:
            return
        usual_s_per_byte = median_low(other.busy_s / other.moved_bytes for other in others)
        slowdown = own.busy_s / own.moved_bytes / usual_s_per_byte
        # A disk with few blocks, such as a new one, has a short queue and thus a low throughput. It delays no read.
        delays_others = self._writing or own.busy_s >= 2 * median_low(other.busy_s for other in others)
        if slowdown < SLOW_FACTOR or not delays_others:
            if own.blocks >= NORMAL_BLOCKS:
                self.reset(sample)
        elif own.busy_s >= SLOW_BUSY_S:
            self._start = sample
            self._slowdown = slowdown
            self.slow_measurements += 1
