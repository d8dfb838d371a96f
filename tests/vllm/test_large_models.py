"""``P2PKVConnector`` with recurrent state, several hosts and sleep mode, under vLLM's scheduler with real agents."""

import contextlib
import json
import random
import threading
import warnings
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.core.sched.interface import PauseState
    from vllm.v1.request import RequestStatus

    from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
    from tests.vllm.sharded_engine import HAS_LAYER_CONFIGS

from p2pkv.connectors.gpu.device import HostDevice
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from tests.cluster.agents import Cluster, eventually
from tests.cluster.transports import HAVE_NIXL
from tests.vllm.prompts import prompt_of
from tests.vllm.sharded_fleet import HYBRID, Fleet

pytestmark = pytest.mark.filterwarnings("ignore")
NEWEST = pytest.mark.skipif(not HAS_LAYER_CONFIGS, reason="needs the KV cache groups of vLLM 0.35")
STATE_IN_STAGES = pytest.mark.skipif(HAS_KNOWN_FAULTS, reason="vLLM 0.31 does not share a pipeline's recurrent state")


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(4, transport="nixl" if HAVE_NIXL else "tcp")


@pytest.fixture
def fleet(agents, tmp_path):
    yield (made := Fleet(agents, tmp_path))
    for engine in made.engines:
        engine.close()


@pytest.mark.parametrize(
    ("hosts", "arguments"),
    [
        ((0,), {"kinds": HYBRID}),
        ((0,), {"kinds": ("state",)}),
        ((0,), {"kinds": ("ring", "full")}),
        ((0, 0, 1, 1), {"kinds": HYBRID}),
        ((0, 0, 0, 1), {}),
        ((0, 0), {"stages": [[0], [0]]}),
        pytest.param((0, 0, 1, 1), {"kinds": HYBRID, "stages": [[0], [1]]}, marks=STATE_IN_STAGES),
        ((0, 1, 1), {"stages": [[0], [], [0]]}),
        ((0, 1), {"dcp": 2}),
        pytest.param((0,), {"kinds": ("full", "drafter")}, marks=NEWEST),
        pytest.param((0,), {"kinds": ("sink",)}, marks=NEWEST),
        ((0, 0, 1, 1), {"kinds": ("mla",)}),
        ((0, 0, 1, 1), {"kinds": ("state", "mla")}),
        pytest.param((0, 0, 0, 0), {"kinds": ("mla",), "dcp": 2}, marks=NEWEST),
        pytest.param((0, 0, 1, 1), {"kinds": ("mla",), "pcp": 2}, marks=NEWEST),
    ],
    ids=str,
)
@pytest.mark.parametrize("direct", [pytest.param(True, marks=pytest.mark.long), False])
def test_second_engine_loads_the_prefix_and_its_agents_count_it_once(fleet, hosts, arguments, direct):
    a, b = fleet.pair(hosts, {"direct": direct}, **arguments)
    before = fleet.total("p2pkv_saved_prefill_tokens_total")
    assert b.computes(fleet.computed_by(a, 175)) == 15
    eventually(lambda: fleet.total("p2pkv_saved_prefill_tokens_total") == before + 160)


@NEWEST
def test_state_is_retained_on_a_block_boundary_if_vllm_would_retain_it_inside_a_block(fleet):
    a, b = fleet.pair((0, 0), kinds=HYBRID, dcp=2)  # attention blocks have 32 tokens, and state blocks 16
    prompt = prompt_of(180)
    assert a.computes(prompt) == 180
    fleet.wait_seen(edited := prompt[:170] + prompt_of(10), 160)
    assert b.computes(edited) == 20


@NEWEST
def test_branching_prompt_retains_both_its_branch_point_and_its_end(fleet):
    a, b = fleet.pair((0, 0), kinds=HYBRID, dcp=2)
    branching = fleet.computed_by(a)[:70] + prompt_of(110)
    assert b.computes(branching) == 180
    fleet.wait_seen(branching[:70], 64)
    fleet.wait_seen(branching[:170], 160)


