"""Creates a GPU's native copiers, with their streams, buffers and kernel. ``native/gpu/batch.hpp`` has the method.

The resources bypass PyTorch, whose allocator belongs to the model. They last until the process exits.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
from array import array
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch

from p2pkv import _native
from p2pkv.connectors.gpu import cuda_driver
from p2pkv.connectors.gpu.cuda_runtime import CAN_USE_HOST_ADDRESSES, has_attribute, log, runtime_function
from p2pkv.connectors.gpu.device import PageCopy
from p2pkv.gpu_costs import COPY_BUFFER_BYTES
from p2pkv.wire.pages import PagePart

# The figures are of an H200, whose link copies 55 GB/s.
BATCHES_IN_FLIGHT: Final = 4
"""In each direction. Each has a stream of its own, so that one batch's kernel overlaps with the others' transfers."""
BATCH_BYTES: Final = COPY_BUFFER_BYTES // (2 * BATCHES_IN_FLIGHT)
"""A batch occupies the link for 0.3 ms. Smaller ones are slower beside a prefill, whose kernels each waits for."""
DIRECT_BYTES_MIN: Final = 32 << 10
"""Ranges of this size reach 50 GB/s without the kernel, and over 40 beside a prefill. Those of 8 KiB load at 4."""
BUFFERED_LOAD_BYTES_MIN: Final = 128 << 10
"""If fewer bytes are adjacent, the kernel reads host memory itself, at 45 GB/s instead of 20 to 30.

It never writes to host memory, which would make decoding three times as slow.
"""
THREAD_BLOCKS: Final = 8
"""These fill the link, and leave the other multiprocessors to the model."""

_KERNEL_SOURCE: Final = Path(__file__).with_name("copy_ranges.cu")
_RUNTIME_FUNCTIONS: Final = (
    *("MemcpyAsync", "Memcpy2DAsync", "EventRecord", "EventSynchronize", "StreamSynchronize", "GetLastError"),
)
"""In the order of ``Functions`` in ``native/gpu/copier.hpp``."""
_NON_BLOCKING_STREAM: Final = 1
_HIGH_PRIORITY: Final = -1
_EVENT_WAIT_SLEEPS: Final = 1
_EVENT_WITHOUT_TIMING: Final = 2
_TEST_PAGE_BYTES: Final = (5, 36, 2 << 10, 20 << 10, 300 << 10)
"""Ranges of every alignment, and of every size that is copied differently."""


class HostMemory(NamedTuple):
    """A mapping, and one byte for each of its chunks that says whether the chunk is registered for DMA."""

    address: int
    chunk_bytes: int
    registered: bytes


PAGEABLE: Final = HostMemory(0, 1 << 62, b"\0")
PINNED: Final = HostMemory(0, 1 << 62, b"\1")


class Copiers:
    """A GPU's copier for each direction. Without ``kernel``, each range takes a DMA transfer of its own.

    Raises:
        RuntimeError: CUDA cannot provide the resources, or a test pattern is copied incorrectly.
    """

    def __init__(self, device: int, kernel: int = 0) -> None:
        self.has_kernel = bool(kernel)
        with contextlib.ExitStack() as allocations:
            self._loads = _create_copier(device, kernel, allocations, is_load=True)
            self._saves = _create_copier(device, kernel, allocations, is_load=False)
            _test(self, device)
            allocations.pop_all()

    def copy(self, copy: PageCopy, host: HostMemory) -> int:
        """Copy pages, and return the number of batches that used unregistered memory."""
        parts = array("Q")
        for part in copy.parts:
            parts.extend((part.offset, part.length, part.address, part.stride))
        copier = self._loads if copy.is_load else self._saves
        return copier.copy(parts, copy.pages.data, copy.blocks.data, *host)


@functools.cache
def copiers_of(device: int) -> Copiers:
    """Return the tested copiers of the calling thread's GPU.

    Raises:
        RuntimeError: not even the copiers without the kernel work.
    """
    try:
        return Copiers(device, cuda_driver.load_kernel(_KERNEL_SOURCE, "p2pkv_copy_ranges", device))
    except (cuda_driver.KernelUnavailable, RuntimeError) as error:
        log.warning("p2pkv: the copy kernel cannot run, so copies of small pages are slower: %s", error)
        return Copiers(device)


def _create_copier(device: int, kernel: int, allocations: contextlib.ExitStack, *, is_load: bool) -> _native.GpuCopier:
    functions = array("Q", [cuda_driver.address_of(runtime_function(name)) for name in _RUNTIME_FUNCTIONS])
    functions.append(cuda_driver.launch_address() if kernel else 0)
    functions.append(cuda_driver.batched_copy_address())

    table_bytes = _native.GpuCopier.table_bytes(BATCH_BYTES)
    slots = array("Q")
    for _ in range(BATCHES_IN_FLIGHT):
        stream = _create("StreamCreateWithPriority", _NON_BLOCKING_STREAM, _HIGH_PRIORITY)
        event = _create("EventCreateWithFlags", _EVENT_WAIT_SLEEPS | _EVENT_WITHOUT_TIMING)
        buffer = _allocate(BATCH_BYTES, allocations) if kernel else 0
        device_table = _allocate(table_bytes, allocations) if kernel else 0
        host_table = _create("HostAlloc", ctypes.c_size_t(table_bytes), 0) if kernel else 0
        slots.extend((stream, event, buffer, device_table, host_table))

    direct_bytes_min = DIRECT_BYTES_MIN if kernel else 0
    kernel_reads_host = is_load and kernel and has_attribute(device, CAN_USE_HOST_ADDRESSES)
    buffered_bytes_min = BUFFERED_LOAD_BYTES_MIN if kernel_reads_host else 0
    return _native.GpuCopier(
        is_load, functions, kernel, THREAD_BLOCKS, slots, BATCH_BYTES, direct_bytes_min, buffered_bytes_min
    )


def _allocate(size_bytes: int, allocations: contextlib.ExitStack) -> int:
    """Return the address of new GPU memory, which ``allocations`` frees."""
    address = _create("Malloc", ctypes.c_size_t(size_bytes))
    allocations.callback(runtime_function("Free"), ctypes.c_void_p(address))
    return address


def _create(function: str, *arguments: Any) -> int:
    """Call a function of the runtime that creates something, and return its handle or address."""
    created = ctypes.c_void_p()
    status = runtime_function(function)(ctypes.byref(created), *arguments)
    if status:
        runtime_function("GetLastError")()  # or this thread's next kernel launch would raise it
        raise RuntimeError(f"cuda{function} failed with CUDA error {status}")
    return created.value or 0


def _test(copiers: Copiers, device: int) -> None:
    """Load and save a pattern, and raise RuntimeError unless both arrive. PyTorch reads the GPU's side."""
    for page_bytes in _TEST_PAGE_BYTES:
        pattern = np.random.default_rng(0).integers(1, 256, (2, page_bytes), np.uint8)
        host = torch.from_numpy(pattern).pin_memory()
        pages = torch.from_numpy(np.zeros_like(pattern)).cuda(device)
        parts = [PagePart(0, page_bytes, pages.data_ptr(), page_bytes)]
        load = PageCopy.load(parts, [1, 0], host.data_ptr(), [0, page_bytes])
        copiers.copy(load, PINNED)
        is_loaded = np.array_equal(pages.cpu().numpy()[::-1], pattern)
        host.zero_()
        copiers.copy(load._replace(is_load=False), PINNED)
        if not is_loaded or not np.array_equal(host.numpy(), pattern):
            raise RuntimeError(f"a test pattern in pages of {page_bytes} bytes was copied incorrectly")
