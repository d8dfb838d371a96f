"""Finds which ranks compute the same keys, by running vLLM's own weight loaders. The connector's view is not used."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

import torch
from vllm.model_executor.layers.linear import QKVParallelLinear


def key_slices(models: Iterable[torch.nn.Module], layers: dict[str, Any], ranks: int) -> dict[str, list[int]]:
    """Return each rank's slice of the keys, for the layers that get them from a fused projection."""
    names = {id(layer): name for name, layer in layers.items()}
    slices = {}
    for model in models:
        for module in model.modules():
            projection = next((each for each in module.children() if isinstance(each, QKVParallelLinear)), None)
            if projection is None:
                continue
            for path, layer in module.named_modules():
                if id(layer) in names:
                    weight = "index_k" if "indexer" in path else "k"
                    slices[names[id(layer)]] = [_first_row(projection, weight, rank) for rank in range(ranks)]
    return slices


def _first_row(projection: QKVParallelLinear, weight: str, rank: int) -> int:
    """Return the first row that a rank loads from one of the checkpoint's weights."""
    on_rank = copy.copy(projection)
    on_rank.tp_rank = rank
    loaded = torch.nn.Parameter(torch.full((projection.output_size_per_partition,), torch.inf), requires_grad=False)
    loaded.output_dim = 0
    rows = torch.arange(projection.total_num_kv_heads * projection.head_size, dtype=torch.float32)
    on_rank.weight_loader(loaded, rows, weight)
    return int(loaded.min())
