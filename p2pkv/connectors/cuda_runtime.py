"""CUDA calls that are safe on a connector's background threads, while the engine runs or captures graphs."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import logging
import queue
import threading
import time
from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

log = logging.getLogger("vllm.p2pkv")

CHUNK_BYTES: Final = 16 << 20
"""Registered per call. The driver holds its lock for about 0.1 s per GB, so other threads wait for about 2 ms."""
PAUSE_FACTOR: Final = 2.0
"""The pause after each call, relative to its duration. Back-to-back calls would starve the engine of the lock."""
READ_ONLY: Final = 8
"""``cudaHostRegisterReadOnly``."""
_CAPTURE_MODE_RELAXED: Final = 2

_exiting = threading.Event()
_registering = threading.Lock()


@atexit.register
def _stop_registering() -> None:
    """Wait for the call in progress: the CUDA runtime is about to be unloaded."""
    _exiting.set()
    if _registering.acquire(timeout=1.0):
        _registering.release()


def _runtime_function(name: str) -> Any:
    """Return a function that PyTorch has no binding for, from the runtime that PyTorch has loaded."""
    symbol = ("hip" if torch.version.hip else "cuda") + name
    return getattr(ctypes.CDLL(None), symbol, None) or getattr(ctypes.CDLL(torch._C.__file__), symbol)


def enter_device(device: int) -> None:
    """Prepare a background thread for CUDA. Call this before any other CUDA call on it, even a wait for an event.

    A new thread is on GPU 0, where its first call would create a context of several hundred MiB. Unless its capture
    mode is relaxed, its allocations and waits also invalidate a graph that another thread is capturing.
    """
    torch.cuda.set_device(device)
    _runtime_function("ThreadExchangeStreamCaptureMode")(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))


def side_stream() -> Any:
    """Return a stream for copies on the current device.

    PyTorch hands out the streams of each priority round robin, so one of normal priority may be the model's own.
    """
    return torch.cuda.Stream(priority=-1)


@contextlib.contextmanager
def _paced() -> Iterator[None]:
    start = time.monotonic()
    yield
    time.sleep(PAUSE_FACTOR * (time.monotonic() - start))


class HostRegistration:
    """Host memory that a background thread registers for DMA, chunk by chunk, and unregisters after :meth:`release`.

    Thread-safe. A DMA copy must stay within one chunk; chunks are counted from ``address``.

    Args:
        owner: what keeps the memory mapped. It is referenced until the last chunk is unregistered.
        flags: for ``cudaHostRegister``.
    """

    def __init__(self, device: int, address: int, length: int, *, owner: object = None, flags: int = 0) -> None:
        self.address = address
        self.length = length
        self.released = False
        self._device = device
        self._owner = owner
        self._flags = flags
        self._registered = np.zeros(-(-length // CHUNK_BYTES), np.bool_)
        self._failed = False
        self._settled = threading.Event()
        self._wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()  # unlike an Event, safe in a finalizer
        threading.Thread(target=self._run, name="p2pkv-register", daemon=True).start()

    @property
    def registered_bytes(self) -> int:
        """How much is registered now."""
        padding = -self.length % CHUNK_BYTES if self._registered[-1] else 0
        return int(self._registered.sum()) * CHUNK_BYTES - padding

    def covers(self, addresses: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return for each address, which must lie in this memory, whether its chunk is registered."""
        return self._registered[(addresses - self.address) // CHUNK_BYTES]

    def require(self, address: int, length: int) -> bool:
        """Register a range now, on the caller's thread, ahead of its turn. Return whether it is registered."""
        first, last = ((at - self.address) // CHUNK_BYTES for at in (address, address + length - 1))
        if self._registered[first : last + 1].all():
            return True
        enter_device(self._device)
        return all(self._register(chunk) for chunk in range(first, last + 1))

    def wait(self, timeout_s: float) -> bool:
        """Wait until registration has finished or failed. Return whether all of the memory is registered."""
        return self._settled.wait(timeout_s) and bool(self._registered.all())

    def release(self) -> None:
        """Start unregistering, without waiting. The caller ensures that no copy uses the memory any more."""
        self.released = True
        self._wakeup.put(None)

    __call__ = release

    def _run(self) -> None:
        enter_device(self._device)
        for chunk in range(len(self._registered)):
            with _paced():
                if not self._register(chunk):
                    break
        self._settled.set()
        self._wakeup.get()
        for chunk in np.flatnonzero(self._registered).tolist():
            with _paced(), _registering:
                if _exiting.is_set():
                    return
                self._registered[chunk] = False
                torch.cuda.cudart().cudaHostUnregister(self.address + chunk * CHUNK_BYTES)
        self._owner = None

    def _register(self, chunk: int) -> bool:
        with _registering:
            if self._registered[chunk]:
                return True
            if self.released or self._failed or _exiting.is_set():
                return False
            runtime, offset = torch.cuda.cudart(), chunk * CHUNK_BYTES
            error = runtime.cudaHostRegister(self.address + offset, min(CHUNK_BYTES, self.length - offset), self._flags)
            if not error.value:
                self._registered[chunk] = True
                return True
            self._failed = True
            _runtime_function("GetLastError")()  # or this thread's next kernel launch would raise it
        log.warning(
            "p2pkv: GPU %d could register only %.1f of the arena's %.1f GiB for DMA, so copies are slower: %s",
            self._device,
            self.registered_bytes / 2**30,
            self.length / 2**30,
            runtime.cudaGetErrorString(error),
        )
        return False
