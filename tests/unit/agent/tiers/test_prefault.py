"""The arena's pages are prefaulted in the background."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Iterator

import pytest

from p2pkv.agent.tiers import prefault
from p2pkv.agent.tiers.prefault import Prefaulter
from p2pkv.store.arena import Arena, ArenaPages
from p2pkv.store.memory import AvailableMemory
from p2pkv.store.prefault import make_pages

MIB = 1 << 20


@pytest.fixture(params=["auto", "none"])
def arena(request: pytest.FixtureRequest) -> Iterator[Arena]:
    made = Arena.create(48 * MIB, huge=request.param)
    yield made
    made.close()


def present_bytes(arena: Arena) -> int:
    """Return the bytes of memory that are allocated to the arena."""
    return os.fstat(arena.fd).st_blocks * 512


async def _eventually(arena: Arena, wanted_bytes: int) -> None:
    deadline = time.monotonic() + 20
    while present_bytes(arena) < wanted_bytes:
        assert time.monotonic() < deadline, present_bytes(arena)
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(("wanted", "made_bytes"), [("100%", 48 * MIB), ("50%", 24 * MIB), ("32MiB", 32 * MIB)])
async def test_requested_size_is_prefaulted(arena: Arena, wanted: str, made_bytes: int) -> None:
    populator = Prefaulter(arena, wanted)
    populator.start()
    await _eventually(arena, made_bytes)
    assert populator._task is not None
    await populator._task
    await populator.stop()
    assert made_bytes <= present_bytes(arena) <= made_bytes + 2 * MIB  # creating an arena may try one huge page


async def test_zero_prefaults_nothing(arena: Arena) -> None:
    populator = Prefaulter(arena, "0")
    populator.start()
    await populator.stop()
    assert present_bytes(arena) <= 2 * MIB


async def test_auto_stops_when_memory_is_low(
    arena: Arena, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(prefault, "available_memory", lambda: AvailableMemory(24 << 30, "MemAvailable", 100 << 30))
    caplog.set_level(logging.INFO)
    populator = Prefaulter(arena, "auto")
    populator.start()
    assert populator._task is not None
    await populator._task
    assert present_bytes(arena) < arena.capacity_bytes
    assert "memory is low" in caplog.text


async def test_spawn_failure_is_only_logged(
    arena: Arena, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(prefault.sys, "executable", "/nowhere/python")
    populator = Prefaulter(arena, "100%")
    populator.start()
    assert populator._task is not None
    await populator._task
    await populator.stop()
    assert "cannot prefault the arena" in caplog.text


async def test_stop_does_not_wait_for_prefaulting() -> None:
    arena = Arena.create(4096 * MIB)
    populator = Prefaulter(arena, "100%")
    populator.start()
    await _eventually(arena, 16 * MIB)
    await populator.stop()
    present = present_bytes(arena)
    assert present < arena.capacity_bytes
    await asyncio.sleep(0.1)
    assert present_bytes(arena) == present
    arena.close()


def test_prefault_preserves_concurrent_writes(arena: Arena) -> None:
    huge = arena.backing.pages is ArenaPages.THP
    results: list[int] = []

    def make() -> None:
        results.extend(make_pages(arena.fd, arena.capacity_bytes, 4 * MIB, 2, huge=huge, rest=False) for _ in range(20))

    thread = threading.Thread(target=make)
    thread.start()
    for i in range(1024):
        arena.view(i * 4096, 8)[:] = i.to_bytes(8, "little")
    thread.join()
    assert results == [0] * 20
    assert all(int.from_bytes(arena.view(i * 4096, 8), "little") == i for i in range(1024))
