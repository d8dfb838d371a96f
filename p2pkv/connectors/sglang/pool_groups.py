"""Describes SGLang's GPU KV pools to the linker: the buffers that make up a page, and the layer of each buffer.

SGLang has such descriptions for only some models. This module adds plain MHA and MLA pools, alone or combined with
recurrent state or a sliding window, their draft models, and decode context parallelism (DCP). It also describes sparse
attention pools, whose layers may be split across ranks or lack an indexer.

A draft model's pool uses the slots of its target, so its rows are part of the target's page. They are valid wherever
SGLang's prefix cache would reuse them: EAGLE's KV depends on the next token too, and keys then cover token pairs.

With DCP, a page of the radix tree has ``dcp_size`` times as many tokens as a page of a pool. Each rank holds every
``dcp_size``-th token of the tree's page, and these tokens fill one page of its pool.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, Final

import torch
from sglang.srt.configs.model_config import dsa_layer_skips_topk
from sglang.srt.layers.dcp import layout as dcp_layout
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.hybrid_cache import linker_pool_assembler
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import DevicePoolEntry, DevicePoolGroup
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType
from sglang.srt.runtime_context import get_parallel, process_model_config

from p2pkv.errors import ConfigError

SPARSE_POOLS: Final = ("DSATokenToKVPool", "LayerSplitDSATokenToKVPool")
LATENT_POOLS: Final = ("MLATokenToKVPool", *SPARSE_POOLS)
"""The pools that have no heads, and so hold the same bytes on all tensor-parallel ranks."""
COMPRESSED_KEYS_POOL: Final = "QSATokenToKVPool"
RECURRENT_POOLS: Final = ("HybridLinearKVPool", COMPRESSED_KEYS_POOL)


def pool_group(params: Any, components: Collection[ComponentType]) -> tuple[DevicePoolGroup, bool]:
    """Return SGLang's GPU KV pools as a pool group, and whether the group is a single plain MHA or MLA pool.

    Raises:
        ConfigError: neither this module nor SGLang can describe the pools.
    """
    cache = params.token_to_kv_pool_allocator.get_kvcache()
    dcp = get_parallel().attn_dcp_size > 1
    problem = f"p2pkv's linker does not support this model's {type(cache).__name__}{' with --dcp-size' if dcp else ''}"
    hint = "Remove --dcp-size." if dcp else "Use p2pkv's HiCache backend."
    try:
        entries = _entries(cache, params, components)
        if entries:
            is_plain = len(entries) == 1 and not draft_pools(params)
            return _group_of(entries, cache, params), is_plain
        group = linker_pool_assembler.resolve_hybrid_device_pool_group(
            kvcache=cache, page_size=params.page_size, params=params, components=components
        )
    except ValueError as error:
        raise ConfigError(f"{problem}: {error}", hint=hint) from error
    # Some of SGLang's descriptions ignore DCP, and would address the rows of other pages.
    if dcp and not getattr(group.entry_map.get(PoolName.KV), "dcp_sharded", False):
        raise ConfigError(f"{problem}: SGLang does not describe how the KV pages are sharded across ranks", hint=hint)
    return group, False


def _group_of(entries: Sequence[DevicePoolEntry], cache: Any, params: Any) -> DevicePoolGroup:
    is_replicated = all(type(pool).__name__ in LATENT_POOLS for pool in (cache, *draft_pools(params)))
    layer_count = 1 + max(layer for entry in entries for layer in entry.layer_mapping)
    if type(cache).__name__ in SPARSE_POOLS:  # a rank also waits for the layers that other ranks hold
        layer_count = cache.layer_num
    return DevicePoolGroup(entries, layer_count, params.page_size, rank_replicated=is_replicated)


def _entries(cache: Any, params: Any, components: Collection[ComponentType]) -> list[DevicePoolEntry]:
    """Return one entry per pool, or an empty list if this module cannot describe all pools.

    Classes must match exactly, because a subclass may keep part of a page in further buffers.
    """
    kind = type(cache).__name__
    dcp = get_parallel().attn_dcp_size > 1
    others = set(components) - {ComponentType.FULL}
    drafts = _drafts_by_slots(cache, params)
    lacks_dcp = bool(drafts) or kind == COMPRESSED_KEYS_POOL
    if drafts is None or (dcp and lacks_dcp):
        return []
    if others == {ComponentType.SWA} and kind == "SWAKVPool" and params.swa_gates_prefix_match and not dcp:
        return _window_entries(cache, params.page_size, drafts)
    if PoolName.SWA in drafts:
        return []
    token_drafts = drafts.get(PoolName.KV, [])
    if not others and kind in SPARSE_POOLS:
        return _sparse_attention_entries(cache, params.page_size, token_drafts)
    if not all(map(_plain_buffers, token_drafts)):
        return []
    if not others and (buffers := _plain_buffers(cache)):
        return [_token_entry(PoolName.KV, cache, buffers, params.page_size, drafts=token_drafts)]
    if others == {ComponentType.MAMBA} and kind in RECURRENT_POOLS:
        is_described_by_sglang = bool(drafts) and type(cache.full_kv_pool).__name__ in LATENT_POOLS
        return [] if is_described_by_sglang else _recurrent_entries(cache, params, token_drafts)
    return []


def draft_pools(params: Any) -> list[Any]:
    """Return the pools of all draft models."""
    return [*params.mtp_draft_device_pools, *params.sidecar_draft_device_pools]


def _drafts_by_slots(cache: Any, params: Any) -> dict[PoolName, list[Any]] | None:
    """Return the draft models' attention pools, by the target's pool whose slots they use, or None if unknown.

    SGLang passes no pool for a draft model that keeps nothing per token, such as DFlash with a ring per request.
    """
    found: list[tuple[bool, Any]] = []
    for draft in draft_pools(params):
        kind = type(draft).__name__
        if kind in RECURRENT_POOLS:
            # SGLang names the recurrent state of no other draft model.
            is_mtp_layer = draft in params.mtp_draft_device_pools and type(draft) is type(cache)
            if not is_mtp_layer:
                return None
            found.append((False, draft.full_kv_pool))
        elif kind == "SWAKVPool":
            found.append((False, draft.full_kv_pool))
            found.append((not draft.swa_uses_full_indices, draft.swa_kv_pool))
        else:
            found.append((getattr(draft, "follows_target_swa_ids", False), draft))
    drafts: dict[PoolName, list[Any]] = {}
    for uses_window_slots, pool in found:
        if pool.layer_num:
            drafts.setdefault(PoolName.SWA if uses_window_slots else PoolName.KV, []).append(pool)
    return drafts


def _recurrent_entries(cache: Any, params: Any, drafts: Sequence[Any]) -> list[DevicePoolEntry]:
    buffers = _plain_buffers(cache.full_kv_pool)
    allocator = params.token_to_kv_pool_allocator
    is_before_1_0 = not hasattr(allocator, "state")
    if not buffers or (is_before_1_0 and params.mtp_draft_mamba_pools):
        return []
    if is_before_1_0:  # the request pool owns the recurrent state
        state = linker_pool_assembler._mamba_device_pool_entry(params.req_to_token_pool, cache.start_layer)
    else:
        state = _state_entry(allocator.state, cache.start_layer, params.mtp_draft_mamba_pools)
    layers = {layer - cache.start_layer: at for layer, at in cache.full_attention_layer_id_mapping.items()}
    entries = [_token_entry(PoolName.KV, cache.full_kv_pool, buffers, params.page_size, layers, drafts), state]
    if type(cache).__name__ == COMPRESSED_KEYS_POOL:
        if not all(type(draft) is type(cache) for draft in params.mtp_draft_device_pools):
            return []
        draft_keys = [buffer for draft in params.mtp_draft_device_pools for buffer in _compressed_keys(draft)]
        entries.append(_indexer_entry(cache, _compressed_keys(cache), layers, draft_keys, params.page_size))
    return entries


def _state_entry(state: Any, start_layer: int, draft_states: Sequence[Any]) -> DevicePoolEntry:
    """Describe the recurrent state, together with the short convolution and n-gram context that share its slots."""
    side_buffers = list(state.short_conv_pool.conv_state) if state.short_conv_pool.enabled else []
    if state.ngram_pool.enabled:
        side_buffers.append(state.ngram_pool.context)
    # SGLang describes the state only if there are no side states.
    disabled = SimpleNamespace(enabled=False)
    main_state = SimpleNamespace(
        pool=state.pool, layer_map=state.layer_map, ckpt_pool=state.ckpt_pool, short_conv_pool=disabled,
        ngram_pool=disabled,
    )  # fmt: skip
    main = linker_pool_assembler._mamba_device_pool_entry(main_state, start_layer, draft_states)
    if not side_buffers:
        return main
    if draft_states:
        raise ValueError("a draft model with its own recurrent state cannot be combined with side states")
    buffers, layer_mapping = _by_layer(main.components, main.layer_mapping, side_buffers)
    if min(layer_mapping) > 0:
        raise ValueError("side states could be read before the first recurrent layer is loaded")
    return DevicePoolEntry(
        name=PoolName.MAMBA,
        indices_from_pool=PoolName.MAMBA,
        device_pool=state.pool,
        components=[buffers],
        layer_mapping=layer_mapping,
        page_size=1,
        rows_are_pages=True,
    )


def _compressed_keys(pool: Any) -> list[torch.Tensor]:
    """Return the indexer's keys of each layer of a QSA pool, with one row per page."""
    return [_in_rows_of(buffer, pool.qsa_compressed_page_size) for buffer in pool.qsa_compressed_k_buffer_pool]


