"""Locks on the arena's memfd, through which the kernel reports which processes may still access the arena.

An open file description lock lasts until the description's last descriptor is closed *and* its last mapping is removed.
The agent gives each engine its own locked description. The lock therefore ends exactly when the engine can no longer
access the arena, in any PID namespace, and also for clients that do not know about locks.

The locks are advisory, and their offsets are unrelated to the arena's contents. The offsets are part of the memory
format. A query never sees the locks of the description through which it is made.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from typing import Final

KEPT: Final = 0
"""The byte that the keeper locks for as long as a later agent may adopt the arena."""
MAPPED: Final = 2
"""The byte that is locked by every description that an agent or an engine may map."""
RUNS: Final = 16
"""Byte ``RUNS + run`` is locked by every description through which operations of that run may be in flight."""
WRITERS: Final = 1 << 40
"""Byte ``WRITERS + run`` is also locked by those of them that are writable."""
RELEASED: Final = 1 << 61
"""The first of the bytes that each stand for a lease that an engine has released without its agent."""
TAGS: Final = 1 << 62
"""The first of the bytes that each identify the description of one engine connection."""

# Part of Linux's 64-bit ABI. Pythons that were built for old systems lack the constants.
_F_OFD_GETLK: Final = 36
_F_OFD_SETLK: Final = 37
_FLOCK: Final = struct.Struct("hhqqi4x")
_TO_THE_END: Final = 0


def open_for(fd: int, run: int, writable: bool) -> int:
    """Open a new description of the arena that holds the fence of ``run``. The caller owns the returned descriptor.

    Only the agent that owns the arena may ask for a writable description, and only on one thread.
    """
    return _open_locked(fd, (MAPPED, RUNS + run, WRITERS + run) if writable else (MAPPED, RUNS + run), writable)


def open_kept(fd: int) -> int:
    """Open a description that marks the arena as kept until the returned descriptor is closed."""
    return _open_locked(fd, (KEPT,), False)


def release(fd: int) -> None:
    """Declare that all operations of this description's run have ended. The arena still counts as mapped."""
    with contextlib.suppress(OSError):  # if a sandbox lacks these locks, the fence lasts until the arena is unmapped
        _set(fd, fcntl.F_UNLCK, RUNS, _TO_THE_END)


def is_active(fd: int, first: int, last: int) -> bool:
    """Return whether another description holds the fence of a run from ``first`` to ``last``, inclusive."""
    return first <= last and _is_locked(fd, RUNS + first, last - first + 1)


def has_writer(fd: int, run: int) -> bool:
    """Return whether a writable description holds the fence of ``run``. Those of agents up to 1.2.0 do not show."""
    return _is_locked(fd, WRITERS + run, 1)


def mark_released(fd: int, lease: int) -> None:
    """Tell later agents that this description's process no longer reads a lease's slots. Lease IDs are random."""
    with contextlib.suppress(OSError):  # the slots then stay in quarantine until the arena is unmapped
        _set(fd, fcntl.F_RDLCK, RELEASED + lease % RELEASED, 1)


def is_released(fd: int, lease: int) -> bool:
    """Return whether :func:`mark_released` was called for a lease, on a description that still exists."""
    return _is_locked(fd, RELEASED + lease % RELEASED, 1)


def is_kept(fd: int) -> bool:
    """Return whether a keeper keeps the arena for the next agent."""
    try:
        return _is_locked(fd, KEPT, 1)
    except OSError:  # a sandbox without these locks
        return False


def is_mapped(fd: int) -> bool:
    """Return whether an agent or an engine has the arena open or mapped through another description."""
    return _is_locked(fd, MAPPED, 1)


def tag(fd: int, *, required: bool = False) -> int:
    """Lock a random byte that identifies this description, and return its offset for :func:`is_tagged`."""
    offset = TAGS + int.from_bytes(os.urandom(7))
    try:
        _set(fd, fcntl.F_RDLCK, offset, 1)
    except OSError:  # a sandbox without these locks
        if required:
            raise
    return offset


def is_tagged(fd: int, offset: int) -> bool:
    """Return whether the description for which :func:`tag` returned ``offset`` is still open or mapped."""
    try:
        return _is_locked(fd, offset, 1)
    except OSError:  # a sandbox without these locks
        return False


def _open_locked(fd: int, offsets: tuple[int, ...], writable: bool) -> int:
    path = f"/proc/self/fd/{fd}"
    if writable:
        os.fchmod(fd, 0o600)  # the arena is otherwise read-only, so that engines cannot reopen it for writing
        try:
            opened = os.open(path, os.O_RDWR)
        finally:
            os.fchmod(fd, 0o400)
    else:
        opened = os.open(path, os.O_RDONLY)
    try:
        for offset in offsets:
            _set(opened, fcntl.F_RDLCK, offset, 1)
    except BaseException:
        os.close(opened)
        raise
    return opened


def _set(fd: int, kind: int, start: int, length: int) -> None:
    fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))


def _is_locked(fd: int, start: int, length: int) -> bool:
    conflict = fcntl.fcntl(fd, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, start, length, 0))
    return bool(_FLOCK.unpack(conflict)[0] != fcntl.F_UNLCK)