def test_first_step_does_not_zero_the_pages_of_its_load(fleet):
    a, b = fleet.pair((0,), kinds=HYBRID)
    b.add(fleet.computed_by(a))
    planned = b.scheduler.schedule()
    (load,) = planned.kv_connector_metadata.loads
    assert b.scheduler.needs_kv_cache_zeroing
    assert not set(load.pages) & set(planned.new_block_ids_to_zero or ())
    b.step(planned)


@STATE_IN_STAGES
def test_load_into_freed_pages_follows_a_pipeline_stages_late_commit(fleet):
    a, b = fleet.pair((0, 1), kinds=HYBRID, stages=[[0, 1], [0, 1]])
    prompt, first_stage = fleet.computed_by(a), b.model_executor.workers[0]
    freed = b.add(prompt_of(10))
    eventually(lambda: b.step() or freed.is_finished())
    b.add(prompt)
    planned = b.scheduler.schedule()
    (load,) = planned.kv_connector_metadata.loads
    assert load.busy_pages
    first_stage.handle_preemptions(planned.kv_connector_metadata)
    eventually(lambda: all(each.done() for each in first_stage.p2pkv_worker._loads))
    b.model_executor.kv.ranks[0, :, list(load.busy_pages)] = -1  # the finished request's state
    b.step(planned)
    assert b.computes() == 5


def test_pages_are_shared_although_a_pipeline_stage_never_finalizes_its_steps(fleet, monkeypatch):
    a = fleet.start([0, 1], stages=[[0], [0]])
    monkeypatch.setattr(a.model_executor.workers[0], "wait_for_save", lambda: None)
    fleet.computed_by(a)


def test_update_of_another_data_parallel_ranks_experts_invalidates_the_saved_blocks(fleet):
    a, before = fleet.start([0], {"save": True}), fleet.total("p2pkv_blocks")
    a.model_executor.parallel_config = SimpleNamespace(data_parallel_size=2, is_moe_model=True)
    prompt = fleet.computed_by(a)
    eventually(lambda: fleet.total("p2pkv_blocks") == before + 10)
    assert a.scheduler.reset_prefix_cache(reset_connector=True)
    a.model_executor.collective_rpc("update_weights")  # this rank's checksum stays the same
    assert a.computes(prompt) == 165


def test_attention_without_state_is_not_pulled_and_the_recompute_leaves_a_checkpoint(fleet):
    a, b = fleet.pair((0,), kinds=HYBRID)
    shared, before = fleet.computed_by(a)[:100], fleet.total("p2pkv_pulled_blocks_total")
    assert b.computes(shared + prompt_of(50)) == 150
    assert fleet.total("p2pkv_pulled_blocks_total") == before
    fleet.wait_seen(third := shared + prompt_of(50), 96)
    assert fleet.start([1], kinds=HYBRID).computes(third) == 150 - 96


def test_hit_rate_counts_the_tokens_that_the_engine_could_use(fleet):
    def counted():
        report = json.loads(fleet.agents[2].http("/v1/status")[1])
        return report["hit_tokens"], report["lookup_tokens"]

    (a, b), (hits, lookups) = fleet.pair((0, 1), kinds=HYBRID), counted()
    assert b.computes(fleet.computed_by(a)) == 5
    assert b.computes(fleet.computed_by(a)[:100]) == 100  # the attention blocks exist, but no checkpoint
    eventually(lambda: counted() == (hits + 160, lookups + 160 + 96))


def test_state_is_not_shared_in_the_step_that_computes_it(fleet):
    a = fleet.start([0], kinds=("state",))
    a.add(prompt_of())
    a.step()
    assert a.model_executor.computed == 160
    assert a.scheduler.connector.has_pending_push_work()


def test_engines_that_split_their_ranks_differently_do_not_share(fleet):
    prompt = fleet.computed_by(fleet.start([0, 0, 1, 1]))
    assert fleet.start([2, 3, 2, 3]).computes(prompt) == 165


