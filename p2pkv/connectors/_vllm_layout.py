"""What must be equal for two vLLM engines to read each other's KV blocks, gathered from vLLM's configuration.

vLLM hands a tier an ``OffloadingConfig``, which names the model and the geometry but neither the weights nor the block
hash. Those are in its ``VllmConfig`` and in the weights' own bytes. A field that cannot be filled is an error that
names it: a guess would hand one model's cache to another.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
from typing import Any, Final

import torch
from vllm import __version__ as vllm_version
from vllm.config import VllmConfig
from vllm.platforms import current_platform
from vllm.v1.core import kv_cache_utils
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import OffloadingSpec

from p2pkv.connectors._vllm_fields import values_of
from p2pkv.connectors._vllm_sizes import require_chunk_fits
from p2pkv.connectors._vllm_workers import Workers
from p2pkv.connectors.weights import model_identity, weights_identity
from p2pkv.errors import ConfigError
from p2pkv.index.vllm_hashes import VllmHasher
from p2pkv.types import Layout

try:
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import get_sliding_window_size_in_chunks
except ImportError:  # vLLM 0.32
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import get_sliding_window_size_in_chunks

FORMAT_MAX: Final = 500
"""Characters; a layout's field has room for 512."""
SEVERAL_HOSTS: Final = (
    "this engine has workers on several hosts (or in a container with another /dev/shm), each with a piece of every "
    "block, which p2pkv cannot share yet"
)
ONE_HOST_HINT: Final = "Use one host per engine replica, or run this engine without p2pkv."


def layouts_of(
    spec: OffloadingSpec,
    vllm_config: VllmConfig | None,
    kv_cache_config: KVCacheConfig | None = None,
    workers: Workers | None = None,
    *,
    block_bytes: int,
    model: str | None = None,
    revision: str | None = None,
    tenant: str = "",
) -> dict[int, Layout]:
    """The layout of each KV-cache group, by vLLM's group number.

    Args:
        spec: the offloading spec that the tier was made for.
        vllm_config: the engine's configuration, see :func:`~p2pkv.connectors._vllm_engine.find_vllm_config`.
        kv_cache_config: its KV-cache groups; without them windows are not known.
        workers: the engine's workers; without them their hosts are only known for vLLM's own ways to start them.
        block_bytes: bytes of one chunk of the primary tier, all workers' slices and padding included.
        model: name to share the cache under, instead of the model's own.
        revision: identity of the weights, instead of the one found.
        tenant: caches of different tenants never meet.

    Raises:
        ConfigError: something that belongs into the fingerprint is not known, or cannot be shared.
    """
    if vllm_config is None:
        raise ConfigError(
            "vLLM's configuration was not found from the tier's constructor",
            hint="This vLLM builds tiers differently from 0.32; run a version that p2pkv supports.",
        )
    config = spec.config
    require_chunk_fits(block_bytes_of(config), config.cache.blocks_per_chunk)
    common = common_fields(vllm_config, workers, model, revision, tenant)
    return {
        group.group_id: checked(
            Layout(
                engine="vllm",
                kv_dtype=_known(config.model.dtype, "the KV cache's data type"),
                block_tokens=group.tokens_per_block * config.cache.blocks_per_chunk,
                block_bytes=block_bytes,
                order=_order(spec),
                # Hashes are finer than blocks where groups have blocks of different sizes.
                hash_block_tokens=config.cache.tokens_per_hash,
                window_tokens=window_tokens(kv_cache_config, group.group_id) if kv_cache_config else 0,
                group=group.group_id,
                **common,
            )
        )
        for group in config.groups
    }


def block_bytes_of(config: Any) -> int:
    """Return the bytes that one of vLLM's blocks takes in the pool of an ``OffloadingConfig``, for all workers."""
    return int(config.worker_kv_bytes_per_block * (1 if config.replicated_layout else config.parallel.world_size))


