"""A router with two engines, which the tests of this directory share."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import pytest

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.router.engines import Engine
from tests.router.process import RouterProcess, ask


class Running(NamedTuple):
    url: str
    ext_proc: int
    engines: list[Engine]


@pytest.fixture(scope="session")
def _router() -> Iterator[Running]:
    with (
        Engine("a") as a,
        Engine("b") as b,
        RouterProcess(
            [a.address, b.address], "router.ext_proc=127.0.0.1:0", "router.body_max=6MiB", program=["-m", "p2pkv.cli"]
        ) as router,
    ):
        yield Running(router.url, router.ext_proc, [a, b])


@pytest.fixture
def router(_router: Running) -> Running:
    """Return the shared router, with its engines reset to idle and healthy."""
    for engine in _router.engines:
        engine.reset()

    def healthy() -> bool:
        if total(scrape(_router.url), "p2pkv_router_engine_up") == 2:
            return True
        ask(f"{_router.url}/v1/completions", {"model": "m", "prompt": "x"})  # a failing engine needs a trial request
        return False

    eventually(healthy, 70.0)
    for engine in _router.engines:
        engine.reset()
    return _router
