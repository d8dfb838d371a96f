"""Tests that a rolling restart under load fails no request and loses no cached prefix permanently."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest

from p2pkv.errors import Unavailable
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import block_of, blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

AGENTS = 3
SIZE = 16_384
LAYOUT = make_layout(SIZE)
TOKEN = "a-drainer-s-token-of-tests"
INTERVAL_S = 0.05


class Engine(threading.Thread):
    """A mock engine that repeatedly reads its prompt and stores one new block.

    It never stores the prompt again, so after a restart only peers can supply those blocks.
    """

    def __init__(self, agent: AgentProcess) -> None:
        super().__init__(daemon=True)
        self._cache = agent.open(LAYOUT)
        self._over = threading.Event()
        self.prompt = new_keys(24)
        assert all(self._cache.put(self.prompt, blocks_of(self.prompt, SIZE), deadline_ms=30_000))
        self.requests = 0
        self.hits = 0
        """The number of blocks that hit in the most recent request."""
        self.failed: list[str] = []

    def run(self) -> None:
        """Send requests until :meth:`stop` is called."""
        while not self._over.wait(INTERVAL_S):
            try:
                self._request()
            except Exception as error:  # any exception counts as a failed request
                self.failed.append(repr(error))
            self.requests += 1

    def _request(self) -> None:
        buffers = [bytearray(SIZE) for _ in self.prompt]
        found = self._cache.get_into(self.prompt, buffers, deadline_ms=2_000)
        for key, buffer, there in zip(self.prompt, buffers, found, strict=True):
            if there and buffer != block_of(key, SIZE):
                self.failed.append(f"wrong bytes for {key.hex()}")
        self.hits = sum(found)
        new = new_keys(1)
        try:
            self._cache.put(new, blocks_of(new, SIZE), deadline_ms=2_000)
        except Unavailable:
            pass  # the agent is restarting

    def stop(self) -> None:
        self._over.set()
        self.join()


def restart(agent: AgentProcess, other: AgentProcess) -> None:
    """Restart an agent as an operator would: drain, stop, start, and wait for readiness."""
    assert agent.http("/v1/drain", body=b"{}", token=TOKEN)[0] == 200
    eventually(lambda: json.loads(agent.http("/v1/drain")[1])["can_go"], 40, why="the drain ends")
    assert agent.terminate() == 0
    agent.arguments += ["--seed", other.address]  # ports change on each start, so the old seeds are stale
    agent.launch()
    agent.ready()
    eventually(lambda: agent.http("/readyz")[0] == 200, 20, why="the agent is ready")


def test_rolling_restart_fails_no_request_and_every_hit_is_back(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "tokens").write_text(f"drainer pod {TOKEN}\n")
    agents = cluster.start(AGENTS, settings={"http.tokens": tmp_path / "tokens"})
    cluster.connected()
    engines = [Engine(agent) for agent in agents]
    for engine in engines:
        engine.start()
    eventually(lambda: all(engine.hits == len(engine.prompt) for engine in engines), why="every prompt hits")
    for at, agent in enumerate(agents):
        restart(agent, agents[at - 1])
        cluster.connected()
        engine = engines[at]
        eventually(lambda e=engine: e.hits == len(e.prompt), 30, why=f"hits of {agent.name} are back")  # type: ignore[misc]
    counts = [engine.requests for engine in engines]
    eventually(lambda: all(engine.requests > before for engine, before in zip(engines, counts, strict=True)))
    for engine in engines:
        engine.stop()
    assert [engine.failed for engine in engines] == [[]] * AGENTS
    assert all(engine.hits == len(engine.prompt) for engine in engines)
