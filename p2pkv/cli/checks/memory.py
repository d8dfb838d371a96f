"""Doctor checks for memory: arena size, memory locking, huge pages, shared memory, and registration with GPUs."""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from p2pkv import gpu_costs, memfd
from p2pkv.cli.checks.base import Check, fail, ok, size, warn
from p2pkv.config import Store, parse_size
from p2pkv.store.arena import shared_memory_collapses
from p2pkv.store.memory import (
    HUGE_PAGE_BYTES,
    AvailableMemory,
    choose_page_bytes,
    describe_larger_pools,
    has_large_base_pages,
    host_memory,
    huge_page_pools,
    reserve_command,
    shared_thp_allowed,
    shared_thp_command,
)

ROOT: Final = Path("/")
ARENA_BYTES_SMALL: Final = 256 << 20
"""Arena size below which doctor warns: a smaller arena holds too few blocks of a real model to be useful."""

MAP_NORESERVE: Final = 0x4000
MLOCK_ONFAULT: Final = 1
"""The ``MLOCK_ONFAULT`` flag of mlock2, from linux/mman.h. It locks pages only on first access, so testing the
memory-lock limit allocates no memory.
"""
SHM_FREE_BYTES_MIN: Final = 1 << 30
LOCK_HINT: Final = "ulimit -l unlimited; LimitMEMLOCK=infinity for systemd; CAP_IPC_LOCK in a container."


def arena_bytes(store: Store, available: AvailableMemory) -> int:
    """Return the configured arena size in bytes."""
    return parse_size(store.capacity, key="store.capacity", percent_of=available.bytes)


def check_arena(
    store: Store, available: AvailableMemory, root: Path = ROOT, pools: Mapping[int, int] | None = None
) -> Check:
    """Check that the arena fits in available memory or in reserved huge pages, and is large enough to be useful."""
    wanted = arena_bytes(store, available)
    value = f"{size(wanted)} ({store.capacity}) of {size(available.bytes)} available ({available.limited_by})"
    if wanted < mmap.PAGESIZE:
        return fail(f"{value}: smaller than one page", 'Set store.capacity, e.g. "25%".')
    reserved = choose_page_bytes(wanted, store.huge_pages, pools or huge_page_pools(root), root)
    if wanted > available.bytes and not reserved:  # reserved pages do not count as available
        return fail(value, 'Set store.capacity lower, e.g. "25%".')
    return check_useful(wanted, value)


def check_useful(arena: int, value: str) -> Check:
    """Return a check with this value, which warns if the arena is too small to be useful."""
    if arena < ARENA_BYTES_SMALL:
        return warn(value, "The arena holds few blocks. Free some memory, or raise store.capacity.")
    return ok(value)


def check_memory_lock(store: Store, arena: int, lockable: Callable[[int], bool] | None = None) -> Check:
    """Check that the arena can be locked in memory, as RDMA and ``store.lock_memory`` require."""
    soft = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    limit = "unlimited" if soft == resource.RLIM_INFINITY else f"limit {size(soft)}"
    if (lockable or may_lock)(arena):
        return ok(limit)
    value = f"{limit}, arena {size(arena)}"
    if store.lock_memory:
        return fail(value, LOCK_HINT + " Or set store.lock_memory: false.")
    return warn(value, "Matters for RDMA and store.lock_memory only: " + LOCK_HINT)


def may_lock(length: int) -> bool:
    """Return whether this process can lock ``length`` bytes of memory. The test locks pages that are never accessed.

    Inspecting resource limits and capabilities would be unreliable. For example, root in a rootless container has
    CAP_IPC_LOCK, but the capability has no effect.
    """
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    kind = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE
    size_t, address = ctypes.c_size_t(max(length, mmap.PAGESIZE)), ctypes.c_void_p
    memory = libc.mmap(None, size_t, mmap.PROT_READ, kind, -1, ctypes.c_long(0))
    if memory in (None, address(-1).value):
        return False
    try:
        return bool(libc.mlock2(address(memory), size_t, MLOCK_ONFAULT) == 0)
    finally:
        libc.munmap(address(memory), size_t)


