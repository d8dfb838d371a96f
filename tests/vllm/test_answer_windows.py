"""The window at an answer's end when it is much narrower than the distance between checkpoints, as in DeepSeek-V4."""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm import SamplingParams
    from vllm.utils.hashing import get_hash_fn_by_name
    from vllm.v1.core import kv_cache_utils
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.request import Request, RequestStatus
    from vllm.v1.structured_output import StructuredOutputManager

    from p2pkv.connectors.vllm.paged.answer_windows import AnswerWindows
    from tests.vllm.engine import BLOCK_TOKENS, make_config, make_model
    from tests.vllm.offloading_engine import WINDOWS, make_cache

pytestmark = pytest.mark.filterwarnings("ignore")
WINDOW_TOKENS = 5
"""One block of 4 tokens at a checkpoint, and two between."""


@pytest.fixture
def manager(tmp_path, monkeypatch):
    monkeypatch.setitem(WINDOWS, "fine", WINDOW_TOKENS)
    config = make_config(make_model(tmp_path), kv_transfer_config=None, enable_prefix_caching=True)
    cache = make_cache(config, ("full", "fine"), 128)
    cache.prefix_cache_retention_interval = 0
    sizes = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
    return Scheduler(config, cache, StructuredOutputManager(config), *sizes).kv_cache_manager


def request_of(name, tokens):
    algorithm = get_hash_fn_by_name("sha256")
    kv_cache_utils.init_none_hash(algorithm)
    hasher = kv_cache_utils.get_request_block_hasher(4, algorithm)
    return Request(name, tokens, SamplingParams(max_tokens=1_000), None, block_hasher=hasher)


@pytest.mark.parametrize("tokens_per_step", [1, 3])
@pytest.mark.parametrize("steps", [20, 29, 43, 44])
def test_answer_holds_one_checkpoint_beside_its_window(manager, steps, tokens_per_step):
    request = request_of("first", list(range(2, 23)))
    windows = AnswerWindows(manager.coordinator, {1}, {"first": request}, step_tokens=256)
    assert manager.allocate_slots(request, request.num_tokens) is not None
    request.num_computed_tokens = request.num_tokens
    for _ in range(steps):
        request.append_output_token_ids([7] * tokens_per_step)
        assert manager.allocate_slots(request, tokens_per_step) is not None
        request.num_computed_tokens += tokens_per_step
        held = [block for block in manager.get_blocks("first").blocks[1] if not block.is_null]
        assert len(held) <= 4
        assert not any(block.is_null for block in manager.get_blocks("first").blocks[1][-2:])
    manager.remove_skipped_blocks("first", request.num_computed_tokens)
    request.status = RequestStatus.FINISHED_STOPPED
    windows.on_finished(request)
    manager.free(request)
    assert manager.usage == 0

    manager.new_step_starts()
    _, hit_tokens, *_ = manager.get_computed_blocks(request_of("next", [*request.all_token_ids, 2]))
    assert hit_tokens == request.num_tokens // BLOCK_TOKENS * BLOCK_TOKENS


def serve(manager, windows, tokens):
    """Answer a prompt with two blocks, and return all tokens and whether the next turn would hit the answer."""
    request = request_of("first", tokens)
    windows.on_new_request(request)
    request.append_output_token_ids([7] * 2 * BLOCK_TOKENS)
    assert manager.allocate_slots(request, request.num_tokens) is not None
    request.num_computed_tokens = request.num_tokens
    request.status = RequestStatus.FINISHED_STOPPED
    windows.on_finished(request)
    manager.free(request)
    manager.new_step_starts()
    next_turn = [*request.all_token_ids, 2]
    _, hit_tokens, *_ = manager.get_computed_blocks(request_of("next", next_turn))
    return next_turn, hit_tokens > len(tokens)


def test_answers_are_cached_only_while_prompts_include_them(manager, monkeypatch):
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.answer_windows.RECENT_ANSWERS", 8)
    windows = AnswerWindows(manager.coordinator, {1}, {}, step_tokens=256)
    single_turns = [serve(manager, windows, [100 + number] * 21) for number in range(30)]
    assert [is_cached for _, is_cached in single_turns] == [True] * 20 + [False] * 10
    for next_turn, _ in single_turns[-2:]:
        _, is_cached = serve(manager, windows, next_turn)
        assert is_cached
