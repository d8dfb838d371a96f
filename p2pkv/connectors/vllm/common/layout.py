"""Builds a vLLM engine's KV cache layout, which is the set of properties that must match for two engines to share KV
blocks.

vLLM passes an ``OffloadingConfig`` to each offloading tier. That object has the model name and the block dimensions,
but identifies neither the model weights nor the block hash algorithm. This module reads the missing information from
``VllmConfig``, the model's files and the workers.

If a property cannot be determined, an error is raised. Guessing could cause one model to load another model's KV cache.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import platform
import uuid
from typing import Any, Final

import torch
from vllm import __version__ as vllm_version
from vllm.config import VllmConfig
from vllm.platforms import current_platform
from vllm.v1.core import kv_cache_utils
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import OffloadingSpec

from p2pkv.connectors.identity.files.background import then
from p2pkv.connectors.identity.format_items import format_items
from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.common.client_inputs import warn_if_clients_are_trusted
from p2pkv.connectors.vllm.common.engine_identity import EngineIdentity, Identification
from p2pkv.connectors.vllm.common.known_faults import correction_items, guard_attention_kernels
from p2pkv.connectors.vllm.common.loaded_files import source_of
from p2pkv.connectors.vllm.common.prefix_reuse import require_prefix_reuse
from p2pkv.connectors.vllm.common.sizes import require_chunk_fits
from p2pkv.connectors.vllm.common.token_records import token_record_items
from p2pkv.connectors.vllm.common.unsupported import random_block_hashes
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.errors import ConfigError
from p2pkv.index.vllm_hashes import VllmHasher
from p2pkv.types import PRIVATE_PREFIX, Layout

try:
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import get_sliding_window_size_in_chunks
except ImportError:  # vLLM 0.32
    from vllm.distributed.kv_transfer.kv_connector.v1.offloading.scheduler import get_sliding_window_size_in_chunks

logger = logging.getLogger("vllm.p2pkv")

SEVERAL_HOSTS: Final = (
    "cannot offload the KV cache: this engine has workers on several hosts (or in containers with separate /dev/shm), "
    "and vLLM gives an offloading tier only the memory of the scheduler's host"
)
ONE_HOST_HINT: Final = "Use P2PKVConnector, or one host per engine replica."


def build_layouts(
    spec: OffloadingSpec,
    vllm_config: VllmConfig | None,
    kv_cache_config: KVCacheConfig | None = None,
    workers: EngineWorkers | None = None,
    *,
    block_bytes: int,
    model: str | None = None,
    revision: str | None = None,
    tenant: str = "",
) -> tuple[dict[int, Layout], CommonFields]:
    """Return the p2pkv block layout of each KV cache group, keyed by vLLM's group ID, and the source of its identity.

    Args:
        spec: the vLLM ``OffloadingSpec`` for which the offloading tier was created.
        vllm_config: the engine's configuration, or None if it was not found.
        kv_cache_config: vLLM's description of the KV cache groups. If None, attention window sizes are unknown.
        workers: the engine's workers. If None, only the ``mp`` and ``uni`` executors are accepted.
        block_bytes: size in bytes of one chunk in vLLM's primary (CPU) tier, including the shards of all workers and
            padding.
        model: optional model name to share the cache under, instead of the detected name.
        revision: optional identifier of the model weights, instead of the detected identifier.
        tenant: tenant name. Engines of different tenants never share blocks.

    Raises:
        ConfigError: this engine's KV cache cannot be shared.
        CheckFailed: a layout field cannot be determined.
    """
    if vllm_config is None:
        raise ConfigError(
            "p2pkv's offloading tier cannot find vLLM's configuration at startup",
            hint="This vLLM constructs tiers in an unknown way. Run a version that p2pkv supports.",
        )
    require_shareable(vllm_config, kv_cache_config)
    config = spec.config
    require_chunk_fits(block_bytes_of(config), config.cache.blocks_per_chunk)
    require_one_node(vllm_config)
    require_one_host(vllm_config, workers)
    common = CommonFields(vllm_config, workers, model, revision, tenant)
    layouts = {
        group.group_id: checked(
            Layout(
                engine="vllm",
                kv_dtype=_required(config.model.dtype, "the KV cache's data type"),
                block_tokens=group.tokens_per_block * config.cache.blocks_per_chunk,
                block_bytes=block_bytes,
                order=_order(spec),
                # Hashes are finer than blocks where groups have blocks of different sizes.
                hash_block_tokens=config.cache.tokens_per_hash,
                window_tokens=window_tokens(kv_cache_config, group.group_id) if kv_cache_config else 0,
                group=group.group_id,
                **common.fields,
            )
        )
        for group in config.groups
    }
    return layouts, common


def block_bytes_of(config: Any) -> int:
    """Return the size in bytes of one vLLM block in the CPU offloading pool, including the shards of all workers."""
    return int(config.worker_kv_bytes_per_block * (1 if config.replicated_layout else config.parallel.world_size))


class CommonFields:
    """The KV cache layout fields that identify an engine's KV values and block hashes. The ordering of data within a
    block is not included.

    Attributes:
        fields: their present values. No other engine has those, until :meth:`update` has found the weights hashed.
        is_final: whether that has happened.
        result: their final values, or the ``CheckFailed`` that keeps the engine from sharing.

    Raises:
        ConfigError: the engine's settings do not permit sharing.
        CheckFailed: the engine cannot be identified, or cannot use the blocks of other engines.
    """

    def __init__(
        self, config: VllmConfig, workers: EngineWorkers | None, model: str | None, revision: str | None, tenant: str
    ) -> None:
        name = _required(config.model_config.model and source_of(config.model_config, None).model_name, "the model")
        algorithm, seed = hash_identity(config)
        self._has_dummy_weights = source_of(config.model_config, config.load_config).load_format == "dummy"
        if self._has_dummy_weights and not revision and workers is not None:
            revision = workers.weights.loaded_name  # their checksum
        if workers is not None:
            guard_attention_kernels(workers.call)
        self._identification = Identification(config, workers.call if workers else None, revision)
        self._items = token_record_items(config) | correction_items(config)
        warn_if_clients_are_trusted(config)
        version = ".".join(_required(vllm_version, "vLLM's version").split(".")[:2])
        self._engine = f"vllm-{version}"
        self._constant: dict[str, Any] = {
            "model": model or name,
            "hash_algo": algorithm,
            "hash_seed": seed,
            "tenant": tenant,
            # vLLM 0.32 has no lookahead: each hash ends with its own block.
            "hash_lookahead_tokens": getattr(config, "num_hash_lookahead_tokens", 0),
        }
        # A weight update replaces the revision, so the format must be private too.
        private = PRIVATE_PREFIX + uuid.uuid4().hex
        private_format = f"{self._engine}/files={private}"
        self.fields: dict[str, Any] = self._constant | {"revision": private, "engine_format": private_format}
        self.is_final = False
        self.result = then(self._identification.result, self._fields_of)
        self.update(may_call_workers=False)

    def update(self, *, may_call_workers: bool) -> bool:
        """Adopt the final values if they have become known, and return whether this call has done so.

        Raises:
            CheckFailed: the engine cannot be identified.
        """
        if self.is_final:
            return False
        if may_call_workers:
            self._identification.poll()
        if self.result.done():
            self.fields = self.result.result()
            self.is_final = True
        return self.is_final

    def _fields_of(self, identity: EngineIdentity) -> dict[str, Any]:
        items = self._items | identity.items
        if self._has_dummy_weights:
            # The operator's revision may name the real weights. State that no update replaces comes from the loader.
            items["load_format"] = "dummy"
        logger.info("p2pkv: replicas share with this engine if they also have %s and %s", identity.weights, items)
        # Replicas beside one agent may differ in max_model_len. Where that affects KV values, they get separate caches.
        positions = items.pop("max_model_len", "")
        revision = identity.weights + (positions and f"@{positions}")
        return self._constant | {"revision": revision, "engine_format": format_items(self._engine, items)}


def checked(layout: Layout) -> Layout:
    """Validate a KV cache layout and return it unchanged. Raise ``ConfigError`` if the layout is invalid."""
    if problems := layout.problems():
        raise ConfigError("this engine's KV cache cannot be shared: " + "; ".join(problems), group=layout.group)
    return layout


def with_weights(layout: Layout, name: str) -> Layout:
    """Return a copy of a KV cache layout for use after an in-place weight update. The copy's revision is set to
    ``name``, the identifier of the new weights.
    """
    _, at, positions = layout.revision.rpartition("@")
    return layout.replace(revision=name + (at and at + positions))


def require_one_node(vllm_config: VllmConfig) -> None:
    """Check that ``--nnodes`` does not spread the engine over several hosts.

    Unlike :func:`require_one_host`, this check needs only the configuration, so it also runs in the workers.

    Raises:
        ConfigError: the engine has workers on several hosts.
    """
    if vllm_config.parallel_config.nnodes_within_dp > 1:
        raise ConfigError(SEVERAL_HOSTS, hint=ONE_HOST_HINT)


def require_one_host(vllm_config: VllmConfig, workers: EngineWorkers | None) -> None:
    """Check that all vLLM workers run on this host. Each worker must write its shard of a block to this host's memory.

    Raises:
        ConfigError: a worker runs on another host, or worker placement is unknown and the executor (such as Ray) may
            use other hosts.
    """
    parallel = vllm_config.parallel_config
    backend = parallel.distributed_executor_backend
    on_this_host = None if workers is None else workers.all_on_this_host(parallel.world_size)
    if on_this_host is False:
        raise ConfigError(SEVERAL_HOSTS, hint=ONE_HOST_HINT)
    if on_this_host is None and backend not in ("mp", "uni"):
        raise ConfigError(
            f"distributed_executor_backend={backend!s} may spread the workers over several hosts, and p2pkv cannot "
            "determine where they run",
            hint=ONE_HOST_HINT + " On a single host, use distributed_executor_backend=mp.",
        )


def require_shareable(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig | None = None) -> None:
    """Check that the model permits prefix reuse, and that vLLM derives the image IDs in block hashes from content.

    Raises:
        ConfigError: a cached prefix could give wrong results. The error gives the reason.
    """
    require_prefix_reuse(vllm_config, kv_cache_config)
    media = vllm_config.model_config.multimodal_config
    if media is None or media.language_model_only:
        return
    if media.mm_processor_cache_gb == 0 and not vllm_config.cache_config.enable_prefix_caching:
        raise ConfigError(
            "with prefix caching and the multimodal processor cache both disabled, vLLM numbers images instead of "
            "hashing them, so a request could load the KV cache of another request's image",
            hint="Remove --no-enable-prefix-caching or --mm-processor-cache-gb 0.",
        )


def window_tokens(kv_cache_config: KVCacheConfig, group: int) -> int:
    """Return a KV cache group's attention window size in tokens. Return 0 for full attention, and 1 for recurrent state
    (Mamba).

    vLLM reports the window size in chunks, so this function queries vLLM with a chunk size of one token.
    """
    described = kv_cache_config.kv_cache_groups[group]
    if (spec := getattr(described, "kv_cache_spec", None)) is not None:  # before vLLM 0.35
        described = next(iter(getattr(spec, "kv_cache_specs", {}).values()), spec)  # a worker has one for each layer
    return get_sliding_window_size_in_chunks(described, 1) or 0


def hash_identity(vllm_config: VllmConfig) -> tuple[str, str]:
    """Return the name of vLLM's block hash algorithm, and the initial hash from which every prompt's block hashes are
    chained (``NONE_HASH``, in hexadecimal).

    A router can compute a prompt's block hashes from these two values, so the hash seed itself need not be published.

    Raises:
        ConfigError: vLLM seeds its block hashes randomly, so the hashes cannot match those of any other engine.
    """
    algorithm = str(_required(vllm_config.cache_config.prefix_caching_hash_algo, "the block hash algorithm"))
    random_hashes = random_block_hashes(algorithm, os.environ)
    if random_hashes is not None:
        raise ConfigError(random_hashes.reason, hint=random_hashes.hint)
    seed = os.environ.get("PYTHONHASHSEED")
    if seed is None:
        seed = _required(getattr(kv_cache_utils, "DEFAULT_NONE_HASH_SEED", None), "the default seed of block hashes")
    return algorithm, VllmHasher(algorithm, str(seed)).none_hash.hex()


def device_format() -> str:
    """Return a string that identifies how this platform's kernels pack a KV page."""
    device: str = _required(current_platform.device_type, "the platform")
    if device == "cpu":
        # The CPU backend packs keys for the instruction set that it finds.
        amx = getattr(torch.cpu, "_is_amx_tile_supported", lambda: False)()
        device = f"cpu:{platform.machine()}:{torch.backends.cpu.get_cpu_capability()}{':AMX' if amx else ''}"
    if (fp8 := current_platform.fp8_dtype()) != torch.float8_e4m3fn:
        device += f":{fp8}".replace("torch.", "")  # MI300X interprets the same fp8 bytes differently
    return device


def _order(spec: OffloadingSpec) -> str:
    """Return a string that identifies how data is ordered within a KV block.

    The string encodes the tensor layout, the sharding across workers, the layer order and the platform's packing
    format.
    """
    config, parallel = spec.config, spec.config.parallel
    family = "canonical" if config.canonical_layout else "replicated" if spec.replicated_layout else "direct"
    device = device_format()
    layers = hashlib.blake2b(
        json.dumps([[g.group_id, g.tokens_per_block, g.layer_names] for g in config.groups]).encode(), digest_size=8
    ).hexdigest()
    slices = f"tp{parallel.tp_size}.pp{parallel.pp_size}.pcp{parallel.pcp_size}.dcp{parallel.dcp_size}"
    layout = _required(config.kv_cache_layout, "the KV cache layout")
    return f"{layout}/{family}/{slices}/x{config.cache.blocks_per_chunk}/{device}/layers:{layers}"


def _required(value: Any, what: str) -> Any:
    if value is None or value == "":
        raise CheckFailed("engine_config", f"{what} is unknown")
    return value
