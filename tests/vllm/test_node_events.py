"""The node's tiers in vLLM's own KV events, with vLLM's scheduler and publisher, and real agents."""

import contextlib
import itertools
import random
import warnings
from collections import Counter

import msgspec
import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.config import KVEventsConfig
    from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, KVEventBatch, ZmqEventPublisher
    from vllm.v1.request import Request

    from p2pkv.connectors.vllm.paged.events import descriptions, outbox, reported, service
    from tests.vllm import paged_engine
    from tests.vllm.engine import BLOCK_TOKENS, make_model
    from tests.vllm.paged_engine import PagedEngine, connector
    from tests.vllm.sharded_engine import ShardedEngine

from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.errors import InvalidArgument
from p2pkv.types import Tier
from p2pkv.wire.catalog import BlockChange, CatalogChanges, SyncCatalog
from tests.cluster import switched_agent
from tests.cluster.agents import Cluster, eventually, in_arena

pytestmark = pytest.mark.filterwarnings("ignore")
BLOCKS = 10
IMPATIENT_AGENT = """import runpy
from p2pkv.agent.tiers import catalog
catalog.BEHIND_BLOCKS_MIN = 15
runpy.run_module("p2pkv.cli", run_name="__main__")"""
_seeds = itertools.count()


def new_prompt(blocks=BLOCKS):
    return random.Random(next(_seeds)).choices(range(2, 128), k=blocks * BLOCK_TOKENS + 5)


class Router:
    """An index of one engine's events, which rejects repeated stores, unknown parents and removals of absent blocks."""

    def __init__(self):
        self.events = []
        self._applied = 0
        self._prefixes = {None: ()}
        self._copies = Counter()

    def held(self, medium="CPU"):
        """Return the token prefixes that end with the medium's blocks."""
        for event in self.events[self._applied :]:
            self._applied += 1
            self._apply(event)
        return {self._prefixes[block] for block, place in +self._copies if place == medium}

    def wait_for(self, *prompts):
        """Wait until exactly these prompts are in the node's memory."""
        eventually(lambda: self.held() == prefixes(*prompts), 30)

    def _apply(self, event):
        if isinstance(event, AllBlocksCleared):
            self._copies.clear()
        elif isinstance(event, BlockRemoved):
            for block in event.block_hashes:
                assert event.medium == "GPU" or self._copies[block, event.medium] == 1
                self._copies[block, event.medium] -= 1
        elif event.kv_cache_spec_kind == "full_attention":
            prefix = self._prefixes[event.parent_block_hash]
            for number, block in enumerate(event.block_hashes, 1):
                assert event.medium == "GPU" or not self._copies[block, event.medium]
                self._copies[block, event.medium] += 1
                self._prefixes[block] = (*prefix, *event.token_ids[: number * event.block_size])


def prefixes(*prompts):
    return {tuple(prompt[:end]) for prompt in prompts for end in range(BLOCK_TOKENS, len(prompt), BLOCK_TOKENS)}


def side_of(engine):
    return engine.scheduler.connector._scheduler


def has_events_notice(agent):
    return b"omit the arena and the disk" in agent.http("/v1/status")[1]


def compute(engine, blocks=BLOCKS):
    """Compute a new prompt, wait until it is saved, and return it."""
    prompt = new_prompt(blocks)
    engine.computes(prompt)
    eventually(side_of(engine).pool.flush)
    return prompt


class Node(contextlib.ExitStack):
    """Starts engines of a model that no other test uses."""

    def __init__(self, agent, folder):
        super().__init__()
        self.agent = agent
        self.model = make_model(folder)
        self.routers = {}
        self._name = f"model {next(_seeds)}"

    def use_new_agent(self, **options):
        (self.agent,) = self.enter_context(Cluster()).start(**options)

    def transfer(self, **options):
        return connector(self.agent.socket, direct=False, **({"model": self._name} | options))

    def start(self, transfer=None, *, kind=PagedEngine, endpoint="", serves=True, **arguments):
        endpoint = endpoint or f"inproc://events-{next(_seeds)}"
        events = KVEventsConfig(enable_kv_cache_events=True, publisher="zmq", endpoint=endpoint)
        engine = kind(self.model, transfer or self.transfer(), kv_events_config=events, **({"blocks": 24} | arguments))
        self.callback(engine.close)
        engine.router = self.routers[engine.scheduler.kv_event_publisher] = Router()
        if serves:
            engine.computes(new_prompt(0))
        return engine


