"""The KV caches that ``p2pkv bench node`` moves. The hybrid ones are as vLLM 0.36 plans them for H200s with fp8 KV."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from p2pkv.query.kv_groups import needed_range
from p2pkv_benchmarks.saves_replica import Group, Model

DENSE_BLOCK_BYTES: Final = 16 << 20


def qwen3_32b(ranks: int) -> Model:
    """Return a model with full attention only."""
    return Model.dense("Qwen3-32B", layers=64, block_bytes=DENSE_BLOCK_BYTES, ranks=ranks, block_tokens=64)


def deepseek_v4_flash(ranks: int) -> Model:
    """Return a model with compressed attention and sliding windows. Every rank holds whole blocks."""
    groups = (
        Group(64, (37_376,) * 22, window_tokens=128),
        Group(64, (37_376,) * 21, window_tokens=128),
        Group(256, (8_448, 37_376, 1_168) * 20 + (8_448, 37_376)),
        Group(4, (8_192, 32_768) * 21, window_tokens=8),
        Group(8, (32_768,) * 20, window_tokens=128),
    )
    return Model("DeepSeek-V4-Flash", groups, ranks, is_packed=True, alignment_bytes=576)


QWEN3_5_397B: Final = Model(
    "Qwen3.5-397B",
    (*[Group(1_088, (533_504,) * 15, slices=8, window_tokens=1)] * 3, Group(1_088, (557_056,) * 15, slices=2)),
    ranks=8,
    alignment_bytes=557_056,
)
"""A model with recurrent state. Four ranks hold each of its two KV heads, and every rank has a state of its own."""


class PromptSize(NamedTuple):
    """The size of a prompt's KV. ``rank_bytes`` is the part that each rank loads.

    ``arena_bytes`` counts each distinct byte once, also for a baseline that stores copies, so that times compare.
    """

    tokens: int
    blocks: int
    arena_bytes: int
    rank_bytes: int


def prompt_size(model: Model, tokens_min: int) -> PromptSize:
    """Return the size of the shortest prompt from ``tokens_min`` on that ends on a block boundary of every group."""
    alignment_tokens = math.lcm(*(group.block_tokens for group in model.groups))
    tokens = tokens_min + -tokens_min % alignment_tokens
    counts = [len(needed_range(layout, tokens)) for layout in model.layouts]
    groups = list(zip(counts, model.groups, strict=True))
    return PromptSize(
        tokens,
        blocks=sum(counts),
        arena_bytes=sum(count * group.block_bytes for count, group in groups),
        rank_bytes=sum(count * sum(group.layer_bytes) for count, group in groups),
    )
