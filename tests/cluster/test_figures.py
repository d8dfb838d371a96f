"""An agent's shares and figures count tenants, engines and requests once, and only while they are there."""

import json
import re

import pytest

from p2pkv import memfd
from p2pkv.errors import Busy
from tests.cluster.agents import FOREVER_MS, eventually
from tests.cluster.commands import command
from tests.cluster.pools import LAYOUT, SIZE
from tests.cluster.retained_prompts import LIMIT, stored

pytestmark = [pytest.mark.cluster]


def test_departed_tenant_has_no_share_and_no_series(cluster):
    [agent] = cluster.start(1)
    keys = stored(cache := agent.open(LAYOUT), LIMIT)
    with agent.client() as client:
        visitor = client.open(LAYOUT.replace(tenant="visitor"))
        visitor.delete(stored(visitor, 1))
        with pytest.raises(Busy, match="may retain"):
            cache.retain(keys)
        assert "visitor" in str(agent.http("/metrics")[1])
    eventually(lambda: "visitor" not in str(agent.http("/metrics")[1]))
    assert cache.retain(keys).blocks == LIMIT


def status(agent):
    return json.loads(agent.http("/v1/status")[1])


def test_connections_of_one_engine_count_once_and_tools_not_at_all(cluster):
    [agent] = cluster.start(1)
    agent.client("tool").warm()
    assert "no-engine" in [each["name"] for each in status(agent)["findings"]]
    for _ in range(3):
        agent.client("replica").open(LAYOUT)
    assert (agent.metric("p2pkv_engines"), agent.metric("p2pkv_engine_connections")) == (1, 4)
    assert "1 engine: replica" in command("status", agent=agent).stdout
    assert re.search(r"this node +\d+ % +- +1 ", command("top", "--count", "1", agent=agent).stdout)


@pytest.mark.parametrize("directory", ["true", "false"])
def test_repeated_hits_count_once_per_read(cluster, directory):
    [agent] = cluster.start(1, settings={"engine.directory": directory})
    scheduler, worker = agent.open(LAYOUT), agent.open(LAYOUT)
    keys, requests = stored(worker, 2), 260  # more than a block's count of reads can hold
    for _ in range(requests):
        for _ in range(3):
            scheduler.match(keys, deadline_ms=FOREVER_MS)
        assert all(worker.get_into(keys, [bytearray(SIZE) for _ in keys], FOREVER_MS))
    assert agent.metric("p2pkv_prompt_tokens_total") == requests * len(keys) * LAYOUT.block_tokens
    assert agent.metric('p2pkv_lookup_blocks_total{result="found"}') == requests * len(keys)


def test_synthetic_prompts_are_neither_hits_nor_misses(cluster):
    [agent] = cluster.start(1)
    cache = (client := agent.client()).open(LAYOUT.replace(engine="vllm"))
    with open(memfd.create("region"), "r+b") as file:
        file.truncate(SIZE)
        region = cache.map_region(file.fileno(), slots=1)
    for synthetic in True, False:
        cache.submit_match(keys := stored(cache, 1), synthetic=synthetic)
        assert client.poll(FOREVER_MS)
        cache.load(keys, region, [0], FOREVER_MS)
        assert client.poll(FOREVER_MS)
        cache.hold(keys, deadline_ms=FOREVER_MS).release()
    report = status(agent)
    assert report["lookup_tokens"] == agent.metric("p2pkv_prompt_tokens_total") == LAYOUT.block_tokens
    assert report["got"]["local"] == 2