@pytest.fixture(scope="module")
def agent():
    with Cluster() as cluster:
        yield cluster.start(program=switched_agent.PROGRAM)[0]


@pytest.fixture
def node(agent, tmp_path, monkeypatch):
    publish = ZmqEventPublisher.publish

    def record(publisher, batch):
        received = msgspec.msgpack.decode(msgspec.msgpack.encode(batch), type=KVEventBatch)
        started.routers[publisher].events += received.events
        publish(publisher, batch)

    monkeypatch.setattr(ZmqEventPublisher, "publish", record)
    monkeypatch.setattr(ZmqEventPublisher, "SHUTDOWN_TIMEOUT", 0)
    monkeypatch.setattr(service, "POLL_S", 0.005)
    with Node(agent, tmp_path) as started:
        yield started


@pytest.mark.parametrize("int_hashes", ["1", pytest.param("0", marks=pytest.mark.long)])
def test_an_idle_engine_reports_its_siblings_blocks_as_vllm_described_them(node, monkeypatch, int_hashes):
    monkeypatch.setenv("VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES", int_hashes)
    monkeypatch.setattr(paged_engine, "Request", lambda *given, **named: Request(*given, cache_salt="salt", **named))
    source = node.start()
    sibling = node.start()
    sibling.router.wait_for(compute(source))
    original = source.router.events[0]
    assert original.extra_keys[0] == ("salt",)
    assert sibling.router.events == [msgspec.structs.replace(original, medium="CPU")]


def test_other_tenants_and_models_see_no_tokens(node):
    engines = [node.start(node.transfer(**options)) for options in ({}, {"tenant": "other"}, {"model": "other"})]
    prompts = [compute(engine) for engine in engines]
    for engine, prompt in zip(engines, prompts, strict=True):
        engine.router.wait_for(prompt)
    node.start().router.wait_for(prompts[0])  # from a snapshot
    foreign = SyncCatalog(side_of(engines[0]).pool.layouts[0].namespace, [], read=True)
    with pytest.raises(InvalidArgument, match="has not been opened"):
        side_of(engines[1]).pool.connection.request(foreign, CatalogChanges, deadline=request_deadline())


@pytest.mark.long
def test_a_restarted_engine_reports_the_arena_once_it_has_a_request(node):
    first = node.start()
    prompts = [compute(first) for _ in range(4)]
    first.router.wait_for(*prompts)
    first.close()
    second = node.start(serves=False)
    second.computes()
    assert side_of(second).events._thread._thread is None
    prompts.append(compute(second))
    second.router.wait_for(*prompts)
    assert node.agent.metric("p2pkv_events_omitted_blocks_total") == 0
    assert node.agent.metric("p2pkv_events_resyncs_total") == 0


def test_a_reset_reports_the_arena_again_and_discards_waiting_events(node):
    engine = node.start()
    prompts = [compute(engine)]
    engine.router.wait_for(*prompts)
    engine.step()  # the engine now counts as busy
    prompts.append(compute(node.start()))
    eventually(lambda: side_of(engine).events.outbox._events)
    assert engine.scheduler.reset_prefix_cache()
    prompts.append(compute(engine))
    engine.router.wait_for(*prompts)
    assert AllBlocksCleared() in engine.router.events


@pytest.mark.parametrize("resets", [pytest.param(True, marks=pytest.mark.long), False])
def test_new_weights_withdraw_the_old_blocks(node, resets):
    engine = node.start()
    engine.router.wait_for(compute(engine))
    if resets:
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
    engine.model_executor.collective_rpc("reload_weights")
    engine.model_executor.weights += 1
    engine.router.wait_for(compute(engine))


@pytest.mark.parametrize("keeper", [True, pytest.param(False, marks=pytest.mark.long)])
def test_an_agents_restart_withdraws_only_the_lost_blocks(node, keeper):
    node.use_new_agent(keeper=keeper)
    engine = node.start()
    prompts = [compute(engine) for _ in range(4)]
    engine.router.wait_for(*prompts)
    node.agent.kill()
    prompts.append(new_prompt())
    engine.computes(prompts[-1])
    node.agent.launch()
    node.agent.ready()
    expected = prefixes(*prompts) if keeper else engine.router.held("GPU")
    sibling = node.start()
    eventually(lambda: engine.router.held() == sibling.router.held() == expected, 30)


