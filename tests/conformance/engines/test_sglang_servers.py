"""Runs real servers of each supported SGLang version. ``test_sglang_identity.py`` has the quick forms."""

import contextlib
import json
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file

from p2pkv.launch.queries import responds_ok
from p2pkv.testing.cell import metric, wait_until
from p2pkv_benchmarks.replicas.completions import prompt_of
from tests.conformance.replicas.sglang import __version__
from tests.conformance.replicas.sglang_server import HICACHE, LINKER, SGLangServer, write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
PAGES = 8
TOKENS = PAGES * 64
EXPERTS = 8


@pytest.fixture
def model(tmp_path):
    return write_model(tmp_path / tmp_path.name)  # the folder's name keeps the tests' blocks apart


@pytest.fixture
def serve(tmp_path, monkeypatch):
    monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR", raising=False)  # LMCache sets it to a fixed directory
    with contextlib.ExitStack() as servers:

        def served(agent, model, *flags, **options):
            log = tmp_path / f"{len(list(tmp_path.glob('*.log')))}.log"
            server = SGLangServer(model, log, *flags, socket=agent.socket, version=__version__, **options)
            return servers.enter_context(server)

        yield served


def compute_on_a(cell, server, prompt, **fields):
    """Complete a new prompt beside agent a, and wait until both agents know its blocks."""
    before = metric(cell.a, "p2pkv_blocks")
    answer = server.generate(prompt, **fields)
    wait_until(lambda: metric(cell.a, "p2pkv_blocks") >= before + PAGES, "the prompt is not stored")
    cell.wait_for_gossip()
    return answer


def convert_to_mixture(model):
    """Replace each MLP of a Llama with random experts."""
    config = json.loads((model / "config.json").read_text())
    width = config["hidden_size"]
    tensors = {name: tensor for name, tensor in load_file(model / "model.safetensors").items() if ".mlp." not in name}
    rows = {"gate": EXPERTS} | {f"experts.{expert}.w{part}": width for expert in range(EXPERTS) for part in (1, 2, 3)}
    for layer in range(config["num_hidden_layers"]):
        for name, count in rows.items():
            tensors[f"model.layers.{layer}.block_sparse_moe.{name}.weight"] = torch.randn(count, width) / 16
    save_file(tensors, model / "model.safetensors")
    config |= {"architectures": ["MixtralForCausalLM"], "model_type": "mixtral", "intermediate_size": width}
    config |= {"num_local_experts": EXPERTS, "num_experts_per_tok": 2}
    (model / "config.json").write_text(json.dumps(config))


def test_replicas_with_ordinary_differences_share(cell, serve, model, tmp_path):
    copy = shutil.copytree(model, tmp_path / "copy" / model.name)
    holder = serve(cell.a, model, *HICACHE, "--enable-return-hidden-states")
    flags = ["--enable-return-hidden-states", "--random-seed=7", "--max-total-tokens=4096", "--enable-metrics"]
    links = {"SGLANG_B_SERVICE_HOST": "127.0.0.1", "SGLANG_B_PORT_80_TCP_PROTO": "tcp"}
    reader = serve(cell.b, copy, *LINKER, *flags, "--admin-api-key=test", env=links)
    reader.wait_until(
        lambda: responds_ok(f"{reader.url}/model_info"), 600, tick=lambda: (copy / "model.safetensors").chmod(0o644)
    )
    holder.ready()

    def on_both(seed, **fields):
        prompt = prompt_of(seed, TOKENS + 8)
        expected_tokens, expected = compute_on_a(cell, holder, prompt, **fields)
        tokens, loaded = reader.generate(prompt, **fields)
        assert tokens == expected_tokens
        return expected, loaded

    expected, loaded = on_both(1, return_hidden_states=True)
    assert loaded["cached_tokens"] == TOKENS
    torch.testing.assert_close(loaded["hidden_states"][0], expected["hidden_states"][0][TOKENS:], atol=1e-3, rtol=0)
    expected, loaded = on_both(2, return_logprob=True, logprob_start_len=TOKENS // 2)
    assert loaded["cached_tokens"] == TOKENS // 2
    expected_logprobs = [entry[0] for entry in expected["input_token_logprobs"]]
    assert [entry[0] for entry in loaded["input_token_logprobs"]] == pytest.approx(expected_logprobs, abs=1e-3)
    reader.post("/weights_checker", key="test", action="reset_tensors")
    assert "weights_unknown" in reader.log.read_text()


def test_a_replica_with_forward_hooks_serves_without_sharing(cell, serve, model, tmp_path):
    (tmp_path / "steering.py").write_text("def make(config):\n    return lambda module, inputs, output: output + 2\n")
    hooks = [{"target_modules": ["model.layers.0.mlp"], "hook_factory": "steering:make"}]
    plain = serve(cell.a, model, *LINKER)
    steered = serve(cell.b, model, *HICACHE, "--forward-hooks", json.dumps(hooks), modules=[tmp_path])
    prompt = prompt_of(1, TOKENS + 8)
    steered_tokens, _ = steered.ready().generate(prompt)
    tokens, info = compute_on_a(cell, plain.ready(), prompt)
    assert (tokens != steered_tokens, info["cached_tokens"]) == (True, 0)
    steered.post("/flush_cache?timeout=30")
    tokens, info = steered.generate(prompt)
    assert (tokens, info["cached_tokens"]) == (steered_tokens, 0)
    assert steered.log.read_text().count("model_changed") == 1


@pytest.mark.parametrize("connector", [HICACHE, LINKER], ids=["hicache", "linker"])
def test_routed_experts_are_never_those_of_another_request(cell, serve, model, connector):
    convert_to_mixture(model)
    server = serve(cell.a, model, *connector, "--enable-return-routed-experts").ready()
    prompt = prompt_of(1, TOKENS + 8)
    _, expected = compute_on_a(cell, server, prompt, new_tokens=1, return_routed_experts=True)
    server.post("/flush_cache?timeout=30")
    compute_on_a(cell, server, prompt_of(2, TOKENS + 8))
    server.post("/flush_cache?timeout=30")
    server.generate(prompt)  # a request that wants no experts fills SGLang's own cache for the next one
    _, info = server.generate(prompt, new_tokens=1, return_routed_experts=True)
    assert (info["cached_tokens"], info["routed_experts"]) == (TOKENS, expected["routed_experts"])
