"""Checks SGLang's version and server arguments: which ones affect KV values, and which ones p2pkv does not support."""

from __future__ import annotations

from operator import attrgetter
from pathlib import Path
from typing import Final

import torch
from sglang.srt import runtime_context
from sglang.srt.runtime_context import get_exec, get_model, get_serving, get_spec
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from p2pkv.connectors.identity import digest
from p2pkv.connectors.store import log
from p2pkv.errors import ConfigError
from p2pkv.index.key_recipe import SGLANG, SGLANG_BIGRAMS, SGLANG_TOKENS, KeyRecipe

TESTED: Final = ("0.5.23", "1.0.1")
SUPPORTED: Final = " or ".join(TESTED)

AFFECTS_KV: Final = (
    "context_length", "is_embedding", "model_impl", "json_model_override_args", "dtype", "quantization",
    "kv_cache_dtype", "qsa_indexer_dtype", "modelopt_quant", "modelopt_checkpoint_restore_path", "rl_quant_profile",
    "decrypted_config_file",
)  # fmt: skip
"""Names of the SGLang model arguments that affect KV cache values. A test checks that every other model argument has
been explicitly classified.
"""
EXECUTION_AFFECTS_KV: Final = (
    "deterministic.enable_deterministic_inference", "deterministic.rl_on_policy_target", "dllm.dllm_algorithm",
    "dllm.dllm_algorithm_config", "mamba.mamba_ssm_dtype", "mamba.enable_int8_mamba_checkpoint",
    "moe.kt_weight_path", "moe.kt_method", "moe.kt_max_deferred_experts_per_token", "comm.enable_scattered_sconv",
    "features.enable_encoder_swa_bounded_replay", "features.enable_decoder_swa_bounded_replay",
    "kernel.enable_deepseek_v4_fp4_indexer", "kernel.enable_precise_embedding_interpolation",
)  # fmt: skip
"""SGLang execution arguments that change KV values by more than rounding error, or that enable deterministic inference.
"""
AFFECTS_KV_IF_SET: Final = (
    "model.training_free_loop", "model.inkling2_loop_num_passes", "model.inkling2_loop_share_cache",
    "model.indexer_kv_cache_dtype", "exec.kernel.enable_fp4_indexer", "exec.kernel.enable_dsa_fp4_indexer",
    "exec.kernel.enable_flashindexer", "mm.disable_multimodal", "mm.enable_token_space_processor",
    "mm.mm_process_config", "parallel.enable_dsa_cache_layer_split", "spec.speculative_draft_kv_cache_dtype",
)  # fmt: skip
"""SGLang arguments that affect KV cache values, and that are included in the cache compatibility hash only when they
are set. Some SGLang versions lack these arguments.

Add newly introduced arguments to this list. An engine that does not set a new argument then keeps its existing hash, so
old and new engines on a node stay compatible during an upgrade.
"""


def argument(path: str) -> object:
    """Return the SGLang argument at a path such as ``model.dtype``, or None if this version does not have it."""
    group, _, name = path.partition(".")
    section = getattr(runtime_context, f"get_{group}")()
    *inner, name = name.split(".")
    return getattr(attrgetter(*inner)(section) if inner else section, name, None)


def digest_of_arguments() -> str:
    """Return a hash of the SGLang arguments that affect KV cache values. Two engines share KV blocks only if their
    hashes are equal.
    """
    model, drafts = get_model(), get_spec()
    scales = model.quantization_param_path and Path(model.quantization_param_path).read_bytes()
    values = [getattr(model, name, None) for name in AFFECTS_KV]
    values += [scales, drafts.speculative_algorithm, drafts.speculative_draft_model_path, torch.version.hip]
    values += attrgetter(*EXECUTION_AFFECTS_KV)(get_exec())
    values += [(path, value) for path in AFFECTS_KV_IF_SET if (value := argument(path))]
    return digest(values)


def key_recipe(page_tokens: int) -> KeyRecipe:
    """Return the parameters with which this SGLang engine hashes tokens into storage keys."""
    eagle = SpeculativeAlgorithm.from_string(get_spec().speculative_algorithm).is_eagle()
    elastic = argument("exec.moe.elastic_ep_backend")
    return KeyRecipe(
        SGLANG,
        get_serving().served_model_name or get_model().model_path,
        page_tokens,
        SGLANG_BIGRAMS if eagle else SGLANG_TOKENS,
        problem="with --elastic-ep-backend SGLang's keys depend on its current size" if elastic else "",
    )


def check_engine(version: str) -> None:
    """Check that SGLang's server arguments are supported, and warn if the SGLang version is untested.

    Raises:
        ConfigError: an unsupported argument is set. p2pkv requires each key to identify one whole KV page of this rank.
    """
    if version.partition("+")[0] not in TESTED:
        log.warning(
            "p2pkv: tested with SGLang %s, but this is %s. Its new arguments may affect the KV cache unnoticed, "
            'so set a different "tenant" option on replicas that differ in one',
            SUPPORTED,
            version,
        )
    for enabled, flag in (
        (argument("parallel.enable_kv_cache_sharding"), "--enable-kv-cache-sharding"),
        (argument("parallel.cp_kv_layout"), "--cp-kv-layout"),
        (argument("memory.hicache_storage_key_scheme") == "unified", "--hicache-storage-key-scheme unified"),
    ):
        if enabled:
            raise ConfigError(f"p2pkv does not support SGLang's {flag}", hint="Remove that flag.")
