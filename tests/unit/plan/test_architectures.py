"""The sizes agree with the model matrix, and with the layouts that vLLM's connector opens."""

from __future__ import annotations

import math
import re
from typing import Any

import pytest

from p2pkv.errors import InvalidArgument
from p2pkv.plan.architectures import has_latent_tokens, kv_sizes
from p2pkv.plan.kv_sizes import KvSizes, Ranks
from p2pkv.plan.model_config import ModelConfig, UnknownArchitecture
from tests.unit.plan.models import MODELS, ROOT

MIB = 1 << 20
ONE_RANK = Ranks(1)
ROW = re.compile(r"(?m)^\| ([^|]+) \| (\d+) \| [^|]+ \| ([\d,]+) tokens, (\d+) MiB \|")
MATRIX = ROW.findall((ROOT / "docs" / "models.md").read_text())
LLAMA = MODELS["Llama 3.3 70B"]["config"]


def sizes_of(model: dict[str, Any], ranks: int) -> KvSizes:
    configs = [ModelConfig(model[part]) for part in ("config", "drafter") if part in model]
    return sum((kv_sizes(config, Ranks(ranks), model["kv_dtype"]) for config in configs), KvSizes())


def test_the_matrix_was_found() -> None:
    assert len(MATRIX) >= 11


@pytest.mark.parametrize(("name", "ranks", "tokens", "chunk_mib"), MATRIX)
def test_a_token_agrees_with_the_matrix(name: str, ranks: str, tokens: str, chunk_mib: str) -> None:
    token = sizes_of(MODELS[name], int(ranks)).token
    is_latent = has_latent_tokens(ModelConfig(MODELS[name]["config"]))
    chunk_token_bytes = token.stored if is_latent else token.on_gpus  # the offloading connector keeps replicated heads
    found_mib = chunk_token_bytes * int(tokens.replace(",", "")) / MIB
    assert round(found_mib) == pytest.approx(int(chunk_mib), rel=0.05)  # the matrix has whole MiB


@pytest.mark.parametrize("name", MODELS)
def test_tokens_and_checkpoints_agree_with_the_connector(name: str) -> None:
    model = MODELS[name]
    token = sum(size / tokens for tokens, size, window in model["layouts"] if not window)
    checkpoint = sum(size * math.ceil(window / tokens) for tokens, size, window in model["layouts"])
    sizes = sizes_of(model, model["tp"])
    assert sizes.token.stored == pytest.approx(token, rel=0.001)
    assert sizes.checkpoint.stored == pytest.approx(checkpoint, rel=0.001)


def test_kimis_layers_are_counted_by_type() -> None:
    linear = {"num_heads": 32, "head_dim": 128, "short_conv_kernel_size": 4}
    linear_layers = linear | {"kda_layers": [1, 2, 3], "full_attn_layers": [4]}
    config = {"model_type": "kimi_linear", "kv_lora_rank": 512, "qk_rope_head_dim": 64}
    sizes = kv_sizes(ModelConfig(config | {"linear_attn_config": linear_layers}), Ranks(8), "auto")
    assert sizes.token.stored == 1152
    assert sizes.checkpoint.stored == 3 * (2 * MIB + 72 * 1024)


@pytest.mark.parametrize(
    "change",
    [
        {"model_type": "novel"},
        {"model_type": ["llama"]},
        {"num_hidden_layers": None},
        {"num_hidden_layers": "80"},
        {"num_key_value_heads": -8},
        {"sliding_window": 4096},
        {"layer_types": ["full_attention", "chunked_attention"]},
        {"layer_types": ["sliding_attention"], "sliding_window": 128},
    ],
    ids=str,
)
def test_nothing_is_guessed(change: dict[str, Any]) -> None:
    with pytest.raises(UnknownArchitecture):
        kv_sizes(ModelConfig(LLAMA | change), ONE_RANK, "auto")


def test_a_quantized_cache_needs_its_type() -> None:
    config = ModelConfig(LLAMA | {"quantization_config": {"kv_cache_scheme": {"num_bits": 8}}})
    with pytest.raises(InvalidArgument, match="data type"):
        kv_sizes(config, ONE_RANK, "auto")
    assert kv_sizes(config, ONE_RANK, "fp8").token.stored == 160 << 10


@pytest.mark.parametrize(
    ("model_type", "heads", "head_size"), [("llama", 32, 160), ("mixtral", 8, 160), ("glm4", 2, 128)]
)
def test_omitted_heads_have_the_defaults_of_transformers(model_type: str, heads: int, head_size: int) -> None:
    config = {"model_type": model_type, "num_hidden_layers": 1, "hidden_size": 5120, "num_attention_heads": 32}
    assert kv_sizes(ModelConfig(config), ONE_RANK, "auto").token.stored == 2 * heads * head_size * 2


def test_a_window_that_holds_the_whole_context_is_full_attention() -> None:
    phi = LLAMA | {"model_type": "phi3", "max_position_embeddings": 131_072}
    assert kv_sizes(ModelConfig(phi | {"sliding_window": 262_144}), ONE_RANK, "auto") == kv_sizes(
        ModelConfig(phi), ONE_RANK, "auto"
    )
    with pytest.raises(UnknownArchitecture, match="has a sliding window"):
        kv_sizes(ModelConfig(phi | {"sliding_window": 2047}), ONE_RANK, "auto")


def test_a_session_shorter_than_the_window_fills_only_part_of_it():
    gemma = ModelConfig({"model_type": "gemma2", "num_hidden_layers": 26, "torch_dtype": "bfloat16"})
    sizes = kv_sizes(gemma, ONE_RANK, "auto", session_tokens=1_000)
    layer_bytes_per_token = 2 * 4 * 256 * 2
    assert sizes.session(1_000).stored == 26 * layer_bytes_per_token * 1_000
