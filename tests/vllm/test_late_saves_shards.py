"""Late saves of engines with several shards, under vLLM's own scheduler and with real agents."""

import itertools
import threading
import warnings
from collections import deque
from math import inf

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.engine.core import EngineShutdownState
    from vllm.v1.request import RequestStatus

    from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
    from p2pkv.connectors.vllm.paged import late_saves, relay, rpc
    from p2pkv.connectors.vllm.paged.lookup import keys_of
    from tests.vllm.engine import BLOCK_TOKENS, PATIENCE_MS, make_model
    from tests.vllm.late_engine import NO_LOOKUP, PROMPT_BLOCKS, TAIL_TOKENS, EngineLoop, fill, new_prompt, side_of
    from tests.vllm.paged_engine import connector
    from tests.vllm.sharded_engine import WINDOW_TOKENS, ShardedEngine, ShardedExecutor

from p2pkv.connectors.pages import expiry, save_wait
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.query.kv_groups import needed_range
from p2pkv.store.base import slot_bytes_for
from tests.cluster import switched_agent
from tests.cluster.agents import FOREVER_MS, Cluster, eventually, in_arena

pytestmark = pytest.mark.filterwarnings("ignore")
TWO_STAGES = {"stages": [[0], [0]]}
WINDOWED = {"kinds": ("window", "full"), "blocks": 60, "max_num_batched_tokens": 96}
WINDOW_BLOCKS = WINDOW_TOKENS // BLOCK_TOKENS
_models = itertools.count()


class StoppableEngine(EngineLoop, ShardedEngine):
    pass


def publishers(engine):
    """Return each shard's connection to its agent."""
    mirrors = [worker.p2pkv_worker._mirror for worker in engine.model_executor.workers]
    return [side_of(engine).pool, *(mirror._publisher for mirror in mirrors if mirror and mirror.has_publisher)]


def expiring(engine):
    return [set(publisher._expiry._expiring) for publisher in publishers(engine)]


def wait_for_confirmations(engine):
    """Wait until the agents have answered all reports, without letting the scheduler learn that from the workers."""
    eventually(lambda: all(each.poll_saves() and each._has_reported_all() for each in publishers(engine)))


class Hosts:
    """Starts engines of a model that no other test uses."""

    def __init__(self, agents, folder):
        self.agents = agents
        self.engines = []
        self._model = make_model(folder)
        self._name = f"model {next(_models)}"
        self._agent_by_shard = []

    def start(self, hosts=(0, 1), options=None, **arguments):
        """Start an engine that has one worker on each entry of ``hosts``."""
        sockets = [self.agents[host].socket for host in hosts]
        defaults = {"model": self._name, "lookup_wait_ms": PATIENCE_MS, "load_deadline_ms": FOREVER_MS}
        transfer = connector(sockets[0], direct=False, **(defaults | (options or {})))
        sizes = {"blocks": 42, "max_num_batched_tokens": 32, "max_num_seqs": 8}
        self.engines.append(StoppableEngine(self._model, transfer, sockets, **(sizes | arguments)))
        self._agent_by_shard = [self.agents[hosts[ranks[0]]] for ranks in side_of(self.engines[-1])._agents._ranks]
        return self.engines[-1]

    def start_late(self, hosts=(0, 1), options=None, *, short=(0, 1), **arguments):
        """Start an engine, and wait until the agents of the ``short`` hosts rely on its reports."""
        for host in short:
            switched_agent.set_short(self.agents[host].socket, True)
        engine = self.start(hosts, options, **arguments)
        self.switch(engine, short)
        return engine

    def switch(self, engine, short):
        """Make exactly these hosts short of memory, and wait until the engine's shards follow."""
        for host, agent in enumerate(self.agents):
            switched_agent.set_short(agent.socket, host in short)
        expected = [self.agents.index(agent) in short for agent in self._agent_by_shard]

        def follows():
            engine.step()
            return [each.poll_saves() and each._expiry.is_reporting for each in publishers(engine)] == expected

        eventually(follows)
        wait_for_confirmations(engine)
        engine.step()

    def saved_blocks(self, engine, request):
        """Count the blocks of a request's prompt that are in each shard's arena."""
        keys = request.block_hashes[:PROMPT_BLOCKS]
        shards = zip(self._agent_by_shard, side_of(engine).pool.layouts, strict=True)
        return [sum(in_arena(agent.open(layout), keys)) for agent, layout in shards]

    def saved_by_group(self, engine, request, tokens):
        """For each shard and group, return whether the arena has all that is needed to resume after ``tokens``."""
        saved = []
        for layout in side_of(engine).pool.layouts:
            keys = keys_of(request, layout, needed_range(layout, tokens - tokens % BLOCK_TOKENS))
            saved.append(all(in_arena(self._agent_by_shard[layout.rank].open(layout), keys)))
        return saved

    def saved_windows(self, engine, key):
        """For each windowed group of each shard, return whether the arena has a block."""
        windowed = [layout for layout in side_of(engine).pool.layouts if layout.window_tokens]
        return [all(in_arena(self._agent_by_shard[layout.rank].open(layout), [key])) for layout in windowed]

    def wait_indexed(self, engine, request):
        """Wait until all agents know a request's prompt in all shards."""
        keys = request.block_hashes[:PROMPT_BLOCKS]
        caches = [agent.open(layout) for agent in self.agents for layout in side_of(engine).pool.layouts]
        eventually(lambda: all(cache.match(keys).anywhere == PROMPT_BLOCKS for cache in caches))


