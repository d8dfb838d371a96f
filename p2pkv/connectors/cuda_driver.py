"""Calls the CUDA driver's batched copy, which PyTorch does not expose."""

from __future__ import annotations

import ctypes
from typing import Final

import numpy as np
import numpy.typing as npt
import torch

_API_VERSION: Final = 12080
"""Selects the signature of CUDA 12.8, which later drivers also provide."""
_SOURCE_ACCESS_IN_STREAM_ORDER: Final = 1

_BatchFunction = ctypes.CFUNCTYPE(
    ctypes.c_int,
    ctypes.c_void_p,  # dsts
    ctypes.c_void_p,  # srcs
    ctypes.c_void_p,  # sizes
    ctypes.c_size_t,  # count
    ctypes.c_void_p,  # attrs
    ctypes.c_void_p,  # attrsIdxs
    ctypes.c_size_t,  # numAttrs
    ctypes.c_void_p,  # failIdx
    ctypes.c_void_p,  # hStream
)


class _Attributes(ctypes.Structure):
    """The driver's ``CUmemcpyAttributes``."""

    _fields_ = (
        ("source_access_order", ctypes.c_int),
        ("source_location_hint", ctypes.c_int * 2),
        ("destination_location_hint", ctypes.c_int * 2),
        ("flags", ctypes.c_uint),
    )


class BatchCopy:
    """Enqueues DMA copies with ``cuMemcpyBatchAsync``. Thread-safe.

    Raises:
        OSError: the driver does not have this function.
    """

    def __init__(self) -> None:
        look_up = getattr(ctypes.CDLL("libcuda.so.1"), "cuGetProcAddress_v2", None)
        address = ctypes.c_void_p()
        if look_up is not None:
            status = ctypes.c_int()
            flags = ctypes.c_uint64(0)
            look_up(b"cuMemcpyBatchAsync", ctypes.byref(address), _API_VERSION, flags, ctypes.byref(status))
        if not address.value:
            raise OSError("the NVIDIA driver is older than CUDA 12.8, and lacks cuMemcpyBatchAsync")
        self._function = _BatchFunction(address.value)

    def __call__(self, runs: npt.NDArray[np.int64]) -> None:
        """Enqueue one or more rows of (destination address, source address, length) on the current stream.

        That must not be the default stream, and the thread must have made a CUDA runtime call that binds its context.

        Raises:
            RuntimeError: the driver rejects the copies.
        """
        destinations, sources, lengths = np.ascontiguousarray(runs.T, np.int64)
        attributes = _Attributes(_SOURCE_ACCESS_IN_STREAM_ORDER)
        attributes_start = ctypes.c_size_t(0)
        failed_index = ctypes.c_size_t(0)
        error = self._function(
            destinations.ctypes.data,
            sources.ctypes.data,
            lengths.ctypes.data,
            len(runs),
            ctypes.byref(attributes),
            ctypes.byref(attributes_start),
            1,
            ctypes.byref(failed_index),
            torch.cuda.current_stream().cuda_stream,
        )
        if error:
            raise RuntimeError(f"cuMemcpyBatchAsync failed with CUDA error {error}")
