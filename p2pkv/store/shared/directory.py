"""The shared-storage backend for a file system that all nodes mount, such as NFS, Lustre, CephFS or EFS.

A file is written under a temporary name and renamed into place. Its modification time records its last use.
Subdirectories get the root directory's permissions, so that agents running as different users can share the storage.

Object paths are plain strings because ``pathlib`` interns every path component, which wastes memory. Python 3.12 never
frees interned strings. Other Python versions repeatedly reallocate the intern table, which grows the heaps of many
threads.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import stat
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from p2pkv import file_checks
from p2pkv.store.mounts import MountGuard, NotMounted
from p2pkv.store.shared.destination import ReadBuffer, writable
from p2pkv.store.shared.fan_out import FanOut
from p2pkv.store.shared.objects import FORMAT, NotDeleted, ObjectInfo, WrongLength, WrongType

T = TypeVar("T")

UNFINISHED: Final = ".new-"
UNFINISHED_S: Final = 3_600.0
"""The age in seconds after which a temporary file counts as abandoned and is deleted."""
SKEW_NS: Final = 2 * 10**9
"""Difference from a file server's clock that is ignored, because some file systems have timestamps this coarse."""
FAN_OUT_MAX: Final = 32
"""Number of lookups and deletions in flight. Each is a round trip to a file server."""
_HEXADECIMAL: Final = re.compile("[0-9a-f]+")


def _ignore_missing(operation: Callable[[], T]) -> T | None:
    """Call ``operation``, and return None if another node has deleted the file (ENOENT, or ESTALE on NFS)."""
    try:
        return operation()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        return None


def _remove(path: str) -> None:
    """Remove a file or an empty directory. A non-empty directory is never removed, because p2pkv does not own its
    contents.
    """
    try:
        os.unlink(path)
    except (IsADirectoryError, PermissionError):  # some file systems report the latter for a directory
        if not os.path.isdir(path):
            raise
        os.rmdir(path)


