"""Helpers for making CUDA calls from a connector's background threads. The helpers are safe to use while the engine
runs the model or captures CUDA graphs.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import logging
import mmap
import queue
import resource
import threading
import time
from collections import deque
from typing import Any, Final

import numpy as np
import torch

from p2pkv.connectors.gpu.registration_budget import RegistrationBudget
from p2pkv.gpu_costs import gpu_bytes

log = logging.getLogger("vllm.p2pkv")

CHUNK_BYTES: Final = 16 << 20
"""The smallest number of bytes that are pinned in one call. Such a call blocks other threads for about 1 ms."""
CHUNKS: Final = 4096
"""Number of chunks in which a large arena is registered. Each takes one of the driver's 524,288 handles, which all
processes of a node share, and without which no GPU memory can be allocated.
"""
CHUNK_BYTES_MAX: Final = 384 << 20
"""The largest chunk, which holds the driver's lock for about 16 ms. An arena above 1.5 TiB has more chunks instead."""
BURST_S: Final = 0.028
"""The time after a burst's first call in which further calls may start. With the last call, it stays below 50 ms."""
PAUSE_FACTOR: Final = 2 / 3
"""The shortest pause after a burst of calls, as a multiple of the burst's duration. The pause lets the engine acquire
the CUDA driver's lock.
"""
PERIOD_S: Final = 0.065
"""The shortest period at which bursts begin. It fits a burst of 39 ms and its pause."""
PERIOD_MAX_S: Final = 32 * PERIOD_S
"""The longest period. It fits the largest chunks of over 40 workers that wait for each other."""
RECENT_BURSTS: Final = 4
"""Number of bursts that the period must fit. One may be short only because its worker got the driver's locks first."""
RETRY_S: Final = 1.0
"""Interval at which a registration that has run out of budget tries to continue."""
READ_ONLY: Final = 8
"""The CUDA flag ``cudaHostRegisterReadOnly``."""
CAN_REGISTER_READ_ONLY: Final = 113
"""The attribute ``cudaDevAttrHostRegisterReadOnlySupported``."""
CAN_USE_HOST_ADDRESSES: Final = 91
"""The attribute ``cudaDevAttrCanUseHostPointerForRegisteredMem``."""
_CAPTURE_MODE_RELAXED: Final = 2
_MADV_POPULATE_READ: Final = 22
_MADV_POPULATE_WRITE: Final = 23

_exiting = threading.Event()
_registering = threading.Lock()


@atexit.register
def _stop_registering() -> None:
    """Stop registering host memory with CUDA at process exit, and wait for any registration call in progress.

    This must happen before the CUDA runtime is unloaded.
    """
    _exiting.set()
    if _registering.acquire(timeout=1.0):
        _registering.release()


def runtime_function(name: str) -> Any:
    """Look up a CUDA or HIP runtime function that PyTorch does not expose, in the runtime library that PyTorch
    loaded."""
    symbol = ("hip" if torch.version.hip else "cuda") + name
    return getattr(ctypes.CDLL(None), symbol, None) or getattr(ctypes.CDLL(torch._C.__file__), symbol)


def has_attribute(device: int, attribute: int) -> bool:
    """Return whether an NVIDIA GPU has the capability that a ``cudaDeviceAttr`` names."""
    value = ctypes.c_int()
    if not torch.version.hip:  # HIP numbers its attributes differently
        runtime_function("DeviceGetAttribute")(ctypes.byref(value), attribute, device)
    return bool(value.value)


def enter_device(device: int) -> None:
    """Select the GPU and enable relaxed stream capture mode for the calling thread.

    A background thread must call this function before any other CUDA call, including waiting for a CUDA event. New
    threads default to GPU 0, so their first CUDA call would otherwise create a context of several hundred MiB on that
    GPU. Without relaxed capture mode, the thread's memory allocations and synchronization calls would invalidate a CUDA
    graph that another thread is capturing.
    """
    torch.cuda.set_device(device)
    runtime_function("ThreadExchangeStreamCaptureMode")(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))


def side_stream() -> Any:
    """Return a high-priority CUDA stream for copies on the current device.

    PyTorch assigns streams round-robin from one pool per priority, so a normal-priority stream could be the stream that
    runs the model.
    """
    return torch.cuda.Stream(priority=-1)


