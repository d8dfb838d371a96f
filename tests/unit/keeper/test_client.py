"""An agent's side of kept memory, with a real keeper on a thread."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import threading
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest

from p2pkv import fence
from p2pkv.cli.checks import needed
from p2pkv.cli.checks.base import Check, Status, run_checks
from p2pkv.config import Config, Store
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.keeper import kept, protocol, room, startup
from p2pkv.keeper.client import KeptMemory
from p2pkv.keeper.protocol import KeeperUnavailable
from p2pkv.store import prefault
from p2pkv.store.memory import AvailableMemory
from tests.cluster.agents import eventually, until
from tests.cluster.keepers import WAIT_S, keeper_thread

MIB = 1 << 20
Patch = pytest.MonkeyPatch
Log = pytest.LogCaptureFixture


@pytest.fixture(autouse=True)
def _log_waits(caplog: Log, monkeypatch: Patch) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(room, "UNMAP_S", 600)


@pytest.fixture
def gate(monkeypatch: Patch) -> threading.Event:
    """An event that prefaulting waits for."""
    opened = threading.Event()

    def make_pages(*numbers: int, **options: Any) -> int:
        eventually(lambda: opened.is_set() or options["cancelled"](), 120)
        return prefault.make_pages(*numbers, **options)

    monkeypatch.setattr(kept, "make_pages", make_pages)
    return opened


def start(path: str, capacity: str = "2MiB", huge_pages: Any = "none") -> asyncio.Task[KeptMemory]:
    return asyncio.create_task(KeptMemory.open(Store(keeper=path, capacity=capacity, huge_pages=huge_pages)))


async def engine_of_dead_agent(path: str) -> Any:
    with closing(await start(path)) as memory:
        memory.arena.view(0, 4)[:] = b"held"
        return os.fdopen(memory.arena.readonly_fd(), "rb", buffering=0)


def status(path: str) -> protocol.Status:
    return protocol.query(path, WAIT_S)


def set_available(monkeypatch: Patch, count: int) -> None:
    for module in kept, needed:
        monkeypatch.setattr(module, "available_memory", lambda: AvailableMemory(count, "MemAvailable"))


async def test_next_agent_adopts_the_arena_and_the_files(keeper: str) -> None:
    with closing(await start(keeper)) as memory:
        assert (memory.run, memory.adopted, memory.kept) == (1, False, True) and memory.cold_reason
        memory.arena.view(0, 2)[:] = b"kv"
        for name in "ab":
            os.write(memory.file(name), name.encode())
    with closing(await start(keeper, "2048KiB")) as memory:
        assert (memory.run, memory.adopted, memory.cold_reason) == (2, True, "")
        assert memory.arena.view(0, 2) == b"kv" and not fence.is_active(memory.arena.fd, 1, 1)
        assert {name: os.pread(memory.file(name), 9, 0) for name in memory.names} == {"a": b"a", "b": b"b"}
        assert not os.get_inheritable(memory.file("a"))
        await memory.discard("a test")
        assert (memory.run, memory.cold_reason, memory.names) == (1, "a test", [])
        assert memory.arena.view(0, 2) == b"\0\0"


async def test_names_are_checked_and_limited(keeper: str) -> None:
    with closing(await start(keeper)) as memory:
        for name in "arena", "owner", "", "a\n":
            with pytest.raises(InvalidArgument, match="invalid name"):
                memory.file(name)
        with pytest.raises(InvalidArgument, match="too many"):
            for number in range(protocol.FILES_MAX):
                memory.file(f"{number:064}")
                status(keeper)  # descriptors in transit count against the limit on open files
    with closing(await start(keeper)) as memory:
        assert len(memory.names) == protocol.FILES_MAX - 2


@pytest.mark.parametrize("settings", [("4MiB", "none"), ("2MiB", "auto")])
async def test_changed_settings_start_cold(keeper: str, settings: tuple[str, str], caplog: Log) -> None:
    (await start(keeper)).close()
    with closing(await start(keeper, *settings)) as memory:
        assert not memory.adopted and memory.cold_reason in caplog.text
        assert "changed from store.capacity=2097152 store.huge_pages=none to" in memory.cold_reason


async def test_percentage_is_evaluated_once(keeper: str, monkeypatch: Patch) -> None:
    for run, available in (1, 8 * MIB), (2, 6 * MIB):
        set_available(monkeypatch, available)
        with closing(await start(keeper, "25%")) as memory:
            assert (memory.run, memory.arena.capacity_bytes) == (run, 2 * MIB)


@pytest.mark.parametrize(("record", "run"), [(b"p2pkvOW1\x07" + bytes(15), 8), (b"p2pkvOW2\x07" + bytes(15), 1)])
async def test_only_a_known_owner_record_is_adopted(keeper: str, record: bytes, run: int) -> None:
    with closing(await start(keeper)) as memory:
        os.pwrite(memory._files["owner"], record, 0)
    with closing(await start(keeper)) as memory:
        assert memory.run == run


async def test_stale_set_of_files_is_not_adopted(keeper: str, monkeypatch: Patch) -> None:
    with closing(await start(keeper)) as memory:
        monkeypatch.setattr(memory._link, "send", Mock(side_effect=BlockingIOError))
        memory.file("a")
        assert not memory.kept
    with closing(await start(keeper)) as memory:
        assert "did not receive all files" in memory.cold_reason


async def test_absent_keeper_is_awaited_for_a_limited_time(path: str, monkeypatch: Patch, caplog: Log) -> None:
    starting = start(path)
    await until(lambda: "waiting for the keeper at" in caplog.text)
    with keeper_thread(path):
        (await starting).close()
    monkeypatch.setattr(startup, "WAIT_S", 0)
    with pytest.raises(KeeperUnavailable, match="cannot reach the keeper"):
        await start(path)


async def test_keeper_replaced_just_before_shutdown_gets_the_memory(path: str) -> None:
    with keeper_thread(path):
        memory = await start(path)
        assert fence.is_kept(memory.arena.fd)
    assert not fence.is_kept(memory.arena.fd)
    with keeper_thread(path):
        memory.close()
        with closing(await start(path)) as memory:
            assert memory.run == 2 and fence.is_kept(memory.arena.fd)


async def test_second_agent_cannot_take_or_discard_the_memory(keeper: str, monkeypatch: Patch) -> None:
    with closing(await start(keeper)) as memory:
        with monkeypatch.context() as patch, pytest.raises(KeeperUnavailable, match="another agent owns"):
            patch.setattr(startup, "WAIT_S", 0)
            await start(keeper, "4MiB")
        os.unlink(f"{keeper}.agent")
        monkeypatch.setattr(room, "UNMAP_S", 0)
        with pytest.raises(KeeperUnavailable, match="another agent owns"):
            await start(keeper, "4MiB")
        assert fence.is_kept(memory.arena.fd)


@pytest.mark.parametrize(("mib", "arenas"), [(2, 1), (4, 2)])
async def test_agent_dies_while_the_keeper_prefaults(
    keeper: str, gate: threading.Event, caplog: Log, monkeypatch: Patch, mib: int, arenas: int
) -> None:
    monkeypatch.setattr(prefault, "STEP_BYTES", MIB // 2)
    monkeypatch.setattr(prefault, "WINDOW_BYTES", MIB)
    first = start(keeper)
    await until(lambda: "prefault the arena: 0 of" in caplog.text)
    first.cancel()
    second = start(keeper, f"{mib}MiB")
    await until(lambda: second.done() or caplog.text.count("prefault the arena: 0 of") > 1)
    assert not second.done()
    gate.set()
    with closing(await second) as memory:
        assert not memory.adopted and os.fstat(memory.arena.fd).st_blocks * 512 == mib * MIB
    assert caplog.text.count("prefaulting a new arena") == arenas


@pytest.mark.usefixtures("gate")
async def test_keepers_that_keep_dying_end_the_wait(path: str) -> None:
    starting = start(path)
    for _ in range(startup.CREATES_MAX):
        with keeper_thread(path):
            await asyncio.to_thread(eventually, lambda: status(path).creating, WAIT_S)
    with keeper_thread(path), pytest.raises(KeeperUnavailable, match="exited 3 times"):
        await starting


async def test_failed_prefault_is_reported_and_retried_at_the_next_start(keeper: str, monkeypatch: Patch) -> None:
    with monkeypatch.context() as patch, pytest.raises(KeeperUnavailable, match=os.strerror(errno.ENOMEM)):
        patch.setattr(kept, "make_pages", lambda *_, **__: errno.ENOMEM)
        await start(keeper)
    assert status(keeper).arena_bytes == 0
    (await start(keeper)).close()


@pytest.mark.usefixtures("gate")
async def test_stalled_prefault_ends_the_wait(keeper: str, monkeypatch: Patch) -> None:
    monkeypatch.setattr(startup, "STALL_S", 0)
    with pytest.raises(KeeperUnavailable, match="stalled"):
        await start(keeper)


async def test_cold_start_waits_for_the_old_arena_across_keepers(path: str) -> None:
    with keeper_thread(path):
        engine = await engine_of_dead_agent(path)
        starting = start(path, "4MiB")
        await asyncio.to_thread(eventually, lambda: status(path).discarded_bytes, WAIT_S)
        assert not fence.is_kept(engine.fileno())
    with keeper_thread(path):
        with engine:
            await asyncio.to_thread(eventually, lambda: status(path).discarded_bytes == 2 * MIB, WAIT_S)
            assert status(path).arena_bytes == 0 and engine.read(4) == b"held"
        (await starting).close()
        assert (status(path).arena_bytes, status(path).discarded_bytes) == (4 * MIB, 0)


async def test_keeper_gets_time_to_free_a_large_arena(keeper: str, monkeypatch: Patch, caplog: Log) -> None:
    def slow_discard(files: kept.KeptFiles, arenas: Any) -> None:
        monkeypatch.setattr(startup, "WAIT_S", 0.001)
        caplog.clear()
        eventually(lambda: starting.done() or caplog.text.count("does not reply") > 1, WAIT_S)
        monkeypatch.undo()
        files.discard(arenas)

    (await start(keeper)).close()
    monkeypatch.setattr(startup, "LOG_S", 0.01)
    monkeypatch.setattr(room, "UNMAP_BYTES_PER_S", 1)
    monkeypatch.setattr(kept.KeptFiles, "discard", slow_discard)
    starting = start(keeper, "4MiB")
    (await starting).close()


async def test_hold_that_outlasts_the_wait_needs_room_for_both(keeper: str, monkeypatch: Patch, caplog: Log) -> None:
    with await engine_of_dead_agent(keeper) as engine:
        monkeypatch.setattr(room, "UNMAP_S", 0)
        monkeypatch.setattr(kept, "memory_limit", lambda: 5 * MIB)
        for _ in range(2):  # the keeper remembers the old arena for the next agent
            with pytest.raises(KeeperUnavailable, match="still maps the old arena of 2 MiB"):
                await start(keeper, "4MiB")
        assert status(keeper).arena_bytes == 0
        (await start(keeper, "3MiB")).close()
        assert "creating a second one" in caplog.text and engine.read(4) == b"held"
    await asyncio.to_thread(eventually, lambda: not status(keeper).discarded_bytes, WAIT_S)


async def test_start_waits_for_free_memory(keeper: str, monkeypatch: Patch, caplog: Log) -> None:
    set_available(monkeypatch, MIB)
    starting = start(keeper)
    await until(lambda: "waiting for 2 MiB of free memory" in caplog.text)
    set_available(monkeypatch, 2 * MIB)
    (await starting).close()
    monkeypatch.setattr(room, "UNMAP_S", 0)
    with pytest.raises(KeeperUnavailable, match="too little free memory"):
        await start(keeper, "4MiB")


@pytest.mark.parametrize(("capacity", "error"), [("900TiB", "memory limit"), ("100", "one memory page")])
async def test_impossible_capacity_does_not_cost_the_cache(keeper: str, capacity: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        await start(keeper, capacity)
    (await start(keeper)).close()
    with pytest.raises(ConfigError, match=error):
        await start(keeper, capacity)
    with closing(await start(keeper)) as memory:
        assert memory.adopted


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"capacity": "2MiB", "huge_pages": "huge"}, "too few free huge pages"),
        ({"capacity": "8MiB"}, "too little free memory"),
        ({"capacity": "1MiB", "extent": "2MiB"}, "at most store.capacity"),
    ],
)
async def test_arena_that_cannot_be_used_does_not_cost_the_cache(
    keeper: str, monkeypatch: Patch, caplog: Log, settings: dict[str, Any], error: str
) -> None:
    set_available(monkeypatch, 2 * MIB)
    monkeypatch.setattr(kept, "free_huge_pages", lambda: 0)
    monkeypatch.setattr(room, "UNMAP_S", 0)
    (await start(keeper)).close()
    with pytest.raises((ConfigError, KeeperUnavailable), match=error):
        await KeptMemory.open(Store(keeper=keeper, **settings))
    assert "the settings changed" not in caplog.text
    with closing(await start(keeper)) as memory:
        assert memory.adopted


async def test_doctor_counts_the_memory_that_the_keeper_has(path: str, monkeypatch: Patch) -> None:
    def check(capacity: str, ask: bool = True) -> Check:
        config = Config(store=Store(keeper=path, capacity=capacity, huge_pages="none"))
        checks = needed.startup_checks(config, ask=ask)
        arena, pages = run_checks(each for each in checks if each[1] in ("arena", "huge pages"))
        assert pages.status is not Status.FAIL
        return arena

    with keeper_thread(path):
        (await start(path)).close()
        set_available(monkeypatch, MIB)
        assert check("2MiB").status is not Status.FAIL and "kept by the keeper" in check("2MiB").value
        assert check("3MiB").status is Status.WARN and "empty the memory tier" in check("3MiB").hint
        assert check("4MiB").status is Status.FAIL
    assert check("2MiB").status is Status.FAIL and "cannot reach the keeper" in check("2MiB").value
    assert check("2MiB", ask=False).status is Status.OK
