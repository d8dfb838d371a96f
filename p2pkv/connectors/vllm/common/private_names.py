"""The table of the vLLM names that the connectors rely on, although vLLM does not promise them.

It has every name with a leading underscore, and every name whose absence would raise no error: those that a connector
reads with a default, compares with a string, or searches for on the call stack. This module does not import vLLM.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

Connector = Literal["paged", "offloading"]

BY_NAME: Final = "private_names"
"""The startup check that looks for names in vLLM's source. It covers those that no other check exercises."""
NO_GUARD: Final = ""
"""In place of a check: no guard depends on the names, so the engine shares without them."""


class Names(NamedTuple):
    """Names, separated by spaces, that vLLM defines in a ``module``, ``module:Class`` or ``module:Class.method``.

    The connectors rely on them from the release ``since`` to the release ``until``, inclusive.
    """

    place: str
    names: str
    since: tuple[int, int] = (0, 0)
    until: tuple[int, int] | None = None

    def apply_to(self, release: tuple[int, int]) -> bool:
        """Return whether a release of vLLM must have these names."""
        return self.since <= release and (self.until is None or release <= self.until)


class Reliance(NamedTuple):
    """The names that serve one purpose."""

    reason: str
    """The purpose, as a phrase that follows "to"."""
    names: list[Names]
    check: str
    """The startup check that fails without one of the names."""
    upstream: str
    """The change to vLLM that would make them unnecessary."""
    only: Connector | None = None


_CONNECTORS: Final = "distributed.kv_transfer.kv_connector.v1"
_OFFLOADING: Final = f"{_CONNECTORS}.offloading.scheduler:OffloadingConnectorScheduler"
_TIERING: Final = "v1.kv_offload.tiering.manager:TieringOffloadingManager"
_SCHEDULER: Final = "v1.core.sched.scheduler:Scheduler"
_MANAGERS: Final = "v1.core.single_type_kv_cache_manager"
_SPECS: Final = "v1.kv_cache_interface"
_REQUEST: Final = "v1.request:Request"
_WORKER: Final = "v1.worker.gpu_worker:Worker"
_RUNNER: Final = "v1.worker.gpu.model_runner:GPUModelRunner"
_CONFIG: Final = "config.vllm:VllmConfig"
_MODEL: Final = "config.model:ModelConfig"

