"""Computes chunk and pool sizes for vLLM's KV offloading from the engine's KV cache groups.

The chunk size depends only on block sizes and not on available memory. The scheduler, its workers and all replicas
therefore compute the same value.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.errors import ConfigError
from p2pkv.types import BLOCK_BYTES_MAX

CHUNK_TOKENS: Final = 256
"""Target size of an offloading chunk in tokens. Smaller chunks transfer much more slowly. Larger chunks leave more
tokens at the end of a prefix to be recomputed.
"""
STEPS_IN_FLIGHT: Final = 2
"""Number of scheduler steps of newly computed KV chunks for which the CPU offloading pool reserves space, in addition
to the space needed to load the longest prompt.
"""


class GroupSize(NamedTuple):
    """The block size and attention window size of one KV cache group, in tokens. The window size is 0 for full
    attention, and 1 for recurrent state.
    """

    block_tokens: int
    window_tokens: int


def blocks_per_chunk(groups: Sequence[GroupSize], retention_interval: int | None = None) -> int:
    """Return the number of vLLM blocks to store as one offloading chunk.

    Models with recurrent state use one block per chunk, because the state is checkpointed at block boundaries. For
    sliding-window groups, vLLM requires the chunk size to divide ``retention_interval``.
    """
    if any(group.window_tokens == 1 for group in groups):
        return 1
    limit = CHUNK_TOKENS // max(group.block_tokens for group in groups)
    windowed = [group.block_tokens for group in groups if group.window_tokens]
    fitting = (n for n in range(limit, 1, -1) if not any((retention_interval or 0) % (n * size) for size in windowed))
    return next(fitting, 1)


def chunk_bytes(block_bytes: int, blocks: int) -> int:
    """Return the size in bytes of a chunk in vLLM's CPU offloading pool, rounded up to a multiple of the OS page
    size."""
    return -(-block_bytes * blocks // mmap.PAGESIZE) * mmap.PAGESIZE


def pool_chunks(groups: Sequence[GroupSize], blocks: int, *, prompt_tokens: int, step_tokens: int) -> int:
    """Return the number of chunks that the CPU offloading pool needs to load the longest prompt while store jobs are in
    flight.
    """
    stores = -(-STEPS_IN_FLIGHT * step_tokens // (blocks * max(group.block_tokens for group in groups)))
    chunks = 0
    for group in groups:
        needed = min(prompt_tokens, group.window_tokens or prompt_tokens)
        chunks += -(-needed // (blocks * group.block_tokens)) + 1 + stores  # a window may start inside a chunk
    return chunks


def require_chunk_fits(block_bytes: int, blocks: int) -> None:
    """Check that an offloading chunk of ``blocks`` vLLM blocks is small enough to be stored as one p2pkv block.
    ``block_bytes`` is the size of one vLLM block across all ranks.

    Raises:
        ConfigError: the chunk exceeds p2pkv's block size limit. The error's hint gives the maximum usable value of
            ``blocks_per_chunk``.
    """
    if block_bytes * blocks <= BLOCK_BYTES_MAX:
        return
    limit = BLOCK_BYTES_MAX // block_bytes
    raise ConfigError(
        f"a chunk of {blocks} vLLM blocks takes {block_bytes * blocks / 2**20:.0f} MiB, but p2pkv stores blocks of "
        f"at most {BLOCK_BYTES_MAX >> 20} MiB",
        hint=f'Set "blocks_per_chunk" to at most {limit} and remove "block_size", or use P2PKVOffloadingConnector '
        "without either."
        if limit
        else "Run vLLM with a smaller --block-size, or without p2pkv.",
    )
