"""The bytes that one layer of each type keeps, in vLLM's formats."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from p2pkv.errors import InvalidArgument
from p2pkv.plan.kv_sizes import Bytes, Ranks
from p2pkv.plan.model_config import ModelConfig, UnknownArchitecture

FP8: Final = 1
HALF: Final = 2
FLOAT32: Final = 4
VALUE_BYTES: Final = {
    "bfloat16": HALF, "bf16": HALF, "float16": HALF, "fp16": HALF, "float32": FLOAT32, "fp32": FLOAT32,
    "fp8": FP8, "fp8_e4m3": FP8, "fp8_e5m2": FP8, "fp8_ds_mla": FP8,
}  # fmt: skip
SCALED_VALUES: Final = 128
"""Sparse attention keeps one float32 scale for this many fp8 values."""


@dataclass(frozen=True)
class Serving:
    """The engine's options that change the sizes: its tensor-parallel ranks, and the bytes of a KV value.

    A session of ``session_tokens`` fills at most that much of a sliding window.
    """

    ranks: Ranks
    value_bytes: int
    session_tokens: int

    @property
    def activation_bytes(self) -> int:
        """The bytes of a value in a recurrent state, which an fp8 KV cache leaves alone."""
        return max(self.value_bytes, HALF)

    def require_fit(self, heads: int) -> None:
        """Refuse heads that the ranks can neither divide nor replicate evenly."""
        ranks = self.ranks.count
        if heads % ranks and ranks % heads:
            raise InvalidArgument("--tp does not fit the model's heads", tp=ranks, heads=heads)


def attention(config: ModelConfig, serving: Serving) -> Bytes:
    """Return a token's keys and values."""
    heads = config.number("num_key_value_heads" if config.has("num_key_value_heads") else "num_attention_heads")
    serving.require_fit(heads)
    return serving.ranks.hold_heads(2 * heads * _head_size(config) * serving.value_bytes, heads)


def _head_size(config: ModelConfig) -> int:
    for name in ("head_dim", "attention_head_dim"):
        if config.has(name):
            return config.number(name)
    return config.number("hidden_size") // config.number("num_attention_heads")


def latent_attention(config: ModelConfig, serving: Serving) -> Bytes:
    """Return a token's latent vector and its positional part."""
    values = config.number("kv_lora_rank") + config.number("qk_rope_head_dim")
    return serving.ranks.hold_latent(values * serving.value_bytes)


def sparse_latent_attention(config: ModelConfig, serving: Serving) -> Bytes:
    """Return a token's latent vector under sparse attention, whose fp8 format keeps 16 bits for the positional part."""
    if serving.value_bytes != FP8:
        return latent_attention(config, serving)
    size_bytes = _scaled_fp8(config.number("kv_lora_rank")) + config.number("qk_rope_head_dim") * HALF
    return serving.ranks.hold_latent(size_bytes)


def indexer_bytes(config: ModelConfig) -> int:
    """Return the size of a token's key in the indexer of sparse attention, which is fp8 in any KV cache."""
    return _scaled_fp8(config.number("index_head_dim"))


def _scaled_fp8(values: int) -> int:
    return values + values // SCALED_VALUES * FLOAT32


def gated_delta_net(config: ModelConfig, serving: Serving) -> Bytes:
    """Return the state of Qwen's linear attention."""
    key_size = config.number("linear_key_head_dim")
    keys = config.number("linear_num_key_heads") * key_size
    values = config.number("linear_num_value_heads") * config.number("linear_value_head_dim")
    convolution = (2 * keys + values) * (config.number("linear_conv_kernel_dim") - 1)
    state_bytes = _state_value_bytes(config, "mamba_ssm_dtype", serving.activation_bytes)
    return Bytes.without_copies(convolution * serving.activation_bytes + values * key_size * state_bytes)


def mamba2(config: ModelConfig, serving: Serving) -> Bytes:
    """Return the state of one of Nemotron's Mamba2 layers."""
    state_size = config.number("ssm_state_size")
    channels = config.number("mamba_num_heads") * config.number("mamba_head_dim")
    serving.require_fit(config.number("n_groups"))
    groups = max(config.number("n_groups"), serving.ranks.count)  # a replicated group is part of each rank's state
    convolution = (channels + 2 * groups * state_size) * (config.number("conv_kernel") - 1)
    state_bytes = _state_value_bytes(config, "mamba_ssm_cache_dtype", FLOAT32)
    return Bytes.without_copies(convolution * serving.activation_bytes + channels * state_size * state_bytes)


def kimi_delta_attention(linear: ModelConfig, serving: Serving) -> Bytes:
    """Return the state of Kimi's linear attention, which convolves its queries, keys and values."""
    head_size = linear.number("head_dim")
    channels = linear.number("num_heads") * head_size
    convolution = 3 * channels * (linear.number("short_conv_kernel_size") - 1)
    return Bytes.without_copies(convolution * serving.activation_bytes + channels * head_size * FLOAT32)


def _state_value_bytes(config: ModelConfig, name: str, default: int) -> int:
    if not config.has(name):
        return default
    if config.text(name) not in VALUE_BYTES:
        raise UnknownArchitecture(f"its {name} is {config.text(name)}")
    return VALUE_BYTES[config.text(name)]
