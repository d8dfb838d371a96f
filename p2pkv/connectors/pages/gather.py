"""A Triton kernel that copies small byte ranges between pinned host memory and a GPU. Importing it needs Triton."""

from __future__ import annotations

from typing import Final

import numpy as np
import torch
import triton
import triton.language as tl

from p2pkv.connectors.pages.runs import Runs

PROGRAMS: Final = 12
"""Number of program instances, and so of SMs that a copy takes from the model. According to vLLM's H100 measurements,
twelve nearly saturate PCIe 5.
"""
TILE_WORDS: Final = 1024
"""Number of 8-byte words that a program instance reads at once."""
RUNS_MAX: Final = 1 << 15
"""Maximum number of byte ranges per launch. Their table stays below 1 MiB, so PyTorch allocates it from its pool of
small blocks.
"""


def gather(runs: Runs, device: str) -> None:
    """Enqueue copies on the current stream of ``device``.

    ``runs`` has rows of (destination address, source address, length), all of them multiples of 8.
    """
    for first in range(0, len(runs), RUNS_MAX):
        table = torch.from_numpy(np.ascontiguousarray(runs[first : first + RUNS_MAX], np.int64))
        # CUDA stages pageable memory before the call returns, so the table need not outlive it.
        _gather_runs[(PROGRAMS,)](table.to(device, non_blocking=True), len(table), TILE_WORDS)


# Specializing on the count would compile further variants during loads.
@triton.jit(do_not_specialize=["count"])  # type: ignore[untyped-decorator]
def _gather_runs(table: tl.tensor, count: tl.int32, tile_words: tl.constexpr) -> None:
    for row in range(tl.program_id(0), count, tl.num_programs(0)):
        run = table + 3 * row
        destination, source, length = tl.load(run), tl.load(run + 1), tl.load(run + 2)
        for copied in range(0, length, 8 * tile_words):
            at = copied + 8 * tl.arange(0, tile_words)
            tile = tl.load((source + at).to(tl.pointer_type(tl.uint64)), mask=at < length)
            tl.store((destination + at).to(tl.pointer_type(tl.uint64)), tile, mask=at < length)
