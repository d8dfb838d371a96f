"""Reads the groups and shared memory of running processes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path


def running(proc: Path = Path("/proc")) -> set[int]:
    """Return the IDs of all processes visible in ``/proc``."""
    return {int(entry.name) for entry in proc.iterdir() if entry.name.isdigit()}


def group_of(pid: int, proc: Path = Path("/proc")) -> int | None:
    """Return a process's group ID, or None if the process has exited or is a zombie."""
    try:
        state, _, group = (proc / str(pid) / "stat").read_text().rpartition(")")[2].split()[:3]
    except (OSError, ValueError):
        return None
    return None if state in "ZX" else int(group)


def shared_memory(pids: Iterable[int], proc: Path = Path("/proc"), shm: Path = Path("/dev/shm")) -> set[Path]:
    """Return the files in /dev/shm that the given processes have mapped. Inaccessible processes are skipped.

    Files are matched by inode rather than by name, because glibc maps a semaphore file under a temporary name and then
    gives the file its final name.
    """
    inodes = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            for line in (proc / str(pid) / "maps").read_text(errors="replace").splitlines():
                if f" {shm}/" in line:
                    inodes.add(int(line.split(maxsplit=5)[4]))
    found = set()
    for path in shm.iterdir() if shm.is_dir() else ():
        with contextlib.suppress(OSError):
            if path.stat().st_ino in inodes:
                found.add(path)
    return found
