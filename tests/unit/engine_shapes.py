"""Engines with several ranks and KV groups, their prompts' blocks, and the prefixes that hit."""

import hashlib

from p2pkv.index.chain import Chain
from p2pkv.query.kv_groups import PAGED_ENGINE, usable_tokens
from p2pkv.types import Layout, namespace_of

BASE = Layout(model="shapes", revision="1", kv_dtype="bf16", block_tokens=16, block_bytes=4096, engine=PAGED_ENGINE)
SHAPES = {
    "plain": [BASE],
    "ranks": [BASE.replace(rank=rank, world=4) for rank in range(4)],
    "groups": [BASE.replace(block_tokens=32), BASE.replace(group=1, block_tokens=48)],
    "hybrid": [
        BASE.replace(rank=rank, world=2, group=group, block_tokens=block_tokens, window_tokens=window_tokens)
        for rank in range(2)
        for group, (block_tokens, window_tokens) in enumerate([(16, 64), (32, 0), (64, 1)])
    ],
}


def hashes_of(layout, prompt, tokens):
    """Return the block hashes of a named prompt. As in vLLM, they depend only on where a block ends."""
    ends = range(layout.block_tokens, tokens + 1, layout.block_tokens)
    return [hashlib.sha256(f"{prompt} {end}".encode()).digest() for end in ends]


def blocks_of(layouts, prompt, tokens):
    """Return the namespace and hash of each block of a prompt."""
    return [(namespace_of(layout), block) for layout in layouts for block in hashes_of(layout, prompt, tokens)]


def record(order, layouts, prompt, tokens):
    """Record a lookup of a prompt in each layout."""
    for layout in layouts:
        order.record(Chain.of(layout.namespace, hashes_of(layout, prompt, tokens)))


def hit_tokens(layouts, prompt, tokens, held):
    """Return how many tokens of a prompt an engine can load from ``held``, a set of namespaces and hashes."""
    bitmaps = [
        sum(1 << at for at, block in enumerate(blocks_of([layout], prompt, tokens)) if block in held)
        for layout in layouts
    ]
    return usable_tokens(layouts, bitmaps, tokens)
