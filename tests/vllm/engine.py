"""The scheduler's half of a vLLM engine, made by vLLM's own code without weights, kernels or a GPU.

    config = make_config(make_model(tmp_path), tier={"socket": agent.socket})
    with Engine(config) as engine:
        keys = keys_of(prompt=1, chunks=3)
        engine.store(engine.request("a", keys), keys, [11, 12, 13])

Everything is real except the model's class, which never runs, and the worker: the test writes into the primary tier's
chunks what a worker would have copied there. PYTHONPATH decides which vLLM that is, so a process has one version;
``make test-vllm-versions`` runs these tests once for each of .vllm-sources.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import numpy.typing as npt
import torch
from safetensors.numpy import save_file
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.models import ModelRegistry
from vllm.platforms import CpuArchEnum
from vllm.platforms.cpu import CpuPlatform
from vllm.v1 import kv_cache_interface as kv_cache
from vllm.v1.kv_offload import base as offload
from vllm.v1.kv_offload.base import LookupResult, ReqContext, ScheduleEndContext, make_offload_key
from vllm.v1.kv_offload.tiering.manager import TieringOffloadingManager

from p2pkv.connectors.vllm import P2PKVTier
from tests.cluster.agents import eventually

BLOCK_TOKENS: Final = 16
CHUNK_TOKENS: Final = 64
LAYERS: Final = 2
KV_HEADS: Final = 2
HEAD_SIZE: Final = 16
CHUNK_BYTES: Final = CHUNK_TOKENS * LAYERS * 2 * KV_HEADS * HEAD_SIZE * 4
"""The size of one chunk of keys and values in float32: 32 KiB."""

KV_CACHE_LAYOUT: Final = "LBNHC"

CHUNKS: Final = 64
"""The number of chunks in the primary tier."""

PATIENCE_MS: Final = 20_000
"""The engines' lookup timeout. It is generous because other tests share the machine."""

ARCHITECTURE: Final = "TestForCausalLM"
MODEL: Final = {
    "architectures": [ARCHITECTURE], "model_type": "llama", "torch_dtype": "float32", "hidden_size": 64,
    "intermediate_size": 128, "num_hidden_layers": LAYERS, "num_attention_heads": 4, "num_key_value_heads": KV_HEADS,
    "head_dim": HEAD_SIZE, "vocab_size": 128, "max_position_embeddings": 2048, "rms_norm_eps": 1e-5,
    "rope_theta": 10_000.0, "bos_token_id": 0, "eos_token_id": 1, "tie_word_embeddings": True,
}  # fmt: skip


class _Model(torch.nn.Module):
    """The minimal interface of a text generation model. Importing a real one takes ten seconds."""

    def __init__(self, *, vllm_config: VllmConfig, prefix: str = "") -> None:
        raise NotImplementedError

    def embed_input_ids(self, input_ids: Any) -> Any:
        raise NotImplementedError

    def forward(self, input_ids: Any, positions: Any) -> Any:
        raise NotImplementedError

    def compute_logits(self, hidden_states: Any) -> Any:
        raise NotImplementedError


ModelRegistry.register_model(ARCHITECTURE, _Model)


def make_model(folder: Path, name: str = "model", *, seed: int = 0, **config: Any) -> Path:
    """Write a model directory: ``config`` overrides :data:`MODEL`, and ``seed`` determines the weights."""
    path = folder / name
    path.mkdir(parents=True, exist_ok=True)
    (path / "config.json").write_text(json.dumps(MODEL | config))
    random = np.random.default_rng(seed)
    weights = {f"model.layers.{n}.input_layernorm.weight": random.random(64, np.float32) for n in range(LAYERS)}
    save_file(weights, path / "model.safetensors")
    return path


