"""Classifies vLLM's settings by whether they affect the values in KV blocks.

:data:`FIELDS` lists every field of vLLM's configuration classes exactly once. A field is either marked as affecting KV
values, or listed with the reason why it has no effect.

An unlisted field, such as one added by a newer vLLM, is assumed to affect KV values if it is set to a non-default
value. As a result, two compatible engines may fail to share blocks, but an engine never loads incompatible blocks.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib.metadata
import json
import logging
import os
from collections.abc import Iterator, Mapping
from typing import Any, Final

import torch

from p2pkv.connectors.identity.format_items import digest

logger = logging.getLogger("vllm.p2pkv")

TEXT_MAX: Final = 40
"""Maximum length, in characters, of a vLLM setting's value in the KV cache layout description. Longer values are
replaced by their hash.
"""

AFFECTS_KV: Final = "affects KV values"
LAYOUT: Final = "covered by another layout field, directly or indirectly"
FILES: Final = "names files, whose content is part of the identity"
INPUT: Final = "affects only the input tokens and media, which block hashes cover"
OUTPUT: Final = "affects only how the model's output is processed"
RUNNING: Final = "affects only speed, placement, memory use or rounding"
DRAFTS: Final = "affects which tokens are proposed, but not the draft model's KV for a given text"

FIELDS: Final[Mapping[str, Mapping[str, str]]] = {
    "VllmConfig": {
        AFFECTS_KV: "additional_config diffusion_config",
        FILES: "load_config model_share_config",
        LAYOUT: """model_config cache_config parallel_config lora_config speculative_config attention_config
            mamba_config quant_config num_hash_lookahead_tokens""",
        INPUT: "ec_transfer_config ec_manager_config ec_events_config",
        OUTPUT: "structured_outputs_config reasoning_config watermark_config aux_output_config",
        RUNNING: """scheduler_config device_config offload_config engram_config kernel_config observability_config
            logging_config compilation_config profiler_config kv_transfer_config kv_events_config instance_id
            optimization_level performance_mode weight_transfer_config shutdown_timeout watchdog_config""",
    },
    "ModelConfig": {
        AFFECTS_KV: """hf_config max_model_len dtype quantization quantization_config disable_sliding_window model_impl
            model_class_overrides code_revision runner convert""",
        FILES: "model model_weights revision tokenizer tokenizer_revision hf_config_path trust_remote_code",
        LAYOUT: """hf_text_config hf_overrides config_format is_submodel_config multimodal_config
            word_embeddings_untied_by_checkpoint tokenizer_mode""",
        INPUT: """skip_tokenizer_init enable_prompt_embeds allowed_local_media_path allowed_media_domains
            io_processor_plugin""",
        OUTPUT: """seed return_sampling_mask max_logprobs logprobs_mode use_fp64_gumbel enable_trace_replay
            served_model_name generation_config override_generation_config logits_processors pooler_config
            masked_token_ids""",
        RUNNING: """enforce_eager disable_cascade_attn allow_deprecated_quantization hf_token
            spec_target_max_model_len enable_sleep_mode sleep_preserve_parameter_names sleep_mode_backend
            sleep_mode_offload_cudagraph enable_nccl_comm_suspend enable_cumem_allocator renderer_num_workers
            checkpoint_prepare_on_startup""",
    },
    "MultiModalConfig": {
        # Clients may supply their own media IDs, and block hashes then cover only those IDs.
        AFFECTS_KV: """media_io_kwargs mm_processor_kwargs mm_encoder_attn_dtype mm_encoder_fp8_scale_path
            video_pruning_rate video_pruning_method""",
        INPUT: """language_model_only limit_per_prompt enable_mm_embeds mm_hasher_algorithm interleave_mm_strings
            allow_missing_mm_embeddings""",
        RUNNING: """mm_device_do_normalize mm_processor_cache_gb mm_processor_cache_type mm_shm_cache_buffer_name
            mm_shm_cache_max_object_size_mb mm_encoder_only mm_encoder_tp_mode mm_encoder_attn_backend
            mm_encoder_fp8_scale_save_path mm_encoder_fp8_scale_save_margin skip_mm_profiling mm_tensor_ipc
            mm_ipc_gpu_memory_gb mm_processor_device mm_encoder_fp8_scale_save_every_wrap""",
    },
    "CacheConfig": {
        AFFECTS_KV: """cache_dtype kv_cache_dtype_skip_layers sliding_window mamba_cache_dtype mamba_ssm_cache_dtype
            mamba_cache_mode use_replayssm replayssm_buffer_len use_kda_recoverssm kv_sharing_fast_prefill
            swa_bounded_replay sliding_window_cache_dtype""",
        LAYOUT: """block_size user_specified_block_size user_specified_mamba_block_size kv_cache_layout
            prefix_match_unit hash_block_size prefix_caching_hash_algo mamba_block_size mamba_page_size_padded
            skip_page_size_padded is_attention_free _block_size_resolved""",
        RUNNING: """gpu_memory_utilization num_gpu_blocks_override enable_prefix_caching num_gpu_blocks num_cpu_blocks
            prefix_cache_retention_interval enable_mamba_shared_prefix_checkpoint effective_attention_block_size
            kv_cache_size_tokens kv_cache_max_concurrency cache_hit_alignment_tokens kv_cache_memory_bytes
            enable_extensible_kv_cache _extensible_kv_cache_resolved kv_offloading_size kv_offloading_backend
            simple_cpu_offload_num_blocks""",
    },
    "MambaConfig": {
        AFFECTS_KV: "enable_stochastic_rounding",
        RUNNING: "backend prefill_backend ssu_algorithm stochastic_rounding_philox_rounds",
    },
    "ParallelConfig": {
        AFFECTS_KV: "cp_kv_cache_interleave_size worker_cls sd_worker_cls",
        LAYOUT: """pipeline_parallel_size tensor_parallel_size prefill_context_parallel_size
            decode_context_parallel_size dcp_kv_cache_interleave_size world_size""",
        RUNNING: """data_parallel_size data_parallel_size_local data_parallel_rank data_parallel_rank_local
            data_parallel_master_ip data_parallel_rpc_port data_parallel_coordinator_startup_timeout_seconds
            dp_sync_interval data_parallel_master_port data_parallel_backend data_parallel_external_lb
            data_parallel_hybrid_lb data_parallel_index is_moe_model enable_hc_sp enable_expert_parallel
            enable_batch_sharded_sampling enable_ep_weight_filter enable_eplb eplb_config expert_placement_strategy
            all2all_backend _all2all_backend_auto_one_sided mori_ep_v2 max_parallel_loading_workers
            disable_custom_all_reduce enable_shm_tensor_arena enable_elastic_ep elastic_ep_max_dp_size enable_dbo
            ubatch_size dbo_decode_token_threshold dbo_prefill_token_threshold dbo_schedule
            disable_nccl_for_dp_synchronization ray_workers_use_nsight ray_runtime_env placement_group
            distributed_executor_backend worker_extension_cls master_addr master_port node_rank nnodes numa_bind
            _numa_bind_auto numa_bind_nodes numa_bind_cpus assigned_physical_gpu_ids distributed_timeout_seconds
            cpu_distributed_timeout_seconds rank _data_parallel_master_port_list _coord_store_port dcp_comm_backend
            dcp_q_replicate _allow_auto_resolve_cp_interleave_size _api_process_count _api_process_rank
            enable_fault_tolerance fault_tolerance_config all2all_timeout_seconds""",
    },
    "LoRAConfig": {  # block hashes cover the adapter itself, by name and path
        AFFECTS_KV: """lora_dtype target_modules enable_embedding_modules enable_tower_connector_lora
            enable_mixed_moe_lora_format enable_moe_shared_loras""",
        INPUT: "default_mm_loras",
        RUNNING: """max_lora_rank max_expert_lora_rank max_loras max_cpu_loras split_k_reduction fully_sharded_loras
            specialize_active_lora max_lora_cls_labels""",
    },
    "SpeculativeConfig": {  # the KV of a draft model's layers is stored in the same blocks
        AFFECTS_KV: """method custom_method quantization kv_cache_dtype index_share_for_mtp_iteration speculator_options
            prefill_context_kv_only draft_model_config""",
        FILES: "model subfolder revision code_revision draft_load_config",
        LAYOUT: """target_model_config target_parallel_config disable_lookahead_block_hashes disable_eagle_block_drop
            draft_tensor_parallel_size draft_decode_context_parallel_size draft_parallel_config""",
        DRAFTS: """num_speculative_tokens num_speculative_tokens_per_batch_size draft_lm_head_quantization
            use_local_argmax_reduction use_heterogeneous_vocab prompt_lookup_max prompt_lookup_min parallel_drafting
            suffix_decoding_max_tree_depth suffix_decoding_max_cached_requests suffix_decoding_corpus_tokens
            suffix_decoding_max_spec_factor suffix_decoding_min_token_prob rejection_sample_method
            synthetic_acceptance_rates synthetic_acceptance_length enable_adaptive_verification draft_sample_method
            dspark_draft_topk xpress_topc fly_window_size fly_entropy_threshold fly_entropy_top_k
            draft_temperature_scale prefill_skip_draft_verification""",
        RUNNING: """enforce_eager tensor_parallel_size moe_backend attention_backend max_model_len
            disable_padded_drafter_batch draft_enable_eplb resolved_draft_num_redundant_experts""",
    },
    "AttentionConfig": {
        AFFECTS_KV: """backend backend_per_kind use_non_causal indexer_kv_dtype indexer_sparse_logits hisparse_config
            use_prefill_query_quantization disable_flashinfer_q_quantization use_trtllm_attention
            flashinfer_paged_backend""",
        RUNNING: """minimax_m3_msa_decode_backend flash_attn_version flash_attn_max_num_splits_for_cuda_graph
            tokenspeed_mla_min_split_kv tq_max_kv_splits_for_cuda_graph mla_prefill_backend
            trtllm_ragged_backend indexer_decode_cp indexer_logits_dtype indexer_tp_shard_min_rows minimax_m3_indexer_cp
            sparse_mla_shard_q sparse_mla_shard_q_mode sparse_mla_shard_q_min_tokens sparse_mla_force_mqa
            sparse_mla_prefill_workspace_factor flex_attn_block_m flex_attn_block_n flex_attn_q_block_size
            flex_attn_kv_block_size""",
    },
}

LENGTHLESS_ROPE: Final = (
    "default", "proportional", "llama3", "mllama4", "linear", "ntk", "yarn", "deepseek_yarn", "deepseek_llama_scaling",
    "bailing_mrope", "bailing_mrope_yarn",
)  # fmt: skip
"""RoPE types whose scaling factors do not depend on ``max_model_len``."""

LLAMA4_TUNED_ABOVE: Final = 32768
"""Llama 4 scales its queries by position if ``max_model_len`` exceeds this number of tokens."""

CACHELESS_DRAFTERS: Final = ("ngram", "ngram_gpu", "suffix", "medusa", "mlp_speculator")

ORIGIN_KEYS: Final = ("_name_or_path", "_commit_hash", "transformers_version")
"""Keys of a Hugging Face model configuration that record only its origin, and are ignored in comparisons."""


def kv_affecting_settings(vllm_config: Any) -> dict[str, str]:
    """Return the non-default vLLM settings that affect KV cache values, as a mapping from field name to formatted
    value. A path is left out of the values, because the content of its files counts instead (see :func:`named_paths`).
    """
    model = vllm_config.model_config
    values = {name: text for part in _parts(vllm_config) for name, text in _kv_settings(part, model, None)}
    if has_media(model) and uses_rust_front_end():  # it processes media itself
        values["front_end"] = "rust"
    if has_media(model) and model.tokenizer_mode != "auto":  # a Mistral tokenizer brings its own processors
        values["tokenizer_mode"] = _short(str(model.tokenizer_mode))
    if has_media(model) or getattr(model, "using_transformers_backend", bool)():  # it computes the inputs or the KV
        values["transformers"] = importlib.metadata.version("transformers")
    return values


def named_paths(vllm_config: Any) -> list[str]:
    """Return the existing files and model folders that the settings which affect KV values point to."""
    paths: list[str] = []
    for part in _parts(vllm_config):
        list(_kv_settings(part, vllm_config.model_config, paths))
    return paths


def has_media(model_config: Any) -> bool:
    """Return whether the engine accepts images, video or audio."""
    media = model_config.multimodal_config
    return media is not None and not getattr(media, "language_model_only", False)


def uses_rust_front_end() -> bool:
    """Return whether ``vllm serve`` has selected its Rust front end, which runs no code of p2pkv."""
    return os.environ.get("VLLM_USE_RUST_FRONTEND") == "1"


def caching_drafter(vllm_config: Any) -> Any | None:
    """Return the ``SpeculativeConfig`` if its draft model may store KV in the engine's blocks."""
    drafter = vllm_config.speculative_config
    return None if drafter is None or drafter.method in CACHELESS_DRAFTERS else drafter


