"""Derives from the model how many tensor-parallel ranks hold the same pages of each of the linker's pools.

With fewer KV heads than ranks, SGLang gives each head to several consecutive ranks. Latent attention and indexers have
no heads, so all ranks hold them. Every other buffer, such as recurrent state, is taken to differ between the ranks.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

import torch
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import DevicePoolEntry, DevicePoolGroup
from sglang.srt.runtime_context import get_server_args, get_spec, process_model_config

from p2pkv.connectors.sglang.pool_groups import COMPRESSED_KEYS_POOL, LATENT_POOLS, draft_pools
from p2pkv.connectors.sglang.ranks import AttentionGroup

HEAD_POOLS: Final = ("MHATokenToKVPool", "MHATokenToKVPoolMXFP8")
HEAD_BUFFERS: Final = ("k_buffer", "v_buffer", "k_scale_buffer", "v_scale_buffer")
LATENT_BUFFERS: Final = ("kv_buffer", "index_k_with_scale_buffer")

EqualRanksByAddress = dict[int, int]
"""The number of ranks that hold the same rows of a buffer, by the buffer's address."""


class Replication(NamedTuple):
    """What the model implies about a rank's pools.

    Attributes:
        group: the pools. A drafter has pools of its own if its number of equal ranks differs from its target's.
        equal_ranks: by pool, the number of ranks that hold the same pages.
        problem: the reason why some heads are still stored once for each rank, if they are.
        value_types: by a buffer's address, the type of its values, unless it holds scales or a packed format.
    """

    group: DevicePoolGroup
    equal_ranks: dict[str, int]
    problem: str = ""
    value_types: Mapping[int, torch.dtype] = {}


def find_replication(group: DevicePoolGroup, params: Any, ranks: AttentionGroup) -> Replication:
    """Return the replication of a group's pools. This is a collective, whose result is the same on all ranks."""
    width = ranks.rank.tp_size // ranks.rank.dcp_size
    if group.rank_replicated or width == 1:
        return Replication(group, dict.fromkeys(group.entry_map, width))
    unreplicated = dict.fromkeys(group.entry_map, 1)
    target: EqualRanksByAddress = {}
    drafters: EqualRanksByAddress = {}
    value_types: dict[int, torch.dtype] = {}
    problem = ""
    try:
        cache = params.token_to_kv_pool_allocator.get_kvcache()
        target = _equal_ranks_of(cache, process_model_config, width)
        value_types = _value_types_of(cache)
        for pool in draft_pools(params):
            drafters |= _equal_ranks_of(pool, _draft_config, width)
            value_types |= _value_types_of(pool)
    except Exception as error:  # the other ranks wait for this one's vote
        problem = f"the model's KV heads cannot be assigned to ranks: {error!r}"
    if not ranks.all(not problem):
        return Replication(group, unreplicated, problem or "another rank cannot assign the model's KV heads to ranks")
    by_address = drafters | target
    if ranks.rank.dcp_size > 1 and max(by_address.values(), default=1) > 1:
        # Agents and routers take the ranks that share a layout to be consecutive.
        return Replication(group, unreplicated, "with --dcp-size, the ranks that hold a head are not consecutive")
    drafter_addresses = drafters.keys() - target.keys()
    entries = [part for entry in group.entries for part in _split_off_drafter(entry, by_address, drafter_addresses)]
    equal_ranks = {}
    for entry in entries:
        counts = _counts(entry.kv_buffer, by_address)
        equal_ranks[entry.name] = math.gcd(*counts)
        if len(counts) > 1:
            problem = f"the layers of the pool {entry.name} differ in their number of KV heads"
    return Replication(DevicePoolGroup(entries, group.num_layers, group.page_size), equal_ranks, problem, value_types)


def _draft_config() -> Any:
    spec = get_spec()
    return ModelConfig.from_server_args(
        get_server_args(),
        model_path=spec.speculative_draft_model_path,
        model_revision=spec.speculative_draft_model_revision,
        is_draft_model=True,
    )


