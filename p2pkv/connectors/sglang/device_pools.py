"""Pages of SGLang's device pools as blocks. One gather or scatter on the device, and one copy over its link."""

from __future__ import annotations

import itertools
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import (
    DevicePoolEntry,
    DevicePoolGroup,
    resolve_hybrid_device_pool_group,
)

from p2pkv.connectors.pages.device import copy_on_host

STAGING_BYTES: Final = 32 << 20
"""Gathered or scattered at once. It bounds the device memory that a copy needs beside SGLang's pools."""


def pool_group(params: Any, components: Any) -> tuple[DevicePoolGroup, bool]:
    """With whether it is one plain pool. SGLang describes those of hybrid models only."""
    cache = params.token_to_kv_pool_allocator.get_kvcache()
    kind, buffers = type(cache).__name__, None
    if kind == "MLATokenToKVPool":
        buffers = [cache.kv_buffer]
    elif kind == "MHATokenToKVPool" and cache.kv_cache_layout == "nhd":
        scaled = cache.k_scale_buffer is not None or cache.native_k_scale_buffer is not None
        buffers = None if scaled else [cache.k_buffer, cache.v_buffer]
    if buffers is None or params.mtp_draft_device_pools or params.sidecar_draft_device_pools:
        named = {"kvcache": cache, "page_size": params.page_size, "params": params, "components": components}
        return resolve_hybrid_device_pool_group(**named), False
    entry = DevicePoolEntry(
        name=PoolName.KV,
        indices_from_pool=PoolName.KV,
        device_pool=cache,
        components=buffers,
        layer_mapping={layer: layer for layer in range(cache.layer_num)},
        page_size=params.page_size,
        rows_are_pages=False,
    )
    return DevicePoolGroup([entry], cache.layer_num, params.page_size, rank_replicated=len(buffers) == 1), True


class DevicePool:
    """One of SGLang's device pools. A block is a page's rows of every buffer, one buffer after another.

    Copies use the calling thread's current stream.
    """

    def __init__(self, entry: DevicePoolEntry) -> None:
        self._entry = entry
        self.sizes = [size for component in entry.buffer_meta for _, _, size in component]
        self._offsets = list(itertools.accumulate(self.sizes, initial=0))
        self._firsts = list(itertools.accumulate(map(len, entry.components[:-1]), initial=0))
        self._span = self.sizes[0] // entry.kv_buffer[0][0].nbytes
        self.device = entry.kv_buffer[0].device

    def rows(self, indices: torch.Tensor) -> torch.Tensor:
        """Return the buffer rows of the pages that hold these tokens, of shape (pages, rows per page)."""
        first_rows = torch.tensor(self._entry.prepare_locations(indices))
        return (first_rows[:, None] + torch.arange(self._span)).to(self.device)

    def read(self, rows: torch.Tensor) -> torch.Tensor:
        """Return these pages' blocks in host memory, of shape (pages, block bytes)."""
        parts = [_bytes(buffer).index_select(0, rows.flatten()).view(len(rows), -1) for buffer in self._entry.kv_buffer]
        return self._staging(len(rows), sum(self.sizes)).copy_(torch.cat(parts, dim=1))

    def write(self, layer: int, rows: torch.Tensor, addresses: npt.NDArray[np.int64]) -> None:
        """Queue the copy of one layer from the blocks at these host addresses, which are not read after the return."""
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
