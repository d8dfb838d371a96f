"""A rolling restart of eight agents, two of them serving engines under load, fails no request and loses no hit."""

from __future__ import annotations

import threading
import time

import pytest

from p2pkv.launch.agent import LocalAgent
from p2pkv_benchmarks.replicas.completions import complete
from tests.cluster.agents import Cluster, eventually
from tests.e2e.pair import Pair, say

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

OTHERS = 6
HAND_OVER = ["--set", "peer.hand_over_s=20"]
BACK_S = 60.0


class Load(threading.Thread):
    """A thread that sends sequential requests to an engine, alternating between a repeated prompt and new ones."""

    def __init__(self, pair: Pair, url: str) -> None:
        super().__init__(daemon=True)
        self._pair, self._url = pair, url
        self._over = threading.Event()
        self._old = pair.prompt(512)
        self.answered = 0
        self.failed: list[str] = []

    def run(self) -> None:
        """Send requests until :meth:`stop` is called."""
        while not self._over.is_set():
            for prompt in (self._old, self._pair.prompt(512)):
                try:
                    complete(self._url, prompt, max_tokens=4)
                    self.answered += 1
                except Exception as error:  # any exception counts as a failed request
                    self.failed.append(repr(error))

    def stop(self) -> None:
        self._over.set()
        self.join()


def restart(pair: Pair, agent: LocalAgent) -> None:
    """Stop an agent with SIGTERM and start it again."""
    agent.child.terminate()
    eventually(lambda: not agent.child.alive, 60, why="the agent exits")
    pair.cluster.restart_agent(agent)


def test_a_rolling_upgrade_under_load_fails_no_request_and_loses_no_hit(pair: Pair) -> None:
    engines = [pair.agent_a, pair.agent_b]
    for agent in engines:
        agent.command += HAND_OVER
        restart(pair, agent)
    with Cluster() as cluster:
        seeds = tuple(f"127.0.0.1:{agent.peer_port}" for agent in engines)
        settings = {"peer.hand_over_s": 20}
        others = [cluster.launch(seeds=seeds, settings=settings, capacity="256MiB") for _ in range(OTHERS)]
        for other in others:
            other.ready()
        cluster.connected()
        complete(pair.a.url, pair.prompt(256), max_tokens=1)  # makes the engine reconnect to its restarted agent
        prompts = [pair.prompt() for _ in range(3)]
        tokens = [pair.compute_on_a(prompt) for prompt in prompts]
        loads = [Load(pair, url) for url in (pair.a.url, pair.b.url)]
        for load in loads:
            load.start()
        for agent in engines:
            restart(pair, agent)
        for other in others:
            assert other.terminate(60) == 0
            other.launch()
            other.ready()
        cluster.connected()
        began = time.monotonic()
        for prompt in prompts:
            pair.wait_visible_on_b(prompt)
        took_s = time.monotonic() - began
        for load in loads:
            load.stop()
        for prompt, right in zip(prompts, tokens, strict=True):
            answer = complete(pair.b.url, prompt)
            assert answer.tokens == right and answer.cached_tokens >= len(prompt) // 256 * 256
        say(f"{OTHERS + 2} agents restarted: {sum(load.answered for load in loads)} requests answered, "
            f"{sum(len(load.failed) for load in loads)} failed; hits restored within {took_s:.1f} s")  # fmt: skip
        for agent in engines:  # restore the settings that other tests expect
            del agent.command[-len(HAND_OVER) :]
            restart(pair, agent)
        assert [load.failed for load in loads] == [[], []]
        assert all(load.answered for load in loads) and took_s < BACK_S
