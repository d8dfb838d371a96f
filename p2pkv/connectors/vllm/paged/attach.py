"""Attaches an engine's workers to their agents at startup, and derives the layouts of the blocks that they store."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from vllm.config import VllmConfig
from vllm.v1.kv_cache_interface import KVCacheConfig

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.common.layout import checked, device_format, window_tokens
from p2pkv.connectors.vllm.common.workers import EngineWorkers
from p2pkv.connectors.vllm.paged import rpc
from p2pkv.connectors.vllm.paged.block_pool import GroupRules
from p2pkv.connectors.vllm.paged.division import ShardBlocks
from p2pkv.connectors.vllm.paged.shards import Shard, shards_of
from p2pkv.connectors.vllm.paged.support import USE_OFFLOADING, parallelism_of
from p2pkv.connectors.vllm.paged.worker import host_id
from p2pkv.errors import ConfigError
from p2pkv.types import Layout


def call_checked(workers: EngineWorkers, function: Callable[..., Any], *arguments: Any) -> list[Any]:
    """Run a function of :mod:`.rpc` in every worker and return the results, or raise a worker's error."""
    results = []
    for result, failure in workers.call(rpc.checked, function, *arguments):
        if failure is not None:
            raise failure
        results.append(result)
    return results


def attach_workers(
    config: VllmConfig, workers: EngineWorkers, head_slices: Mapping[str, int]
) -> tuple[list[Shard], list[ShardBlocks]]:
    """Connect each worker to its node's agent. Return the shards, and the blocks that each stores and loads."""
    described = call_checked(workers, rpc.describe)
    if sorted(each.rank for each in described) != list(range(config.parallel_config.world_size)):
        raise ConfigError("P2PKVConnector cannot reach all of this engine's workers", hint=USE_OFFLOADING)
    shards = shards_of(described, parallelism_of(config))
    if shards[0].workers[0].host != host_id():
        # Ray places the workers anew at each start, so this is no error in the settings.
        raise CheckFailed(
            "worker_placement",
            "vLLM's scheduler and its first worker do not run in the same container. "
            "Start the server on the node that has the first GPU.",
        )
    shapes = dict(call_checked(workers, rpc.attach, shards, head_slices))
    if any(shapes[rank] != shapes[shard.ranks[0]] for shard in shards for rank in shard.ranks):
        raise ConfigError(
            "P2PKVConnector requires the same KV page shapes in all workers of a pipeline stage", hint=USE_OFFLOADING
        )
    return shards, [shapes[shard.ranks[0]] for shard in shards]


def group_rules(config: VllmConfig, layout: Layout) -> GroupRules:
    """Return the conditions for sharing the pages of a KV cache group."""
    if layout.window_tokens != 1:
        return GroupRules(layout.block_tokens)
    # A pipeline stage commits recurrent state when the sampled tokens reach it, one step per stage later. If the
    # request has ended by then, the stage skips the commit and leaves rejected draft tokens in the state.
    stages = config.parallel_config.pipeline_parallel_size
    return GroupRules(layout.block_tokens, stages, prompt_only=stages > 1 and config.speculative_config is not None)


def group_layouts(
    config: VllmConfig, cache: KVCacheConfig, manager: Any, blocks: Sequence[ShardBlocks], common: Mapping[str, Any]
) -> list[Layout]:
    """Return a layout for each KV cache group of each shard that stores blocks. ``common`` has their equal fields."""
    groups = manager.coordinator.single_type_managers
    shapes_by_rank = [each.stored for each in blocks if each.stored]
    dtype = config.cache_config.cache_dtype
    return [
        checked(
            Layout(
                engine="vllm-pages",
                kv_dtype=str(config.model_config.dtype if dtype == "auto" else dtype).removeprefix("torch."),
                block_tokens=groups[number].block_size,
                block_bytes=shape.block_bytes,
                order=f"{shape.order}/{device_format()}",
                hash_block_tokens=manager.block_pool.hash_block_size,
                window_tokens=window_tokens(cache, number),
                group=number,
                rank=rank,
                world=len(shapes_by_rank),
                **common,
            )
        )
        for rank, shapes in enumerate(shapes_by_rank)
        for number, shape in shapes.items()
    ]
