"""Test the guarantees in ``docs/compatibility.md`` against released versions, built from their commits."""

import contextlib
import json
import re
import subprocess
import sys

import pytest

from p2pkv.connectors.link.notice import SharingNotice
from p2pkv.connectors.pages.attached import request_deadline
from tests.cluster import pools
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocks import new_keys
from tests.cluster.transports import NIXL, TCP
from tests.pages.engine import LAYOUT, Engine
from tests.upgrade import interfaces
from tests.upgrade.conftest import since_1_0
from tests.upgrade.releases import ROOT, agent_of, running_in, script_in
from tests.upgrade.turns import take_turn

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1200)]


@contextlib.contextmanager
def engine(site, writer, reader, log):
    """Run ``engine.py``. Yield a function that waits for a new round in which every block is a hit."""

    def hits():
        before = len(log.read_text().split()) + 1
        eventually(lambda: running.poll() is not None or "hit" in log.read_text().split()[before:], 60, why="a hit")
        assert running.poll() is None

    command = [*script_in(site, "engine.py"), writer.socket, reader.socket]
    with (
        log.open("w") as out,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=out) as running,
    ):
        try:
            yield hits
            running.stdin.close()
            assert running.wait(60) == 0
        finally:
            running.kill()


@pytest.mark.parametrize("source", interfaces.PROMISED, indirect=True)
def test_every_metric_of_a_working_agent_is_still_there(released, tmp_path):
    def offered(site):
        with Cluster() as cluster:
            a, b = cluster.start(2, program=agent_of(site))
            with engine(site, a, b, tmp_path / "rounds") as hits:
                hits()
                metrics = (a.http("/metrics")[1] + b.http("/metrics")[1]).decode()
        return set(re.findall(r"^(p2pkv_\w+)", metrics, re.MULTILINE))

    then = offered(released)
    assert then
    missing = {f"metric {name}" for name in then - offered(ROOT)}
    assert sorted(missing - interfaces.removed()) == []


def test_cell_upgrades_and_rolls_back_under_a_released_engine(released, tmp_path):
    def become(agent, site):
        node = agent.node
        assert agent.terminate() == 0
        agent.program = agent_of(site)
        agent.arguments += ["--seed", (b if agent is a else a).address]
        agent.launch()
        assert agent.ready().node == node, "the node id must be restored from the state directory"
        cluster.connected()

    with Cluster() as cluster:
        a = cluster.launch(program=agent_of(released), settings={"state_dir": tmp_path / "a"}).ready()
        b = cluster.launch(
            program=agent_of(released), settings={"state_dir": tmp_path / "b"}, seeds=(a.address,)
        ).ready()
        with engine(released, a, b, tmp_path / "old") as hits:
            hits()
            become(a, ROOT)
            become(b, ROOT)
            hits()
            with engine(ROOT, a, b, tmp_path / "new") as new_hits:
                new_hits()
            become(b, released)
            become(a, released)
            hits()
        assert not any("Traceback" in agent.log_path.read_text() for agent in (a, b))


@pytest.mark.parametrize("transport", [TCP, NIXL])
def test_agents_of_both_versions_form_one_cell_and_read_from_each_other(released, tmp_path, transport):
    with Cluster() as cluster:
        [old] = cluster.start(transport=transport, program=agent_of(released))
        [new] = cluster.start(transport=transport, seeds=(old.address,))
        cluster.connected()
        for writer, reader in ((old, new), (new, old)):
            eventually(lambda reader=reader: reader.nodes()["peers"][0]["transport"] == transport, 60)
            with engine(released, writer, reader, tmp_path / "rounds") as hits:
                hits()
        for log in (agent.log_path.read_text() for agent in (old, new)):
            assert "Traceback" not in log and "refused a peer" not in log, log


