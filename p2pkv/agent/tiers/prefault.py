"""Prefaults the arena's memory pages, because the first write to an untouched page is several times slower than later
writes.

A low-priority process (:mod:`p2pkv.store.prefault`) touches the pages in the background when the agent starts, using
one thread for every two CPUs. Prefaulting also claims the arena's memory before an engine or another process can
allocate it. A kept arena already has its pages, so they are only mapped.

The placement of an interleaved arena is measured afterwards, because the kernel silently uses another NUMA node when
one is full.
"""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

import p2pkv
from p2pkv import _native
from p2pkv.config import parse_size
from p2pkv.store.arena import Arena, ArenaPages
from p2pkv.store.memory import available_memory, gpu_nodes, usable_cpus
from p2pkv.store.prefault import STEP_BYTES, make_pages, thread_count

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 0.1
KEPT_SHARE: Final = 0.25
"""Minimum fraction of the host's or container's memory that must stay available. With ``store.prefault: auto``,
prefaulting stops below this fraction.
"""
CHECK_SHARE: Final = 0.01
"""Fraction of all memory by which the arena grows between checks of the available memory, which take a millisecond."""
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
MEASURE_S: Final = 60.0
EVEN_SHARE_MIN: Final = 0.75
"""The arena is reported as uneven if a NUMA node has less than this fraction of an equal share."""