@pytest.mark.parametrize("direct", [True, False])
def test_page_of_another_host_is_invalid_once_any_worker_may_overwrite_it(fleet, direct):
    """Rank 3 runs two steps ahead of rank 2, which then publishes pages that rank 3 has already overwritten."""
    a = fleet.start([0, 0, 1, 1], {"direct": direct}, blocks=12)
    b, executor = fleet.start([2, 2, 3, 3], {"direct": direct}), a.model_executor
    a.add(prompt := prompt_of())
    a.step()
    publishing = a.scheduler.schedule()
    first_shard = a.scheduler.connector._scheduler.pool.layouts[0]
    keys = [bytes(block.block_hash[:-4]) for block in a.pool.blocks if block.block_hash]
    cache, buffers = fleet.agents[0].open(first_shard), [bytearray(first_shard.block_bytes) for _ in keys]
    eventually(lambda: all(cache.get_into(keys, buffers)), why="the first shard is copied to the arena")
    a.add(prompt_of())
    overwriting = a.scheduler.schedule()
    assert overwriting.total_num_scheduled_tokens == 165
    executor.enter_step(3, publishing)
    executor.enter_step(3, overwriting)
    executor.kv.ranks[3] = -1
    executor.enter_step(2, publishing)
    fleet.wait_seen(prompt, 160)
    assert b.computes(prompt) == 165


def test_idle_engine_withdraws_the_pages_of_all_hosts_on_reset(fleet):
    fleet.computed_by(a := fleet.start([0, 1]))
    assert a.scheduler.reset_prefix_cache()
    eventually(lambda: fleet.total("p2pkv_hbm_used_bytes") == 0)


def test_all_hosts_follow_a_weight_update(fleet):
    a, b = fleet.pair((0, 1), {"save": True})
    old = fleet.computed_by(a)
    for engine in (a, b):
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
        engine.model_executor.collective_rpc("reload_weights")
        engine.model_executor.weights += 1
        fleet.computed_by(engine)
    assert b.computes(old) == 165
    assert b.computes(fleet.computed_by(a)) == 5


def test_each_agent_counts_the_lookups_of_its_own_shard(fleet):
    def missing():
        return [agent.metric('p2pkv_lookup_blocks_total{result="missing"}') for agent in fleet.agents[:2]]

    before = missing()
    fleet.computed_by(fleet.start([0, 1]))
    eventually(lambda: missing() == [blocks + 10 for blocks in before])


def test_hung_agent_of_another_host_delays_only_the_first_load(fleet, monkeypatch):
    a, b = fleet.start([0, 1]), fleet.start([2, 3], {"load_deadline_ms": 300})
    b.model_executor.workers[1].p2pkv_worker._mirror._timeout_s = 0.1
    first, second = fleet.computed_by(a), fleet.computed_by(a)
    fleet.agents[3].stop_tree()
    try:
        assert b.computes(first) == 165
        loads = []
        monkeypatch.setattr(PageWorker, "load", lambda *arguments: loads.append(arguments))
        assert b.computes(second) == 165
        assert not loads
    finally:
        fleet.agents[3].continue_tree()


