"""Real SGLang servers with the linker, deployed as the published recipes are: with a drafter, DP attention or roles."""

import contextlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file, save_file

from p2pkv.launch.ports import free_ports
from p2pkv.testing.cell import metric, wait_until
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.conformance.replicas.sglang import BEFORE_1_0
from tests.conformance.replicas.sglang_server import LINKER, ROOT, SGLangServer, write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.skipif(BEFORE_1_0, reason="uses flags of 1.0")]
PAGE, PAGES = 64, 8
TOKENS = PAGES * PAGE
PROMPT = prompt_of(1, TOKENS + 8)
MOONCAKE = ROOT / ".venv-mooncake"
TWO_RANKS = {"SGLANG_CPU_OMP_THREADS_BIND": "0|0"}
WARM_UP = [10, 11, 12]
"""The prompt of SGLang's warm-up request, which these servers skip."""


@pytest.fixture
def kv_heads():
    return 2


@pytest.fixture
def model(tmp_path, kv_heads):
    return write_model(tmp_path / tmp_path.name, kv_heads)  # the folder's name keeps the tests' blocks apart


@pytest.fixture
def serve(model, tmp_path, monkeypatch):
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)  # LMCache sets it to a fixed directory
    with contextlib.ExitStack() as servers:

        def served(agent, *flags, **options):
            log = tmp_path / f"{len(list(tmp_path.glob('*.log')))}.log"
            return servers.enter_context(SGLangServer(model, log, *LINKER, *flags, socket=agent.socket, **options))

        yield served


@contextlib.contextmanager
def storing(cell, agent, pages):
    """On exit, wait until an agent has stored further pages, and both agents know them."""
    before = metric(agent, "p2pkv_blocks")
    yield
    wait_until(lambda: metric(agent, "p2pkv_blocks") >= before + pages, "the pages are not stored")
    cell.wait_for_gossip()


def rewrite(model, tensors, **settings):
    save_file(tensors, model / "model.safetensors")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | settings))


def test_a_drafters_page_is_shared_only_if_the_next_token_is_equal(cell, serve, model, tmp_path):
    """Only prefills run, because SGLang drafts and verifies with compiled kernels."""
    drafter = shutil.copytree(model, tmp_path / "drafter")
    weights = load_file(model / "model.safetensors")
    layer = {name.removeprefix("model."): tensor for name, tensor in weights.items() if ".layers.0." in name}
    rewrite(drafter, layer | {"fc.weight": torch.randn(256, 512) / 16}, num_hidden_layers=1)
    flags = ["--speculative-algorithm=EAGLE", f"--speculative-draft-model-path={drafter}"]
    flags += ["--speculative-num-steps=1", "--speculative-eagle-topk=1", "--speculative-num-draft-tokens=2"]
    holder, reader = serve(cell.a, *flags), serve(cell.b, *flags)
    with storing(cell, cell.a, PAGES):
        expected, _ = holder.ready().generate(PROMPT, new_tokens=1)
    tokens, info = reader.ready().generate(PROMPT, new_tokens=1)
    assert (tokens, info["cached_tokens"]) == (expected, TOKENS)
    reader.post("/flush_cache?timeout=30")
    other_ending = PROMPT[:TOKENS] + [PROMPT[TOKENS] ^ 1] * 8
    _, info = reader.generate(other_ending, new_tokens=1)
    assert info["cached_tokens"] == TOKENS - PAGE


def test_the_ranks_of_dp_attention_share_with_each_other(cell, serve, model):
    weights = load_file(model / "model.safetensors")
    norms = {f"model.layers.{at}.self_attn.{part}_norm.weight": torch.ones(64) for at in (0, 1) for part in "qk"}
    # SGLang's Llama has no DP attention.
    rewrite(model, weights | norms, architectures=["Qwen3ForCausalLM"], model_type="qwen3", head_dim=64)
    server = serve(cell.a, "--tp-size=2", "--attn-dp-size=2", env=TWO_RANKS).ready()
    with storing(cell, cell.a, PAGES):
        expected, first = server.generate(PROMPT, routed_dp_rank=0)
    tokens, second = server.generate(PROMPT, routed_dp_rank=1)
    assert (first["dp_rank"], second["dp_rank"]) == (0, 1)
    assert (tokens, second["cached_tokens"]) == (expected, TOKENS)


