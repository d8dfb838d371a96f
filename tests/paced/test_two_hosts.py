"""Paced replicas that span two hosts, and a fleet of one replica."""

import asyncio
import contextlib
import os

import pytest

from p2pkv.bench.fleet import client, kv
from p2pkv.bench.fleet.names import Connector
from p2pkv.bench.fleet.scenarios import Scenario
from p2pkv.bench.fleet.workloads import Shape
from p2pkv.launch.procfs import group_of
from p2pkv_benchmarks.fleet import deployment, systems
from p2pkv_benchmarks.harness import netns
from p2pkv_benchmarks.paced import caches, census, engines
from tests.cluster.agents import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(bool(netns.unavailable_reason(rates=True)), reason="needs network namespaces"),
    pytest.mark.skipif(not os.path.exists(".venv-routers"), reason="needs make bench-setup"),
]

PROMPT_TOKENS = 8_192
GPU_TOKENS = 30_720
HOST_TOKENS = 66_000
OUTPUT_TOKENS = 8


@pytest.fixture(scope="module")
def launcher(tmp_path_factory):
    log = tmp_path_factory.mktemp("launcher") / "fork-server.log"
    with engines.launcher(log, caches.environment_for(["mooncake"])) as started:
        yield started


@contextlib.contextmanager
def started_fleet(launcher, logs, system, *, replicas=1, hosts=2):
    job = deployment.Job(systems.parse(system), [Scenario("test")], 1, Shape(), replicas, Connector.PAGES)
    engine = engines.EngineSizes(context_tokens=9_000, gpu_tokens=GPU_TOKENS, hosts=hosts)
    spec = job.node()._replace(engine=engine, host_tokens=HOST_TOKENS, to_scale=True)
    with deployment.start(job, spec, launcher, logs / "nodes") as fleet:
        yield fleet


def prompt_of(number):
    return client.random_prompt(str(number), PROMPT_TOKENS + 1)


def send(fleet, number, replica=None):
    """Send a prompt to a replica, or to the router."""
    frontend = fleet.frontend()
    url = frontend.urls[0] if replica is None else fleet.nodes.url(replica)
    body = client.request_body(frontend, prompt_of(number), OUTPUT_TOKENS, stream=True, session=str(number))

    async def complete():
        async with client.connect(frontend) as http:
            return await client.complete(http, url, body, OUTPUT_TOKENS, str(number))

    response = asyncio.run(complete())
    assert not response.error
    return response


def cached_tokens(fleet, number, replica=None):
    response = send(fleet, number, replica)
    assert response.output == kv.right_output(prompt_of(number), OUTPUT_TOKENS)
    return response.cached_tokens


def fill_gpu(fleet):
    """Send prompts to the first replica until prompt 0 has left its GPU, but not its host memory."""
    for number in range(7):
        assert cached_tokens(fleet, number, 0) == 0


def test_the_gpu_holds_as_many_tokens_as_with_one_host(launcher, tmp_path):
    with started_fleet(launcher, tmp_path, "vllm") as fleet:
        assert [cached_tokens(fleet, 0), cached_tokens(fleet, 0)] == [0, PROMPT_TOKENS]
        pages = census.read(fleet.nodes.directory(0)).gpu.slots + 1  # vLLM reserves one
        assert pages * fleet.nodes.spec.engine.block_tokens == fleet.gpu_tokens == GPU_TOKENS


@pytest.mark.parametrize("system", ["offload", "lazy-offload", "mooncake", "p2pkv"])
def test_a_prompt_that_left_the_gpu_hits_in_host_memory_until_that_is_full(launcher, tmp_path, system):
    with started_fleet(launcher, tmp_path, system) as fleet:
        fill_gpu(fleet)
        assert cached_tokens(fleet, 0) == PROMPT_TOKENS
        for number in range(7, 13):
            cached_tokens(fleet, number)
        # These exceed the GPU and the host memory together, but would fit into twice the host memory.
        assert sum(cached_tokens(fleet, number) for number in range(13)) < 13 * PROMPT_TOKENS


@pytest.mark.parametrize("system", ["mooncake", "p2pkv-router"])
def test_a_replica_hits_what_another_computed(launcher, tmp_path, system):
    with started_fleet(launcher, tmp_path, system, replicas=2) as fleet:
        for number in range(2):  # the first prompt is saved and announced while the second is computed
            cached_tokens(fleet, number, 0)
        assert cached_tokens(fleet, 0, 1) == PROMPT_TOKENS


def test_each_computed_token_counts_once(launcher, tmp_path):
    with started_fleet(launcher, tmp_path, "p2pkv-router") as fleet:
        cached_tokens(fleet, 0)
        eventually(lambda: fleet.computed_tokens().total() >= PROMPT_TOKENS)
        assert fleet.computed_tokens().total() <= PROMPT_TOKENS + 1


def test_restarts_and_crashes_replace_the_processes_of_both_hosts(launcher, tmp_path, monkeypatch):
    monkeypatch.setattr(deployment, "MIN_READY_S", 0.0)
    with started_fleet(launcher, tmp_path, "p2pkv") as fleet:
        nodes = fleet.nodes
        cached_tokens(fleet, 0)
        for disrupt, role, hit_tokens in [
            (fleet.restart_engines, "engine", PROMPT_TOKENS),
            (fleet.crash_engine, "engine", PROMPT_TOKENS),
            (fleet.restart_nodes, "cache", 0),
        ]:
            old = [nodes.processes[role, host].pid for host in nodes.hosts_of(0)]
            disrupt()
            assert list(map(group_of, old)) == [None, None]
            assert cached_tokens(fleet, 0, 0) == hit_tokens


def test_a_flipped_byte_on_the_second_host_changes_the_output(tmp_path):
    modules = ["tests.paced.flipped_second_shard"]
    with (
        engines.launcher(tmp_path / "fork-server.log", {}, modules=modules) as faulty,
        started_fleet(faulty, tmp_path, "p2pkv") as fleet,
    ):
        fill_gpu(fleet)
        response = send(fleet, 0)
        assert response.cached_tokens == PROMPT_TOKENS
        assert response.output != kv.right_output(prompt_of(0), OUTPUT_TOKENS)


@pytest.mark.parametrize("system", ["p2pkv-router", "p2pkv", "mooncake", "offload+admission"])
def test_one_replica_on_one_host_serves_alone(launcher, tmp_path, system):
    with started_fleet(launcher, tmp_path, system, hosts=1) as fleet:
        fill_gpu(fleet)
        assert cached_tokens(fleet, 0) == PROMPT_TOKENS