@pytest.mark.parametrize("source", interfaces.PROMISED, indirect=True)
def test_agents_of_both_versions_exchange_statistics(released):
    def cell(agent):
        return json.loads(agent.http("/v1/cell")[1])

    with Cluster() as cluster:
        [old] = cluster.start(program=agent_of(released))
        new = cluster.start(2, seeds=(old.address,))
        cluster.connected()
        keys, size = new_keys(6), 65_536  # each node rounds its half or third of the bytes
        for agent in (old, *new):
            assert all(agent.open().put(keys, [bytes(size)] * 6))
        for agent in (old, new[0]):
            eventually(lambda agent=agent: all(node["vitals"] for node in cell(agent)["nodes"]), 30)
        expected = {"nodes": 3, "excluded_nodes": 0, "stored_bytes": 3 * 6 * size, "distinct_bytes": 6 * size}
        eventually(lambda: expected.items() <= cell(new[0])["pool"].items(), 30)
        for agent in (old, *new):
            agent.open().match(new_keys(1), deadline_ms=30_000)
        eventually(lambda: cell(new[0])["misses"]["prompt_tokens"] == 3 * make_layout().block_tokens, 30)


@pytest.mark.parametrize("sender", ["release", "this version"])
def test_agents_of_both_versions_forward_blocks_to_each_other(released, cluster, sender):
    [old] = cluster.start(program=agent_of(released))
    [new] = cluster.start(seeds=(old.address,))
    cluster.connected()
    busy = old if sender == "release" else new
    pools.forward_some(busy, busy.open(pools.LAYOUT))
    assert not any("Traceback" in agent.log() for agent in (old, new))


@pytest.mark.parametrize("transport", [TCP, NIXL])
def test_ranks_read_pages_through_agents_of_both_versions(released, cluster, transport):
    [old] = cluster.start(transport=transport, program=agent_of(released))
    [new] = cluster.start(transport=transport, seeds=(old.address,))
    with contextlib.closing(Engine(old.socket, ranks=2)) as a, contextlib.closing(Engine(new.socket, ranks=2)) as b:
        for holder, reader, agent in ((a, b, new), (b, a, old)):
            holder.compute(keys := new_keys(8), range(8))
            visible(agent.open(LAYOUT), keys, 60)
            assert reader.load(keys, range(20, 12, -1))
    assert (new.metric("p2pkv_blocks") == 0) == (transport == "nixl")


def test_a_released_engine_shares_its_pages_through_this_agent(source, released, cluster):
    """The release's own test engine fills pages. The agent saves them, and an engine of this version loads them."""
    [agent], keys = cluster.start(), new_keys(8)
    code = f"sys.path.insert(1, {str(source)!r}); runpy.run_module('tests.pages.engine', run_name='__main__')"
    with subprocess.Popen([sys.executable, *running_in(released, code)], stdin=subprocess.PIPE, text=True) as old:
        print((agent.socket, {"ranks": 2, "save": True}), (keys, list(range(8))), sep="\n", file=old.stdin, flush=True)
        visible(cache := agent.open(LAYOUT), keys, 60)
        eventually(lambda: cache.match(keys).local == len(keys), 60, why="its pages are saved")
    with contextlib.closing(Engine(agent.socket)) as new:
        assert new.load(keys, range(8))


@since_1_0
@pytest.mark.parametrize("tier", ["disk", "shared"])
@pytest.mark.parametrize("created_by", ["release", "this version"])
def test_stored_blocks_survive_an_upgrade_and_a_rollback(released, tmp_path, tier, created_by):
    """The two versions take turns on one directory. Each reads all that was written before, and adds a batch."""
    sites = (released, ROOT, released) if created_by == "release" else (ROOT, released, ROOT)
    for turn, site in enumerate(sites):
        take_turn(tmp_path, tier, turn, site)


def test_a_released_agent_lists_an_engine_that_does_not_share(released):
    with Cluster() as cluster:
        agent = cluster.launch(program=agent_of(released)).ready()
        with contextlib.closing(SharingNotice(agent.socket, "vllm")) as notice:
            notice.disable("copy", "detail")
            eventually(lambda: json.loads(agent.http("/v1/status")[1])["engines"] == ["vllm (not sharing: copy)"])
        assert agent.metric("p2pkv_engine_protocol_errors_total") == 0


def test_a_released_agent_answers_probes(released, cluster):
    connection = cluster.launch(program=agent_of(released)).ready().client().connection(request_deadline())
    connection.probe(waiting_since=0)
    eventually(lambda: not connection.silent_s(), 60)
    assert connection.broken is None
