"""The settings of vLLM with which ``P2PKVConnector`` does not share, or shares without direct reads.

The connector reads them from the engine's configuration, and ``p2pkv connect`` from its command line. This module does
not import vLLM.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

ALLOCATOR_VARIABLES: Final = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


@dataclass(frozen=True, kw_only=True)
class EngineSettings:
    """The settings of an engine that decide whether it shares."""

    has_prefix_caching: bool
    hash_algorithm: str
    has_offloading_size: bool
    has_hisparse: bool
    has_pipeline_on_first_ray_executor: bool
    has_sleep_mode: bool
    has_cumem_allocator: bool
    environ: Mapping[str, str]


class Unsupported(NamedTuple):
    """A reason why an engine does not share, and what to change."""

    reason: str
    hint: str


REPLACED_BY_OFFLOADING: Final = Unsupported(
    "--kv-offloading-size makes vLLM replace P2PKVConnector with its own offloading", "Remove that option."
)


def settings_of(flags: Mapping[str, str | None], environ: Mapping[str, str]) -> EngineSettings:
    """Return the settings of a command line. ``flags`` has long names with dashes, and None in place of no value."""
    stages = flags.get("--pipeline-parallel-size") or "1"
    may_use_ray = flags.get("--distributed-executor-backend", "ray") == "ray" and "--nnodes" not in flags
    uses_first_ray_executor = may_use_ray and environ.get("VLLM_USE_RAY_V2_EXECUTOR_BACKEND") == "0"
    attention = [f"{name} {value}" for name, value in flags.items() if name.startswith("--attention-config")]
    connectors = flags.get("--kv-transfer-config") or ""
    has_sleep_mode = "--enable-sleep-mode" in flags
    return EngineSettings(
        has_prefix_caching="--no-enable-prefix-caching" not in flags,
        hash_algorithm=flags.get("--prefix-caching-hash-algo") or "sha256",
        has_offloading_size="--kv-offloading-size" in flags,
        has_hisparse="HiSparseConnector" in connectors or any("hisparse" in option for option in attention),
        has_pipeline_on_first_ray_executor=uses_first_ray_executor and stages != "1",
        has_sleep_mode=has_sleep_mode,
        has_cumem_allocator=has_sleep_mode or "--enable-cumem-allocator" in flags,
        environ=environ,
    )


def unsupported(settings: EngineSettings) -> list[Unsupported]:
    """Return the reasons why an engine with these settings serves without sharing."""
    found = []
    if not settings.has_prefix_caching:
        found.append(Unsupported("P2PKVConnector does not work with --no-enable-prefix-caching", "Remove that option."))
    if settings.has_offloading_size:
        found.append(REPLACED_BY_OFFLOADING)
    if settings.has_hisparse:
        found.append(Unsupported("P2PKVConnector does not work with HiSparse", "Run the engine without one of them."))
    if settings.has_pipeline_on_first_ray_executor:
        # It returns only the last stage's connector output, so no load or step would ever be complete.
        found.append(
            Unsupported(
                "P2PKVConnector does not work with pipeline parallelism on vLLM's first Ray executor",
                "Set VLLM_USE_RAY_V2_EXECUTOR_BACKEND=1, or use --nnodes.",
            )
        )
    random_hashes = random_block_hashes(settings.hash_algorithm, settings.environ)
    if random_hashes is not None:
        found.append(random_hashes)
    return found


def random_block_hashes(algorithm: str, environ: Mapping[str, str]) -> Unsupported | None:
    """Return why an engine's block hashes cannot match those of any other engine, if so."""
    if algorithm.startswith("sha256") or "PYTHONHASHSEED" in environ:
        return None
    return Unsupported(
        f"with --prefix-caching-hash-algo {algorithm}, block hashes differ in every process",
        "Set PYTHONHASHSEED to the same value for all replicas, or use sha256_cbor.",
    )


def lacks_direct_reads(settings: EngineSettings) -> str:
    """Return why the engine's KV cache must not be registered with a NIC, or ""."""
    if settings.has_sleep_mode:
        # Memory that is registered with a NIC is not freed by sleep, and peers would keep reading it afterwards.
        return "sleep mode is enabled"
    # vLLM's own check reads only one of the variables, and does not expect spaces.
    allocator_options = ",".join(settings.environ.get(name, "") for name in ALLOCATOR_VARIABLES).replace(" ", "")
    if "expandable_segments:True" in allocator_options and not settings.has_cumem_allocator:
        return "PyTorch's expandable_segments:True can remap the KV cache unless --enable-cumem-allocator is set"
    return ""
