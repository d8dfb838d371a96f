"""The models of the support table: the sizes of their published configurations, and how they are commonly served."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
from safetensors.numpy import save_file


@dataclass(frozen=True)
class Model:
    """A model to test. ``config`` overrides transformers' defaults for its type, and ``flags`` are for vLLM."""

    name: str
    config: dict[str, Any]
    ranks: int
    flags: str = ""
    drafter: dict[str, Any] = field(default_factory=dict)

    def write(self, folder: Path) -> list[str]:
        """Write the model's folder, with a placeholder for its weights. Returns its arguments of ``vllm serve``."""
        arguments = ["--model", write_model(folder / "model", self.config), "--tensor-parallel-size", str(self.ranks)]
        if self.drafter:
            drafter = {
                "method": "eagle3",
                "model": write_model(folder / "drafter", self.drafter),
                "num_speculative_tokens": 3,
            }
            arguments += ["--speculative-config", json.dumps(drafter)]
        return [*arguments, *self.flags.split(), "--skip-tokenizer-init"]


def write_model(folder: Path, config: dict[str, Any]) -> str:
    """Write a configuration and a placeholder for the weights. Return the folder's name."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps({"dtype": "bfloat16"} | config))
    save_file({"model.norm.weight": np.ones(64, np.float32)}, folder / "model.safetensors")
    return str(folder)


def _config(architecture: str, model_type: str, positions: int, **sizes: Any) -> dict[str, Any]:
    return {"architectures": [architecture], "model_type": model_type, "max_position_embeddings": positions, **sizes}


_LLAMA_70B: Final = _config(
    "LlamaForCausalLM", "llama", 131_072, num_hidden_layers=80, hidden_size=8192, intermediate_size=28_672,
    num_attention_heads=64, num_key_value_heads=8, vocab_size=128_256,
)  # fmt: skip
_LLAMA_8B: Final = _LLAMA_70B | {
    "num_hidden_layers": 32, "hidden_size": 4096, "intermediate_size": 14_336, "num_attention_heads": 32,
}  # fmt: skip
_EAGLE: Final = _LLAMA_8B | {"num_hidden_layers": 1, "draft_vocab_size": 32_000}
_QWEN3_235B: Final = _config(
    "Qwen3MoeForCausalLM", "qwen3_moe", 262_144, num_hidden_layers=94, hidden_size=4096, num_attention_heads=64,
    num_key_value_heads=4, head_dim=128, moe_intermediate_size=1536,
)  # fmt: skip
_GEMMA3_27B: Final = _config(
    "Gemma3ForCausalLM", "gemma3_text", 131_072, num_hidden_layers=62, hidden_size=5376, intermediate_size=21_504,
    num_attention_heads=32, num_key_value_heads=16, head_dim=128, sliding_window=1024,
)  # fmt: skip
_FP8: Final = {"quant_method": "fp8", "activation_scheme": "dynamic", "fmt": "e4m3", "weight_block_size": [128, 128]}
_DEEPSEEK_V32: Final = _config("DeepseekV32ForCausalLM", "deepseek_v32", 163_840)
_DEEPSEEK_V4: Final = _config(
    "DeepseekV4ForCausalLM", "deepseek_v4", 1_048_576, compress_ratios=[0, 0, *[4, 128] * 20, 4, 0],
    quantization_config=_FP8 | {"scale_fmt": "ue8m0"},
)  # fmt: skip
_QWEN35_397B: Final = _config(
    "Qwen3_5MoeForCausalLM", "qwen3_5_moe_text", 262_144, hidden_size=4096, num_hidden_layers=60,
    num_attention_heads=32, linear_num_value_heads=64, mamba_ssm_dtype="float32",
)  # fmt: skip
_NEMOTRON_H: Final = _config(
    "NemotronHForCausalLM", "nemotron_h", 131_072,
    hybrid_override_pattern="M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M-",
)  # fmt: skip

# The models of the recipes. Their sizes are from the copies of their configurations in ai-dynamo/aiconfigurator, and
# for Kimi from the tests of vLLM and of projects that serve it. Only DeepSeek's code needs its weights' quantization.
DEEPSEEK_V4_PRO: Final = _DEEPSEEK_V4 | {
    "num_hidden_layers": 61, "hidden_size": 7168, "num_attention_heads": 128, "moe_intermediate_size": 3072,
    "n_routed_experts": 384, "q_lora_rank": 1536, "o_groups": 16, "index_topk": 1024, "num_nextn_predict_layers": 1,
    "compress_ratios": [128, 128, *[4, 128] * 29, 4, 0],
}  # fmt: skip
GLM_52: Final = _config(
    "GlmMoeDsaForCausalLM", "glm_moe_dsa", 1_048_576, num_hidden_layers=78, hidden_size=6144, num_attention_heads=64,
    num_key_value_heads=64, kv_lora_rank=512, q_lora_rank=2048, qk_nope_head_dim=192, qk_rope_head_dim=64,
    v_head_dim=256, index_head_dim=128, index_n_heads=32, index_topk=2048, index_topk_freq=4, index_skip_topk_offset=3,
    indexer_types=["full"] * 2 + ["full", "shared", "shared", "shared"] * 19, num_nextn_predict_layers=1,
    first_k_dense_replace=3, moe_layer_freq=1, scoring_func="sigmoid", topk_method="noaux_tc",
)  # fmt: skip
_KIMI_FULL_LAYERS: Final = [*range(4, 93, 4), 93]
_KIMI_MLA: Final = {
    "hidden_size": 7168, "q_lora_rank": 1536, "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64,
    "v_head_dim": 128, "vocab_size": 163_840,
}  # fmt: skip
_KIMI_TEXT: Final = _config(
    "KimiLinearForCausalLM", "kimi_linear", 1_048_576, **_KIMI_MLA, num_hidden_layers=93, num_attention_heads=96,
    intermediate_size=33_792, num_experts=896, num_experts_per_token=16, num_shared_experts=2,
    moe_intermediate_size=3072, routed_expert_hidden_size=3584, first_k_dense_replace=1, hidden_act="situ",
    activation_situ_beta=4.0, activation_situ_linear_beta=25.0, latent_moe_use_norm=True, attn_res_block_size=12,
    mla_use_nope=True, mla_use_output_gate=True, dtype="bfloat16",
    linear_attn_config={
        "num_heads": 96, "head_dim": 128, "short_conv_kernel_size": 4, "use_full_rank_gate": True,
        "gate_lower_bound": -5.0, "full_attn_layers": _KIMI_FULL_LAYERS,
        "kda_layers": [layer for layer in range(1, 94) if layer not in _KIMI_FULL_LAYERS],
    },
)  # fmt: skip
KIMI_K3: Final = _config("KimiK3ForConditionalGeneration", "kimi_k3", 1_048_576, text_config=_KIMI_TEXT)
KIMI_K3_DSPARK: Final = _config(
    "K3DSparkModel", "k3_dspark", 1_048_576, **_KIMI_MLA, num_hidden_layers=5, intermediate_size=14_336,
    num_attention_heads=64, num_key_value_heads=64, num_target_layers=5, target_hidden_size=7168,
    target_num_hidden_layers=93, target_layer_ids=[2, 23, 47, 71, 89], mask_token_id=163_837, markov_rank=256,
)  # fmt: skip
_KIMI_INDEXER: Final = {
    "dsa_layers": _KIMI_FULL_LAYERS, "index_head_dim": 128, "index_num_heads": 32, "index_k_norm_type": "layernorm",
}  # fmt: skip
KIMI_K31: Final = _config(
    "KimiK31ForConditionalGeneration", "kimi_k31", 1_048_576, text_config=_KIMI_TEXT | {"dsa_config": _KIMI_INDEXER}
)
KIMI_K31_DSPARK: Final = KIMI_K3_DSPARK | {
    "num_attention_heads": 96, "num_key_value_heads": 96, "target_layer_ids": [75, 79, 83, 87, 91], "markov_rank": 512,
    "block_size": 7, "dflash_config": {"causal": True},
}  # fmt: skip
_MINIMAX_SPARSE_LAYERS: Final = [0] * 3 + [1] * 57
MINIMAX_M3: Final = _config(
    "MiniMaxM3SparseForCausalLM", "minimax_m3_vl_text", 1_048_576, moe_layer_freq=_MINIMAX_SPARSE_LAYERS,
    sparse_attention_config={"sparse_attention_freq": _MINIMAX_SPARSE_LAYERS}, partial_rotary_factor=0.5,
)  # fmt: skip
MINIMAX_M3_EAGLE: Final = _config(
    "LlamaForCausalLMEagle3", "llama", 1_048_576, num_hidden_layers=1, hidden_size=6144, num_attention_heads=64,
    num_key_value_heads=4, head_dim=128, vocab_size=200_064, draft_vocab_size=200_064,
)  # fmt: skip
"""An assumption: no copy of this configuration was found, so its one layer has the heads of its target."""
NEMOTRON_3_ULTRA: Final = _config(
    "NemotronHForCausalLM", "nemotron_h", 262_144, hidden_size=8192, num_attention_heads=64, num_key_value_heads=2,
    mamba_num_heads=256, mamba_head_dim=64, ssm_state_size=128, n_groups=8, mamba_ssm_cache_dtype="float32",
    n_routed_experts=512, num_experts_per_tok=22, moe_intermediate_size=5120, moe_latent_size=2048,
    moe_shared_expert_intermediate_size=10_240,
    hybrid_override_pattern="MEMEMEM*EMEMEM*EMEMEMEM*E" * 4 + "MEMEMEME",
)  # fmt: skip

MODELS: Final = [
    Model("Llama 3.3 70B", _LLAMA_70B, 8),
    Model("Llama 3.3 70B, fp8 KV", _LLAMA_70B, 4, "--kv-cache-dtype fp8"),
    Model("Llama 3.1 8B, EAGLE-3", _LLAMA_8B, 1, drafter=_EAGLE),
    Model("Qwen3-235B-A22B", _QWEN3_235B, 8),
    Model("gpt-oss-120b", _config("GptOssForCausalLM", "gpt_oss", 131_072), 4),
    Model("Gemma 3 27B", _GEMMA3_27B, 2),
    Model("DeepSeek-V3.2", _DEEPSEEK_V32, 8),
    Model("DeepSeek-V4-Flash", _DEEPSEEK_V4, 4, "--kv-cache-dtype fp8"),
    Model("Qwen3-Next-80B", _config("Qwen3NextForCausalLM", "qwen3_next", 262_144), 4),
    Model("Qwen3.5-35B-A3B", _config("Qwen3_5MoeForCausalLM", "qwen3_5_moe_text", 262_144), 1),
    Model("Qwen3.5-397B-A17B", _QWEN35_397B, 8),
    Model("Nemotron-H-8B", _NEMOTRON_H, 1),
]