class _Pacer:
    """Groups one thread's calls into bursts, which begin at multiples of a period on the wall clock.

    A call stalls its worker, and thereby all ranks that run in lockstep with it. Their bursts must coincide, or eight
    ranks would hardly ever run. Across hosts, this assumes clocks that agree within a few milliseconds.

    NVIDIA's driver takes node-wide locks for an unknown part of a call, so simultaneous calls may wait for each other.
    That lengthens a burst, and the period doubles until the burst fits. Bursts of different periods still coincide.
    """

    def __init__(self) -> None:
        self._recent_bursts_s: deque[float] = deque(maxlen=RECENT_BURSTS)
        self.begin_burst()  # so that a small buffer is registered at once

    def begin_burst(self) -> None:
        """Let calls start now, after the thread has been idle."""
        self._burst_began = time.monotonic()

    def wait(self) -> None:
        """Return when the next call may start. All time since the previous return counts as part of the burst."""
        burst_s = time.monotonic() - self._burst_began
        if burst_s < BURST_S:
            return
        self._recent_bursts_s.append(burst_s)
        needed_s = min((1 + PAUSE_FACTOR) * max(self._recent_bursts_s), PERIOD_MAX_S)
        period_s = PERIOD_S
        while period_s < needed_s:
            period_s *= 2
        pause_s = min(PAUSE_FACTOR * burst_s, PERIOD_MAX_S)
        until_multiple_s = -(time.time() + pause_s) % period_s
        time.sleep(pause_s + until_multiple_s)
        self.begin_burst()


