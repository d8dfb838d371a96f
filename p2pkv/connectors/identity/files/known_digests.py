"""Keeps the digests of large files, so that a host's ranks, replicas and restarts read each file only once.

An entry is found by the file's path, inode, size and timestamps. No program can set the ctime, so an entry never
describes other content, provided that the file system updates the ctime on each write.
``docs/storage-formats.md`` has the format.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

import msgspec

from p2pkv.clock import boot_id
from p2pkv.connectors.identity.files import mounts
from p2pkv.connectors.identity.weights import Digests

VERSION: Final = 1
FILE_BYTES_MIN: Final = 16 << 20
"""The size below which a file is hashed again each time."""
ENTRIES_MAX: Final = 4096
ENTRY_BYTES_MAX: Final = 64 << 20
SETTLED_NS: Final = 60 * 10**9
"""The age from which a file's ctime shows every write. A mapped page is written unnoticed until it is flushed."""
HASH_BYTES_PER_S_MIN: Final = 10e6
"""The rate at which the time limits assume that files are hashed, on a network file system that many hosts read."""
LOCK_POLL_S: Final = 0.05


class _Entry(msgspec.Struct, frozen=True):
    read_at_ns: int
    digests: Digests
    mount: str


def known_or_computed(file: Path, variant: str, compute: Callable[[], Digests], since_ns: int | None) -> Digests:
    """Return the result of ``compute``, or that of an earlier call for the same file content and ``variant``.

    Args:
        since_ns: a time since which the caller will confirm that the file has not changed.

    Raises:
        OSError, ValueError: the file cannot be read, or has changed meanwhile.
    """
    before = file.stat()
    key = _key(file, variant, before)
    with _locked_entry(key, before.st_size) as stream:
        entry = _read(stream) if stream is not None else None
        if entry is not None and _is_current(entry, file, before, since_ns):
            return entry.digests
        entry = _Entry(time.time_ns(), compute(), _mount_of(before))
        is_untouched = _key(file, variant, file.stat()) == key
        # A chmod changes only the ctime. So does a write that restores the mtime.
        if not is_untouched and compute() != entry.digests:
            raise ValueError(f"{file} changed while it was read")
        if is_untouched and stream is not None:
            _write(stream, entry)
        return entry.digests


def _key(file: Path, variant: str, status: os.stat_result) -> str:
    state = (str(file.absolute()), variant, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return hashlib.sha256(ascii(state).encode()).hexdigest()


def _mount_of(status: os.stat_result) -> str:
    """Return a name for a file's file system that no other has while it is mounted."""
    host = boot_id() or os.uname().nodename
    return f"{host}/{status.st_dev}"


def _is_current(entry: _Entry, file: Path, status: os.stat_result, since_ns: int | None) -> bool:
    # Two images may have different files with equal paths, inodes and timestamps, and their engines may share entries.
    is_same_file = entry.mount == _mount_of(status)
    if is_same_file and since_ns is not None and since_ns <= entry.read_at_ns <= time.time_ns():
        return True
    # The files of an image have the whole seconds that its builder has chosen.
    has_real_ctime = status.st_ctime_ns % 10**9 != 0 and mounts.file_system_of(str(file)) in mounts.TRACK_WRITES
    return has_real_ctime and entry.read_at_ns - status.st_ctime_ns >= SETTLED_NS


def _read(stream: BinaryIO) -> _Entry | None:
    try:
        return msgspec.json.decode(stream.read(ENTRY_BYTES_MAX), type=_Entry)
    except (OSError, ValueError, RecursionError, msgspec.DecodeError):  # it is new, or its writer has died
        return None


def _write(stream: BinaryIO, entry: _Entry) -> None:
    with contextlib.suppress(OSError, ValueError):  # the next process then hashes the file again
        stream.truncate(0)
        stream.write(msgspec.json.encode(entry))
        _remove_oldest(Path(stream.name).parent)


def _remove_oldest(folder: Path) -> None:
    entries = list(folder.iterdir())
    if len(entries) > ENTRIES_MAX:
        entries.sort(key=lambda path: path.stat().st_mtime_ns)
        for path in entries[:-ENTRIES_MAX]:
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def _locked_entry(key: str, file_bytes: int) -> Iterator[BinaryIO | None]:
    """Open an entry once no other process hashes its file. Yield None if the digests cannot be kept."""
    stream = _open_entry(key) if file_bytes >= FILE_BYTES_MIN else None
    if stream is None:
        yield None
        return
    with stream:
        try:
            is_locked = _lock(stream, time.monotonic() + file_bytes / HASH_BYTES_PER_S_MIN / 2)
            yield stream if is_locked else None
        finally:
            with contextlib.suppress(OSError):
                fcntl.flock(stream, fcntl.LOCK_UN)  # a forked process may have a copy of the descriptor


def _lock(stream: BinaryIO, deadline: float) -> bool:
    while time.monotonic() < deadline:
        try:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(LOCK_POLL_S)
        except OSError:  # the file system has no locks
            return False
        else:
            return True
    return False


def _open_entry(key: str) -> BinaryIO | None:
    """Open or create an entry in the first folder that only this user can write."""
    cache_home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    # A container's root may be read-only, but every engine can write /dev/shm.
    for folder in (
        Path(cache_home, f"p2pkv/digests-v{VERSION}"),
        Path(f"/dev/shm/p2pkv-digests-v{VERSION}-{os.geteuid()}"),
    ):
        if not folder.is_absolute():
            continue
        with contextlib.suppress(OSError):
            folder.mkdir(0o700, parents=True, exist_ok=True)
            status = folder.lstat()
            is_private = status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWOTH
            if is_private:
                stream = (folder / key).open("a+b", buffering=0)
                stream.seek(0)
                return stream
    return None