@pytest.mark.parametrize(
    ("hosts", "arguments"), [((0,), {}), ((0, 0, 1, 1), {}), ((0, 1), {"stages": [[0], [0]]})], ids=["one", "TP", "PP"]
)
def test_load_does_not_wait_for_its_timeout_if_an_agent_hangs(fleet, monkeypatch, hosts, arguments):
    a, b = fleet.pair(hosts, {"load_deadline_ms": 3_600_000}, **arguments)
    sides = [worker.p2pkv_worker for worker in b.model_executor.workers]
    prompt, later, hung = fleet.computed_by(a), fleet.computed_by(a), fleet.agents[2 + hosts[-1]]
    request = b.add(prompt)
    planned = b.scheduler.schedule()
    while not planned.kv_connector_metadata.loads:  # the scheduler first needs a report from the other shards
        assert not planned.num_scheduled_tokens
        b.step(planned)
        planned = b.scheduler.schedule()
    hung.stop_tree()  # after the lookup
    try:
        with monkeypatch.context() as patch:
            for side in sides[hosts.index(hosts[-1]) :]:
                patch.setattr(side._pages._agent.connection, "_hang_timeout_s", 0.1)
            b.step(planned)
            eventually(lambda: all(load.done() for side in sides for load in side._loads), 60, why="the loads end")
            assert sides[-1]._pages.node == 0, "the worker reports the hang, so the scheduler starts no further loads"
    finally:
        hung.continue_tree()
    b.computes()
    assert request.num_output_tokens == 1
    fleet.wait_seen(later, 160)
    assert b.computes(later) == 5


@pytest.mark.parametrize("retention", [0, None])
def test_memory_pressure_gives_correct_state_on_all_hosts_and_leaks_no_pages(fleet, retention):
    engines = fleet.pair(
        (0, 0, 1, 1), {"save": True, "lookup_wait_ms": 1}, kinds=HYBRID, blocks=40, retention=retention
    )
    rng, prompts, requests = random.Random(1), [prompt_of() for _ in range(6)], []
    before = fleet.total("p2pkv_saved_prefill_tokens_total")
    for _ in range(250):
        engine = rng.choice(engines)
        if rng.random() < 0.2:
            requests.append(engine.add(rng.choice(prompts)[: rng.choice((50, 110, 165))], rng.randrange(1, 40)))
        elif rng.random() < 0.05 and engine.scheduler.requests:
            aborted = rng.choice(list(engine.scheduler.requests))
            engine.scheduler.finish_requests([aborted], RequestStatus.FINISHED_ABORTED)
        engine.step()
    for engine in engines:
        engine.computes()
        assert engine.pool.get_num_free_blocks() == 39
    eventually(lambda: fleet.total("p2pkv_saved_prefill_tokens_total") > before)


def sleep(engine):
    """Do what ``EngineCore.sleep`` does to the KV cache: reset it, then discard its memory."""
    assert engine.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    for worker in engine.model_executor.workers:
        worker.unregister_kv_caches()
    engine.model_executor.kv.ranks.fill_(-1)


@pytest.mark.parametrize("hosts", [(0,), (0, 1)])
def test_engine_shares_before_during_and_after_sleep(fleet, hosts, monkeypatch):
    a, b = fleet.pair(hosts, {"save": True}, kinds=HYBRID, sleep=True)
    eventually(lambda: fleet.total('p2pkv_hbm_workers{way="direct"}') == 0)
    monkeypatch.setattr("p2pkv.connectors.pages.pool.FLUSH_S", 9.0)
    a.computes(prompt := prompt_of())
    sleep(a)  # with saves still pending
    fleet.wait_seen(prompt, 160)
    assert b.computes(prompt) == 5
    assert a.computes(prompt) == 5
    assert b.computes(fleet.computed_by(a)) == 5


@pytest.mark.parametrize("hosts", [(0,), (0, 1)])
def test_extension_may_unmap_the_pages_of_a_paused_engine(fleet, hosts, monkeypatch):
    a, b = fleet.pair(hosts, sleep=True)
    prompt = fleet.computed_by(a)
    with patch.object(EngineWorkers, "_compare_state", return_value=True):  # these workers have no model
        a.model_executor.collective_rpc("liveness_probe")
        assert b.computes(prompt) == 5

        prompt = fleet.computed_by(a)
        a.scheduler.set_pause_state(PauseState.PAUSED_ALL)
        a.model_executor.collective_rpc("sleep_for_weight_sync")
        fleet.wait_seen(prompt, 0)
        a.scheduler.set_pause_state(PauseState.UNPAUSED)
        watch = a.scheduler.connector._scheduler.watch
        monkeypatch.setattr(watch, "on_hashed", Mock(wraps=watch.on_hashed))
        assert a.computes(prompt) == 5
        fleet.wait_seen(prompt, 160)
        queued = [call.args[1] for call in watch.on_hashed.call_args_list]
        assert sum(map(bool, queued)) == 1, "the pages of a hit are queued together"


