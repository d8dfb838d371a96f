"""Registration and staged copies without PyTorch. ``tests/cuda`` has the same with PyTorch, on a stand-in driver."""

import contextlib
import ctypes
import importlib.util
import mmap
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from tests.unit.connectors.lockstep import Ranks

NODE_HANDLES = 1 << 19
WORKERS = 8
UNMAPPED = 1 << 60
STAGING_BYTES = 4096
SUCCESS = SimpleNamespace(value=0)


class Stream:
    """Runs each copy only when it is waited for, so that a missing wait gives wrong bytes."""

    def __init__(self):
        self.copies = []
        self.finished = 0

    def enqueue(self, runs):
        self.copies += runs.tolist()

    def record_event(self, event):
        position = len(self.copies)
        event.synchronize = lambda: self.synchronize(position)

    def synchronize(self, position=None):
        for copy in self.copies[self.finished : position]:
            ctypes.memmove(*copy)
            self.finished += 1

    @property
    def is_busy(self):
        return self.finished < len(self.copies)


def empty(size, **options):
    memory = np.zeros(size, np.uint8)
    return SimpleNamespace(data_ptr=lambda: memory.ctypes.data)


@pytest.fixture
def gpu(monkeypatch):
    """Load private copies of the CUDA modules on a stub of PyTorch."""
    stream = Stream()
    driver = SimpleNamespace(cudaHostRegister=lambda *arguments: SUCCESS, cudaHostUnregister=lambda address: SUCCESS)
    torch_cuda = SimpleNamespace(
        cudart=lambda: driver,
        mem_get_info=lambda device: (100 << 30, 141 << 30),
        get_device_properties=lambda device: SimpleNamespace(pci_domain_id=0, pci_bus_id=0, pci_device_id=0),
        Event=lambda: SimpleNamespace(synchronize=lambda: None),
        Stream=lambda priority: stream,
        stream=contextlib.nullcontext,
    )
    version = SimpleNamespace(hip=None)
    torch = SimpleNamespace(cuda=torch_cuda, version=version, uint8=None, empty=empty)
    monkeypatch.setitem(sys.modules, "torch", torch)

    def load(name):
        spec = importlib.util.find_spec(f"p2pkv.connectors.{name}")
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, spec.name, module)
        spec.loader.exec_module(module)
        return module

    load("registration_budget").available_memory = lambda: SimpleNamespace(bytes=1 << 40, total_bytes=4 << 40)
    runtime = load("cuda_runtime")
    runtime.enter_device = lambda device: None
    runtime.time = SimpleNamespace(monotonic=lambda: 0.0)  # no burst of calls ends
    return SimpleNamespace(stream=stream, driver=driver, runtime=runtime, cuda=load("pages.cuda"))


@pytest.fixture
def staged(gpu):
    """Return a device, and host memory of which only the first chunk is registered. A chunk fills two buffers."""
    gpu.cuda.CHUNK_BYTES = STAGING_BYTES
    gpu.runtime.CHUNK_BYTES = 2 * STAGING_BYTES
    host = np.zeros(8 * STAGING_BYTES, np.uint8)
    device = gpu.cuda.Cuda(0, gpu.stream.enqueue)
    device.budget.refusal = lambda length: "full." if device.budget.registered_bytes else ""
    registration = device.pin(host.ctypes.data, len(host))
    assert not registration.wait(60)
    yield device, host
    registration.release()


@pytest.mark.parametrize("arena_bytes", [(300 << 30) + 4096, 1 << 40, 3 << 40])
def test_a_nodes_workers_register_a_large_arena_with_a_quarter_of_the_handles(gpu, arena_bytes):
    lengths = []

    def register(address, length, flags):
        lengths.append(length)
        return SUCCESS

    gpu.driver.cudaHostRegister = register
    registration = gpu.runtime.HostRegistration(0, UNMAPPED, arena_bytes)
    registration.wait(60)
    registration.release()
    assert sum(lengths) == arena_bytes
    assert WORKERS * len(lengths) <= NODE_HANDLES // 4
    assert max(lengths) <= 512 << 20, "a call holds the driver's lock for too long"


