"""Describes SGLang's GPU KV pools to the linker: the buffers that make up a page, and the layer of each buffer.

SGLang has such descriptions for only some models. This module adds plain MHA and MLA pools, alone or combined with
recurrent state or a sliding window, and decode context parallelism (DCP).

With DCP, a page of the radix tree has ``dcp_size`` times as many tokens as a page of a pool. Each rank holds every
``dcp_size``-th token of the tree's page, and these tokens fill one page of its pool.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from sglang.srt.layers.dcp import layout as dcp_layout
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import DevicePoolEntry, DevicePoolGroup
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType
from sglang.srt.runtime_context import get_parallel

from p2pkv.errors import ConfigError


def pool_group(params: Any, components: Collection[ComponentType]) -> tuple[DevicePoolGroup, bool]:
    """Return SGLang's GPU KV pools as a pool group, and whether the group is a single plain MHA or MLA pool.

    Raises:
        ConfigError: neither this module nor SGLang can describe the pools.
    """
    cache, dcp = params.token_to_kv_pool_allocator.get_kvcache(), get_parallel().attn_dcp_size > 1
    problem = f"p2pkv's linker does not support this model's {type(cache).__name__}{' with --dcp-size' if dcp else ''}"
    hint = "Remove --dcp-size." if dcp else "Use p2pkv's HiCache backend."
    try:
        if entries := _entries(cache, params, components):
            layers = 1 + max(layer for entry in entries for layer in entry.layer_mapping)
            replicated = type(cache).__name__ in ("MLATokenToKVPool", "DSATokenToKVPool")
            return DevicePoolGroup(entries, layers, params.page_size, rank_replicated=replicated), len(entries) == 1
        group = linker_pool_assembler.resolve_hybrid_device_pool_group(
            kvcache=cache, page_size=params.page_size, params=params, components=components
        )
    except ValueError as error:
        raise ConfigError(f"{problem}: {error}", hint=hint) from error
    # Some of SGLang's descriptions ignore DCP, and would address the rows of other pages.
    if dcp and not getattr(group.entry_map.get(PoolName.KV), "dcp_sharded", False):
        raise ConfigError(f"{problem}: SGLang does not describe how the KV pages are sharded across ranks", hint=hint)
    return group, False


def _entries(cache: Any, params: Any, components: Collection[ComponentType]) -> list[DevicePoolEntry]:
    """Return one entry per pool, or an empty list if this module cannot describe all pools.

    Classes must match exactly, because a subclass may keep part of a page in further buffers.
    """
    kind, dcp = type(cache).__name__, get_parallel().attn_dcp_size > 1
    others = set(components) - {ComponentType.FULL}
    if params.mtp_draft_device_pools or params.sidecar_draft_device_pools:
        return []
    if not others and (buffers := _plain_buffers(cache)):
        return [_token_entry(PoolName.KV, cache, buffers, params.page_size)]
    if not others and kind == "DSATokenToKVPool" and dcp:
        return _sparse_attention_entries(cache, params.page_size)
    if others == {ComponentType.MAMBA} and kind == "HybridLinearKVPool":
        return _recurrent_entries(cache, params)
    if others == {ComponentType.SWA} and kind == "SWAKVPool" and params.swa_gates_prefix_match and not dcp:
        return _window_entries(cache, params.page_size)
    return []


def _recurrent_entries(cache: Any, params: Any) -> list[DevicePoolEntry]:
    if not (buffers := _plain_buffers(cache.full_kv_pool)):
        return []
    layers = {layer - cache.start_layer: at for layer, at in cache.full_attention_layer_id_mapping.items()}
    # Before SGLang 1.0, the request pool owns the recurrent state.
    state = getattr(params.token_to_kv_pool_allocator, "state", params.req_to_token_pool)
    return [
        _token_entry(PoolName.KV, cache.full_kv_pool, buffers, params.page_size, layers),
        linker_pool_assembler._mamba_device_pool_entry(state, cache.start_layer),
    ]


def _window_entries(cache: Any, page_tokens: int) -> list[DevicePoolEntry]:
    entries = []
    for name, pool in ((PoolName.KV, cache.full_kv_pool), (PoolName.SWA, cache.swa_kv_pool)):
        if not (buffers := _plain_buffers(pool)):
            return []
        layers = {
            layer - cache.start_layer: at
            for layer, (at, windowed) in cache.layers_mapping.items()
            if windowed == (name == PoolName.SWA)
        }
        entries.append(_token_entry(name, pool, buffers, page_tokens, layers))
    return entries


def _sparse_attention_entries(cache: Any, page_tokens: int) -> list[DevicePoolEntry]:
    """Describe a DeepSeek sparse attention pool under DCP: its MLA pages and its indexer's keys."""
    if type(cache.index_key_cache).__name__ != "IndexKeyCache" or not all(map(len, cache.kv_buffer)):
        return []
    # An indexer row holds one page of the pool. Unless SGLang shards the indexer too, every rank holds all
    # dcp_size consecutive rows of a tree page. Layers that reuse another layer's selection have no rows.
    sharded = hasattr(dcp_layout, "dsa_shards_index_k") and dcp_layout.dsa_shards_index_k()
    rows = 1 if sharded else get_parallel().attn_dcp_size
    buffers = {
        layer: buffer[: len(buffer) // rows * rows].view(len(buffer) // rows, -1)
        for layer, buffer in enumerate(cache.index_k_with_scale_buffer)
        if len(buffer)
    }
    indexer = DevicePoolEntry(
        name=PoolName.INDEXER,
        indices_from_pool=PoolName.KV,
        device_pool=cache,
        components=[list(buffers.values())],
        layer_mapping={layer: at for at, layer in enumerate(buffers)},
        page_size=page_tokens,
        rows_are_pages=True,
    )
    return [_token_entry(PoolName.KV, cache, [cache.kv_buffer], page_tokens), indexer]


def _plain_buffers(pool: Any) -> list[Sequence[torch.Tensor]]:
    """Return the per-layer buffers of a pool that has one row per token, or an empty list for any other pool."""
    kind = type(pool).__name__
    if kind == "MLATokenToKVPool":
        return [pool.kv_buffer]
    if kind == "MHATokenToKVPool" and pool.kv_cache_layout == "nhd":
        scaled = pool.k_scale_buffer is not None or pool.native_k_scale_buffer is not None
        return [] if scaled else [pool.k_buffer, pool.v_buffer]
    return []


def _token_entry(
    name: PoolName,
    pool: Any,
    buffers: Sequence[Sequence[torch.Tensor]],
    page_tokens: int,
    layers: Mapping[int, int] | None = None,
) -> DevicePoolEntry:
    """Describe buffers with one row per token. ``layers`` maps model layers to the pool's, if the two differ."""
    dcp_size, to_rows = get_parallel().attn_dcp_size, None
    if dcp_size > 1:
        if pool.page_size * dcp_size != page_tokens:
            raise ValueError(
                f"KV pages of {pool.page_size} tokens are not shards of the radix tree's {page_tokens}-token pages"
            )
        dcp_rank = get_parallel().attn_dcp_rank
        to_rows = functools.partial(dcp_layout.maybe_dcp_kernel_indices, dcp_size=dcp_size, dcp_rank=dcp_rank)
    return DevicePoolEntry(
        name=name,
        indices_from_pool=name,
        device_pool=pool,
        components=buffers,
        layer_mapping=layers or {layer: layer for layer in range(pool.layer_num)},
        page_size=page_tokens // dcp_size,
        rows_are_pages=False,
        index_mapper=to_rows,
    )
