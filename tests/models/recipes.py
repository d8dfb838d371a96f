"""The vLLM configurations that AgentX and llm-d publish, with the settings that can reach the KV cache or a connector.

AgentX's are those of SemiAnalysisAI/InferenceX at commit 843c6254: the agentic scenarios of ``configs/*-master.yaml``,
whose commands are in ``benchmarks/single_node/agentic`` and ``benchmarks/multi_node/srt-slurm-recipes``. llm-d's are
those that ``guides/models/README.md`` of llm-d/llm-d lists at commit 5663cb15, each in its default deployment.

Left out are the settings of weights, expert kernels, collectives, CUDA graphs, concurrency and the API server. Two
settings have their present names: ``VLLM_PREFIX_CACHE_RETENTION_INTERVAL`` is a flag, and ``use_fp4_indexer_cache`` is
``indexer_kv_dtype``. A recipe's own offloading connector is replaced by ``P2PKVConnector``.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from tests.models import catalog

SIMULATED_GPU: Final = {
    **dict.fromkeys(("H100", "H200", "MI300X", "MI325X", "MI355X"), "H200"),
    **dict.fromkeys(("B200", "B300", "GB200", "GB300"), "B200"),
}
MODELS: Final = {
    "DeepSeek-V4-Pro": (catalog.DEEPSEEK_V4_PRO, None),
    "GLM-5.2": (catalog.GLM_52, None),
    "Kimi-K3": (catalog.KIMI_K3, catalog.KIMI_K3_DSPARK),
    "Kimi-K3.1-Pro": (catalog.KIMI_K31, catalog.KIMI_K31_DSPARK),
    "MiniMax-M3": (catalog.MINIMAX_M3, catalog.MINIMAX_M3_EAGLE),
    "Nemotron 3 Ultra": (catalog.NEMOTRON_3_ULTRA, None),
}
"""Each model's configuration, and that of its drafter if that is a model of its own."""


