"""Late saves under vLLM's own scheduler, with a real agent. The model checks every byte that it attends to."""

import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.core.kv_cache_utils import FreeKVCacheBlockQueue
    from vllm.v1.engine.core import DPEngineCoreProc, EngineShutdownState
    from vllm.v1.request import RequestStatus

    from p2pkv.connectors.vllm.common.stop_signal import BEGIN_STOP
    from p2pkv.connectors.vllm.paged import late_saves
    from tests.vllm.engine import BLOCK_TOKENS, PATIENCE_MS
    from tests.vllm.late_engine import (
        NO_LOOKUP,
        PROMPT_BLOCKS,
        TAIL_TOKENS,
        Node,
        fill,
        new_prompt,
        side_of,
    )
    from tests.vllm.paged_engine import Executor

from p2pkv.connectors.pages import expiry
from tests.cluster import switched_agent
from tests.cluster.agents import FOREVER_MS, Cluster, eventually, in_arena

pytestmark = pytest.mark.filterwarnings("ignore")


def expiring(engine):
    return set(side_of(engine).pool._expiry._expiring)


def saved_blocks(node, engine, request):
    """Count the blocks of a request's prompt that are in the arena."""
    cache = node.agent.open(side_of(engine).pool.layouts[0])
    return sum(in_arena(cache, request.block_hashes[:PROMPT_BLOCKS]))


@pytest.fixture(scope="module")
def agent():
    with Cluster() as cluster:
        yield cluster.start(program=switched_agent.PROGRAM)[0]


@pytest.fixture
def node(agent, tmp_path, monkeypatch):
    for module in (expiry, late_saves):  # so that a busy machine loses no save
        monkeypatch.setattr(module, "SAVE_S_MAX", FOREVER_MS / 1000)
    switched_agent.set_short(agent.socket, False)
    started = Node(agent, tmp_path)
    yield started
    agent.continue_tree()
    for engine in started.engines:
        engine.close()


def test_pages_add_to_a_small_arena_once_evicted_prompts_return(node):
    block_bytes = side_of(node.start()).pool.layouts[0].block_bytes
    with Cluster() as cluster:
        (node.agent,) = cluster.start(capacity=str(128 * block_bytes))
        engine = node.start(blocks=128, max_num_batched_tokens=128)
        prompts = fill(engine, 16)  # too many for either memory alone

        def all_hit():
            return sum(map(engine.computes, prompts)) == TAIL_TOKENS * len(prompts)

        assert node.agent.metric("p2pkv_memory_short") == 0
        assert not all_hit()
        eventually(lambda: node.agent.metric("p2pkv_memory_short"))
        eventually(all_hit, 60)


def test_free_queue_is_left_alone_while_memory_is_ample(node):
    engine = node.start()
    fill(engine, 5)
    assert not side_of(engine).late_saves.is_active
    assert engine.pool.free_block_queue.popleft_n.__func__ is FreeKVCacheBlockQueue.popleft_n


@pytest.mark.parametrize("arguments", [{}, {"ranks": 2}, {"windows": (None, None), "blocks": 84}], ids=str)
def test_requests_wait_for_the_saves_of_the_pages_that_they_overwrite(node, arguments):
    engine = node.start_late(max_num_batched_tokens=96, **arguments)
    prompts = fill(engine, 6)
    assert [engine.computes(prompt) for prompt in prompts] == [TAIL_TOKENS] * 6


def test_full_cache_saves_each_request_before_the_next_takes_its_pages(node):
    engine = node.start_late(blocks=13, max_num_batched_tokens=256)
    prompts = [new_prompt() for _ in range(6)]
    engine.computes(*prompts)
    assert engine.computes(*prompts) == TAIL_TOKENS * 6


def test_concurrent_loads_lose_no_page(node):
    stored = fill(node.start(), 3)
    engine = node.start_late()
    resident = fill(engine, 4)
    assert engine.computes(*stored) == TAIL_TOKENS * 3
    assert engine.computes(*resident) == TAIL_TOKENS * 4


