"""Checks SGLang's version and server arguments: which ones affect KV values, and which ones p2pkv does not support."""

from __future__ import annotations

import importlib.metadata
import os
from operator import attrgetter
from typing import Final

import torch
from sglang.srt import runtime_context
from sglang.srt.runtime_context import get_exec, get_model, get_serving, get_spec
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from p2pkv.connectors.files.model import ModelFiles
from p2pkv.connectors.files.source import Part, Source
from p2pkv.connectors.format_items import digest, variable_items
from p2pkv.connectors.gpu import gpu_architecture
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
    "spec.speculative_draft_model_quantization",
)  # fmt: skip
"""SGLang arguments that affect KV cache values, but that some SGLang versions lack."""
BACKENDS: Final = (
    "exec.kernel.attention_backend", "exec.kernel.prefill_attention_backend", "exec.kernel.decode_attention_backend",
    "exec.kernel.dsa_prefill_backend", "exec.kernel.dsa_decode_backend", "spec.speculative_draft_attention_backend",
)  # fmt: skip
"""The arguments that name attention backends. SGLang fills in those that it selects itself."""
FILES: Final = (
    "model.quantization_param_path", "model.modelopt_checkpoint_restore_path", "model.decrypted_config_file",
    "model.decrypted_draft_config_file", "exec.moe.kt_weight_path", "exec.dllm.dllm_algorithm_config",
    "spec.uno_lora_path",
)  # fmt: skip
"""The arguments that point to further files which affect KV values."""
HARMLESS_VARIABLES: Final = {
    "addresses, paths, ranks and credentials": r"""
        (.*_)?(PORT|IP|URL|PEERS|KEY)(_.*)? .*_(DIR|OUT|CONFIG_PATH|APP_PATH) USE_MODELSCOPE HF_.* (.*_)?RANK .*_RANK_.*
        ROLE_.* RUN_ID PLUGINS RAY_.* DISTRIBUTED_.* ONE_VISIBLE_.* .*NUMA.* .*AFFINITY.*
        (.*_)?SERVICE_HOST HOST BUILD_.* IMAGE_TAG""",
    "logs, statistics, tests and debugging": r"""
        (.*_)?(LOG|LOGGING|DEBUG|TRACE|PROFILE|PROFILER|NVTX|METRICS|CHECK|CHECKER|COREDUMP|CRASH|DUMP|TEST)(_.*)?
        OTLP_.* RECORD_.* IS_IN_CI.* DIAG_.* USAGE_.* DETECT_.* EXPOSE_.*""",
    "the API, scheduling and sampling": r"""
        .*(TIMEOUT|INTERVAL|TOOL|GRAMMAR|HEALTH|REQUEST|TOKENIZER|SCHEDULER|BEAM|NEW_TOKEN|_SAMPL|REASONING|THINK).*
        EXA_.* RETRACT_.* .*WAITING.* ALLOW_OVERWRITE_LONGER_CONTEXT_LEN FORCE_SHUTDOWN
        OLLAMA_.* .*_WORKERS .*_THREADS.*""",
    "caches and transports": r"""
        .*(HICACHE|RADIX|DISAGG|MOONCAKE|NIXL|ZMQ|IPC|NCCL|HUGEPAGE|DEEPEP|EPLB|QUEUE|PREFETCH|COMPACTION|EVICT).*""",
    "memory, compilation and warm-up": r".*(WARMUP|COMPILE|AUTOTUNE|GRAPH|WORKSPACE|STREAM).* JIT_.* .*_(MB|GB|BYTES)",
}
"""Regular expressions for the names, after ``SGLANG_``, of the environment variables that do not count, by reason.
All others count, because SGLang reads many that it does not declare.
"""


def argument(path: str) -> object:
    """Return the SGLang argument at a path such as ``model.dtype``, or None if this version does not have it."""
    group, _, name = path.partition(".")
    section = getattr(runtime_context, f"get_{group}")()
    *inner, name = name.split(".")
    return getattr(attrgetter(*inner)(section) if inner else section, name, None)


def engine_items() -> dict[str, str]:
    """Return everything that affects this rank's KV values except its files, by name. Two engines share KV blocks only
    if all items are equal.
    """
    values = [getattr(get_model(), name, None) for name in AFFECTS_KV]
    values += [get_spec().speculative_algorithm, torch.version.hip, *attrgetter(*EXECUTION_AFFECTS_KV)(get_exec())]
    values += [(path, value) for path in AFFECTS_KV_IF_SET if (value := argument(path))]
    backends = [str(argument(path) or "") for path in BACKENDS]
    return {
        "gpu": gpu_architecture(),
        "attention": "+".join(backends).rstrip("+"),
        "arguments": digest(values),
        "transformers": importlib.metadata.version("transformers"),  # it builds the configuration and the processors
    } | variable_items(os.environ, "SGLANG_", HARMLESS_VARIABLES)


def model_files() -> ModelFiles:
    """Return the sources that SGLang's arguments name."""
    model, drafts, others = get_model(), get_spec(), {}
    main = Source(model.model_path, model.revision, model.download_dir, _format(model.load_format))
    if (tokenizer := get_serving().tokenizer_path) and tokenizer != main.name:
        others["tokenizer"] = Source(tokenizer, model.revision, part=Part.NO_WEIGHTS)
    if (draft := drafts.speculative_draft_model_path) and draft != main.name:
        load_format = _format(drafts.speculative_draft_load_format or model.load_format)
        others["draft_model"] = Source(draft, drafts.speculative_draft_model_revision, model.download_dir, load_format)
    for path in FILES:
        if isinstance(name := argument(path), str) and os.path.exists(name):
            others[path.rpartition(".")[2]] = Source(name, part=Part.ANY)
    return ModelFiles(main, others, bool(model.trust_remote_code))


def _format(load_format: object) -> str:
    return str(getattr(load_format, "value", load_format)).lower()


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