def _chunk_bytes_for(length: int) -> int:
    multiple = -(-length // (CHUNKS * CHUNK_BYTES))
    return min(multiple * CHUNK_BYTES, CHUNK_BYTES_MAX)


def _page_faults() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt


def _prefault(address: int, length: int, *, read_only: bool) -> None:
    """Fault in memory in small steps, because each step blocks the process's ``mmap`` calls.

    Pages that fail here are left to the driver, which reports the error.
    """
    madvise = ctypes.CDLL(None).madvise
    advice = _MADV_POPULATE_READ if read_only else _MADV_POPULATE_WRITE
    for offset in range(0, length, CHUNK_BYTES):
        step_bytes = min(CHUNK_BYTES, length - offset)
        madvise(ctypes.c_void_p(address + offset), ctypes.c_size_t(step_bytes), advice)


class HostRegistration:
    """Registers a range of host memory with CUDA for DMA, chunk by chunk, on a background thread. The memory is
    unregistered after :meth:`release` is called.

    This class is thread-safe. A single DMA copy must not cross a chunk boundary. Boundaries lie at multiples of
    ``chunk_bytes`` from ``address``.

    Args:
        owner: the object that keeps the memory mapped. A reference to it is held until the last chunk is unregistered.
        flags: the flags to pass to ``cudaHostRegister``.
        budget: the limit that this registration shares with the worker's others. By default it has its own.
    """

    def __init__(
        self,
        device: int,
        address: int,
        length: int,
        *,
        owner: object = None,
        flags: int = 0,
        budget: RegistrationBudget | None = None,
    ) -> None:
        self.address = address
        self.length = length
        self.chunk_bytes = _chunk_bytes_for(length)
        self.released = False
        self.problem = ""
        """Why only a part of the memory is registered, or "" if registration has not had to stop."""
        self._budget = budget or RegistrationBudget(device)
        self._device = device
        self._owner = owner
        self._flags = flags
        self._registered = np.zeros(-(-length // self.chunk_bytes), np.bool_)
        self._failed = False
        self._has_small_pages = False
        self._finished = threading.Event()
        self._wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()  # unlike an Event, safe in a finalizer
        threading.Thread(target=self._run, name="p2pkv-register", daemon=True).start()

    @property
    def registered_bytes(self) -> int:
        """The number of bytes of host memory that are currently registered with CUDA."""
        padding = -self.length % self.chunk_bytes if self._registered[-1] else 0
        return int(np.count_nonzero(self._registered)) * self.chunk_bytes - padding

    @property
    def registered_chunks(self) -> bytes:
        """One byte for each chunk, which is 1 if the chunk is registered."""
        return self._registered.tobytes()

    def require(self, address: int, length: int) -> bool:
        """Register a range of host memory with CUDA on the caller's thread, without waiting for the background thread
        to reach it. Return True if the whole range is registered.
        """
        first = (address - self.address) // self.chunk_bytes
        last = (address + length - 1 - self.address) // self.chunk_bytes
        if self._registered[first : last + 1].all():
            return True
        enter_device(self._device)
        return all(self._register(chunk) for chunk in range(first, last + 1))

    def wait(self, timeout_s: float) -> bool:
        """Wait until registering the host memory with CUDA has finished or stopped. Return True if all of the memory is
        registered.
        """
        return self._finished.wait(timeout_s) and bool(self._registered.all())

    def release(self) -> None:
        """Start unregistering the host memory from CUDA, without waiting. The caller must ensure that no copy still
        uses the memory.
        """
        self.released = True
        self._wakeup.put(None)

    __call__ = release

    def _run(self) -> None:
        enter_device(self._device)
        pacer = _Pacer()
        for chunk in range(len(self._registered)):
            if not self._register_when_allowed(chunk, pacer):
                break
        else:
            self.problem = ""
        self._finished.set()
        if not self.released:
            self._wakeup.get()
        self._unregister()

    def _register_when_allowed(self, chunk: int, pacer: _Pacer) -> bool:
        while not self._ended:
            pacer.wait()
            if self._register(chunk):
                return True
            if self.problem:
                self._finished.set()
            with contextlib.suppress(queue.Empty):
                self._wakeup.get(timeout=RETRY_S)
            pacer.begin_burst()
        return False

    @property
    def _ended(self) -> bool:
        return self.released or self._failed or _exiting.is_set()

    def _length_of(self, chunk: int) -> int:
        return min(self.chunk_bytes, self.length - chunk * self.chunk_bytes)

    def _register(self, chunk: int) -> bool:
        with _registering:
            if self._registered[chunk]:
                return True
            if self._ended:
                return False
            length = self._length_of(chunk)
            refusal = self._budget.refusal(length)
            if refusal:
                if not self._budget.releasing:  # or the previous arena is about to make room
                    self._report(refusal)
                return False
            error = self._pin(self.address + chunk * self.chunk_bytes, length)
            if error.value:
                self._failed = True
                runtime_function("GetLastError")()  # or this thread's next kernel launch would raise it
                self._report(f"cudaHostRegister failed: {torch.cuda.cudart().cudaGetErrorString(error)}.")
                return False
            self._registered[chunk] = True
            self._budget.registered_bytes += length
            return True

    def _pin(self, address: int, length: int) -> Any:
        """Call ``cudaHostRegister``, and return its result.

        The driver faults in missing pages under its lock. With small pages, as in an arena that a new agent has not
        prefaulted yet, that takes several times as long as pinning. After one such call, this thread faults them in.
        """
        runtime = torch.cuda.cudart()
        if self._has_small_pages:
            _prefault(address, length, read_only=bool(self._flags & READ_ONLY))
        faults_before = _page_faults()
        result = runtime.cudaHostRegister(address, length, self._flags)
        faulted_bytes = (_page_faults() - faults_before) * mmap.PAGESIZE
        if faulted_bytes > self.chunk_bytes // 2:
            self._has_small_pages = True
        return result

    def _report(self, cause: str) -> None:
        problem = (
            f"GPU {self._device} has registered only {self.registered_bytes / 2**30:.1f} of the arena's "
            f"{self.length / 2**30:.1f} GiB for DMA, so copies of the rest are slower: {cause} "
            f"The whole arena takes {gpu_bytes(self.length) >> 20} MiB of GPU memory."
        )
        if not self.problem:
            log.warning("p2pkv: %s", problem)
        self.problem = problem

    def _unregister(self) -> None:
        with _registering:
            self._budget.releasing += 1
        pacer = _Pacer()
        for chunk in np.flatnonzero(self._registered).tolist():
            pacer.wait()
            with _registering:
                if _exiting.is_set():
                    return
                self._registered[chunk] = False
                torch.cuda.cudart().cudaHostUnregister(self.address + chunk * self.chunk_bytes)
                self._budget.registered_bytes -= self._length_of(chunk)
        with _registering:
            self._budget.releasing -= 1
        self._owner = None
