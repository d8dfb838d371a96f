"""Detect the memory, huge pages and CPUs available to the agent, including cgroup limits.

This module only reads /proc and /sys. Tests pass ``root`` to simulate another machine.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

HUGE_PAGE_BYTES: Final = 2 << 20
HUGETLB_POOL: Final = "sys/kernel/mm/hugepages/hugepages-2048kB"
THP: Final = "sys/kernel/mm/transparent_hugepage"

CGROUP_UNLIMITED_BYTES: Final = 1 << 60
"""Memory limits at or above this value are treated as unlimited. cgroup v1 reports "unlimited" as just below 2**63."""

_CACHE: Final = ("active_file", "inactive_file")


class AvailableMemory(msgspec.Struct, frozen=True):
    """The number of bytes that this process can still allocate, and the source of the memory limit ("MemAvailable" or a
    cgroup file).

    ``total_bytes`` is the limit before subtracting current usage, or 0 if unknown.
    """

    bytes: int
    limited_by: str
    total_bytes: int = 0


def available_memory(root: Path = Path("/")) -> AvailableMemory:
    """Return the minimum of the kernel's MemAvailable and the unused memory of this process's cgroup and its ancestors.

    Both cgroup v1 and v2 are supported. A cgroup's page cache counts as available, because the kernel reclaims it under
    pressure. Missing files impose no limit; without /proc/meminfo the host counts as having 2**60 bytes.
    """
    return min([host_memory(root), *_left_in_cgroups(root)], key=lambda each: each.bytes)


def host_memory(root: Path = Path("/")) -> AvailableMemory:
    """Return the kernel's MemAvailable, regardless of cgroups."""
    host = _fields(root / "proc/meminfo")
    return AvailableMemory(host.get("MemAvailable:", CGROUP_UNLIMITED_BYTES), "MemAvailable", host.get("MemTotal:", 0))


def _left_in_cgroups(root: Path) -> Iterator[AvailableMemory]:
    for group, version in _cgroups(root, "memory"):
        names = ("memory.max", "memory.current") if version == 2 else ("memory.limit_in_bytes", "memory.usage_in_bytes")
        limit = _number(group / names[0])
        if limit is None or limit >= CGROUP_UNLIMITED_BYTES:
            continue
        used = _number(group / names[1]) or 0
        stat = _fields(group / "memory.stat")
        cache = sum(stat.get(f"{prefix}{kind}", 0) for prefix in _prefixes(stat) for kind in _CACHE)
        yield AvailableMemory(max(0, limit - max(0, used - cache)), f"{names[0]} of the cgroup", limit)


def memory_limit(root: Path = Path("/")) -> int:
    """Return the minimum of the host's memory and the limits of this process's cgroup and its ancestors."""
    limits = [_fields(root / "proc/meminfo").get("MemTotal:")]
    for group, version in _cgroups(root, "memory"):
        limits.append(_number(group / ("memory.max" if version == 2 else "memory.limit_in_bytes")))
    return min((limit for limit in limits if limit is not None), default=CGROUP_UNLIMITED_BYTES)


def usable_cpus(root: Path = Path("/")) -> float:
    """Return the number of CPUs available to this process: its affinity mask, capped by any cgroup CPU quota."""
    least = float(len(os.sched_getaffinity(0)))
    for group, version in _cgroups(root, "cpu"):
        if version == 2:
            quota, _, period = _read(group / "cpu.max").strip().partition(" ")
        else:
            quota, period = (_read(group / f"cpu.cfs_{name}_us").strip() for name in ("quota", "period"))
        if quota.isdigit() and period.isdigit():  # else "max", or -1
            least = min(least, int(quota) / int(period))
    return least


def free_huge_pages(root: Path = Path("/")) -> int:
    """Return the number of free, unreserved 2 MiB hugetlb pages that this process may use under its cgroup limits.

    A container that did not request huge pages may have a limit of zero. If the cgroup limits only page usage and not
    reservations, mapping huge pages still succeeds, but the first access raises SIGBUS. From version 259 on, systemd
    mounts cgroups so that the pages also count against the memory limit.
    """
    free = _number(root / HUGETLB_POOL / "free_hugepages") or 0
    free -= _number(root / HUGETLB_POOL / "resv_hugepages") or 0
    for group, version in _cgroups(root, "hugetlb"):
        names = ("max", "current") if version == 2 else ("limit_in_bytes", "usage_in_bytes")
        limit, used = (_number(group / f"hugetlb.2MB.{name}") for name in names)
        if limit is not None:
            free = min(free, (limit - (used or 0)) // HUGE_PAGE_BYTES)
    if "memory_hugetlb_accounting" in _read(root / "proc/self/mounts"):
        free = min([free, *(left.bytes // HUGE_PAGE_BYTES for left in _left_in_cgroups(root))])
    return max(0, free)


def shared_thp_allowed(root: Path = Path("/")) -> bool:
    """Return whether madvise(MADV_HUGEPAGE) enables 2 MiB transparent huge pages for shared memory."""
    overall = _choice(root / THP / "shmem_enabled")
    of_size = _choice(root / THP / "hugepages-2048kB/shmem_enabled")  # since Linux 6.10
    if overall in ("deny", "force"):
        return overall == "force"
    return (overall if of_size in ("", "inherit") else of_size) in ("always", "within_size", "advise")


def _cgroups(root: Path, controller: str) -> Iterator[tuple[Path, int]]:
    """Yield (directory, cgroup version) for this process's cgroup and each of its ancestors, in the hierarchy of the
    given cgroup controller.
    """
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        top = root / "sys/fs/cgroup" / (controller if controllers else "")
        group = top / path.lstrip("/")
        # In a container, the path may be relative to the host, while only the container's group is mounted at the top.
        for each in [group, *group.parents] if group.is_dir() else [top]:
            yield each, 1 if controllers else 2
            if each == top:
                break


def _prefixes(stat: dict[str, int]) -> tuple[str, ...]:
    """Return the prefix of the memory.stat keys that include child groups: "total_" in cgroup v1, none in v2."""
    return ("total_",) if "total_inactive_file" in stat else ("",)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""


def _number(path: Path) -> int | None:
    text = _read(path).strip()
    return int(text) if text.isdigit() else None


def _choice(path: Path) -> str:
    """Return the selected (bracketed) option of a sysfs file such as "always [madvise] never"."""
    return _read(path).partition("[")[2].partition("]")[0]


def _fields(path: Path) -> dict[str, int]:
    """Parse a file of "name number [kB]" lines into a dict, converting kB to bytes."""
    found: dict[str, int] = {}
    for line in _read(path).splitlines():
        words = line.split()
        if len(words) >= 2 and words[1].isdigit():
            found[words[0]] = int(words[1]) * (1024 if words[2:] == ["kB"] else 1)
    return found
