"""Prefaults the arena's memory pages, because the first write to an untouched page is several times slower than later
writes.

A low-priority process (:mod:`p2pkv.store.prefault`) touches the pages in the background when the agent starts, using
one thread for every two CPUs. Prefaulting also claims the arena's memory before an engine or another process can
allocate it. A kept arena already has its pages, so they are only mapped.
"""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import p2pkv
from p2pkv import _native
from p2pkv.config import parse_size
from p2pkv.store.arena import Arena, ArenaPages
from p2pkv.store.memory import available_memory, usable_cpus
from p2pkv.store.prefault import thread_count

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.1
KEPT_SHARE: Final = 0.25
"""Minimum fraction of the host's or container's memory that must stay available. With ``store.prefault: auto``,
prefaulting stops below this fraction.
"""
STOP_S: Final = 1.0
"""Seconds to wait for the prefault process to exit after it is killed. Exiting takes milliseconds, unless the arena has
terabytes of small pages.
"""
WAIT_S: Final = 30.0
WAIT_BYTES_PER_S: Final = 1e9
"""Registration waits for the prefault process for :data:`WAIT_S`, plus the time that prefaulting takes at this rate."""
MAP_BYTES: Final = 256 << 10
"""Number of arena bytes prefaulted per system call. The value is small because each call blocks the agent's other
threads from mapping memory.
"""


class Prefaulter:
    """Prefaults the pages of the arena in the background. Runs on the event loop.

    Args:
        wanted: how much to prefault (the ``store.prefault`` setting), as a size or a percentage. ``auto`` prefaults the
            whole arena as long as enough memory is available.
    """

    def __init__(self, arena: Arena, wanted: str) -> None:
        self._arena = arena
        self._auto = wanted == "auto"
        self._wanted_bytes = min(
            arena.capacity_bytes,
            parse_size("100%" if self._auto else wanted, key="store.prefault", percent_of=arena.capacity_bytes),
        )
        self._stopping = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start prefaulting in the background."""
        if not self._wanted_bytes:
            return
        if not self._arena.run:
            self._task = asyncio.get_running_loop().create_task(self._run())
        elif self._arena.backing.pages is ArenaPages.SMALL:
            self._task = asyncio.get_running_loop().create_task(asyncio.to_thread(self._map))

    async def wait_for_huge_pages(self) -> None:
        """Wait until the arena may be pinned. A page that is pinned first stays small, as the kernel cannot move it."""
        if self._task is None or self._arena.backing.pages is not ArenaPages.THP:
            return
        await asyncio.wait([self._task], timeout=WAIT_S + self._wanted_bytes / WAIT_BYTES_PER_S)
        if not self._task.done():
            log.warning("prefaulting is slow, so NIXL registers the arena now; the rest of it may get small pages")

    async def _run(self) -> None:
        try:
            process = self._spawn()
        except OSError as error:
            log.warning("cannot prefault the arena: %s", error)
            return
        try:
            while process.poll() is None:
                memory = available_memory()
                if self._auto and memory.bytes < KEPT_SHARE * memory.total_bytes:
                    log.info("memory is low (%s): the rest of the arena is not prefaulted", memory.limited_by)
                    return
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            process.kill()
            await asyncio.to_thread(process.communicate)
        if process.returncode:
            reason = os.strerror(process.returncode) if process.returncode > 0 else f"signal {-process.returncode}"
            log.warning("cannot prefault the arena: %s", reason)
        elif self._arena.backing.pages is ArenaPages.SMALL:
            await asyncio.to_thread(self._map)

    def _spawn(self) -> subprocess.Popen[bytes]:
        cpus = usable_cpus()
        threads = thread_count(cpus)
        kind = "huge" if self._arena.backing.pages is ArenaPages.THP else "small"
        numbers = (self._arena.fd, self._arena.capacity_bytes, self._wanted_bytes, threads)
        paths = [str(Path(p2pkv.__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        return subprocess.Popen(
            [sys.executable, "-m", "p2pkv.store.prefault", *map(str, numbers), kind + ",rest" * (cpus < 2)],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
            pass_fds=[self._arena.fd],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
        )

    def _map(self) -> None:
        """Map the prefaulted arena pages into this process. Otherwise a page fault for every 4 KiB would halve the
        speed of the first write.
        """
        for offset in range(0, self._wanted_bytes, MAP_BYTES):
            if self._stopping:
                return
            _native.populate(self._arena.base_address + offset, min(MAP_BYTES, self._wanted_bytes - offset))

    async def stop(self) -> None:
        """Stop prefaulting. The remaining pages are allocated on first use."""
        self._stopping = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task], timeout=STOP_S)