def _equal_ranks_of(cache: Any, read_config: Callable[[], Any], width: int) -> EqualRanksByAddress:
    """Return the replication of one model's attention buffers among ``width`` ranks.

    Raises:
        ValueError: the model has fewer heads than ranks, but its pool is unknown.
    """
    config = functools.cache(read_config)
    found: EqualRanksByAddress = {}
    if type(cache).__name__ == COMPRESSED_KEYS_POOL:
        found |= dict.fromkeys(_addresses(cache, ["qsa_compressed_k_buffer_pool"]), width)
    for pool, is_windowed in _attention_pools(cache):
        kind = type(pool).__name__
        if kind in LATENT_POOLS:
            found |= dict.fromkeys(_addresses(pool, LATENT_BUFFERS), width)
            continue
        equal_ranks = 1
        if getattr(pool, "head_num", 1) == 1:  # a rank that shares a head has no other
            total_heads = config().get_swa_num_kv_heads(1) if is_windowed else config().get_num_kv_heads(1)
            equal_ranks = 1 if width % total_heads else width // total_heads
        if kind in HEAD_POOLS:
            found |= dict.fromkeys(_addresses(pool, HEAD_BUFFERS), equal_ranks)
        elif equal_ranks > 1:
            raise ValueError(f"p2pkv does not know the buffers of {kind}")
    return found


def _value_types_of(cache: Any) -> dict[int, torch.dtype]:
    """Return the types in one model's attention buffers, by address. SGLang allocates fp8 buffers as bytes."""
    found = {buffer.data_ptr(): buffer.dtype for buffer in getattr(cache, "qsa_compressed_k_buffer_pool", ())}
    for pool, _ in _attention_pools(cache):
        is_known = type(pool).__name__ in (*HEAD_POOLS, *LATENT_POOLS)
        is_packed = getattr(pool, "is_quantized_kv_cache", False) or getattr(pool, "dsa_kv_cache_store_fp8", False)
        if is_known and not is_packed:
            dtype = pool.dtype if pool.store_dtype == torch.uint8 else pool.store_dtype
            found |= dict.fromkeys(_addresses(pool, ("k_buffer", "v_buffer", "kv_buffer")), dtype)
    return found


def _attention_pools(cache: Any) -> list[tuple[Any, bool]]:
    """Return each of a model's attention pools that has layers, and whether those have a sliding window."""
    pools = [(getattr(cache, "full_kv_pool", cache), False), (getattr(cache, "swa_kv_pool", None), True)]
    return [(pool, is_windowed) for pool, is_windowed in pools if pool is not None and pool.layer_num]


def _addresses(pool: Any, attributes: Collection[str]) -> Iterator[int]:
    for attribute in attributes:
        buffers = getattr(pool, attribute, None)
        if buffers is not None:
            yield from (buffer.data_ptr() for buffer in buffers if buffer.numel())


def _counts(buffers: Collection[torch.Tensor], by_address: Mapping[int, int]) -> set[int]:
    return {by_address.get(buffer.data_ptr(), 1) for buffer in buffers}


def _split_off_drafter(
    entry: DevicePoolEntry, by_address: EqualRanksByAddress, drafter_addresses: Collection[int]
) -> list[DevicePoolEntry]:
    """Divide a pool into the target's and the drafter's, if they have different numbers of equal ranks."""
    buffers = entry.kv_buffer
    of_drafter = [at for at, buffer in enumerate(buffers) if buffer.data_ptr() in drafter_addresses]
    of_target = [at for at in range(len(buffers)) if at not in of_drafter]
    is_uniform = len(_counts(buffers, by_address)) == 1
    if is_uniform or not (of_target and of_drafter) or len(entry.components) > 1:
        return [entry]
    # With its own name for a drafter's pool, SGLang would make the drafter wait for layers that the target may lack.
    return [_part_of(entry, entry.name, of_target), _part_of(entry, f"drafter_{entry.name}", of_drafter)]


def _part_of(entry: DevicePoolEntry, name: str, positions: list[int]) -> DevicePoolEntry:
    """Describe some buffers of a pool with one component. Each is loaded with the same layer as before."""
    renumbered = {old: new for new, old in enumerate(positions)}
    layer_mapping = {}
    for layer, mapped in entry.layer_mapping.items():
        old_positions = [mapped] if isinstance(mapped, int) else mapped
        layer_mapping[layer] = tuple(renumbered[at] for at in old_positions if at in renumbered)
    _, _, first_buffer_page_bytes = entry.buffer_meta[0][0]
    return DevicePoolEntry(
        name=name,
        indices_from_pool=entry.indices_from_pool,
        device_pool=entry.device_pool,
        components=[[entry.kv_buffer[at] for at in positions]],
        layer_mapping=layer_mapping,
        page_size=entry.page_size,
        rows_are_pages=first_buffer_page_bytes == entry.kv_buffer[0][0].nbytes,
        index_mapper=entry.translate_indices,
    )