def test_long_queue_expires_few_pages(node):
    engine = node.start_late(blocks=82, max_num_batched_tokens=64)
    fill(engine, 8)
    engine.computes(*fill(node.start(), 1))  # the load uses up the lead
    node.agent.stop_tree()
    for _ in range(30):
        engine.add(new_prompt(), **NO_LOOKUP)
    for _ in range(5):
        engine.step()
    assert not engine.scheduler.running
    assert 0 < len(expiring(engine)) <= 2 * PROMPT_BLOCKS


def test_own_hits_of_a_held_request_do_not_expire(node):
    engine = node.start_late(blocks=32, max_num_batched_tokens=16)
    oldest, *_ = fill(engine, 3)
    before = expiring(engine)
    request = engine.add(oldest + new_prompt(3))
    hits = set(engine.scheduler.kv_cache_manager.get_computed_blocks(request)[0].get_block_ids()[0])
    engine.step()
    assert request.status == RequestStatus.WAITING
    assert expiring(engine) - before
    assert expiring(engine) & hits == before & hits != hits
    eventually(lambda: engine.step() or request.status == RequestStatus.RUNNING)
    assert not expiring(engine) & hits


@pytest.mark.parametrize(("blocks", "overtakes"), [(0, True), (3, False)])
def test_only_a_small_request_overtakes_a_held_load(node, blocks, overtakes):
    (stored,) = fill(node.start(), 1)
    engine = node.start_late()
    fill(engine, 4)
    pool = side_of(engine).pool
    eventually(lambda: pool.poll_saves() and not pool.unconfirmed(expiring(engine)))
    load = engine.add(stored)
    later = engine.add(new_prompt(blocks), max_tokens=4)
    engine.step()
    assert load.status == RequestStatus.WAITING
    assert (later.status == RequestStatus.RUNNING) == overtakes


@pytest.mark.parametrize("bound", ["deadline", "overdue report"])
def test_hung_agent_holds_a_request_for_a_bounded_time(node, monkeypatch, bound):
    options = {"load_deadline_ms": 200} if bound == "deadline" else {}
    engine = node.start_late(options, blocks=13, max_num_batched_tokens=256)
    fill(engine, 1)
    node.agent.stop_tree()
    request = engine.add(new_prompt(), **NO_LOOKUP)
    engine.step()
    assert request.status == RequestStatus.WAITING
    if bound == "overdue report":
        monkeypatch.setattr(expiry, "SAVE_S_MAX", 0.05)
    engine.computes()
    assert request.is_finished()


def run_data_parallel_rank(engine, lockstep, is_running):
    """Run vLLM's loop for a rank of DP attention. Each forward pass, real or dummy, waits for the other ranks'."""

    def step():
        planned = engine.scheduler.schedule()
        computes = planned.total_num_scheduled_tokens > 0
        if computes:
            lockstep.wait()
        engine.step(planned)
        return computes

    core = MagicMock(
        scheduler=engine.scheduler,
        model_executor=engine.model_executor,
        enable_fault_tolerance=False,
        eep_scaling_state=None,
        deferred_step=None,
        _handle_shutdown=is_running,
        _process_engine_step=step,
        execute_dummy_batch=lockstep.wait,
        _has_global_unfinished_reqs=lambda has_local_requests: True,
    )
    with pytest.raises(SystemExit):
        DPEngineCoreProc.run_busy_loop(core)


