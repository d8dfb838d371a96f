"""Real agents that run on the test's event loop, and reach each other over loopback."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from p2pkv.agent import daemon  # noqa: TID251
from p2pkv.agent.daemon import Agent  # noqa: TID251
from p2pkv.agent.ops.types import DrainRequest, DrainState
from p2pkv.client import AgentClient
from p2pkv.config import Config, Engine, Http, Peer, Store, Transport
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.hashing import index_keys
from p2pkv.types import Layout
from tests.cluster.agents import until

BLOCK = 4096
ARENA_BLOCKS = 512
BLUE = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=BLOCK, tenant="blue")
RED = BLUE.replace(tenant="red")
PATIENCE_S = 60


class Node(Agent):
    """An agent, with the actions of its engines and its operator."""

    async def put(self, count: int, layout: Layout = BLUE) -> list[bytes]:
        """Store a new prompt through the client, and return its keys."""
        keys = [os.urandom(16) for _ in range(count)]

        def store() -> None:
            with AgentClient(str(self.config.socket_path)) as client:
                assert all(client.open(layout).put(keys, [bytes(BLOCK)] * count, deadline_ms=PATIENCE_S * 1000))

        await asyncio.to_thread(store)
        await until(lambda: not self.plane.tiers.blocks.layouts.in_use)
        return keys

    def has(self, keys: Sequence[bytes], layout: Layout = BLUE) -> int:
        return sum(self.plane.store.present(layout.namespace, keys))

    async def sees(self, other: Node, keys: Sequence[bytes] = ()) -> None:
        """Wait until gossip has delivered another node's layouts and blocks."""
        await until(lambda: (peer := self.network.peer(other.node)) and peer.alive)
        await until(lambda: (card := self.network.card_of(other.node)) and card.layouts == other.network.card.layouts)
        await until(lambda: all(self.plane.index.contains_any(index_keys(BLUE.namespace, keys))))

    async def drain(self) -> DrainState:
        self.ops.drain.apply(DrainRequest(top_bytes=1 << 30, within_s=10 * PATIENCE_S))
        await until(lambda: self.ops.drain.progress().can_go)
        return self.ops.drain.progress()


Start = Callable[..., Awaitable[Node]]


@pytest.fixture
async def start(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    """Start agents of one cell. Their calls to each other do not time out on a busy machine."""
    call, nodes = PeerNetwork.call, list[Node]()
    monkeypatch.setattr(daemon, "gc", SimpleNamespace(collect=lambda: None, freeze=lambda: None))
    monkeypatch.setattr(daemon, "DRAIN_S", 0)
    for timeout in "ops.drain_copies.RECONFIRM_S", "ops.drain.COUNT_S", "pool.home.PULL_TIMEOUT_S":
        monkeypatch.setattr(f"p2pkv.agent.{timeout}", PATIENCE_S)
    monkeypatch.setattr(PeerNetwork, "call", lambda *arguments, **_: call(*arguments[:4], PATIENCE_S))

    async def started(
        *, tenants: Sequence[str] = (), quotas: Sequence[str] = (), keeper: str = "", **sections: Any
    ) -> Node:
        seeds = tuple(f"127.0.0.1:{each.network.port}" for each in nodes if not each.state.stopping)
        users = tuple(f"{os.getuid()}={tenant}" for tenant in tenants)
        # Prefaulting starts another interpreter, which takes more CPU time than most of these tests.
        store = Store(
            capacity=f"{ARENA_BLOCKS * BLOCK}", extent="64KiB", quotas=tuple(quotas), keeper=keeper, prefault="0"
        )
        config = Config(
            state_dir=":memory:",
            store=store,
            engine=Engine(socket=str(tmp_path_factory.mktemp("n") / "s"), tenants=users),
            peer=Peer(port=0, seeds=seeds, flush_ms=5, hold_ms=0, heartbeat_ms=50, silence_ms=PATIENCE_S * 1000),
            http=Http(enabled=False),
            transport=Transport(kind="tcp", stall_ms=PATIENCE_S * 1000),
        )
        await (node := Node(msgspec.structs.replace(config, **sections))).start()
        nodes.append(node)
        return node

    yield started
    for node in nodes:
        if not node.state.stopping:
            await node.stop()
