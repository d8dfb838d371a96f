"""Copies KV pages between one of SGLang's pools and blocks in host memory."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from sglang.srt.mem_cache.hybrid_cache.linker_pool_assembler import DevicePoolEntry

from p2pkv import _native
from p2pkv.client.connection import Connection
from p2pkv.connectors.gpu.device import PageCopy, copy_on_host
from p2pkv.connectors.gpu.runs import Runs
from p2pkv.connectors.sglang.direct_copies import DirectCopies
from p2pkv.wire.pages import PagePart

STAGING_BYTES: Final = 32 << 20
"""Maximum number of bytes that PyTorch gathers or scatters at once. This bounds its temporary GPU memory."""

Numbers: TypeAlias = npt.NDArray[np.int64]
LayerLoad: TypeAlias = Callable[[int], None]
"""Copies one model layer of some pages. The copy is complete once the thread's current stream is idle."""


class DevicePool:
    """One of SGLang's KV pools.

    The pool consists of several buffers. A p2pkv block holds one page, as the concatenation of that page's rows from
    every buffer. If there are no direct copies, or a page is not contiguous in its buffers, PyTorch gathers and
    scatters the pages through staging tensors, on the calling thread's current stream.
    """

    def __init__(self, entry: DevicePoolEntry, direct: DirectCopies | None) -> None:
        self._entry = entry
        self.device = entry.kv_buffer[0].device
        buffer_meta = np.array([meta for component in entry.buffer_meta for meta in component], np.int64)
        self._bases, self._strides, self._sizes = buffer_meta.T
        self._offsets = np.cumsum(self._sizes) - self._sizes
        self.page_bytes = int(self._sizes.sum())
        self._span = int(self._sizes[0]) // entry.kv_buffer[0][0].nbytes
        self.slots = len(entry.kv_buffer[0]) // self._span
        self._buffers = np.flatnonzero(self._sizes).tolist()
        self._layer_buffers = {layer: self._buffers_of(layer) for layer in entry.layer_mapping}
        has_contiguous_pages = all(buffer[: self._span].is_contiguous() for buffer in entry.kv_buffer)
        self._direct = direct if has_contiguous_pages else None

    def rows(self, indices: torch.Tensor) -> Numbers:
        """Convert token indices to the first row of each page in the pool's buffers."""
        return np.array(self._entry.prepare_locations(indices), np.int64)

    def read(self, rows: Numbers, blocks: list[memoryview]) -> None:
        """Copy the pages that start at ``rows`` to the blocks of a :meth:`Store.put_batches` call, and wait."""
        addresses = addresses_of(blocks)
        if self._direct is None:
            self._read_staged(self._all_rows(rows), addresses)
        else:
            self._direct.save(PageCopy.save(self._parts(self._buffers), rows, 0, addresses), blocks)

    def sample(self, rows: Numbers) -> dict[int, torch.Tensor]:
        """Return, by each buffer's position, the bytes of the few pages that start at ``rows``. This needs no agent."""
        samples = {}
        for at in self._buffers:
            buffer = _bytes(self._entry.kv_buffer[at])
            samples[at] = torch.cat([buffer[row : row + self._span].cpu() for row in rows.tolist()]).flatten()
        return samples

    def prepare_load(self, rows: Numbers, addresses: Numbers, connection: Connection) -> LayerLoad:
        """Prepare to copy blocks in ``connection.arena`` to the pages that start at ``rows``."""
        if self._direct is None:
            return functools.partial(self._write_staged, self._all_rows(rows), addresses)
        return functools.partial(self._write, self._direct.loader(connection), rows, addresses)

    def _buffers_of(self, layer: int) -> list[int]:
        """Return the positions of the buffers that a model layer waits for."""
        mapped = self._entry.layer_mapping[layer]
        component_starts = itertools.accumulate(map(len, self._entry.components[:-1]), initial=0)
        pairs = itertools.product(component_starts, [mapped] if isinstance(mapped, int) else mapped)
        return [start + index for start, index in pairs if self._sizes[start + index]]

    def _parts(self, buffers: list[int]) -> list[PagePart]:
        """Return where some buffers are in a block and in the pool. A page's number is that of its first row."""
        table = np.column_stack((self._offsets, self._sizes, self._bases, self._strides))
        return [PagePart(*row) for row in table[buffers].tolist()]

    def _write(self, copy: Callable[[PageCopy], None], rows: Numbers, addresses: Numbers, layer: int) -> None:
        if buffers := self._layer_buffers.get(layer):
            copy(PageCopy.load(self._parts(buffers), rows, 0, addresses))

    # --- through PyTorch

    def _all_rows(self, first_rows: Numbers) -> torch.Tensor:
        """Return a tensor on the pool's device, of shape (pages, rows per page)."""
        return torch.from_numpy(first_rows[:, None] + np.arange(self._span)).to(self.device)

    def _read_staged(self, rows: torch.Tensor, addresses: Numbers) -> None:
        for batch in _batches(len(addresses), self.page_bytes):
            blocks = addresses[batch]
            selected = rows[batch].flatten()
            parts = [_bytes(buffer).index_select(0, selected).view(len(blocks), -1) for buffer in self._entry.kv_buffer]
            staged = self._staging(len(blocks), self.page_bytes).copy_(torch.cat(parts, dim=1))
            copy_on_host(_staged_runs(staged, blocks)[:, (1, 0, 2)])

    def _write_staged(self, rows: torch.Tensor, addresses: Numbers, layer: int) -> None:
        for at in self._layer_buffers.get(layer, ()):
            buffer = _bytes(self._entry.kv_buffer[at])
            size = int(self._sizes[at])
            for batch in _batches(len(addresses), size):
                sources = addresses[batch] + self._offsets[at]
                staged = self._staging(len(sources), size)
                copy_on_host(_staged_runs(staged, sources))
                on_device = staged.to(self.device, non_blocking=True).view(-1, *buffer.shape[1:])
                buffer.index_copy_(0, rows[batch].flatten(), on_device)

    def _staging(self, count: int, size: int) -> torch.Tensor:
        return torch.empty((count, size), dtype=torch.uint8, pin_memory=self.device.type == "cuda")


def addresses_of(blocks: list[memoryview]) -> Numbers:
    """Return the address of each block."""
    return np.fromiter(map(_native.address_of, blocks), np.int64, len(blocks))


def _batches(count: int, size: int) -> list[slice]:
    """Divide ``count`` items of ``size`` bytes into batches that fit a staging tensor."""
    step = max(1, STAGING_BYTES // size)
    return [slice(start, start + step) for start in range(0, count, step)]


def _staged_runs(staged: torch.Tensor, addresses: Numbers) -> Runs:
    """Return the address of each row of a staging tensor, the corresponding one of ``addresses``, and the length."""
    count, size = staged.shape
    return np.column_stack((staged.data_ptr() + size * np.arange(count), addresses, np.full(count, size)))


def _bytes(buffer: torch.Tensor) -> torch.Tensor:
    return (buffer if buffer.ndim > 1 else buffer[:, None]).view(torch.uint8)
