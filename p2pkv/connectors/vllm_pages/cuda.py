"""Pages on a GPU: a :class:`~p2pkv.connectors.pages.device.Device` that copies with vLLM's operators.

Saves and large runs use the copy engines. Small runs are loaded by vLLM's gather kernel, which reads host memory
directly. Parts of the arena that are not registered yet go through a pinned staging buffer.
"""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import torch

from p2pkv.connectors.cuda_runtime import CHUNK_BYTES, HostRegistration, enter_device, side_stream
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.device import copy_on_host
from p2pkv.connectors.pages.runs import Runs, split
from p2pkv.wire.pages import Memory

DMA_BYTES_MIN: Final = 28 << 10
"""Below this size the gather kernel is faster than the copy engines, eight times at 8 KiB (vLLM's figures, H100)."""
GATHER_RUNS_MIN: Final = 16
"""Fewer runs do not pay for a launch. Batches are padded to a multiple, so that Triton compiles one variant only."""
GATHER_RUNS_MAX: Final = 1 << 16
"""Per launch. Its three argument arrays then fit into one 2 MiB segment of PyTorch's allocator."""
GATHER_STEP_BYTES: Final = 8 << 10
"""What one program of the kernel copies at a time."""
WORD_BYTES: Final = 8
"""The kernel copies aligned words."""
DESTINATION, SOURCE, LENGTH = range(3)


class Cuda:
    """One GPU. Thread-safe: each thread copies on its own stream, concurrently with the model."""

    memory: Memory = "VRAM"

    def __init__(self, index: int) -> None:
        self.index = index
        about = torch.cuda.get_device_properties(index)
        self.pci_address = f"{about.pci_domain_id:04x}:{about.pci_bus_id:02x}:{about.pci_device_id:02x}.0"
        self._can_gather = torch.version.hip is None  # on ROCm a kernel cannot use the host's address of pinned memory
        self._slow_copies: Counter[str] = Counter()
        self._counting = threading.Lock()
        self._thread = threading.local()
        self._registrations: list[HostRegistration] = []

    def enter(self) -> None:
        """Select the device, for UCX too, and create the thread's stream."""
        if not hasattr(self._thread, "stream"):
            enter_device(self.index)
            self._thread.stream = side_stream()

    def pin(self, address: int, length: int, *, owner: object = None) -> HostRegistration:
        """Start registering host memory in the background."""
        registration = HostRegistration(self.index, address, length, owner=owner)
        self._registrations = [each for each in self._registrations if not each.released] + [registration]
        return registration

    def warm_up(self) -> None:
        """Compile the gather kernel, which would otherwise delay the first load by seconds."""
        with self._on_stream():
            self._gather(np.zeros((GATHER_RUNS_MIN, 3), np.int64))

    def copy(self, runs: Runs) -> None:
        """Copy each run from its second address to its first, and wait until that has finished."""
        if not len(runs):
            return
        with self._on_stream():
            for registration in self._registrations:
                for host in (DESTINATION, SOURCE):
                    if not registration.released and 0 <= runs[0, host] - registration.address < registration.length:
                        self._copy_with_host(runs, host, registration)
                        return
            _dma(runs)

    def take_slow_copies(self) -> Counter[str]:
        """Return and reset the count of copies that were staged or had no gather kernel."""
        with self._counting:
            counted, self._slow_copies = self._slow_copies, Counter()
        return counted

    def _count_slow_copy(self, reason: str) -> None:
        with self._counting:
            self._slow_copies[reason] += 1

    @contextlib.contextmanager
    def _on_stream(self) -> Iterator[None]:
        self.enter()
        try:
            with torch.cuda.stream(self._thread.stream):
                yield
        finally:
            self._thread.stream.synchronize()

    def _copy_with_host(self, runs: Runs, host: int, registration: HostRegistration) -> None:
        """``host`` is the column whose addresses lie in the registration."""
        runs = split(runs, host, registration.address, CHUNK_BYTES)
        pinned = registration.covers(runs[:, host])
        self._enqueue(runs[pinned], host)
        unpinned = runs[~pinned]
        ends = np.cumsum(unpinned[:, LENGTH])
        first = 0
        while first < len(unpinned):
            last = int(np.searchsorted(ends, ends[first] - unpinned[first, LENGTH] + CHUNK_BYTES, side="right"))
            self._copy_staged(unpinned[first:last], host)
            first = last

    def _copy_staged(self, runs: Runs, host: int) -> None:
        """Copy at most ``CHUNK_BYTES`` through the thread's staging buffer."""
        self._count_slow_copy("unregistered")
        if not hasattr(self._thread, "staging"):
            self._thread.staging = torch.empty(CHUNK_BYTES, dtype=torch.uint8, pin_memory=True)
        on_device, on_host = runs.copy(), runs.copy()
        staged = self._thread.staging.data_ptr() + np.cumsum(runs[:, LENGTH]) - runs[:, LENGTH]
        on_device[:, host] = on_host[:, SOURCE if host == DESTINATION else DESTINATION] = staged
        if host == SOURCE:
            copy_on_host(on_host)
        self._enqueue(on_device, host)
        self._thread.stream.synchronize()
        if host == DESTINATION:
            copy_on_host(on_host)

    def _enqueue(self, runs: Runs, host: int) -> None:
        """Queue copies whose host addresses are pinned."""
        if host == SOURCE:
            small = (runs[:, LENGTH] < DMA_BYTES_MIN) & (np.bitwise_or.reduce(runs, axis=1) % WORD_BYTES == 0)
            if np.count_nonzero(small) >= GATHER_RUNS_MIN:
                if self._gather(runs[small]):
                    runs = runs[~small]
                else:
                    self._count_slow_copy("no_gather_kernel")
        _dma(runs)

    def _gather(self, runs: Runs) -> bool:
        """Queue the gather kernel. Return False if the caller has to use DMA instead."""
        if not self._can_gather:
            return False
        padded = np.pad(runs, ((0, -len(runs) % GATHER_RUNS_MIN), (0, 0)))
        try:
            from vllm.v1.kv_offload.cpu.swap_blocks_triton import swap_blocks_batch

            for first in range(0, len(padded), GATHER_RUNS_MAX):
                swap_blocks_batch(
                    *_arguments(padded[first : first + GATHER_RUNS_MAX]), bytes_per_chunk=GATHER_STEP_BYTES
                )
        except torch.OutOfMemoryError:  # for its arguments; the next load tries again
            return False
        except Exception as error:  # Triton's errors have no common base
            self._can_gather = False
            log.warning("p2pkv: vLLM's gather kernel cannot run, so loads of small pages are slower: %r", error)
        return self._can_gather


def _dma(runs: Runs) -> None:
    """Queue all runs for the copy engines, in one call of the driver."""
    from vllm._custom_ops import swap_blocks_batch

    if len(runs):
        swap_blocks_batch(*_arguments(runs))


def _arguments(runs: Runs) -> list[Any]:
    """Return sources, destinations and lengths as tensors, in the order of vLLM's operators."""
    return [torch.from_numpy(np.ascontiguousarray(runs[:, column])) for column in (SOURCE, DESTINATION, LENGTH)]
