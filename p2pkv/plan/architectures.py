"""Derives the KV sizes of the known architectures from their configurations.

A model type must be listed here, because one that looks ordinary may share, compress or skip some layers' KV.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from p2pkv.errors import InvalidArgument
from p2pkv.plan import layers
from p2pkv.plan.kv_sizes import Bytes, KvSizes, Ranks
from p2pkv.plan.layers import Serving
from p2pkv.plan.model_config import ModelConfig, UnknownArchitecture, UnknownSizes

FULL: Final = "full_attention"
WINDOW: Final = "sliding_attention"
LINEAR: Final = "linear_attention"

_GEMMA: Final = {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "sliding_window": 4096}
_DEFAULTS: Final[dict[str, dict[str, int]]] = {
    "gemma2": _GEMMA | {"sliding_window_pattern": 2},
    "gemma3_text": _GEMMA | {"sliding_window_pattern": 6},
    "glm4": {"num_key_value_heads": 2, "head_dim": 128},
    "glm4_moe": {"num_key_value_heads": 8},
    "gpt_oss": {"num_key_value_heads": 8, "head_dim": 64, "sliding_window": 128, "sliding_window_pattern": 2},
    "minimax_m2": {"num_key_value_heads": 8, "head_dim": 128},
    "mistral": {"num_key_value_heads": 8, "sliding_window": 4096},
    "mixtral": {"num_key_value_heads": 8},
    "nemotron_h": {"num_key_value_heads": 8},
    "qwen2": {"num_key_value_heads": 32},
    "qwen2_5_vl": {"num_key_value_heads": 8},
    "qwen2_5_vl_text": {"num_key_value_heads": 8},
    "qwen2_moe": {"num_key_value_heads": 16},
    "qwen3": {"num_key_value_heads": 32, "head_dim": 128},
    "qwen3_5_moe_text": {"num_key_value_heads": 2, "head_dim": 256},
    "qwen3_5_text": {"num_key_value_heads": 4, "head_dim": 256},
    "qwen3_moe": {"num_key_value_heads": 4},
    "qwen3_next": {"num_key_value_heads": 2, "head_dim": 256},
    "qwen3_vl_moe_text": {"num_key_value_heads": 16},
    "qwen3_vl_text": {"num_key_value_heads": 32, "head_dim": 128},
}
"""The defaults in transformers of settings that a configuration may omit, unless they follow from other settings."""
_HYBRID_SETTING: Final = re.compile(
    r"sliding_window|window_size|attention_chunk|mamba|ssm_|linear_(attn|conv|num)|hybrid|conv_(kernel|L_cache)"
)
_LAYER_LISTS: Final = ("layer_types", "layers_block_type")
_LAYERS_WITHOUT_CHECKPOINTS: Final = (FULL, "attention", "deepseek_sparse_attention")


def kv_sizes(config: ModelConfig, ranks: Ranks, kv_dtype: str, session_tokens: int = sys.maxsize) -> KvSizes:
    """Return a model's sizes if these ranks hold each token.

    Raises:
        UnknownSizes: no rule covers the model or the data type, or the configuration lacks a size.
    """
    if config.model_type not in _RULES:
        raise UnknownArchitecture(f"its model_type is {config.model_type or 'missing'}")
    serving = Serving(ranks, _value_bytes(config, kv_dtype), session_tokens)
    sizes = _RULES[config.model_type](_with_defaults(config), serving)
    if sizes.token == Bytes():
        raise UnknownArchitecture("it has no layer with full attention")
    return sizes


def seems_hybrid(config: ModelConfig) -> bool:
    """Return whether a configuration of any architecture mentions sliding windows or recurrent layers."""
    for name in _LAYER_LISTS:
        kinds = config.settings.get(name)
        if isinstance(kinds, list) and any(kind not in _LAYERS_WITHOUT_CHECKPOINTS for kind in kinds):
            return True
    names = [name for name in config.settings if config.has(name) and _HYBRID_SETTING.search(name)]
    if _is_window_off(config):
        names = [name for name in names if "window" not in name]
    return bool(names)


def has_latent_tokens(config: ModelConfig) -> bool:
    """Return whether every tensor-parallel rank has a token's whole KV."""
    return config.has("kv_lora_rank") or has_latent_checkpoints(config)


