"""Periodic maintenance survives a failing component, and shutdown completes a drain."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from p2pkv.agent import daemon
from p2pkv.agent.daemon import Agent
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.config import Config

PARTS = 3


class Part:
    def __init__(self, broken: bool) -> None:
        self.ticks = 0
        self.broken = broken

    def tick(self) -> None:
        self.ticks += 1
        if self.broken:
            raise RuntimeError("a bug")


@pytest.mark.parametrize("broken", range(PARTS))
async def test_failing_tick_is_logged_and_others_still_run(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, broken: int
) -> None:
    monkeypatch.setattr(daemon, "TICK_S", 0.0)
    parts = [Part(position == broken) for position in range(PARTS)]
    ticking = asyncio.create_task(daemon._run_ticks([part.tick for part in parts]))
    async with asyncio.timeout(30):
        while not ticking.done() and min(part.ticks for part in parts) < 3:
            await asyncio.sleep(0)
    assert not ticking.done()
    ticking.cancel()
    assert "Part.tick failed" in caplog.text and "RuntimeError: a bug" in caplog.text


async def test_stop_waits_for_a_drain_in_progress() -> None:
    agent: Any = Agent(Config())
    agent.config = SimpleNamespace(peer=SimpleNamespace(hand_over_s=5.0))
    agent.state.begin_drain()
    agent.ops, agent.plane, agent._roster = mock.AsyncMock(), mock.Mock(), mock.Mock()
    agent.plane.engines.in_flight, agent.plane.hbm.leases = 0, []
    agent.plane.tiers.lower = LowerTiers()
    agent.plane.transfers.estimates_file = mock.AsyncMock()
    agent.plane.store.stats.return_value.leases = 0
    await agent.stop()
    agent.ops.drain.hand_over.assert_awaited_once_with(5.0)
