"""Tests of how the router probes its engines, under a virtual clock that jumps to the next timer."""

from __future__ import annotations

import asyncio
import json
import selectors
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from p2pkv.scheduler.engines.client import EngineClient
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.fleet import Fleet
from p2pkv.wire.peer import NodeStats

Run = Callable[[Awaitable[Any]], Any]


class Clock(selectors.DefaultSelector):
    """A selector that advances a virtual clock instead of waiting."""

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
    """Fake engines that serve model "m" without delay. ``requested_at``: request times by last path segment."""

    def __init__(self) -> None:
        self.requested_at: dict[str, list[float]] = {"metrics": [], "models": [], "is_paused": []}
        self.dead = False

    async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
        self.requested_at[url.rpartition("/")[2]].append(time.monotonic())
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
    by_second = Counter(int(at) for at in engines.requested_at["metrics"])
    assert [by_second[second] for second in range(1, 10)] == pytest.approx([per_s] * 9, rel=0.3)


@pytest.mark.parametrize(
    ("error", "failures", "is_kept"),
    [(TimeoutError, 1, True), (TimeoutError, 2, False), (ConnectionRefusedError, 1, False)],
)
def test_gpu_memory_outlasts_only_one_missed_scrape(
    run: Run, error: type[OSError], failures: int, is_kept: bool
) -> None:
    capacities: list[float] = []

    class Failing(Engines):
        async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
            if not url.endswith("/metrics"):
                return await super().get(url, within_s=within_s)
            capacities.append(fleet.all[0].memory.capacity_tokens)
            if len(capacities) > 1:
                raise error
            return b"sglang:max_total_num_tokens 1000\nsglang:token_usage 1"

    fleet = fleet_of(1, Failing())
    watch(run, fleet, 5.0)
    assert capacities[1] == 1_000
    assert bool(capacities[1 + failures]) == is_kept


def test_requests_for_an_unknown_model_cause_a_bounded_number_of_listings(run: Run) -> None:
    engines = Engines()
    fleet = fleet_of(640, engines)
    watch(run, fleet, 9.0, fleet.list_models)
    assert len(engines.requested_at["models"]) < 10 * 500