def _in_rows_of(buffer: torch.Tensor, count: int) -> torch.Tensor:
    """Return a view in which each row has ``count`` rows of a buffer."""
    rows = len(buffer) // count
    return buffer[: rows * count].view(rows, -1)


def _indexer_entry(
    pool: Any,
    keys: Sequence[torch.Tensor],
    layers: Mapping[int, int],
    draft_keys: Sequence[torch.Tensor],
    page_tokens: int,
) -> DevicePoolEntry:
    """Describe an indexer's keys, which have one row per page."""
    buffers, layer_mapping = _by_layer([keys], layers, draft_keys)
    return DevicePoolEntry(
        name=PoolName.INDEXER,
        indices_from_pool=PoolName.KV,
        device_pool=pool,
        components=[buffers],
        layer_mapping=layer_mapping,
        page_size=page_tokens,
        rows_are_pages=True,
    )


def _window_entries(cache: Any, page_tokens: int, drafts: Mapping[PoolName, list[Any]]) -> list[DevicePoolEntry]:
    entries = []
    for name, pool in ((PoolName.KV, cache.full_kv_pool), (PoolName.SWA, cache.swa_kv_pool)):
        own_drafts = drafts.get(name, [])
        if not all(map(_plain_buffers, [pool, *own_drafts])):
            return []
        layers = {
            layer - cache.start_layer: at
            for layer, (at, windowed) in cache.layers_mapping.items()
            if windowed == (name == PoolName.SWA)
        }
        entries.append(_token_entry(name, pool, _plain_buffers(pool), page_tokens, layers, own_drafts))
    return entries


