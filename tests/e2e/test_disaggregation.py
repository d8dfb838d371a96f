"""The router in front of a real vLLM prefiller and decoder. Both have NixlConnector and p2pkv's connector."""

import itertools
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pkv.client import AgentClient
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from p2pkv_benchmarks.replicas.cluster import Cluster
from p2pkv_benchmarks.replicas.completions import complete, prompt_of
from p2pkv_benchmarks.replicas.engine import kv_transfer_config
from tests.cluster.agents import eventually
from tests.e2e.pair import engine_metric, has_nixl, reset_caches, stored_blocks
from tests.router.engines import Engine
from tests.router.envoy import EnvoyProcess
from tests.router.process import RouterProcess, always_hand_off, ask

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not has_nixl(), reason="NO NIXL"),
]

LONG_TOKENS = 3_100
CHUNK_TOKENS = 256
CAPACITY_BYTES = 128 << 20
SHAPE = {"layers": 4, "hidden": 512, "intermediate": 2048, "heads": 8, "kv-heads": 2}
seeds = itertools.count(1)


class Fleet:
    def __init__(self, cluster):
        self.cluster = cluster
        cluster.start_agents(2)
        self.prefiller, self.decoder = self._start(0, "kv_producer"), self._start(1, "kv_consumer")
        cluster.wait_for(self.prefiller, self.decoder)
        for each in self.prefiller, self.decoder:  # compiles kernels
            generate(each.url, prompt_of(next(seeds), 64))
        for each in self.prefiller, self.decoder:  # lets the router read the prefill rate from the metrics
            generate(each.url, prompt_of(next(seeds), 1_500))

    def _start(self, node, role):
        [port] = free_ports(1)
        engine_id = f"{self.cluster.directory.name}-{port}"
        ours = kv_transfer_config(self.cluster.agents[node].socket, engine_id, gpu=False, cost_aware=False)
        nixl = {"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"}
        config = {
            "kv_connector": "MultiConnector", "kv_role": "kv_both", "engine_id": ours.pop("engine_id"),
            "kv_connector_extra_config": {"connectors": [nixl, ours]},
        }  # fmt: skip
        variables = {
            "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1", "VLLM_NIXL_SIDE_CHANNEL_PORT": str(port),
            "UCX_NET_DEVICES": "lo", "VLLM_HOST_IP": "127.0.0.1", "VLLM_SERVER_DEV_MODE": "1",
        }  # fmt: skip
        flags = ["--kv-transfer-config", json.dumps(config)]
        flags += ["--enable-auto-tool-choice", "--tool-call-parser", "pythonic"]
        flags += ["--reasoning-config", json.dumps({"reasoning_start_str": "<", "reasoning_end_str": ">"})]
        return self.cluster.start_replica(None, name=role, flags=flags, variables=variables)

    def router(self, *settings):
        return RouterProcess(
            [self.decoder.url],
            f"router.prefill_endpoints={self.prefiller.url}",
            f"peer.seeds=127.0.0.1:{self.cluster.agents[0].peer_port}",
            *settings,
        )

    def alone(self, prompt):
        """Return the tokens of a single engine that has nothing cached."""
        return generate(self.decoder.url, prompt, cache_salt=f"cold {next(seeds)}")[0]


@pytest.fixture(scope="module")
def _fleet(vllm_python, tmp_path_factory):
    model = tmp_path_factory.mktemp("models") / "small"
    shape = [f"--{name}={value}" for name, value in SHAPE.items()]
    subprocess.run([vllm_python, "-m", "p2pkv.demo.tiny_model", model, *shape], check=True, stdout=sys.stderr)
    with Cluster(vllm_python, model, "tcp", threads=1, gpu=False, capacity=f"{CAPACITY_BYTES}") as cluster:
        yield Fleet(cluster)


@pytest.fixture
def fleet(_fleet, request):
    request.node.clusters = [_fleet.cluster]
    return _fleet


def generate(url, prompt, **more):
    """Return the generated tokens and the fields of ``x-p2pkv-why``."""
    body = {"model": "demo", "prompt": prompt, "max_tokens": 12, "min_tokens": 12, "temperature": 0}
    status, data, headers = ask(f"{url}/v1/completions", body | {"return_token_ids": True} | more)
    assert status == 200, data
    events = [line[6:] for line in data.splitlines() if line.startswith(b"data: {")] if more.get("stream") else [data]
    tokens = [token for event in events for choice in json.loads(event)["choices"] for token in choice["token_ids"]]
    return tokens, dict(each.split("=") for each in headers.get("x-p2pkv-why", "").split())


def computed(replica):
    return engine_metric(replica, "vllm:prompt_tokens_by_source_total", source="local_compute")


def handoffs(router, **labels):
    return total(scrape(router.url), "p2pkv_router_handoffs_total", **labels)


