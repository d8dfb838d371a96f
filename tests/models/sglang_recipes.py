"""The SGLang configurations that AgentX and Dynamo publish, with the settings that can reach the KV cache or a linker.

AgentX's are those of SemiAnalysisAI/InferenceX at commit 843c6254, in the same places as vLLM's. Dynamo's are the rows
of ``recipes/README.md`` in ai-dynamo/dynamo at commit bb3100e6.

Left out are the settings of HiCache, weights, expert kernels, collectives, CUDA graphs, concurrency and the API server,
and the variables that fake a drafter's acceptance rate. Settings that SGLang has renamed have their present names:
``--mamba-scheduler-strategy`` is ``--mamba-radix-cache-strategy``, ``--enable-dp-attention`` with ``--dp-size`` is
``--attn-dp-size``, and the backends ``nsa`` and ``compressed`` are ``dsa`` and ``dsv4``.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from tests.models import catalog

_QWEN_TEXT: Final = {
    "model_type": "qwen3_5_moe_text", "max_position_embeddings": 262_144, "num_hidden_layers": 8, "hidden_size": 4096,
    "num_attention_heads": 32, "num_key_value_heads": 2, "head_dim": 256, "linear_num_key_heads": 16,
    "linear_num_value_heads": 64, "linear_key_head_dim": 128, "linear_value_head_dim": 128, "num_experts": 512,
    "full_attention_interval": 4, "mtp_num_hidden_layers": 1, "moe_intermediate_size": 1024,
}  # fmt: skip
MODELS: Final = {
    "Qwen3.5": {
        "architectures": ["Qwen3_5MoeForConditionalGeneration"], "model_type": "qwen3_5_moe", "text_config": _QWEN_TEXT,
    },
    "Qwen3.8": _QWEN_TEXT | {"architectures": ["Qwen3_5MoeForCausalLM"]},
    "Qwen4": {  # in no recipe, but the only model with side states
        "architectures": ["Qwen4ExpForConditionalGeneration"], "model_type": "qwen4_exp",
        "text_config": _QWEN_TEXT | {
            "model_type": "qwen4_exp_text", "ple_layer_ids": [2], "eos_token_id": 1, "indexer_n_heads": 4,
            "indexer_kv_heads": 1, "indexer_head_dim": 128, "indexer_budget": 2048, "indexer_compress_ratio": 4,
            "partial_rotary_factor": 0.25,
        },
    },
    "GLM-5": catalog.GLM_52 | {"num_hidden_layers": 4, "indexer_types": ["full"] * 4, "index_topk_freq": 1},
    "GLM-5.2": catalog.GLM_52 | {"num_hidden_layers": 10, "indexer_types": catalog.GLM_52["indexer_types"][:10]},
    "DeepSeek-V4": catalog.DEEPSEEK_V4_PRO | {
        "num_hidden_layers": 5, "compress_ratios": [128, 128, 4, 128, 4, 0], "sliding_window": 128, "head_dim": 512,
        "qk_rope_head_dim": 64, "index_head_dim": 128, "index_n_heads": 64, "num_key_value_heads": 1,
    },
    "DeepSeek-R1": {
        "architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", "num_hidden_layers": 4,
        "max_position_embeddings": 163_840,
    },
    "Nemotron 3": catalog.NEMOTRON_3_ULTRA | {"hybrid_override_pattern": "ME*EME*E", "mamba_num_heads": 128},
}  # fmt: skip
"""Each model's configuration, with only its first layers. Qwen3.8 is assumed to have the layers of Qwen3.5."""


@dataclass(frozen=True)
class Command:
    """One server of a recipe. ``environ`` has words of the form ``NAME=value``."""

    model: str
    flags: str = ""
    environ: str = ""
    gpu: str = ""

    def but(self, *flags: str, environ: str = "") -> Command:
        """Return a command with more flags and variables."""
        return replace(self, flags=" ".join([*self.flags.split(), *flags]), environ=f"{self.environ} {environ}".strip())

    def on(self, *sizes: int) -> list[Command]:
        """Return one command for each tensor-parallel size."""
        return [self.but(f"--tp-size={size}") for size in sizes]

    @property
    def is_decoder(self) -> bool:
        return _DECODE in self.flags

    def with_prefix_cache(self) -> Command:
        """Return a decoder that keeps a prefix cache, which none of the published ones does."""
        flags = self.flags.replace(_NO_CACHE, "").replace("=no_buffer", "=extra_buffer")
        return replace(self, flags=flags).but("--disaggregation-decode-enable-radix-cache")


