"""Tests of a real router and real agents with replicas that span two nodes."""

from __future__ import annotations

import pytest

from tests.cluster.agents import AgentProcess, Cluster, eventually
from tests.cluster.shards import stages, store
from tests.router.engines import Engine, tokens_of
from tests.router.process import RouterProcess, ask, by

pytestmark = [pytest.mark.cluster]

TOKEN = 40 * "t"
BODY = {"model": "m", "prompt": "abcd" * (256 * 16 + 1)}


def gauges(leader: AgentProcess, worker: AgentProcess, *, connected: bool = True) -> str:
    return (
        f'vllm:p2pkv_agent_node{{engine="0",node="{leader.node}",cache="m"}} 1\n'
        f'vllm:p2pkv_shard_node{{engine="0",shard="0",node="{leader.node}"}} 1\n'
        f'vllm:p2pkv_shard_node{{engine="0",shard="1",node="{worker.node}"}} {int(connected)}'
    )


def test_a_replica_is_one_endpoint_on_several_nodes(cluster: Cluster) -> None:
    tokens = cluster.directory / "tokens"
    tokens.write_text(f"operator test {TOKEN}\n")
    tokens.chmod(0o600)
    leader, worker = cluster.start(2, settings={"http.tokens": tokens})
    cluster.connected()
    layouts, prompt = stages(), tokens_of(BODY)
    store(leader, layouts.first, prompt, range(256))
    store(leader, layouts.state, prompt, [255])
    store(worker, layouts.second, prompt, range(256))
    with Engine("a") as a, Engine("b") as b:
        a.metrics, b.metrics = gauges(leader, leader), gauges(leader, worker)
        with RouterProcess([a.address, b.address], f"peer.seeds={leader.address}") as router:

            def routed() -> list[str]:
                answer = ask(f"{router.url}/v1/completions", BODY)
                return [by(answer), *answer[2]["x-p2pkv-why"].split()[:2]]

            eventually(lambda: routed() == ["b", "local=4096", "pulled=0"], 30.0)

            b.waiting, b.metrics = 1, gauges(leader, worker, connected=False)  # a busy engine's gauges are current
            eventually(lambda: b"has no agent for shard 1" in leader.http("/v1/status")[1], 30.0)
            assert routed() == ["a", "local=0", "pulled=4096"]

            a.waiting, b.waiting, b.metrics = 50, 0, gauges(leader, worker)
            eventually(lambda: routed()[0] == "b", 30.0)
            url = f"http://127.0.0.1:{worker.http_port}/v1/drain"
            assert ask(url, {"top_bytes": 0}, {"authorization": f"Bearer {TOKEN}"})[0] == 200
            eventually(lambda: routed()[0] == "a", 30.0, why="the node of b's second shard is draining")

            worker.kill()
            eventually(lambda: b"has no agent for shard 1" in leader.http("/v1/status")[1], 30.0, why="from gossip")
