"""The agent's housekeeping goes on, whatever breaks in a part of it, and its stop leaves nothing half done."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from p2pkv.agent import daemon
from p2pkv.agent.daemon import Agent
from p2pkv.config import Config

PARTS = ["blocks", "corruption", "kept_estimates", "history", "prefixes", "recordings", "hbm", "engines"]


class Part:
    def __init__(self, broken: bool) -> None:
        self.ticks = 0
        self.broken = broken

    def tick(self) -> None:
        self.ticks += 1
        if self.broken:
            raise RuntimeError("a bug")


@pytest.mark.parametrize("broken", PARTS)
async def test_a_part_that_breaks_is_logged_and_costs_the_others_nothing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, broken: str
) -> None:
    monkeypatch.setattr(daemon, "TICK_S", 0.0)
    agent = Agent(Config())
    parts = [Part(name == broken) for name in PARTS]
    for name, part in zip(PARTS, parts, strict=True):
        setattr(agent, name, part)
    agent.hbm = SimpleNamespace(leases=agent.hbm)
    ticking = asyncio.create_task(agent._tick())
    async with asyncio.timeout(5):
        while not ticking.done() and min(part.ticks for part in parts) < 3:
            await asyncio.sleep(0)
    assert not ticking.done()
    ticking.cancel()
    assert "Part.tick failed" in caplog.text and "RuntimeError: a bug" in caplog.text


async def test_an_agent_that_is_being_drained_finishes_that_before_it_stops() -> None:
    agent: Any = Agent(Config())
    agent.config = SimpleNamespace(peer=SimpleNamespace(hand_over_s=5.0))
    agent.draining = True
    agent.drain, agent.engines = mock.AsyncMock(), SimpleNamespace(draining=False, in_flight=0)
    agent.network, agent.store, agent.kept_estimates = mock.Mock(), mock.Mock(), mock.AsyncMock()
    agent.hbm = SimpleNamespace(leases=[])
    agent.store.stats.return_value.leases = 0
    await agent.stop()
    agent.drain.hand_over.assert_awaited_once_with(5.0)
