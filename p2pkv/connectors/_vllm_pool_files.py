"""The files of vLLM's offloading pool in ``/dev/shm``, which vLLM leaves behind when it is killed.

Every process of an engine holds a shared lock on a marker file beside the pool. A marker that can be locked exclusively
therefore belongs to an engine that has ended, in whichever container it ran. Pools without a marker are never removed.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import logging
import os
import shutil
from pathlib import Path
from typing import Final

logger = logging.getLogger("vllm.p2pkv")

SHM: Final = Path("/dev/shm")
PREFIX, MARKER_SUFFIX = "vllm_offload_", ".p2pkv"


class PoolFiles:
    """Marks an engine's pool as in use until :meth:`close`, after removing the pools of engines that have ended."""

    def __init__(self, engine_id: str) -> None:
        self._marker = SHM / f"{PREFIX}{engine_id}{MARKER_SUFFIX}"
        for marker in SHM.glob(f"{PREFIX}*{MARKER_SUFFIX}"):
            if freed := _remove_if_unused(marker):
                logger.warning(
                    "p2pkv: removed the pool of an engine that has ended, %.1f GiB in %s", freed / 2**30, SHM
                )
        while True:
            self._lock = self._marker.open("ab")
            fcntl.flock(self._lock, fcntl.LOCK_SH)
            if os.fstat(self._lock.fileno()).st_nlink:  # else another process removed it before it was locked
                break
            self._lock.close()

    def available_bytes(self) -> int:
        """Return the room for this pool: what is free, and what this engine's processes have already allocated."""
        return shutil.disk_usage(SHM).free + sum(map(_allocated_bytes, _pool_of(self._marker)))

    def close(self) -> None:
        """Release the pool. The engine's last process removes it. Idempotent."""
        self._lock.close()
        _remove_if_unused(self._marker)


def _pool_of(marker: Path) -> list[Path]:
    return list(SHM.glob(f"{glob.escape(marker.stem)}.mmap*"))


def _allocated_bytes(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError):
        return path.stat().st_blocks * 512
    return 0


def _remove_if_unused(marker: Path) -> int:
    """Return the bytes that were freed. Another user's marker is ignored."""
    freed = 0
    with contextlib.suppress(OSError):  # it is in use, or gone
        if marker.lstat().st_uid != os.geteuid():
            return 0
        with marker.open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(lock.fileno()).st_nlink:
                for path in (*_pool_of(marker), marker):
                    freed += _allocated_bytes(path)
                    path.unlink()
    return freed
