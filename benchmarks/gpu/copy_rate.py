"""For each line of input, prints the bytes per second of a contiguous copy from pinned memory to the GPU."""

from __future__ import annotations

import functools
import sys
import time
from typing import Final

import torch

COPY_BYTES: Final = 512 << 20
REPEATS: Final = 8


@functools.cache
def _buffers() -> tuple[torch.Tensor, torch.Tensor]:
    has_gpu = torch.cuda.is_available()
    source = torch.ones(COPY_BYTES, dtype=torch.uint8, pin_memory=has_gpu)
    return source, torch.empty_like(source, device="cuda" if has_gpu else "cpu")


def contiguous_rate() -> float:
    """Return the bytes per second of the fastest of several copies. Without a GPU, they stay in host memory."""
    source, target = _buffers()
    times_s = []
    for _ in range(REPEATS):
        began_s = time.perf_counter()
        target.copy_(source)  # returns once the copy is complete
        times_s.append(time.perf_counter() - began_s)
    return COPY_BYTES / min(times_s)


def main() -> None:
    """Allocate the buffers at once, and measure on request."""
    _buffers()
    for _ in sys.stdin:
        print(contiguous_rate(), flush=True)


if __name__ == "__main__":
    main()
