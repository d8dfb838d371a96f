"""What a disk tier needs of the file system before it starts: room, and its file of slots."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from p2pkv.errors import ConfigError

CAPACITY_MIN: Final = 4 << 20


@contextlib.contextmanager
def refusals(directory: Path) -> Iterator[None]:
    """What the system refuses, in words."""
    try:
        yield
    except BlockingIOError as error:
        hint = "Give each agent on this host a disk.path of its own."
        raise ConfigError("another agent uses this directory", path=directory, hint=hint) from error
    except OSError as error:
        hint = "Set disk.path to a directory that the agent's user may write, on a local disk."
        raise ConfigError("the disk tier cannot be opened", path=directory, reason=error.strerror, hint=hint) from error


def check_room(directory: Path, there: Path, capacity_bytes: int) -> None:
    """Raise ConfigError where the disk has less room than that, with what is in the directory already.

    ``there``: the directory, or where it will be."""
    if capacity_bytes < CAPACITY_MIN:
        raise ConfigError("the disk tier is smaller than it can be", capacity=capacity_bytes, least=CAPACITY_MIN)
    files = os.scandir(directory) if directory == there else ()
    used = sum(entry.stat(follow_symlinks=False).st_blocks * 512 for entry in files)
    system = os.statvfs(there)
    room = used + system.f_bavail * system.f_frsize
    if capacity_bytes > room:
        hint = "Set a smaller disk.capacity, or make room."
        raise ConfigError("the disk has less room than disk.capacity", path=directory, room=room, hint=hint)


def open_blocks(path: Path, size: int) -> int:
    """The file of slots, all of it there from the start where the file system can do that."""
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
    try:
        fd = os.open(path, flags | os.O_DIRECT, 0o600)
    except OSError as error:
        if error.errno != errno.EINVAL:  # a file system that has only its cache
            raise
        fd = os.open(path, flags, 0o600)
    try:
        os.ftruncate(fd, size)
        # Not posix_fallocate, which writes to every block where the file system cannot do it.
        libc = ctypes.CDLL(None, use_errno=True)
        number = 0 if libc.fallocate(fd, 0, ctypes.c_long(0), ctypes.c_long(size)) == 0 else ctypes.get_errno()
        if number not in (0, errno.EOPNOTSUPP, errno.ENOSYS):
            raise OSError(number, os.strerror(number))
    except BaseException:
        os.close(fd)
        raise
    return fd