@dataclass(frozen=True, kw_only=True)
class Engine:
    """One command of a recipe. ``role`` is that of a disaggregated worker, and ``nixl`` its ``NixlConnector``."""

    model: str
    gpu: str = ""
    tp: int = 1
    dp: int = 1
    pp: int = 1
    dcp: int = 1
    step_tokens: int | None = None
    flags: str = ""
    attention: dict[str, Any] = field(default_factory=dict)
    drafter: dict[str, Any] = field(default_factory=dict)
    environ: dict[str, str] = field(default_factory=dict)
    role: str = ""
    nixl: dict[str, Any] = field(default_factory=dict)

    def but(self, *flags: str, **changes: Any) -> Engine:
        """Return an engine with more flags and other fields."""
        return replace(self, flags=" ".join([*self.flags.split(), *flags]), **changes)

    def drafting(self, tokens: int, **options: Any) -> Engine:
        """Return an engine with other options of its drafter."""
        return replace(self, drafter=self.drafter | {"num_speculative_tokens": tokens} | options)

    @property
    def hosts(self) -> int:
        """The number of hosts of one data-parallel rank."""
        gpus_per_host = 4 if self.gpu.startswith("GB") else 8
        return -(-self.tp * self.pp // gpus_per_host)

    @property
    def has_prefix_cache(self) -> bool:
        return "--no-enable-prefix-caching" not in self.flags

    @property
    def run_key(self) -> str:
        """Equal for engines that share a run. Each data-parallel rank has its own planner, scheduler and connector."""
        same = replace(
            self, gpu=SIMULATED_GPU[self.gpu], dp=min(self.dp, 2), flags=" ".join(sorted(self.flags.split()))
        )
        return repr((same, self.hosts))

    def write(self, folder: Path) -> list[str]:
        """Write the model's folder. Return the arguments of ``vllm serve``, except for the connectors."""
        config, drafter_config = MODELS[self.model]
        options = {
            "--model": catalog.write_model(folder / "model", config),
            "--tensor-parallel-size": self.tp,
            "--data-parallel-size": self.dp,
            "--pipeline-parallel-size": self.pp,
            "--decode-context-parallel-size": self.dcp,
            "--attention-config": json.dumps(self.attention),
        }
        if self.hosts > 1:
            options["--nnodes"] = self.hosts * self.dp
        if self.step_tokens is not None:
            options["--max-num-batched-tokens"] = self.step_tokens
            options["--max-num-seqs"] = 32
        if self.drafter:
            weights = {"model": catalog.write_model(folder / "drafter", drafter_config)} if drafter_config else {}
            options["--speculative-config"] = json.dumps(self.drafter | weights)
        if KV_EVENTS in self.flags:
            events = {"enable_kv_cache_events": True, "publisher": "zmq", "endpoint": "inproc://events"}
            options[KV_EVENTS] = json.dumps(events)
        flags = self.flags.replace(KV_EVENTS, "").split()
        return [*(str(word) for option in options.items() for word in option), *flags, "--skip-tokenizer-init"]


@dataclass(frozen=True)
class Recipe:
    """A published configuration, under its name at the source, with its distinct commands."""

    name: str
    gpu: str
    commands: list[Engine]
    has_own_frontend: bool = False
    """Whether it serves with vLLM's frontend, although its name says Dynamo."""

    @property
    def uses_dynamo(self) -> bool:
        return "-dynamo-" in self.name and not self.has_own_frontend

    @property
    def engines(self) -> list[Engine]:
        return [replace(command, gpu=self.gpu) for command in self.commands]


KV_EVENTS: Final = "--kv-events-config"
_CUMEM: Final = "--enable-cumem-allocator"
_EP: Final = "--enable-expert-parallel"
_SLEEP: Final = "--enable-sleep-mode"
_EXPANDABLE: Final = {"PYTORCH_ALLOC_CONF": "expandable_segments:True"}
_CONV_LAYOUT: Final = {"VLLM_SSM_CONV_STATE_LAYOUT": "DS"}


def _prefill(engine: Engine, kv_role: str = "kv_both", **options: Any) -> Engine:
    return engine.but(role="prefill", nixl={"kv_role": kv_role, "kv_connector_extra_config": options})


def _decode(engine: Engine, kv_role: str = "kv_both", **options: Any) -> Engine:
    return engine.but(role="decode", nixl={"kv_role": kv_role, "kv_connector_extra_config": options})


def _deepseek() -> list[Recipe]:
    plain = Engine(model="DeepSeek-V4-Pro", flags="--kv-cache-dtype=fp8")
    retention = "--prefix-cache-retention-interval=32768"
    mtp = {"method": "mtp", "num_speculative_tokens": 3}
    fp4_indexer = {"indexer_kv_dtype": "mxfp4"}
    sparse = fp4_indexer | {"backend": "FLASHINFER_MLA_SPARSE_DSV4"}
    quantized_query = sparse | {"use_prefill_query_quantization": True}
    base = plain.but("--block-size=256", retention, drafter=mtp, attention=quantized_query)

    interleaved = ["--prefill-schedule-interval=8", "--long-prefill-token-threshold=512"]
    one_host = base.but(_EP, *interleaved, dp=8, step_tokens=8192, environ=_EXPANDABLE)
    amd = plain.but(retention, drafter=mtp, step_tokens=8192)
    amd_dp = amd.but("--prefill-schedule-interval=8", "--long-prefill-token-threshold=16384", dp=8)
    # InferenceX lists this configuration, but has removed its files. They are from the parent of commit edcc6032.
    early = plain.but("--block-size=256", _SLEEP)
    early_prefill = _prefill(early.but(_EP, dp=4, step_tokens=16_384))
    events = base.but(KV_EVENTS, step_tokens=8192).drafting(2)
    events_dp = events.but(_EP, _SLEEP, dp=8)
    wide = base.but(_EP, _CUMEM, dp=8)
    prefill = _prefill(wide.but("--long-prefill-token-threshold=1024", step_tokens=8192))
    decode = _decode(wide.but(step_tokens=256), "kv_consumer")
    decoders = [decode.but(step_tokens=1024), decode.but(dp=12), decode.but(dp=16)]
    return [
        Recipe("dsv4-fp4-b200-vllm-agentic-mtp", "B200", [base.but(_CUMEM, tp=8), one_host.but(_CUMEM)]),
        Recipe(
            "dsv4-fp4-b300-vllm-agentic-mtp",
            "B300",
            [base.but(tp=4), base.but(tp=8), one_host.but(dp=4), one_host.but(step_tokens=16_384)],
        ),
        Recipe("dsv4-fp4-mi355x-vllm-agentic-mtp", "MI355X", [amd.but(tp=8), amd_dp]),
        Recipe(
            "dsv4-fp4-gb300-dynamo-vllm-agentic",
            "GB300",
            [
                early_prefill,
                early_prefill.but(attention=fp4_indexer),
                _decode(early.but(tp=4)),
                _decode(early.but(_EP, dp=8)),
            ],
        ),
        Recipe("dsv4-fp4-gb200-dynamo-vllm-agentic-mtp-agg", "GB200", [events.but(tp=8), events.but(_EP, dp=8)]),
        Recipe(
            "dsv4-fp4-gb200-dynamo-vllm-agentic-mtp-disagg",
            "GB200",
            [_prefill(events_dp.but(step_tokens=16_384)), _decode(events_dp.but(step_tokens=1024, attention=sparse))],
        ),
        Recipe("dsv4-fp4-gb200-dynamo-vllm-agentic-mtp2-agg", "GB200", [base.but(tp=8, step_tokens=8192)]),
        Recipe("dsv4-fp4-gb200-dynamo-vllm-agentic-mtp2-disagg", "GB200", [prefill, *decoders]),
        Recipe(
            "dsv4-fp4-gb300-dynamo-vllm-agentic-mtp-agg", "GB300", [base.but(tp=tp, step_tokens=8192) for tp in (4, 8)]
        ),
        Recipe("dsv4-fp4-gb300-dynamo-vllm-agentic-mtp-disagg", "GB300", [prefill.but(dp=4), prefill, *decoders]),
    ]


def _kimi() -> list[Recipe]:
    plain = Engine(model="Kimi-K3", flags="--language-model-only")
    dspark = {"method": "dspark", "num_speculative_tokens": 2}
    ragged = {"mla_prefill_backend": "TRTLLM_RAGGED", "use_prefill_query_quantization": True}
    fp8 = plain.but("--kv-cache-dtype=fp8")

    expandable = {"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}
    hopper = plain.but(_EP, drafter=dspark, attention={"backend": "FLASHMLA"}, step_tokens=4096)
    hopper_dp = hopper.but("--no-async-scheduling", tp=8, dp=4)
    amd = fp8.but(tp=8, drafter=dspark | {"attention_backend": "TRITON_MLA", "kv_cache_dtype": "auto"})
    flashinfer = fp8.but(
        "--block-size=64",
        "--kda-prefill-backend=flashkda",
        attention=ragged | {"backend": "FLASHINFER_MLA"},
        drafter=dspark | {"attention_backend": "FLASHINFER_MLA"},
        environ=_EXPANDABLE,
        tp=16,
        step_tokens=8192,
    )
    context = fp8.but("--prefix-match-unit=128", tp=8, dcp=8, attention=ragged | {"backend": "TOKENSPEED_MLA"})
    a2a = context.but("--dcp-comm-backend=a2a", step_tokens=16_384)
    drafter = dspark | {"attention_backend": "TOKENSPEED_MLA"}
    drafted = a2a.but(_CUMEM, drafter=drafter)
    disaggregated = context.but(_CUMEM, drafter=drafter, environ=_CONV_LAYOUT).drafting(4)
    pipeline = a2a.but(pp=2, step_tokens=8192)
    pipelines = [pipeline, pipeline.but(drafter=drafter).drafting(7)]
    return [
        Recipe(
            "kimik3-fp4-h200-vllm-agentic",
            "H200",
            [hopper.but(tp=16, dp=2, environ=expandable), hopper_dp.but(environ=expandable), hopper_dp],
        ),
        Recipe(
            "kimik3-fp4-b300-vllm-agentic-dspark", "B300", [a2a.but(_CUMEM), drafted.drafting(3), drafted.drafting(7)]
        ),
        Recipe("kimik3-fp4-mi355x-vllm-agentic-mtp", "MI355X", [amd]),
        Recipe(
            "kimik3-fp4-b200-dynamo-vllm-agentic",
            "B200",
            [plain.but(tp=8, pp=2, step_tokens=8192)],
            has_own_frontend=True,
        ),
        Recipe("kimik3-fp4-b200-dynamo-vllm-agentic-dspark", "B200", pipelines, has_own_frontend=True),
        Recipe(
            "kimik3-fp4-gb200-dynamo-vllm-agentic",
            "GB200",
            [flashinfer, flashinfer.but(_EP), flashinfer.but(_EP, tp=4, dp=4, step_tokens=16_384)],
        ),
        Recipe(
            "kimik3-fp4-gb200-dynamo-vllm-agentic-mooncake-dcp16-agg",
            "GB200",
            [a2a.but(tp=16, dcp=16, attention=ragged | {"backend": "FLASHINFER_MLA"})],
        ),
        Recipe(
            "kimik3-fp4-gb200-dynamo-vllm-agentic-dspark-mooncake-dcp16-agg",
            "GB200",
            [drafted.but(tp=16, dcp=16, step_tokens=8192).drafting(4)],
        ),
        Recipe(
            "kimik3-fp4-gb200-dynamo-vllm-agentic-dspark-mooncake-tp8pp2", "GB200", pipelines, has_own_frontend=True
        ),
        Recipe("kimik3-fp4-gb300-dynamo-vllm-agentic-mooncake-dcp8-agg", "GB300", [a2a]),
        Recipe(
            "kimik3-fp4-gb300-dynamo-vllm-agentic-dspark-mooncake-dcp8-agg",
            "GB300",
            [drafted.but(step_tokens=8192).drafting(7)],
        ),
        Recipe(
            "kimik3-fp4-gb300-dynamo-vllm-agentic-dspark-mooncake-dcp8-disagg",
            "GB300",
            [_prefill(disaggregated.but(KV_EVENTS, step_tokens=16_384)), _decode(disaggregated)],
        ),
    ]


def _minimax() -> list[Recipe]:
    eagle = {"method": "eagle3", "num_speculative_tokens": 3, "attention_backend": "FLASH_ATTN"}
    plain = Engine(model="MiniMax-M3", flags="--kv-cache-dtype=fp8 --block-size=128", drafter=eagle)
    hopper = plain.but(tp=8, attention={"backend": "TRITON_ATTN"})
    amd = hopper.but(step_tokens=32_768).drafting(3, attention_backend="TRITON_ATTN")
    flashinfer = {"backend": "FLASHINFER", "use_trtllm_attention": True, "indexer_kv_dtype": "fp8"}
    base = plain.but(attention=flashinfer, step_tokens=16_384)
    wide = base.but(_EP, KV_EVENTS, dp=4)
    cumem = base.but(_CUMEM)
    prefillers = [_prefill(each) for each in (cumem.but(tp=2), cumem.but(_EP, tp=4), cumem.but(_EP, dp=4))]
    decoders = [_decode(cumem.but(tp=tp)) for tp in (2, 4)]
    return [
        Recipe("minimaxm3-fp8-h100-vllm-agentic-mtp", "H100", [hopper]),
        Recipe("minimaxm3-fp8-h200-vllm-agentic-mtp", "H200", [hopper]),
        Recipe("minimaxm3-fp4-b200-vllm-agentic-mtp", "B200", [base.but(tp=tp) for tp in (4, 8)]),
        Recipe("minimaxm3-fp4-b300-vllm-agentic-mtp", "B300", [base.but(tp=tp) for tp in (2, 4, 8)]),
        Recipe("minimaxm3-fp8-mi300x-vllm-agentic-mtp", "MI300X", [amd.but(step_tokens=16_384)]),
        Recipe("minimaxm3-fp8-mi325x-vllm-agentic-mtp", "MI325X", [amd]),
        Recipe("minimaxm3-fp4-mi355x-vllm-agentic-mtp", "MI355X", [amd.but(tp=tp) for tp in (2, 4)]),
        Recipe(
            "minimaxm3-fp4-gb200-dynamo-vllm-agentic-agg-mtp",
            "GB200",
            [base.but(KV_EVENTS, tp=4), wide, wide.but(dp=8)],
        ),
        Recipe(
            "minimaxm3-fp4-gb200-dynamo-vllm-agentic-disagg-mtp", "GB200", [_prefill(wide.but(dp=8)), _decode(wide)]
        ),
        Recipe("minimaxm3-fp4-gb300-dynamo-vllm-agentic-mtp-disagg", "GB300", [*prefillers, *decoders]),
    ]


def _llm_d() -> list[Recipe]:
    fp8 = "--kv-cache-dtype=fp8"
    deepseek = Engine(model="DeepSeek-V4-Pro", dp=8).but(fp8, _EP, _CUMEM, "--block-size=256", "--max-model-len=9280")
    deepseek_prefill = deepseek.but("--no-async-scheduling", step_tokens=32_768)
    glm = Engine(model="GLM-5.2", dp=16, drafter={"method": "mtp", "num_speculative_tokens": 3}).but(fp8, _EP)
    dspark = {"method": "dspark", "num_speculative_tokens": 5}
    kimi = Engine(model="Kimi-K3.1-Pro", drafter=dspark, environ=_CONV_LAYOUT)
    kimi = kimi.but("--kv-cache-dtype=nvfp4_ds_mla", "--language-model-only", _EP, _CUMEM)
    kimi_decode = kimi.but("--no-enable-prefix-caching", "--use-replayssm", dp=16, step_tokens=512)
    nemotron = Engine(model="Nemotron 3 Ultra", tp=8, environ=_CONV_LAYOUT).but(fp8, _EP)
    return [
        Recipe("deepseek-v4", "GB200", [_prefill(deepseek_prefill, "kv_producer"), _decode(deepseek, "kv_consumer")]),
        Recipe(
            "glm-5-2", "H200", [_prefill(glm.but(step_tokens=2048), "kv_producer"), _decode(glm.but(step_tokens=64))]
        ),
        Recipe(
            "kimi-k3-1",
            "GB300",
            [_prefill(kimi.but(KV_EVENTS, tp=8), "kv_producer"), _decode(kimi_decode, "kv_consumer")],
        ),
        Recipe(
            "nemotron-3-ultra",
            "H200",
            [
                _prefill(nemotron, "kv_producer", bidirectional_kv_xfer=True),
                _decode(nemotron, "kv_consumer", bidirectional_kv_xfer=True),
            ],
        ),
        Recipe("qwen3-5-397b", "TPU 7x", []),
    ]


AGENTX: Final = [*_deepseek(), *_kimi(), *_minimax()]
LLM_D: Final = _llm_d()
RUNS: Final = {engine.run_key: engine for recipe in (*AGENTX, *LLM_D) for engine in recipe.engines}
"""One engine for each run."""