def test_held_request_does_not_stall_the_other_ranks_of_dp_attention(node, monkeypatch):
    holding = node.start_late(blocks=13, max_num_batched_tokens=256, data_parallel_size=2)
    decoding = node.start_late(data_parallel_size=2)
    released = threading.Event()
    device = holding.model_executor.workers[0].p2pkv_worker._device
    copy = device.copy
    monkeypatch.setattr(device, "copy", lambda runs: released.wait(60) and copy(runs))
    overwritten = holding.add(new_prompt())
    holding.computes()
    held = holding.add(new_prompt(), **NO_LOOKUP)
    answer = decoding.add(new_prompt(0), max_tokens=20)
    are_finished = []  # before each step

    def between_steps():
        if answer.is_finished() and not released.is_set():
            assert held.status == RequestStatus.WAITING
            released.set()
        are_finished.append(held.is_finished())

    lockstep = threading.Barrier(2, between_steps, timeout=PATIENCE_MS / 1000)
    with ThreadPoolExecutor(2) as threads:
        loops = [
            threads.submit(run_data_parallel_rank, engine, lockstep, lambda: not any(are_finished))
            for engine in (holding, decoding)
        ]
        for loop in loops:
            loop.result()
    assert saved_blocks(node, holding, overwritten) == PROMPT_BLOCKS


def test_restarted_agent_saves_only_the_lead(node):
    with Cluster() as cluster:
        (node.agent,) = cluster.start(program=switched_agent.PROGRAM)
        engine = node.start_late()
        fill(engine, 4)
        node.agent.end()
        fill(engine, 1)  # no request waits for an absent agent
        node.agent.program = None  # so only the engine can tell it that memory is short
        node.agent.launch()
        node.agent.ready()
        lead_pages = len(expiring(engine))
        assert 0 < lead_pages < PROMPT_BLOCKS
        node.agent.wait_for_counter("p2pkv_blocks", lead_pages)
        assert node.agent.metric("p2pkv_memory_short") == 1


@pytest.mark.parametrize("end", ["reset", "shutdown", "ample memory"])
def test_postponed_saves_are_made_up(node, monkeypatch, end):
    def stop_workers(executor):
        executor.on_each_rank(lambda runner: runner.kv_connector.shutdown())

    monkeypatch.setattr(Executor, "shutdown", stop_workers, raising=False)
    engine = node.start_late()
    prompts = fill(engine, 2)
    layout = side_of(engine).pool.layouts[0]
    keys = [page.key for page in side_of(engine).pool._filled.values()]
    cache = node.agent.open(layout)
    assert not any(in_arena(cache, keys))
    if end == "reset":
        assert engine.scheduler.reset_prefix_cache()
    elif end == "ample memory":
        switched_agent.set_short(node.agent.socket, False)
        eventually(lambda: engine.step() or not side_of(engine).late_saves.is_active)
    engine.model_executor.shutdown()  # in the order of vLLM's engine core
    engine.scheduler.shutdown()
    assert node.start().computes(*prompts) == TAIL_TOKENS * 2


def test_stop_right_after_a_shortage_waits_for_the_saves(node, monkeypatch):
    monkeypatch.setattr(Executor, "shutdown", lambda executor: None, raising=False)
    engine = node.start_late()
    fill(engine, 2)
    pool = side_of(engine).pool
    keys = [page.key for page in pool._filled.values()]
    cache = node.agent.open(pool.layouts[0])
    with pool._changed:
        monkeypatch.setattr(
            pool._expiry, "take", lambda now, published: None
        )  # the agent has yet to learn of the change
        pool._expiry._stop()
    engine.model_executor.shutdown()
    assert all(in_arena(cache, keys))


@pytest.mark.parametrize("receiver", ["engine core", "front end"])
def test_stop_saves_while_an_answer_delays_the_drain(node, receiver):
    engine = node.start_late()
    finished = engine.add(new_prompt())
    engine.computes()
    running = engine.add(new_prompt(), max_tokens=100)
    eventually(lambda: engine.step() or running.num_output_tokens > 1)
    assert engine._handle_shutdown()
    assert saved_blocks(node, engine, finished) == 0
    if receiver == "engine core":
        engine.shutdown_state = EngineShutdownState.REQUESTED
        assert engine._handle_shutdown()
    else:
        getattr(engine, BEGIN_STOP)()
    eventually(lambda: saved_blocks(node, engine, finished) == saved_blocks(node, engine, running) == PROMPT_BLOCKS)
    engine.step()
    assert not side_of(engine).late_saves.is_active