def _parts(vllm_config: Any) -> list[Any]:
    model = vllm_config.model_config
    parts = [vllm_config, model, model.multimodal_config, vllm_config.cache_config, vllm_config.parallel_config]
    parts += [vllm_config.lora_config, vllm_config.attention_config, caching_drafter(vllm_config)]
    parts.append(getattr(vllm_config, "mamba_config", None))  # AIBrix runs in vLLM versions that lack it
    return [part for part in parts if part is not None]


def classified(kind: str) -> dict[str, str]:
    """Map each field of the named vLLM configuration class to a description of whether it affects KV values."""
    return {name: reason for reason, names in FIELDS[kind].items() for name in names.split()}


def _kv_settings(config: Any, model: Any, paths: list[str] | None) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each setting that counts. If ``paths`` is given, add to it the paths in them."""
    kind = type(config).__name__
    known = classified(kind)
    prefix = "" if config is model else kind.removesuffix("Config").lower() + "."
    for field in dataclasses.fields(config):
        if known.get(field.name, AFFECTS_KV) is not AFFECTS_KV:
            continue
        value = getattr(config, field.name, None)
        if field.name == "max_model_len":
            value = effective_length(config)
        elif field.name == "lora_dtype" and value == model.dtype:
            value = None
        if value is None or value == _default(field):
            continue
        if field.name not in known and paths is None:
            logger.warning(
                "p2pkv: the vLLM setting %s.%s is unknown to p2pkv, so this engine shares its KV cache only with "
                "engines that have the same value",
                kind,
                field.name,
            )
        yield prefix + field.name, _short(_text(value, paths))


def effective_length(model_config: Any) -> str | None:
    """Return a string that describes how ``max_model_len`` affects the model's KV values, for example through RoPE
    scaling.

    Returns None if it has no effect, which is the case for most models.
    """
    length = model_config.max_model_len
    if getattr(model_config, "original_max_model_len", None) == -1:
        # vLLM fits the length to the available memory, but only after building the model for its maximum length.
        length = None
    found = []
    if "llama4" in str(getattr(model_config.hf_config, "model_type", "")):
        generation: dict[str, Any] = getattr(model_config, "try_get_generation_config", dict)()
        tuned = (generation | getattr(model_config, "override_generation_config", {})).get("attn_temperature_tuning")
        found.append(f"tuned={tuned if tuned is not None else length is None or length > LLAMA4_TUNED_ABOVE}")
    for rope in _ropes(getattr(model_config.hf_text_config, "rope_parameters", None)):
        kind = rope.get("rope_type") or rope.get("type") or "default"
        if kind == "longrope":
            original = rope.get("original_max_position_embeddings") or getattr(
                model_config.hf_text_config, "original_max_position_embeddings", 0
            )
            found.append("longrope=" + ("auto" if length is None else "long" if length > original else "short"))
        elif kind not in LENGTHLESS_ROPE or rope.get("use_fope"):
            found.append(f"{kind}={'auto' if length is None else length}")
    return ",".join(dict.fromkeys(found)) or None


def _ropes(parameters: Any) -> Iterator[Mapping[str, Any]]:
    """Yield a model's RoPE parameters. A model has either a single parameter set, or one parameter set per
    layer type.
    """
    if isinstance(parameters, Mapping):
        inner = [value for value in parameters.values() if isinstance(value, Mapping)]
        yield from inner or [parameters]


def _default(field: dataclasses.Field[Any]) -> Any:
    """Return the default of a field of a standard or pydantic dataclass."""
    default: Any = field.default
    if hasattr(default, "get_default"):
        return default.get_default(call_default_factory=True)
    factory: Any = field.default_factory
    return factory() if factory is not dataclasses.MISSING else default


def _text(value: Any, paths: list[str] | None) -> str:
    """Format a vLLM setting's value as a string. Equal values produce identical strings in every process."""
    if isinstance(value, enum.Enum):
        return value.name
    if isinstance(value, type):
        return f"{value.__module__}.{value.__qualname__}"
    if isinstance(value, torch.dtype):
        return str(value).removeprefix("torch.")
    if hasattr(value, "hf_config"):  # a draft model
        return ", ".join(f"{name}={text}" for name, text in _kv_settings(value, value, paths))
    if hasattr(value, "to_dict"):  # a Hugging Face configuration
        return _text(value.to_dict(), paths)
    if isinstance(value, Mapping):
        return json.dumps({str(k): _text(value[k], paths) for k in sorted(value, key=str) if k not in ORIGIN_KEYS})
    if isinstance(value, list | tuple):
        return json.dumps([_text(v, paths) for v in value])
    if isinstance(value, set | frozenset):
        return _text(sorted(value, key=str), paths)
    if isinstance(value, str | os.PathLike) and _is_input(path := os.fspath(value)):
        if paths is not None:
            paths.append(path)
        return "path"
    return str(value)


def _is_input(path: str) -> bool:
    """Return whether a text names a file or a model's folder. Other folders are remnants of the training."""
    if "/" not in path and "." not in path:
        return False
    return any(map(os.path.isfile, (path, f"{path}/config.json", f"{path}/preprocessor_config.json")))


def _short(text: str) -> str:
    return text if len(text) <= TEXT_MAX else digest(text)