def compute(engine):
    request = engine.add(new_prompt())
    engine.computes()
    return request


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        started = cluster.start(2, program=switched_agent.PROGRAM, settings={"peer.flush_ms": 1, "peer.hold_ms": 0})
        cluster.connected()
        yield started


@pytest.fixture
def hosts(agents, tmp_path, monkeypatch):
    for module in (expiry, late_saves):  # so that a busy machine loses no save
        monkeypatch.setattr(module, "SAVE_S_MAX", FOREVER_MS / 1000)
    monkeypatch.setattr(save_wait, "HUNG_S", PATIENCE_MS / 1000)
    monkeypatch.setattr(expiry, "ASK_INTERVAL_S", 0.05)
    monkeypatch.setattr("p2pkv.connectors.pages.pool.POLL_INTERVAL_S", 0.01)
    for agent in agents:
        switched_agent.set_short(agent.socket, False)
    started = Hosts(agents, tmp_path)
    yield started
    for agent in agents:
        agent.continue_tree()
    for engine in started.engines:
        engine.close()


@pytest.mark.parametrize(
    ("ranks", "arguments"),
    [
        ((0, 0, 1, 1), {}),
        ((0, 1), TWO_STAGES),
        ((0, 0), TWO_STAGES),
        ((0, 1), {"kinds": ("full", "full"), "stages": [[0], [1]], "blocks": 84}),
    ],
    ids=["two hosts", "a stage on each host", "two stages on one host", "a group in each stage"],
)
def test_requests_wait_until_all_shards_have_saved_the_pages_that_they_overwrite(hosts, ranks, arguments):
    engine = hosts.start_late(ranks, max_num_batched_tokens=96, **arguments)
    requests = [compute(engine)]
    assert hosts.saved_blocks(engine, requests[0]) == [0, 0]
    requests += [compute(engine) for _ in range(5)]
    for request in requests:
        hosts.wait_indexed(engine, request)
        assert engine.computes(request.prompt_token_ids) == TAIL_TOKENS


