"""Shared blocks in a directory of a file system that all nodes mount: NFS, Lustre, CephFS, EFS.

A file is written beside its place and renamed into it. It is renewed by its modification time. Directories get the
rights of the topmost one, so that agents of several users can share it.

Objects' paths are plain strings. ``pathlib`` interns each part of a path: Python 3.12 never frees those, and in other
versions their table is built anew again and again, in the heap of one thread after the other.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from p2pkv.store.shared.objects import Entry, WrongLength

T = TypeVar("T")

UNFINISHED: Final = ".new-"
UNFINISHED_S: Final = 3_600.0
"""A file that is not finished after so long never will be."""


def _unless_gone(do: Callable[[], T]) -> T | None:
    """What another node has deleted is no error; NFS has a word of its own for it."""
    try:
        return do()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ESTALE):
            raise
        return None


class Directory:
    """See :class:`~p2pkv.store.shared.objects.Objects`."""

    renew_s = 60.0

    def __init__(self, path: str) -> None:
        self._root = Path(path)
        self._top = os.path.join(self._root, "")

    def read(self, name: str, head: memoryview, body: memoryview) -> float | None:
        return _unless_gone(lambda: self._read(name, head, body))

    def _read(self, name: str, head: memoryview, body: memoryview) -> float | None:
        fd = os.open(self._top + name, os.O_RDONLY | os.O_CLOEXEC)
        try:
            status, length = os.fstat(fd), len(head) + len(body)
            if status.st_size != length:
                raise WrongLength(name)
            done = os.preadv(fd, [head, body], 0)
            while done < length:
                got = os.preadv(fd, [body[done - len(head) :]], done) if done >= len(head) else 0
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
        except FileNotFoundError as error:
            if not self._root.parent.is_dir():  # a file system that is not mounted is not filled in its place
                raise FileNotFoundError(errno.ENOENT, "is it mounted?", str(self._root.parent)) from error
            self._make(Path(os.path.dirname(path)))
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
                os.close(fd)  # on NFS this is where a full disk is told
            if still_good():
                os.replace(new, path)
                return True
            return False
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(new)

    def _make(self, directory: Path) -> None:
        self._root.mkdir(exist_ok=True)
        mode = self._root.stat().st_mode & 0o7777
        for each in [*reversed(directory.parents), directory]:
            if each.is_relative_to(self._root) and each != self._root:
                with contextlib.suppress(FileExistsError):
                    each.mkdir()
                    each.chmod(mode)

    def exists(self, name: str) -> bool:
        return _unless_gone(partial(os.stat, self._top + name)) is not None

    def renew(self, name: str, head: memoryview, body: memoryview, is_whole: Callable[[memoryview], bool]) -> None:
        with contextlib.suppress(OSError):  # another user's, or mounted read-only: it goes by when it was written
            os.utime(self._top + name)

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            _unless_gone(partial(os.unlink, self._top + name))

    def entries(self) -> Iterator[Entry]:
        yield from self._in("")

    def _in(self, prefix: str) -> Iterator[Entry]:
        for each in _unless_gone(lambda: list(os.scandir(self._top + prefix))) or ():
            if each.is_dir(follow_symlinks=False):
                if not each.name.startswith("."):  # a filer's .snapshot shows every block many times
                    with contextlib.suppress(PermissionError):  # such as a volume's lost+found
                        yield from self._in(f"{prefix}{each.name}/")
                continue
            status = _unless_gone(partial(each.stat, follow_symlinks=False))
            if status is None:
                continue
            if not each.name.startswith(UNFINISHED):
                yield Entry(prefix + each.name, status.st_size, status.st_mtime)
            elif time.time() - status.st_mtime > UNFINISHED_S:
                with contextlib.suppress(OSError):  # left to a node that may
                    self.delete([prefix + each.name])

    def close(self) -> None:
        """Nothing is open."""
