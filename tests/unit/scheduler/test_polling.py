"""What watching its engines costs the router, on a clock that jumps to the next timer."""

from __future__ import annotations

import asyncio
import selectors
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pkv.scheduler import engine_client
from p2pkv.scheduler.engine_client import EngineClient
from p2pkv.scheduler.fleet import Fleet
from p2pkv.wire.peer import Vitals

Run = Callable[[Awaitable[Any]], Any]


class Clock(selectors.DefaultSelector):
    """Waiting takes no time, and moves it."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        self.now += timeout or 0.0
        return []


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    clock = Clock()
    loop = asyncio.SelectorEventLoop(clock)

    def run(work: Awaitable[Any]) -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda: clock.now)
            return loop.run_until_complete(work)

    yield run
    loop.close()


class Engines(EngineClient):
    """Any number of engines that serve "m" and answer at once. ``asked``: when, by the path's last part."""

    def __init__(self) -> None:
        self.asked: dict[str, list[float]] = {"metrics": [], "models": []}
        self.dead = False

    async def get(self, url: str, *, within_s: float) -> bytes:
        self.asked[url.rpartition("/")[2]].append(time.monotonic())
        if self.dead:
            raise ConnectionRefusedError
        return b'{"data": [{"id": "m"}]}'


def watch(run: Run, fleet: Fleet, seconds: float, each_step: Callable[[], Awaitable[None]] | None = None) -> None:
    async def watching() -> None:
        fleet.start()
        try:
            while time.monotonic() < seconds:
                await asyncio.sleep(0.1)
                if each_step is not None:
                    await each_step()
        finally:
            await fleet.stop()

    run(watching())


def fleet_of(size: int, engines: Engines, **more: Any) -> Fleet:
    return Fleet([f"http://engine-{number}:8000={number + 1:x}" for number in range(size)], engines, **more)


@pytest.mark.parametrize(("size", "per_s"), [(10, 20), (640, 250)])
def test_scrapes_are_twice_a_second_for_each_engine_and_bounded_for_all(run: Run, size: int, per_s: int) -> None:
    engines = Engines()
    watch(run, fleet_of(size, engines), 10.0)
    by_second = Counter(int(at) for at in engines.asked["metrics"])
    assert [by_second[second] for second in range(1, 10)] == pytest.approx([per_s] * 9, rel=0.3)


def test_requests_for_an_unknown_model_cause_a_bounded_number_of_listings(run: Run) -> None:
    engines = Engines()
    fleet = fleet_of(640, engines)
    watch(run, fleet, 9.0, fleet.list_models)
    assert len(engines.asked["models"]) < 10 * 500


def test_engines_stay_usable_between_slow_scrapes(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.scheduler.fleet.SCRAPES_PER_S", 1)
    fleet = fleet_of(20, Engines())

    async def check() -> None:
        assert len(fleet.usable("m")) == 20

    watch(run, fleet, 60.0, check)


def test_dead_engines_stay_the_last_choice_between_slow_scrapes(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.scheduler.fleet.SCRAPES_PER_S", 1)
    engines = Engines()
    engines.dead = True
    fleet = fleet_of(5, engines)

    async def check() -> None:
        assert all(each.paused(time.monotonic()) for each in fleet.all)

    watch(run, fleet, 20.0, check)


def test_read_rates_are_rebuilt_only_from_new_vitals(run: Run) -> None:
    def vitals(link_bytes_per_s: int) -> Vitals:
        return Vitals("1.0.0", 0, 0, 0, 0, 0, 0, 0, 0, 0, [], link_bytes_per_s=link_bytes_per_s)

    first, second, seen = vitals(1_000), vitals(2_000), {}
    fleet = fleet_of(1, Engines(), vitals=lambda node: first if time.monotonic() < 3 else second)

    async def note() -> None:
        seen[id(fleet.all[0].reads)] = fleet.all[0].reads

    watch(run, fleet, 6.0, note)
    assert [reads.peers.bytes_per_s for reads in seen.values()] == [1_000, 2_000]


def test_the_key_file_is_read_again_only_after_a_while(run: Run, tmp_path: Path) -> None:
    path, sent = tmp_path / "key", []

    class Recording(EngineClient):
        async def _whole(self, method: str, url: str, data: object, authorization: str, within_s: float) -> bytes:
            sent.append(authorization)
            return b""

    async def rotate() -> None:
        path.write_text("old")
        client = Recording(key_file=str(path))
        path.write_text("new")
        await client.get("http://engine:8000/metrics", within_s=1.0)
        assert sent == ["Bearer old"]
        await asyncio.sleep(engine_client.KEY_S)
        await client.get("http://engine:8000/metrics", within_s=1.0)

    run(rotate())
    assert sent == ["Bearer old", "Bearer new"]
