"""Takes a faulty disk out of use, and back into use once it works.

Every long prompt has blocks on every disk, so one faulty disk would break or delay them all.

* A disk whose reads fail, hang, are corrupt or are slow is *withdrawn*. It is neither read nor written, and its blocks
  count as absent, so that they are stored again on the others. Deletions still apply to it.
* A disk whose writes hang or are slow is *avoided*: it gets no new blocks, but is still read. Failed writes are paused
  by the disk's :class:`~p2pkv.store.backoff.Backoff`.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Sequence
from typing import Final

from p2pkv.store.disk import DiskStore
from p2pkv.store.disk_speed import SLOW_FACTOR, Activity, DiskSpeed

log = logging.getLogger(__name__)

HOLD_MIN_S: Final = 10.0
HOLD_MAX_S: Final = 640.0
"""A disk stays out of use for a time that doubles with each relapse, because each withdrawal breaks prompts."""
RELAPSE_S: Final = 3_600.0
FAULTS_MAX: Final = 8
FAULTS_S: Final = 600.0
"""A disk is withdrawn after ``FAULTS_MAX`` failed or corrupt reads within this time, even if others succeed."""
PROBE_S: Final = 2.0


class _Hold:
    """The time until which a disk is not tried again."""

    def __init__(self) -> None:
        self.until = -math.inf
        self._length_s = 0.0

    def begin(self, now: float, *, may_grow: bool = True) -> None:
        grows = may_grow and now - self.until < RELAPSE_S
        self._length_s = min(2 * self._length_s, HOLD_MAX_S) if grows else HOLD_MIN_S
        self.until = now + self._length_s


class DiskGuard:
    """Watches one of a node's disks. Used on the event loop, except for :meth:`probe`."""

    def __init__(self, disk: DiskStore, disks: Sequence[DiskStore]) -> None:
        self.disk = disk
        self._disks = disks
        self._reads = DiskSpeed(disks.index(disk), len(disks), writing=False)
        self._writes = DiskSpeed(disks.index(disk), len(disks), writing=True)
        self._read_hold = _Hold()
        self._write_hold = _Hold()
        self._fault_times = deque[float](maxlen=FAULTS_MAX)
        self._counted_faults = 0
        self._read_problem = ""
        self._write_problem = ""
        self._has_passed_probe = False

    @property
    def problem(self) -> str:
        """The sentence for the log and ``p2pkv status``, or an empty string if the disk is in full use."""
        name = f"the disk tier in {self.disk.directory}"
        if self._read_problem:
            return f"{name} is withdrawn, and its blocks count as missing: {self._read_problem}"
        if self._write_problem:
            return f"{name} is avoided for new blocks: {self._write_problem}"
        return ""

    def tick(self, now: float) -> None:
        """Update the disk's state. Call this about once a second."""
        self.disk.check_hangs()
        self._watch_reads(now)
        self._watch_writes(now)

    def _peers(self) -> list[int]:
        return [number for number, disk in enumerate(self._disks) if disk is not self.disk and not disk.paused]

    def _comparable_peers(self) -> list[int]:
        """Return the peers in full use. One that gets no writes reads faster than those that take over its share."""
        return [number for number in self._peers() if not self._disks[number].full]

    def _sample(self, *, writing: bool) -> list[Activity]:
        return [disk.activity(writing=writing) for disk in self._disks]

    def _watch_reads(self, now: float) -> None:
        sample = self._sample(writing=False)
        self._reads.observe(sample, self._comparable_peers())
        faults = self.disk.read_faults
        self._fault_times.extend([now] * min(FAULTS_MAX, faults - self._counted_faults))
        self._counted_faults = faults

        if not self.disk.withdrawn:
            self._read_problem = self._find_read_problem(now)
            if self._read_problem:
                self._read_hold.begin(now, may_grow=bool(self._peers()))
                self._has_passed_probe = False
                self.disk.withdrawn = True
                log.error("%s", self.problem)
        elif self._has_passed_probe:
            self._reads.reset(sample)
            self._fault_times.clear()
            self._read_problem = ""
            self.disk.backoff.resume_reads()
            self.disk.withdrawn = False
            log.info("the disk tier in %s has passed a read test, and its blocks are served again", self.disk.directory)

    def _find_read_problem(self, now: float) -> str:
        if self.disk.backoff:
            return "its reads fail"
        is_unreliable = len(self._fault_times) == FAULTS_MAX and now - self._fault_times[0] < FAULTS_S
        if is_unreliable and self._peers():  # an unreliable disk is better than none
            return "it keeps returning errors or corrupt blocks"
        return self._reads.problem

    def _watch_writes(self, now: float) -> None:
        measurements_before = self._writes.slow_measurements
        self._writes.observe(self._sample(writing=True), self._comparable_peers())
        problem = self._writes.problem
        # After the hold, real writes measure the disk again. They are safe, because they bypass a congested disk.
        is_confirmed = self._writes.slow_measurements > measurements_before
        if problem and is_confirmed and now >= self._write_hold.until:
            self._write_hold.begin(now)
        self.disk.avoided = self._writes.hangs or (bool(problem) and now < self._write_hold.until)

        had_problem = bool(self._write_problem)
        self._write_problem = problem
        if problem and not had_problem:
            log.warning("%s", self.problem)
        elif had_problem and not problem:
            log.info("the disk tier in %s is no longer avoided for new blocks", self.disk.directory)

    def probe(self, now: float) -> None:
        """Test a withdrawn disk if that is due, so that no request has to. Blocking, and hangs with the disk."""
        has_hung_read = self.disk.file.busy_since(writing=False) < math.inf
        if not self.disk.withdrawn or self._has_passed_probe or now < self._read_hold.until or has_hung_read:
            return
        self._read_hold.until = now + PROBE_S
        s_per_byte = self.disk.probe()
        if s_per_byte == math.inf:
            return
        peers = self._peers()
        usual_s_per_byte = self._disks[peers[0]].probe() if peers else 0.0
        is_comparable = usual_s_per_byte > 0  # an empty disk has no blocks to time
        # A disk that was slow must be clearly faster now, or it would come and go.
        slowdown_max = SLOW_FACTOR / 2 if self._reads.slow_measurements else SLOW_FACTOR
        self._has_passed_probe = not is_comparable or s_per_byte < slowdown_max * usual_s_per_byte
