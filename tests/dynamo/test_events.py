"""Real routers return a conversation to the node whose arena has its history, from vLLM's KV events alone.

vllm-router is tested here because it needs the same private network.
"""

import json
import urllib.request
from pathlib import Path

import pytest

from p2pkv.launch.child import Child
from p2pkv.launch.metrics import scrape, total
from p2pkv.launch.ports import free_ports
from p2pkv.launch.queries import responds_ok
from p2pkv_benchmarks.replicas.engine import IN_PROCESS_WORKER, cpu_environment, engine_environment, find_vllm_python
from tests.dynamo.stack import BLOCK_TOKENS, CACHE_TOKENS, CONNECTOR, MODEL, START_S, new_prompt

pytestmark = [pytest.mark.e2e, pytest.mark.long]
VLLM_ROUTER = Path(__file__).parents[2] / ".venv-routers/bin/vllm-router"
HISTORY_TOKENS = 1_100
HOMES = [0, 0, 1, 0, 1, 1, 1, 0, 0, 1, 1, 0]
"""The engine of each history. Neither a fixed choice nor round robin gives this order."""


def fill_arenas(ask, engines):
    """Compute the histories, evict them from the engines' own caches, and return their next turns."""
    histories = [new_prompt(HISTORY_TOKENS) for _ in HOMES]
    for history, home in zip(histories, HOMES, strict=True):
        ask(history, engines[home])
    for engine in engines * (CACHE_TOKENS // HISTORY_TOKENS + 1):
        ask(new_prompt(HISTORY_TOKENS), engine)
    return [history + new_prompt(20) for history in histories]


def chosen_workers(stack, turns, workers):
    ids = [worker.id for worker in workers]
    return [ids.index(stack.ask(turn).worker_id) for turn in turns]


def test_dynamo_routes_to_the_arena(aggregated):
    turns = fill_arenas(aggregated.ask, aggregated.workers)
    assert chosen_workers(aggregated, turns, aggregated.workers) == HOMES


def test_dynamo_routes_to_the_arena_of_a_replaced_worker(aggregated):
    survivor, killed = aggregated.workers
    turns = fill_arenas(aggregated.ask, [survivor, killed])
    aggregated.remove_worker(killed)
    replacement = aggregated.start_worker(killed.agent)
    aggregated.wait_for(replacement)
    fill_arenas(aggregated.ask, aggregated.workers)  # other traffic, whose steps carry the snapshot
    assert chosen_workers(aggregated, turns, [survivor, replacement]) == HOMES


def complete(prompt, url):
    body = json.dumps({"model": MODEL, "prompt": prompt, "max_tokens": 4}).encode()
    request = urllib.request.Request(f"{url}/v1/completions", body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=120) as response:
        response.read()


def prompt_tokens(url):
    return total(scrape(url, "vllm:prompt_tokens_total"), "vllm:prompt_tokens_total")


def start(stack, name, command, **variables):
    environment = engine_environment() | cpu_environment(threads=1) | IN_PROCESS_WORKER | variables
    environment |= {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "TORCHDYNAMO_DISABLE": "1"}
    del environment["PYTHONHASHSEED"]  # vllm-router expects vLLM's default seed
    child = Child(name, list(map(str, command)), stack.cluster.directory / f"{name}.log", environment)
    stack.callback(child.kill)
    return child


def start_vllm(stack, agent, port, events_port, replay_port):
    endpoints = {"endpoint": f"tcp://*:{events_port}", "replay_endpoint": f"tcp://*:{replay_port}"}
    endpoints["topic"] = f"engine-{port}"
    command = [
        find_vllm_python(), "-m", "vllm.entrypoints.cli.main", "serve", stack._model, "--served-model-name", MODEL,
        "--host", "127.0.0.1", "--port", port, "--dtype", "float32", "--enforce-eager", "--max-model-len", 3_072,
        "--block-size", BLOCK_TOKENS, "--num-gpu-blocks-override", CACHE_TOKENS // BLOCK_TOKENS + 1,
        "--prefix-caching-hash-algo", "sha256_cbor", "--enable-scale-out",
        "--kv-transfer-config", json.dumps(CONNECTOR),
        "--kv-events-config", json.dumps({"enable_kv_cache_events": True, **endpoints}),
    ]  # fmt: skip
    return start(stack, f"vllm-{port}", command, P2PKV_SOCKET=agent.socket, VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES="0")


def test_vllm_router_routes_to_the_arena(new_stack):
    with new_stack() as stack:
        agents = stack.cluster.start(2, capacity="256MiB")
        router_port, metrics_port, *ports = free_ports(8)
        command = [VLLM_ROUTER, "--policy", "kv_aware", "--host", "127.0.0.1", "--port", router_port]
        command += ["--prometheus-port", metrics_port]
        engines = {}
        for agent, (port, events_port, replay_port) in zip(agents, (ports[:3], ports[3:]), strict=True):
            url = f"http://127.0.0.1:{port}"
            engines[url] = start_vllm(stack, agent, port, events_port, replay_port)
        for url, engine in engines.items():
            engine.wait_until(lambda url=url: responds_ok(f"{url}/health"), START_S)
        urls = list(engines)
        router_url = f"http://127.0.0.1:{router_port}"
        router = start(stack, "vllm-router", [*command, "--worker-urls", *urls])
        router.wait_until(lambda: responds_ok(f"{router_url}/health"), START_S)
        chosen = []
        for turn in fill_arenas(complete, urls):
            before = prompt_tokens(urls[1])
            complete(turn, router_url)
            chosen.append(int(prompt_tokens(urls[1]) > before))
        assert chosen == HOMES
