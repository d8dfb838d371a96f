"""Detect storage directories whose file system is not mounted.

A storage directory that contains no p2pkv files is either new or missing its file system. The file system is considered
missing in two cases:

* ``/etc/fstab`` lists a mount point at or above the directory, and nothing is mounted there.
* The directory was on a different mount when the agent last used it.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import threading
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import xxhash

log = logging.getLogger(__name__)

MOUNTS: Final = "/proc/self/mounts"
FSTAB: Final = "/etc/fstab"
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


class Mount(NamedTuple):
    """A mount point and its file system type."""

    point: str
    type: str


class NotMounted(OSError):
    """Raised when the file system that should contain a storage directory is not mounted."""


class MountGuard:
    """Detects that a directory's file system is no longer mounted. Thread-safe.

    If ``state_dir`` is given, the expected mount is saved there, so that detection also works across restarts.
    """

    def __init__(self, directory: str | Path, state_dir: Path | None = None) -> None:
        self._directory = os.path.abspath(directory)
        name = f"mount-{xxhash.xxh3_64_hexdigest(os.fsencode(self._directory))}.json"
        self._file = None if state_dir is None else state_dir / name
        self._lock = threading.Lock()
        self._known: Mount | None = None
        if self._file is not None:
            with contextlib.suppress(OSError, RecursionError, msgspec.DecodeError):
                self._known = msgspec.json.decode(self._file.read_bytes(), type=Mount)

    @property
    def remembered(self) -> bool:
        """Whether a mount has been recorded for the directory, by this run of the agent or an earlier one."""
        return self._known is not None

    def check(self) -> None:
        """Check that the storage directory is on the expected mount. Call this when the directory contains no p2pkv
        files.

        Raises:
            NotMounted: the mount is missing, so writes would fill the underlying file system.
        """
        if (now := self._current()) is None:
            return
        expected = [self._known] if self._known is not None else []
        for mount in _mounts_above(self._directory, FSTAB) + expected:
            if len(mount.point) > len(now.point):
                raise NotMounted(errno.ENODEV, f"{mount.point} is not mounted")
        # In a container the volume is always a mount, but of the host's own disk if the host's mount is missing.
        if self._known is not None and self._known.point == now.point != "/" and self._known.type != now.type:
            raise NotMounted(errno.ENODEV, f"{now.point} is not mounted: it was {self._known.type}, and is {now.type}")

    def remember(self) -> None:
        """Record the directory's current mount as the expected one."""
        with self._lock:
            if (now := self._current()) is None or now == self._known:
                return
            self._known = now
            log.info("%s is on the %s file system mounted at %s", self._directory, now.type, now.point)
            if self._file is not None:
                try:
                    self._file.write_bytes(msgspec.json.encode(now))
                except OSError as error:
                    log.warning("cannot record which file system %s is mounted on: %s", self._directory, error)

    def _current(self) -> Mount | None:
        """Return the mount that the directory is on, or would be created on."""
        mounts = _mounts_above(self._directory, MOUNTS)
        return max(reversed(mounts), key=lambda mount: len(mount.point), default=None)  # the last of a stack is on top


def _mounts_above(directory: str, table: str) -> list[Mount]:
    """Return the entries of a table in fstab's format whose mount point is ``directory`` or one of its parents."""
    path = Path(os.path.realpath(directory))  # also triggers an automount
    try:
        lines = Path(table).read_text(errors="replace").splitlines()
    except OSError:
        return []
    mounts = []
    for fields in map(str.split, lines):
        if len(fields) < 4 or fields[0].startswith("#") or "noauto" in fields[3].split(","):
            continue
        point = os.path.normpath(_ESCAPE.sub(lambda match: chr(int(match[1], 8)), fields[1]))
        if path.is_relative_to(point):
            mounts.append(Mount(point, fields[2]))
    return mounts
