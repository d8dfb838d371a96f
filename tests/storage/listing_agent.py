"""An in-process agent that lists its shared storage continuously."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from p2pkv.agent import daemon
from p2pkv.agent.daemon import Agent
from p2pkv.agent.tiers import shared as shared_tier
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.config import Config, Engine, Http, Peer, Shared, Store, Transport
from p2pkv.store.shared import changes
from tests.cluster.agents import until
from tests.storage.stores import open_store, put

Start = Callable[..., Awaitable[tuple[Agent, SharedTier]]]


@pytest.fixture
async def start(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Start]:
    """Start an agent whose storage is ``tmp_path``, has two blocks, and is listed continuously."""
    monkeypatch.setattr(daemon.gc, "freeze", lambda: None)
    monkeypatch.setattr(daemon, "TICK_S", 0.005)
    monkeypatch.setattr(changes, "IDLE_S_PER_BLOCK", 0.0)
    for name in "CHECK_INTERVAL_S", "CHECK_INTERVAL_S_MIN":
        monkeypatch.setattr(shared_tier, name, 0.005)
    assert put(store := open_store(str(tmp_path)), 1) and put(store, 2)
    agents: list[Agent] = []

    async def started(**shared: Any) -> tuple[Agent, SharedTier]:
        config = Config(
            state_dir=":memory:",
            store=Store(capacity="16MiB", prefault="0"),
            engine=Engine(socket=str(tmp_path_factory.mktemp("f") / "s")),
            peer=Peer(port=0),
            http=Http(enabled=False),
            transport=Transport(kind="tcp"),
            shared=Shared(url=str(tmp_path), **shared),
        )
        agents.append(agent := Agent(config))
        await agent.start()
        await until(lambda: agent.state.ready)
        assert agent.plane.tiers.lower.shared is not None
        return agent, agent.plane.tiers.lower.shared

    yield started
    for agent in agents:
        await agent.stop()
