"""Fills agents so that they forward blocks to their pool."""

from __future__ import annotations

from p2pkv.client.cache import Cache
from tests.cluster.agents import AgentProcess, eventually, make_layout
from tests.cluster.blocks import block_of, blocks_of, new_keys

SIZE = 262_144
LAYOUT = make_layout(SIZE)
"""An arena holds 256 of these blocks."""
FORWARDED = 'p2pkv_pool_moved_bytes_total{reason="forwarded"}'


def serve(cache: Cache, keys: list[bytes]) -> int:
    """Read a prompt's cached prefix and store the rest, as an engine does. Return the number of hits."""
    depth = cache.match(keys).anywhere
    buffers = [bytearray(SIZE) for _ in range(depth)]
    hits = [*cache.get_into(keys[:depth], buffers, deadline_ms=30_000), False].index(False)
    assert all(buffer == block_of(key, SIZE) for key, buffer in zip(keys[:hits], buffers, strict=False)), "wrong bytes"
    cache.put(keys[hits:], blocks_of(keys[hits:], SIZE), deadline_ms=30_000)
    return hits


def fill(*caches: Cache) -> None:
    for _ in range(15):
        for cache in caches:
            serve(cache, new_keys(20))


def forward_some(agent: AgentProcess, cache: Cache) -> None:
    eventually(
        lambda: serve(cache, new_keys(10)) == 0 and agent.metric(FORWARDED) > 0, 60.0, why="a prompt is forwarded"
    )