def make_config(
    model: Path, *, tier: Mapping[str, Any] = {}, extra: Mapping[str, Any] = {}, **arguments: Any
) -> VllmConfig:
    """The configuration that ``vllm serve MODEL`` resolves with p2pkv's tier attached.

    Args:
        model: the model's folder, see :func:`make_model`.
        tier: options of the tier.
        extra: more of ``kv_connector_extra_config``.
        arguments: more of vLLM's engine arguments.
    """
    entry = {"type": "P2PKVTier", "module_path": "p2pkv.connectors.vllm", "lookup_deadline_ms": PATIENCE_MS, **tier}
    connector = {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "engine_id": f"p2pkv-test-{uuid.uuid4().hex[:12]}",
        "kv_connector_extra_config": {
            "spec_name": "TieringOffloadingSpec",
            "cpu_bytes_to_use": CHUNKS * CHUNK_BYTES,
            "block_size": CHUNK_TOKENS,
            "secondary_tiers": [entry],
            **extra,
        },
    }
    defaults = {"skip_tokenizer_init": True, "dtype": "float32", "max_model_len": 1024, "block_size": BLOCK_TOKENS}
    # Since 0.35 vLLM refuses an x86 processor without triton-cpu, and no other one.
    with patch.object(CpuPlatform, "get_cpu_architecture", return_value=CpuArchEnum.ARM):
        arguments = defaults | {"kv_transfer_config": connector} | arguments
        config = EngineArgs(model=str(model), **arguments).create_engine_config()
    config.cache_config.kv_cache_layout = KV_CACHE_LAYOUT  # an engine resolves it once its workers are there
    return config


def make_kv_cache(windows: Sequence[int | None] = (None,), *, blocks: int = 64) -> kv_cache.KVCacheConfig:
    """The KV cache of a model with one group of :data:`LAYERS` layers per entry of ``windows``: the group's sliding
    window in tokens, or None for full attention."""
    shape = {"block_size": BLOCK_TOKENS, "num_kv_heads": KV_HEADS, "head_size": HEAD_SIZE, "dtype": torch.float32}
    groups = []
    for number, window in enumerate(windows):
        names = [f"model.layers.{number * LAYERS + n}.self_attn.attn" for n in range(LAYERS)]
        if hasattr(kv_cache, "KVCacheLayerConfig"):  # 0.35: who allocates the blocks is no part of their shape
            from vllm.v1.core import single_type_kv_cache_manager as managers

            spec = kv_cache.AttentionSpec(**shape)
            layer = (
                managers.FullAttentionManager.layer_config(spec)
                if window is None
                else managers.SlidingWindowManager.layer_config(spec, sliding_window=window)
            )
            groups.append(kv_cache.KVCacheGroup.from_layers(dict.fromkeys(names, layer)))
        elif window is None:
            groups.append(kv_cache.KVCacheGroupSpec(names, kv_cache.FullAttentionSpec(**shape)))
        else:
            groups.append(kv_cache.KVCacheGroupSpec(names, kv_cache.SlidingWindowSpec(**shape, sliding_window=window)))
    layer_bytes = CHUNK_BYTES // LAYERS * BLOCK_TOKENS // CHUNK_TOKENS * blocks
    tensors = [
        kv_cache.KVCacheTensor(
            size=LAYERS * layer_bytes,
            layers=list(group.layer_names),
            layer_stride=layer_bytes,
            block_stride=layer_bytes // blocks,
        )
        for group in groups
    ]
    return plan_kv_cache(blocks, tensors, groups)