def kv_heads(config: ModelConfig) -> int | None:
    """Return the heads into which ranks can divide a token's KV, if a configuration of any architecture gives them."""
    if has_latent_tokens(config):
        return 1
    try:
        return _with_defaults(config).number("num_key_value_heads")
    except UnknownArchitecture:
        return None


def has_latent_checkpoints(config: ModelConfig) -> bool:
    """Return whether every tensor-parallel rank has a whole checkpoint."""
    return config.model_type == "deepseek_v4"


def _with_defaults(config: ModelConfig) -> ModelConfig:
    return ModelConfig(_DEFAULTS.get(config.model_type, {}) | config.settings)


def _is_window_off(config: ModelConfig) -> bool:
    """Return whether the window is disabled, or holds the model's longest context, as in Phi-4-mini."""
    if config.settings.get("use_sliding_window") is False:
        return True
    window_tokens = config.settings.get("sliding_window")
    context_tokens = config.settings.get("max_position_embeddings")
    if not isinstance(window_tokens, int) or not isinstance(context_tokens, int):
        return False
    # With a list of layers, engines may still keep the windows apart from the other layers.
    has_layer_types = config.has("layer_types") or config.has("sliding_window_pattern")
    return window_tokens >= context_tokens and not has_layer_types


def _value_bytes(config: ModelConfig, kv_dtype: str) -> int:
    if kv_dtype in layers.VALUE_BYTES:
        return layers.VALUE_BYTES[kv_dtype]
    if kv_dtype != "auto":
        known = "auto, bfloat16, float16, float32 and fp8"
        raise UnknownSizes(f"sizes are known for {known}, but not for --kv-cache-dtype {kv_dtype}")
    if _quantizes_kv(config):
        hint = "Pass the --kv-cache-dtype that the engine logs, such as fp8."
        raise InvalidArgument("the model's quantization may change the KV cache's data type", hint=hint)
    return layers.HALF  # on GPUs, vLLM also serves float32 weights with 16 bits


def _quantizes_kv(config: ModelConfig) -> bool:
    outer = config.section("quantization_config")
    sections = (outer, outer.section("quantization"))
    return any(section.has(name) for section in sections for name in ("kv_cache_scheme", "kv_cache_quant_algo"))


def _refuse_other_layers(entries: list[str], known: Collection[str]) -> None:
    for kind in entries:
        if kind not in known:
            raise UnknownArchitecture(f"it has layers of type {kind}")


def _count(entries: list[str], known: Collection[str]) -> Counter[str]:
    _refuse_other_layers(entries, known)
    return Counter(entries)


def _layer_counts(config: ModelConfig, other: str, interval_name: str) -> Counter[str]:
    """Count the layers with full attention and those of one other type, from a list or from their interval."""
    if config.has("layer_types"):
        return _count(config.entries("layer_types"), (FULL, other))
    total = config.number("num_hidden_layers")
    full = total // config.number(interval_name)
    return Counter({FULL: full, other: total - full})


def _ordinary(config: ModelConfig, serving: Serving) -> KvSizes:
    layer = layers.attention(config, serving)
    if _is_window_off(config) or not config.has("sliding_window"):
        if config.has("layer_types"):
            _refuse_other_layers(config.entries("layer_types"), (FULL,))
        return KvSizes(token=layer * config.number("num_hidden_layers"))
    if not config.has("layer_types") and not config.has("sliding_window_pattern"):
        raise UnknownArchitecture("it has a sliding window, and lists no layers with full attention")
    counts = _layer_counts(config, WINDOW, "sliding_window_pattern")
    window_tokens = min(config.number("sliding_window"), serving.session_tokens)
    return KvSizes(token=layer * counts[FULL], checkpoint=layer * counts[WINDOW] * window_tokens)


def _latent(config: ModelConfig, serving: Serving) -> KvSizes:
    return KvSizes(token=layers.latent_attention(config, serving) * config.number("num_hidden_layers"))


