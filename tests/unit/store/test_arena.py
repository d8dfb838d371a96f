"""Tests of the arena: read-only sharing, size sealing, huge pages, and errors for unavailable memory."""

from __future__ import annotations

import ctypes
import errno
import gc
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pkv import _native, memfd
from p2pkv.errors import ConfigError, InvalidArgument, LocalProtocolError
from p2pkv.store import arena as arena_module
from p2pkv.store.arena import Arena, ArenaPages
from p2pkv.store.memory import available_memory, free_huge_pages, has_large_base_pages
from p2pkv.store.prefault import make_pages

MIB = 1 << 20


@pytest.fixture
def arena() -> Iterator[Arena]:
    made = Arena.create(4 * MIB)
    yield made
    made.close()


def fake_host(tmp_path: Path, *, available_kb: int = 1 << 30, free_huge: int = 0, shmem: str = "[never]") -> Path:
    for name, text in {
        "proc/meminfo": f"MemAvailable: {available_kb} kB\n",
        "sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages": f"{free_huge}\n",
        "sys/kernel/mm/transparent_hugepage/hpage_pmd_size": f"{2 * MIB}\n",
        "sys/kernel/mm/transparent_hugepage/shmem_enabled": f"{shmem}\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def test_views_are_zero_copy(arena: Arena) -> None:
    assert arena.capacity_bytes == 4 * MIB
    view = arena.view(4096, 5)
    view[:] = b"hello"
    assert bytes(arena.view(4096, 5)) == b"hello"
    assert ctypes.string_at(arena.base_address + 4096, 5) == b"hello"
    assert os.pread(arena.fd, 5, 4096) == b"hello"
    assert len(arena.view(0, 0)) == 0
    view.release()


@pytest.mark.parametrize(("offset", "length"), [(-1, 1), (0, -1), (4 * MIB, 1), (0, 4 * MIB + 1), (1 << 62, 1 << 62)])
def test_out_of_range_view_is_rejected(arena: Arena, offset: int, length: int) -> None:
    with pytest.raises(InvalidArgument, match="outside"):
        arena.view(offset, length)


def test_capacity_is_rounded_down_to_pages() -> None:
    made = Arena.create(3 * MIB + mmap.PAGESIZE + 1000, huge="none")
    assert made.capacity_bytes == 3 * MIB + mmap.PAGESIZE
    made.close()


def test_engines_see_what_is_written_and_cannot_write(arena: Arena) -> None:
    fd = arena.readonly_fd()
    try:
        assert not os.get_inheritable(fd)
        with mmap.mmap(fd, arena.capacity_bytes, mmap.MAP_SHARED, mmap.PROT_READ) as seen:
            arena.view(0, 3)[:] = b"abc"
            assert seen[:3] == b"abc"
        with pytest.raises(PermissionError):
            mmap.mmap(fd, arena.capacity_bytes, mmap.MAP_SHARED, mmap.PROT_READ | mmap.PROT_WRITE)
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.write(fd, b"x")
    finally:
        os.close(fd)


def test_arena_size_is_sealed(arena: Arena) -> None:
    for size in (0, 2 * MIB, 8 * MIB):
        with pytest.raises(PermissionError):
            os.ftruncate(arena.fd, size)
    fd = arena.readonly_fd()
    with pytest.raises(OSError, match="Invalid argument"):
        os.ftruncate(fd, 0)
    os.close(fd)


@pytest.fixture
def without_collapse(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a kernel before 6.1, which uses huge pages for shared memory only if the system settings say so."""
    monkeypatch.setattr(arena_module, "_collapse", lambda address, length: False)


@pytest.mark.parametrize("huge", ["auto", "thp", "none"])
def test_an_arena_larger_than_memory_is_refused_before_it_is_made(tmp_path: Path, huge: str) -> None:
    root = fake_host(tmp_path, available_kb=1024, shmem="[advise]")
    with pytest.raises(ConfigError, match="larger than the memory that is available") as caught:
        Arena.create(2 * MIB, huge=huge, root=root)  # type: ignore[arg-type]
    assert caught.value.hint
    assert caught.value.context["available_bytes"] == MIB


def test_an_arena_larger_than_this_host_is_refused() -> None:
    with pytest.raises(ConfigError, match="larger than the memory"):
        Arena.create(available_memory().bytes * 2)


@pytest.mark.parametrize("capacity", [0, 4095, -1])
def test_empty_arena_is_rejected(capacity: int) -> None:
    with pytest.raises(ConfigError, match="smaller than one memory page"):
        Arena.create(capacity)


def test_an_unknown_page_mode_is_refused_with_the_known_ones() -> None:
    with pytest.raises(ConfigError, match="auto, huge, thp, none"):
        Arena.create(MIB, huge="large")  # type: ignore[arg-type]


def test_missing_hugetlb_pages_error_has_hint(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="1 huge pages of 2 MiB are free, 4 are needed") as caught:
        Arena.create(8 * MIB, huge="huge", root=fake_host(tmp_path, free_huge=1))
    assert "vm.nr_hugepages=4" in caught.value.hint


@pytest.mark.usefixtures("without_collapse")
def test_disabled_thp_error_has_hint(tmp_path: Path) -> None:
    gc.collect()  # earlier tests' garbage must not close descriptors meanwhile
    before = os.listdir("/proc/self/fd")
    with pytest.raises(ConfigError, match="transparent huge pages are disabled") as caught:
        Arena.create(8 * MIB, huge="thp", root=fake_host(tmp_path))
    assert "shmem_enabled" in caught.value.hint
    assert os.listdir("/proc/self/fd") == before


@pytest.mark.usefixtures("without_collapse")
def test_auto_falls_back_to_small_pages_and_says_why(tmp_path: Path) -> None:
    made = Arena.create(4 * MIB, root=fake_host(tmp_path))
    assert (made.backing.pages, made.backing.page_bytes) == (ArenaPages.SMALL, mmap.PAGESIZE)
    assert "0 huge pages" in made.backing.note
    assert "shmem_enabled" in made.backing.note
    made.close()


def test_auto_takes_transparent_huge_pages_where_they_are_allowed(tmp_path: Path) -> None:
    made = Arena.create(4 * MIB, root=fake_host(tmp_path, shmem="[advise]"))
    assert made.backing.pages is ArenaPages.THP
    made.close()


@pytest.mark.usefixtures("without_collapse")
def test_hugetlb_mapping_failure_falls_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another process may take the pages between reading the free count and mapping."""
    real = memfd.create

    def refuse(name: str, **options: bool) -> int:
        if options.get("huge_page_bytes"):
            raise OSError(errno.ENOMEM, "Cannot allocate memory")
        return real(name, **options)

    monkeypatch.setattr(memfd, "create", refuse)
    root = fake_host(tmp_path, free_huge=100)
    made = Arena.create(4 * MIB, root=root)
    assert made.backing.pages is ArenaPages.SMALL
    assert "Cannot allocate memory" in made.backing.note
    made.close()
    with pytest.raises(ConfigError, match="Cannot allocate memory"):
        Arena.create(4 * MIB, huge="huge", root=root)


def test_missing_memfd_raises_config_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(name: str, **options: bool) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(memfd, "create", refuse)
    with pytest.raises(ConfigError, match="cannot create the arena: Function not implemented"):
        Arena.create(MIB)


def test_a_memfd_that_cannot_be_mapped_leaves_no_descriptor_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(fd: int, length: int) -> _native.Mapping:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    monkeypatch.setattr(arena_module, "_map", refuse)
    gc.collect()  # earlier tests' garbage must not close descriptors meanwhile
    before = os.listdir("/proc/self/fd")
    with pytest.raises(ConfigError, match="cannot create the arena"):
        Arena.create(MIB, huge="none")
    assert os.listdir("/proc/self/fd") == before


def test_dropped_arena_closes_its_descriptor() -> None:
    made = Arena.create(MIB, huge="none")
    link = Path(f"/proc/self/fd/{made.fd}")
    assert link.is_symlink()
    del made
    assert not link.is_symlink()


@pytest.mark.skipif(free_huge_pages() < 4, reason="no free huge pages are reserved on this host")
def test_huge_pages_are_used_where_they_are_reserved() -> None:
    before = free_huge_pages()
    made = Arena.create(8 * MIB + 5000, huge="huge")
    assert made.backing.pages is ArenaPages.HUGETLB
    assert made.capacity_bytes == 8 * MIB
    assert free_huge_pages() == before - 4  # reserved by the mapping, so that no access can fail
    assert make_pages(made.fd, made.capacity_bytes, made.capacity_bytes, 1, huge=False, rest=False) == 0
    made.view(8 * MIB - 1, 1)[:] = b"x"
    fd = made.readonly_fd()
    with mmap.mmap(fd, made.capacity_bytes, mmap.MAP_SHARED, mmap.PROT_READ) as seen:
        assert seen[-1:] == b"x"
    os.close(fd)
    made.close()
    assert free_huge_pages() == before


def pmd_mapped_kib(arena: Arena) -> int:
    areas = Path("/proc/self/smaps").read_text().split(f"\n{arena.base_address:x}-")[1]
    return int(next(line for line in areas.splitlines() if line.startswith("ShmemPmdMapped:")).split()[1])


@pytest.mark.skipif(has_large_base_pages(), reason="this kernel collapses only into pages above 2 MiB")
@pytest.mark.parametrize("setting", ["[never]", "[advise]"])
def test_huge_pages_are_used_despite_system_setting(tmp_path: Path, setting: str) -> None:
    made = Arena.create(64 * MIB, root=fake_host(tmp_path, shmem=setting))
    if made.backing.pages is not ArenaPages.THP:
        made.close()
        pytest.skip("THIS KERNEL DOES NOT COLLAPSE SHARED MEMORY (MADV_COLLAPSE, since Linux 6.1)")
    content = os.urandom(5 * MIB)
    made.view(3 * MIB, len(content))[:] = content
    assert make_pages(made.fd, made.capacity_bytes, made.capacity_bytes, 2, huge=True, rest=False) == 0
    assert not any(bytes(made.view(0, made.capacity_bytes)[:: 1 * MIB])[:3])  # mapped here, too, once they are touched
    assert pmd_mapped_kib(made) == 64 << 10
    assert made.view(3 * MIB, len(content)) == content
    made.close()


def test_closing_is_final_idempotent_and_returns_the_memory() -> None:
    made = Arena.create(MIB)
    fd, address = made.fd, made.base_address
    made.close()
    made.close()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)
    assert f"{address:x}-" not in Path("/proc/self/maps").read_text()
    with pytest.raises(LocalProtocolError, match="closed"):
        made.view(0, 1)


def test_closing_under_a_view_leaves_the_view_readable() -> None:
    made = Arena.create(MIB)
    view = made.view(0, 4)
    view[:] = b"live"
    made.close()
    assert bytes(view) == b"live"


def test_the_arena_is_left_out_of_core_dumps(arena: Arena) -> None:
    area = Path("/proc/self/smaps").read_text().split(f"\n{arena.base_address:x}-")[1]
    flags = area.partition("VmFlags:")[2].splitlines()[0]
    assert "dd" in flags.split()