def plan_kv_cache(blocks: int, tensors: list[Any], groups: list[Any], **fields: Any) -> kv_cache.KVCacheConfig:
    """Return the KV cache of one pipeline stage, with the fields that vLLM's planning derives."""
    if "global_kv_cache_groups" in kv_cache.KVCacheConfig.__dataclass_fields__:  # 0.36
        layers = frozenset(name for group in groups for name in group.layer_names)
        stage = kv_cache.KVCacheStage(max((tensor.size for tensor in tensors), default=0) // blocks, layers)
        fields = {"global_kv_cache_groups": tuple(groups), "pipeline_stages": (stage,)} | fields
    return kv_cache.KVCacheConfig(blocks, tensors, groups, **fields)


class Engine:
    """vLLM's connector for a scheduler, with its manager and its tiers. A context manager.

    Its methods do what vLLM's scheduler does in one step each, under the manager's lock where there is one.
    """

    def __init__(self, config: VllmConfig, cache: kv_cache.KVCacheConfig | None = None) -> None:
        config.cache_config.num_gpu_blocks = 64
        self.connector = KVConnectorFactory.create_connector(
            config, KVConnectorRole.SCHEDULER, cache or make_kv_cache()
        )
        assert self.connector.connector_scheduler is not None
        self.manager: TieringOffloadingManager = self.connector.connector_scheduler.manager
        (self.tier,) = self.manager.secondary_tiers
        assert isinstance(self.tier, P2PKVTier)
        self._closed = False

    @property
    def memory(self) -> npt.NDArray[np.uint8]:
        """The primary tier's chunks, shape (chunks, bytes)."""
        return np.asarray(self.manager.primary_tier.get_kv_memoryview()).view(np.uint8)

    def request(self, name: str, keys: Sequence[bytes], **fields: Any) -> ReqContext:
        """Create a request whose chunks have these keys."""
        context = ReqContext(req_id=name, **fields)
        context._offload_key_positions.update({key: CHUNK_TOKENS * (number + 1) for number, key in enumerate(keys)})
        self.manager.on_new_request(context)
        return context

    def found(self, request: ReqContext, keys: Sequence[bytes]) -> list[LookupResult]:
        """Look up chunks without ending the step."""
        found = [self.manager.lookup(key, request) for key in keys]
        if hasattr(self.manager, "commit_hits") and LookupResult.RETRY not in found:  # from 0.36 on, this starts loads
            hits = [key for key, result in zip(keys, found, strict=True) if result is not LookupResult.MISS]
            if self.manager.commit_hits(hits, request) is None:
                return [LookupResult.MISS] * len(keys)
        return found

    def lookup(self, request: ReqContext, keys: Sequence[bytes]) -> list[LookupResult]:
        """Look up chunks in one complete step."""
        found = self.found(request, keys)
        self.step()
        return found

    def step(self, *, new: Iterable[str] = (), preempted: Iterable[str] = ()) -> None:
        """End the current step."""
        live = {"live_plan_req_ids": ()} if "live_plan_req_ids" in ScheduleEndContext._fields else {}
        self.manager.on_schedule_end(ScheduleEndContext(list(new), list(preempted), **live))

    def settled(self, request: ReqContext, keys: Sequence[bytes]) -> list[LookupResult]:
        """Step until every chunk is either in the primary tier or missing."""
        final = {LookupResult.HIT, LookupResult.MISS}
        found: list[LookupResult] = []

        def look() -> bool:
            found[:] = self.lookup(request, keys)
            return set(found) <= final

        eventually(look, 60, why="lookups end")
        return found

    def store(self, request: ReqContext, keys: Sequence[bytes], blocks: Sequence[int]) -> None:
        """Store computed chunks: give each a slot, fill it with one value, and offer it to the tiers."""
        trigger = {"trigger": offload.StoreTrigger.ON_COMPUTE} if hasattr(offload, "StoreTrigger") else {}
        prepared = self.manager.prepare_store(keys, request, **trigger)
        assert prepared is not None
        assert list(prepared.keys_to_store) == list(keys)
        for slot, value in zip(prepared.store_spec.chunk_ids, blocks, strict=True):
            self.memory[slot] = value
        self.manager.complete_store(keys, request, **trigger)

    def idle(self) -> None:
        """Step until no transfer is in flight."""

        def steps() -> bool:
            self.step()
            return not self.manager.has_pending_work()

        eventually(steps, why="transfers end")

    def contents(self, request: ReqContext, keys: Sequence[bytes]) -> list[int]:
        """Return the contents of a request's chunks, as the worker would read them."""
        spec = self.manager.prepare_load(keys, request)
        values = [set(self.memory[slot].tolist()) for slot in spec.chunk_ids]
        self.manager.complete_load(keys, request)
        assert all(len(value) == 1 for value in values), "a chunk is a mixture"
        return [value.pop() for value in values]

    def finish(self, request: ReqContext) -> None:
        """Finish a request."""
        self.manager.on_request_finished(request)

    def reset(self) -> None:
        """Reset the cache, as vLLM does for sleep and for new weights. No worker has transfers in flight."""
        self.manager.reset_cache()
        if hasattr(self.manager, "on_reset_flushed"):
            self.manager.on_reset_flushed()

    def close(self) -> None:
        """Shut down the engine. Idempotent."""
        if not self._closed:
            self._closed = True
            self.manager.shutdown()

    def __enter__(self) -> Engine:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def keys_of(prompt: int, chunks: int, *, group: int = 0) -> list[bytes]:
    """Return the keys of a prompt's chunks."""
    return [make_offload_key(bytes([prompt, n]) * 16, group) for n in range(chunks)]