@STATE_IN_STAGES
def test_request_right_after_sleep_finds_the_blocks_of_all_hosts(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pkv.connectors.pages.pool.FLUSH_S", 9.0)
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.relay.INDEX_WAIT_S", 30.0)
    with Cluster() as cluster:
        fleet = Fleet(cluster.start(2, settings={"peer.hold_ms": 1000}), tmp_path)
        cluster.connected()
        for stages in (None, [[0, 1], [0, 1]]):
            with contextlib.closing(fleet.start([0, 1], {"save": True}, kinds=HYBRID, stages=stages, sleep=True)) as a:
                a.computes(prompt := prompt_of())
                sleep(a)  # before the second agent has gossiped its blocks
                assert a.computes(prompt) == 5
            fleet.name += " with stages"


def test_reset_reports_the_blocks_that_another_host_has_not_announced(fleet, monkeypatch, caplog):
    a = fleet.start([0, 1], {"save": True})
    monkeypatch.setattr("p2pkv.connectors.pages.pool.FLUSH_S", 9.0)
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.relay.INDEX_WAIT_S", 0.1)
    monkeypatch.setattr(log, "handlers", [caplog.handler])
    mirror = a.model_executor.workers[1].p2pkv_worker._mirror
    monkeypatch.setattr(mirror._publisher, "publish", lambda pages: None)
    a.computes(prompt_of())
    assert a.scheduler.reset_prefix_cache()
    assert "the agent of shard 1 did not announce its newest blocks" in caplog.text


def test_sleep_that_keeps_its_requests_succeeds_during_a_load(fleet):
    a, b = fleet.pair((0, 1), kinds=HYBRID, sleep=True)
    request, before = b.add(fleet.computed_by(a)), fleet.total("p2pkv_saved_prefill_tokens_total")
    eventually(lambda: b.step() or request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
    b.scheduler.set_pause_state(PauseState.PAUSED_ALL)
    assert b.computes() == 0
    sleep(b)
    b.scheduler.set_pause_state(PauseState.UNPAUSED)
    assert (b.computes(), request.num_output_tokens, b.pool.get_num_free_blocks()) == (5, 1, 63)
    eventually(lambda: fleet.total("p2pkv_saved_prefill_tokens_total") == before + 160)


def test_save_that_is_overtaken_by_sleep_does_not_touch_the_pages(fleet, monkeypatch):
    a, ordered, asleep, copies = fleet.start([0], {"save": True}, sleep=True), threading.Event(), threading.Event(), []
    save, before = PageWorker._save, fleet.total('p2pkv_hbm_saved_pages_total{result="overwritten"}')
    monkeypatch.setattr(PageWorker, "_save", lambda *each: ordered.set() or (asleep.wait(60) and save(*each)))
    monkeypatch.setattr(HostDevice, "copy", lambda _, runs: copies.append(runs))
    a.computes(prompt := prompt_of())
    assert ordered.wait(60)
    sleep(a)
    asleep.set()
    eventually(lambda: fleet.total('p2pkv_hbm_saved_pages_total{result="overwritten"}') > before)
    assert not copies
    fleet.wait_seen(prompt, 0)


@pytest.mark.skipif(not HAVE_NIXL, reason="NIXL IS NOT INSTALLED")
def test_peers_stop_reading_pages_directly_once_vllm_has_remapped_them(fleet):
    a, b = fleet.pair((0,))
    assert b.computes(fleet.computed_by(a)) == 5
    sleep(a)  # as when a weight update borrows the memory
    eventually(lambda: fleet.agents[0].metric('p2pkv_hbm_workers{way="staged"}') == 1)
    assert b.computes(fleet.computed_by(a)) == 5
