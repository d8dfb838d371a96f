"""Reads the size of the GPUs' KV cache from vLLM's startup log, or from one figure of it."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import BinaryIO, Final

from p2pkv.errors import InvalidArgument
from p2pkv.plan.fleet import Fleet
from p2pkv.plan.kv_sizes import Bytes, KvSizes
from p2pkv.plan.quantities import read_count, read_size

LOG_BYTES_MAX: Final = 64 << 20
"""Only this much of a log's beginning is read."""
_MEMORY: Final = re.compile(r"Available KV cache memory: ([\d.]+ GiB)")
_TOKENS: Final = re.compile(r"KV cache size: ([\d,]+) tokens")
_LINES: Final = '"Available KV cache memory" and "GPU KV cache size"'


@dataclass(frozen=True)
class GpuCache:
    """An engine's KV cache, as the bytes on each GPU, the tokens on all, or both. Zero means unknown."""

    bytes_per_gpu: int = 0
    tokens: int = 0

    def engine_bytes(self, sizes: KvSizes, fleet: Fleet) -> int:
        """Return the bytes on all of the engine's GPUs."""
        if self.bytes_per_gpu:
            return self.bytes_per_gpu * fleet.tp * fleet.pp
        return self.tokens * sizes.token.total(fleet.ranks_per_token)

    def measured_sizes(self, gpus: int) -> KvSizes:
        """Return what a token takes on an engine's GPUs, including padding and the copies on several ranks."""
        if not self.bytes_per_gpu or not self.tokens:
            raise InvalidArgument(f"for an unknown architecture, the log must have both {_LINES}")
        return KvSizes(token=Bytes(split=max(1, round(self.bytes_per_gpu * gpus / self.tokens))))


def read_log(log: BinaryIO) -> GpuCache:
    """Return the smallest figures in a log, because the smallest rank limits an engine."""
    text = log.read(LOG_BYTES_MAX).decode(errors="replace")
    sizes = [read_size(found, "the log's KV cache memory") for found in _MEMORY.findall(text)]
    counts = [read_count(found, "the log's KV cache size") for found in _TOKENS.findall(text)]
    if not sizes and not counts:
        hint = f"vLLM logs {_LINES} at startup. For another engine, pass --gpu-cache."
        raise InvalidArgument("--engine-log has no size of a KV cache", hint=hint)
    return GpuCache(min(sizes, default=0), min(counts, default=0))


def read_figure(text: str) -> GpuCache:
    """Read ``--gpu-cache``: a size for each GPU, or an engine's tokens."""
    is_size = text.strip().lower().endswith(("b", "i", "g"))
    if is_size:
        return GpuCache(bytes_per_gpu=read_size(text, "--gpu-cache"))
    return GpuCache(tokens=read_count(text, "--gpu-cache"))
