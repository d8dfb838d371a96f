"""The CUDA implementation of :class:`~p2pkv.connectors.pages.device.Device`.

Device-to-host copies and large host-to-device copies use DMA. Small host-to-device copies use a gather kernel,
which reads host memory directly. Arena memory that is not registered with CUDA is copied through pinned staging
buffers.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

import numpy as np
import torch

from p2pkv.connectors.cuda_runtime import CHUNK_BYTES, HostRegistration, enter_device, side_stream
from p2pkv.connectors.pages.attached import log
from p2pkv.connectors.pages.device import copy_on_host
from p2pkv.connectors.pages.runs import Runs, split
from p2pkv.connectors.registration_budget import RegistrationBudget
from p2pkv.wire.pages import Memory

DMA_BYTES_MIN: Final = 28 << 10
"""Minimum size of a byte range that is copied to the GPU by DMA. Smaller ranges are faster with the gather kernel:
eight times faster at 8 KiB, according to vLLM's H100 measurements.
"""
GATHER_RUNS_MIN: Final = 16
"""Minimum number of byte ranges for which the gather kernel is launched."""
WORD_BYTES: Final = 8
"""Word size of the gather kernel in bytes. Addresses and lengths must be multiples of this size."""
DESTINATION, SOURCE, LENGTH = range(3)


class _StagingBuffer:
    """A pinned buffer of ``CHUNK_BYTES``, and the event that marks the end of the GPU's last access to it."""

    def __init__(self) -> None:
        self._memory = torch.empty(CHUNK_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
        self.transferred = torch.cuda.Event()

    def redirect(self, runs: Runs, column: int) -> Runs:
        """Return ``runs`` with the addresses in ``column`` replaced by consecutive ones in this buffer."""
        redirected = runs.copy()
        redirected[:, column] = self._memory.data_ptr() + np.cumsum(runs[:, LENGTH]) - runs[:, LENGTH]
        return redirected


class Cuda:
    """Copies KV pages between one GPU and host memory.

    Thread-safe. Each thread copies on its own CUDA stream, concurrently with model execution.

    Args:
        dma: enqueues DMA copies of one or more byte ranges on the current stream.
        gathers_saves: whether small device-to-host copies use the gather kernel too.
    """

    memory: Memory = "VRAM"

    def __init__(self, index: int, dma: Callable[[Runs], None], *, gathers_saves: bool = False) -> None:
        self.index = index
        self._enqueue_dma = dma
        self._gathers_saves = gathers_saves
        self.budget = RegistrationBudget(index)
        properties = torch.cuda.get_device_properties(index)
        self.pci_address = (
            f"{properties.pci_domain_id:04x}:{properties.pci_bus_id:02x}:{properties.pci_device_id:02x}.0"
        )
        self._can_gather = torch.version.hip is None  # on ROCm a kernel cannot use the host's address of pinned memory
        self._slow_copies: Counter[str] = Counter()
        self._counting = threading.Lock()
        self._thread = threading.local()
        self._registrations: list[HostRegistration] = []

    def enter(self) -> None:
        """Make this GPU the calling thread's current CUDA device, and create the thread's CUDA stream for copies. UCX
        also requires the current device to be set.
        """
        if not hasattr(self._thread, "stream"):
            enter_device(self.index)
            self._thread.stream = side_stream()

    def pin(self, address: int, length: int, *, owner: object = None, flags: int = 0) -> HostRegistration:
        """Start registering (page-locking) a range of host memory with CUDA in the background, and return a handle to
        the registration. ``flags`` are those of ``cudaHostRegister``.
        """
        registration = HostRegistration(self.index, address, length, owner=owner, flags=flags, budget=self.budget)
        self._registrations = [each for each in self._registrations if not each.released] + [registration]
        return registration

    def warm_up(self) -> None:
        """Compile the gather kernel, which would otherwise delay the first load by seconds, and test it on this GPU.

        If the test fails, all loads use DMA.
        """
        try:
            with _without_jit_monitor():
                self._test_gather()
        except torch.OutOfMemoryError as error:
            self._disable_gather(repr(error))

    def _test_gather(self) -> None:
        shape, rows = (GATHER_RUNS_MIN, DMA_BYTES_MIN), np.arange(GATHER_RUNS_MIN)
        lengths = np.linspace(1, DMA_BYTES_MIN // WORD_BYTES - 1, len(rows), dtype=np.int64) * WORD_BYTES
        with self._on_stream():
            pattern = torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=True)
            pattern.numpy()[:] = np.random.default_rng(0).integers(1, 256, shape)
            pages = torch.from_numpy(np.zeros(shape, np.uint8)).cuda(self.index)
            runs = np.column_stack((*(each.data_ptr() + DMA_BYTES_MIN * rows for each in (pages, pattern)), lengths))
            expected = np.where(np.arange(DMA_BYTES_MIN) < lengths[:, None], pattern.numpy(), 0)
            if self._gather(runs) and not np.array_equal(pages.cpu().numpy(), expected):
                self._disable_gather("it copied a test pattern incorrectly")

    def copy(self, runs: Runs) -> None:
        """Copy byte ranges, given as rows of (destination address, source address, length), and wait for completion."""
        if not len(runs):
            return
        with self._on_stream():
            for registration in self._registrations:
                for host in (DESTINATION, SOURCE):
                    if not registration.released and 0 <= runs[0, host] - registration.address < registration.length:
                        self._copy_with_host(runs, host, registration)
                        return
            self._dma(runs)

    def load_unregistered(self, runs: Runs) -> None:
        """Like :meth:`copy`, from host memory that was not passed to :meth:`pin`."""
        with self._on_stream():
            self._load_staged(split(runs, SOURCE, 0, CHUNK_BYTES))

    def take_slow_copies(self) -> Counter[str]:
        """Return and reset the number of slow copies, keyed by reason.

        A copy is slow if it needed the staging buffer or could not use the gather kernel.
        """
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
        """Copy byte ranges between the GPU and host memory, using a staging buffer for host memory that is not yet
        registered.

        ``host`` is the index of the column of ``runs`` that holds the host addresses.
        """
        runs = split(runs, host, registration.address, registration.chunk_bytes)
        pinned = registration.covers(runs[:, host])
        self._enqueue(runs[pinned], host)
        if pinned.all():
            return
        unpinned = split(runs[~pinned], host, registration.address, CHUNK_BYTES)
        if host == SOURCE:
            self._load_staged(unpinned)
        else:
            self._save_staged(unpinned)

    def _load_staged(self, runs: Runs) -> None:
        """Enqueue copies from unregistered memory. The CPU fills one buffer while the GPU reads the other."""
        for batch, buffer in self._staged_batches(runs):
            buffer.transferred.synchronize()  # the GPU may still be reading an earlier batch
            copy_on_host(buffer.redirect(batch, DESTINATION))
            self._enqueue(buffer.redirect(batch, SOURCE), SOURCE)
            self._thread.stream.record_event(buffer.transferred)

    def _save_staged(self, runs: Runs) -> None:
        """Copy to unregistered memory. The CPU empties one buffer while the GPU fills the other."""
        in_flight = None
        for batch, buffer in self._staged_batches(runs):
            self._enqueue(buffer.redirect(batch, DESTINATION), DESTINATION)
            self._thread.stream.record_event(buffer.transferred)
            if in_flight is not None:
                _finish_save(*in_flight)
            in_flight = (batch, buffer)
        if in_flight is not None:
            _finish_save(*in_flight)

    def _staged_batches(self, runs: Runs) -> Iterator[tuple[Runs, _StagingBuffer]]:
        """Yield batches that fit a staging buffer, with the calling thread's two buffers in turn.

        No single run may be larger than a buffer.
        """
        if not hasattr(self._thread, "staging"):
            self._thread.staging = itertools.cycle([_StagingBuffer(), _StagingBuffer()])
        ends = np.cumsum(runs[:, LENGTH])
        first = 0
        while first < len(runs):
            start = ends[first] - runs[first, LENGTH]
            last = int(np.searchsorted(ends, start + CHUNK_BYTES, side="right"))
            self._count_slow_copy("unregistered")
            yield runs[first:last], next(self._thread.staging)
            first = last

    def _enqueue(self, runs: Runs, host: int) -> None:
        """Enqueue copies between the GPU and pinned host memory on the current CUDA stream."""
        if host == SOURCE or self._gathers_saves:
            small = (runs[:, LENGTH] < DMA_BYTES_MIN) & (np.bitwise_or.reduce(runs, axis=1) % WORD_BYTES == 0)
            if np.count_nonzero(small) >= GATHER_RUNS_MIN:
                if self._gather(runs[small]):
                    runs = runs[~small]
                else:
                    self._count_slow_copy("no_gather_kernel")
        self._dma(runs)

    def _dma(self, runs: Runs) -> None:
        if len(runs):
            self._enqueue_dma(runs)

    def _gather(self, runs: Runs) -> bool:
        """Enqueue the Triton gather kernel to copy byte ranges. Return False if the caller must fall back to DMA."""
        if not self._can_gather:
            return False
        try:
            from p2pkv.connectors.pages.gather import gather

            gather(runs, f"cuda:{self.index}")
        except torch.OutOfMemoryError:  # for its arguments; the next load tries again
            return False
        except Exception as error:  # Triton's errors have no common base
            self._disable_gather(repr(error))
        return self._can_gather

    def _disable_gather(self, cause: str) -> None:
        self._can_gather = False
        log.warning("p2pkv: the gather kernel cannot run, so loads of small pages are slower: %s", cause)


def _finish_save(batch: Runs, buffer: _StagingBuffer) -> None:
    """Wait until the GPU has written a batch to its staging buffer, and copy it to its destination."""
    buffer.transferred.synchronize()
    copy_on_host(buffer.redirect(batch, SOURCE))


@contextlib.contextmanager
def _without_jit_monitor() -> Iterator[None]:
    """Suspend the hook with which vLLM reports or forbids compilations during inference.

    With an extensible KV cache, vLLM installs it before it creates the connector.
    """
    with contextlib.ExitStack() as restore:
        with contextlib.suppress(ImportError, AttributeError):
            from triton import knobs

            restore.callback(setattr, knobs.runtime, "jit_post_compile_hook", knobs.runtime.jit_post_compile_hook)
            knobs.runtime.jit_post_compile_hook = None
        yield
