"""Locates a worker's part of each KV block in vLLM's KV cache tensors.

A shard's KV block is the concatenation of the layers in its KV cache group, and each layer is the concatenation of the
distinct pages of the shard's workers. If every page stores whole attention heads one after another, the block's bytes
do not depend on the tensor-parallel size. Otherwise they depend only on the number of distinct pages, which is the same
for all sizes from the number of KV heads on.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from vllm.v1.kv_cache_interface import MambaSpec

from p2pkv.connectors.vllm.paged.division import BlockShape, GroupParts
from p2pkv.connectors.vllm.paged.shards import Parallelism
from p2pkv.errors import ConfigError
from p2pkv.wire.pages import PagePart


def group_of(
    group: Any,
    tensors: Mapping[str, torch.Tensor],
    *,
    pages: int,
    rank: int,
    ranks: Sequence[int],
    parallelism: Parallelism,
    head_slices: Mapping[str, int],
) -> GroupParts:
    """Return the byte ranges of a KV block that the worker ``rank`` holds, in a shard of the workers ``ranks``.

    The KV cache tensors have the shape (attention kernel blocks, heads, tokens, values per head and token). Recurrent
    state has one head and one token. ``head_slices`` has the proven number of distinct head slices by layer name.
    Other layers have as many as vLLM's spec states.

    Raises:
        ConfigError: a KV cache page is not contiguous in memory.
    """
    parts: dict[int, PagePart] = {}
    layers: list[object] = []
    views = []
    slices_by_part = []
    offset = 0
    fixed_slices = 0  # the most pages of any layer whose bytes depend on their number
    for name in group.layer_names:
        tensor, spec = tensors[name], layer_spec(group, name)
        if tensor.data_ptr() in parts:  # this layer shares an earlier layer's cache
            continue
        paged = tensor.unflatten(0, (pages, -1))
        page = paged[0]
        if 1 + sum((size - 1) * step for size, step in zip(page.shape, page.stride(), strict=True)) != page.numel():
            raise ConfigError("a KV page of this engine is not contiguous", hint="Set VLLM_KV_CACHE_LAYOUT=LBHNC.")
        stated_slices = getattr(spec, "max_tp_shards", None)
        slices = head_slices.get(name) or stated_slices
        (held,) = parallelism.slices_held(ranks, [slices])
        start = offset + held.index(parallelism.slice_of(rank, slices)) * page.nbytes
        layer_bytes = len(held) * page.nbytes
        part = PagePart(start, page.nbytes, tensor.data_ptr(), paged.stride(0) * tensor.itemsize)
        parts[part.address] = part
        views.append(paged)
        slices_by_part.append(slices)
        offset += layer_bytes
        layers.append((name, layer_bytes, str(tensor.dtype), len(page), page.is_contiguous()))
        is_state = isinstance(spec, MambaSpec)
        if is_state:  # the tensor is raw bytes, whose meaning depends on the states' shapes
            layers.append((spec.shapes, spec.dtypes))
        # A proven single head does not count here: an engine with one rank has no proof, and must get the same name.
        if is_state or not (stated_slices == 1 or _by_heads(page, spec)):
            fixed_slices = max(fixed_slices, len(held))
    order = f"{_slicing(ranks, parallelism, slices_by_part, fixed_slices)}/layers:{_digest(layers)}"
    return GroupParts(BlockShape(offset, order), [*parts.values()], slices_by_part, views)


def _slicing(
    ranks: Sequence[int], parallelism: Parallelism, head_slices: Sequence[int | None], fixed_slices: int
) -> str:
    """Return a string that identifies which heads and tokens a shard's block holds, and in which order."""
    tp, pcp, dcp = parallelism
    stage = range(parallelism.stage_ranks)
    in_stage = [rank % len(stage) for rank in ranks]
    has_all_slices = parallelism.slices_held(in_stage, head_slices) == parallelism.slices_held(stage, head_slices)
    if has_all_slices and pcp == dcp == 1:
        return f"tp{fixed_slices}" if fixed_slices else "any-tp"
    return f"tp{tp}.pcp{pcp}.dcp{dcp}/ranks:{','.join(map(str, stage if has_all_slices else in_stage))}"


def _digest(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()


def layer_spec(group: Any, layer: str) -> Any:
    """Return vLLM's ``KVCacheSpec`` for one layer of a KV cache group."""
    spec = getattr(group, "kv_cache_spec", group)  # from vLLM 0.35 on, the group itself has one for each layer
    return getattr(spec, "kv_cache_specs", {}).get(layer, spec)


def _by_heads(page: torch.Tensor, spec: Any) -> bool:
    """Return whether a KV cache page stores whole attention heads one after another. Packed formats and ROCm kernels
    use other memory layouts.
    """
    plain = spec.num_head_slots is None and spec.state_content_bytes is None and torch.version.hip is None
    return plain and spec.kv_quant_mode.name in ("NONE", "FP8_PER_TENSOR") and len(page) == 1 and page.is_contiguous()
