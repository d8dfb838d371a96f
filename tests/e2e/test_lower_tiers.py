"""A prompt cached only on disk or in shared storage gives the same output on all replicas, with a lower TTFT.

``E2E_TOKENS=4096 E2E_ENGINES=1`` also restarts the engines, so that nothing stays in memory. This takes minutes.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pkv.launch.queries import query_agent
from p2pkv_benchmarks.replicas.cluster import warm
from p2pkv_benchmarks.replicas.completions import Completion, complete
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.e2e.pair import Pair, agent_metric, pinning, say
from tests.e2e.reconnection import engine_is_back, wait
from tests.storage.servers import BUCKET, RedisServer, s3_server

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

PREFIX_TOKENS = int(os.environ.get("E2E_TOKENS", "3072"))
ENGINES_TOO = os.environ.get("E2E_ENGINES") == "1"


@pytest.fixture(params=["disk", "directory", "s3", "redis"])
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def settings(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Yield agent arguments that make ``kind`` the only tier below memory."""
    with ExitStack() as servers:
        if kind == "disk":
            yield []
            return
        if kind == "directory":
            url = str(tmp_path / "kv")
        elif kind == "s3":
            for name, value in servers.enter_context(s3_server()).items():
                monkeypatch.setenv(name, value)
            url = f"s3://{BUCKET}/kv"
        else:
            url = servers.enter_context(RedisServer(tmp_path)).url
        yield ["--set", "disk.path=", "--set", f"shared.url={url}", "--set", "shared.stop_s=60"]


@pytest.fixture
def emptied(pair: Pair, settings: list[str]) -> Iterator[Pair]:
    """Restart both agents with ``settings``, and restore their original settings afterwards."""
    before = [list(agent.command) for agent in pair.cluster.agents]
    for agent in pair.cluster.agents:
        agent.command += settings
    restart(pair)
    yield pair
    for agent, command in zip(pair.cluster.agents, before, strict=True):
        agent.command[:] = command
    restart(pair)


def restart(pair: Pair, *, engines: bool = False) -> None:
    """Restart both agents, and optionally their engines, to discard everything held in memory."""
    cluster = pair.cluster
    if engines:
        for replica in list(cluster.replicas):
            cluster.stop_replica(replica)
    for agent in cluster.agents:
        agent.child.stop()
    for agent in cluster.agents:
        cluster.restart_agent(agent)
    if engines:
        cores = pinning()
        a = cluster.start_replica(cluster.agents[0], name="replica A", cores=cores.source)
        b = cluster.start_replica(cluster.agents[1], name="replica B", cores=cores.others)
        cluster.wait_for(a, b)
        warm(a, b, progress=say)
    for replica, agent in (pair.a, pair.agent_a), (pair.b, pair.agent_b):
        wait(lambda: engine_is_back(pair, replica, agent), "the engine did not reconnect to the restarted agent")  # noqa: B023


def needed(pair: Pair, prompt: list[int]) -> int:
    """Return the fewest tokens that any candidate would have to compute, according to agent B."""
    question = {"model": pair.model, "token_ids": prompt}
    return min(each["compute_tokens"] for each in query_agent(pair.agent_b.http, "/v1/score", question)["candidates"])


@pytest.mark.long
def test_prompt_is_served_from_lower_tier_after_restart(emptied: Pair, kind: str) -> None:
    pair, prompt = emptied, emptied.prompt(PREFIX_TOKENS)
    computed = complete(pair.a.url, prompt)
    pair.wait_visible_on_b(prompt)
    restart(pair, engines=ENGINES_TOO)
    wait(lambda: needed(pair, prompt) <= len(prompt) - PREFIX_TOKENS, "the agents did not find the stored blocks")
    blocks = PREFIX_TOKENS // CHUNK_TOKENS
    answers: dict[str, Completion] = {}
    if ENGINES_TOO:
        answers["its own node"] = complete(pair.a.url, prompt)
    answers["a node that never saw it"] = complete(pair.b.url, prompt)
    times = ", ".join(f"{where} {answer.ttft_s:.2f} s" for where, answer in answers.items())
    say(f"{kind}, {PREFIX_TOKENS} tokens: TTFT computed {computed.ttft_s:.2f} s; again at {times}")
    for answer in answers.values():
        assert (answer.tokens, answer.cached_tokens) == (computed.tokens, PREFIX_TOKENS)
        assert answer.ttft_s <= 0.5 * computed.ttft_s
    metric = "p2pkv_disk_read_blocks_total" if kind == "disk" else "p2pkv_shared_read_blocks_total"
    read = [agent_metric(agent, metric) for agent in pair.cluster.agents]
    assert read[0 if kind == "disk" or ENGINES_TOO else 1] >= blocks
