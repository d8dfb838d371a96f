"""A cell of in-process agents that share a directory as their storage."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

import pytest

from p2pkv.agent import daemon  # noqa: TID251
from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.tiers import shared, shared_allowance
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.config import Config, Engine, Http, Peer, Shared, Store, Transport
from p2pkv.gossip import identity
from p2pkv.index.hashing import index_keys
from p2pkv.types import NodeId
from tests.cluster.agents import until
from tests.storage.stores import SIZE, SPACE, key, put

BLOCKS = range(20)
KEYS = index_keys(SPACE, [key(i) for i in BLOCKS])


class Cell:
    """A cell of in-process agents. The agent with the smallest node id is the leader."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory = directory
        self.url = str(directory / "kv")
        self.agents: dict[int, Agent] = {}
        self._monkeypatch = monkeypatch

    async def start(self, node: int) -> SharedTier:
        self._monkeypatch.setattr(identity, "_new_node", lambda: NodeId(node))
        config = Config(
            state_dir=":memory:",
            store=Store(capacity="16MiB", prefault="0"),
            engine=Engine(socket=str(self.directory / str(node))),
            peer=Peer(port=0, seeds=[f"127.0.0.1:{each.network.card.address.port}" for each in self.agents.values()]),
            http=Http(enabled=False),
            transport=Transport(kind="tcp"),
            shared=Shared(url=self.url, capacity="16MiB"),
        )
        self.agents[node] = agent = Agent(config)
        await agent.start()
        await until(
            lambda: agent.state.ready and all(each.plane.tiers.lower.shared.leader == min(self.agents) for each in self)
        )
        self._monkeypatch.setattr(agent.plane.tiers.lower.shared.store, "_block_bytes", lambda namespace: SIZE)
        return agent.plane.tiers.lower.shared

    def __iter__(self) -> Iterator[Agent]:
        return iter(self.agents.values())

    def announced(self) -> set[int]:
        return {sum(agent.plane.index.contains_any(KEYS)) for agent in self}

    async def write(self, tier: SharedTier, blocks: range) -> None:
        for i in blocks:
            await until(partial(put, tier.store, i))


@pytest.fixture
async def cell(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cell]:
    """Yield a cell whose periodic listings and checks are too infrequent to run during a test."""
    monkeypatch.setattr(daemon.gc, "freeze", lambda: None)
    monkeypatch.setattr(daemon, "TICK_S", 0.01)
    monkeypatch.setattr(shared_allowance, "RETRY_S", 0.01)
    for name, value in {
        "CHECK_INTERVAL_S": 3_600.0,
        "CHECK_INTERVAL_S_MIN": 3_600.0,
        "RELIST_S": 0.0,
        "RELIST_FACTOR": 0,
    }.items():
        monkeypatch.setattr(shared, name, value)
    yield (cell := Cell(tmp_path_factory.mktemp("c"), monkeypatch))
    for node in sorted(cell.agents, reverse=True):
        await cell.agents[node].stop()
