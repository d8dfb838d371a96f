"""Classifies vLLM's environment variables by whether they affect KV blocks. A variable counts unless it is listed."""

from __future__ import annotations

from typing import Final

from vllm import envs

from p2pkv.connectors.identity.format_items import variable_items

HARMLESS: Final = {
    "addresses, paths and credentials": r"""
        .*_(HOST|PORT|IPS?|PATH|ROOT|DIR|FOLDER) PORT API_KEY NIC_.* GPU_NIC_.* ASSETS_CACHE.* USE_MODELSCOPE PLUGINS
        .*_SHM_BUFFER_NAME LORA_RESOLVER_.*""",
    "logs, statistics and debugging": r"""
        .*LOGGING.* (.*_)?LOG(_.*)? (.*_)?DEBUG(_.*)? .*_PROFILING .*USAGE_.* DO_NOT_TRACK TRACE_FUNCTION
        PROCESS_NAME_PREFIX RINGBUFFER_.* GPU_SYNC_CHECK .*_NANS.* DSV41_EXPERT_COUNTS""",
    "the build": r"""
        BUILD_.* IMAGE_TAG DOCKER_.* USE_PRECOMPILED.* .*VERSION(_SUFFIX)? TARGET_DEVICE HAS_FLASHINFER_CUBIN
        ENABLE_CUDA_COMPATIBILITY CPU_CI_ENV""",
    "the API, its limits and sampling": r"""
        ALLOW_(INSECURE_SERIALIZATION|LONG_MAX_MODEL_LEN|RUNTIME_LORA_UPDATING) MAX_.* HTTP_.* SERVER_DEV_MODE
        ENABLE_.*_API.* .*TOOL_.* GPT_OSS_.* CHAT_TEMPLATE_.* SYSTEM_START_DATE SKIP_MODEL_NAME_VALIDATION BEAM_.*
        DISABLE_REQUEST_ID_RANDOMIZATION MEDIA_(CACHE|FETCH|URL|LOADING).* USE_RUST_BENCH USE_FASTOKENS .*_SAMPLER.*
        USE_EXPERIMENTAL_PARSER_CONTEXT V1_.* XGRAMMAR_.* ADAPTIVE_VERIFICATION_.*""",
    "processes, transports and timeouts": r"""
        .*TIMEOUT.* DP_.* (USE_)?RAY_.* ELASTIC_EP_.* WORKER_.* ENABLE_V1_MULTIPROCESSING KEEP_ALIVE_.* MOONCAKE_.*
        P2P_.* SKIP_P2P_CHECK KV_EVENTS_.* KV_OFFLOAD_.* USE_SIMPLE_KV_OFFLOAD MQ_.* MSGPACK_.* PP_TRANSPORT
        USE_SPINLOOP_EXT .*ALLREDUCE_.* .*NCCL.* DEEPEP_.* MORI_.* DBO_.* DISTRIBUTED_.* USE_DIRECT_DCP_.*
        RANDOMIZE_DP_DUMMY_INPUTS CONFIDENTIAL_COMPUTE""",
    "memory, threads, compilation and warm-up": r"""
        CPU_(KVCACHE_SPACE|NUM_OF_RESERVED_CPU|OMP_THREADS_BIND) .*(COMPILE|COMPILATION|CUDAGRAPH|INDUCTOR|WARMUP).*
        .*AOT_.* .*AUTOTUNE.* .*_(MB|BYTES|BUFFER_SIZE|QUEUE_SIZE|CHUNK_SIZE) .*_STREAM_TOKEN_THRESHOLD
        DISABLE_SHARED_EXPERTS_STREAM LORA_(DISABLE_PDL|ENABLE_DUAL_STREAM) ENABLE_(STARTUP_PLAN|PREGRAD_PASSES)
        USE_(BYTECODE_HOOK|LAYERNAME) WEIGHT_OFFLOADING_.* WSL2_.* RELOAD_MODE""",
    "covered by another layout field": "KV_CACHE_LAYOUT USE_RUST_FRONTEND",
}
"""Regular expressions for the names, after ``VLLM_``, of the variables that do not count, by reason."""
STATE_ONLY: Final = frozenset({"VLLM_SSM_CONV_STATE_LAYOUT"})
"""The variables that only recurrent layers read. NixlConnector needs this one, so only some replicas may have it."""


def kv_affecting_variables(*, may_have_state: bool) -> dict[str, str]:
    """Return the variables of vLLM that count and are set in this process."""
    names = set(envs.environment_variables)
    if not may_have_state:
        names -= STATE_ONLY
    return variable_items(names, "VLLM_", HARMLESS)