def _sparse_latent(config: ModelConfig, serving: Serving) -> KvSizes:
    total = config.number("num_hidden_layers")
    indexers = total
    if config.has("indexer_types") or config.has("index_topk_freq"):
        indexers = _count(config.entries("indexer_types"), ("full", "shared"))["full"]
    indexer = serving.ranks.hold_latent(layers.indexer_bytes(config))
    return KvSizes(token=layers.sparse_latent_attention(config, serving) * total + indexer * indexers)


def _deepseek_v4(config: ModelConfig, serving: Serving) -> KvSizes:
    """Every layer has a window. Most also keep one entry for 4 or 128 tokens, and the state of their compressor."""
    if serving.value_bytes != layers.FP8:
        raise InvalidArgument("DeepSeek-V4's sizes are known only for an fp8 cache", hint="Pass --kv-cache-dtype fp8.")
    total = config.number("num_hidden_layers")
    ratios = _count(config.entries("compress_ratios")[:total], ("0", "1", "4", "128"))
    head_size = config.number("head_dim")
    scale_bytes = 8
    entry = head_size + config.number("qk_rope_head_dim") + scale_bytes  # the positional values take a second byte
    indexed_entry = entry + layers.indexer_bytes(config)
    token = ratios["4"] * indexed_entry // 4 + ratios["128"] * entry // 128

    windows = total * config.number("sliding_window") * entry
    # A compressor keeps a value and a score for each channel. At ratio 4, two groups of tokens overlap, in two halves.
    channel_bytes = 2 * layers.FLOAT32
    overlapping_state = 8 * 2 * (head_size + config.number("index_head_dim")) * channel_bytes
    plain_state = 128 * head_size * channel_bytes
    checkpoint = windows + ratios["4"] * overlapping_state + ratios["128"] * plain_state
    return KvSizes(serving.ranks.hold_latent(token), serving.ranks.hold_latent(checkpoint))


def _qwen_hybrid(config: ModelConfig, serving: Serving) -> KvSizes:
    counts = _layer_counts(config, LINEAR, "full_attention_interval")
    token = layers.attention(config, serving) * counts[FULL]
    return KvSizes(token, layers.gated_delta_net(config, serving) * counts[LINEAR])


def _nemotron_h(config: ModelConfig, serving: Serving) -> KvSizes:
    attention_names = ("*", "attention", FULL)
    mamba_names = ("M", "mamba", LINEAR)
    entries = config.entries("layers_block_type" if config.has("layers_block_type") else "hybrid_override_pattern")
    counts = _count(entries, (*attention_names, *mamba_names, "-", "mlp", "E", "moe"))
    token = layers.attention(config, serving) * sum(counts[name] for name in attention_names)
    return KvSizes(token, layers.mamba2(config, serving) * sum(counts[name] for name in mamba_names))


def _kimi_linear(config: ModelConfig, serving: Serving) -> KvSizes:
    if config.has("dsa_config"):
        raise UnknownArchitecture("it combines linear and sparse attention")
    linear = config.section("linear_attn_config")
    token = layers.latent_attention(config, serving) * len(linear.entries("full_attn_layers"))
    return KvSizes(token, layers.kimi_delta_attention(linear, serving) * len(linear.entries("kda_layers")))


_ORDINARY_TYPES: Final = (
    "gemma2", "gemma3_text", "glm4", "glm4_moe", "gpt_oss", "granite", "llama", "minimax_m2", "mistral", "mixtral",
    "olmo2", "phi3", "qwen2", "qwen2_5_vl", "qwen2_5_vl_text", "qwen2_moe", "qwen3", "qwen3_moe", "qwen3_vl_moe_text",
    "qwen3_vl_text",
)  # fmt: skip
_RULES: Final[dict[str, Callable[[ModelConfig, Serving], KvSizes]]] = {
    **dict.fromkeys(_ORDINARY_TYPES, _ordinary),
    **dict.fromkeys(("deepseek_v2", "deepseek_v3", "kimi_k2"), _latent),
    **dict.fromkeys(("deepseek_v32", "glm_moe_dsa"), _sparse_latent),
    **dict.fromkeys(("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text"), _qwen_hybrid),
    "deepseek_v4": _deepseek_v4,
    "kimi_linear": _kimi_linear,
    "nemotron_h": _nemotron_h,
}
