"""Tests for engines that run as a different user than the agent. The socket's group and mode control access."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import p2pkv
from p2pkv.launch.child import ProcessFailed
from tests.cluster.agents import AgentProcess, Cluster
from tests.cluster.other_users import AGENT, ENGINE, SHARED, as_user

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("setpriv"), reason="needs root, to run as other users"),
]


ENGINE_PROGRAM = """
import os, sys
from p2pkv import memfd
from p2pkv.client import AgentClient, Layout
layout = Layout(model="m", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=1 << 20)
keys = [os.urandom(16) for _ in range(8)]
blocks = [os.urandom(1 << 20) for _ in keys]
with AgentClient(sys.argv[1]) as client:
    cache = client.open(layout, deadline_ms=20_000)
    assert all(cache.put(keys, blocks, deadline_ms=20_000))
    out = [bytearray(1 << 20) for _ in keys]
    assert all(cache.get_into(keys, out, deadline_ms=20_000)) and out == blocks, "got other bytes"

    fd = memfd.create("engine")  # like vLLM's offload region: the agent writes into the engine's memory
    os.ftruncate(fd, 8 << 20)
    region = cache.map_region(fd, slots=8)
    cache.load(keys, region, range(8), deadline_ms=20_000)
    done = []
    while not done:
        done = client.poll(1_000)
    assert os.pread(fd, 8 << 20, 0) == b"".join(blocks), "loaded other bytes"
print("shared")
"""


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as made:
        os.chown(made.directory, AGENT, SHARED)
        made.directory.chmod(0o750)
        yield made


def start(cluster: Cluster, *settings: str) -> AgentProcess:
    common = ["state_dir=:memory:", "http.enabled=false", *settings]
    arguments = ["--capacity", "64MiB", "--transport", "tcp", "--peer-port", "0"]
    for pair in common:
        arguments += ["--set", pair]
    agent = AgentProcess(cluster.directory, "a", arguments, prefix=as_user(AGENT, SHARED))
    cluster.agents.append(agent)
    return agent.ready()


def engine(agent: AgentProcess, group: int) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*as_user(ENGINE, group), sys.executable, "-c", ENGINE_PROGRAM, agent.socket],
        env={"PYTHONPATH": str(Path(p2pkv.__file__).parents[1]), "PATH": os.environ["PATH"]},
        capture_output=True, text=True, timeout=60, check=False, stdin=subprocess.DEVNULL,
    )  # fmt: skip


def test_engine_of_the_sockets_group_stores_and_loads_blocks(cluster: Cluster) -> None:
    agent = start(cluster, "engine.socket_mode=0660", f"engine.socket_group={SHARED}")
    status = os.stat(agent.socket)
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (AGENT, SHARED, 0o660)
    shared = engine(agent, SHARED)
    assert shared.stdout == "shared\n", shared.stderr
    refused = engine(agent, ENGINE)  # not in the socket's group
    assert refused.returncode != 0 and "shared" not in refused.stdout


def test_group_that_the_agent_is_not_in_is_rejected_and_leaves_no_socket(cluster: Cluster) -> None:
    with pytest.raises(ProcessFailed, match="exited"):
        start(cluster, "engine.socket_mode=0660", f"engine.socket_group={ENGINE}")
    [agent] = cluster.agents
    assert agent.wait() == 2
    assert "SupplementaryGroups" in agent.log()
    assert not list(cluster.directory.glob("*.sock")) and not list(cluster.directory.glob(".p2pkv*"))


def test_only_agents_user_may_connect_by_default(cluster: Cluster) -> None:
    agent = start(cluster)
    assert os.stat(agent.socket).st_mode & 0o777 == 0o600
    refused = engine(agent, SHARED)
    assert refused.returncode != 0 and "engine.socket_group" in refused.stderr, refused.stderr
