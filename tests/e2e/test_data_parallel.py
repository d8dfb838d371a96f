"""The router in front of a real vLLM server with two data-parallel ranks."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.launch.ports import free_ports
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.cluster.agents import eventually
from tests.e2e.pair import engine_metric
from tests.router.process import RouterProcess, ask

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(600)]


def test_chat_stays_on_one_rank_and_other_requests_spread(vllm_python, model, request):
    with Cluster(vllm_python, model, "tcp", threads=1, gpu=False) as cluster:
        request.node.clusters = [cluster]
        cluster.start_agents(1)
        [agent], [port] = cluster.agents, free_ports(1)
        flags = ["--data-parallel-size", "2", "--data-parallel-address", "127.0.0.1"]
        server = cluster.start_replica(agent, name="server", flags=[*flags, "--data-parallel-rpc-port", str(port)])
        cluster.wait_for(server)

        def served():
            return [engine_metric(server, "vllm:request_success_total", engine=rank) for rank in "01"]

        with RouterProcess([server.url], f"peer.seeds=127.0.0.1:{agent.peer_port}") as router:

            def send(path, **body):
                status, data, headers = ask(router.url + path, {"model": "demo", "max_tokens": 4} | body)
                assert status == 200, data
                return json.loads(data), int(headers["x-p2pkv-why"].rpartition("rank=")[2])

            with ThreadPoolExecutor(4) as threads:
                spread = threads.map(lambda seed: send("/v1/completions", prompt=prompt_of(seed, 600))[1], range(4))
                assert set(spread) == {0, 1}
            eventually(lambda: sum(served()) == 4)
            for topic in ("sky", "sea"):
                before, ranks = served(), set()
                talk = [{"role": "user", "content": f"Why is the {topic} blue? " * 60}]
                for turn in range(8):
                    answer, rank = send("/v1/chat/completions", messages=talk)
                    talk += [answer["choices"][0]["message"], {"role": "user", "content": f"And on day {turn}?"}]
                    ranks.add(rank)
                assert ranks == {rank}
                before[rank] += 8
                eventually(lambda before=before: served() == before, why="vLLM has obeyed the header")
