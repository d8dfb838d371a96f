"""The shapes of real models, as Hugging Face configurations. The vocabulary is small, and nothing is downloaded."""

from __future__ import annotations

import hashlib
import json
import random
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

Config = Mapping[str, Any]

VOCABULARY: Final = 32_000
FIRST_WORD: Final = 3
"""The lower token IDs are the beginning, the end and an unknown word."""

COMMON: Final[Config] = {
    "vocab_size": VOCABULARY,
    "max_position_embeddings": 131_072,
    "torch_dtype": "bfloat16",
    "bos_token_id": 0,
    "eos_token_id": 1,
}
LLAMA: Final[Config] = dict(
    COMMON, architectures=["LlamaForCausalLM"], model_type="llama", head_dim=128, rope_theta=500_000.0
)
MODELS: Final[Mapping[str, Config]] = {
    # Llama-3.1-8B: 128 KiB of KV per token.
    "dense": dict(
        LLAMA, hidden_size=4096, intermediate_size=14336, num_hidden_layers=32, num_attention_heads=32,
        num_key_value_heads=8,
    ),
    # One rank of Llama-3.3-70B at TP 8: 40 KiB per token.
    "rank": dict(
        LLAMA, hidden_size=8192, intermediate_size=3584, num_hidden_layers=80, num_attention_heads=8,
        num_key_value_heads=1,
    ),
    # 64 KiB per token.
    "small": dict(
        LLAMA, hidden_size=1024, intermediate_size=3072, num_hidden_layers=16, num_attention_heads=16,
        num_key_value_heads=8,
    ),
    # Gemma 3: five sliding-window layers for each full one.
    "window": dict(
        COMMON, architectures=["Gemma3ForCausalLM"], model_type="gemma3_text", hidden_size=2048, intermediate_size=8192,
        head_dim=128, num_hidden_layers=24, num_attention_heads=16, num_key_value_heads=8, sliding_window=1024,
        query_pre_attn_scalar=128, layer_types=(["sliding_attention"] * 5 + ["full_attention"]) * 4,
    ),
    # Qwen3-Next: three layers with recurrent state for each one with attention.
    "state": dict(
        COMMON, architectures=["Qwen3NextForCausalLM"], model_type="qwen3_next", hidden_size=2048,
        intermediate_size=8192, head_dim=256, num_hidden_layers=24, num_attention_heads=16, num_key_value_heads=2,
        mlp_only_layers=[], num_experts=8, num_experts_per_tok=2, moe_intermediate_size=512,
        shared_expert_intermediate_size=512, linear_num_key_heads=16, linear_num_value_heads=32,
        linear_key_head_dim=128, linear_value_head_dim=128,
        layer_types=(["linear_attention"] * 3 + ["full_attention"]) * 6,
    ),
    # DeepSeek-V2-Lite's latent attention.
    "latent": dict(
        COMMON, architectures=["DeepseekV2ForCausalLM"], model_type="deepseek_v2", hidden_size=2048,
        intermediate_size=10944, num_hidden_layers=27, num_attention_heads=16, num_key_value_heads=16, kv_lora_rank=512,
        q_lora_rank=None, qk_nope_head_dim=128, qk_rope_head_dim=64, v_head_dim=128, first_k_dense_replace=1,
        n_routed_experts=8, n_shared_experts=1, num_experts_per_tok=2, moe_intermediate_size=512, n_group=1,
        topk_group=1, topk_method="greedy",
    ),
    # With its real vocabulary, whose logits are part of a step's time: 61 GiB of weights, and 256 KiB per token.
    "qwen3-32b": dict(
        COMMON, architectures=["Qwen3ForCausalLM"], model_type="qwen3", hidden_size=5120, intermediate_size=25600,
        head_dim=128, num_hidden_layers=64, num_attention_heads=64, num_key_value_heads=8, rope_theta=1_000_000.0,
        vocab_size=151_936, tie_word_embeddings=False,
    ),
    # For a CPU: 1 KiB per token.
    "tiny": dict(
        LLAMA, hidden_size=128, intermediate_size=256, head_dim=64, num_hidden_layers=2, num_attention_heads=2,
        num_key_value_heads=2,
    ),
}  # fmt: skip
_writing: Final = threading.Lock()


def token_bytes(config: Config) -> int:
    """Return the size of one token's KV in a model whose layers all have full attention with 16-bit values."""
    return int(2 * 2 * config["num_hidden_layers"] * config["num_key_value_heads"] * config["head_dim"])


def write_model(config: Config, directory: Path) -> Path:
    """Write a configuration and a tokenizer into a folder of ``directory``, and return that folder.

    Equal configurations get the same folder, because replicas share KV only if their models have the same name.
    """
    text = json.dumps(dict(config), sort_keys=True)
    folder = directory / f"model-{hashlib.sha256(text.encode()).hexdigest()[:12]}"
    with _writing:
        if folder.exists():
            return folder
        words = {f"t{index}": index for index in range(config["vocab_size"])}
        tokenizer = {
            "version": "1.0",
            "added_tokens": [],
            "pre_tokenizer": {"type": "Whitespace"},
            "model": {"type": "WordLevel", "vocab": words, "unk_token": "t2"},
        }
        settings = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "t0", "eos_token": "t1"}
        folder.mkdir(parents=True)
        (folder / "config.json").write_text(text)
        (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
        (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


def tokens(count: int, seed: object) -> list[int]:
    """Return random token IDs that depend only on the text of ``seed``."""
    return random.Random(str(seed)).choices(range(FIRST_WORD, VOCABULARY), k=count)
