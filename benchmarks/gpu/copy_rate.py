"""For each line of input, prints the bytes per second of a contiguous copy from pinned memory to the GPU."""

from __future__ import annotations

import sys
import time
from typing import Final

import torch

COPY_BYTES: Final = 512 << 20
REPEATS: Final = 8


def main() -> None:
    """Report the fastest of several copies. Without a GPU, they stay in host memory."""
    has_gpu = torch.cuda.is_available()
    source = torch.ones(COPY_BYTES, dtype=torch.uint8, pin_memory=has_gpu)
    target = torch.empty_like(source, device="cuda" if has_gpu else "cpu")
    for _ in sys.stdin:
        times_s = []
        for _ in range(REPEATS):
            began_s = time.perf_counter()
            target.copy_(source)  # returns once the copy is complete
            times_s.append(time.perf_counter() - began_s)
        print(COPY_BYTES / min(times_s), flush=True)


if __name__ == "__main__":
    main()