@dataclass(frozen=True)
class Recipe:
    """A published configuration, under its name at the source, with its distinct commands."""

    name: str
    gpu: str
    commands: list[Command]

    @property
    def servers(self) -> list[Command]:
        return [replace(command, gpu=SIMULATED_GPU[self.gpu]) for command in self.commands]


SIMULATED_GPU: Final = {
    **dict.fromkeys(("H100", "H200"), "H200"),
    **dict.fromkeys(("B200", "B300", "GB200", "GB300"), "B200"),
    **dict.fromkeys(("MI300X", "MI325X", "MI355X"), "MI355X"),
}
_PREFILL: Final = "--disaggregation-mode=prefill"
_DECODE: Final = "--disaggregation-mode=decode"
_NO_CACHE: Final = "--disable-radix-cache"
_FP8: Final = "--kv-cache-dtype=fp8_e4m3"
_DRAFT_TOKENS: Final = "--speculative-num-steps=3 --speculative-eagle-topk=1 --speculative-num-draft-tokens=4"
_EAGLE: Final = f"--speculative-algorithm=EAGLE {_DRAFT_TOKENS}"
_NEXTN: Final = f"--speculative-algorithm=NEXTN {_DRAFT_TOKENS}"
_PREFILL_CP: Final = "--enable-prefill-cp --cp-strategy=interleave"
_FP4_DECODER: Final = "SGLANG_MOE_NVFP4_DISPATCH=1 SGLANG_NVFP4_CKPT_FP8_NEXTN_MOE=1"


def _dp(size: int) -> str:
    return f"--tp-size={size} --attn-dp-size={size}"


def _qwen() -> list[Recipe]:
    plain = Command("Qwen3.5", f"{_FP8} --mamba-ssm-dtype=bfloat16")
    hopper = plain.but("--attention-backend=flashinfer", "--tp-size=8")
    blackwell = plain.but("--attention-backend=trtllm_mha")
    drafted = blackwell.but(_NEXTN)
    tracked = drafted.but("--mamba-radix-cache-strategy=extra_buffer", "--mamba-track-interval=8192")
    replayed = drafted.but(
        "--mamba-radix-cache-strategy=extra_buffer_lazy --mamba-track-interval=1048576",
        "--enable-linear-replayssm-spec --linear-replayssm-cache-len=16",  # SGLang 1.0.1 rejects the recipe's 8
    )
    prefill = blackwell.but(_PREFILL, "--mamba-radix-cache-strategy=extra_buffer", "--mamba-track-interval=2048")
    decode = drafted.but(_DECODE, _NO_CACHE, "--mamba-radix-cache-strategy=no_buffer", environ=_FP4_DECODER)
    amd = plain.but("--attention-backend=aiter", "--page-size=16", _EAGLE, environ="SGLANG_USE_AITER_UNIFIED_ATTN=1")
    mi300x = Command("Qwen3.5", f"--attention-backend=aiter --mamba-ssm-dtype=bfloat16 {_EAGLE}")
    return [
        # InferenceX lists this configuration, but has removed its script. This is that of its successor, without MTP.
        Recipe("qwen3.5-fp8-h100-sglang-agentic", "H100", [hopper]),
        Recipe("qwen3.5-fp8-h100-sglang-agentic-mtp", "H100", [hopper.but(_EAGLE)]),
        Recipe("qwen3.5-fp8-h200-sglang-agentic-mtp", "H200", [hopper.but(_EAGLE)]),
        Recipe("qwen3.5-fp8-h200-sglang-agentic-hicache-mtp", "H200", [hopper.but(_EAGLE)]),
        Recipe("qwen3.5-fp8-b200-sglang-agentic-mtp", "B200", drafted.on(4, 8)),
        Recipe("qwen3.5-fp4-b200-sglang-agentic-mtp", "B200", drafted.on(2, 4)),
        Recipe("qwen3.5-fp8-b300-sglang-agentic-mtp", "B300", drafted.on(2, 4)),
        Recipe("qwen3.5-fp4-b300-sglang-agentic-mtp", "B300", drafted.on(2, 4)),
        Recipe("qwen3.5-fp8-b300-sglang-agentic-power-ab", "B300", drafted.on(2)),
        Recipe("qwen3.5-fp4-b300-sglang-agentic-power-ab", "B300", drafted.on(2)),
        Recipe("qwen3.5-fp4-gb200-dynamo-sglang-agentic-mtp", "GB200", [*tracked.on(4), *replayed.on(2)]),
        Recipe("qwen3.5-fp4-gb300-dynamo-sglang-agentic-agg", "GB300", tracked.on(2)),
        Recipe(
            "qwen3.5-fp4-gb300-dynamo-sglang-agentic-disagg",
            "GB300",
            [*prefill.but(_NEXTN).on(2), *prefill.on(4), *decode.on(2, 4)],
        ),
        Recipe("qwen3.5-fp8-mi300x-sglang-agentic-mtp", "MI300X", mi300x.on(8)),
        Recipe("qwen3.5-fp8-mi325x-sglang-agentic-mtp", "MI325X", amd.on(2, 4, 8)),
        Recipe("qwen3.5-fp4-mi355x-sglang-agentic-mtp", "MI355X", amd.on(2, 4)),
    ]


