"""Run the chart's and the example's pods: agents find each other through DNS, and engines share blocks."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from tests.cluster.agents import eventually
from tests.helm.cell import AGENTS, CAPACITY_BYTES, Cell, engine_spec
from tests.helm.charts import Object
from tests.helm.pods import Image, Pod

pytestmark = pytest.mark.root

ENGINE_IMAGE = Image("/usr/bin:/bin", (sys.base_prefix, sys.prefix))
ENGINE = """
import hashlib, sys
from p2pkv.client import AgentClient, Layout
layout = Layout(model="m", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=1 << 20)
keys = [hashlib.sha256(bytes([n])).digest() for n in range(8)]
blocks = [key * (1 << 15) for key in keys]
with AgentClient() as client:
    cache = client.open(layout, deadline_ms=20_000)
    if sys.argv[1] == "put":
        assert all(cache.put(keys, blocks, deadline_ms=20_000))
    out = [bytearray(1 << 20) for _ in keys]
    assert all(cache.get_into(keys, out, deadline_ms=20_000)) and out == blocks
"""


def engine(cell: Cell, node: int, image: Image, operation: str, spec: Object | None = None) -> Pod:
    """Start the example's pod with a minimal client script in place of vLLM."""
    images = {"p2pkv": image, "vllm": ENGINE_IMAGE}
    return cell.start(
        node, spec or engine_spec(), images=images, instead=[f"{sys.prefix}/bin/python", "-c", ENGINE, operation]
    )


def get_nodes(agent: Pod) -> Object:
    """Return the agent's ``/v1/nodes`` response."""
    status, body = agent.http("/v1/nodes", 7840)
    assert status == 200
    found: Object = json.loads(body)
    return found


def test_agents_discover_peers_through_headless_service(cell: Cell, agents: list[Pod]) -> None:
    addresses = {f"{node.address}:7841" for node in cell.nodes[:AGENTS]}
    for agent in agents:

        def sees_all_peers(agent: Pod = agent) -> bool:
            alive = {peer["address"] for peer in get_nodes(agent)["peers"] if peer["state"] == "alive"}
            return alive == addresses - {f"{agent.node.address}:7841"}

        eventually(sees_all_peers, 30, why=agent.log())
        assert agent.probe("livenessProbe") and agent.probe("startupProbe")


def test_agent_is_unprivileged_and_within_memory_limit(cell: Cell, agents: list[Pod]) -> None:
    process = Path(f"/proc/{agents[0].pid}")
    lines = (line.partition(":") for line in (process / "status").read_text().splitlines())
    status = {name: value.split() for name, _, value in lines}
    assert set(status["Uid"] + status["Gid"] + status["Groups"]) == {"7841"}
    assert int(status["CapEff"][0], 16) == int(status["CapBnd"][0], 16) == 0 and status["NoNewPrivs"] == ["1"]
    (arena,) = [file for file in (process / "fd").iterdir() if "memfd:p2pkv-arena" in os.readlink(file)][:1]
    eventually(lambda: arena.stat().st_blocks * 512 >= CAPACITY_BYTES, why="the arena is prefaulted")
    (container,) = cell.spec["containers"]
    own = (process / "smaps_rollup").read_text().partition("\nPss_Anon:")[2].split()[0]
    limit = int(container["resources"]["limits"]["memory"])
    assert CAPACITY_BYTES + (int(own) << 10) < limit


def test_agent_near_memory_limit_is_healthy(cell: Cell, agents: list[Pod]) -> None:
    (container,) = cell.spec["containers"]
    limit = int(container["resources"]["limits"]["memory"])
    agents[0].use(limit - (limit - CAPACITY_BYTES) // 16)
    status, doctor = (agents[0].run("p2pkv", command) for command in ("status", "doctor"))
    assert "of memory are available" not in status.stdout
    assert doctor.returncode == 0, doctor.stdout + doctor.stderr


def test_engines_of_another_user_share_blocks_through_agents(cell: Cell, agents: list[Pod], agent_image: Image) -> None:
    for node, operation in ((0, "put"), (1, "get"), (2, "get")):
        pod = engine(cell, node, agent_image, operation)
        assert pod.wait() == 0, pod.log()


def test_engine_without_group_is_rejected(cell: Cell, agents: list[Pod], agent_image: Image) -> None:
    pod = engine(cell, 0, agent_image, "get", engine_spec(supplementalGroups=[]))
    assert pod.wait() != 0 and "engine.socket_group" in pod.log()


def test_cli_works_in_agent_container(agents: list[Pod]) -> None:
    status = agents[0].run("p2pkv", "status")
    assert status.returncode == 0, status.stdout + status.stderr
    cluster = agents[0].run("p2pkv", "doctor", "--cluster")
    assert all(agent.node.address in cluster.stdout for agent in agents[1:]), cluster.stdout + cluster.stderr


def test_restarted_pod_keeps_node_id_and_serves_engines(cell: Cell, agents: list[Pod], agent_image: Image) -> None:
    before = get_nodes(agents[2])["self"]["node"]
    assert agents[2].terminate() == 0, agents[2].log()
    unrelated = cell.nodes[2].disk / "var/lib/p2pkv/of-others"
    unrelated.touch()
    agents[2] = cell.start(2).ready()
    assert get_nodes(agents[2])["self"]["node"] == before
    assert unrelated.stat().st_uid == os.getuid(), "the init container changed the owner of an unrelated file"
    pod = engine(cell, 2, agent_image, "get")
    assert pod.wait() == 0, pod.log()
