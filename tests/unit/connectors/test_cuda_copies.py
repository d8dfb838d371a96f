"""Registration without PyTorch. ``tests/cuda`` has the same with PyTorch, on a stand-in driver."""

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
SUCCESS = SimpleNamespace(value=0)


@pytest.fixture
def gpu(monkeypatch):
    """Load private copies of the CUDA modules on a stub of PyTorch."""
    driver = SimpleNamespace(cudaHostRegister=lambda *arguments: SUCCESS, cudaHostUnregister=lambda address: SUCCESS)
    torch_cuda = SimpleNamespace(
        cudart=lambda: driver,
        mem_get_info=lambda device: (100 << 30, 141 << 30),
        get_device_properties=lambda device: SimpleNamespace(pci_domain_id=0, pci_bus_id=0, pci_device_id=0),
    )
    version = SimpleNamespace(hip=None)
    torch = SimpleNamespace(cuda=torch_cuda, version=version)
    monkeypatch.setitem(sys.modules, "torch", torch)

    def load(name):
        spec = importlib.util.find_spec(f"p2pkv.connectors.gpu.{name}")
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, spec.name, module)
        spec.loader.exec_module(module)
        return module

    load("registration_budget").available_memory = lambda: SimpleNamespace(bytes=1 << 40, total_bytes=4 << 40)
    runtime = load("cuda_runtime")
    runtime.enter_device = lambda device: None
    runtime.time = SimpleNamespace(monotonic=lambda: 0.0)  # no burst of calls ends
    return SimpleNamespace(driver=driver, runtime=runtime)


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


@pytest.mark.parametrize("is_integrated", [False, True])
def test_an_integrated_gpu_counts_the_page_cache_as_free(gpu, is_integrated):
    budgets = sys.modules["p2pkv.connectors.gpu.registration_budget"]
    budgets.host_memory = budgets.available_memory
    budgets.torch.cuda.mem_get_info = lambda device: (1 << 20, 128 << 30)
    budgets.torch.cuda.get_device_properties = lambda device: SimpleNamespace(is_integrated=is_integrated)
    assert bool(budgets.RegistrationBudget(0).refusal(16 << 20)) is not is_integrated
