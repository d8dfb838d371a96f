"""Points in time that are saved in files, and whose age does not change when the wall clock is set."""

from __future__ import annotations

import time
from pathlib import Path

import msgspec


class Moment(msgspec.Struct, frozen=True):
    """A point in time by the wall clock and, if ``boot_id`` is not empty, by that boot's ``CLOCK_BOOTTIME``."""

    unix_s: float
    boot_id: str = ""
    boot_s: float = 0.0

    @classmethod
    def now(cls) -> Moment:
        """Return the current time."""
        return cls(time.time(), boot_id(), boot_s())

    def since(self, earlier: Moment) -> float:
        """Return the seconds since ``earlier``. Across a reboot, this uses the wall clock and can be negative."""
        if self.boot_id and self.boot_id == earlier.boot_id:
            return self.boot_s - earlier.boot_s
        return self.unix_s - earlier.unix_s


def boot_s() -> float:
    """Return the seconds since the host booted, including any suspension."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def boot_id() -> str:
    """Return the kernel's identifier of the current boot, or "" if it is unreadable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
