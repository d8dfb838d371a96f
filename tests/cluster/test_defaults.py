"""A cell without the other cluster tests' shortcuts: default gossip delays, transport, prefaulting, policy and pool."""

from __future__ import annotations

import pytest

from p2pkv.launch.agent import agent_arguments
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

SIZE = 262_144


def start(cluster: Cluster, name: str, *seeds: str) -> AgentProcess:
    """Start an agent with only its paths, ports and size set. The default size is a quarter of the host's memory."""
    arguments = agent_arguments(capacity="64MiB", seeds=seeds, settings={"state_dir": cluster.directory / name})
    cluster.agents.append(AgentProcess(cluster.directory, name, arguments))
    return cluster.agents[-1].ready()


def test_default_agents_share_pool_and_stop(cluster: Cluster) -> None:
    a = start(cluster, "a")
    b = start(cluster, "b", a.address)
    eventually(lambda: a.http("/readyz")[0] == b.http("/readyz")[0] == 200, 60.0, why="both agents are ready")
    cluster.connected()
    at_a, at_b = a.open(make_layout(SIZE)), b.open(make_layout(SIZE))

    def prefill() -> list[bytes]:
        keys = new_keys(10)
        assert at_a.match(keys, deadline_ms=30_000).anywhere == 0
        at_a.put(keys, blocks_of(keys, SIZE), deadline_ms=30_000)
        return keys

    def b_loads(keys: list[bytes]) -> bool:
        buffers = [bytearray(SIZE) for _ in keys]
        return all(at_b.get_into(keys, buffers, deadline_ms=30_000)) and buffers == blocks_of(keys, SIZE)

    visible(at_b, first := prefill())
    assert b_loads(first)

    forwarded = 'p2pkv_pool_moved_bytes_total{reason="forwarded"}'
    eventually(lambda: prefill() and a.metric(forwarded), 60.0, why="the full agent forwards a prompt")

    assert a.terminate(60.0) == 0
    assert b_loads(first)
    assert "Traceback" not in a.log() + b.log()