TABLE: Final = (
    Reliance(
        "find the engine's scheduler, executor and configuration on the call stack",
        [
            Names("v1.engine.core:EngineCore", "model_executor"),
            Names("v1.engine.core:EngineCore.__init__", "vllm_config"),
            Names("v1.executor.abstract:Executor", "collective_rpc vllm_config parallel_config"),
            Names(_SCHEDULER, "kv_cache_manager"),
            Names(f"{_SCHEDULER}.__init__", "kv_cache_config"),
            Names("v1.worker.worker_base:WorkerBase", "vllm_config model_runner"),
            Names(f"{_CONNECTORS}.multi_connector:MultiConnector", "sub_connectors"),
            Names(f"{_CONNECTORS}.multi_connector:MultiConnector.__init__", "vllm_config"),
        ],
        check=BY_NAME,
        upstream="Pass connectors a handle for calls to the workers.",
    ),
    Reliance(
        "refuse clients' embeddings and token IDs, as the engine does without a connector",
        [
            Names(_CONFIG, "_resolve_mm_embedding_inputs"),
            Names("config.multimodal:MultiModalConfig", "allow_missing_mm_embeddings"),
            Names("renderers.online_renderer", "_OFFLOAD_ONLY_CONNECTORS", since=(0, 36)),
        ],
        check=NO_GUARD,
        upstream="Let a connector declare that it is only a cache.",
    ),
    Reliance(
        "start with PyTorch's expandable segments, and recompute the failed loads of a MultiConnector",
        [Names(_CONFIG, "_verify_kv_transfer_compat")],
        check=NO_GUARD,
        upstream="Let a connector declare that it does not register the KV cache, and that its loads may fail.",
        only="paged",
    ),
    Reliance(
        "keep loads from deadlocking the engine",
        [
            Names(_SCHEDULER, "_inflight_prefills"),
            Names(_SCHEDULER, "_parked_reservations _unreserve_parked", since=(0, 34)),
            Names(_REQUEST, "has_failed_kv_load", since=(0, 36)),
            Names("config.scheduler:SchedulerConfig", "scheduler_reserve_full_isl"),
        ],
        check=BY_NAME,
        upstream="Release a failed load's reservation, and let the connector decide on a second load.",
    ),
    Reliance(
        "withhold pages that a preempted or failed step has not written",
        [Names(_SCHEDULER, "_free_request_blocks"), Names(_WORKER, "handle_ft_command")],
        check=BY_NAME,
        upstream="Cache a page only after its step has succeeded.",
    ),
    Reliance(
        "correct the block hashes of streamed input",
        [Names(_SCHEDULER, "_update_request_as_session", until=(0, 31))],
        check="known_faults",
        upstream="Fixed in vLLM 0.32.",
    ),
    Reliance(
        "delay hits on unwritten pages",
        [
            Names("v1.core.block_pool:BlockPool", "_insert_block_hash", until=(0, 35)),
            Names(
                "v1.core.kv_cache_coordinator:KVCacheCoordinator",
                "new_step_starts get_num_blocks_to_allocate",
                until=(0, 35),
            ),
        ],
        check="known_faults",
        upstream="Fixed in vLLM 0.36.",
    ),
    Reliance(
        "add to block hashes what vLLM leaves out",
        [Names(_REQUEST, "_block_hasher")],
        check="block_hashes",
        upstream="Let connectors add keys to a request's block hashes.",
    ),
    Reliance(
        "describe block hashes to routers and peers",
        [
            Names("v1.core.kv_cache_utils", "DEFAULT_NONE_HASH_SEED"),
            Names(_CONFIG, "num_hash_lookahead_tokens", since=(0, 33)),
            Names("distributed.kv_events:BlockStored", "token_ids"),
            Names("distributed.kv_events:BlockStored", "lookahead_token_ids", since=(0, 33)),
        ],
        check=BY_NAME,
        upstream="Publish the parameters of the block hashes.",
    ),
    Reliance(
        "label each loaded adapter with its content",
        [Names("lora.worker_manager:WorkerLoRAManager", "_load_adapter _adapter_manager")],
        check="adapter_loads",
        upstream="Hash an adapter's content instead of its name and path.",
    ),
    Reliance(
        "notice changes of the weights and adapters",
        [
            Names(_WORKER, "execute_model sleep wake_up discard reload_weights reset_encoder_cache add_lora"),
            Names(_WORKER, "get_model get_draft_model execute_dummy_batch"),
            Names(_SCHEDULER, "encoder_cache_manager pause_state"),
            Names("v1.core.encoder_cache_manager:EncoderCacheManager", "cached freed"),
            Names(_CONFIG, "kv_transfer_config ec_transfer_config"),
            Names("config.parallel:ParallelConfig", "enable_eplb data_parallel_size is_moe_model"),
            Names("model_executor.layers.attention.attention:Attention", "kv_cache impl"),
            Names("lora.request:LoRARequest", "tensorizer_config_dict", until=(0, 31)),
        ],
        check=BY_NAME,
        upstream="Notify connectors of each change, with an identity of the new weights.",
    ),
    Reliance(
        "identify the files and settings that determine the KV",
        [
            Names(_MODEL, "revision _hf_config_revision hf_config using_transformers_backend original_max_model_len"),
            Names(_MODEL, "try_get_generation_config override_generation_config"),
            Names(_CONFIG, "mamba_config"),
            Names("config.load:LoadConfig", "load_format download_dir"),
            Names("config.speculative:SpeculativeConfig", "draft_load_config"),
            Names("config.multimodal:MultiModalConfig", "language_model_only"),
            Names("model_executor.model_loader.default_loader:DefaultModelLoader.get_all_weights", "secondary_weights"),
            Names("model_executor.layers.attention_layer_base:AttentionLayerBase", "get_attn_backend"),
            Names("model_executor.layers.mamba.abstract:MambaBase", "get_state_shape"),
        ],
        check=BY_NAME,
        upstream="Provide a fingerprint of everything that affects KV values.",
    ),
    Reliance(
        "refuse hits that would give wrong results",
        [
            Names(_CONFIG, "is_mm_encoder_only"),
            Names("envs", "VLLM_BATCH_INVARIANT"),
            Names(f"{_SPECS}:FullAttentionSpec", "non_causal", until=(0, 34)),
            Names(_REQUEST, "skip_reading_external_kv", since=(0, 34)),
            Names("config.aux_output:AuxOutputConfig", "object_key_prefix", since=(0, 36)),
        ],
        check=BY_NAME,
        upstream="Ask connectors for hits only where they are valid.",
    ),
    Reliance(
        "tell whether vLLM limits hits to the blocks whose routed experts it has",
        [
            Names(
                "distributed.aux_output_connector.connector:AuxOutputSchedulerConnector",
                "cap_external_hit",
                since=(0, 33),
            )
        ],
        check="token_records",
        upstream="Fixed in vLLM 0.33.",
    ),
    Reliance(
        "describe the pages of each KV cache group",
        [
            Names(f"{_SPECS}:KVCacheGroupSpec", "kv_cache_spec", until=(0, 34)),
            Names(f"{_SPECS}:UniformTypeKVCacheSpecs", "kv_cache_specs", until=(0, 34)),
            Names(f"{_SPECS}:KVCacheGroup", "kv_cache_specs manager_cls", since=(0, 35)),
            Names(f"{_SPECS}:AttentionSpec", "max_tp_shards"),
        ],
        check=BY_NAME,
        upstream="Give connectors a stable description of the KV cache.",
    ),
    Reliance(
        "store replicated KV heads once; otherwise each rank's copy is kept, with a warning",
        [Names("model_executor.layers.linear:QKVParallelLinear", "total_num_kv_heads")],
        check=NO_GUARD,
        upstream="Set max_tp_shards for all attention layers.",
        only="paged",
    ),
    Reliance(
        "label hits with their source in vLLM's metrics",
        [Names("v1.metrics.cache_hit_source:CacheHitSource", "HOST P2P", since=(0, 32))],
        check=BY_NAME,
        upstream="Export the labels with the connector interface.",
    ),
    Reliance(
        "leave a model runner unpatched if it calls the connector before it writes to pages",
        [
            Names(_RUNNER, "kv_connector"),
            Names("v1.worker.gpu.kv_connector:KVConnector", "handle_preemptions", since=(0, 36)),
        ],
        check=NO_GUARD,
        upstream="Fixed in vLLM 0.36, for GPUs.",
    ),
    Reliance(
        "share media whose uuid is its digest; otherwise it stays private, with a warning",
        [Names("multimodal.media.base:MediaWithBytes", "original_bytes")],
        check=NO_GUARD,
        upstream="Hash media by content even if it has a uuid.",
    ),
    Reliance(
        "tell the engine's own hits from other connectors' in the hit rate",
        [Names(_REQUEST, "prefill_stats")],
        check=NO_GUARD,
        upstream="Declare a request's prefill statistics stable.",
    ),
    Reliance(
        "read the hints that prefetch or retain a request's blocks",
        [
            Names("v1.kv_hints.protocol:KvHintsEnvelope", "actions message_id"),
            Names("v1.kv_hints.protocol:KvHintAction", "action_type action_version payload"),
        ],
        check=NO_GUARD,
        upstream="Declare the hints stable.",
    ),
    Reliance(
        "withdraw a page before vLLM reuses it",
        [Names("v1.core.block_pool:BlockPool", "_remove_cached_block_hashes")],
        check="block_pool",
        upstream="Let connectors observe the block pool synchronously, with page IDs.",
        only="paged",
    ),
    Reliance(
        "end a hit inside a block no later than vLLM's own could",
        [Names(_SCHEDULER, "prefill_chunk_alignment", since=(0, 36))],
        check=NO_GUARD,
        upstream="Apply the limit of a local hit to connectors' hits too.",
        only="paged",
    ),
    Reliance(
        "confirm that vLLM recomputes failed loads",
        [Names(_SCHEDULER, "recompute_kv_load_failures")],
        check="failure_policy",
        upstream="Let each connector choose its failure policy.",
        only="paged",
    ),
    Reliance(
        "read a step's metadata in the workers",
        [Names(f"{_CONNECTORS}.base:KVConnectorBase_V1", "_get_connector_metadata")],
        check=BY_NAME,
        upstream="Pass the metadata to start_load_kv.",
        only="paged",
    ),
    Reliance(
        "read the arguments of the connector's base class",
        [Names(f"{_CONNECTORS}.base:KVConnectorBase_V1", "_vllm_config _kv_transfer_config _kv_cache_config")],
        check=BY_NAME,
        upstream="Make them public.",
    ),
    Reliance(
        "refuse configurations that mislabel recurrent state or lose the workers' reports",
        [
            Names(f"{_MANAGERS}:MambaManager", "has_prefill_checkpoint_blocks", until=(0, 34)),
            Names("v1.executor.ray_executor", "RayDistributedExecutor", until=(0, 32)),
        ],
        check=BY_NAME,
        upstream="Fixed in vLLM 0.35.",
        only="paged",
    ),
    Reliance(
        "retain a drafter's window at a block boundary",
        [Names(_MANAGERS, "DFlashSlidingWindowManager", since=(0, 35))],
        check="cache_managers",
        upstream="Let connectors choose the positions of checkpoints.",
        only="paged",
    ),
    Reliance(
        "retain the windows at an answer's end",
        [
            Names(f"{_MANAGERS}:SingleTypeKVCacheManager", "num_cached_block req_to_blocks remove_skipped_blocks"),
            Names(f"{_MANAGERS}:SingleTypeKVCacheManager", "kv_cache_group_id max_admission_blocks_per_request"),
            Names(f"{_MANAGERS}:SingleTypeKVCacheManager", "_remove_blocks_in_range"),
        ],
        check=BY_NAME,
        upstream="Implement cache_blocks_on_free for sliding windows.",
        only="paged",
    ),
    Reliance(
        "save last copies before their pages are reused or the engine stops",
        [
            Names("v1.core.kv_cache_utils:FreeKVCacheBlockQueue", "insert_before_cached", since=(0, 35)),
            Names(_MANAGERS, "CircularBufferManager"),
            Names(f"{_MANAGERS}:MambaManager", "num_speculative_blocks"),
            Names("v1.executor.abstract:Executor", "shutdown"),
            Names("v1.executor.multiproc_executor:MultiprocExecutor", "is_failed"),
            Names(_CONFIG, "shutdown_timeout"),
            Names("v1.engine.core:EngineCore", "batch_queue"),
            Names("v1.engine.core:EngineCoreProc", "_handle_shutdown is_running"),
        ],
        check=BY_NAME,
        upstream="Expose the order of eviction, and tell connectors when a stop begins and before the workers stop.",
        only="paged",
    ),
    Reliance(
        "run an idle engine's request as soon as its load ends; otherwise it starts up to 2 ms later",
        [
            Names("v1.engine.core:EngineCore", "step_fn post_step"),
            Names("v1.engine.core:EngineCoreProc", "_process_engine_step"),
        ],
        check=NO_GUARD,
        upstream="Let a connector end the engine's pause between empty steps.",
        only="paged",
    ),
    Reliance(
        "pass a front end's stop signal on to its engine cores; otherwise their saves begin later",
        [
            Names("v1.engine.core_client:MPClient", "_finalizer"),
            Names("v1.engine.core_client:BackgroundResources", "engine_manager"),
        ],
        check=NO_GUARD,
        upstream="Let a front end tell connectors that it has begun to drain.",
        only="paged",
    ),
    Reliance(
        "keep the arena's registration from taking GPU memory that the engine needs",
        [
            Names(_RUNNER, "extensible_kv_cache", since=(0, 34)),
            Names("config.cache:CacheConfig", "enable_extensible_kv_cache", since=(0, 34)),
        ],
        check=BY_NAME,
        upstream="Let connectors reserve GPU memory.",
        only="paged",
    ),
    Reliance(
        "withhold GPU memory for that registration; otherwise the status shows an unregistered arena",
        [
            Names("v1.worker.gpu_worker", "measure_kv_cache_blocks", since=(0, 34)),
            Names(_WORKER, "_kv_cache_config", since=(0, 34)),
            Names("v1.engine.core", "plan_kv_cache", since=(0, 36)),
        ],
        check=NO_GUARD,
        upstream="Let connectors reserve GPU memory.",
        only="paged",
    ),
    Reliance(
        "report the node's tiers in vLLM's KV events; otherwise they are omitted, with a warning",
        [
            Names(_SCHEDULER, "kv_event_publisher"),
            Names("v1.core.kv_cache_manager:KVCacheManager", "take_events"),
            Names(f"{_CONNECTORS}.base:KVConnectorBase_V1", "take_events"),
        ],
        check=NO_GUARD,
        upstream="Show connectors the prefix cache's events, and let them publish while the engine is idle.",
        only="paged",
    ),
    Reliance(
        "load only the prefix that all KV cache groups can use",
        [
            Names(_OFFLOADING, "_lookup _maximal_prefix_lookup _sliding_window_lookup _events_tracker"),
            Names(_TIERING, "_maybe_process_finished_jobs _flush_pending_promotions"),
        ],
        check="load_plan",
        upstream="Let a tier look up a whole request.",
        only="offloading",
    ),
    Reliance(
        "find the position of each chunk",
        [Names("v1.kv_offload.base:ReqContext", "_offload_key_positions", until=(0, 35))],
        check="key_positions",
        upstream="Fixed in vLLM 0.36.",
        only="offloading",
    ),
    Reliance(
        "count the CPU pool's available slots",
        [
            Names(
                "v1.kv_offload.cpu.manager:CPUOffloadingManager",
                "_get_num_free_chunks _num_evictable_cache_chunks",
                until=(0, 35),
            )
        ],
        check="pool_pins",
        upstream="Fixed in vLLM 0.36.",
        only="offloading",
    ),
    Reliance(
        "keep a CPU pool that has no deleted block; otherwise every deletion empties it",
        [
            Names("v1.kv_offload.cpu.manager:CPUOffloadingManager", "_policy"),
            Names("v1.kv_offload.cpu.policies.lru:LRUCachePolicy", "chunks", since=(0, 32)),
        ],
        check=NO_GUARD,
        upstream="Let a tier remove given chunks from the CPU pool.",
        only="offloading",
    ),
    Reliance(
        "keep wrong KV out of the CPU pool, also after a cache reset",
        [
            Names(f"{_CONNECTORS}.offloading.scheduler", "OffloadingConnectorScheduler"),
            Names(_OFFLOADING, "_req_status"),
            Names(_OFFLOADING, "_jobs", until=(0, 32)),
            Names(_OFFLOADING, "_current_batch_jobs_to_flush", until=(0, 33)),
            Names(_TIERING, "_promotions_held", since=(0, 33)),
            Names("v1.kv_offload.base:OffloadingManager", "on_reset_flushed", since=(0, 33)),
            Names(f"{_SCHEDULER}.reset_prefix_cache", "reset_successful"),
        ],
        check=BY_NAME,
        upstream="Store only pages that their request still holds, and tell tiers whether a reset succeeded.",
        only="offloading",
    ),
    Reliance(
        "tell the versions of the tier interface apart",
        [
            Names(_TIERING, "secondary_tiers"),
            Names(_TIERING, "commit_hits", since=(0, 36)),
            Names("v1.kv_offload.tiering.base:JobResult", "deferred_release", since=(0, 34)),
            Names("v1.kv_offload.tiering.base", "SecondaryTierRequestContext", since=(0, 35)),
            Names("v1.kv_offload.tiering.base:SecondaryTierManager", "access_mode", since=(0, 35)),
            Names("v1.kv_offload.base", "StoreTrigger", since=(0, 35)),
            Names("v1.kv_offload.cpu.shared_offload_region", "REGION_SEGMENTS", since=(0, 34)),
            Names("config.cache:CacheConfig", "prefix_cache_retention_interval"),
        ],
        check=BY_NAME,
        upstream="Declare the tier interface stable.",
        only="offloading",
    ),
)
