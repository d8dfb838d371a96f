"""Lists the server arguments of the supported SGLang versions that are known not to affect KV values.

Any other argument counts, including one that a newer SGLang or a plugin adds. The names are spelled out, because a
pattern would also match arguments that have not been reviewed.
"""

from __future__ import annotations

from typing import Final

_BY_REASON: Final = {
    "covered by another layout field": """
        hicache_mem_layout tp_size dcp_size pp_size attn_dp_size attn_cp_size page_size disable_hybrid_swa_memory
        weight_version enable_dp_attention""",
    "name or load the model's files, whose content counts": """
        lora_paths model_path load_format trust_remote_code revision modelopt_checkpoint_save_path
        modelopt_export_path startup_weight_load_mode custom_weight_loader weight_loader_disable_mmap
        weight_loader_prefetch_checkpoints weight_loader_prefetch_num_threads weight_loader_drop_cache_after_load
        remote_instance_weight_loader_seed_instance_ip remote_instance_weight_loader_seed_instance_service_port
        remote_instance_weight_loader_send_weights_group_ports remote_instance_weight_loader_backend
        remote_instance_weight_loader_start_seed_via_transfer_engine engine_info_bootstrap_port modelexpress_config
        download_dir model_checksum delete_ckpt_after_loading checkpoint_engine_wait_weights_before_ready
        weight_cache_mode weight_cache_socket weight_cache_timeout weight_cache_transport tokenizer_path
        speculative_draft_model_path speculative_draft_model_revision speculative_draft_load_format""",
    "processes, and the placement of weights and work": """
        base_gpu_id gpu_id_step watchdog_timeout soft_watchdog_timeout sleep_on_idle use_ray custom_sigquit_handler
        numa_node gc_threshold gc_freeze_on_idle_secs cpu_offload_gb offload_group_size offload_num_in_group
        offload_prefetch_step offload_mode ple_offload_embedding ple_offload_dir engram_config nccl_port
        dist_timeout dist_init_addr gated_launch_port nnodes node_rank pp_max_micro_batch_size pp_async_batch_depth
        dp_size load_balance_method moe_dp_size dwdp_size dcp_comm_backend dcp_replicate_q_proj enable_prefill_cp
        cp_strategy enable_cp_decode_attn_tp enable_dp_attention_local_control_broadcast enable_dp_lm_head
        enable_tp_lm_head_all_to_all lm_head_vp_size enable_attn_tp_input_scattered enable_shared_experts_attn_tp
        shared_experts_tp_size shared_experts_dwdp_size enable_dense_mlp_attn_tp dense_dwdp_size enable_layernorm_sp
        layernorm_sp_min_tokens enable_megamoe_for_layernorm_sp disable_attn_tp_gather enable_p2p_check ep_size
        moe_dense_tp_size ep_join_rank_offset elastic_ep_initial_size max_ep_size gc_freeze_after_batches
        gc_freeze_every_batches pp_transport_backend""",
    "affect only how the model's output is processed": """
        random_seed mlx_enable_sampling enable_fp32_lm_head enable_custom_logit_processor enable_watermark
        watermark_algorithm watermark_config watermark_key watermark_key_b watermark_context_window
        watermark_mixing_probability watermark_max_probability watermark_default_enabled watermark_enforce_all
        watermark_keys watermark_ngram_len watermark_num_candidates watermark_context_history_size
        watermark_skip_first_ngram_calls enable_return_hidden_states return_hidden_states_mode
        enable_return_aux_hidden_states aux_hidden_state_capture return_aux_hidden_state_layer_ids
        enable_return_routed_experts enable_return_indexer_topk enable_prefill_weight_versions
        sampling_mask_max_tokens sampling_backend grammar_backend disable_normalize_embedding
        disable_outlines_disk_cache""",
    "roles and transports of disaggregated serving": """
        decoupled_spec_bind_endpoint decoupled_spec_connect_endpoints decoupled_spec_rank disaggregation_mode
        disaggregation_decode_allocation_policy disaggregation_decode_first_token_stream
        disaggregation_transfer_backend disaggregation_enable_kv_checksum disaggregation_bootstrap_port
        disaggregation_ib_device disaggregation_max_top_logprobs_num disaggregation_decode_enable_radix_cache
        disaggregation_decode_radix_cache_prompt_only disaggregation_decode_enable_offload_kvcache
        disaggregation_decode_retraction_backup num_reserved_decode_tokens disaggregation_decode_extra_slots
        disaggregation_decode_polling_interval enable_pd_role_switch optimistic_prefill_attempts
        encoder_transfer_backend encoder_urls encoder_bootstrap_port encoder_register_urls
        enable_adaptive_dispatch_to_encoder disaggregation_decode_host_receive_threshold enable_pdmux
        pdmux_config_path sm_group_num disaggregation_decode_admission_cap
        disaggregation_decode_admission_max_wait_ms""",
    "kernels, graphs and collectives, which affect only speed and rounding": """
        enable_tf32_matmul enable_lean_attention enable_nvidia_megakernel enable_amd_monokernel
        fp8_gemm_runner_backend fp4_gemm_runner_backend bf16_gemm_backend enable_flashmla_prefill_token_packing
        dsa_triton_union dsa_paged_mqa_logits_backend dsa_topk_backend disable_flashinfer_autotune
        flashinfer_autotune_skip_ops triton_attention_num_kv_splits triton_attention_split_tile_size
        flashinfer_mla_disable_ragged enable_fused_qk_norm_rope enable_dsa_fused_indexer cuda_graph_config
        cuda_graph_backend_decode cuda_graph_backend_prefill cuda_graph_max_bs_decode cuda_graph_max_bs_prefill
        cuda_graph_max_seq_len_prefill cuda_graph_bs_decode cuda_graph_bs_prefill cuda_graph_prefill_max_context
        disable_prefill_cuda_graph disable_decode_cuda_graph disable_cuda_graph disable_cuda_graph_padding
        enable_profile_cuda_graph cuda_graph_persistence cuda_graph_persistence_config enable_cudagraph_gc
        debug_cuda_graph enable_torch_compile enable_torch_compile_debug_mode torch_compile_max_bs
        enable_layerwise_nvtx_marker enable_nccl_nvls enable_symm_mem disable_custom_all_reduce enable_mscclpp
        enable_torch_symm_mem pre_warm_nccl boundary_reduction enforce_disable_flashinfer_allreduce_fusion
        flashinfer_allreduce_fusion_backend enable_aiter_allreduce_fusion disable_aiter_allreduce_fusion_in_prefill
        disable_aiter_allreduce_fusion_in_decode enable_two_batch_overlap enable_single_batch_overlap
        tbo_token_distribution_threshold mm_attention_backend triton_attention_reduce_in_fp32
        enable_flashinfer_allreduce_fusion""",
    "scheduling, memory and caches": """
        enable_memory_saver enable_weights_cpu_backup enable_draft_weights_cpu_backup dllm_fdfo
        radix_eviction_policy _radix_eviction_policy_explicitly_set radix_eviction_policy_config disable_radix_cache
        enable_session_radix_cache enable_hierarchical_cache hicache_host_memory_mode hicache_ratio hicache_size
        hicache_host_memory_fraction hicache_write_policy hicache_io_backend hicache_storage_backend
        hicache_storage_prefetch_policy hicache_storage_backend_extra_config
        hicache_storage_prefetch_retry_poll_interval hicache_storage_prefetch_retry_max_attempts
        hicache_storage_head_partition hicache_storage_layer_partition enable_unified_cache_external_linker
        unified_cache_external_linker_backend unified_cache_external_linker_config enable_linker_mla_dedup
        enable_hi_engram hi_engram_config enable_lmcache lmcache_config_file enable_flexkv flexkv_config_file
        mem_fraction_static max_running_requests max_running_requests_cap _max_running_requests_explicitly_set
        max_queued_requests max_total_tokens chunked_prefill_size prefill_decode_interval
        prefill_decode_interval_min_bs enable_dynamic_chunking max_prefill_tokens prefill_max_requests
        schedule_policy shortest_prefill_aging_factor uniboost_gamma enable_uniboost_gamma_ada
        enable_priority_scheduling disable_priority_preemption default_priority_value
        abort_on_priority_when_disabled schedule_low_priority_values_first priority_scheduling_preemption_threshold
        retraction_policy schedule_conservativeness swa_full_tokens_ratio _swa_full_tokens_ratio_explicitly_set
        swa_prefix_tails disable_chunked_prefix_cache disable_overlap_schedule num_continuous_decode_steps
        scheduler_recv_interval enable_mixed_chunk max_mamba_cache_size mamba_full_memory_ratio
        enable_prefill_delayer prefill_delayer_max_delay_passes prefill_delayer_token_usage_low_watermark
        prefill_delayer_forward_passes_buckets prefill_delayer_wait_seconds_buckets prefill_delayer_queue_min_ratio
        prefill_delayer_max_delay_ms prefill_delayer_mode prefill_delayer_fill_ratio prefill_delayer_stall_ticks
        prefill_delayer_ttft_ticks prefill_delayer_kv_high_watermark min_free_slots_delay
        max_mm_patch_tokens_per_request max_prefill_mm_patch_tokens prefill_chunk_share_min_tokens
        shortest_prefill_small_bypass_tokens shortest_prefill_age_cap_s shortest_prefill_hard_age_cap_s
        hicache_mamba_size""",
    "kernels for recurrent state, and the positions of its checkpoints": """
        mamba_backend mamba_max_states_per_path hybrid_cache_checkpoints_level mamba_cache_philox_rounds
        mamba_radix_cache_strategy uses_mamba_radix_cache decode_state_free_radix_default mamba_track_interval
        int8_mamba_ckpt_size linear_attn_backend linear_attn_decode_backend linear_attn_prefill_backend
        linear_attn_verify_backend hybrid_cache_checkpoint_policy""",
    "kernels and placement of experts": """
        enable_fused_moe_sum_all_reduce moe_a2a_backend deepep_v2_mode moe_runner_backend
        _moe_runner_backend_explicitly_set deepep_mode fuseep_mode flashinfer_a2a_dispatch_type
        ep_num_redundant_experts init_expert_location enable_eplb eplb_algorithm eplb_rebalance_num_iterations
        eplb_rebalance_layers_per_chunk eplb_min_rebalancing_utilization_threshold expert_distribution_recorder_mode
        expert_distribution_recorder_buffer_size expert_balancedness_report_mode deepep_config
        enable_elastic_expert_backup mooncake_ib_device enable_waterfill elastic_ep_scale_timeout
        elastic_ep_retiree_lifecycle elastic_ep_reuse_cuda_graph disable_flashinfer_cutlass_moe_fp4_allgather
        disable_shared_experts_fusion enable_paged_experts paged_experts_num_resident paged_experts_host_memory_gb
        kt_cpuinfer kt_threadpool_count mscclpp_mode mscclpp_ep_layout disable_flash_rebalance""",
    "limits and kernels of adapters, whose content keys cover": """
        enable_lora enable_lora_overlap_loading max_lora_rank lora_target_modules max_host_loras max_device_loras
        device_lora_eviction_policy lora_backend max_lora_chunk_size lora_use_virtual_experts lora_strict_loading
        lora_drain_wait_threshold max_loaded_loras max_loras_per_batch lora_eviction_policy""",
    "the API, and input tokens and media, which keys cover": """
        enable_broadcast_mm_inputs_process enable_prefix_mm_cache mm_enable_dp_encoder mm_processor_worker_num
        mm_io_worker_num allowed_media_domains allow_private_media_hosts allowed_local_media_paths
        media_url_max_file_size_mb media_url_timeout allow_local_media_files mm_preprocess_cache_size_mb
        limit_mm_data_per_request enable_mm_global_cache mm_global_cache_backend mm_feature_transport
        inkling2_tool_call_author_name_mode enable_response_store tokenizer_mode tokenizer_backend
        tokenizer_worker_num detokenizer_worker_num skip_tokenizer_init host port fastapi_root_path
        enable_http_worker_reuseport grpc_mode grpc_port grpc_response_timeout_secs grpc_worker_threads sidecar
        sidecar_args skip_server_warmup warmups checkpoint_prepare_on_startup enable_http2
        http2_max_concurrent_streams http2_initial_connection_window_size ssl_keyfile ssl_certfile ssl_ca_certs
        ssl_keyfile_password enable_ssl_refresh api_key admin_api_key served_model_name chat_template
        trust_request_chat_template hf_chat_template_name completion_template file_storage_path enable_cache_report
        return_input_ids return_output_ids reasoning_parser default_chat_template_kwargs strip_thinking_cache
        enable_strict_thinking tool_call_parser tool_server sampling_defaults asr_max_buffer_seconds
        asr_max_concurrent_sessions preferred_sampling_params allow_auto_truncate stream_interval batch_notify_size
        stream_response_default_include_usage incremental_streaming_output enable_streaming_session
        constrained_json_whitespace_pattern constrained_json_disable_any_whitespace
        constrained_json_max_whitespace_cnt enable_dynamic_batch_tokenizer dynamic_batch_tokenizer_batch_size
        dynamic_batch_tokenizer_batch_timeout enable_tokenizer_batch_encode disable_tokenizer_batch_decode
        smg_grpc_mode
        uocr_max_page_tokens mm_decode_slots mm_preprocess_cache_admission mm_feature_shm_budget_mb ssl_port
        ssl_client_auth ssl_allowed_client_identities plaintext_listener_routes""",
    "logs, metrics and checks that only read": """
        log_level log_level_http log_requests log_requests_level log_requests_format log_requests_target
        log_schedule_decisions uvicorn_access_log_exclude_prefixes crash_dump_folder enable_metrics
        enable_mfu_metrics enable_metrics_for_all_schedulers load_snapshot_publish_interval
        tokenizer_metrics_custom_labels_header tokenizer_metrics_allowed_custom_labels extra_metric_labels
        bucket_time_to_first_token bucket_inter_token_latency bucket_e2e_request_latency prompt_tokens_buckets
        generation_tokens_buckets gc_warning_threshold_secs decode_log_interval enable_request_time_stats_logging
        kv_events_config load_publish_endpoint enable_forward_pass_metrics forward_pass_metrics_worker_id
        forward_pass_metrics_ipc_name enable_trace trace_modules otlp_traces_endpoint otlp_service_name
        export_metrics_to_file export_metrics_to_file_dir stat_loggers kv_canary kv_canary_real_data
        kv_canary_sweep_interval debug_tensor_dump_output_folder debug_tensor_dump_layers
        debug_tensor_dump_input_file msprobe_dump_config show_time_cost smg_http_sidecar_port metrics_server_port""",
    "affect which tokens are proposed, but not the draft model's KV for a given text": """
        speculative_boundary_reduction speculative_num_steps speculative_eagle_topk speculative_num_draft_tokens
        speculative_dflash_block_size speculative_domino_candidate_pool_size speculative_dfly_block_size
        speculative_dspark_block_size speculative_dspark_sps_table_path speculative_dspark_confidence_sts_path
        speculative_dspark_align_verify_tokens_to_graph_tier speculative_accept_threshold_single
        speculative_accept_threshold_acc speculative_use_rejection_sampling speculative_use_block_verification
        speculative_token_map speculative_attention_mode speculative_dsa_topk_backend
        speculative_dspark_lm_head_dtype speculative_moe_runner_backend
        _speculative_moe_runner_backend_explicitly_set speculative_moe_a2a_backend
        _speculative_draft_quantization_explicitly_set speculative_adaptive speculative_adaptive_config
        spec_trace_dir speculative_ngram_min_bfs_breadth speculative_ngram_max_bfs_breadth
        speculative_ngram_match_type speculative_ngram_max_trie_depth speculative_ngram_capacity
        speculative_ngram_external_corpus_path speculative_ngram_external_sam_budget
        speculative_ngram_external_corpus_max_tokens speculative_clover_accept_rule speculative_clover_accept_ratio
        speculative_clover_accept_delta speculative_token_map_record speculative_token_map_record_path
        speculative_token_map_size""",
}
HARMLESS_ARGUMENTS: Final = frozenset(name for names in _BY_REASON.values() for name in names.split())

HARMLESS_VALUES: Final = {
    "device": ("cpu", "cuda"),  # the GPU's architecture and the attention backend tell these apart
    "ep_dispatch_algorithm": ("static", "dynamic", "lp"),  # "fake" routes tokens to random experts
}
"""Values that are equivalent to the default, of arguments that count."""

HARMLESS_LOADER_OPTIONS: Final = (
    "enable_multithread_load", "num_threads", "max_inflight_bytes", "enable_gds", "distributed", "concurrency",
    "memory_limit",
)  # fmt: skip
"""The keys of ``--model-loader-extra-config`` that affect only the speed of loading."""
