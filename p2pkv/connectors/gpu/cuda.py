"""The CUDA implementation of :class:`~p2pkv.connectors.gpu.device.Device`, for every engine."""

from __future__ import annotations

import threading
from collections import Counter

import torch

from p2pkv.connectors.gpu.copiers import DIRECT_BYTES_MIN, PAGEABLE, HostMemory, copiers_of
from p2pkv.connectors.gpu.cuda_runtime import HostRegistration, enter_device
from p2pkv.connectors.gpu.device import PageCopy
from p2pkv.connectors.gpu.registration_budget import RegistrationBudget
from p2pkv.wire.pages import Memory


class Cuda:
    """Copies KV pages between one GPU and host memory, concurrently with the model. Thread-safe."""

    memory: Memory = "VRAM"

    def __init__(self, index: int) -> None:
        self.index = index
        self.budget = RegistrationBudget(index)
        properties = torch.cuda.get_device_properties(index)
        self.pci_address = (
            f"{properties.pci_domain_id:04x}:{properties.pci_bus_id:02x}:{properties.pci_device_id:02x}.0"
        )
        self._slow_copies: Counter[str] = Counter()
        self._counting = threading.Lock()
        self._thread = threading.local()
        self._registrations: list[HostRegistration] = []

    def enter(self) -> None:
        """Make this GPU the calling thread's current CUDA device. UCX also requires that."""
        if not hasattr(self._thread, "has_entered"):
            enter_device(self.index)
            self._thread.has_entered = True

    def start(self) -> None:
        """Compile the kernel, allocate the buffers and test both, which would otherwise delay the first copy.

        Raises:
            RuntimeError: this GPU cannot copy pages correctly.
        """
        self.enter()
        copiers_of(self.index)

    def pin(self, address: int, length: int, *, owner: object = None, flags: int = 0) -> HostRegistration:
        """Start registering (page-locking) a range of host memory with CUDA in the background, and return a handle to
        the registration. ``flags`` are those of ``cudaHostRegister``.
        """
        registration = HostRegistration(self.index, address, length, owner=owner, flags=flags, budget=self.budget)
        self._registrations = [each for each in self._registrations if not each.released] + [registration]
        return registration

    def copy(self, copy: PageCopy) -> None:
        """Copy pages, and sleep until they have arrived. The driver stages host memory that is not registered."""
        if not len(copy.blocks):
            return
        self.enter()
        copiers = copiers_of(self.index)
        unregistered_batches = copiers.copy(copy, self._host_memory(int(copy.blocks[0])))
        lacks_kernel = not copiers.has_kernel and any(part.length < DIRECT_BYTES_MIN for part in copy.parts)
        with self._counting:
            self._slow_copies += {"unregistered": unregistered_batches, "no_gather_kernel": lacks_kernel}

    def take_slow_copies(self) -> Counter[str]:
        """Return and reset the number of copies that used unregistered memory or lacked the kernel, keyed by reason."""
        with self._counting:
            counted = self._slow_copies
            self._slow_copies = Counter()
        return counted

    def _host_memory(self, address: int) -> HostMemory:
        for registration in self._registrations:
            if not registration.released and 0 <= address - registration.address < registration.length:
                return HostMemory(registration.address, registration.chunk_bytes, registration.registered_chunks)
        return PAGEABLE
