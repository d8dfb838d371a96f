"""File system helpers of the disk tier: the free-space check, the directory lock, and the block file."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from p2pkv.errors import ConfigError, HostNotReady
from p2pkv.store import journal
from p2pkv.store.base import PAGE_BYTES
from p2pkv.store.mounts import NotMounted

MANIFEST: Final = "manifest.json"
BLOCKS: Final = "blocks"
LOCK: Final = "lock"
POSITION: Final = "deletions"
CAPACITY_MIN: Final = 4 << 20
JOURNAL_SHARE: Final = 128
"""Divisor for the journal's share of the disk tier: 1/JOURNAL_SHARE of the capacity is reserved for the journal.

The journal is compacted when it holds twice as many records as there are stored blocks.
"""
JOURNAL_BYTES_MIN: Final = 64 << 10
_DEVICE_ERRORS: Final = frozenset(
    {errno.EIO, errno.ENXIO, errno.ENODEV, errno.ENODATA, errno.ENOMEDIUM, errno.EREMOTEIO}  # the device
    | {errno.EUCLEAN, errno.EBADMSG}  # a damaged file system
    | {errno.ESTALE, errno.ENOTCONN, errno.ETIMEDOUT}  # a lost mount
)
_UNWRITABLE_ERRORS: Final = frozenset({errno.EROFS, errno.ENOSPC, errno.EDQUOT})


class DiskFault(ConfigError):
    """A disk is unusable because of its device or file system, and not because of a setting."""


class DiskFull(DiskFault, HostNotReady):
    """Other files have taken the space that a disk needs for its metadata."""


@contextlib.contextmanager
def as_config_errors(directory: Path) -> Iterator[None]:
    """Convert OS errors from opening the disk tier in ``directory`` into ConfigErrors with hints."""
    try:
        yield
    except BlockingIOError as error:
        hint = "Give each agent on this host a disk.path of its own."
        raise ConfigError("another agent uses this disk tier directory", path=directory, hint=hint) from error
    except NotMounted as error:
        hint = f"Mount it. To use the directory as it is, create the file {directory / LOCK}."
        raise DiskFault("the disk tier is not mounted", path=directory, reason=error.strerror, hint=hint) from error
    except OSError as error:
        hint = "Set disk.path to a directory that the agent's user may write, on a local disk."
        if error.errno == errno.EROFS:
            hint += " The systemd unit makes /home, /usr and /etc read-only."
        # A directory that has never been writable is a mistake in the settings.
        became_unwritable = error.errno in _UNWRITABLE_ERRORS and os.path.exists(directory / MANIFEST)
        kind = DiskFault if error.errno in _DEVICE_ERRORS or became_unwritable else ConfigError
        raise kind("the disk tier cannot be opened", path=directory, reason=error.strerror, hint=hint) from error


def block_file_bytes(capacity_bytes: int) -> int:
    """Return the size of the block file: the capacity without the journal's share, in whole pages."""
    journal_bytes = max(capacity_bytes // JOURNAL_SHARE, 2 * JOURNAL_BYTES_MIN)
    return (capacity_bytes - journal_bytes) // PAGE_BYTES * PAGE_BYTES


def check_free_space(directory: Path, nearest_existing: Path, capacity_bytes: int) -> None:
    """Raise ConfigError if the file system cannot hold ``capacity_bytes`` for the disk tier. The space used by the
    tier's existing files counts as available.

    ``nearest_existing`` is ``directory`` itself, or its nearest existing parent if ``directory`` has not been created
    yet.
    """
    if capacity_bytes < CAPACITY_MIN:
        raise ConfigError("disk.capacity is below the minimum", capacity=capacity_bytes, least=CAPACITY_MIN)
    names = os.listdir(directory) if directory == nearest_existing else ()
    own_files = [name for name in names if name in (BLOCKS, MANIFEST) or journal.NAME.fullmatch(name)]
    allocated = {name: os.lstat(directory / name).st_blocks * 512 for name in own_files}
    blocks_bytes = allocated.pop(BLOCKS, 0)
    metadata_bytes = sum(allocated.values())
    system = os.statvfs(nearest_existing)
    free_bytes = system.f_bavail * system.f_frsize
    # Nothing reserves the journal's share, so images or models may have taken it. A restart only rewrites the metadata.
    is_allocated = blocks_bytes >= block_file_bytes(capacity_bytes)
    if is_allocated and free_bytes >= metadata_bytes + JOURNAL_BYTES_MIN:
        return
    available = blocks_bytes + metadata_bytes + free_bytes
    if capacity_bytes > available:
        hint = "Set a smaller disk.capacity, or free up disk space."
        kind = DiskFull if is_allocated else HostNotReady
        raise kind("disk.capacity exceeds the free disk space", path=directory, room=available, hint=hint)


def lock_directory(directory: Path) -> int:
    """Create the directory if necessary, and return the descriptor that holds its lock.

    Raises:
        BlockingIOError: another agent holds the lock.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    fd = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        raise
    return fd


def is_at(fd: int, path: Path) -> bool:
    """Return whether ``path`` still refers to the same file as an open file descriptor. The result is False if the file
    was deleted or replaced.
    """
    try:
        return os.path.samestat(os.fstat(fd), path.stat())
    except FileNotFoundError:
        return False


def open_blocks(path: Path, size: int) -> int:
    """Open the block file, with direct I/O and all ``size`` bytes preallocated if the file system supports that."""
    flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
    try:
        fd = os.open(path, flags | os.O_DIRECT, 0o600)
    except OSError as error:
        if error.errno != errno.EINVAL:  # EINVAL: the file system does not support O_DIRECT
            raise
        fd = os.open(path, flags, 0o600)
    try:
        os.ftruncate(fd, size)
        # Avoid posix_fallocate: on file systems without fallocate, it falls back to writing to every block.
        libc = ctypes.CDLL(None, use_errno=True)
        number = 0 if libc.fallocate(fd, 0, ctypes.c_long(0), ctypes.c_long(size)) == 0 else ctypes.get_errno()
        if number not in (0, errno.EOPNOTSUPP, errno.ENOSYS):
            raise OSError(number, os.strerror(number))
    except BaseException:
        os.close(fd)
        raise
    return fd


def write_synced(path: Path, flags: int, content: bytes) -> None:
    """Open a file with additional flags, write to it, and wait for the device."""
    with open(os.open(path, os.O_WRONLY | flags, 0o600), "wb") as file:
        file.write(content)
        file.flush()
        os.fdatasync(file.fileno())


def replace_fd(fd: int, new_fd: int) -> None:
    """Atomically make ``fd`` refer to the same file as ``new_fd``, and close ``new_fd``. Other threads never observe
    ``fd`` as closed.
    """
    os.dup2(new_fd, fd, inheritable=False)
    os.close(new_fd)
