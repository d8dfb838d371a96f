# The models of tests/models/catalog.py with the defaults that transformers fills in.
# layouts: [block_tokens, block_bytes, window_tokens] of each layout that P2PKVConnector opens in tests/models/replica.py.
Qwen3-235B-A22B:
  tp: 8
  kv_dtype: auto
  layouts:
  - [64, 12320768, 0]
  config: {hidden_size: 4096, num_hidden_layers: 94, num_attention_heads: 64, num_key_value_heads: 4, use_sliding_window: false,
    model_type: qwen3_moe, head_dim: 128}
gpt-oss-120b:
  tp: 4
  kv_dtype: auto
  layouts:
  - [64, 2359296, 128]
  - [64, 2359296, 0]
  config:
    num_hidden_layers: 36
    hidden_size: 2880
    head_dim: 64
    num_attention_heads: 64
    num_key_value_heads: 8
    sliding_window: 128
    model_type: gpt_oss
    layer_types: [sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention, full_attention,
      sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention,
      full_attention, sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention, full_attention,
      sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention,
      full_attention, sliding_attention, full_attention, sliding_attention, full_attention, sliding_attention, full_attention,
      sliding_attention, full_attention]
Gemma 3 27B:
  tp: 2
  kv_dtype: auto
  layouts:
  - [64, 4718592, 1024]
  - [64, 4718592, 1024]
  - [64, 4718592, 1024]
  - [64, 4718592, 1024]
  - [64, 4194304, 1024]
  - [64, 4194304, 1024]
  - [64, 5242880, 0]
  config: {hidden_size: 5376, num_hidden_layers: 62, num_attention_heads: 32, num_key_value_heads: 16, head_dim: 128, sliding_window: 1024,
    model_type: gemma3_text}
DeepSeek-V3.2:
  tp: 8
  kv_dtype: auto
  layouts:
  - [64, 5012736, 0]
  config: {hidden_size: 7168, num_hidden_layers: 61, num_attention_heads: 128, num_key_value_heads: 128, kv_lora_rank: 512,
    qk_rope_head_dim: 64, index_head_dim: 128, head_dim: 64, model_type: deepseek_v32}
DeepSeek-V4-Flash:
  tp: 4
  kv_dtype: fp8
  layouts:
  - [64, 822272, 128]
  - [64, 784896, 128]
  - [256, 985664, 0]
  - [4, 860160, 8]
  - [8, 655360, 128]
  config:
    hidden_size: 4096
    num_hidden_layers: 43
    num_attention_heads: 64
    num_key_value_heads: 1
    head_dim: 512
    sliding_window: 128
    index_head_dim: 128
    model_type: deepseek_v4
    qk_rope_head_dim: 64
    compress_ratios: [0, 0, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128,
      4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 0]
Qwen3-Next-80B:
  tp: 4
  kv_dtype: auto
  layouts:
  - [320, 13172736, 1]
  - [320, 13172736, 1]
  - [320, 13172736, 1]
  - [320, 7864320, 0]
  config: {hidden_size: 2048, num_hidden_layers: 48, num_attention_heads: 16, num_key_value_heads: 2, head_dim: 256, linear_conv_kernel_dim: 4,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_num_key_heads: 16, linear_num_value_heads: 32, model_type: qwen3_next,
    full_attention_interval: 4}
Qwen3.5-35B-A3B:
  tp: 1
  kv_dtype: auto
  layouts:
  - [576, 10977280, 1]
  - [576, 10977280, 1]
  - [576, 10977280, 1]
  - [576, 11796480, 0]
  config: {hidden_size: 2048, num_hidden_layers: 40, num_attention_heads: 16, num_key_value_heads: 2, head_dim: 256, linear_conv_kernel_dim: 4,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_num_key_heads: 16, linear_num_value_heads: 32, model_type: qwen3_5_moe_text,
    full_attention_interval: 4}
Nemotron-H-8B:
  tp: 1
  kv_dtype: auto
  layouts:
  - [1088, 17022976, 1]
  - [1088, 17022976, 1]
  - [1088, 17022976, 1]
  - [1088, 17022976, 1]
  - [1088, 17022976, 1]
  - [1088, 17022976, 1]
  - [1088, 17825792, 0]
  config: {hidden_size: 4096, num_attention_heads: 32, num_key_value_heads: 8, head_dim: 128, ssm_state_size: 128, mamba_num_heads: 128,
    mamba_head_dim: 64, n_groups: 8, conv_kernel: 4, mamba_ssm_cache_dtype: float32, model_type: nemotron_h, hybrid_override_pattern: M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M-}
