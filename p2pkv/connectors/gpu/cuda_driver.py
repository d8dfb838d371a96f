"""Uses the parts of NVIDIA's driver that PyTorch does not expose: the batched copy, and kernels of our own."""

from __future__ import annotations

import ctypes
import functools
from pathlib import Path
from typing import Any, Final

import torch

_BATCH_API_VERSION: Final = 12080
"""Selects the signature of CUDA 12.8, which later drivers also provide."""


class KernelUnavailable(Exception):
    """A kernel cannot be compiled or loaded."""


@functools.cache
def _driver() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def address_of(function: Any) -> int:
    """Return the address of a library's function."""
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def batched_copy_address() -> int:
    """Return the address of ``cuMemcpyBatchAsync``, or 0 on ROCm and with a driver before CUDA 12.8."""
    if torch.version.hip:
        return 0
    address = ctypes.c_void_p()
    status = ctypes.c_int()
    flags = ctypes.c_uint64(0)
    name = b"cuMemcpyBatchAsync"
    _driver().cuGetProcAddress_v2(name, ctypes.byref(address), _BATCH_API_VERSION, flags, ctypes.byref(status))
    return address.value or 0


def launch_address() -> int:
    """Return the address of ``cuLaunchKernel``."""
    return address_of(_driver().cuLaunchKernel)


def load_kernel(source: Path, name: str, device: int) -> int:
    """Compile a kernel for the calling thread's GPU, and return its handle. It stays loaded until the process exits.

    Raises:
        KernelUnavailable: the GPU is not NVIDIA's, NVRTC is missing, or the driver rejects the kernel.
    """
    if torch.version.hip:
        raise KernelUnavailable("it needs an NVIDIA GPU")
    try:
        binary = _compile(source, *torch.cuda.get_device_capability(device))
    except (ImportError, RuntimeError) as error:  # cuda-bindings raises the latter if it cannot load NVRTC
        raise KernelUnavailable(f"NVRTC cannot compile it: {error}") from error
    module = ctypes.c_void_p()
    kernel = ctypes.c_void_p()
    status = _driver().cuModuleLoadData(ctypes.byref(module), binary)
    status = status or _driver().cuModuleGetFunction(ctypes.byref(kernel), module, name.encode())
    if status or not kernel.value:
        raise KernelUnavailable(f"loading it failed with CUDA error {status}")
    return kernel.value


def _compile(source: Path, major: int, minor: int) -> bytes:
    from cuda.bindings import nvrtc  # PyTorch's CUDA builds depend on this package

    def checked(result: tuple[Any, ...]) -> Any:
        if result[0] != nvrtc.nvrtcResult.NVRTC_SUCCESS:
            raise RuntimeError(result[0].name)
        return result[-1]

    program = checked(nvrtc.nvrtcCreateProgram(source.read_bytes(), source.name.encode(), 0, [], []))
    try:
        checked(nvrtc.nvrtcCompileProgram(program, 1, [f"--gpu-architecture=sm_{major}{minor}".encode()]))
        binary = bytearray(checked(nvrtc.nvrtcGetCUBINSize(program)))
        checked(nvrtc.nvrtcGetCUBIN(program, binary))
    finally:
        nvrtc.nvrtcDestroyProgram(program)
    return bytes(binary)
