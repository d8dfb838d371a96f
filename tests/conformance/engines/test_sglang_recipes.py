"""The published SGLang recipes with the linker, and their page, which ``TEST_UPDATE_DOCS=1`` rewrites."""

import contextlib
import os
import random
from dataclasses import replace

import pytest
import torch

from p2pkv.testing.cell import Cell
from tests.conformance.replicas.sglang import BEFORE_1_0

if BEFORE_1_0:
    pytest.skip("the recipes use flags of SGLang 1.0", allow_module_level=True)

from tests.conformance.replicas.sglang_server import LINKER, ROOT
from tests.models import catalog
from tests.models.sglang_recipe_page import PROMPT_TOKENS, Outcome, render
from tests.models.sglang_recipes import MODELS, SERVERS, Command
from tests.models.sglang_replica import UNIT_TOKENS, Capacity, Rank, paged_buffers, resolve, simulated
from tests.models.sglang_session_bytes import session_excess

# isort: split
from p2pkv.connectors.sglang.equal_ranks import EqualRanks

pytestmark = pytest.mark.timeout(300)
PAGE = ROOT / "docs" / "sglang-recipes.md"
SMALL, LARGE = Capacity(kv=12, swa=8, mamba=12), Capacity(kv=12 + 7, swa=8 + 5, mamba=12 + 3)
CACHING = [server for server in SERVERS if not server.is_decoder]

MTP = "--speculative-algorithm=EAGLE --speculative-num-steps=3 --speculative-eagle-topk=1"
MTP += " --speculative-num-draft-tokens=4"
QWEN = Command("Qwen3.5", f"--kv-cache-dtype=fp8_e4m3 --attention-backend=trtllm_mha --tp-size=4 {MTP}", gpu="B200")
GLM = Command("GLM-5.2", f"--kv-cache-dtype=fp8_e4m3 --tp-size=8 {MTP}", gpu="B200")
DEEPSEEK = Command("DeepSeek-V4", f"--tp-size=4 {MTP}", gpu="B200")
QWEN4 = Command("Qwen4", f"--tp-size=4 {MTP}", gpu="B200")
PREFILL, DECODE = "--disaggregation-mode=prefill", "--disaggregation-mode=decode"


@pytest.fixture(scope="module")
def cell():
    """Start separate agents, because these models fill the arenas, and other tests use the same model names."""
    with Cell() as started:
        yield started


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("recipes")
    for name, config in MODELS.items():
        catalog.write_model(root / name, config)
    return root


@pytest.fixture(scope="module")
def outcomes():
    return {}


def start(command, models, agent, capacity):
    return contextlib.closing(Rank(command, models / command.model, agent.socket, capacity))


def shape_of(rank):
    return [(name, layout.block_tokens, layout.block_bytes, layout.order) for name, layout in rank.layouts.items()]


def share(cell, writer, reader):
    """Pass a pattern from one replica to another, compare every tensor that holds pages, and return the tokens."""
    prompt = random.choices(range(2, 1000), k=PROMPT_TOKENS)
    buffers = paged_buffers(writer, reader)
    assert {buffer.pool for buffer in buffers} == writer.page_counts.keys()
    stored = writer.compute(prompt, buffers)
    cell.wait_for_gossip()
    loaded = reader.load(prompt)
    stored["kv"] = stored["kv"][: len(loaded["kv"])]
    for buffer in buffers:
        for expected, actual in zip(writer.rows(buffer, stored), reader.rows(buffer, loaded), strict=True):
            assert torch.equal(actual, expected), f"WRONG KV in {buffer.path}"
    return len(loaded["kv"]) * reader.page_tokens


@pytest.mark.parametrize("command", [QWEN, GLM, DEEPSEEK, QWEN4], ids=lambda command: command.model)
def test_a_model_shares_with_its_drafter(cell, models, command):
    with (
        simulated(command),
        start(command, models, cell.a, SMALL) as writer,
        start(command.but(PREFILL), models, cell.b, LARGE) as reader,
    ):
        buffers = paged_buffers(writer, reader)
        assert any(buffer.path.startswith("pools[1]") for buffer in buffers), "the drafter has no pages"
        assert share(cell, writer, reader) == 3 * UNIT_TOKENS
        first_pages = dict.fromkeys(writer.page_counts, torch.tensor([1]))
        needed_bytes = sum(writer.rows(buffer, first_pages)[0].nbytes for buffer in buffers)
        assert sum(layout.block_bytes for layout in writer.layouts.values()) == needed_bytes
        assert "copies of ranks" not in session_excess(writer, buffers)