def common_fields(
    vllm_config: VllmConfig, workers: Workers | None, model: str | None, revision: str | None, tenant: str
) -> dict[str, Any]:
    """Those of a layout that decide values and hashes, wherever the bytes lie; see :func:`layouts_of`.

    A block holds every worker's slice, so the engine as a whole is one rank, and how it is sliced is a matter of order.
    """
    own_model, own_revision = model_identity(vllm_config, need_revision=revision is None)
    algorithm, seed = hash_identity(vllm_config)
    require_shareable(vllm_config)
    require_one_host(vllm_config, workers)
    values = values_of(vllm_config)
    # Replicas may well differ in length, also beside one agent: where that matters they have caches of their own.
    positions = values.pop("max_model_len", "")
    return {
        "model": model or own_model,
        "revision": (revision or own_revision) + (positions and f"@{positions}"),
        "hash_algo": algorithm,
        "hash_seed": seed,
        "engine_format": _engine_format(vllm_config, values),
        "tenant": tenant,
        # vLLM 0.32 has none: there hashes cover their block alone.
        "hash_lookahead_tokens": getattr(vllm_config, "num_hash_lookahead_tokens", 0),
    }


def checked(layout: Layout) -> Layout:
    """Raises ConfigError for one that cannot be."""
    if problems := layout.problems():
        raise ConfigError("this engine's KV cache cannot be shared: " + "; ".join(problems), group=layout.group)
    return layout


def with_weights(layout: Layout, name: str) -> Layout:
    """The layout of an engine whose weights were changed in place, into those called ``name``."""
    _, at, positions = layout.revision.rpartition("@")
    return layout.replace(revision=name + (at and at + positions))


def require_shareable(vllm_config: VllmConfig) -> None:
    """Check what the configuration alone shows, so that workers and the scheduler refuse for the same reason.

    Raises:
        ConfigError: this engine's KV cache cannot be shared.
    """
    if vllm_config.parallel_config.nnodes_within_dp > 1:
        raise ConfigError(SEVERAL_HOSTS, hint=ONE_HOST_HINT)
    require_media_named_by_content(vllm_config)


def require_one_host(vllm_config: VllmConfig, workers: Workers | None) -> None:
    """Check where the workers run. A block is complete only if all of them write into this host's memory.

    Raises:
        ConfigError: some run elsewhere, or it is not known: Ray places workers wherever the cluster has room.
    """
    parallel = vllm_config.parallel_config
    backend = parallel.distributed_executor_backend
    here = None if workers is None else workers.are_here(parallel.world_size)
    if here is False:
        raise ConfigError(SEVERAL_HOSTS, hint=ONE_HOST_HINT)
    if here is None and backend not in ("mp", "uni"):
        raise ConfigError(
            f"distributed_executor_backend={backend!s} may spread the workers over several hosts, and where they "
            "are is not known",
            hint=ONE_HOST_HINT + " On one host, distributed_executor_backend=mp does the same.",
        )


def require_media_named_by_content(vllm_config: VllmConfig) -> None:
    """Block hashes cover an image by the name that vLLM gives it.

    Raises:
        ConfigError: that is a running number, which other requests and engines give to other images.
    """
    media = vllm_config.model_config.multimodal_config
    if media is None or media.language_model_only:
        return
    if media.mm_processor_cache_gb == 0 and not vllm_config.cache_config.enable_prefix_caching:
        raise ConfigError(
            "without prefix caching and without a cache of processed media, vLLM numbers images instead of telling "
            "them by their content, and one request would get the KV cache of another one's image",
            hint="Leave out --no-enable-prefix-caching or --mm-processor-cache-gb 0.",
        )


def window_tokens(kv_cache_config: KVCacheConfig, group: int) -> int:
    """How many tokens before a position a group needs: 0 for all of them, 1 for a state (Mamba).

    vLLM tells how many chunks a tier keeps; of chunks of one token these are its tokens.
    """
    told = kv_cache_config.kv_cache_groups[group]
    if (spec := getattr(told, "kv_cache_spec", None)) is not None:  # before vLLM 0.35
        told = next(iter(getattr(spec, "kv_cache_specs", {}).values()), spec)  # a worker has one for each layer
    return get_sliding_window_size_in_chunks(told, 1) or 0