def _glm() -> list[Recipe]:
    plain = Command("GLM-5.2", f"{_FP8} {_EAGLE}")
    trtllm = plain.but("--dsa-prefill-backend=trtllm --dsa-decode-backend=trtllm")
    prefill = trtllm.but(_PREFILL)
    decode = trtllm.but(_DECODE, _NO_CACHE, environ=_FP4_DECODER)
    decoders = [*decode.on(4), decode.but(_dp(16))]
    split = plain.but(_PREFILL, _PREFILL_CP, "--tp-size=8 --attn-cp-size=8 --enable-dsa-cache-layer-split")
    hopper_decode = plain.but(_DECODE, _NO_CACHE, _dp(8), "--dsa-decode-backend=flashmla_kv")
    amd = plain.but("--dsa-prefill-backend=tilelang --dsa-decode-backend=tilelang")
    five_steps = "--speculative-num-steps=5 --speculative-num-draft-tokens=6"
    return [
        Recipe("glm5.2-fp8-h200-dynamo-sglang-agentic-mtp-2p2d", "H200", [split, hopper_decode]),
        Recipe("glm5.2-fp4-b200-sglang-agentic-mtp", "B200", plain.on(8)),
        Recipe("glm5.2-fp4-b300-sglang-agentic-mtp", "B300", plain.on(8)),
        Recipe("glm5.2-fp4-gb200-dynamo-sglang-agentic-agg", "GB200", trtllm.on(8)),
        Recipe("glm5.2-fp4-gb200-dynamo-sglang-agentic-mtp-agg", "GB200", trtllm.on(8)),
        Recipe("glm5.2-fp4-gb200-dynamo-sglang-agentic-disagg", "GB200", [*prefill.on(4), *decode.on(4)]),
        Recipe("glm5.2-fp4-gb200-dynamo-sglang-agentic-mtp", "GB200", [prefill.but(_dp(8)), *decoders]),
        Recipe("glm5.2-fp4-gb300-dynamo-sglang-agentic-agg", "GB300", trtllm.on(8)),
        Recipe(
            "glm5.2-fp4-gb300-dynamo-sglang-agentic-disagg",
            "GB300",
            [prefill.but(_dp(4)), prefill.but(_dp(8)), *decoders],
        ),
        Recipe("glm5.2-fp8-mi325x-sglang-agentic-mtp", "MI325X", amd.but("--kv-cache-dtype=bfloat16").on(8)),
        Recipe("glm5.2-fp4-mi355x-sglang-agentic-mtp", "MI355X", amd.but(five_steps).on(4, 8)),
    ]


