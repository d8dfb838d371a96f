"""Real agents report the distinct bytes and the forwarding traffic of their cell."""

from __future__ import annotations

import json
from typing import Any

import pytest
from click.testing import CliRunner

from p2pkv.cli.app import command
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import blocks_of, new_keys
from tests.cluster.pools import FORWARDED, LAYOUT, forward_some

pytestmark = [pytest.mark.cluster]

SMALL, LARGE = 4_096, 262_144


def status(agent: AgentProcess, *flags: str) -> str:
    return CliRunner().invoke(command(), ["status", "--agent", f"127.0.0.1:{agent.http_port}", *flags]).stdout


def pool(agent: AgentProcess) -> Any:
    return json.loads(status(agent, "--json"))["pool"]


def test_blocks_count_once_whatever_their_size_and_their_holders(cluster: Cluster) -> None:
    first, second = cluster.start(2)
    [outsider] = cluster.start(1, seeds=(first.address,), settings={"pool.enabled": "false"})
    cluster.connected()
    agents, hot = [first, second, outsider], new_keys(6)
    for agent in agents:
        for size, keys in ((LARGE, hot), (SMALL, new_keys(128))):
            assert all(agent.open(make_layout(size, model=f"m{size}")).put(keys, blocks_of(keys, size)))
    stored, distinct = 3 * (6 * LARGE + 128 * SMALL), 6 * LARGE + 3 * 128 * SMALL
    eventually(lambda: sum(agent.metric("p2pkv_pool_distinct_bytes") for agent in agents) == distinct, 30)
    assert sum(agent.metric("p2pkv_pool_stored_bytes") for agent in agents) == stored
    eventually(lambda: pool(first)["reporting_nodes"] == 3, 30)
    assert "pool       3.0 MiB distinct of 6.0 MiB stored on 3 nodes, duplication 2.00" in status(first)

    outsider.kill()
    expected = {"nodes": 2, "distinct_bytes": distinct - 128 * SMALL, "duplication": 1.6}
    eventually(lambda: expected.items() <= pool(first).items(), 30)


def test_a_peer_shows_the_forwarding_traffic(cluster: Cluster) -> None:
    busy, idle = cluster.start(2)
    cluster.connected()
    forward_some(busy, busy.open(LAYOUT))
    eventually(lambda: pool(idle)["moved_bytes_per_s"], 30)
    eventually(lambda: pool(idle)["forwarded_bytes"] == busy.metric(FORWARDED), 30)
