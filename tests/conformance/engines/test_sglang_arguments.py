"""p2pkv's options change none of SGLang's other resolved arguments, except those in ``INTENDED``."""

import json
import os

import pytest

import tests.conformance.replicas.sglang_on_cpu  # noqa: F401
from p2pkv.cli.manifests.command_lines import Reporter, enable_connector
from p2pkv.cli.manifests.config_maps import ConfigMaps
from tests.conformance.replicas.sglang_server import HICACHE, LINKER
from tests.models.sglang_recipes import MODELS

# isort: split
from sglang.srt.arg_groups import mamba_hook
from sglang.srt.server_args import prepare_server_args

DECODE_CACHE = "--disaggregation-decode-enable-radix-cache"
INTENDED = {
    "page_size": "A page is one block. SGLang's default of one token would make each token a block.",
    "enable_metrics": "The router reads the engine's load and its agent from the metrics.",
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


def added_by_connect(*flags):
    container = {"name": "a", "command": ["python3", "-m", "sglang.launch_server", *flags], "env": []}
    enable_connector({}, container, ConfigMaps([], {"metadata": {}}), Reporter(print, print), uses_entrypoint=False)
    return container["args"]


@pytest.mark.parametrize(
    ("flags", "has_linker"),
    [
        ("", True),
        ("--tp-size 2 --attn-dp-size 2", True),
        ("--pp-size 2", False),
        ("--enable-hierarchical-cache --hicache-write-policy write_back", False),
        ("--disaggregation-mode prefill --disaggregation-transfer-backend nixl", True),
        ("--disaggregation-mode decode --disaggregation-transfer-backend nixl " + DECODE_CACHE, False),
    ],
)
def test_sglang_accepts_the_connector_that_connect_chooses(tmp_path, flags, has_linker):
    (tmp_path / "config.json").write_text(json.dumps(DENSE))
    resolved = resolve(tmp_path, *flags.split(), *added_by_connect(*flags.split()))
    assert resolved["enable_unified_cache_external_linker"] == has_linker
    assert (resolved["hicache_storage_backend"] == "dynamic") != has_linker


def test_a_models_own_page_size_replaces_that_of_connect(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(MODELS["DeepSeek-V4"]))
    assert resolve(tmp_path, *added_by_connect())["page_size"] == resolve(tmp_path)["page_size"] == 256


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
    for options in ("--page-size", "64", *HICACHE), ("--page-size", "64", *LINKER), added_by_connect(*flags):
        given = {option[2:].partition("=")[0].replace("-", "_") for option in options if option.startswith("--")}
        selectors = {name for name in given if "cache" in name}
        connected = resolve(tmp_path, *flags, *options)
        for name in (plain.keys() | connected.keys()) - selectors - INTENDED.keys():
            if plain.get(name) != connected.get(name):
                unintended[name] = (plain.get(name), connected.get(name))
    assert unintended == {}