@pytest.mark.parametrize("kv_heads", [1])
def test_two_ranks_store_one_head_once_and_share_it_with_one_rank(cell, serve):
    one_rank = serve(cell.a)
    two_ranks = serve(cell.b, "--tp-size=2", env=TWO_RANKS | {"TEST_REPLICATE_HEADS": "1"})
    two_ranks.ready().generate(WARM_UP)
    one_rank.ready()
    for seed, (agent, writer, reader) in enumerate([(cell.a, one_rank, two_ranks), (cell.b, two_ranks, one_rank)]):
        prompt = prompt_of(seed, TOKENS + 8)
        before = metric(agent, "p2pkv_blocks")
        with storing(cell, agent, PAGES):
            expected_tokens, expected = writer.generate(prompt, return_logprob=True)
        tokens, loaded = reader.generate(prompt, return_logprob=True)
        assert (tokens, loaded["cached_tokens"]) == (expected_tokens, TOKENS)
        assert logprobs_of(loaded) == pytest.approx(logprobs_of(expected), abs=1e-4)
        assert metric(agent, "p2pkv_blocks") - before == PAGES


@pytest.mark.parametrize("kv_heads", [1])
def test_ranks_whose_heads_sglang_has_padded_are_not_taken_for_equal(cell, serve):
    """The model has one head for two ranks, but on CPUs, SGLang gives the second rank zeros."""
    server = serve(cell.a, "--tp-size=2", env=TWO_RANKS).ready()
    server.generate(WARM_UP)
    with storing(cell, cell.a, 2 * PAGES):
        expected, _ = server.generate(PROMPT)
    server.post("/flush_cache?timeout=30")
    tokens, info = server.generate(PROMPT)
    assert (tokens, info["cached_tokens"]) == (expected, TOKENS)
    assert server.log.read_text().count("a layer's computed pages are all zeros") == 1


def logprobs_of(info):
    return [entry[0] for entry in info["output_token_logprobs"]]


@pytest.mark.skipif(not MOONCAKE.exists(), reason="needs Mooncake's transfer engine: run `make bench-setup`")
def test_a_prefiller_loads_a_prompt_for_its_decoder(cell, serve, model):
    (port,) = free_ports(1)
    transfers = ["--disaggregation-transfer-backend=mooncake_tcp", f"--disaggregation-bootstrap-port={port}"]
    whole = serve(cell.a)
    prefiller = serve(cell.b, "--disaggregation-mode=prefill", *transfers, modules=[MOONCAKE])
    decoding = ["--disaggregation-mode=decode", "--disaggregation-decode-enable-radix-cache"]
    decoder = serve(cell.b, *decoding, *transfers, modules=[MOONCAKE])
    with storing(cell, cell.a, PAGES):
        expected, _ = whole.ready().generate(PROMPT)

    pairing = {"bootstrap_host": "127.0.0.1", "bootstrap_port": port, "bootstrap_room": 1}
    prefiller.ready()
    decoder.ready()
    with ThreadPoolExecutor(1) as background:
        prefill = background.submit(prefiller.generate, PROMPT, 2 * PAGE, **pairing)
        answer, _ = decoder.generate(PROMPT, 2 * PAGE, **pairing)
    _, info = prefill.result()
    assert (answer[: len(expected)], info["cached_tokens"]) == (expected, TOKENS)
    tokens, info = whole.generate(PROMPT + answer[:-4], new_tokens=4)
    assert (tokens, info["cached_tokens"]) == (answer[-4:], TOKENS + 2 * PAGE)