def test_engines_stay_usable_between_slow_scrapes(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.scheduler.engines.fleet.SCRAPES_PER_S", 1)
    fleet = fleet_of(20, Engines())

    async def check() -> None:
        assert len(fleet.usable("m")) == 20

    watch(run, fleet, 60.0, check)


def test_dead_engines_stay_the_last_choice_between_slow_scrapes(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pkv.scheduler.engines.fleet.SCRAPES_PER_S", 1)
    engines = Engines()
    engines.dead = True
    fleet = fleet_of(5, engines)

    async def check() -> None:
        assert all(each.paused(time.monotonic()) for each in fleet.all)

    watch(run, fleet, 20.0, check)


def test_read_rates_are_rebuilt_only_from_new_stats(run: Run) -> None:
    def vitals(link_bytes_per_s: int) -> NodeStats:
        return NodeStats("1.0.0", 0, 0, 0, 0, 0, 0, 0, 0, 0, [], link_bytes_per_s=link_bytes_per_s)

    first, second, seen = vitals(1_000), vitals(2_000), {}
    fleet = fleet_of(1, Engines(), node_stats=lambda node: first if time.monotonic() < 3 else second)

    async def note() -> None:
        seen[id(fleet.all[0].reads)] = fleet.all[0].reads

    watch(run, fleet, 6.0, note)
    assert [reads.peers.bytes_per_s for reads in seen.values()] == [1_000, 2_000]


async def test_requests_carry_the_last_valid_key(tmp_path: Path) -> None:
    path, sent = tmp_path / "key", []

    class Recording(EngineClient):
        async def _request_body(
            self, method: str, url: str, data: object, authorization: str, within_s: float
        ) -> bytes:
            sent.append(authorization)
            return b""

    path.write_text("old")
    client = Recording(key_file=str(path))
    for content in ("not a key", "new"):
        path.write_text(content)
        await client.key.refresh()
        await client.get("http://engine:8000/metrics", within_s=1.0)
    assert sent == ["Bearer old", "Bearer new"]


class SlowEngines(Engines):
    """Engines that take ``lag_s`` for every response."""

    lag_s = 0.0

    async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
        await asyncio.wait_for(asyncio.sleep(self.lag_s), within_s)
        return await super().get(url, within_s=within_s)


@pytest.mark.parametrize("lag_s", [2.5, 8.0, 100.0])
def test_an_engine_that_is_slow_to_answer_probes_still_gets_requests(run: Run, lag_s: float) -> None:
    engines = SlowEngines()
    fleet = fleet_of(1, engines)

    async def check() -> None:
        engines.lag_s = lag_s
        assert fleet.reachable and (await fleet.candidates("m")).preferred == fleet.all

    watch(run, fleet, 200.0, check)


@pytest.mark.parametrize("lags_s", [(2.1, 1.9), (4.9, 5.1)])
def test_slow_routes_are_logged_once(run: Run, lags_s: tuple[float, float], caplog: pytest.LogCaptureFixture) -> None:
    fleet = fleet_of(1, engines := SlowEngines())

    async def vary() -> None:
        engines.lag_s = lags_s[int(time.monotonic()) // 15 % 2] if time.monotonic() < 80 else 0.0

    watch(run, fleet, 100.0, vary)
    assert (caplog.text.count("/metrics"), caplog.text.count("/v1/models"), fleet.faults) == (1, 1, [])


def test_the_fleet_is_complete_once_every_engine_has_answered_or_is_slow(run: Run) -> None:
    engines, complete = SlowEngines(), {}
    engines.lag_s = 20.0
    fleet = fleet_of(1, engines)

    async def note() -> None:
        complete[round(time.monotonic())] = fleet.complete

    watch(run, fleet, 4.0, note)
    assert (complete[1], complete[3]) == (False, True)
    assert fleet.all[0].paused(4.0), "it is the last choice meanwhile"


class SGLangs(Engines):
    """Engines that answer to any model name. ``models``: what each lists, by its number."""

    def __init__(self, *models: list[str]) -> None:
        super().__init__()
        self.models = models

    async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
        base, *adapters = self.models[int(url.split("-")[1][0])]
        listed = [{"id": base, "owned_by": "sglang"}, *({"id": each, "parent": base} for each in adapters)]
        return json.dumps({"data": listed}).encode()


def test_a_model_whose_last_engine_has_left_is_not_sent_to_another_models_engine(run: Run) -> None:
    fleet = fleet_of(2, SGLangs(["m"], ["other"]))
    watch(run, fleet, 1.0)
    del fleet.all[1]
    fleet._cached.clear()
    assert run(fleet.candidates("other")) == ([], []) and fleet.has_served("other")
    assert run(fleet.candidates("default")).preferred == fleet.all


def test_served_model_name_stays_routable_while_another_engine_starts(run: Run) -> None:
    fleet = fleet_of(1, SGLangs(["m"]))
    watch(run, fleet, 1.0)
    fleet.served_unlisted("default")
    fleet.all.append(starting := Endpoint("http://starting:8000"))
    starting.down = True
    assert [run(fleet.candidates(name)).preferred for name in ("default", "new")] == [fleet.all[:1], []]


def test_an_adapter_of_sglang_goes_to_the_engines_that_have_it(run: Run) -> None:
    fleet = fleet_of(2, SGLangs(["m"], ["m", "tuned"]))
    watch(run, fleet, 1.0)
    assert run(fleet.candidates("m:tuned")).preferred == fleet.all[1:]


@pytest.mark.parametrize(("status", "requests"), [(404, 1), (500, 4)])
def test_a_failing_pause_route_is_rarely_requested(run: Run, status: int, requests: int) -> None:
    class Failing(Engines):
        async def get(self, url: str, authorization: str = "", *, within_s: float) -> bytes:
            answer = await super().get(url, within_s=within_s)
            if url.endswith("/is_paused"):
                raise aiohttp.ClientResponseError(None, (), status=status)
            return answer

    fleet = fleet_of(1, engines := Failing())
    watch(run, fleet, 19.0)
    assert len(engines.requested_at["is_paused"]) == requests and not fleet.faults