def _sparse_attention_entries(cache: Any, page_tokens: int, drafts: Sequence[Any]) -> list[DevicePoolEntry]:
    """Describe a DeepSeek sparse attention pool: its MLA pages and its indexer's keys."""
    sparse_drafts = [draft for draft in drafts if type(draft).__name__ == "DSATokenToKVPool"]
    has_plain_keys = all(
        type(pool.index_key_cache).__name__ in ("IndexKeyCache", "LayerSplitIndexKeyCache")
        for pool in (cache, *sparse_drafts)
    )
    if not has_plain_keys or not all(draft in sparse_drafts or _plain_buffers(draft) for draft in drafts):
        return []
    # An indexer row holds one page of the pool. Unless SGLang shards the indexer too, every rank holds all
    # dcp_size consecutive rows of a tree page.
    sharded = hasattr(dcp_layout, "dsa_shards_index_k") and dcp_layout.dsa_shards_index_k()
    rows = 1 if sharded else get_parallel().attn_dcp_size
    unused = _unused_indexers(cache)
    # A layer has no rows if another rank holds it.
    keys = {
        layer: _in_rows_of(buffer, rows)
        for layer, buffer in enumerate(cache.index_k_with_scale_buffer)
        if len(buffer) and layer not in unused
    }
    latents = {layer: buffer for layer, buffer in enumerate(cache.kv_buffer) if len(buffer)}
    draft_keys = [buffer for draft in sparse_drafts for buffer in draft.index_k_with_scale_buffer]
    indexer = _indexer_entry(cache, list(keys.values()), _positions(keys), draft_keys, page_tokens)
    pages = _token_entry(PoolName.KV, cache, [list(latents.values())], page_tokens, _positions(latents), drafts)
    return [pages, indexer]


