"""The layouts and blocks of a hybrid model with two pipeline stages, as ``P2PKVConnector`` stores them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from p2pkv.index.vllm_hashes import VllmHasher
from p2pkv.types import Layout
from tests.cluster.agents import AgentProcess, make_layout
from tests.cluster.blocks import blocks_of

HASHER = VllmHasher("sha256", "7")
BLOCK_TOKENS = 16


class Stages(NamedTuple):
    """The layouts of a replica. Only the first stage has recurrent layers."""

    state: Layout
    first: Layout
    second: Layout


def stages(model: str = "m") -> Stages:
    """Return the layouts of a replica of ``model``."""
    common = make_layout(model=model, engine="vllm-pages", world=2, hash_algo="sha256").replace(
        hash_seed=HASHER.none_hash.hex(), block_tokens=BLOCK_TOKENS, hash_block_tokens=BLOCK_TOKENS
    )
    return Stages(
        common.replace(group=0, window_tokens=1, block_bytes=16_384, order="layers:a"),
        common.replace(group=2, block_bytes=4_096, order="layers:b"),
        common.replace(group=2, rank=1, block_bytes=8_192, order="layers:c"),
    )


def store(agent: AgentProcess, layout: Layout, tokens: list[int], blocks: Iterable[int]) -> None:
    """Store some of a prompt's blocks."""
    hashes = HASHER.block_hashes(tokens, BLOCK_TOKENS)
    keys = [hashes[n] for n in blocks]
    assert all(agent.open(layout).put(keys, blocks_of(keys, layout.block_bytes), deadline_ms=30_000))