@pytest.mark.long
def test_each_agent_finds_its_shortage_once_evicted_prompts_return(hosts):
    block_bytes = side_of(hosts.start()).pool.layouts[0].block_bytes
    with Cluster() as cluster:
        capacity = str(128 * slot_bytes_for(block_bytes))
        hosts.agents = cluster.start(2, capacity=capacity, settings={"peer.flush_ms": 1, "peer.hold_ms": 0})
        cluster.connected()
        engine = hosts.start(blocks=128, max_num_batched_tokens=128)
        prompts = fill(engine, 16)  # too many for either memory alone

        def shortages():
            return [agent.metric("p2pkv_memory_short") for agent in hosts.agents]

        def all_hit():
            return sum(map(engine.computes, prompts)) == TAIL_TOKENS * len(prompts)

        assert shortages() == [0, 0]
        assert not all_hit()
        eventually(lambda: shortages() == [1, 1])
        eventually(all_hit, 60)
        assert hosts.agents[1].metric("p2pkv_prompt_tokens_total") == 0, "the cell counts each token once"


def test_other_engine_loads_a_prompt_that_is_only_in_the_pages_of_all_shards(hosts):
    engine = hosts.start_late()
    request = compute(engine)
    hosts.wait_indexed(engine, request)
    assert hosts.saved_blocks(engine, request) == [0, 0]
    assert hosts.start((1, 0)).computes(request.prompt_token_ids) == TAIL_TOKENS


@pytest.mark.parametrize("slow_rank", [0, 1])
def test_slowest_shard_holds_a_waiting_request_but_no_running_one(hosts, monkeypatch, slow_rank):
    engine = hosts.start_late(blocks=26, max_num_batched_tokens=256)
    running = engine.add(new_prompt(0), max_tokens=14)
    engine.add(new_prompt(22))
    device = engine.model_executor.workers[slow_rank].p2pkv_worker._device
    released = threading.Event()
    copy = device.copy
    monkeypatch.setattr(device, "copy", lambda runs: released.wait(60) and copy(runs))
    engine.step()
    waiting = engine.add(new_prompt(), **NO_LOOKUP)
    eventually(lambda: engine.step() or running.is_finished())
    fast = publishers(engine)[1 - slow_rank]
    eventually(lambda: fast.poll_saves() and fast._has_reported_all())
    for _ in range(3):
        engine.step()
    assert waiting.status == RequestStatus.WAITING
    released.set()
    engine.computes()


@pytest.mark.parametrize("bound", ["deadline", "overdue report"])
def test_hung_agent_of_another_host_holds_a_request_for_a_bounded_time(hosts, monkeypatch, bound):
    options = {"load_deadline_ms": 200} if bound == "deadline" else {}
    engine = hosts.start_late(options=options, short=[1], blocks=13, max_num_batched_tokens=256)
    hosts.agents[1].stop_tree()
    fill(engine, 1)
    request = engine.add(new_prompt(), **NO_LOOKUP)
    engine.step()
    assert request.status == RequestStatus.WAITING
    if bound == "overdue report":
        monkeypatch.setattr(expiry, "SAVE_S_MAX", 0.05)
    engine.computes()
    assert request.is_finished()


@pytest.mark.parametrize("short", [0, 1])
def test_each_shard_follows_its_own_agent_and_a_later_one_gets_the_whole_lead(hosts, short):
    engine = hosts.start_late(short=[short])
    request = compute(engine)
    expected = [PROMPT_BLOCKS * (shard != short) for shard in range(2)]
    eventually(lambda: hosts.saved_blocks(engine, request) == expected)
    fill(engine, 3)
    lead = expiring(engine)[short]
    assert lead
    hosts.switch(engine, [0, 1])
    assert expiring(engine) == [lead, lead]

    request = compute(engine)
    hosts.switch(engine, [1 - short])
    assert side_of(engine).late_saves.is_active
    eventually(lambda: hosts.saved_blocks(engine, request) == expected[::-1])
    hosts.switch(engine, [])
    eventually(lambda: engine.step() or not side_of(engine).late_saves.is_active)
    eventually(lambda: hosts.saved_blocks(engine, request) == [PROMPT_BLOCKS] * 2)