class DirectoryBackend:
    """The :class:`~p2pkv.store.shared.objects.StorageBackend` implementation for a directory on a shared file
    system."""

    renew_s = 60.0
    is_parallel = True
    has_cheap_lookups = True

    def __init__(self, path: str, state_dir: Path | None = None) -> None:
        self._root = Path(path)
        self._top = os.path.join(self._root, "")
        self._mount = MountGuard(path, state_dir)
        self._mount_known = False
        self._fan_out = FanOut(FAN_OUT_MAX)

    def _check_mounted(self) -> None:
        """Raise OSError if the shared storage directory's file system is not mounted.

        This distinguishes a missing mount from objects that do not exist.
        """
        if not (in_use := os.path.isdir(self._top + FORMAT)):
            if not file_checks.is_dir(self._root.parent):
                raise FileNotFoundError(errno.ENOENT, "no such directory; is it mounted?", str(self._root.parent))
            try:
                self._mount.check()
            except NotMounted as error:
                hint = f"to use the directory as it is, create {self._top}{FORMAT}/"
                raise NotMounted(f"{error.strerror}; {hint}") from error
        if not (in_use and self._mount_known):
            self._mount.remember()
            self._mount_known = True

    def read(self, name: str, head: memoryview, body: ReadBuffer) -> float | None:
        renewed_at = _ignore_missing(lambda: self._read(name, head, body))
        if renewed_at is None or not self._mount_known:
            self._check_mounted()
        return renewed_at

    def _read(self, name: str, head: memoryview, body: ReadBuffer) -> float | None:
        fd = os.open(self._top + name, os.O_RDONLY | os.O_CLOEXEC)
        try:
            status = os.fstat(fd)
            length = len(head) + len(body)
            if stat.S_ISDIR(status.st_mode):
                raise WrongType(name, "a directory")
            if status.st_size != length:
                raise WrongLength(name, status.st_size)
            with writable(body) as memory:
                done = os.preadv(fd, [head, memory], 0)
                while done < length:
                    got = os.preadv(fd, [memory[done - len(head) :]], done) if done >= len(head) else 0
                    if got <= 0:
                        return None
                    done += got
            return status.st_mtime
        finally:
            os.close(fd)

    def write(self, name: str, head: bytes, body: memoryview, still_good: Callable[[], bool]) -> bool:
        path = self._top + name
        new = f"{os.path.dirname(path)}/{UNFINISHED}{secrets.token_hex(8)}"
        try:
            fd = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
        except FileNotFoundError:
            self._check_mounted()
            self._make_directories(Path(os.path.dirname(path)))
            fd = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
        try:
            try:
                rest = [memoryview(head), body]
                while rest:
                    done = os.writev(fd, rest)
                    while rest and done >= len(rest[0]):
                        done -= len(rest.pop(0))
                    if done:
                        rest[0] = rest[0][done:]
            finally:
                os.close(fd)  # NFS reports a full disk here
            if not still_good():
                return False
            try:
                os.replace(new, path)
            except IsADirectoryError:
                _ignore_missing(partial(_remove, path))
                os.replace(new, path)
            return True
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(new)

    def _make_directories(self, directory: Path) -> None:
        self._root.mkdir(exist_ok=True)
        mode = self._root.stat().st_mode & 0o7777
        for each in [*reversed(directory.parents), directory]:
            if each.is_relative_to(self._root) and each != self._root:
                with contextlib.suppress(FileExistsError):
                    each.mkdir()
                    each.chmod(mode)

    def exists(self, name: str) -> bool:
        if (status := _ignore_missing(partial(os.stat, self._top + name))) is not None:
            if stat.S_ISDIR(status.st_mode):
                raise WrongType(name, "a directory")
            return True
        self._check_mounted()
        return False

    def existing(self, names: Sequence[str]) -> list[str]:
        def is_present(name: str) -> bool:
            return _ignore_missing(partial(os.stat, self._top + name)) is not None

        found = self._fan_out.select(is_present, names)
        if len(found) < len(names):
            self._check_mounted()
        return found

    def renew(self, name: str) -> None:
        with contextlib.suppress(OSError):  # another user's file or a read-only mount: the write time applies
            os.utime(self._top + name)

    def touch(self, names: Sequence[str]) -> None:
        offset_ns = None
        for name in names:
            if offset_ns is None and (offset_ns := self._clock_offset_ns(name)) is None:
                continue
            now = time.monotonic_ns() + offset_ns  # the kernel's own timestamps are too coarse to order the files
            try:
                _ignore_missing(partial(os.utime, self._top + name, ns=(now, now)))
            except PermissionError:  # only the owner may choose the time
                with contextlib.suppress(PermissionError):
                    _ignore_missing(partial(os.utime, self._top + name))

    def _clock_offset_ns(self, name: str) -> int | None:
        """Touch a file, and return the file server's time minus the monotonic time, or None if that is not possible."""
        try:
            _ignore_missing(partial(os.utime, self._top + name))
            status = _ignore_missing(partial(os.stat, self._top + name))
        except PermissionError:
            return None
        if status is None:
            return None
        own = time.time_ns()
        return (own if abs(own - status.st_ctime_ns) <= SKEW_NS else status.st_ctime_ns) - time.monotonic_ns()

    def delete(self, names: Sequence[str]) -> None:
        def remove(name: str) -> None:
            _ignore_missing(partial(_remove, self._top + name))

        errors = self._fan_out.run(remove, names)
        self._check_mounted()  # an unmount makes every file look deleted
        if errors:
            raise NotDeleted(errors)

    def entries(self) -> Iterator[ObjectInfo]:
        self._check_mounted()
        yield from self._walk("")
        self._check_mounted()  # an unmount makes the rest of a listing look empty

    def names(self, namespace_folder: str) -> Iterator[str]:
        for folder in self._subfolders(namespace_folder):
            yield from (f"{folder}/{name}" for name in _ignore_missing(partial(os.listdir, self._top + folder)) or ())
        self._check_mounted()

    def find(self, leaf: str) -> Iterator[str]:
        yield from (f"{folder}/{leaf}" for folder in self._subfolders(FORMAT))
        self._check_mounted()

    def _subfolders(self, folder: str) -> list[str]:
        found = _ignore_missing(lambda: list(os.scandir(self._top + folder))) or ()
        return [f"{folder}/{each.name}" for each in found if each.is_dir() and _HEXADECIMAL.fullmatch(each.name)]

    def _walk(self, prefix: str) -> Iterator[ObjectInfo]:
        for each in _ignore_missing(lambda: list(os.scandir(self._top + prefix))) or ():
            if each.is_dir(follow_symlinks=False):
                if not each.name.startswith("."):  # a filer's .snapshot shows every block many times
                    with contextlib.suppress(PermissionError):  # such as a volume's lost+found
                        yield from self._walk(f"{prefix}{each.name}/")
                continue
            status = _ignore_missing(partial(each.stat, follow_symlinks=False))
            if status is None:
                continue
            if not (each.name.startswith(UNFINISHED) and prefix.startswith(f"{FORMAT}/")):
                yield ObjectInfo(prefix + each.name, status.st_size, status.st_mtime)
            elif time.time() - status.st_mtime > UNFINISHED_S:
                with contextlib.suppress(OSError):  # leave it to a node that has permission
                    with tempfile.TemporaryFile(dir=self._top + prefix, prefix=UNFINISHED) as new:
                        server_now = os.fstat(new.fileno()).st_mtime
                    if server_now - status.st_mtime > UNFINISHED_S:
                        self.delete([prefix + each.name])

    def close(self) -> None:
        self._fan_out.close()
