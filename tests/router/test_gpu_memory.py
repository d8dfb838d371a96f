"""Placement by GPU memory, as a proxy and behind a real Envoy. The engines are stand-ins, and the agent is real."""

import contextlib
import http.client
import itertools
import json

import pytest

from p2pkv.launch.metrics import scrape, total
from tests.cluster.agents import eventually
from tests.cluster.pools import serve
from tests.router.cells import LAYOUT
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess

CAPACITY_TOKENS = 3_000
PROMPT_TOKENS = 2_000
METRICS = {
    "vllm": """
vllm:num_requests_running{{engine="0",model_name="m"}} {running}
vllm:kv_cache_usage_perc{{engine="0",model_name="m"}} {usage}
vllm:cache_config_info{{block_size="16",engine="0",kv_cache_size_tokens="{capacity}",num_gpu_blocks="9999"}} 1.0
""",
    "sglang": """
sglang:num_running_reqs{{engine_type="unified",model_name="m",tp_rank="0"}} {running}
sglang:token_usage{{engine_type="unified",model_name="m",tp_rank="0"}} {usage}
sglang:max_total_num_tokens{{engine_type="unified",model_name="m",tp_rank="0"}} {capacity}
sglang:max_total_num_tokens{{engine_type="unified",model_name="m",tp_rank="1"}} {capacity}
""",
}
_first_tokens = itertools.count()


class SmallEngine(Engine):
    """An engine that has GPU memory for one prompt. While it ``holds``, a request keeps it until its client leaves."""

    def __init__(self, name, kind):
        super().__init__(name)
        self.kind = kind
        self.holds = True

    @property
    def metrics(self):
        running = len(self.asked) - self.hung_up
        usage = min(1.0, running * PROMPT_TOKENS / CAPACITY_TOKENS)
        return METRICS[self.kind].format(running=running, usage=usage, capacity=CAPACITY_TOKENS)

    @metrics.setter
    def metrics(self, _):
        pass


@pytest.fixture
def exits():
    with contextlib.ExitStack() as stack:
        yield stack


def send(exits, url):
    body = {"model": "m", "prompt": [next(_first_tokens)] + [1] * (PROMPT_TOKENS - 1)}
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)
    exits.callback(connection.close)
    connection.request("POST", "/v1/completions", json.dumps(body))
    return connection


def metric(router, name):
    return total(scrape(router.url), f"p2pkv_router_{name}")


def fill(exits, url, engines):
    """Send a request for each engine, and return their connections in the order of the engines."""
    connections = {}
    for count in range(1, len(engines) + 1):
        connection = send(exits, url)
        eventually(lambda count=count: sum(len(engine.asked) for engine in engines) == count)
        [engine] = [engine for engine in engines if engine.asked and engine not in connections]
        connections[engine] = connection
    return [connections[engine] for engine in engines]


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("kind", "body_mode", "settings"),
    [
        ("vllm", None, []),
        ("sglang", None, []),
        ("vllm", "FULL_DUPLEX_STREAMED", []),
        ("vllm", "BUFFERED", ["router.queue_size=5"]),
    ],
    ids=["vllm", "sglang", "envoy-duplex", "envoy-buffered"],
)
def test_request_is_held_until_the_first_engine_has_room(exits, cluster, kind, body_mode, settings):
    [agent] = cluster.start(1)
    serve(agent.open(LAYOUT), [bytes(32)])  # the default queue holds only prompts that the index can look up
    engines = [exits.enter_context(SmallEngine(name, kind)) for name in "ab"]
    addresses = [engine.address for engine in engines]
    settings = [*settings, f"peer.seeds={agent.address}", "router.ext_proc=127.0.0.1:0"]
    router = exits.enter_context(RouterProcess(addresses, *settings))
    front = exits.enter_context(EnvoyProcess([router.ext_proc], addresses, body_mode)) if body_mode else router
    running = fill(exits, front.url, engines)

    abandoned = send(exits, front.url)
    eventually(lambda: metric(router, "queue_memory_waits_total") == 1)
    abandoned.close()
    eventually(lambda: metric(router, "queue_requests") == 0)
    held = send(exits, front.url)
    eventually(lambda: metric(router, "queue_memory_waits_total") == 2)
    assert [len(engine.asked) for engine in engines] == [1, 1]
    assert total(scrape(router.url), "p2pkv_router_num_requests_waiting", model_name="m") == 1

    engines[1].holds = False
    running[1].close()
    response = held.getresponse()
    assert json.load(response)["by"] == "b"
    assert "held_for=gpu_memory" in response.headers["x-p2pkv-why"]
    assert "memory_ms" not in response.headers["x-p2pkv-why"]
    assert metric(router, "queue_released_total") == 0


def test_router_avoids_an_engine_that_another_router_has_filled(exits):
    full, roomy = (exits.enter_context(SmallEngine(name, "vllm")) for name in "ab")
    roomy.holds = False
    roomy.waiting = 1  # so that it would lose by load
    other_router = exits.enter_context(RouterProcess([full.address]))
    fill(exits, other_router.url, [full])
    router = exits.enter_context(RouterProcess([full.address, roomy.address]))
    full.holds = False
    assert json.load(send(exits, router.url).getresponse())["by"] == "b"