def test_conversations_that_finish_during_a_stop_displace_the_oldest_prompts(tmp_path):
    pages, block_bytes, answer_blocks = 128, 8192, 10
    with Cluster() as cluster:
        settings = {"store.extent": 8 * block_bytes}
        [agent] = cluster.start(capacity=str(pages * block_bytes), program=switched_agent.PROGRAM, settings=settings)
        engine = Node(agent, tmp_path).start_late(blocks=pages, max_num_batched_tokens=256)
        pool = side_of(engine).pool
        fill(engine, pages // PROMPT_BLOCKS)
        running = [engine.add(new_prompt(), max_tokens=answer_blocks * BLOCK_TOKENS) for _ in range(3)]
        eventually(lambda: engine.step() or all(request.num_output_tokens for request in running))
        engine.shutdown_state = EngineShutdownState.REQUESTED
        eventually(lambda: pool.is_stopping and pool._has_reported_all())
        assert len(pool._expiry._in_use) > len(running) * PROMPT_BLOCKS
        while engine._handle_shutdown():
            engine.step()
        engine.close()
        cache = agent.open(pool.layouts[0])
        saved = [sum(in_arena(cache, request.block_hashes)) for request in running]
    assert saved == [PROMPT_BLOCKS + answer_blocks] * len(running)


def test_saves_end_before_the_engine_core_leaves_its_loop(node):
    engine = node.start_late()
    request = engine.add(new_prompt())
    engine.computes()
    engine.shutdown_state = EngineShutdownState.REQUESTED
    assert not engine._handle_shutdown()
    assert side_of(engine).pool._has_finished_saves
    assert saved_blocks(node, engine, request) == PROMPT_BLOCKS


@pytest.mark.parametrize("is_signaled", [False, True])
def test_only_a_worker_that_a_signal_stops_waits_for_the_saves(node, is_signaled):
    engine = node.start_late(ranks=2)
    request = engine.add(new_prompt())
    engine.computes()
    worker = engine.model_executor.workers[1]
    try:
        raise SystemExit if is_signaled else RuntimeError  # as in vLLM's worker process
    except (SystemExit, RuntimeError):
        worker.shutdown()
    assert saved_blocks(node, engine, request) == (PROMPT_BLOCKS if is_signaled else 0)


def test_stop_orders_prompts_by_their_last_use_and_each_from_its_beginning(node):
    engine = node.start_late(blocks=64)
    first, second = fill(engine, 2)
    requests = []
    for prompt in (second, first):  # hits, which fill no page
        requests.append(engine.add(prompt))
        engine.computes()
    requests.append(engine.add(new_prompt(), max_tokens=100))
    eventually(lambda: engine.step() or requests[-1].num_output_tokens > 1)
    pool = side_of(engine).pool
    keys = [pool._filled[page].key for page in reversed(pool._reuse_order())]
    assert keys == [key for request in reversed(requests) for key in request.block_hashes[:PROMPT_BLOCKS]]


def test_unsuitable_engines_never_save_late(node, monkeypatch):
    assert side_of(node.start()).pool._can_save_late
    assert not side_of(node.start({"save": False})).pool._can_save_late
    assert side_of(node.start({"model": "windowed"}, windows=(None, 32))).pool._can_save_late

    def pop_from_tail(queue, count):
        blocks = queue.get_all_free_blocks()[::-1][:count]
        for block in blocks:
            queue.remove(block)
        return blocks

    def status():
        return node.agent.http("/v1/status")[1].decode()

    assert "late-saves-disabled" not in status()
    monkeypatch.setattr(FreeKVCacheBlockQueue, "popleft_n", pop_from_tail)
    assert not side_of(node.start()).pool._can_save_late
    eventually(lambda: "late-saves-disabled" in status())
    assert "does not reuse pages in the order of its free queue" in status()
    assert "sharing-disabled" not in status()
    node.engines.pop().close()
    eventually(lambda: "late-saves-disabled" not in status())
