"""A worker's evidence of which ranks hold the same KV heads: what its model says, and what its pages hold.

With more tensor-parallel ranks than KV heads, consecutive ranks compute the same head. vLLM declares that only for
latent attention, as ``max_tp_shards``. :mod:`.equal_ranks` compares the evidence of all workers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from vllm.v1.kv_cache_interface import AttentionSpec, MLAAttentionSpec

from p2pkv.connectors.pages.contents import PageContents
from p2pkv.connectors.vllm.common.model_state import models_of
from p2pkv.connectors.vllm.paged.tensors import layer_spec


class SingleHeadLayers:
    """The attention layers of which a worker holds one KV head, and for which vLLM does not say who else holds it.

    Args:
        groups: vLLM's KV cache groups by number.
        tensors: each layer's KV cache.
        page_count: the number of pages in each tensor.
    """

    def __init__(self, groups: Mapping[int, Any], tensors: Mapping[str, torch.Tensor], page_count: int) -> None:
        self._tensors = tensors
        self._page_count = page_count
        self._specs: dict[str, Any] = {}
        self._group_of: dict[str, int] = {}
        for number, group in groups.items():
            for name in group.layer_names:
                spec = layer_spec(group, name)
                if isinstance(spec, AttentionSpec) and spec.num_kv_heads == 1 and spec.max_tp_shards is None:
                    self._specs[name] = spec
                    self._group_of[name] = number

    def count_heads(self, worker: Any) -> dict[str, int | None]:
        """Return each layer's number of KV heads on all ranks together, or None if the worker's model does not say."""
        if not self._specs:
            return {}
        modules = worker.vllm_config.compilation_config.static_forward_context
        owners: dict[int, Any] = {}
        for model in models_of(worker):
            owners |= {id(child): module for module in model.modules() for child in module.children()}
        counts: dict[str, int | None] = {}
        for name, spec in self._specs.items():
            module = modules.get(name)
            if isinstance(spec, MLAAttentionSpec):  # such as an indexer's keys, which every rank computes
                counts[name] = 1
            else:
                counts[name] = _total_heads(module) or _total_heads(owners.get(id(module)))
        return counts

    def clear(self, pages: Mapping[int, int]) -> None:
        """Zero one page in each layer. ``pages`` has its number by KV cache group."""
        with torch.inference_mode():
            for name in self._specs:
                self._page(name, pages).zero_()

    def read(self, pages: Mapping[int, int]) -> dict[str, PageContents | None]:
        """Return the contents of the same page in each layer, or None if it is still zero."""
        contents = {}
        for name, spec in self._specs.items():
            page = self._page(name, pages)
            contents[name] = PageContents.of(page, _value_type(spec, page))
        return contents

    def _page(self, name: str, pages: Mapping[int, int]) -> torch.Tensor:
        paged: torch.Tensor = self._tensors[name].unflatten(0, (self._page_count, -1))
        return paged[pages[self._group_of[name]]]


def _value_type(spec: Any, page: torch.Tensor) -> torch.dtype | None:
    """Return the type of a page's values, or None if it may hold anything else."""
    is_packed = spec.num_head_slots is not None or spec.state_content_bytes is not None
    if is_packed:
        return None
    if spec.kv_quant_mode.name == "NONE":
        return page.dtype
    if spec.kv_quant_mode.name == "FP8_PER_TENSOR" and page.itemsize == 1:
        return torch.float8_e4m3fn  # neighboring values have neighboring bytes in all fp8 formats
    return None


def _total_heads(module: Any) -> int | None:
    """Return the number of KV heads on which a module and its children, such as the QKV projection, agree."""
    if module is None:
        return None
    members: Iterable[Any] = (module, *module.children())
    stated = {getattr(member, "total_num_kv_heads", None) for member in members} - {None}
    return stated.pop() if len(stated) == 1 else None