def test_a_short_outage_of_the_agent_withdraws_nothing(node, monkeypatch):
    monkeypatch.setattr(service, "OUTAGE_S", 3600)
    node.use_new_agent(keeper=True)
    engine = node.start()
    first = compute(engine)
    engine.router.wait_for(first)
    node.agent.kill()
    node.agent.launch()
    node.agent.ready()
    engine.router.wait_for(first, compute(engine))
    assert not [event for event in engine.router.events if isinstance(event, BlockRemoved) and event.medium == "CPU"]


def test_blocks_are_withdrawn_while_the_agent_is_down_and_return_with_it(node, monkeypatch):
    monkeypatch.setattr(service, "OUTAGE_S", 0)
    node.use_new_agent(keeper=True)
    engine = node.start()
    prompts = [compute(engine) for _ in range(4)]
    engine.router.wait_for(*prompts)
    node.agent.kill()
    engine.router.wait_for()
    node.agent.launch()
    node.agent.ready()
    engine.router.wait_for(*prompts)


@pytest.mark.long
def test_demoted_blocks_move_to_storage(node, tmp_path):
    disk = {"disk.path": tmp_path / "disk", "disk.capacity": "256MiB", "disk.write": "all"}
    node.use_new_agent(capacity="1MiB", settings=disk)
    engine = node.start()
    prompts = [compute(engine) for _ in range(20)]
    router = engine.router
    eventually(lambda: router.held("STORAGE"))
    eventually(lambda: router.held() >= prefixes(prompts[-1]))
    assert not router.held() & router.held("STORAGE")
    demoted = next(prompt for prompt in prompts if prefixes(prompt) <= router.held("STORAGE"))
    assert engine.computes(demoted) == 5
    eventually(lambda: router.held() >= prefixes(demoted))


@pytest.mark.long
def test_deleted_blocks_are_removed(node):
    engine = node.start()
    deleted = engine.add(new_prompt())
    engine.computes()
    eventually(side_of(engine).pool.flush)
    prompts = [compute(engine) for _ in range(3)]
    engine.router.wait_for(deleted.prompt_token_ids, *prompts)
    node.agent.open(side_of(engine).pool.layouts[0]).delete(deleted.block_hashes, deadline_ms=20_000)
    engine.router.wait_for(*prompts)


def test_deleted_blocks_are_removed_while_a_gpu_page_holds_them(node):
    engine = node.start()
    kept = compute(engine)
    deleted = engine.add(new_prompt())
    engine.computes()
    eventually(side_of(engine).pool.flush)
    engine.router.wait_for(kept, deleted.prompt_token_ids)
    node.agent.open(side_of(engine).pool.layouts[0]).delete(deleted.block_hashes, deadline_ms=20_000)
    engine.router.wait_for(kept)
    assert engine.router.held("GPU") >= prefixes(deleted.prompt_token_ids)
    node.start().router.wait_for(kept)  # from a snapshot


@pytest.mark.long
def test_blocks_are_reported_before_their_late_save(node):
    switched_agent.set_short(node.agent.socket, True)
    node.callback(switched_agent.set_short, node.agent.socket, False)
    engine = node.start(blocks=64, max_num_batched_tokens=32, max_num_seqs=8)
    pool = side_of(engine).pool
    eventually(lambda: pool.poll_saves() and pool.is_memory_short)
    engine.step()
    eventually(lambda: not pool._expiry.has_unsent)
    request = engine.add(new_prompt())
    engine.computes()
    sibling = node.start()
    sibling.router.wait_for(request.prompt_token_ids)
    assert not any(in_arena(node.agent.open(pool.layouts[0]), request.block_hashes))
    assert sibling.computes(request.prompt_token_ids) == 5


def test_a_busy_engine_takes_bounded_batches_and_resynchronizes_after_an_overflow(node, monkeypatch):
    monkeypatch.setattr(outbox, "NUMBERS_MAX", 1)
    node.use_new_agent(program=["-c", IMPATIENT_AGENT, "agent"])
    source = node.start()
    busy = node.start()
    busy.step()
    prompts = [compute(source)]
    eventually(lambda: side_of(busy).events.outbox.is_full)
    prompts += [compute(source) for _ in range(2)]
    eventually(lambda: node.agent.metric("p2pkv_events_resyncs_total"))
    assert not busy.router.events
    node.agent.stop_tree()
    busy.step()
    node.agent.continue_tree()
    assert busy.router.held() == prefixes(prompts[0])
    eventually(lambda: busy.step() or busy.router.held() == prefixes(*prompts))
    eventually(lambda: b"events-incomplete" in node.agent.http("/v1/status")[1])


