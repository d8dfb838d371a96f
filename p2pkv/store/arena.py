"""The arena: a single memfd mapping that holds every KV block of the DRAM tier.

With a memfd, engines and the NIXL worker process can map the same memory by file descriptor, and the agent can send
blocks to peers with sendfile. The memfd's size is sealed, because shrinking it would kill the processes that map it
(SIGBUS).

The arena stays mapped for the life of the agent process, and **must not be unmapped while a reader may exist**. A
peer's one-sided read of unmapped memory kills the agent.

This module does not control access to the bytes. :class:`~p2pkv.store.dram.DramStore` decides which ranges may be read
or written.
"""

from __future__ import annotations

import ctypes
import enum
import logging
import mmap
import os
import weakref
from pathlib import Path
from typing import Final, Literal

import msgspec

from p2pkv import _native, fence, memfd
from p2pkv.errors import ConfigError, InvalidArgument, LocalProtocolError
from p2pkv.store import numa
from p2pkv.store.memory import (
    HUGE_PAGE_BYTES,
    available_memory,
    choose_page_bytes,
    describe_larger_pools,
    has_large_base_pages,
    huge_page_pools,
    reserve_command,
    shared_thp_allowed,
    shared_thp_command,
)

log = logging.getLogger(__name__)

HugeMode = Literal["auto", "huge", "thp", "none"]
HUGE_MODES: Final = ("auto", "huge", "thp", "none")

MEMFD_NAME: Final = "p2pkv-arena"
"""The memfd's name. It appears as /memfd:p2pkv-arena in /proc/*/maps, so operators can identify the memory."""


class ArenaPages(enum.Enum):
    """The kind of memory pages that back an arena.

    The kernel copies and pins memory page by page, so huge pages halve the time of a one-sided read of cold memory.
    """

    HUGETLB = "hugetlb"
    THP = "thp"
    SMALL = "small"


class ArenaBacking(msgspec.Struct, frozen=True, omit_defaults=True):
    """The type of memory pages that back an arena, as reported by ``p2pkv doctor`` and in metrics.

    ``note`` explains why huge pages were unavailable and how to enable them. It is empty if there is nothing to fix.
    ``numa_nodes`` are the nodes across which the arena should be interleaved. If ``numa_refusal`` is set, the kernel
    refused that policy, and only prefaulting spreads the pages.
    """

    pages: ArenaPages
    page_bytes: int
    note: str
    numa_nodes: tuple[int, ...] = ()
    numa_refusal: str = ""