@pytest.mark.long
def test_context_parallel_ranks_report_their_copies(cell, models, monkeypatch):
    problems = []
    monkeypatch.setattr(EqualRanks, "_report", lambda _, problem: problems.append(problem))  # only the first rank logs
    command = GLM.but(PREFILL, "--enable-prefill-cp --cp-strategy=interleave --attn-cp-size=8")
    for flags in ("", "--enable-dsa-cache-layer-split"):
        with simulated(command.but(flags)), start(command.but(flags), models, cell.a, SMALL):
            assert problems == ["context-parallel ranks are not compared with each other"]


@pytest.mark.long
@pytest.mark.parametrize("command", CACHING, ids=lambda command: f"{command.model}-{command.gpu}")
def test_a_published_command_shares(cell, models, outcomes, command):
    """Of the commands whose pools have equal shapes, only the first passes a pattern."""
    with simulated(command), start(command, models, cell.a, SMALL) as writer:
        shape = (command.model, shape_of(writer))
        known = [outcome for outcome in outcomes.values() if outcome.shape == shape]
        if known:
            outcomes[command] = known[0]._replace(excess=session_excess(writer, known[0].buffers))
            return
        with start(command, models, cell.b, LARGE) as reader:
            tokens = share(cell, writer, reader)
            buffers = paged_buffers(writer, reader)
            excess = session_excess(writer, buffers)
    assert tokens >= 2 * UNIT_TOKENS
    outcomes[command] = Outcome(shape, list(writer.page_counts), writer.page_tokens, tokens, buffers, excess)


@pytest.mark.long
def test_sglang_allows_no_linker_in_the_published_decoders(models):
    for command in (server for server in SERVERS if server.is_decoder):
        with simulated(command), pytest.raises(ValueError, match="radix caching enabled"):
            resolve(command, models / command.model, *LINKER)


@pytest.mark.long
def test_the_page_is_current(outcomes):
    if outcomes.keys() != set(CACHING):
        pytest.skip("the page needs the outcomes of all commands")
    current = render(outcomes)
    if os.environ.get("TEST_UPDATE_DOCS") == "1":
        PAGE.write_text(current)
    assert PAGE.read_text() == current, "docs/sglang-recipes.md is stale: run this module with TEST_UPDATE_DOCS=1"


TUNING = (
    "SGLANG_DSV4_MHC_PREWARM=1 SGLANG_OPT_USE_CUSTOM_ALL_REDUCE_V2=1 SGLANG_OPT_SWA_SPLIT_LEAF_ON_INSERT=1 "
    "SGLANG_OPT_UNIFIED_CACHE_FREE_OUT_OF_WINDOW_SLOTS=1 SGLANG_OPT_RELEASE_PREFILL_SWA=1"
)
PAIRS = {
    "qwen-roles": (QWEN.but(PREFILL), QWEN.but(DECODE).with_prefix_cache(), True),
    "glm-roles": (GLM.but(PREFILL, "--attn-dp-size=8"), GLM.but(DECODE, "--tp-size=4").with_prefix_cache(), True),
    "checkpoints": (QWEN, QWEN.but("--mamba-radix-cache-strategy=extra_buffer_lazy --mamba-track-interval=8192"), True),
    "draft-tokens": (GLM, GLM.but("--speculative-num-steps=5 --speculative-num-draft-tokens=6"), True),
    "default-backends": (GLM, GLM.but("--dsa-prefill-backend=trtllm --dsa-decode-backend=trtllm"), True),
    "tuning": (DEEPSEEK, DEEPSEEK.but(PREFILL, "--tp-size=8 --attn-dp-size=8", environ=TUNING), True),
    "drafter": (QWEN, replace(QWEN, flags=QWEN.flags.replace(MTP, "")), False),
    "kv-dtype": (QWEN, QWEN.but("--kv-cache-dtype=fp8_e5m2"), False),
    "fake-acceptance": (GLM, GLM.but(environ="SGLANG_SIMULATE_ACC_LEN=3"), False),
}


@pytest.mark.long
@pytest.mark.parametrize(("first", "second", "are_equal"), PAIRS.values(), ids=PAIRS)
def test_layouts_are_equal_unless_a_setting_affects_kv(cell, models, first, second, are_equal):
    layouts = []
    for command in (first, second):
        with simulated(command), start(command, models, cell.a, SMALL) as rank:
            layouts.append(rank.layouts)
    assert (layouts[0] == layouts[1]) == are_equal, layouts