@pytest.mark.parametrize(("setting", "via", "rest_tokens"), [("auto", "nixl", 1), ("cell", "cell", CHUNK_TOKENS)])
def test_cold_prompt_goes_to_the_prefiller_and_its_follow_up_does_not(fleet, setting, via, rest_tokens):
    prompt, before = prompt_of(next(seeds), LONG_TOKENS), [computed(fleet.prefiller), computed(fleet.decoder)]
    with fleet.router(f"router.handoff={setting}") as router:
        tokens, why = generate(router.url, prompt, stream=True)
        assert (f"http://{why['prefill']}", why["because"], why["via"]) == (fleet.prefiller.url, "cost", via)
        eventually(lambda: computed(fleet.prefiller) == before[0] + LONG_TOKENS)
        assert computed(fleet.decoder) - before[1] <= rest_tokens

        follow_up = prompt + tokens + prompt_of(next(seeds), 40)
        more_tokens, why = generate(router.url, follow_up)
        assert why["prefill"] == "decoder"
        assert computed(fleet.prefiller) == before[0] + LONG_TOKENS
        assert computed(fleet.decoder) - before[1] < 3 * CHUNK_TOKENS
        assert handoffs(router) == handoffs(router, via=via, result="completed") == 1
    assert (tokens, more_tokens) == (fleet.alone(prompt), fleet.alone(follow_up))


def test_cold_prompts_keep_going_to_the_prefiller(fleet):
    with fleet.router() as router:
        reasons = [generate(router.url, prompt_of(next(seeds), 1_500))[1] for _ in range(6)]
    assert [why.get("via") for why in reasons] == ["nixl"] * 6, reasons


def test_requests_that_the_handshake_would_corrupt_avoid_it(fleet):
    prompts = [prompt_of(next(seeds), size) for size in (LONG_TOKENS, 300)]
    with fleet.router() as router:
        assert generate(router.url, prompts[0], n=2, temperature=1)[1]["via"] == "cell"
        tokens, why = generate(router.url, prompts[::-1])
        assert (why["prefill"], why["because"]) == ("decoder", "unsupported")
        forged = {"model": "demo", "prompt": prompts[1], "kv_transfer_params": {"do_remote_prefill": True}}
        assert ask(f"{router.url}/v1/completions", forged)[0] == 400
    assert tokens[:12] == fleet.alone(prompts[1])


def test_chat_is_handed_off(fleet):
    body = {
        "model": "demo", "messages": [{"role": "user", "content": "Why is the sky blue? " * 140}],
        "max_completion_tokens": 8, "temperature": 0, "return_token_ids": True,
    }  # fmt: skip
    with fleet.router() as router:
        status, data, headers = ask(f"{router.url}/v1/chat/completions", body)
    assert status == 200 and "via=nixl" in headers["x-p2pkv-why"], data
    alone = ask(f"{fleet.decoder.url}/v1/chat/completions", body | {"cache_salt": "cold"})[1]
    assert json.loads(data)["choices"][0]["token_ids"] == json.loads(alone)["choices"][0]["token_ids"]


def cached_counts(response):
    return {int(each) for each in re.findall(rb'"cache(?:d|_read_input)_tokens":(\d+)', response)}


@pytest.mark.parametrize("via", ["nixl", "cell"])
def test_every_api_is_handed_off_and_a_new_prompt_is_not_called_cached(fleet, tmp_path, via):
    text = "Why is the sky blue? " * 50
    messages = {"messages": [{"role": "user", "content": text}], "max_tokens": 2}
    tool = {"name": "f", "input_schema": {"type": "object", "properties": {"a": {"type": "integer"}}}}
    requests = [
        (path, fields | {"stream": stream} | ({"stream_options": {"include_usage": True}} if stream and asks else {}))
        for path, fields, asks in [
            ("completions", {"prompt": text, "max_tokens": 2}, True),
            ("chat/completions", messages, True),
            ("messages", messages, False),
            ("responses", {"input": text, "max_output_tokens": 2}, False),
        ]
        for stream in (False, True)
    ]
    requests += [
        ("messages", messages | {"stream": True, "tools": [tool], "tool_choice": {"type": "tool", "name": "f"}})
    ]
    thinking = {"thinking": {"type": "enabled", "budget_tokens": 1_024}, "max_tokens": 1_025}
    requests += [("messages", messages | thinking | {"temperature": 1, "stop_sequences": list("aeio")})]
    with fleet.router(f"router.handoff={via}", always_hand_off(tmp_path)) as router:
        seen = []
        for path, fields in requests:
            body = {"model": "demo", "temperature": 0, "cache_salt": f"new {next(seeds)}"} | fields
            status, data, headers = ask(f"{router.url}/v1/{path}", body)
            assert status == 200, data
            seen.append((path, headers["x-p2pkv-why"].split()[-1], cached_counts(data)))
        assert seen == [(path, f"via={via}", {0}) for path, _ in requests]
        assert handoffs(router) == handoffs(router, result="completed")


