"""Identifies a LoRA adapter by a digest of its files. Unlike a model, an adapter is small enough to be read in full."""

from __future__ import annotations

import functools
import hashlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

CLOCK_TICK_S: Final = 0.05
COARSE_CLOCK_TICK_S: Final = 2.0
"""The time within which a file may be written twice without a new timestamp, on file systems with and without
fractions of a second.
"""


class _Stamp(NamedTuple):
    file: Path
    inode: int
    size: int
    modified_ns: int
    changed_ns: int

    @property
    def settled(self) -> bool:
        tick_s = CLOCK_TICK_S if self.changed_ns % 10**9 else COARSE_CLOCK_TICK_S
        return abs(time.time() - self.changed_ns / 1e9) > tick_s


def content_digest(files: Sequence[Path]) -> str:
    """Return a digest of the files' names and bytes, or "" if they cannot be read or are being written.

    Files that have not changed since an earlier call are not read again.
    """
    try:
        stamps = _stamps(files)
        if not stamps:
            return ""
        is_settled = all(stamp.settled for stamp in stamps)
        digest = _remembered(stamps) if is_settled else _read(stamps)
        after = _stamps(files)
        if after == stamps:
            return digest
        # A chmod during the read changes only the ctime. So does a write that restores the mtime, so read again.
        is_same = _read(after) == digest and _without_ctime(_stamps(files)) == _without_ctime(stamps)
        return digest if is_same else ""
    except OSError:
        return ""


def _stamps(files: Sequence[Path]) -> tuple[_Stamp, ...]:
    found = [(file, file.stat()) for file in files]
    return tuple(_Stamp(file, it.st_ino, it.st_size, it.st_mtime_ns, it.st_ctime_ns) for file, it in found)


def _without_ctime(stamps: tuple[_Stamp, ...]) -> list[_Stamp]:
    return [stamp._replace(changed_ns=0) for stamp in stamps]


def _read(stamps: tuple[_Stamp, ...]) -> str:
    total = hashlib.sha256()
    for each in stamps:
        with each.file.open("rb") as stream:
            total.update(each.file.name.encode(errors="replace") + hashlib.file_digest(stream, "sha256").digest())
    return "adapter-" + total.hexdigest()[:32]


_remembered = functools.lru_cache(maxsize=4096)(_read)
