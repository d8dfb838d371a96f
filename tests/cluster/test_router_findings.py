"""A router's problems appear in the status of the cell's agents."""

from __future__ import annotations

import asyncio
import json

import pytest

from p2pkv.agent.diagnostics import routers
from p2pkv.config import Config, Peer
from p2pkv.monitor.examiner import Examiner
from p2pkv.monitor.findings import as_findings
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.wire.peer import DIAGNOSTICS_MAX
from tests.cluster.agents import AgentProcess, alive_peers, eventually


def reported(agent: AgentProcess, path: str = "/v1/status") -> list[tuple[str, str]]:
    found = json.loads(agent.http(path)[1])["findings"]
    return [(each["level"], each["text"]) for each in found if each["name"] == "router-degraded"]


def test_agents_report_router_problem_until_resolved(pair: list[AgentProcess]) -> None:
    problems = [("engine-down", "engine http://e:8000 does not respond")]

    async def run() -> None:
        config = Config(peer=Peer(port=0, seeds=(pair[0].address,)))
        router = Observer(config, lambda: problems)
        await router.start()
        try:
            label = f"router {router.network.card.name} ({router.node:016x})"
            await asyncio.to_thread(check, f"{label} at 127.0.0.1:{router.network.port}")
        finally:
            await router.stop()

    def check(name: str) -> None:
        expected = [("warning", f"{name}: engine http://e:8000 does not respond (engine-down)")]
        for agent in pair:
            eventually(lambda: len(alive_peers(agent)) == 2 and reported(agent) == expected)  # noqa: B023
        assert reported(pair[1], "/v1/doctor") == expected
        problems.clear()
        eventually(lambda: not reported(pair[0]))

    asyncio.run(run())


def test_problems_that_do_not_fit_in_one_answer_are_counted() -> None:
    found = as_findings([("engine-down", f"engine {i}") for i in range(100)])
    assert len(found) == DIAGNOSTICS_MAX
    assert found[-1].text == f"{100 - DIAGNOSTICS_MAX + 1} more problems"


async def test_router_that_does_not_answer_is_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(routers, "TIMEOUT_S", 0.05)
    monkeypatch.setattr(Examiner, "_on_examine", never)
    asker = Observer(Config(peer=Peer(port=0)))
    await asker.start()
    router = Observer(Config(peer=Peer(port=0, seeds=(f"127.0.0.1:{asker.network.port}",))))
    await router.start()
    try:
        await asyncio.to_thread(eventually, lambda: any(peer.alive for peer in list(asker.network.peers())))
        [found] = await routers.RouterFindings(asker.network).now()
    finally:
        await router.stop()
        await asker.stop()
    assert found.name == "router-degraded"
    assert found.text.startswith(f"router {router.network.card.name} ({router.node:016x}) at")
    assert "did not report its state" in found.text
