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
        arguments = ["--model", _write(folder / "model", self.config), "--tensor-parallel-size", str(self.ranks)]
        if self.drafter:
            drafter = {
                "method": "eagle3",
                "model": _write(folder / "drafter", self.drafter),
                "num_speculative_tokens": 3,
            }
            arguments += ["--speculative-config", json.dumps(drafter)]
        return [*arguments, *self.flags.split(), "--skip-tokenizer-init"]


def _write(folder: Path, config: dict[str, Any]) -> str:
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
_NEMOTRON_H: Final = _config(
    "NemotronHForCausalLM", "nemotron_h", 131_072,
    hybrid_override_pattern="M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M*-M-M-M-M-M-",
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
    Model("Nemotron-H-8B", _NEMOTRON_H, 1),
]
