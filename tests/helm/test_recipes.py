"""Run the chart's router and the llm-d example as pods, with the users, mounts and ports of their specs."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import yaml

from p2pkv.bench.harness.netns import inside
from tests.cluster.agents import eventually
from tests.cluster.kv_consumer import Consumer
from tests.helm.cell import SPARE, VALUES, Cell
from tests.helm.charts import CHART, PRESETS, ROOT, one, program, render
from tests.helm.pods import AGENT_IMAGE, Image, Pod
from tests.router.engines import Engine

pytestmark = pytest.mark.root

VLLM = f"""#!{sys.executable}
import json, sys, time, zmq
from p2pkv.agent.kv_events.format import BlockStored, encode
from p2pkv.agent.kv_events.publisher import Publisher
from p2pkv.client import AgentClient, Layout

config = json.loads(sys.argv[sys.argv.index("--kv-events-config") + 1])
layout = Layout(
    model=sys.argv[2], revision="r", kv_dtype="float16", block_tokens=16, block_bytes=4096, hash_algo="sha256"
)
with AgentClient() as client:
    cache = client.open(layout, deadline_ms=20_000)
    assert all(cache.put([(77).to_bytes(32, "big")], [bytes(4096)], deadline_ms=20_000))
    publisher = Publisher(zmq.Context(), config["endpoint"], config["replay_endpoint"])
    event = BlockStored(block_hashes=[77], parent_block_hash=None, token_ids=[5] * 16, block_size=16, medium="GPU")
    publisher.publish("", encode(time.time(), [event]))
    while publisher.replay.poll():
        publisher.serve()
"""
"""A stand-in for ``vllm serve MODEL`` that stores one block in the agent and reports it as present in HBM."""

HEALTH_CHECK = """
import grpc, sys
from grpc_health.v1 import health_pb2, health_pb2_grpc

stub = health_pb2_grpc.HealthStub(grpc.insecure_channel(sys.argv[1]))
sys.exit(stub.Check(health_pb2.HealthCheckRequest(), timeout=20).status != health_pb2.HealthCheckResponse.SERVING)
"""


def test_router_pod_joins_cell_and_passes_health_check(cell: Cell, agents: list[Pod]) -> None:
    with inside(cell.nodes[SPARE].namespace):
        engine = Engine("a")
    router = {"router.replicas": 1, "router.engines": engine.address, "router.pool.selector": {"app": "vllm"}}
    spec = one(render(VALUES | router, files=PRESETS["minimal"]), "Deployment")["spec"]["template"]["spec"]
    with engine:
        pod = cell.start(SPARE, spec)
        try:
            checked = pod.ready().run("python", "-P", "-c", HEALTH_CHECK, f"{pod.node.address}:9003")
            assert checked.returncode == 0, checked.stderr + pod.log()
            eventually(lambda: f"{pod.node.address}:7841".encode() in agents[0].http("/v1/nodes", 7840)[1])
        finally:
            pod.end()


def test_llm_d_example_relays_agent_events(cell: Cell, agent_image: Image, tmp_path: Path) -> None:
    socat = Path(program("socat"))
    (tmp_path / "vllm").write_text(VLLM)
    (tmp_path / "vllm").chmod(0o755)
    images = {
        "p2pkv": agent_image,
        "vllm": Image(f"/opt/vllm:{AGENT_IMAGE.path}", AGENT_IMAGE.trees, {"/opt/vllm": str(tmp_path)}),
    } | dict.fromkeys(("kv-events", "kv-replay"), Image(f"{socat.parent}:/usr/bin", AGENT_IMAGE.trees))
    example = list(yaml.safe_load_all((ROOT / "examples" / "kubernetes" / "vllm-llm-d.yaml").read_text()))
    spec = one(example, "Deployment")["spec"]["template"]["spec"]
    preset = yaml.safe_load((CHART / "presets" / "llm-d.yaml").read_text())
    pods = [cell.alone({"config.events": preset["config"]["events"]}).ready()]
    try:
        pods += [cell.start(SPARE, spec | {"containers": [each]}, images=images) for each in spec["containers"]]
        address = f"tcp://{cell.nodes[SPARE].address}"
        with (
            inside(cell.nodes[0].namespace),
            Consumer(f"{address}:5557", f"{address}:5558", topic="kv@p2pkv@Qwen/Qwen3-8B") as consumer,
        ):

            def in_both_tiers() -> bool:
                assert all(pod.process.poll() is None for pod in pods), [pod.log() for pod in pods]
                consumer.replay(consumer.last + 1)
                return consumer.blocks["GPU"] == consumer.blocks["CPU"] == {77} and 77 in consumer.tokens

            eventually(in_both_tiers, 60)
            pods[1].end()
            eventually(lambda: consumer.read() or not consumer.blocks["GPU"], why="a live event arrives")
    finally:
        for pod in pods:
            pod.end()
