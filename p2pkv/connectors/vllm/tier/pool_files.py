"""Cleans up the files of vLLM's offloading pool in ``/dev/shm``, which vLLM leaves behind when it is killed.

Every process of an engine holds a shared lock on a marker file next to the pool's files. If a marker file can be locked
exclusively, its engine has exited and the pool can be removed. The lock test also works for engines in other
containers. Pools without a marker file are never removed.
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
    """Marks an engine's offloading pool in ``/dev/shm`` as in use until :meth:`close` is called. The constructor first
    removes the pools that exited engines have left behind.
    """

    def __init__(self, engine_id: str) -> None:
        self._marker = SHM / f"{PREFIX}{engine_id}{MARKER_SUFFIX}"
        for marker in SHM.glob(f"{PREFIX}*{MARKER_SUFFIX}"):
            if freed := _remove_if_unused(marker):
                logger.warning(
                    "p2pkv: removed the offloading pool of an exited engine, %.1f GiB in %s", freed / 2**30, SHM
                )
        while True:
            self._lock = self._marker.open("ab")
            fcntl.flock(self._lock, fcntl.LOCK_SH)
            if os.fstat(self._lock.fileno()).st_nlink:  # else another process removed it before it was locked
                break
            self._lock.close()

    def available_bytes(self) -> int:
        """Return the number of bytes available to the offloading pool: the free space in ``/dev/shm`` plus the space
        that the pool has already allocated.
        """
        return shutil.disk_usage(SHM).free + sum(map(_allocated_bytes, _pool_of(self._marker)))

    def close(self) -> None:
        """Release this process's lock on the offloading pool, and delete the pool's files if no other process holds the
        lock. Idempotent.
        """
        self._lock.close()
        _remove_if_unused(self._marker)


def _pool_of(marker: Path) -> list[Path]:
    return list(SHM.glob(f"{glob.escape(marker.stem)}.mmap*"))


def _allocated_bytes(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError):
        return path.stat().st_blocks * 512
    return 0


def _remove_if_unused(marker: Path) -> int:
    """Delete the files of an offloading pool in ``/dev/shm``, unless the pool is in use or belongs to another user.
    Return the number of bytes freed.
    """
    freed = 0
    with contextlib.suppress(OSError):  # it is in use, or already removed
        if marker.lstat().st_uid != os.geteuid():
            return 0
        with marker.open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(lock.fileno()).st_nlink:
                for path in (*_pool_of(marker), marker):
                    freed += _allocated_bytes(path)
                    path.unlink()
    return freed
