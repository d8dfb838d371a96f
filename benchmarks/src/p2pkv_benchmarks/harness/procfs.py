"""Reads the descendants, command lines and CPU time of running processes."""

from __future__ import annotations

import contextlib
import glob
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

CPUCLOCK_SCHED: Final = 2  # linux/posix-timers.h


def descendants(pid: int, proc: Path = Path("/proc")) -> Iterator[int]:
    """Yield the process IDs of all descendants of a process."""
    for children in sorted(glob.glob(f"{proc}/{pid}/task/*/children")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the thread may exit meanwhile
            for child in map(int, Path(children).read_text().split()):
                yield child
                yield from descendants(child, proc)


def command_of(pid: int) -> list[str]:
    """Return a process's command line, which is empty if the process has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")[:-1]
    except OSError:
        return []


def cpu_seconds(pid: int, proc: Path = Path("/proc")) -> float:
    """Return the user and system CPU seconds used so far by a process and its running descendants."""
    used = 0.0
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process may exit meanwhile
        fields = (proc / str(pid) / "stat").read_text().rpartition(")")[2].split()
        used += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        for task in (proc / str(pid) / "task").iterdir():
            used += sum(cpu_seconds(int(child), proc) for child in (task / "children").read_text().split())
    return used


def process_seconds(pid: int) -> float:
    """Return the CPU seconds used by all threads of a process, including threads that have exited."""
    return time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)  # the clock ID of clock_getcpuclockid(3)


class BusyMeter:
    """Measures how busy the CPUs have been on which this process may run. Time that a hypervisor took counts too."""

    def __init__(self) -> None:
        self._idle_s, self._started_at = _mean_idle_seconds(), time.monotonic()

    def share(self) -> float:
        """Return the busy share since the meter's creation."""
        return max(0.0, 1 - (_mean_idle_seconds() - self._idle_s) / (time.monotonic() - self._started_at))


def _mean_idle_seconds() -> float:
    # The kernel measures idle time exactly. Busy time is sampled, and misses processes that run briefly.
    own = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    rows = [row for row in map(str.split, Path("/proc/stat").read_text().splitlines()) if row[0] in own]
    return sum(int(row[4]) + int(row[5]) for row in rows) / len(rows) / os.sysconf("SC_CLK_TCK")
