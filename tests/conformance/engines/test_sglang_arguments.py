"""p2pkv's options change none of SGLang's other resolved arguments, except those in ``INTENDED``."""

import json
import os

import pytest

import tests.conformance.replicas.sglang_on_cpu  # noqa: F401
from p2pkv.cli.manifests import engines
from tests.conformance.replicas.sglang_server import HICACHE, LINKER

# isort: split
from sglang.srt.arg_groups import mamba_hook
from sglang.srt.server_args import prepare_server_args

CONNECT = tuple(word for option in engines.SGLANG.options for word in option)
INTENDED = {
    "page_size": "A page is one block. SGLang's default of one token would make each token a block.",
    "enable_metrics": "The router reads the engine's load and its agent from the metrics.",
    "enable_cache_report": "p2pkv verify and the router read the cached tokens from responses.",
}
"""The arguments that may differ besides those that select the connector, each with its reason."""

SIZES = {
    "hidden_size": 256, "num_attention_heads": 4, "num_key_value_heads": 2, "num_hidden_layers": 4, "vocab_size": 128,
    "max_position_embeddings": 2048, "torch_dtype": "bfloat16",
}  # fmt: skip
DENSE = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", **SIZES}
ENGINES = {
    "dense": (DENSE, ""),
    "multimodal": (
        {"architectures": ["LlavaForConditionalGeneration"], "model_type": "llava", "text_config": DENSE},
        "",
    ),
    "latent attention": ({"architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", **SIZES}, ""),
    "recurrent": ({"architectures": ["Qwen3NextForCausalLM"], "model_type": "qwen3_next", **SIZES}, ""),
    "sliding window": ({"architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text", **SIZES}, ""),
    "speculative": (DENSE, "--speculative-algorithm EAGLE --speculative-draft-model-path MODEL"),
    "prefiller": (DENSE, "--disaggregation-mode prefill --disaggregation-transfer-backend nixl"),
    "parallel": (DENSE, "--tp-size 2"),
}


def resolve(model, *flags):
    """Return the arguments and the environment as SGLang's launcher leaves them."""
    before = dict(os.environ)
    try:
        common = ["--model-path", str(model), "--device", "cpu", "--random-seed", "1", "--attention-backend", "triton"]
        arguments = prepare_server_args([*common, *flags])
        arguments.resolve_once()
        return arguments.resolved_dict() | dict(os.environ)
    finally:
        os.environ.clear()
        os.environ.update(before)


@pytest.mark.parametrize("kind", ENGINES)
def test_only_the_intended_arguments_change(tmp_path, kind, monkeypatch):
    monkeypatch.setattr(mamba_hook, "_platform_supports_mamba_cache_extra_buffer", lambda: True)  # as on a GPU
    config, flags = ENGINES[kind]
    (tmp_path / "config.json").write_text(json.dumps(config))
    flags = flags.replace("MODEL", str(tmp_path)).split()
    resolve(tmp_path, *flags)  # the first call imports modules that set variables
    plain = resolve(tmp_path, *flags)
    assert len(plain) > 300
    unintended = {}
    for options in ("--page-size", "64", *HICACHE), ("--page-size", "64", *LINKER), CONNECT:
        given = {option[2:].partition("=")[0].replace("-", "_") for option in options if option.startswith("--")}
        selectors = {name for name in given if "cache" in name and name != "enable_cache_report"}
        connected = resolve(tmp_path, *flags, *options)
        for name in (plain.keys() | connected.keys()) - selectors - INTENDED.keys():
            if plain.get(name) != connected.get(name):
                unintended[name] = (plain.get(name), connected.get(name))
    assert unintended == {}
