"""Observes writes and renames of a model's files with inotify.

Timestamps cannot tell a ``chmod`` from a write that was undone, or a temporary lock file from a temporary weight file.
The kernel can, for the changes that are made on this host. One thread appends the changed paths to a journal in memory,
which the engine's other processes read through ``/proc``.
"""

from __future__ import annotations

import ctypes
import functools
import os
import select
import struct
import threading
import uuid
from collections.abc import Mapping
from typing import Final, NamedTuple

from p2pkv import memfd
from p2pkv.connectors.identity.files import mounts
from p2pkv.connectors.identity.files.folder import Kind, Stamp, is_harmless

JOURNAL_BYTES_MAX: Final = 4 << 20
_LOST: Final = "lost"
"""The journal's entry for events that were dropped. All others are absolute paths."""

# From inotify(7).
_EVENT: Final = struct.Struct("iIII")
_MODIFY: Final = 0x2
_CLOSE_WRITE: Final = 0x8
_MOVED_TO: Final = 0x80
_CREATE: Final = 0x100
_DELETE_SELF: Final = 0x400
_MOVE_SELF: Final = 0x800
_OVERFLOW: Final = 0x4000
_IGNORED: Final = 0x8000
_DONT_FOLLOW: Final = 0x2000000
_MASK_ADD: Final = 0x20000000
_ONESHOT: Final = 0x80000000

_libc = ctypes.CDLL(None, use_errno=True)


class Observed(NamedTuple):
    """The paths that were written, renamed or created, and those for which no such event can have been missed."""

    changed: frozenset[str] = frozenset()
    complete: frozenset[str] = frozenset()


class Watch(NamedTuple):
    """A position in the journal of the process ``pid``. The default value observes nothing."""

    pid: int = 0
    fd: int = 0
    name: str = ""
    offset: int = 0
    complete: frozenset[str] = frozenset()

    def including(self, stamps: Mapping[str, Stamp]) -> Watch:
        """Return a watch that also observes the stamped paths, as far as the kernel's limits permit."""
        if self.pid not in (0, os.getpid()):
            return self
        try:
            journal = _journal_of(os.getpid())
        except OSError:  # the paths are then judged like those of a network file system
            return self
        watch = self if self.pid else Watch(os.getpid(), journal.fd, journal.name, journal.update())
        complete = {path for path, stamp in stamps.items() if journal.observe(path, stamp)}
        return watch._replace(complete=watch.complete | complete)

    def read(self) -> Observed:
        """Return what has happened since the watch began."""
        path = f"/proc/{self.pid}/fd/{self.fd}"
        try:
            if self.name not in os.readlink(path):  # the process ID has been reused
                return Observed()
            if self.pid == os.getpid():
                _journal_of(self.pid).update()
            with open(path, "rb") as stream:
                journal = stream.read()
        except OSError:
            return Observed()
        changed = frozenset(os.fsdecode(journal[self.offset :]).split("\0")[:-1])
        has_gap = _LOST in changed or len(journal) >= JOURNAL_BYTES_MAX
        return Observed(changed, frozenset() if has_gap else self.complete)


class _Journal:
    """The inotify instance of one process, and the paths that it has reported. It lives as long as the process."""

    def __init__(self) -> None:
        self._inotify: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._inotify < 0:
            raise OSError(ctypes.get_errno(), "cannot create an inotify instance")
        self.name = f"p2pkv-files-{uuid.uuid4().hex}"
        self.fd = memfd.create(self.name)
        self._size = 0
        self._paths: dict[int, set[str]] = {}  # by watch descriptor; a file may have several hard links
        self._lock = threading.Lock()
        threading.Thread(target=self._run, name="p2pkv-file-watch", daemon=True).start()

    def observe(self, path: str, stamp: Stamp) -> bool:
        """Start observing a path. Return whether the kernel will report all of its changes."""
        is_link = stamp.kind is Kind.LINK
        is_local = mounts.file_system_of(os.path.dirname(path) if is_link else path) in mounts.LOCAL
        mask = _MASK_ADD | _MOVE_SELF
        if is_local:  # other file systems may drop the inode of a file that still exists
            mask |= _DELETE_SELF
        if is_link:
            mask |= _DONT_FOLLOW
        elif stamp.kind is Kind.FILE:
            # A write through a memory mapping is reported only when the file is closed.
            mask |= _MODIFY | _CLOSE_WRITE | _ONESHOT  # one event per file, not per write
        elif stamp.entries is not None:
            mask |= _CREATE | _MOVED_TO
        with self._lock:
            descriptor = _libc.inotify_add_watch(self._inotify, os.fsencode(path), ctypes.c_uint32(mask))
            if descriptor < 0:
                return False
            self._paths.setdefault(descriptor, set()).add(path)
        return is_local

    def update(self) -> int:
        """Append the kernel's pending events, and return the journal's size."""
        with self._lock:
            try:
                events = os.read(self._inotify, JOURNAL_BYTES_MAX)
            except BlockingIOError:
                return self._size
            offset = 0
            while offset < len(events):
                descriptor, mask, _, name_bytes = _EVENT.unpack_from(events, offset)
                offset += _EVENT.size
                name = os.fsdecode(events[offset : offset + name_bytes].rstrip(b"\0"))
                offset += name_bytes
                self._on_event(descriptor, mask, name)
            return self._size

    def _on_event(self, descriptor: int, mask: int, name: str) -> None:
        if mask & _OVERFLOW:
            self._append(_LOST)
        elif mask & _IGNORED:
            self._paths.pop(descriptor, None)
        elif not is_harmless(name):
            for path in self._paths.get(descriptor, ()):
                self._append(os.path.join(path, name) if name else path)

    def _append(self, entry: str) -> None:
        if self._size < JOURNAL_BYTES_MAX:
            self._size += os.write(self.fd, os.fsencode(entry) + b"\0")

    def _run(self) -> None:
        readable = select.poll()
        readable.register(self._inotify, select.POLLIN)
        while self.update() < JOURNAL_BYTES_MAX:
            readable.poll()


@functools.cache
def _journal_of(pid: int) -> _Journal:
    """Return this process's journal. The key keeps a forked child from consuming its parent's events."""
    return _Journal()
