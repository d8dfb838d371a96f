"""Retention leases across an upgrade, a rollback and a mixed cell."""

import json
import subprocess
import sys

import pytest

from tests.cluster.admin_api import OPERATOR, ask, drained
from tests.cluster.agents import eventually, visible
from tests.cluster.pools import LAYOUT
from tests.cluster.retained_prompts import admin, cached, disk, retained, stored, turn_over  # noqa: F401
from tests.upgrade.conftest import since_1_1
from tests.upgrade.releases import ROOT, agent_of, running_in

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@pytest.fixture(params=["upgrade", "rollback"])
def sites(request, released):
    """The version that runs first, and the one that follows."""
    return (released, ROOT) if request.param == "upgrade" else (ROOT, released)


@since_1_1
@pytest.mark.usefixtures("lenient_client")
def test_saved_leases_resume_and_protect_their_blocks(cluster, source, sites, disk):  # noqa: F811
    if source.parent.name == "1.1.0" and sites[0] == ROOT:
        pytest.skip("this version's client cannot read from an agent of 1.1.0")
    [agent] = cluster.start(capacity="16MiB", program=agent_of(sites[0]), settings=disk)
    cache, prompts = agent.open(LAYOUT), {}
    for name in ("kept", "released before", "released after"):
        prompts[name] = stored(cache, 15)
        cache.retain(prompts[name], lease_id=name, ttl_s=3600)
        eventually(lambda: retained(agent, "disk") == 15 * len(prompts), 60)
    cache.release("released before")
    assert agent.terminate() == 0
    agent.program = agent_of(sites[1])
    agent.launch()
    cache = agent.ready().open(LAYOUT)
    eventually(lambda: retained(agent, "disk") == 30, 60, why="the saved leases resume")
    assert cache.release("released after").blocks == 15
    eventually(lambda: turn_over(cache) or agent.metric("p2pkv_disk_written_blocks_total") > 600, 300)
    assert [cached(cache, keys) for keys in prompts.values()] == [15, 0, 0]
    assert "Traceback" not in agent.log()


def test_lease_is_placed_at_the_other_version_and_returns_in_its_drain(cluster, sites, admin):  # noqa: F811
    [leaving] = cluster.start(program=agent_of(sites[0]), settings=admin)
    [staying] = cluster.start(program=agent_of(sites[1]), seeds=(leaving.address,))
    cluster.connected()
    cache, keys, unleased = staying.open(LAYOUT), stored(leaving.open(LAYOUT)), stored(leaving.open(LAYOUT))
    visible(cache, keys)
    assert cache.retain(keys, lease_id="a").node == leaving.node
    ask(leaving, "/v1/drain", OPERATOR, top_bytes=1 << 30)
    assert drained(leaving)["leases_left"] == 0
    leaving.kill()
    assert cached(cache, keys) == retained(staying) == cache.release("a").blocks == 20
    assert cached(cache, unleased) == 20
    assert not any("Traceback" in agent.log() for agent in (leaving, staying))


def test_released_client_retains_and_releases_at_this_agent(cluster, released):
    [agent] = cluster.start()
    code = (
        "from p2pkv.client import AgentClient, Layout; "
        "layout = Layout(model='m', revision='r', kv_dtype='float16', block_tokens=16, block_bytes=4096); "
        "cache = AgentClient(sys.argv[1]).open(layout, deadline_ms=30_000); "
        "cache.put([b'a' * 32], [bytes(4096)], deadline_ms=30_000); "
        "print([cache.retain([b'a' * 32], lease_id='a').blocks, *cache.release('a')])"
    )
    assert json.loads(subprocess.check_output([sys.executable, *running_in(released, code), agent.socket])) == [1, 1, 0]
