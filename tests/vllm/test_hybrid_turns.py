"""Conversations of models with sliding windows or recurrent state, under vLLM's own scheduler and with real agents.

The model checks every byte that it attends to.
"""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.core.single_type_kv_cache_manager import SlidingWindowManager
    from vllm.v1.request import RequestStatus

    from tests.vllm.engine import BLOCK_TOKENS
    from tests.vllm.late_engine import TAIL_TOKENS, fill, hybrid_node, new_prompt, side_of
    from tests.vllm.sharded_engine import HAS_LAYER_CONFIGS

from tests.cluster import switched_agent
from tests.cluster.agents import Cluster, eventually, in_arena

pytestmark = pytest.mark.filterwarnings("ignore")
NEWEST = pytest.mark.skipif(not HAS_LAYER_CONFIGS, reason="needs the KV cache groups of vLLM 0.35")
WINDOW_BLOCKS = 2
WINDOWED = {"windows": (None, WINDOW_BLOCKS * BLOCK_TOKENS), "blocks": 60, "max_num_batched_tokens": 96}


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(2, program=switched_agent.PROGRAM)


@pytest.fixture
def node(agents, tmp_path, monkeypatch):
    with hybrid_node(agents, tmp_path, monkeypatch) as started:
        yield started


def answered(engine, prompt, tokens=1):
    request = engine.add(prompt, max_tokens=tokens)
    engine.computes()
    return request


def window_keys(request, end_block):
    return request.block_hashes[end_block - WINDOW_BLOCKS : end_block]


def pages_of(engine, keys, group):
    return {blocks[0].block_id for key in keys if (blocks := engine.pool.get_cached_block(key, [group]))}


def cached_pages(engine):
    return [block.block_id for block in engine.pool.free_block_queue.get_all_free_blocks() if block.block_hash]


def is_reused_first(engine, pages):
    """Step without empty pages, and return whether vLLM would reuse these pages before any other cached one."""
    empty = engine.pool.get_new_blocks(engine.pool.get_num_free_blocks() - len(cached_pages(engine)))
    engine.step()
    engine.pool.free_blocks(empty)
    return set(cached_pages(engine)[: len(pages)]) == pages


def overwritten_blocks(agent):
    return agent.metric('p2pkv_hbm_dropped_saves_total{reason="page_reused"}')


def step_and_await_saves(engine):
    """Run a step that outlasts its saves, as on a GPU. A running request does not wait for them."""
    engine.step()
    pool = side_of(engine).pool
    eventually(lambda: pool.poll_saves() and pool._expiry.is_settled)


def saved_windows(node, engine, keys):
    layout = next(layout for layout in side_of(engine).pool.layouts if layout.window_tokens)
    return sum(in_arena(node.agent.open(layout), keys))


def test_windows_are_saved_only_before_their_reuse_and_none_is_lost(node):
    engine = node.start_late(**WINDOWED)
    prompts = fill(engine, 8)
    newest = answered(engine, new_prompt())
    assert saved_windows(node, engine, window_keys(newest, 10)) == 0
    assert [engine.computes(prompt) for prompt in prompts] == [TAIL_TOKENS] * len(prompts)
    assert overwritten_blocks(node.agent) == 0


@pytest.mark.parametrize(
    "kinds",
    [
        ("state", "state", "full"),
        ("ring", "window", "full"),
        pytest.param(("state", "full", "drafter"), marks=NEWEST),
    ],
    ids="-".join,
)
def test_conversations_that_exceed_the_pages_lose_no_turn(node, kinds):
    engine = node.start_late(kinds=kinds, blocks=60, max_num_batched_tokens=96)
    prompts = fill(engine, 8)
    for _ in range(3):
        added = new_prompt(1)[:BLOCK_TOKENS]
        prompts = [prompt + added for prompt in prompts]
        assert [engine.computes(prompt) for prompt in prompts] == [BLOCK_TOKENS + TAIL_TOKENS] * len(prompts)
    assert overwritten_blocks(node.agent) == 0


def test_superseded_window_is_reused_first_and_never_saved(node):
    engine = node.start_late(**WINDOWED)
    older = new_prompt()
    engine.computes(older)
    first = answered(engine, new_prompt())
    superseded = window_keys(first, 10)
    pages = pages_of(engine, superseded, group=1)
    assert len(pages) == WINDOW_BLOCKS
    second = answered(engine, first.prompt_token_ids + new_prompt(3))
    eventually(lambda: is_reused_first(engine, pages))
    fill(engine, 6)
    assert saved_windows(node, engine, superseded) == 0
    assert engine.computes(second.prompt_token_ids) == 2 * TAIL_TOKENS
    assert engine.computes(older) == TAIL_TOKENS
    assert overwritten_blocks(node.agent) == 0


