"""Replicas whose hosts hold the same bytes, as with latent attention, under vLLM's scheduler with real agents."""

import contextlib
import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from p2pkv.connectors.link.agent_metric import reported_layout
from p2pkv.store.base import slot_bytes_for
from tests.cluster.agents import Cluster, eventually, in_arena
from tests.vllm.prompts import prompt_of
from tests.vllm.sharded_fleet import Fleet, pool_of

pytestmark = pytest.mark.filterwarnings("ignore")
LATENT = ("mla", "mla window")
HYBRID = ("state", "mla")
SAVED = {"save": True, "direct": False}


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(4)


@pytest.fixture
def fleet(agents, tmp_path):
    yield (made := Fleet(agents, tmp_path))
    for engine in made.engines:
        engine.close()


def stats_of(engine):
    side = engine.scheduler.connector._scheduler
    side._reported = None
    return side.take_stats().data


@pytest.mark.parametrize(("first", "second"), [([0, 0, 1, 1], [2]), ([0], [2, 2, 3, 3])])
def test_replica_on_two_hosts_shares_with_one_on_a_single_host(fleet, first, second):
    a = fleet.start(first, SAVED, kinds=LATENT)
    b = fleet.start(second, SAVED, kinds=LATENT)
    assert b.computes(fleet.computed_by(a)) == 5
    for engine in (a, b):
        stats = stats_of(engine)
        assert stats["shards"] == [], "routers match a cache with one shard only to engines that report none"
        assert stats["agent"][0] == f"{pool_of(engine).connection.ready.node:016x}"
        assert stats["layout"] == reported_layout(pool_of(a).layouts)


def test_equal_hosts_of_each_pipeline_stage_share_with_one_host_per_stage(fleet):
    arguments = {"kinds": ("mla",), "stages": [[0], [0]]}
    a = fleet.start([0, 1, 2, 3], SAVED, **arguments)
    assert fleet.start([1, 3], SAVED, **arguments).computes(fleet.computed_by(a)) == 5
    nodes = [f"{worker.p2pkv_worker._pages.node:016x}" for worker in a.model_executor.workers]
    assert stats_of(a)["shards"] == [nodes[0], nodes[2]]


@pytest.mark.parametrize(
    ("kinds", "written"), [(("mla",), [10, 0]), pytest.param(HYBRID, [11, 11], marks=pytest.mark.long)], ids=str
)
def test_each_byte_is_written_once_and_the_other_hosts_copy_is_spare(tmp_path, monkeypatch, kinds, written):
    monkeypatch.setattr("p2pkv.connectors.pages.pool.FLUSH_S", 9.0)
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.relay.INDEX_WAIT_S", 30.0)
    agents = []
    with Cluster() as cluster:
        for host in range(2):
            disk = {"disk.path": tmp_path / f"disk{host}", "disk.capacity": "256MiB", "disk.write": "through"}
            agents += cluster.start(
                seeds=tuple(each.address for each in agents), settings={"peer.hold_ms": 1000} | disk
            )
        fleet = Fleet(agents, tmp_path)
        cluster.connected()
        with contextlib.closing(fleet.start([0, 0, 1, 1], SAVED, kinds=kinds)) as engine:
            request = engine.add(prompt := prompt_of())
            engine.computes()
            assert engine.scheduler.reset_prefix_cache()  # before the agents have gossiped their blocks
            assert engine.computes(prompt) == 5
            attention = [each for each in pool_of(engine).layouts if not each.window_tokens]
            assert sum(each.block_bytes for each in attention) == engine.model_executor.kv.ranks[0, 0, 0].nbytes
            for layout in attention:
                assert all(all(in_arena(each.open(layout), request.block_hashes)) for each in fleet.agents)
            slot_bytes = slot_bytes_for(attention[0].block_bytes)
            spare = [10 * slot_bytes * sum(each.rank != host for each in attention) for host in (0, 1)]
            eventually(lambda: [each.metric("p2pkv_pool_borrowed_bytes") for each in fleet.agents] == spare)
            eventually(lambda: not fleet.total("p2pkv_disk_waiting_blocks"))
            eventually(lambda: [each.metric("p2pkv_disk_blocks") for each in fleet.agents] == written)


@pytest.mark.long
def test_engine_reports_no_agent_and_loads_nothing_while_an_equal_host_has_none(tmp_path):
    with Cluster() as cluster:
        fleet = Fleet(cluster.start(2), tmp_path)
        with contextlib.closing(fleet.start([0, 1], SAVED, kinds=("mla",))) as engine:
            prompt = fleet.computed_by(engine)
            assert stats_of(engine)["agent"]
            fleet.agents[1].kill()
            eventually(lambda: engine.computes(prompt_of(5)) and not stats_of(engine)["agent"])
            assert engine.scheduler.reset_prefix_cache()
            assert engine.computes(prompt) == 165


@pytest.mark.parametrize("kinds", [LATENT, HYBRID], ids=str)
def test_equal_hosts_follow_a_weight_update(fleet, kinds):
    a, b = fleet.pair((0, 1), SAVED, kinds=kinds)
    old = fleet.computed_by(a)
    for engine in (a, b):
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
        engine.model_executor.collective_rpc("reload_weights")
        engine.model_executor.weights += 1
        fleet.computed_by(engine)
    assert b.computes(old) == 165
    assert b.computes(fleet.computed_by(a)) == 5
