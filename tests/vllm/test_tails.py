"""The blocks that requests leave beyond their prompt's last block boundary, under vLLM's scheduler with real agents."""

import warnings

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.core.single_type_kv_cache_manager import MambaManager

    from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
    from tests.vllm.engine import BLOCK_TOKENS
    from tests.vllm.late_engine import TAIL_TOKENS, fill, hybrid_node, new_prompt, side_of

from tests.cluster import switched_agent
from tests.cluster.agents import Cluster, eventually, in_arena

pytestmark = pytest.mark.filterwarnings("ignore")
PARTIAL_HITS = pytest.mark.skipif(HAS_KNOWN_FAULTS, reason="vLLM 0.31 shares only whole blocks")
UNIT_TOKENS = 4
SIZES = {"blocks": 60, "max_num_batched_tokens": 96}
UNITS = {"kinds": ("state", "full"), "prefix_match_unit": UNIT_TOKENS, **SIZES}
STATES = {"kinds": ("state", "full"), **SIZES}
WINDOWED = {"windows": (None, 2 * BLOCK_TOKENS), **SIZES}
ANSWER_STATES = pytest.mark.skipif(not hasattr(MambaManager, "_decode_resume_block_idx"), reason="vLLM leaves none")
REUSED = 'p2pkv_hbm_dropped_saves_total{reason="page_reused"}'


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(1, program=switched_agent.PROGRAM)


@pytest.fixture
def node(agents, tmp_path, monkeypatch):
    with hybrid_node(agents, tmp_path, monkeypatch) as started:
        yield started


def open_group(node, engine, *, windowed):
    return node.agent.open(next(each for each in side_of(engine).pool.layouts if bool(each.window_tokens) == windowed))


def last_unit(request):
    return request.block_hashes[request.num_prompt_tokens // UNIT_TOKENS - 1]


def step_until(engine, condition):
    eventually(lambda: engine.step() or condition())


@PARTIAL_HITS
def test_last_page_of_a_prompt_is_saved_before_the_answer_fills_it(node):
    engine = node.start_late(**UNITS)
    attention = open_group(node, engine, windowed=False)
    reused = node.agent.metric(REUSED)
    request = engine.add(prompt := new_prompt(), max_tokens=2 * BLOCK_TOKENS)
    step_until(engine, lambda: request.num_output_tokens >= 4)
    eventually(lambda: all(in_arena(attention, [last_unit(request)])))
    engine.computes()
    assert side_of(engine).pool.flush()
    assert node.start(**UNITS).computes(prompt + [5] * 20) == 21
    assert node.agent.metric(REUSED) == reused


@PARTIAL_HITS
def test_last_page_that_is_filled_before_its_save_is_no_dropped_save(node, monkeypatch):
    engine = node.start(**UNITS)
    attention = open_group(node, engine, windowed=False)
    reused = node.agent.metric(REUSED)
    pool = side_of(engine).pool
    publish = pool.publish

    def publish_as_replaced(pages):
        pages = list(pages)
        for page, _, group, key in pages:
            if key == last_unit(request) and group == attention.layout.group:
                pool._generations.by_page[page] = 0
        publish(pages)

    monkeypatch.setattr(pool, "publish", publish_as_replaced)
    request = engine.add(new_prompt(), max_tokens=2 * BLOCK_TOKENS)
    step_until(engine, lambda: request.num_output_tokens >= 4)
    eventually(lambda: attention.match([last_unit(request)], before=None).anywhere)
    engine.computes()
    assert pool.flush()
    assert not any(in_arena(attention, [last_unit(request)]))
    assert node.agent.metric(REUSED) == reused


def answered(node, engine, prompt, tokens=1, last_key=last_unit):
    """Serve a request, and wait until the agent knows its last windowed block."""
    request = engine.add(prompt, max_tokens=tokens)
    engine.computes()
    cache = open_group(node, engine, windowed=True)
    step_until(engine, lambda: cache.match([last_key(request)], before=None).anywhere)
    return request


def saved_after_reuse(node, engine, keys):
    """Reuse all pages, and return for each key whether the arena has its windowed block."""
    fill(engine, 8)
    return [bool(each) for each in in_arena(open_group(node, engine, windowed=True), keys)]


@PARTIAL_HITS
@pytest.mark.parametrize(
    ("first_blocks", "turn_tokens"), [(10, 16), (10, 4), (0, 4)], ids=["next block", "same block", "first block"]
)
def test_next_turn_supersedes_a_state_from_inside_a_block(node, first_blocks, turn_tokens):
    engine = node.start_late(**UNITS)
    engine.computes(new_prompt())
    requests = [answered(node, engine, new_prompt(first_blocks))]
    for _ in range(2):
        requests.append(answered(node, engine, requests[-1].prompt_token_ids + new_prompt(1)[:turn_tokens]))
    assert saved_after_reuse(node, engine, list(map(last_unit, requests))) == [False, False, True]
    assert engine.computes(requests[-1].prompt_token_ids + [5]) == 2


@PARTIAL_HITS
def test_next_turn_keeps_the_state_of_another_prompt_that_ends_in_the_same_block(node):
    engine = node.start_late(**UNITS)
    shared = new_prompt()[:-TAIL_TOKENS]
    first, other = (answered(node, engine, shared + new_prompt(0)) for _ in range(2))
    answered(node, engine, first.prompt_token_ids + new_prompt(2))
    assert saved_after_reuse(node, engine, [last_unit(first), last_unit(other)]) == [False, True]
    assert engine.computes(other.prompt_token_ids + [5]) == 2


def answer_end(request):
    return request.block_hashes[(request.num_tokens - 1) // BLOCK_TOKENS - 1]


@pytest.mark.parametrize("layout", [WINDOWED, pytest.param(STATES, marks=ANSWER_STATES)], ids=["windows", "states"])
@pytest.mark.parametrize("turn_tokens", [BLOCK_TOKENS, BLOCK_TOKENS // 2])
def test_next_turn_without_the_answer_supersedes_it(node, layout, turn_tokens):
    engine = node.start_late(**layout)
    requests = [answered(node, engine, new_prompt(), 2 * BLOCK_TOKENS, answer_end)]
    for _ in range(2):
        prompt = requests[-1].prompt_token_ids + new_prompt(1)[:turn_tokens]
        requests.append(answered(node, engine, prompt, 2 * BLOCK_TOKENS, answer_end))
    assert saved_after_reuse(node, engine, list(map(answer_end, requests))) == [False, False, True]


def test_next_turn_of_one_sample_keeps_the_answer_of_another(node):
    engine = node.start_late(**WINDOWED)
    prompt = new_prompt()
    first, other = (answered(node, engine, prompt + [token], 3 * BLOCK_TOKENS, answer_end) for token in (3, 4))
    answered(node, engine, list(first.all_token_ids) + new_prompt(2), BLOCK_TOKENS, answer_end)
    assert saved_after_reuse(node, engine, [answer_end(first), answer_end(other)]) == [False, True]
