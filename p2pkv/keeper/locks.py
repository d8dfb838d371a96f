"""Exclusive locks that end with their process, and that the programs it starts do not inherit."""

from __future__ import annotations

import fcntl
import os


def lock_file(path: str) -> int:
    """Lock a file, creating it if necessary, until the returned descriptor is closed.

    Raises:
        BlockingIOError: the file is already locked.
    """
    return _lock(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600))


def lock_memfd(fd: int) -> int:
    """Lock a memfd like :func:`lock_file`, through a new description, because other processes share that of ``fd``."""
    return _lock(os.open(f"/proc/self/fd/{fd}", os.O_RDONLY))


def _lock(fd: int) -> int:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException:
        os.close(fd)
        raise
    return fd