def test_hit_renews_its_pages_in_all_shards(hosts):
    engine = hosts.start_late()
    oldest, *_ = fill(engine, 4)
    request = engine.add(oldest, max_tokens=4)
    hits = set(engine.scheduler.kv_cache_manager.get_computed_blocks(request)[0].get_block_ids()[0])
    assert all(pages & hits for pages in expiring(engine))
    eventually(lambda: engine.step() or request.status == RequestStatus.RUNNING)
    assert not any(pages & hits for pages in expiring(engine))


@pytest.mark.long
def test_restarted_agent_of_another_host_saves_only_the_lead(hosts):
    with Cluster() as cluster:
        hosts.agents = cluster.start(2, program=switched_agent.PROGRAM)
        engine = hosts.start_late()
        fill(engine, 4)
        restarted = hosts.agents[1]
        restarted.end()
        fill(engine, 1)  # no request waits for an absent agent
        restarted.program = None  # so only the engine can tell it that memory is short
        restarted.launch()
        restarted.ready()
        first, second = expiring(engine)
        assert first == second
        restarted.wait_for_counter("p2pkv_blocks", len(second))
        assert restarted.metric("p2pkv_memory_short") == 1
        hosts.engines.pop().close()


def test_prefill_starts_once_the_pages_for_a_whole_pipeline_of_steps_are_saved(hosts):
    """Four stages have up to five steps in flight, which take one empty page and 19 cached ones."""
    engine = hosts.start_late((0, 0, 1, 1), stages=[[0]] * 4, max_num_batched_tokens=64)
    oldest, second, *_ = [compute(engine) for _ in range(4)]
    request = engine.add(new_prompt(30), **NO_LOOKUP)
    eventually(lambda: engine.step() or request.status == RequestStatus.RUNNING)
    assert hosts.saved_blocks(engine, oldest) == [PROMPT_BLOCKS] * 4
    assert min(hosts.saved_blocks(engine, second)) >= PROMPT_BLOCKS - 1


def test_long_prefills_keep_a_pipeline_full(hosts):
    """The confirmations of the second stage return behind the steps in flight."""
    engine = hosts.start_late(blocks=128, **TWO_STAGES)
    fill(engine, 13)
    requests = [engine.add(new_prompt(), **NO_LOOKUP) for _ in range(5)]
    in_flight = deque()
    step_tokens = []
    while not requests[-1].num_computed_tokens:
        planned = engine.scheduler.schedule()
        in_flight.append((planned, engine.model_executor.execute_model(planned, engine.scheduler, False)))
        if requests[1].num_computed_tokens:
            step_tokens.append(planned.total_num_scheduled_tokens)
        wait_for_confirmations(engine)
        if len(in_flight) == 3:
            engine.scheduler.update_from_output(*in_flight.popleft())
    assert set(step_tokens) == {32}