def _unused_indexers(cache: Any) -> set[int]:
    """Return the layers that reuse another layer's selection. With a linker, SGLang allocates their keys in vain."""
    if type(cache).__name__ == "LayerSplitDSATokenToKVPool":  # a rank may hold only such layers, and needs the pool
        return set()
    config = process_model_config().hf_config
    return {layer for layer in range(cache.layer_num) if dsa_layer_skips_topk(config, cache.start_layer + layer)}


def _positions(layers: Collection[int]) -> dict[int, int]:
    return {layer: at for at, layer in enumerate(layers)}


def _plain_buffers(pool: Any) -> list[Sequence[torch.Tensor]]:
    """Return the per-layer buffers of a pool that has one row per token, or an empty list for any other pool."""
    kind = type(pool).__name__
    if kind == "MLATokenToKVPool":
        return [pool.kv_buffer]
    if kind == "MHATokenToKVPool" and pool.kv_cache_layout == "nhd":
        scaled = pool.k_scale_buffer is not None or pool.native_k_scale_buffer is not None
        return [] if scaled else [pool.k_buffer, pool.v_buffer]
    return []


def _by_layer(
    parts: Sequence[Sequence[torch.Tensor]], layers: Mapping[int, int], further_buffers: Sequence[torch.Tensor]
) -> tuple[list[torch.Tensor], dict[int, tuple[int, ...]]]:
    """Return the buffers in the order of a block, and the positions of those that each model layer waits for.

    ``further_buffers`` load with the first layer. A draft model waits for no load, but runs after its target.
    """
    if not layers:
        raise ValueError("a pool has no layer on this rank")
    buffers = [buffer for part in parts for buffer in part]
    positions = {layer: tuple(range(at, len(buffers), len(parts[0]))) for layer, at in layers.items()}
    positions[min(layers)] += tuple(range(len(buffers), len(buffers) + len(further_buffers)))
    return [*buffers, *further_buffers], positions


def _token_entry(
    name: PoolName,
    pool: Any,
    parts: Sequence[Sequence[torch.Tensor]],
    page_tokens: int,
    layers: Mapping[int, int] | None = None,
    drafts: Sequence[Any] = (),
) -> DevicePoolEntry:
    """Describe buffers with one row per token. ``layers`` maps model layers to the pool's, if the two differ."""
    dcp_size = get_parallel().attn_dcp_size
    to_rows = None
    if dcp_size > 1:
        if pool.page_size * dcp_size != page_tokens:
            raise ValueError(
                f"KV pages of {pool.page_size} tokens are not shards of the radix tree's {page_tokens}-token pages"
            )
        dcp_rank = get_parallel().attn_dcp_rank
        to_rows = functools.partial(dcp_layout.maybe_dcp_kernel_indices, dcp_size=dcp_size, dcp_rank=dcp_rank)
    draft_buffers: list[torch.Tensor] = []
    for draft in drafts:
        if draft.page_size != page_tokens:
            raise ValueError(f"the draft model's pages have {draft.page_size} tokens instead of {page_tokens}")
        for part in [draft.kv_buffer] if type(draft).__name__ in LATENT_POOLS else _plain_buffers(draft):
            draft_buffers += part
    buffers, layer_mapping = _by_layer(parts, layers or _positions(range(pool.layer_num)), draft_buffers)
    return DevicePoolEntry(
        name=name,
        indices_from_pool=name,
        device_pool=pool,
        components=[buffers],
        layer_mapping=layer_mapping,
        page_size=page_tokens // dcp_size,
        rows_are_pages=False,
        index_mapper=to_rows,
    )
