"""The hit rate in a cell with a released agent, and the new fields of its messages."""

import json
import time

import pytest

from p2pkv.wire.engine import PREFILL_REPORTS, Ok, ReportPrefill
from tests.cluster.agents import eventually
from tests.upgrade.conftest import before_1_4
from tests.upgrade.releases import agent_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@before_1_4
def test_hit_rate_says_that_it_omits_a_released_agent(cluster, released):
    [old] = cluster.start(1, program=agent_of(released))
    [new] = cluster.start(1, seeds=(old.address,))
    cluster.connected()
    for agent in old, new:
        deadline = time.monotonic() + 60
        connection = agent.client().connection(deadline)
        if PREFILL_REPORTS in connection.ready.features:
            report = ReportPrefill(70, {"uncacheable": 30}, [], sources={"peer": 70, "computed": 30})
            connection.request(report, Ok, deadline=deadline)

    def cell_of(agent):
        return json.loads(agent.http("/v1/cell")[1])

    for agent in old, new:
        eventually(lambda agent=agent: all(node["vitals"] for node in cell_of(agent)["nodes"]), 60)
    prompts = cell_of(new)["misses"]["prompts"]
    assert (prompts["tokens"], prompts["hit_rate"]) == (100, 0.7)
    assert not prompts["complete"] or "prompts" in cell_of(old)["misses"]