class Prefaulter:
    """Prefaults the pages of the arena in the background. Runs on the event loop.

    Args:
        wanted: how much to prefault (the ``store.prefault`` setting), as a size or a percentage. ``auto`` prefaults the
            whole arena as long as enough memory is available.

    Attributes:
        numa_bytes: the prefaulted bytes on each NUMA node. Empty until an interleaved arena has been measured.
        numa_problem: why the arena is not interleaved as intended, or an empty string.
    """

    def __init__(self, arena: Arena, wanted: str) -> None:
        self._arena = arena
        self._auto = wanted == "auto"
        self._wanted_bytes = min(
            arena.capacity_bytes,
            parse_size("100%" if self._auto else wanted, key="store.prefault", percent_of=arena.capacity_bytes),
        )
        self._gpu_nodes = gpu_nodes()
        self.numa_bytes: dict[int, int] = {}
        self.numa_problem = ""
        self._allocated_bytes = arena.capacity_bytes if arena.run else 0
        self._allocated = asyncio.Event()
        self._stopping = False
        self._task: asyncio.Task[None] | None = None

    def lock(self) -> None:
        """Allocate the whole arena now, and lock it in memory. Raise ConfigError if RLIMIT_MEMLOCK is too low."""
        arena, size = self._arena, self._arena.capacity_bytes
        if self._why_no_policy() and not arena.run:  # locking would allocate every page on this thread's node
            huge = arena.backing.pages is ArenaPages.THP
            make_pages(arena.fd, size, size, thread_count(usable_cpus()), huge=huge, rest=False)
        arena.lock()
        self._allocated_bytes = size

    def _why_no_policy(self) -> str:
        """Return why only prefaulting can interleave the arena, or "" if that does not apply."""
        backing = self._arena.backing
        if len(backing.numa_nodes) < 2:
            return ""
        if backing.numa_refusal:
            return f"mbind failed ({backing.numa_refusal})"
        return "an interleaving policy would allow GPU memory" if self._gpu_nodes else ""

    def start(self) -> None:
        """Start prefaulting in the background."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def wait_until_placed(self) -> None:
        """Wait until the arena may be pinned. A pinned page can neither become huge nor change its NUMA node."""
        if self._arena.backing.pages is not ArenaPages.THP and not self._arena.backing.numa_nodes:
            return
        try:
            await asyncio.wait_for(self._allocated.wait(), WAIT_S + self._wanted_bytes / WAIT_BYTES_PER_S)
        except TimeoutError:
            log.warning("prefaulting is slow, so NIXL registers the arena now; the rest of it may get small pages")

    async def _run(self) -> None:
        if self._wanted_bytes and not self._arena.run:
            await self._allocate()
        self._allocated.set()
        if self._arena.backing.numa_nodes:
            self.numa_problem = await self._check_placement()
            if self.numa_problem:
                log.warning("%s", self.numa_problem)
        if self._allocated_bytes and self._arena.backing.pages is ArenaPages.SMALL:
            await asyncio.to_thread(self._map)

    async def _check_placement(self) -> str:
        """Measure the arena's bytes on each NUMA node. Return a description of the problem, if there is one."""
        backing, size = self._arena.backing, self._allocated_bytes
        is_interleaved = len(backing.numa_nodes) > 1
        needs_prefaulting = self._why_no_policy() or (is_interleaved and backing.pages is ArenaPages.HUGETLB)
        if size < self._arena.capacity_bytes and needs_prefaulting:
            cause = self._why_no_policy() or "it has reserved huge pages"
            return f"the arena is not interleaved across NUMA nodes: it is not fully prefaulted, and {cause}"
        if not size:
            return ""
        try:
            measured = await asyncio.to_thread(self._measure)
        except (OSError, subprocess.SubprocessError, msgspec.DecodeError) as error:
            return f"cannot measure the arena's NUMA placement: {error}"
        self.numa_bytes = dict.fromkeys(backing.numa_nodes, 0) | measured
        gpu_bytes = sum(measured.get(node, 0) for node in self._gpu_nodes)
        if gpu_bytes:
            return f"about {gpu_bytes >> 20} MiB of the arena are in GPU memory, which engines need"
        step_bytes = max(STEP_BYTES, backing.page_bytes)
        least = min(self.numa_bytes[node] for node in backing.numa_nodes)
        if not is_interleaved or least + step_bytes >= EVEN_SHARE_MIN * size / len(backing.numa_nodes):
            return ""
        shares = ", ".join(f"{count / size:.0%} on node {node}" for node, count in self.numa_bytes.items())
        return f"the arena is spread unevenly across NUMA nodes: {shares}"

    def _measure(self) -> dict[int, int]:
        command = [sys.executable, "-P", "-m", "p2pkv.store.numa", str(self._arena.fd), str(self._allocated_bytes)]
        output = subprocess.check_output(command, env=_environment(), pass_fds=[self._arena.fd], timeout=MEASURE_S)
        return msgspec.json.decode(output, type=dict[int, int])

    async def _allocate(self) -> None:
        try:
            process = self._spawn()
        except OSError as error:
            log.warning("cannot prefault the arena: %s", error)
            return
        try:
            check_at_bytes = 0
            while process.poll() is None:
                if self._auto and (allocated := os.fstat(self._arena.fd).st_blocks * 512) >= check_at_bytes:
                    memory = available_memory()
                    if memory.bytes < KEPT_SHARE * memory.total_bytes:
                        log.info("memory is low (%s): the rest of the arena is not prefaulted", memory.limited_by)
                        return
                    check_at_bytes = allocated + int(CHECK_SHARE * memory.total_bytes)
                await asyncio.sleep(POLL_INTERVAL_S)
        finally:
            process.kill()
            await asyncio.to_thread(process.communicate)
        if process.returncode:
            reason = os.strerror(process.returncode) if process.returncode > 0 else f"signal {-process.returncode}"
            log.warning("cannot prefault the arena: %s", reason)
        else:
            self._allocated_bytes = max(self._allocated_bytes, self._wanted_bytes)

    def _spawn(self) -> subprocess.Popen[bytes]:
        cpus = usable_cpus()
        threads = thread_count(cpus)
        kind = "huge" if self._arena.backing.pages is ArenaPages.THP else "small"
        numbers = (self._arena.fd, self._arena.capacity_bytes, self._wanted_bytes, threads)
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "p2pkv.store.prefault", *map(str, numbers), kind + ",rest" * (cpus < 2)],
            env=_environment(),
            pass_fds=[self._arena.fd],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
        )

    def _map(self) -> None:
        """Map the prefaulted arena pages into this process. Otherwise a fault for every page would halve the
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


def _environment() -> dict[str, str]:
    """Return the environment in which a child process imports this same package."""
    paths = [str(Path(p2pkv.__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(paths)}
