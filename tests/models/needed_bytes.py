"""The bytes that a model's KV needs, from its configuration alone: each value once, in the cache's data type.

Nothing here reads vLLM's KV cache specs or the connector's layouts. The rules are those of ``p2pkv plan`` for one
rank, and below for the models, drafters and data types that it does not cover.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from p2pkv.plan import layers
from p2pkv.plan.architectures import kv_sizes
from p2pkv.plan.kv_sizes import Ranks
from p2pkv.plan.model_config import ModelConfig

Settings = dict[str, Any]


class Needed(NamedTuple):
    """The bytes of a token, and those of the states and windows at a prefix's end."""

    token: float
    checkpoint: float = 0


class Dtypes(NamedTuple):
    """vLLM's names for the data types of the KV cache and of the indexer's."""

    kv: str
    indexer: str


def needed_bytes(config: Any) -> Needed:
    """Return the needs of the model and the drafter in a ``VllmConfig``."""
    dtypes = Dtypes(config.cache_config.cache_dtype, config.attention_config.indexer_kv_dtype)
    written = json.loads(Path(config.model_config.model, "config.json").read_text())
    settings = written | config.model_config.hf_text_config.to_dict()  # transformers adds defaults, and drops some
    drafter = config.speculative_config
    if drafter is None:
        return _of(settings, dtypes)
    if drafter.method == "mtp":
        return _of(_with_mtp_layers(settings), dtypes)
    target = _of(settings, dtypes)
    drafted = drafter.draft_model_config.hf_text_config
    drafted = getattr(drafted, "model", drafted)  # EAGLE's configuration wraps the checkpoint's
    draft = _of(drafted.to_dict(), dtypes._replace(kv=drafter.kv_cache_dtype or dtypes.kv))
    return Needed(target.token + draft.token, target.checkpoint + draft.checkpoint)


def _of(settings: Settings, dtypes: Dtypes) -> Needed:
    return _RULES.get(settings["model_type"], _as_planned)(settings, dtypes)


def _with_mtp_layers(settings: Settings) -> Settings:
    """Append the MTP layers, which have their own indexers. DeepSeek-V4's ``compress_ratios`` already lists them."""
    count = settings["num_nextn_predict_layers"]
    indexers = [*(settings.get("indexer_types") or ()), *["full"] * count]
    return settings | {"num_hidden_layers": settings["num_hidden_layers"] + count, "indexer_types": indexers}


def _as_planned(settings: Settings, dtypes: Dtypes) -> Needed:
    sizes = kv_sizes(ModelConfig(settings), Ranks(1), dtypes.kv)
    return Needed(sizes.token.stored, sizes.checkpoint.stored)


def _value_bytes(dtype: str) -> int:
    return layers.HALF if dtype == "auto" else layers.VALUE_BYTES[dtype]


def _latent_bytes(settings: Settings, dtype: str) -> int:
    latent = settings["kv_lora_rank"]
    positional = settings["qk_rope_head_dim"]
    if dtype == "nvfp4_ds_mla":
        return latent // 2 + latent // 16 + positional  # with a scale for 16 values, and fp8 positions
    return (latent + positional) * _value_bytes(dtype)


def _index_key_bytes(values: int, dtype: str) -> int:
    """Return the size of a key of DeepSeek's indexer, with its scales."""
    return values // 2 + values // 32 if dtype == "mxfp4" else values + layers.FLOAT32


def _deepseek_v4(settings: Settings, dtypes: Dtypes) -> Needed:
    head_size = settings["head_dim"]
    index_size = settings["index_head_dim"]
    ratios = settings["compress_ratios"][: settings["num_hidden_layers"]]
    has_scales = dtypes.kv == "fp8_ds_mla"  # and a second byte for the positional values
    entry = head_size + settings["qk_rope_head_dim"] + 8 if has_scales else head_size * _value_bytes(dtypes.kv)
    indexed_entry = entry + _index_key_bytes(index_size, dtypes.indexer)
    token = ratios.count(4) * indexed_entry / 4 + ratios.count(128) * entry / 128

    planned = _as_planned(settings, dtypes._replace(kv="fp8"))
    planned_entry = head_size + settings["qk_rope_head_dim"] + 8
    window_entries = len(ratios) * settings["sliding_window"]
    return Needed(token, planned.checkpoint - window_entries * (planned_entry - entry))


def _kimi(settings: Settings, dtypes: Dtypes) -> Needed:
    linear = settings["linear_attn_config"]
    token = len(linear["full_attn_layers"]) * _latent_bytes(settings, dtypes.kv)
    sparse = settings.get("dsa_config")
    if sparse:
        token += len(sparse["dsa_layers"]) * _index_key_bytes(sparse["index_head_dim"], dtypes.indexer)
    dense = _as_planned(settings | {"dsa_config": None}, dtypes._replace(kv="auto"))
    return Needed(token, dense.checkpoint)


def _kimi_drafter(settings: Settings, dtypes: Dtypes) -> Needed:
    return Needed(settings["num_hidden_layers"] * _latent_bytes(settings, dtypes.kv))


def _minimax_m3(settings: Settings, dtypes: Dtypes) -> Needed:
    """A sparse layer adds one key, which all heads of its indexer share."""
    dense = _as_planned(settings | {"model_type": "llama", "layer_types": None}, dtypes)
    sparse_layers = sum(kind != "full_attention" for kind in settings["layer_types"])
    return Needed(dense.token + sparse_layers * settings["index_head_dim"] * _value_bytes(dtypes.indexer))


_RULES: Final[dict[str, Callable[[Settings, Dtypes], Needed]]] = {
    "deepseek_v4": _deepseek_v4,
    "k3_dspark": _kimi_drafter,
    "kimi_linear": _kimi,
    "minimax_m3_vl_text": _minimax_m3,
}
