"""Determines which environment variables and plugins may affect SGLang's KV values."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import re
from typing import Final

from p2pkv.connectors.identity.files.source import Part, Source
from p2pkv.connectors.identity.format_items import digest, variable_items

HARMLESS_VARIABLES: Final = {
    "addresses, paths, ranks and credentials": r"""
        (.*_)?(PORT|IP|URL|PEERS|KEY)(_.*)? .*_(DIR|OUT|CONFIG_PATH|APP_PATH) USE_MODELSCOPE HF_.* (.*_)?RANK .*_RANK_.*
        ROLE_.* RUN_ID PLUGINS RAY_.* DISTRIBUTED_.* ONE_VISIBLE_.* .*NUMA.* .*AFFINITY.*
        (.*_)?SERVICE_HOST HOST BUILD_.* IMAGE_TAG WEIGHT_CACHE_(READY|SOCKET)_TEMPLATE""",
    "logs, statistics, tests and debugging": r"""
        (.*_)?(LOG|LOGGING|DEBUG|TRACE|PROFILE|PROFILER|NVTX|METRICS|CHECK|CHECKER|COREDUMP|CRASH|DUMP|TEST)(_.*)?
        OTLP_.* RECORD_.* IS_IN_CI.* DIAG_.* USAGE_.* DETECT_.* EXPOSE_.*""",
    "the API, scheduling and sampling": r"""
        .*(TIMEOUT|INTERVAL|TOOL|GRAMMAR|HEALTH|REQUEST|TOKENIZER|SCHEDULER|BEAM|NEW_TOKEN|_SAMPL|REASONING|THINK).*
        EXA_.* RETRACT_.* .*WAITING.* ALLOW_OVERWRITE_LONGER_CONTEXT_LEN FORCE_SHUTDOWN
        OLLAMA_.* .*_WORKERS .*_THREADS.* PREFILL_DELAYER_.*""",
    "caches and transports": r"""
        .*(HICACHE|RADIX|DISAGG|MOONCAKE|NIXL|ZMQ|IPC|NCCL|HUGEPAGE|DEEPEP|EPLB|QUEUE|PREFETCH|COMPACTION|EVICT).*
        SYMM_MEM_PREALLOC_GB_SIZE OPT_USE_CUSTOM_ALL_REDUCE_V2 HACK_SEQ_BOOTSTRAP_ROOM
        OPT_UNIFIED_CACHE_FREE_OUT_OF_WINDOW_SLOTS OPT_SWA_SPLIT_LEAF_ON_INSERT OPT_RELEASE_PREFILL_SWA""",
    "memory, compilation and warm-up": r"""
        .*(WARMUP|PREWARM|COMPILE|AUTOTUNE|GRAPH|WORKSPACE|STREAM).* JIT_.* .*_(MB|GB|BYTES)""",
}
"""Regular expressions for the names, after ``SGLANG_``, of the environment variables that do not count, by reason.
All others count, because SGLang reads many that it does not declare.
"""
ALWAYS_COUNTED: Final = re.compile(
    r"""SGLANG_(DEBUG_HISPARSE_SKIP_IO | DEBUG_REVERT_PR | TEST_SCRIPTED_RUNTIME | ROCM_QUICK_REDUCE_INT8_BELOW_MB)
    | AITER_(BF16_FP8_MOE_BOUND | FORCE_A8W4 | SITUV2_A.W4) | ASCEND_USE_(FA | FIA | PAGED_MTP) | MUSE_MOE_FP4_MODE
    | FLASHINFER_NVFP4_4OVER6.* | DEEP_NORMAL_MODE_USE_INT8_QUANT | DG_USE_FP8_COMBINE | ROCM_QUICK_REDUCE_QUANTIZATION
    | VIDEO_MAX_PIXELS | XHS_VIDEO_JPEG_QUALITY | DUMPER_(SOURCE_PATCHER_CONFIG | GRAFTER_ENABLE)""",
    re.VERBOSE,
)
"""The variables that change KV values although their names look harmless, or lack SGLang's prefix."""

PLUGIN_GROUPS: Final = ("sglang.srt.plugins", "sglang.srt.platforms")
PACKAGE_VARIABLES: Final = ("SGLANG_EXTERNAL_MODEL_PACKAGE", "SGLANG_EXTERNAL_MM_PROCESSOR_PACKAGE")


def environment_items() -> dict[str, str]:
    """Return an item for each variable that counts and is set, and one for the plugins' names and versions."""
    items = variable_items(os.environ, "SGLANG_", HARMLESS_VARIABLES)
    items |= variable_items(filter(ALWAYS_COUNTED.fullmatch, os.environ), "", {})
    plugins = [(plugin.value, plugin.dist.version if plugin.dist else "") for plugin in _plugins()]
    if plugins:
        items["plugins"] = digest(sorted(plugins))
    return items


def plugin_sources() -> dict[str, Source]:
    """Return the Python files of plugins and external models, by role. They can change without a new version."""
    modules = [plugin.module for plugin in _plugins()]
    modules += [os.environ[name] for name in PACKAGE_VARIABLES if os.environ.get(name)]
    sources = {}
    for package in sorted({module.partition(".")[0] for module in modules}):
        spec = importlib.util.find_spec(package)
        if spec is None:  # SGLang cannot have loaded it either
            continue
        for number, path in enumerate(spec.submodule_search_locations or [spec.origin or package]):
            sources[f"plugin_{package}_{number}"] = Source(path, part=Part.CODE)
    return sources


def _plugins() -> list[importlib.metadata.EntryPoint]:
    """Return the entry points that SGLang may have run, except p2pkv's own."""
    allowlist = os.environ.get("SGLANG_PLUGINS", "")
    allowed = {name.strip() for name in allowlist.split(",")} | {os.environ.get("SGLANG_PLATFORM")}
    plugins = []
    for group in PLUGIN_GROUPS:
        for plugin in importlib.metadata.entry_points(group=group):
            is_enabled = not allowlist or plugin.name in allowed
            if is_enabled and not plugin.module.startswith("p2pkv."):
                plugins.append(plugin)
    return plugins