@pytest.mark.parametrize("chunk_mib", [pytest.param(16, marks=pytest.mark.long), 128, 256, 384])
def test_eight_ranks_stall_their_replica_little_more_than_one_does(gpu, chunk_mib):
    ranks = Ranks(gpu.runtime, gpu.driver, WORKERS, chunk_mib << 20, hosts=2)
    for calls in ranks.register_and_release():
        assert calls.stalled_share < 0.62
        assert calls.stalled_s < 2 * calls.own_s
        assert calls.duration_s < 2.7 * calls.own_s


@pytest.mark.parametrize("chunk_mib", [128, 384])
@pytest.mark.parametrize("serial_share", [0.3, 1.0])
def test_a_replica_keeps_running_if_the_driver_serializes_its_ranks(gpu, chunk_mib, serial_share):
    ranks = Ranks(gpu.runtime, gpu.driver, WORKERS, chunk_mib << 20, serial_share=serial_share)
    for calls in ranks.register_and_release():
        assert calls.stalled_share < 0.62
        assert calls.duration_s < 4 * serial_share * WORKERS * calls.own_s


@pytest.mark.parametrize("slow_s", [0.2, 3_600.0])
def test_a_rank_rejoins_the_others_soon_after_a_slow_call(gpu, slow_s):
    ranks = Ranks(gpu.runtime, gpu.driver, WORKERS, 256 << 20, slow_s=slow_s)
    for calls in ranks.register_and_release():
        assert calls.stalled_s < slow_s + 2 * calls.own_s
        assert calls.duration_s < slow_s + 4 * calls.own_s + min(30 * slow_s, 30)


@pytest.mark.parametrize("read_only", [False, True])
def test_only_the_first_chunk_is_faulted_in_under_the_drivers_lock(gpu, read_only):
    gpu.runtime.CHUNK_BYTES = 256 * mmap.PAGESIZE
    memory = mmap.mmap(-1, 3 * gpu.runtime.CHUNK_BYTES, access=mmap.ACCESS_READ if read_only else mmap.ACCESS_WRITE)
    memory.madvise(mmap.MADV_NOHUGEPAGE)
    arena = np.frombuffer(memory, np.uint8)
    faults = []

    def touch_and_register(address, length, flags):
        offset = address - arena.ctypes.data
        before = gpu.runtime._page_faults()
        arena[offset : offset + length].max()
        faults.append(gpu.runtime._page_faults() - before)
        return SUCCESS

    gpu.driver.cudaHostRegister = touch_and_register
    flags = gpu.runtime.READ_ONLY if read_only else 0
    registration = gpu.runtime.HostRegistration(0, arena.ctypes.data, len(arena), flags=flags)
    assert registration.wait(60)
    registration.release()
    assert sum(faults[1:]) < faults[0] / 4


@pytest.mark.parametrize("direction", ["load", "save"])
@pytest.mark.parametrize("failing_batch", [None, 2, 3])
def test_a_staged_copy_overlaps_dma_and_is_right_even_after_a_failed_one(gpu, staged, direction, failing_batch):
    device, host = staged
    pages = np.zeros_like(host)
    source = host if direction == "load" else pages
    destination = pages if direction == "load" else host
    runs = np.array([[destination.ctypes.data + 1, source.ctypes.data + 1, len(host) - 2]])
    real_copy = gpu.cuda.copy_on_host
    overlapped = []

    def copy_on_host(batch):
        overlapped.append(gpu.stream.is_busy)
        if len(overlapped) == failing_batch:
            raise MemoryError
        real_copy(batch)

    gpu.cuda.copy_on_host = copy_on_host
    if failing_batch:
        with pytest.raises(MemoryError):
            device.copy(runs)
        assert not gpu.stream.is_busy, "DMA continues after the caller has got its memory back"
    source[1:-1] = np.random.default_rng(0).integers(1, 256, len(host) - 2)
    device.copy(runs)
    assert np.array_equal(destination, source)
    assert overlapped.count(True) >= 5


@pytest.mark.parametrize("is_integrated", [False, True])
def test_an_integrated_gpu_counts_the_page_cache_as_free(gpu, is_integrated):
    budgets = sys.modules["p2pkv.connectors.registration_budget"]
    budgets.host_memory = budgets.available_memory
    budgets.torch.cuda.mem_get_info = lambda device: (1 << 20, 128 << 30)
    budgets.torch.cuda.get_device_properties = lambda device: SimpleNamespace(is_integrated=is_integrated)
    assert bool(budgets.RegistrationBudget(0).refusal(16 << 20)) is not is_integrated
