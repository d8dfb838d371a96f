"""The memory of one rank's pages: on a GPU, or on the host.

Test data is generated and compared on the host, so the only work on a GPU is copying.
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

from p2pkv.connectors.pages.device import Device, Host
from p2pkv.selftest.messages import Environment, SelfTestFailed

Bytes: TypeAlias = npt.NDArray[np.uint8]

HEADROOM_BYTES: Final = 2 << 30
"""Must be free beside the pages: about 0.8 GiB for this process's CUDA context, the rest for a running engine."""
COPY_ROUNDS: Final = 5
NVIDIA_SMI_S: Final = 30.0
ENVIRONMENT_HINT: Final = "Run this in the engine's Python environment, or set P2PKV_VLLM_PYTHON to its interpreter."


class Memory(Protocol):
    """One buffer for each KV cache group."""

    name: str
    device: Device
    addresses: list[int]

    def write(self, group: int, content: Bytes) -> None:
        """Overwrite a whole buffer."""

    def read(self, group: int) -> Bytes:
        """Return the content of a whole buffer."""

    def plain_copy_s(self, length: int, *, to_device: bool) -> float:
        """Return the best time of one contiguous copy between pinned host memory and the largest buffer."""

    def touch(self) -> None:
        """Give the device a tiny piece of work and wait for it, as an engine does many times in each step."""

    def foreign_contexts(self) -> list[int]:
        """Return the other GPUs on which this process has a CUDA context."""


class HostMemory:
    """Pages in host memory, as engines on CPUs have them."""

    name = "host memory"

    def __init__(self, sizes: Sequence[int]) -> None:
        self.device: Device = Host()
        self._buffers = [np.empty(size, np.uint8) for size in sizes]
        self.addresses: list[int] = [each.ctypes.data for each in self._buffers]

    def write(self, group: int, content: Bytes) -> None:
        self._buffers[group][:] = content

    def read(self, group: int) -> Bytes:
        return self._buffers[group]

    def plain_copy_s(self, length: int, *, to_device: bool) -> float:
        ours, other = max(self._buffers, key=len)[:length], np.ones(length, np.uint8)
        times = []
        for _ in range(COPY_ROUNDS):
            began = time.perf_counter()
            np.copyto(*((ours, other) if to_device else (other, ours)))
            times.append(time.perf_counter() - began)
        return min(times)

    def touch(self) -> None:
        pass

    def foreign_contexts(self) -> list[int]:
        return []


class GpuMemory:
    """Pages on one GPU.

    Raises:
        SelfTestFailed: the GPU has too little free memory.
    """

    def __init__(self, index: int, sizes: Sequence[int]) -> None:
        import torch

        from p2pkv.connectors.vllm_pages.cuda import Cuda

        self._torch = torch
        self.device: Device = Cuda(index)
        self.name: str = torch.cuda.get_device_name(index)
        # Asking CUDA creates a context, which alone can take the last free memory of a running engine.
        free = _free_bytes(self.device.pci_address)
        if free is None:
            torch.cuda.set_device(index)
            free = torch.cuda.mem_get_info(index)[0]
        if free < (needed := sum(sizes) + HEADROOM_BYTES):
            raise SelfTestFailed(
                f"too little free GPU memory: {free >> 20} MiB, and the test needs {needed >> 20} MiB",
                hint="Stop the engine on this GPU, choose other GPUs with --devices, or lower --size.",
            )
        self.device.enter()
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
        ours, pinned = max(self._buffers, key=len)[:length], torch.empty(length, dtype=torch.uint8, pin_memory=True)
        target, source = (ours, pinned) if to_device else (pinned, ours)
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
        SelfTestFailed: one of them is missing.
    """
    try:
        import torch
    except ImportError as error:
        raise SelfTestFailed(f"{sys.executable} cannot import PyTorch: {error}", hint=ENVIRONMENT_HINT) from error
    if not torch.version.cuda and not torch.version.hip:
        hint = f"{ENVIRONMENT_HINT} Without a GPU, use --host-ranks 2."
        raise SelfTestFailed(f"PyTorch {torch.__version__} is built without CUDA", hint=hint)
    if not torch.cuda.is_available():
        hint = "Check nvidia-smi and CUDA_VISIBLE_DEVICES, and that the container was given the GPUs."
        raise SelfTestFailed(f"PyTorch {torch.__version__} finds no GPU", hint=hint)
    if importlib.util.find_spec("vllm") is None:
        raise SelfTestFailed("vLLM is not installed, and the connector uses its copy kernels", hint=ENVIRONMENT_HINT)
    return Environment(str(torch.__version__), torch.version.cuda or "", version_of("vllm"), torch.cuda.device_count())


def version_of(distribution: str) -> str:
    """Return the version of an installed distribution, or "unknown"."""
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return "unknown"


def _free_bytes(pci_address: str) -> int | None:
    """Return a GPU's free memory according to nvidia-smi, or None if it cannot tell."""
    command = ["nvidia-smi", f"--id={pci_address}", "--query-gpu=memory.free", "--format=csv,noheader,nounits"]
    try:
        return int(subprocess.run(command, capture_output=True, check=True, timeout=NVIDIA_SMI_S).stdout) << 20
    except (OSError, ValueError, subprocess.SubprocessError):
        return None
