"""The speed and sizes of the simulated GPU. ``benchmarks/README.md`` has the measurements behind them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from p2pkv.gpu_costs import LINK_BYTES_PER_S

GPU: Final = "Qwen3-32B on one H200"
TOKEN_BYTES: Final = 256 << 10
LINK_GBIT_S: Final = 400.0
HOST_COPY_BYTES_PER_S: Final = LINK_BYTES_PER_S
"""Speed of the GPU's PCIe link, in each direction."""
HOST_COPY_VARIABLE: Final = "BENCH_HOST_COPY_BYTES_PER_S"
"""Gives an engine that speed, to scale. Without it, copies are as fast as this machine's memory."""
SSD_READ_BYTES_PER_S: Final = 6.5e9
SSD_WRITE_BYTES_PER_S: Final = 4e9
STEP_S: Final = 0.017
"""Time to read the weights, once per step."""
TOKEN_S: Final = 9.71e-5
"""Time to compute one token, apart from its attention."""
PAIR_S: Final = 3.6e-9
"""Time for one token to attend to one earlier token."""
CONTEXT_S: Final = 6e-8
"""Time to read the KV of one earlier token, once per request and step."""
UNPACED: Final = "unpaced"
"""Marks the ID of a request whose steps take no GPU time. Such requests fill a cache quickly."""


def step_s(batch: Iterable[tuple[int, int]]) -> float:
    """Return the duration of a step, given each request's (tokens computed earlier, tokens computed in this step)."""
    return STEP_S + sum(new * (TOKEN_S + PAIR_S * (earlier + new / 2)) + CONTEXT_S * earlier for earlier, new in batch)


def scale(token_bytes: int) -> float:
    """Return the factor by which sizes and speeds shrink for tokens of this size."""
    return token_bytes / TOKEN_BYTES


def link_bits_per_s(token_bytes: int, real_gbit_s: float = LINK_GBIT_S) -> float:
    """Return the link speed at which tokens of this size move as fast as the real model's over the real link."""
    return real_gbit_s * 1e9 * scale(token_bytes)
