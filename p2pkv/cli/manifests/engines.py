"""The engines that ``p2pkv connect`` recognizes, and the options that enable their connectors."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

TRANSFER_OPTION: Final = "--kv-transfer-config"
SHUTDOWN_OPTION: Final = "--shutdown-timeout"


class Exclusion(NamedTuple):
    """A reason to leave an engine unchanged. ``pattern`` and ``unless`` are searched in its options and variables."""

    reason: str
    pattern: str = ""
    unless: str | None = None

    def applies_to(self, settings: str) -> bool:
        """Return whether an engine with these options and variables is excluded."""
        if self.unless is not None and re.search(self.unless, settings, re.IGNORECASE):
            return False
        return re.search(self.pattern, settings, re.IGNORECASE) is not None


class Engine(NamedTuple):
    """How to recognize an engine, and connect it.

    Attributes:
        program: the command that precedes ``serve``, if there is one.
        modules: the modules that start the server with ``python -m``.
        conflicts: the options that select a connector or a cache backend.
        options: the options to add, each with its value if it has one. One that the user has set is skipped. SGLang
            also gets those of :func:`p2pkv.cli.manifests.sglang.choose`.
        exclusions: the cases in which the engine is left unchanged.
    """

    program: str | None
    modules: tuple[str, ...]
    conflicts: tuple[str, ...] = ()
    options: tuple[tuple[str, ...], ...] = ()
    exclusions: tuple[Exclusion, ...] = ()

    @property
    def is_dynamo_worker(self) -> bool:
        """Whether the engine gets its requests from Dynamo's frontend, and not over HTTP."""
        return self.modules[0].startswith("dynamo.")

    @property
    def is_vllm(self) -> bool:
        """Whether the engine is vLLM, alone or in a Dynamo worker."""
        return TRANSFER_OPTION in self.conflicts

    @property
    def is_sglang(self) -> bool:
        """Whether the engine is SGLang, alone or in a Dynamo worker."""
        return any("sglang" in module for module in self.modules)


_ENCODER: Final = Exclusion("it only encodes media, and has no KV cache", "--(mm.)?encoder.only")
_POOLING: Final = Exclusion(
    "with MEAN, CLS or STEP pooling, a cached prefix would give wrong results", r"pooling.type\W+(MEAN|CLS|STEP)\b"
)
_SGLANG_DECODE: Final = Exclusion(
    "SGLang's decode workers run without a prefix cache",
    "disaggregation.mode[ =]decode",
    unless="--disaggregation-decode-enable-radix-cache",
)
_SGLANG_PARTIAL_PAGES: Final = Exclusion(
    "with --enable-kv-cache-sharding, --cp-kv-layout or the unified key scheme, a key names no whole page of a rank",
    "--enable-kv-cache-sharding|--cp-kv-layout|--hicache-storage-key-scheme[ =]unified",
)
_SGLANG_ONLY_GPU: Final = Exclusion(
    "neither connector would start with --enable-prefill-weight-versions or --enable-int8-mamba-checkpoint",
    "--enable-prefill-weight-versions|--enable-int8-mamba-checkpoint",
)
_SGLANG_DIFFUSION: Final = Exclusion(
    "with --dllm-algorithm, SGLang disables HiCache, and the linker would not start", "--dllm-algorithm"
)
_SGLANG_SEPARATE_SCALES: Final = Exclusion(
    "with this --kv-cache-dtype, most models keep scales outside their pages, so the linker would not start",
    "--kv-cache-dtype[ =](mxfp8|nvfp4|fp4)",
    unless="deepseek.?v4",
)

VLLM: Final = Engine(
    "vllm",
    ("vllm.entrypoints.openai.api_server", "vllm.entrypoints.launchers.api_server.entry", "vllm.entrypoints.cli.main"),
    (TRANSFER_OPTION, "--kv-offloading-size"),
    (
        # Without it, a stop loses the blocks that only the GPU holds. A pod's default grace period is 30 s.
        (SHUTDOWN_OPTION, "25"),
        (TRANSFER_OPTION, '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'),
    ),
    (_ENCODER, _POOLING),
)
SGLANG: Final = Engine(
    "sglang",
    ("sglang.launch_server",),
    ("--hicache-storage-backend", "--hicache-storage-backend-extra-config", "--enable-unified-cache-external-linker",
     "--unified-cache-external-linker-backend", "--unified-cache-external-linker-config", "--enable-lmcache",
     "--enable-flexkv", "--radix-cache-backend", "--disable-radix-cache"),
    (("--enable-metrics",),),
    exclusions=(_ENCODER, _SGLANG_DECODE, _SGLANG_PARTIAL_PAGES, _SGLANG_ONLY_GPU, _SGLANG_DIFFUSION,
                _SGLANG_SEPARATE_SCALES),
)  # fmt: skip

# Values for Dynamo have no spaces. On several nodes, its operator inserts options into a script at the first space
# after the last mention of the engine's name, even within quotes.
CONNECTOR: Final = '{"kv_connector":"P2PKVConnector","kv_role":"kv_both"}'
_NO_KV_CACHE: Final = Exclusion(
    "it does not generate text",
    r"--(?!no-)[\w-]*(embedding|classify|rerank|encode|diffusion|generation)-worker|disaggregation.mode[ =]encode",
)
DYNAMO_SHUTDOWN: Final = (SHUTDOWN_OPTION, "20")
"""Without it, Dynamo kills the engine after its own grace period of 5 s. A pod's default grace period is 30 s."""
DYNAMO_VLLM: Final = Engine(
    None,
    ("dynamo.vllm",),
    (*VLLM.conflicts, "--connector"),
    (DYNAMO_SHUTDOWN, (TRANSFER_OPTION, CONNECTOR)),  # it rejects the options of vLLM's HTTP server
    (_NO_KV_CACHE, *VLLM.exclusions),
)
DYNAMO_SGLANG: Final = Engine(
    None,
    ("dynamo.sglang",),
    SGLANG.conflicts,
    SGLANG.options,
    exclusions=(_NO_KV_CACHE, *SGLANG.exclusions),
)
DYNAMO_TRTLLM: Final = Engine(
    None,
    ("dynamo.trtllm",),
    exclusions=(
        Exclusion("TensorRT-LLM's connector is set in the engine's configuration file (docs/other-engines.md)"),
    ),
)


def engine_of(words: Sequence[str]) -> Engine | None:
    """Return the engine that a command starts, if any."""
    for first, second in pairwise(words):
        for engine in (VLLM, SGLANG, DYNAMO_VLLM, DYNAMO_SGLANG, DYNAMO_TRTLLM):
            runs_program = first.rpartition("/")[2] == engine.program and second == "serve"
            runs_module = first == "-m" and second in engine.modules
            if runs_program or runs_module:
                return engine
    return None