def test_reset_saves_all_shards_at_the_same_time(hosts, monkeypatch):
    monkeypatch.setattr(relay, "INDEX_WAIT_S", PATIENCE_MS / 1000)
    engine = hosts.start_late()
    request = compute(engine)
    both_saving = threading.Barrier(2, timeout=PATIENCE_MS / 1000)
    save = PageWorker._save

    def save_together(*arguments):
        both_saving.wait()
        save(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(PageWorker, "_save", save_together)
        patch.setattr("p2pkv.connectors.pages.pool.LATE_FLUSH_S", 2 * PATIENCE_MS / 1000)
        assert engine.scheduler.reset_prefix_cache()
    assert not both_saving.broken
    assert hosts.saved_blocks(engine, request) == [PROMPT_BLOCKS] * 2
    assert engine.computes(request.prompt_token_ids) == TAIL_TOKENS


def test_all_shards_still_save_late_after_a_weight_update(hosts):
    engine = hosts.start_late(max_num_batched_tokens=96)
    old = compute(engine)
    assert engine.scheduler.reset_prefix_cache(reset_connector=True)
    engine.model_executor.collective_rpc("reload_weights")
    engine.model_executor.weights += 1
    assert engine.computes(old.prompt_token_ids) == old.num_prompt_tokens
    hosts.switch(engine, [0, 1])
    request = compute(engine)
    assert hosts.saved_blocks(engine, request) == [0, 0]
    fill(engine, 4)
    assert hosts.saved_blocks(engine, request) == [PROMPT_BLOCKS] * 2


def test_stop_saves_all_shards_in_the_same_order_while_an_answer_delays_the_drain(hosts):
    engine = hosts.start_late()
    finished = compute(engine)
    running = engine.add(new_prompt(), max_tokens=100)
    eventually(lambda: engine.step() or running.num_output_tokens > 1)
    engine.shutdown_state = EngineShutdownState.REQUESTED
    assert engine._handle_shutdown()
    order = side_of(engine).watch.reuse_order()
    engine.step()
    assert publishers(engine)[1]._stop_order == order
    for request in (finished, running):
        eventually(lambda request=request: hosts.saved_blocks(engine, request) == [PROMPT_BLOCKS] * 2)


@pytest.mark.parametrize("short", [[0, 1], [1]], ids=str)
def test_all_shards_are_saved_before_an_idle_engine_core_leaves_its_loop(hosts, short):
    engine = hosts.start_late(short=short)
    request = compute(engine)
    engine.shutdown_state = EngineShutdownState.REQUESTED
    assert not engine._handle_shutdown()
    assert hosts.saved_blocks(engine, request) == [PROMPT_BLOCKS] * 2


@pytest.mark.parametrize("kinds", [("mla",), ("window", "mla")], ids=["equal hosts", "an equal group"])
def test_bytes_that_both_hosts_hold_are_saved_late_and_for_a_stop_by_one(hosts, kinds):
    switched_agent.set_short(hosts.agents[0].socket, True)
    engine = hosts.start(kinds=kinds, blocks=84)
    storing = publishers(engine)[: len(kinds)]
    switched_agent.set_short(hosts.agents[1].socket, True)
    eventually(lambda: engine.step() or all(each.poll_saves() and each._expiry.is_reporting for each in storing))
    request = compute(engine)
    attention = [layout for layout in side_of(engine).pool.layouts if not layout.window_tokens]

    def saved():
        keys = request.block_hashes[:PROMPT_BLOCKS]
        return [[sum(in_arena(agent.open(layout), keys)) for agent in hosts.agents] for layout in attention]

    assert saved() == [[0, 0]] * len(kinds)
    engine.shutdown_state = EngineShutdownState.REQUESTED
    assert not engine._handle_shutdown()
    assert saved() == [[PROMPT_BLOCKS, 0], [0, PROMPT_BLOCKS]][: len(kinds)]


@pytest.mark.parametrize("first_to_exit", [2, 3])
def test_stop_of_all_hosts_together_saves_all_shards(hosts, monkeypatch, first_to_exit):
    """The other host's workers exit without answering, so the scheduler is stuck in a step or its call times out."""
    engine = hosts.start_late((0, 0, 1, 1))
    request = compute(engine)
    engine.model_executor.workers[first_to_exit].shutdown()
    assert hosts.saved_blocks(engine, request) == [0, PROMPT_BLOCKS]
    engine.shutdown_state = EngineShutdownState.REQUESTED
    eventually(lambda: hosts.saved_blocks(engine, request) == [PROMPT_BLOCKS] * 2)

    timeouts_s = []

    def time_out(executor, method, timeout=None, args=()):
        timeouts_s.append(timeout)
        raise TimeoutError

    monkeypatch.setattr(ShardedExecutor, "collective_rpc", time_out)
    side_of(engine)._finish_saves()
    assert len(timeouts_s) == 1
    assert timeouts_s[0] is not None


@pytest.mark.parametrize("reason", ["ample memory", "steps in flight"])
def test_stop_does_not_call_the_workers_needlessly_or_behind_a_stuck_step(hosts, monkeypatch, reason):
    engine = hosts.start_late(short=[] if reason == "ample memory" else [0, 1])
    compute(engine)
    engine.batch_queue = ["a step"] if reason == "steps in flight" else []
    calls = []
    monkeypatch.setattr(rpc, "poll_stop", lambda *arguments: calls.append(arguments) or True)
    side_of(engine)._finish_saves()
    assert not calls


def test_engine_with_recurrent_state_can_save_late_in_all_shards(hosts):
    engine = hosts.start(kinds=("state", "full"))
    assert all(publisher._can_save_late for publisher in publishers(engine))


@pytest.mark.long
def test_hosts_that_stop_together_save_the_same_prompts_if_not_all_fit(hosts):
    block_bytes = side_of(hosts.start()).pool.layouts[0].block_bytes
    with Cluster() as cluster:
        hosts.agents = cluster.start(2, program=switched_agent.PROGRAM, capacity=str(64 * slot_bytes_for(block_bytes)))
        engine = hosts.start_late(blocks=256, max_num_batched_tokens=96)
        requests = [compute(engine) for _ in range(14)]
        assert engine.computes(requests[0].prompt_token_ids) == TAIL_TOKENS
        engine.step()
        engine.model_executor.workers[1].shutdown()
        engine.shutdown_state = EngineShutdownState.REQUESTED
        side_of(engine).pool.finish_saves()
        saved = [hosts.saved_blocks(engine, request) for request in requests]
        hosts.engines.pop().close()
    assert saved[0] == saved[-1] == [PROMPT_BLOCKS] * 2
    assert saved[1] == [0, 0]


def answered(engine, prompt, tokens=1):
    """Serve a request, and wait until all agents know its pages."""
    request = engine.add(prompt, max_tokens=tokens)
    engine.computes()
    engine.step()
    for publisher in publishers(engine):
        eventually(lambda publisher=publisher: not publisher._unpublished and publisher._expiry.update_sent_at == inf)
    return request


@pytest.mark.parametrize(
    ("ranks", "short", "stages"),
    [((0, 1), [1], [[0, 1], [0, 1]]), ((0, 1), [0, 1], [[1], [0, 1]]), ((0, 0), [0], [[0], [1]])],
    ids=["only the second host is short", "first stage without windows", "first stage without full attention"],
)
def test_superseded_window_of_any_shard_is_reused_first(hosts, ranks, short, stages):
    engine = hosts.start_late(ranks, short=short, stages=stages, **WINDOWED)
    engine.computes(new_prompt())
    first = answered(engine, new_prompt())
    window = first.block_hashes[PROMPT_BLOCKS - WINDOW_BLOCKS : PROMPT_BLOCKS]
    pages = {engine.pool.get_cached_block(key, [0])[0].block_id for key in window}
    answered(engine, first.prompt_token_ids + new_prompt(3))
    lead = side_of(engine).late_saves._lead

    def are_next():
        engine.step()
        cached = [block.block_id for block in engine.pool.free_block_queue.get_all_free_blocks() if block.block_hash]
        return pages in (set(lead._unneeded), set(cached[:WINDOW_BLOCKS]))

    eventually(are_next)


@pytest.mark.parametrize("stages", [[[0], [1]], [[1], [0]], [[0, 1], [0, 1]]], ids=str)
def test_no_stage_saves_superseded_windows_or_omitted_answers(hosts, stages):
    engine = hosts.start_late((0, 0), short=[0], stages=stages, **WINDOWED)
    engine.computes(new_prompt())
    first = answered(engine, new_prompt(), 2 * BLOCK_TOKENS)
    second = answered(engine, first.prompt_token_ids + new_prompt(4), 2 * BLOCK_TOKENS)
    fill(engine, 8)
    for block in (PROMPT_BLOCKS - 1, PROMPT_BLOCKS + 1):
        assert not any(hosts.saved_windows(engine, first.block_hashes[block]))
    assert all(hosts.saved_by_group(engine, second, second.num_prompt_tokens))


@pytest.mark.skipif(HAS_KNOWN_FAULTS, reason="vLLM 0.31 shares only whole blocks")
@pytest.mark.parametrize("stages", [[[1], [0]], [[0, 1], [0, 1]]], ids=str)
def test_no_stage_saves_a_superseded_state_from_inside_a_block(hosts, stages):
    unit_tokens = 4
    layout = WINDOWED | {"kinds": ("state", "full"), "prefix_match_unit": unit_tokens}
    engine = hosts.start_late((0, 0), short=[0], stages=stages, **layout)
    engine.computes(new_prompt())
    first = answered(engine, new_prompt())
    second = answered(engine, first.prompt_token_ids + new_prompt(1)[:BLOCK_TOKENS])
    fill(engine, 8)
    keys = [request.block_hashes[request.num_prompt_tokens // unit_tokens - 1] for request in (first, second)]
    assert not any(hosts.saved_windows(engine, keys[0]))
    assert all(hosts.saved_windows(engine, keys[1]))


@pytest.mark.long
@pytest.mark.parametrize("stages", [[[0], [1]], [[0, 1], [0, 1]]], ids=str)
def test_stop_fills_the_arena_with_whole_recent_prompts_of_both_stages(hosts, stages):
    """The engine has so many empty pages that it still holds all superseded windows."""
    layout = WINDOWED | {"stages": stages, "blocks": 700}
    block_bytes = side_of(hosts.start((0, 0), **layout)).pool.layouts[0].block_bytes
    fitting = 12
    prompt_slots = len(stages[0]) * (PROMPT_BLOCKS + WINDOW_BLOCKS)
    with Cluster() as cluster:
        capacity = str(fitting * prompt_slots * slot_bytes_for(block_bytes))
        hosts.agents = cluster.start(1, program=switched_agent.PROGRAM, capacity=capacity)
        engine = hosts.start_late((0, 0), short=[0], **layout)
        requests = []
        for _ in range(2 * fitting):
            prompt = new_prompt()
            for turn_blocks in (4, 6, 8):
                answered(engine, prompt[: turn_blocks * BLOCK_TOKENS + TAIL_TOKENS])
            requests.append(answered(engine, prompt))
        side_of(engine).pool.finish_saves()  # the second stage learns of the stop only afterwards
        publishers(engine)[1].finish_saves()
        are_whole = [all(hosts.saved_by_group(engine, each, each.num_prompt_tokens)) for each in requests]
        hosts.engines.pop().close()
    assert are_whole[-(fitting - 2) :] == [True] * (fitting - 2)


@pytest.mark.long
def test_stop_keeps_whole_new_prompts_although_the_policy_prefers_the_conversations_in_the_arena(hosts):
    layout = {"kinds": ("window",) * 3 + ("full",), "stages": [[0, 1], [2, 3]], "max_num_batched_tokens": 64}
    block_bytes = side_of(hosts.start((0, 0), **layout)).pool.layouts[0].block_bytes
    with Cluster() as cluster:
        hosts.agents = cluster.start(1, program=switched_agent.PROGRAM, capacity=str(256 * slot_bytes_for(block_bytes)))
        engine = hosts.start_late((0, 0), short=[0], blocks=512, **layout)
        conversations = [new_prompt(12) for _ in range(28)]
        for turn_blocks, prompt in itertools.product(range(4, 13, 2), conversations):
            engine.computes(prompt[: turn_blocks * BLOCK_TOKENS + TAIL_TOKENS])
        requests = [answered(engine, new_prompt(7)) for _ in range(30)]
        engine.shutdown_state = EngineShutdownState.REQUESTED
        assert not engine._handle_shutdown()
        are_whole = [all(hosts.saved_by_group(engine, each, each.num_prompt_tokens)) for each in requests]
        hosts.engines.pop().close()
    assert are_whole[-15:] == [True] * 15  # 19 would fill the arena
