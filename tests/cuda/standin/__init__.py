"""A stand-in for CUDA, on which the CUDA builds of PyTorch, Triton and vLLM run unchanged without a GPU.

``python -m tests.cuda.standin COMMAND...`` runs a command on it. It checks which calls are made, on which thread and in
which order. It says nothing about speed. Its rules:

* There are eight devices. A thread starts on device 0, and most calls create a context on the thread's device.
* The CPU cannot access device memory: that is a segmentation fault.
* Streams are lazy: work runs only when a thread waits for it, or queries an event for the second time. So a missing
  wait always gives wrong bytes.
* Pinning or unpinning host memory holds the driver's lock for as long as on a GPU. One registration is below 512 GiB.
* A device has 128 GiB. Registered host memory takes 1/512 of its size from that.
* Each registration and allocation takes a handle. A process has 65,536, which is an eighth of a node's.
* A DMA copy must not cross the boundary of a registration. A kernel may access only pinned memory and its own device.
* During a graph capture, a thread that is not in relaxed mode must not allocate, register, or wait.
* NVRTC compiles p2pkv's copy kernel, and the stand-in runs that kernel's source on the CPU. No other compiled kernel
  runs; ``kernels.py`` replaces a few of PyTorch's.
"""

import contextlib
import ctypes

_library = ctypes.CDLL(None)
ACTIVE = hasattr(_library, "standin_counters")
NO_LIMIT = 2**64 - 1
HANDLES = 65_536


class Counters(ctypes.Structure):
    """``contexts`` is a bit mask of devices. ``longest_lock_hold_us`` is modelled time, not measured time."""

    _fields_ = [
        (name, ctypes.c_uint64)
        for name in (
            *("contexts", "registered_bytes", "largest_registration", "longest_lock_hold_us"),
            *("dma_copies", "dma_bytes", "kernel_copies", "kernel_bytes", "pageable_bytes", "launches", "handles"),
        )
    ]


def counters():
    _library.standin_counters(ctypes.byref(result := Counters()))
    return result


def devices_with_a_context():
    return {index for index in range(8) if counters().contexts >> index & 1}


def reset():
    """Reset the cumulative counters, and return the rules that were violated since the last reset."""
    _library.standin_reset(text := ctypes.create_string_buffer(8192), ctypes.c_size_t(len(text)))
    return sorted(set(text.value.decode().splitlines()))


def configure(*, time_scale=1.0, registration_limit=NO_LIMIT):
    """Scale the real time that pinning takes, and limit the bytes that can be registered in total."""
    _library.standin_configure(ctypes.c_double(time_scale), ctypes.c_size_t(registration_limit))


@contextlib.contextmanager
def held(stream):
    """Keep a stream from running, as a long model step would."""
    _library.standin_hold(_handle(stream), stream.device.index, True)
    try:
        yield
    finally:
        _library.standin_hold(_handle(stream), stream.device.index, False)


@contextlib.contextmanager
def capturing(stream):
    """Capture a graph in global mode, as PyTorch does by default, and fail if the capture was invalidated."""
    _library.cudaStreamBeginCapture(_handle(stream), 0)
    try:
        yield
    finally:
        error = _library.cudaStreamEndCapture(_handle(stream), None)
    assert not error, "the graph capture was invalidated"


def launch_copies(stream, rows):
    """Queue a kernel that copies. ``rows`` is an int64 array of (destination, source, length)."""
    _library.standin_launch_copies(_handle(stream), rows.tobytes(), ctypes.c_size_t(len(rows)))


def launch_rows(stream, count, length, destination, source):
    """Queue a kernel that copies rows. Each side is (address, stride, address of an index on the device or 0)."""
    _library.standin_launch_rows(_handle(stream), *map(ctypes.c_size_t, (count, length, *destination, *source)))


def _handle(stream):
    return ctypes.c_void_p(stream.cuda_stream)
