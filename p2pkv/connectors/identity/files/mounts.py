"""Determines the type of the file system that holds a path."""

from __future__ import annotations

import ctypes
import os
from typing import Final

PROC: Final = 0x9FA0
LOCAL: Final = {
    0xEF53: "ext4",
    0x58465342: "xfs",
    0x9123683E: "btrfs",
    0x2FC12FC1: "zfs",
    0x01021994: "tmpfs",
    0x794C7630: "overlay",
}
"""The file systems that only this host's kernel writes, by their number in ``statfs(2)``."""
TRACK_WRITES: Final = {number: name for number, name in LOCAL.items() if name != "tmpfs"} | {
    0x6969: "nfs",
    0x00C36400: "ceph",
    0x47504653: "gpfs",
}
"""The file systems on which each write changes the ctime. tmpfs misses writes through mappings."""

_libc = ctypes.CDLL(None)


def file_system_of(path: str) -> int:
    """Return the number of a path's file system type, or 0 if it is unknown. Follows links."""
    fields = (ctypes.c_ulong * 32)()  # larger than struct statfs, whose first field is the type
    failed = _libc.statfs(os.fsencode(path), fields)
    return 0 if failed else int(fields[0])