@pytest.mark.long
def test_tokens_stay_in_an_engine_without_events_or_for_a_request_that_opts_out(node):
    node.use_new_agent()
    silent = PagedEngine(node.model, node.transfer())
    node.callback(silent.close)
    compute(silent)
    assert side_of(silent).events is None
    engine = node.start()
    engine.add(new_prompt(), extra_args={"kv_transfer_params": {"max_offload_tokens": 0}})
    engine.router.wait_for(compute(engine))
    assert node.agent.metric("p2pkv_events_catalog_blocks") == BLOCKS


@pytest.mark.long
def test_a_hung_agent_counts_the_tokens_that_the_engine_could_not_queue(node):
    node.use_new_agent()
    engine = node.start()
    engine.router.wait_for(compute(engine))
    node.agent.stop_tree()
    for _ in range(6):
        engine.add(new_prompt(), extra_args={"kv_transfer_params": {"max_load_tokens": 0}})
        engine.computes()
    node.agent.continue_tree()
    eventually(lambda: node.agent.metric("p2pkv_events_omitted_blocks_total"))


def test_an_unreadable_description_is_skipped():
    assert reported.ReportedBlocks(0, BLOCK_TOKENS).apply([BlockChange(1, Tier.DRAM, b"?")]) == []


def test_sharing_continues_if_vllm_changes_its_events(node, monkeypatch):
    monkeypatch.setattr(descriptions, "BlockRemoved", msgspec.defstruct("BlockRemoved", ["hashes", "medium"]))
    engine = node.start()
    assert side_of(engine).events is None
    compute(engine)
    eventually(lambda: has_events_notice(node.agent))


def test_an_unexpected_event_stops_only_the_reports(node):
    engine = node.start()
    engine.router.wait_for(compute(engine))
    eventually(lambda: not has_events_notice(node.agent))
    engine.pool.kv_event_queue.append(BlockRemoved(None, "GPU", group_idx=0))
    engine.scheduler.kv_cache_manager.take_events()
    compute(engine)
    engine.router.wait_for()
    eventually(lambda: has_events_notice(node.agent))
    assert not side_of(engine).events.own._newly_shared


@pytest.mark.parametrize("fields", [{"lora_id": 1 << 64}, {"lora_name": "\ud800"}, {"extra_keys": [(object(),)]}])
def test_a_block_that_cannot_be_described_does_not_hold_up_the_others(fields):
    own = descriptions.OwnBlocks(group=0, block_tokens=1, pages=8)
    stored = descriptions.BlockStored([2], None, [0], 1, None, "GPU", None, group_idx=0)
    own.on_shared(0, [b"\1", b"\2"])
    own.on_step([msgspec.structs.replace(stored, block_hashes=[1], **fields), stored])
    assert [described.block for described in own.peek()] == [2]
    assert own.dropped_blocks == 1


@pytest.mark.long
def test_a_hybrid_model_under_multi_connector_reports_its_full_attention_group(node):
    children = {"connectors": [node.transfer()]}
    multi = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    engine = node.start(multi | {"kv_connector_extra_config": children}, windows=(40, None), blocks=64)
    prompt = new_prompt()
    engine.computes(prompt)
    engine.router.wait_for(prompt)
    assert {event.group_idx for event in engine.router.events if event.medium == "CPU"} == {1}


@pytest.mark.long
def test_an_engine_of_several_shards_reports_each_block_once(node):
    engine = node.start(kind=ShardedEngine, sockets=[node.agent.socket] * 2, stages=[[0], [0]])
    engine.router.wait_for(compute(engine))


@pytest.mark.long
def test_a_subscribed_agent_counts_only_the_gpu_blocks_as_hbm(node):
    endpoint = f"ipc://{node.agent.socket}.events"
    node.use_new_agent(settings={"events.subscribe": endpoint})
    engine = node.start(endpoint=endpoint)
    eventually(lambda: node.agent.metric('p2pkv_events_engines{connected="yes"}'))
    engine.router.wait_for(*[compute(engine) for _ in range(6)])
    eventually(lambda: node.agent.metric("p2pkv_hbm_blocks") == len(engine.router.held("GPU")))