def test_picker_names_the_prefiller_for_a_sidecar(fleet):
    """Envoy has only a stand-in for the decoder's sidecar, which records the headers. It is not at the decoder's
    address, so the picker withholds its response to a handoff.
    """
    prompt, forged = prompt_of(next(seeds), LONG_TOKENS), {"x-prefiller-host-port": "192.0.2.1:80"}
    with (
        Engine("sidecar") as sidecar,
        fleet.router("router.ext_proc=127.0.0.1:0") as router,
        EnvoyProcess([router.ext_proc], [sidecar.address]) as envoy,
    ):
        sidecar.models = ["demo"]
        named = [fleet.prefiller.url.removeprefix("http://")]
        for size, prefiller, status in (LONG_TOKENS, named, 503), (50, None, 200):
            assert ask(f"{envoy.url}/v1/completions", {"model": "demo", "prompt": prompt[:size]}, forged)[0] == status
            assert f"http://{sidecar.headers['x-gateway-destination-endpoint']}" == fleet.decoder.url
            assert sidecar.headers.get_all("x-prefiller-host-port") == prefiller
            assert sidecar.headers.get_all("x-llm-d-prefiller-host-port") == prefiller


def test_picker_hands_off_through_the_cell_without_a_sidecar(fleet):
    prompt, before = prompt_of(next(seeds), LONG_TOKENS), computed(fleet.decoder)
    with (
        fleet.router("router.ext_proc=127.0.0.1:0", "router.handoff=cell") as router,
        EnvoyProcess([router.ext_proc], [fleet.decoder.url.removeprefix("http://")]) as envoy,
    ):
        tokens, why = generate(envoy.url, prompt)
    assert why["via"] == "cell" and computed(fleet.decoder) - before <= CHUNK_TOKENS
    assert tokens == fleet.alone(prompt)


def test_retained_prompt_is_a_hit_after_the_cache_has_turned_over(fleet):
    def turn_over():
        """Fill both agents three times with blocks that are reused, and empty the engine's own caches."""
        [layout] = stored_blocks(fleet.cluster.agents[1])
        with (
            AgentClient(fleet.cluster.agents[0].socket) as first,
            AgentClient(fleet.cluster.agents[1].socket) as second,
        ):
            for cache in [first.open(layout), second.open(layout)] * (3 * CAPACITY_BYTES // layout.block_bytes // 8):
                keys, blocks = [os.urandom(32) for _ in range(8)], [bytearray(layout.block_bytes) for _ in range(8)]
                cache.put(keys, blocks, deadline_ms=30_000)
                cache.get_into(keys, blocks, deadline_ms=30_000)
        reset_caches(fleet.decoder)

    def is_hit(prompt):
        return complete(fleet.decoder.url, prompt, max_tokens=1).cached_tokens == 2 * CHUNK_TOKENS

    def send(prompt, headers, result, **fields):
        assert (
            ask(f"{router.url}/v1/completions", {"model": "demo", "prompt": prompt, "max_tokens": 1} | fields, headers)[
                0
            ]
            == 200
        )
        eventually(lambda: not result or total(scrape(router.url), "p2pkv_router_leases_total", result=result), 30.0)

    retained, other = (prompt_of(next(seeds), 2 * CHUNK_TOKENS + 9) for _ in range(2))
    with fleet.router("router.retention_max_s=3600") as router:
        send(other, {}, None)
        send(retained, {"x-session-id": "a"}, "retained", prompt_cache_options={"ttl": "1h"})
        turn_over()
        assert (is_hit(retained), is_hit(other)) == (True, False)
        send(other, {"x-session-id": "a", "x-dynamo-session-final": "true"}, "released")
    turn_over()
    assert not is_hit(retained)


def test_killing_the_prefiller_fails_no_request(fleet):
    """This test must be the last."""
    prompts = [prompt_of(next(seeds), LONG_TOKENS) for _ in range(2)]
    with fleet.router() as router, ThreadPoolExecutor(1) as thread:
        interrupted = thread.submit(generate, router.url, prompts[0])
        eventually(lambda: total(scrape(router.url), "p2pkv_router_waiting", endpoint=fleet.prefiller.url))
        fleet.prefiller.child.kill()
        answers = [interrupted.result(), generate(router.url, prompts[1], stream=True)]
        assert [why["prefill"] for _, why in answers] == ["decoder", "decoder"]
        assert handoffs(router, result="failed") >= 1
    assert [tokens for tokens, _ in answers] == [fleet.alone(each) for each in prompts]