Qwen3.5-397B-A17B:
  tp: 8
  kv_dtype: auto
  layouts:
  - [576, 64020480, 1]
  - [576, 64020480, 1]
  - [576, 64020480, 1]
  - [576, 17694720, 0]
  config: {hidden_size: 4096, num_hidden_layers: 60, num_attention_heads: 32, num_key_value_heads: 2, head_dim: 256, linear_conv_kernel_dim: 4,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_num_key_heads: 16, linear_num_value_heads: 64, model_type: qwen3_5_moe_text,
    mamba_ssm_dtype: float32, full_attention_interval: 4}
DeepSeek-V3.2, fp8 KV:
  tp: 1
  kv_dtype: fp8
  layouts:
  - [64, 3076352, 0]
  config: {hidden_size: 7168, num_hidden_layers: 61, num_attention_heads: 128, num_key_value_heads: 128, kv_lora_rank: 512,
    qk_rope_head_dim: 64, index_head_dim: 128, head_dim: 64, model_type: deepseek_v32}
GLM-5.2:
  tp: 8
  kv_dtype: fp8
  layouts:
  - [64, 3452160, 0]
  config:
    hidden_size: 6144
    num_hidden_layers: 78
    num_attention_heads: 64
    num_key_value_heads: 64
    kv_lora_rank: 512
    qk_rope_head_dim: 64
    index_head_dim: 128
    head_dim: 64
    indexer_types: [full, full, full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared,
      full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared,
      full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared,
      full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared,
      full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared, full, shared, shared, shared]
    model_type: glm_moe_dsa
    index_topk_freq: 4
Nemotron 3 Ultra:
  tp: 8
  kv_dtype: auto
  layouts:
  - [2112, 101990400, 1]
  - [2112, 101990400, 1]
  - [2112, 101990400, 1]
  - [2112, 101990400, 1]
  - [2112, 25952256, 0]
  config: {hidden_size: 8192, num_attention_heads: 64, num_key_value_heads: 2, head_dim: 128, ssm_state_size: 128, mamba_num_heads: 256,
    mamba_head_dim: 64, n_groups: 8, conv_kernel: 4, mamba_ssm_cache_dtype: float32, model_type: nemotron_h, hybrid_override_pattern: MEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME}
DeepSeek-V4-Pro:
  tp: 1
  kv_dtype: fp8
  layouts:
  - [64, 1158656, 128]
  - [64, 1121280, 128]
  - [256, 1410928, 0]
  - [8, 1015808, 128]
  - [4, 1228800, 8]
  config:
    hidden_size: 7168
    num_hidden_layers: 61
    num_attention_heads: 128
    num_key_value_heads: 1
    head_dim: 512
    sliding_window: 128
    index_head_dim: 128
    model_type: deepseek_v4
    qk_rope_head_dim: 64
    compress_ratios: [128, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128,
      4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4, 128, 4,
      128, 4, 128, 4, 128, 4, 128, 4, 0]
Llama 3.3 70B:
  tp: 8
  kv_dtype: auto
  layouts:
  - [64, 20971520, 0]
  config: {hidden_size: 8192, num_hidden_layers: 80, num_attention_heads: 64, num_key_value_heads: 8, head_dim: 128, model_type: llama}
Llama 3.3 70B, fp8 KV:
  tp: 4
  kv_dtype: fp8
  layouts:
  - [64, 10485760, 0]
  config: {hidden_size: 8192, num_hidden_layers: 80, num_attention_heads: 64, num_key_value_heads: 8, head_dim: 128, model_type: llama}
Llama 3.1 8B, EAGLE-3:
  tp: 1
  kv_dtype: auto
  layouts:
  - [64, 8650752, 0]
  config: {hidden_size: 4096, num_hidden_layers: 32, num_attention_heads: 32, num_key_value_heads: 8, head_dim: 128, model_type: llama}
  drafter: {hidden_size: 4096, num_hidden_layers: 1, num_attention_heads: 32, num_key_value_heads: 8, head_dim: 128, model_type: llama}
