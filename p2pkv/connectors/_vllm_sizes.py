"""Chunk and pool sizes for vLLM's KV offloading, derived from the engine's KV-cache groups. Arithmetic only.

The chunk size depends on block sizes alone, never on memory, so the scheduler, its workers and all replicas agree.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.errors import ConfigError
from p2pkv.types import BLOCK_BYTES_MAX

CHUNK_TOKENS: Final = 256
"""Smaller chunks cost several times as much to move; larger ones leave more of a prompt's end to be recomputed."""
STEPS_IN_FLIGHT: Final = 2
"""Scheduler steps whose new chunks pass through the pool while a prompt is being loaded."""


class GroupSize(NamedTuple):
    """One KV-cache group. ``window_tokens``: 0 for full attention, 1 for recurrent state."""

    block_tokens: int
    window_tokens: int


def blocks_per_chunk(groups: Sequence[GroupSize], retention_interval: int | None = None) -> int:
    """Return the number of vLLM's blocks to store as one chunk.

    Recurrent state is checkpointed at block boundaries, and vLLM wants the chunks of windowed groups to divide its
    ``retention_interval``.
    """
    if any(group.window_tokens == 1 for group in groups):
        return 1
    most = CHUNK_TOKENS // max(group.block_tokens for group in groups)
    windowed = [group.block_tokens for group in groups if group.window_tokens]
    fitting = (n for n in range(most, 1, -1) if not any((retention_interval or 0) % (n * size) for size in windowed))
    return next(fitting, 1)


def chunk_bytes(block_bytes: int, blocks: int) -> int:
    """Return the size of a chunk in vLLM's pool, which pads it to whole pages."""
    return -(-block_bytes * blocks // mmap.PAGESIZE) * mmap.PAGESIZE


def pool_chunks(groups: Sequence[GroupSize], blocks: int, *, prompt_tokens: int, step_tokens: int) -> int:
    """Return the chunks that loading the longest prompt takes, plus room for the stores that are in flight."""
    stores = -(-STEPS_IN_FLIGHT * step_tokens // (blocks * max(group.block_tokens for group in groups)))
    chunks = 0
    for group in groups:
        needed = min(prompt_tokens, group.window_tokens or prompt_tokens)
        chunks += -(-needed // (blocks * group.block_tokens)) + 1 + stores  # a window need not begin with a chunk
    return chunks


def require_chunk_fits(block_bytes: int, blocks: int) -> None:
    """Check a chunk of ``blocks`` blocks, each of ``block_bytes`` for all ranks together.

    Raises:
        ConfigError: it exceeds p2pkv's limit. The hint names the largest setting that fits.
    """
    if block_bytes * blocks <= BLOCK_BYTES_MAX:
        return
    most = BLOCK_BYTES_MAX // block_bytes
    raise ConfigError(
        f"a chunk of {blocks} of vLLM's blocks has {block_bytes * blocks / 2**20:.0f} MiB, and p2pkv stores blocks of "
        f"at most {BLOCK_BYTES_MAX >> 20} MiB",
        hint=f'Set "blocks_per_chunk" to at most {most} and leave out "block_size", or use P2PKVOffloadingConnector '
        "without either."
        if most
        else "Run vLLM with a smaller --block-size, or without p2pkv.",
    )