def _deepseek() -> list[Recipe]:
    plain = Command("DeepSeek-V4", _EAGLE, "SGLANG_OPT_UNIFIED_CACHE_FREE_OUT_OF_WINDOW_SLOTS=1")
    fp4 = plain.but("--enable-deepseek-v4-fp4-indexer")
    named = plain.but("--attention-backend=dsv4 --page-size=256")
    prefill = plain.but(_PREFILL, _dp(8), environ="SGLANG_DSV4_MHC_PREWARM=1 SGLANG_OPT_USE_CUSTOM_ALL_REDUCE_V2=1")
    decode = plain.but(_DECODE)
    amd = named.but(_FP8, environ="SGLANG_HACK_FLASHMLA_BACKEND=unified_kv_triton")
    amd_roles = [amd.but(role, ranks) for role in (_PREFILL, _DECODE) for ranks in ("--tp-size=8", _dp(8))]
    return [
        Recipe("dsv4-fp8-h200-dynamo-sglang-agentic-agg", "H200", plain.on(8)),
        Recipe("dsv4-fp4-b200-sglang-agentic-hicache-mtp", "B200", [*fp4.on(8), fp4.but(_dp(8))]),
        Recipe(
            "dsv4-fp4-b300-sglang-agentic-hicache-mtp", "B300", [*named.on(4, 8), named.but(_dp(4)), named.but(_dp(8))]
        ),
        Recipe("dsv4-fp4-gb300-dynamo-sglang-agentic-agg", "GB300", plain.on(4)),
        Recipe("dsv4-fp4-gb300-dynamo-sglang-agentic-disagg", "GB300", [prefill, *decode.on(4), decode.but(_dp(16))]),
        Recipe("dsv4-fp4-mi355x-sglang-agentic-mtp", "MI355X", amd.on(8)),
        Recipe("dsv4-fp4-mi355x-sglang-disagg-agentic-hicache-mtp", "MI355X", amd_roles),
    ]


def _dynamo() -> list[Recipe]:
    qwen = Command("Qwen3.8", f"{_FP8} --tp-size=16 --attention-backend=trtllm_mha --mamba-ssm-dtype=bfloat16")
    qwen = qwen.but("--mamba-radix-cache-strategy=extra_buffer")
    qwen_commands = [qwen, qwen.but(_NEXTN), qwen.but(_PREFILL), qwen.but(_DECODE), qwen.but(_DECODE, _NEXTN)]
    trtllm = "--attention-backend=dsa --dsa-prefill-backend=trtllm --dsa-decode-backend=trtllm"
    glm5 = Command("GLM-5", f"{_FP8} {trtllm}")
    glm5_commands = [*glm5.but(_PREFILL).on(4), glm5.but(_DECODE, _EAGLE, _dp(16))]
    glm = Command("GLM-5.2", f"{_FP8} {_EAGLE}")
    hopper = glm.but("--tp-size=8 --attention-backend=dsa --dsa-prefill-backend=flashmla_kv")
    r1 = Command("DeepSeek-R1")
    nemotron = Command("Nemotron 3")
    deepseek = Command("DeepSeek-V4")
    return [
        Recipe("qwen3.8-2.4t-a95b-fp8", "GB200", qwen_commands),
        Recipe("glm-5-nvfp4", "GB200", glm5_commands),
        Recipe("glm-5-nvfp4, EFA", "GB200", glm5_commands),
        Recipe("glm-5.2, B200", "B200", [glm.but(_dp(4)), glm.but(_PREFILL, _dp(4), trtllm), glm.but(_DECODE, _dp(8))]),
        Recipe(
            "glm-5.2, H200",
            "H200",
            [hopper.but(_PREFILL_CP), hopper.but(_PREFILL, _PREFILL_CP), hopper.but(_DECODE, _dp(8))],
        ),
        Recipe("deepseek-r1, 8 GPUs", "H200", [*r1.but(_PREFILL).on(8), r1.but(_DECODE, _dp(8))]),
        Recipe("deepseek-r1, 16 GPUs", "H200", [*r1.but(_PREFILL).on(16), r1.but(_DECODE, _dp(16))]),
        Recipe("nemotron-3-super-fp8, agg", "H200", nemotron.on(4)),
        Recipe("nemotron-3-super-fp8, disagg", "H200", [*nemotron.but(_PREFILL).on(2), *nemotron.but(_DECODE).on(2)]),
        Recipe("deepseek-v4-flash", "B200", deepseek.but(_EAGLE).on(4)),
        Recipe("deepseek-v4-pro", "B200", deepseek.on(8)),
    ]


AGENTX: Final = [*_qwen(), *_glm(), *_deepseek()]
DYNAMO: Final = _dynamo()
SERVERS: Final = list(dict.fromkeys(server for recipe in (*AGENTX, *DYNAMO) for server in recipe.servers))
"""The distinct commands, each with its simulated GPU."""