def hash_identity(vllm_config: VllmConfig) -> tuple[str, str]:
    """Algorithm of vLLM's block hashes, and the hash that their chains start from (NONE_HASH, in hexadecimal).

    With it whoever knows the layout can tell a prompt's hashes, as routers must; the seed itself stays unknown.

    Raises:
        ConfigError: the hashes of this engine are like those of no other one.
    """
    algorithm = str(_known(vllm_config.cache_config.prefix_caching_hash_algo, "the block hash algorithm"))
    seed = os.environ.get("PYTHONHASHSEED")
    if seed is None:
        if not algorithm.startswith("sha256"):
            raise ConfigError(
                f"with --prefix-caching-hash-algo {algorithm} every process has block hashes of its own",
                hint="Set PYTHONHASHSEED to the same value for all replicas, or use sha256_cbor.",
            )
        seed = _known(getattr(kv_cache_utils, "DEFAULT_NONE_HASH_SEED", None), "the default seed of block hashes")
    return algorithm, VllmHasher(algorithm, str(seed)).none_hash.hex()


def device_format() -> str:
    """How this platform's kernels pack a page."""
    device: str = _known(current_platform.device_type, "the platform")
    if device == "cpu":
        # The CPU backend packs keys for the instruction set that it finds.
        amx = getattr(torch.cpu, "_is_amx_tile_supported", lambda: False)()
        device = f"cpu:{platform.machine()}:{torch.backends.cpu.get_cpu_capability()}{':AMX' if amx else ''}"
    if (fp8 := current_platform.fp8_dtype()) != torch.float8_e4m3fn:
        device += f":{fp8}".replace("torch.", "")  # MI300X: the same bytes are other numbers there
    return device


def _order(spec: OffloadingSpec) -> str:
    """How bytes lie inside a block: tensor layout, slices of the workers, layers, and the kernels' own packing."""
    config, parallel = spec.config, spec.config.parallel
    family = "canonical" if config.canonical_layout else "replicated" if spec.replicated_layout else "direct"
    device = device_format()
    layers = hashlib.blake2b(
        json.dumps([[g.group_id, g.tokens_per_block, g.layer_names] for g in config.groups]).encode(), digest_size=8
    ).hexdigest()
    slices = f"tp{parallel.tp_size}.pp{parallel.pp_size}.pcp{parallel.pcp_size}.dcp{parallel.dcp_size}"
    layout = _known(config.kv_cache_layout, "the KV cache layout")
    return f"{layout}/{family}/{slices}/x{config.cache.blocks_per_chunk}/{device}/layers:{layers}"


def _engine_format(vllm_config: VllmConfig, values: dict[str, str]) -> str:
    """vLLM's version and the settings that change values, by name, so that two layouts show where they differ."""
    drafter = getattr(vllm_config.speculative_config, "draft_model_config", None)
    if "speculative.draft_model_config" in values and drafter is not None:
        values["speculative.weights"] = _drafters_weights(drafter, vllm_config)
    told = "/".join(
        ["vllm-" + ".".join(_known(vllm_version, "vLLM's version").split(".")[:2])]
        + [f"{name}={value}" for name, value in values.items()]
    )
    if len(told) <= FORMAT_MAX:
        return told
    return told[: FORMAT_MAX - 20] + "/..." + hashlib.blake2b(told.encode(), digest_size=8).hexdigest()


def _drafters_weights(drafter: Any, vllm_config: VllmConfig) -> str:
    """A drafter never decides the text, so one whose weights cannot be told goes by its name."""
    try:
        return weights_identity(drafter, vllm_config.load_config)[1]
    except ConfigError:
        return f"{drafter.model}@{drafter.revision}"


def _known(value: Any, what: str) -> Any:
    if value is None or value == "":
        raise ConfigError(f"{what} is not known, and KV blocks cannot be shared without it")
    return value
