"""GPU and host memory backends for the KV cache pages of a self-test rank.

Test data is generated and compared on the host, so a GPU only performs copies.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Final, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pkv.connectors.gpu.device import Device, HostDevice
from p2pkv.selftest.messages import ENVIRONMENT_HINT, Environment, SelfTestFailed

Bytes: TypeAlias = npt.NDArray[np.uint8]

HEADROOM_BYTES: Final = 2 << 30
"""Free GPU memory that the self-test requires in addition to its test pages. About 0.8 GiB is for the test's CUDA
context, and the rest is left for an engine that may be running on the GPU.
"""
COPY_ROUNDS: Final = 5
NVIDIA_SMI_S: Final = 30.0


class Memory(Protocol):
    """The device memory of one self-test rank, with one buffer per KV cache group."""

    name: str
    device: Device
    addresses: list[int]

    def write(self, group: int, content: Bytes) -> None:
        """Overwrite the entire device buffer of a KV cache group with ``content``."""

    def read(self, group: int) -> Bytes:
        """Return the entire content of a KV cache group's device buffer."""

    def plain_copy_s(self, length: int, *, to_device: bool) -> float:
        """Time a contiguous copy between pinned host memory and the largest device buffer, and return the fastest of
        several runs in seconds.
        """

    def touch(self) -> None:
        """Run a tiny operation on the device and wait for it to complete. This simulates the synchronizations that an
        engine performs in every step.
        """

    def foreign_contexts(self) -> list[int]:
        """Return the indexes of the GPUs, other than this rank's own GPU, on which this process has a CUDA context."""


class HostMemory:
    """KV cache pages for the self-test that are allocated in host memory, like those of a CPU engine."""

    name = "host memory"

    def __init__(self, sizes: Sequence[int]) -> None:
        self.device: Device = HostDevice()
        self._buffers = [np.empty(size, np.uint8) for size in sizes]
        self.addresses: list[int] = [each.ctypes.data for each in self._buffers]

    def write(self, group: int, content: Bytes) -> None:
        self._buffers[group][:] = content

    def read(self, group: int) -> Bytes:
        return self._buffers[group]

    def plain_copy_s(self, length: int, *, to_device: bool) -> float:
        pages, other = max(self._buffers, key=len)[:length], np.ones(length, np.uint8)
        times = []
        for _ in range(COPY_ROUNDS):
            began = time.perf_counter()
            np.copyto(*((pages, other) if to_device else (other, pages)))
            times.append(time.perf_counter() - began)
        return min(times)

    def touch(self) -> None:
        pass

    def foreign_contexts(self) -> list[int]:
        return []


class GpuMemory:
    """Self-test pages in the memory of one GPU.

    Raises:
        SelfTestFailed: the GPU has too little free memory.
    """

    def __init__(self, index: int, sizes: Sequence[int]) -> None:
        import torch

        from p2pkv.connectors.gpu.cuda import Cuda

        self._torch = torch
        gpu = Cuda(index)
        self.device: Device = gpu
        self.name: str = torch.cuda.get_device_name(index)
        # Querying CUDA creates a context, which could use up the last free memory of a running engine.
        free = _free_bytes(self.device.pci_address)
        if free is None:
            torch.cuda.set_device(index)
            free = torch.cuda.mem_get_info(index)[0]
        if free < (needed := sum(sizes) + HEADROOM_BYTES):
            raise SelfTestFailed(
                f"too little free GPU memory: {free >> 20} MiB, and the test needs {needed >> 20} MiB",
                hint="Stop the engine on this GPU, choose other GPUs with --devices, or lower --size.",
            )
        gpu.start()
        *self._buffers, self._tiny = (torch.empty(n, dtype=torch.uint8, device=f"cuda:{index}") for n in (*sizes, 64))
        self._tiny_host = torch.empty(64, dtype=torch.uint8, pin_memory=True)
        self.addresses: list[int] = [each.data_ptr() for each in self._buffers]

    def write(self, group: int, content: Bytes) -> None:
        self._buffers[group].copy_(self._torch.from_numpy(content))

    def read(self, group: int) -> Bytes:
        content: Bytes = self._buffers[group].cpu().numpy()
        return content

    def plain_copy_s(self, length: int, *, to_device: bool) -> float:
        torch = self._torch
        pages, pinned = max(self._buffers, key=len)[:length], torch.empty(length, dtype=torch.uint8, pin_memory=True)
        target, source = (pages, pinned) if to_device else (pinned, pages)
        times = []
        for _ in range(COPY_ROUNDS):
            began = time.perf_counter()
            target.copy_(source)  # waits for the stream
            times.append(time.perf_counter() - began)
        return min(times)

    def touch(self) -> None:
        self._tiny.copy_(self._tiny_host)

    def foreign_contexts(self) -> list[int]:
        others = (index for index in range(self._torch.cuda.device_count()) if index != self.device.index)
        return [index for index in others if self._torch._C._cuda_hasPrimaryContext(index)]


def gpu_environment() -> Environment:
    """Return the versions of PyTorch and vLLM, and the number of GPUs.

    Raises:
        SelfTestFailed: PyTorch or a GPU is missing.
    """
    try:
        import torch
    except ImportError as error:
        raise SelfTestFailed(f"{sys.executable} cannot import PyTorch: {error}", hint=ENVIRONMENT_HINT) from error
    if not torch.version.cuda and not torch.version.hip:
        hint = f"{ENVIRONMENT_HINT} Without a GPU, use --host-ranks 2 instead of --devices."
        raise SelfTestFailed(f"PyTorch {torch.__version__} is built without CUDA", hint=hint)
    if not torch.cuda.is_available():
        hint = "Check nvidia-smi and CUDA_VISIBLE_DEVICES, and that the container was given the GPUs."
        raise SelfTestFailed(f"PyTorch {torch.__version__} finds no GPU", hint=hint)
    vllm = version_of("vllm") if importlib.util.find_spec("vllm") else ""
    return Environment(str(torch.__version__), torch.version.cuda or "", vllm, torch.cuda.device_count())


def version_of(distribution: str) -> str:
    """Return the version of an installed distribution, or "unknown"."""
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return "unknown"


def _free_bytes(pci_address: str) -> int | None:
    """Return a GPU's free memory according to nvidia-smi, or None if nvidia-smi fails."""
    command = ["nvidia-smi", f"--id={pci_address}", "--query-gpu=memory.free", "--format=csv,noheader,nounits"]
    try:
        return int(subprocess.run(command, capture_output=True, check=True, timeout=NVIDIA_SMI_S).stdout) << 20
    except (OSError, ValueError, subprocess.SubprocessError):
        return None
