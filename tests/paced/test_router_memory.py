"""The router places by GPU memory, on paced engines with real agents."""

import contextlib
import json
import os
import urllib.request

import pytest

from p2pkv.bench.fleet import client
from p2pkv.launch.metrics import parse, total
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.fleet import systems
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import engines
from p2pkv_benchmarks.paced.nodes import Nodes, NodeSpec
from tests.cluster.agents import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not os.path.exists(".venv-routers"), reason="needs make bench-setup"),
]

REPLICAS = 2
ROUTER_PORT = 8080  # in the fleet's own network namespace
ROUTER = f"http://127.0.0.1:{ROUTER_PORT}"
BLOCK_TOKENS = 64
HISTORY_TOKENS = 188 * BLOCK_TOKENS
SPEC = NodeSpec("p2pkv", engines.EngineSizes(context_tokens=20_000, gpu_tokens=41_000), 400_000)
"""The GPU memory holds three histories."""
_open = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


@pytest.fixture
def nodes(tmp_path):
    with (
        engines.launcher(tmp_path / "fork-server.log", {}) as launcher,
        netns.Network(REPLICAS + 1) as network,
        netns.inside(network.names[-1]),
        contextlib.closing(Nodes(launcher, SPEC, network, range(REPLICAS), tmp_path / "nodes")) as started,
    ):
        started.start()
        command = systems.parse("p2pkv-router").router_command(started, range(REPLICAS), ROUTER_PORT)
        started.run("router", started.front, [*command, "--set", "router.why_header=true"], {})
        started.wait_until(lambda: responds_ok(f"{ROUTER}/readyz"), "the router's start")
        yield started


def stream(url, prompt, output_tokens):
    """Return a streamed response after its first event."""
    body = client.request_body(client.Frontend([url], engines.MODEL_NAME), prompt, output_tokens, stream=True)
    request = urllib.request.Request(f"{url}/v1/completions", body, {"content-type": "application/json"})
    response = _open(request, timeout=200)
    response.readline()
    return response


def complete(url, prompt):
    """Return the headers of a short response, and its number of cached tokens."""
    with stream(url, prompt, 4) as response:
        events = [json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data: {")]
    return response.headers, events[-1]["usage"]["prompt_tokens_details"]["cached_tokens"]


def next_turn(history):
    return history + client.random_prompt("turn", 300)


def test_turn_moves_to_an_idle_engine_while_long_answers_fill_its_own(nodes):
    home, idle = nodes.url(0), nodes.url(1)
    complete(idle, client.random_prompt("warm-up", 4_000))  # an engine names its agent after its first request
    evicted, *others = (client.random_prompt(str(number), HISTORY_TOKENS) for number in range(4))
    for history in evicted, *others:
        complete(home, history)

    def newest_history_is_indexed():
        headers, _ = complete(ROUTER, others[-1][:-BLOCK_TOKENS])
        return f"local={HISTORY_TOKENS - BLOCK_TOKENS} " in headers["x-p2pkv-why"]

    eventually(newest_history_is_indexed, 60.0)
    with contextlib.ExitStack() as exits:
        answers = [exits.enter_context(stream(ROUTER, next_turn(history), 1_000)) for history in others]
        assert [answer.headers["x-p2pkv-endpoint"] for answer in answers] == 3 * [home], "they fit, so they stay"
        headers, cached_tokens = complete(ROUTER, next_turn(evicted))
        assert headers["x-p2pkv-endpoint"] == idle, headers["x-p2pkv-why"]
        assert cached_tokens == HISTORY_TOKENS
        with _open(f"{home}/metrics", timeout=30) as page:
            running = total(parse(page.read().decode()), "vllm:num_requests_running")
        assert running == 3, "the turn has waited for none of the answers"
