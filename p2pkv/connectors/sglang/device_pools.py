"""Copies KV pages between SGLang's GPU pools and host memory. Each batch of pages takes one gather or scatter operation
on the GPU and one host-device transfer.
"""

from __future__ import annotations

import itertools
from typing import Final

import numpy as np
import numpy.typing as npt
import torch
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import DevicePoolEntry

from p2pkv.connectors.pages.device import copy_on_host

STAGING_BYTES: Final = 32 << 20
"""Maximum number of bytes gathered or scattered per batch. This bounds the temporary GPU memory that a copy uses."""


class DevicePool:
    """Copies KV pages to and from one of SGLang's GPU KV pools.

    The pool consists of several buffers. A p2pkv block holds one page, as the concatenation of that page's rows from
    every buffer. Copies run on the calling thread's current CUDA stream.
    """

    def __init__(self, entry: DevicePoolEntry) -> None:
        self._entry = entry
        self.sizes = [size for component in entry.buffer_meta for _, _, size in component]
        self._offsets = list(itertools.accumulate(self.sizes, initial=0))
        self._firsts = list(itertools.accumulate(map(len, entry.components[:-1]), initial=0))
        self._span = self.sizes[0] // entry.kv_buffer[0][0].nbytes
        self.device = entry.kv_buffer[0].device

    def rows(self, indices: torch.Tensor) -> torch.Tensor:
        """Convert token indices to row indices in the pool's KV buffers. The result has shape (pages, rows per
        page)."""
        first_rows = torch.tensor(self._entry.prepare_locations(indices))
        return (first_rows[:, None] + torch.arange(self._span)).to(self.device)

    def read(self, rows: torch.Tensor) -> torch.Tensor:
        """Copy the GPU pages at the given buffer rows to a host tensor of shape (pages, block bytes), and return the
        tensor.
        """
        parts = [_bytes(buffer).index_select(0, rows.flatten()).view(len(rows), -1) for buffer in self._entry.kv_buffer]
        return self._staging(len(rows), sum(self.sizes)).copy_(torch.cat(parts, dim=1))

    def write(self, layer: int, rows: torch.Tensor, addresses: npt.NDArray[np.int64]) -> None:
        """Enqueue the copy of one model layer from KV blocks in host memory to GPU pages.

        The data is first copied to a staging buffer, so the source blocks may be released as soon as this call returns.
        """
        mapped = self._entry.layer_mapping.get(layer, ())
        for first, index in itertools.product(self._firsts, [mapped] if isinstance(mapped, int) else mapped):
            at, buffer = first + index, _bytes(self._entry.kv_buffer[first + index])
            size = self.sizes[at]
            batch = max(1, STAGING_BYTES // size)
            for start in range(0, len(addresses), batch):
                sources = addresses[start : start + batch] + self._offsets[at]
                staged = self._staging(len(sources), size)
                destinations = staged.data_ptr() + size * np.arange(len(sources))
                copy_on_host(np.column_stack((destinations, sources, np.full(len(sources), size))))
                on_device = staged.to(self.device, non_blocking=True).view(-1, *buffer.shape[1:])
                buffer.index_copy_(0, rows[start : start + batch].flatten(), on_device)

    def _staging(self, count: int, size: int) -> torch.Tensor:
        return torch.empty((count, size), dtype=torch.uint8, pin_memory=self.device.type == "cuda")


def _bytes(buffer: torch.Tensor) -> torch.Tensor:
    return (buffer if buffer.ndim > 1 else buffer[:, None]).view(torch.uint8)