def test_pages_of_a_prompt_that_has_moved_are_reused_first(node, agents):
    engine = node.start_late(**WINDOWED)
    engine.computes(new_prompt())
    moved = answered(engine, new_prompt())
    pages = pages_of(engine, moved.block_hashes, group=0) | pages_of(engine, moved.block_hashes, group=1)
    node.agent = agents[1]
    other = node.start_late(**WINDOWED)
    for layout in side_of(engine).pool.layouts:
        cache = agents[1].open(layout)
        eventually(lambda cache=cache: cache.match(moved.block_hashes[9:10], before=None).anywhere)
    assert other.computes(moved.prompt_token_ids + [2]) == TAIL_TOKENS + 1
    eventually(lambda: is_reused_first(engine, pages))
    attention = [page for key in moved.block_hashes for page in pages_of(engine, [key], group=0)]
    assert [page for page in cached_pages(engine) if page in attention] == attention[::-1]


def test_superseded_window_stays_while_vllm_has_empty_pages(node):
    engine = node.start_late(**(WINDOWED | {"blocks": 200}))
    first = answered(engine, new_prompt())
    answered(engine, first.prompt_token_ids + new_prompt(3))
    lead = side_of(engine).late_saves._lead
    eventually(lambda: engine.step() or len(lead._unneeded) == WINDOW_BLOCKS)
    fill(engine, 2)
    edit = new_prompt(3)
    assert engine.computes(first.prompt_token_ids + edit) == TAIL_TOKENS + len(edit)


def test_lead_leaves_out_the_windows_that_a_long_prefill_reuses_itself(node):
    engine = node.start_late(windows=(None, *[WINDOW_BLOCKS * BLOCK_TOKENS] * 3), blocks=200, max_num_batched_tokens=96)
    fill(engine, 14)
    request = engine.add(new_prompt(40), max_tokens=1)
    eventually(lambda: step_and_await_saves(engine) or request.num_computed_tokens >= 3 * 96)
    demand = side_of(engine).late_saves._pages
    two_steps_pages = 2 * 96 // BLOCK_TOKENS
    assert two_steps_pages <= demand.to_continue(2 * 96, {request.request_id: 300}) < 2 * two_steps_pages
    eventually(lambda: step_and_await_saves(engine) or request.is_finished())
    assert overwritten_blocks(node.agent) == 0


@pytest.mark.parametrize("answer_tokens", [3 * BLOCK_TOKENS + extra for extra in (-TAIL_TOKENS, 1 - TAIL_TOKENS, 0)])
@pytest.mark.parametrize("changes_replica", [False, True])
def test_next_turn_hits_the_answer(node, answer_tokens, changes_replica):
    engine = node.start(**WINDOWED)
    first = answered(engine, new_prompt(), answer_tokens)
    computed_blocks = (first.num_tokens - 1) // BLOCK_TOKENS
    if changes_replica:
        eventually(lambda: saved_windows(node, engine, window_keys(first, computed_blocks)) == WINDOW_BLOCKS)
        engine = node.start(**WINDOWED)
    prompt = list(first.all_token_ids) + new_prompt(1)
    assert engine.computes(prompt) == len(prompt) - computed_blocks * BLOCK_TOKENS


def test_long_answer_leaves_one_window_and_an_aborted_one_none(node):
    engine = node.start(**WINDOWED)
    finished = answered(engine, new_prompt(4), 8 * BLOCK_TOKENS)
    assert len(pages_of(engine, finished.block_hashes, group=1)) == 2 * WINDOW_BLOCKS
    aborted = engine.add(new_prompt(4), max_tokens=8 * BLOCK_TOKENS)
    eventually(lambda: engine.step() or aborted.num_output_tokens > 3 * BLOCK_TOKENS)
    engine.scheduler.finish_requests(aborted.request_id, RequestStatus.FINISHED_ABORTED)
    assert len(pages_of(engine, aborted.block_hashes, group=1)) == WINDOW_BLOCKS


def test_engine_that_reuses_its_windows_first_saves_eagerly_and_says_so(node, monkeypatch):
    remove = SlidingWindowManager.remove_skipped_blocks

    def remove_to_head(manager, *arguments):
        queue = manager.block_pool.free_block_queue
        with monkeypatch.context() as patched:
            patched.setattr(queue, "append_n", queue.prepend_n)
            remove(manager, *arguments)

    monkeypatch.setattr(SlidingWindowManager, "remove_skipped_blocks", remove_to_head)
    assert not side_of(node.start(**WINDOWED)).pool._can_save_late
    eventually(lambda: "reuses a cached window" in node.agent.http("/v1/status")[1].decode())