class Arena:
    """A fixed-size region of shared memory that holds blocks. Use :meth:`create` to make one.

    Thread-safe: only ``close`` modifies it after creation.
    """

    def __init__(self, fd: int, memory: _native.Mapping, backing: ArenaBacking, run: int = 0) -> None:
        self._fd = fd
        # Like the mapping, the descriptor ends with the arena. It would otherwise keep all of the memory allocated.
        self._close_fd = weakref.finalize(self, os.close, fd)
        self._close_fd.atexit = False  # daemon threads may still use it
        self._run = run
        self._memory: _native.Mapping | None = memory
        self._view = memoryview(memory)
        self._backing = backing
        self._base_address = memory.address
        self._capacity_bytes = len(memory)

    @classmethod
    def create(cls, capacity_bytes: int, *, huge: HugeMode = "auto", root: Path = Path("/")) -> Arena:
        """Create and map an arena. Pages are allocated on first access.

        Args:
            capacity_bytes: the configured size, which is rounded down to whole pages.
            huge: the page type. "huge" selects pages from a hugetlb pool, "thp" selects transparent huge pages, and
                "none" selects ordinary pages. "auto" selects the best type that the host offers; :attr:`backing` then
                explains any fallback.
            root: the directory that contains /proc and /sys. Tests override it.

        Raises:
            ConfigError: the host lacks the memory, the requested page type, or memfd support.
        """
        if huge not in HUGE_MODES:
            raise ConfigError(
                "unknown huge page mode for the arena", huge=huge, hint=f"Use one of {', '.join(HUGE_MODES)}"
            )
        reasons: list[str] = []
        arena = cls._on_hugetlb(capacity_bytes, root, huge, reasons) if huge in ("auto", "huge") else None
        if arena is None and huge == "huge":
            reserve = f"{reserve_command(capacity_bytes, root)} (more if others use them)"
            hint = f"As root: {reserve}, and let any memory limit cover them; or set the mode to auto"
            raise ConfigError("no huge pages for the arena: " + reasons[-1], hint=hint)
        arena = arena or cls._on_shmem(capacity_bytes, root, huge, reasons)
        arena._interleave(numa.choose(root))
        return arena

    def _interleave(self, placement: numa.Placement) -> None:
        assert self._memory is not None
        refusal = numa.set_policy(self._memory, placement)
        self._backing = msgspec.structs.replace(self._backing, numa_nodes=tuple(placement.cpus), numa_refusal=refusal)
        if placement.bound_to and refusal and self._backing.pages is not ArenaPages.HUGETLB:
            log.warning(
                "the arena may take GPU memory once host memory is full, because mbind failed: %s. "
                "Use the NVIDIA driver's CDMM mode, or reserve huge pages on the CPUs' NUMA nodes only.",
                refusal,
            )
        elif placement.bound_to and not refusal:
            log.info("binding the arena to NUMA nodes %s, because the others are GPU memory", list(placement.bound_to))
        elif placement.cpus:
            how = f" by prefaulting it on each, because mbind failed: {refusal}" if refusal else ""
            log.info("interleaving the arena across NUMA nodes %s%s", list(placement.cpus), how)
        elif placement.why_not:
            log.info("the arena's NUMA placement is left to the kernel: %s", placement.why_not)

    @classmethod
    def attach(cls, fd: int, backing: ArenaBacking, run: int) -> Arena:
        """Map a kept arena behind the fence of ``run`` (see :mod:`p2pkv.fence`). The caller still owns ``fd``.

        Raises:
            ConfigError: the kernel refused.
        """
        own = -1
        try:
            own = fence.open_for(fd, run, True)
            memory = _native.Mapping(own, os.fstat(own).st_size, True)
        except OSError as error:
            if own >= 0:
                os.close(own)
            hint = "Check the limit on address space, and run the agent as the keeper's user"
            raise ConfigError(f"cannot map the kept arena: {error.strerror}", hint=hint) from error
        # No MADV_HUGEPAGE: khugepaged would replace remaining small pages, and charge the new ones to this process.
        if backing.pages is ArenaPages.SMALL:
            advise(memory, mmap.MADV_NOHUGEPAGE)
        return cls(own, memory, backing, run)

    @classmethod
    def _on_hugetlb(cls, capacity_bytes: int, root: Path, huge: HugeMode, reasons: list[str]) -> Arena | None:
        pools = huge_page_pools(root)
        page_bytes = choose_page_bytes(capacity_bytes, huge, pools, root)
        if not page_bytes:
            needed = max(1, capacity_bytes // HUGE_PAGE_BYTES)
            shortage = f"{pools[HUGE_PAGE_BYTES]} huge pages of 2 MiB are free, {needed} are needed"
            reasons.append(shortage + describe_larger_pools(pools))
            return None
        fd = -1
        try:
            fd = memfd.create(MEMFD_NAME, sealable=True, huge_page_bytes=page_bytes)
            # Mapping reserves the pages, so a shortage fails here instead of raising SIGBUS on first access.
            memory = _map(fd, capacity_bytes // page_bytes * page_bytes)
        except OSError as error:
            if fd >= 0:
                os.close(fd)
            reasons.append(f"the kernel refused huge pages: {error.strerror}")
            return None
        lost_bytes = capacity_bytes - len(memory)
        if lost_bytes > max(HUGE_PAGE_BYTES, capacity_bytes // 100):
            log.warning(
                "the arena is rounded down by %d MiB, to whole huge pages. Set store.capacity to a multiple of %d MiB.",
                lost_bytes >> 20,
                page_bytes >> 20,
            )
        return cls(fd, memory, ArenaBacking(ArenaPages.HUGETLB, page_bytes, ""))

    @classmethod
    def _on_shmem(cls, capacity_bytes: int, root: Path, huge: HugeMode, reasons: list[str]) -> Arena:
        length = capacity_bytes // mmap.PAGESIZE * mmap.PAGESIZE
        if length < 1:
            raise ConfigError("the arena is smaller than one memory page", capacity_bytes=capacity_bytes)
        # Mapping does not reserve shared memory. Without this check, an oversized arena ends in an OOM kill much later.
        available = available_memory(root)
        if length > available.bytes:
            raise ConfigError(
                "the arena is larger than the memory that is available",
                hint="Set a smaller arena (the default is 25% of free memory), or give this host or container more",
                arena_bytes=length,
                available_bytes=available.bytes,
                limited_by=available.limited_by,
            )
        fd = -1
        try:
            fd = memfd.create(MEMFD_NAME, sealable=True)
            memory = _map(fd, length)
        except OSError as error:
            if fd >= 0:
                os.close(fd)
            hint = "Check the limits on address space and locked memory" if fd >= 0 else "The agent needs Linux's memfd"
            raise ConfigError(f"cannot create the arena: {error.strerror}", hint=hint, arena_bytes=length) from error
        if huge == "none":
            advise(memory, mmap.MADV_NOHUGEPAGE)
        elif advise(memory, mmap.MADV_HUGEPAGE) and (shared_thp_allowed(root) or _collapse(memory.address, length)):
            # p2pkv.store.prefault requests huge pages explicitly, even if the system does not enable them by default.
            return cls(fd, memory, ArenaBacking(ArenaPages.THP, HUGE_PAGE_BYTES, "; ".join(reasons)))
        else:
            if has_large_base_pages(root):
                advise(memory, mmap.MADV_NOHUGEPAGE)
            hint = f"As root: {shared_thp_command(root)}"
            if huge == "thp":
                os.close(fd)
                raise ConfigError("transparent huge pages are disabled for shared memory on this host", hint=hint)
            reasons.append(f"transparent huge pages are off for shared memory ({hint})")
        return cls(fd, memory, ArenaBacking(ArenaPages.SMALL, mmap.PAGESIZE, "; ".join(reasons)))

    @property
    def fd(self) -> int:
        """The arena's writable descriptor, used by sendfile and inherited by the NIXL process. Do not close it."""
        return self._fd

    @property
    def capacity_bytes(self) -> int:
        """The size of the arena in bytes."""
        return self._capacity_bytes

    @property
    def base_address(self) -> int:
        """The arena's address in this process, for native code and memory registration."""
        return self._base_address

    @property
    def backing(self) -> ArenaBacking:
        """The kind of pages that back the arena."""
        return self._backing

    @property
    def run(self) -> int:
        """The number of this agent's run on a kept arena, or 0 if the arena is not kept.

        All descriptors of a kept arena hold the fence of this run.
        """
        return self._run

    def writable_fd(self) -> int:
        """Open a writable file descriptor of the arena for one engine worker. The caller must close the descriptor."""
        return fence.open_for(self._fd, self._run, True) if self._run else os.dup(self._fd)

    def readonly_fd(self) -> int:
        """Open a read-only file descriptor of the arena for an engine. The caller must close the descriptor.

        Read-only access only prevents accidental writes. It is not a security boundary, because a malicious process of
        the same user can attach to the agent process.
        """
        if self._run:
            return fence.open_for(self._fd, self._run, False)
        return os.open(f"/proc/self/fd/{self._fd}", os.O_RDONLY | os.O_CLOEXEC)

    def view(self, offset: int, length: int) -> memoryview:
        """Return a writable, zero-copy view of a range of the arena. Release the view before closing the arena.

        Raises:
            InvalidArgument: the range is outside the arena.
        """
        self._check(offset, length)
        return self._view[offset : offset + length]

    def lock(self) -> None:
        """Lock the arena in memory (mlock). This faults in every page, at a few GB/s.

        Raises:
            ConfigError: RLIMIT_MEMLOCK is lower than the arena.
        """
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.mlock(ctypes.c_void_p(self._base_address), ctypes.c_size_t(self._capacity_bytes)) != 0:
            raise ConfigError(
                "cannot lock the arena in memory",
                reason=os.strerror(ctypes.get_errno()),
                hint="Raise RLIMIT_MEMLOCK (ulimit -l; LimitMEMLOCK= in systemd), or set store.lock_memory to false.",
            )

    def close(self) -> None:
        """Release the shared-memory arena. This method is idempotent. Call it only at process exit, when no peer,
        engine or NIXL worker process is reading the arena.

        The memory stays mapped until the last view of it is released.
        """
        if self._fd < 0:
            return
        self._close_fd()
        self._fd = -1
        self._view.release()
        self._memory = None  # unmaps the arena, unless a view still refers to it

    def _check(self, offset: int, length: int) -> None:
        if self._fd < 0:
            raise LocalProtocolError("the arena is closed")
        if offset < 0 or length < 0 or offset + length > self._capacity_bytes:
            raise InvalidArgument(
                "the byte range is outside the arena", offset=offset, length=length, arena_bytes=self._capacity_bytes
            )


def _map(fd: int, length: int) -> _native.Mapping:
    """Set the size of a new memfd, seal the size, and map the memfd."""
    os.ftruncate(fd, length)
    os.fchmod(fd, 0o400)  # a read-only descriptor cannot be reopened for writing by accident
    memfd.add_seals(fd, memfd.Seal.SHRINK | memfd.Seal.GROW)
    return _native.Mapping(fd, length, True)


def advise(memory: _native.Mapping, advice: int) -> bool:
    """Call madvise on a whole mapping. Return False if the kernel rejects the advice, e.g. if it lacks THP."""
    libc = ctypes.CDLL(None, use_errno=True)
    return bool(libc.madvise(ctypes.c_void_p(memory.address), ctypes.c_size_t(len(memory)), advice) == 0)


def shared_memory_collapses() -> bool:
    """Return whether the kernel can collapse shared memory into huge pages, by trying it on a 2 MiB memfd."""
    fd = memfd.create("p2pkv-try")
    try:
        os.ftruncate(fd, HUGE_PAGE_BYTES)
        memory = _native.Mapping(fd, HUGE_PAGE_BYTES, True)
        return advise(memory, mmap.MADV_HUGEPAGE) and _collapse(memory.address, len(memory))
    finally:
        os.close(fd)


def _collapse(address: int, length: int) -> bool:
    """Try to collapse the first 2 MiB of a mapping into a huge page (MADV_COLLAPSE). Return whether that worked."""
    return length >= HUGE_PAGE_BYTES and _native.collapse(address, HUGE_PAGE_BYTES) == HUGE_PAGE_BYTES