def check_huge_pages(
    store: Store,
    arena: int,
    root: Path = ROOT,
    collapses: Callable[[], bool] = shared_memory_collapses,
    pools: Mapping[int, int] | None = None,
) -> Check:
    """Check that the arena can use huge pages, which reduce TLB misses and page faults during copies.

    ``pools`` counts the reserved pages of each size that the arena's creator may use, if that is another process.
    """
    if store.huge_pages == "none":
        return ok("disabled (store.huge_pages: none)")
    pools = pools or huge_page_pools(root)
    chosen_bytes = choose_page_bytes(arena, store.huge_pages, pools, root)
    page_bytes = chosen_bytes or HUGE_PAGE_BYTES
    free = pools[page_bytes]
    value = f"{free} of {size(page_bytes)} reserved and free, {max(1, arena // page_bytes)} needed"
    if chosen_bytes:
        return ok(value)
    reserve = reserve_command(arena, root)
    if store.huge_pages == "huge":
        value += describe_larger_pools(pools)
        return fail(value, f"As root: {reserve}, and let any memory limit cover them; or set store.huge_pages: auto.")
    if shared_thp_allowed(root):
        return ok(f"transparent, also for shared memory; {free} reserved")
    if collapses():
        return ok(f"transparent, by MADV_COLLAPSE; {free} reserved")
    enable = shared_thp_command(root)
    value = f"not transparent for shared memory; {free} pages of 2 MiB reserved{describe_larger_pools(pools)}"
    if store.huge_pages == "thp":
        hint = f"As root: {enable}; or set store.huge_pages: auto, and {reserve}."
        return fail(value, hint)
    if has_large_base_pages(root):
        return ok(f"ordinary pages of {size(mmap.PAGESIZE)}; {value}")
    hint = f"Works with 4 KiB pages, but slower. As root: {enable}; or {reserve}."
    return warn(value, hint)


def check_gpu_driver(arena: int, *, allocated: bool, gpus: int = 0, root: Path = ROOT) -> Check:
    """Check that the host has memory for NVIDIA's driver to register the arena, and report what each GPU needs.

    Args:
        allocated: whether the arena is already missing from the host's available memory.
        gpus: the number of GPUs, if the driver lists fewer.
    """
    if not (gpus := max(gpus, len(list(root.glob("proc/driver/nvidia/gpus/*"))))):
        return ok("no NVIDIA GPU")
    gpu = gpu_costs.gpu_bytes(arena)
    host = gpus * gpu_costs.host_bytes(arena)
    value = f"registering the arena takes {size(host)} of host memory, and {size(gpu)} on each of {gpus} GPUs"
    left = max(0, host_memory(root).bytes - (0 if allocated else arena))
    if host > left:
        hint = "Unless engines have registered the arena already, lower store.capacity. No cgroup counts this memory."
        return warn(f"{value}; {size(left)} is available beside the arena", hint)
    return ok(value)


def check_memfd(arena: int = HUGE_PAGE_BYTES) -> Check:
    """Check that a memfd of the arena's size can be created and mapped."""
    try:
        descriptor = memfd.create("p2pkv-doctor", sealable=True)
    except OSError as error:
        return fail(str(error), "Allow memfd_create in the container's seccomp profile.")
    try:
        length = max(arena, mmap.PAGESIZE)
        os.ftruncate(descriptor, length)
        mmap.mmap(descriptor, length).close()
    except (OSError, OverflowError) as error:
        hint = "Set store.capacity lower, or raise the limit on address space (ulimit -v) or the container's memory."
        return fail(f"{size(arena)} cannot be mapped: {error}", hint)
    finally:
        os.close(descriptor)
    return ok("works")


def check_dev_shm(path: Path = Path("/dev/shm")) -> Check:
    """Check the free space in /dev/shm. Engines keep shared regions there, such as vLLM's offload region."""
    try:
        facts = os.statvfs(path)
    except OSError as error:
        return warn(f"{path}: {error.strerror}", "Engines cannot offload to host memory without it.")
    free, whole = facts.f_bavail * facts.f_frsize, facts.f_blocks * facts.f_frsize
    value = f"{path}: {size(free)} of {size(whole)} free"
    if free < SHM_FREE_BYTES_MIN:
        hint = "Engines keep offload regions there. Remove leaked files, or enlarge it (--shm-size, Memory emptyDir)."
        return warn(value, hint)
    return ok(value)
