"""Registration of host memory, and copies between it and a GPU."""

import ctypes
import logging
import mmap
import types
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import numpy as np
import pytest
import torch
from triton import knobs
from vllm.utils import jit_monitor

from p2pkv import _native
from p2pkv.connectors import cuda_runtime
from p2pkv.connectors.cuda_runtime import CHUNK_BYTES, HostRegistration
from p2pkv.connectors.pages import cuda
from p2pkv.connectors.pages.gather import _gather_runs, gather
from p2pkv.connectors.vllm.paged.cuda import VllmCuda
from tests.cluster.agents import eventually
from tests.cuda import standin
from tests.cuda.addresses import UNMAPPED

HOST_BYTES = 3 * CHUNK_BYTES + 8192


@pytest.fixture
def pin():
    """Pin memory on GPU 3 with at most ``limit`` bytes registered, and wait for the result."""
    registrations = []

    def pin(address, length, limit=None):
        if limit is not None:
            standin.configure(time_scale=0, registration_limit=standin.counters().registered_bytes + limit)
        registrations.append((device := VllmCuda(3)).pin(address, length))
        assert registrations[-1].wait(100) == (limit is None)
        return device, registrations[-1]

    eventually(lambda: not standin.counters().registered_bytes, 60, why="earlier tests' arenas are unregistered")
    yield pin
    for each in registrations:
        each.release()
    eventually(lambda: not standin.counters().registered_bytes, 100)


@pytest.fixture
def host():
    return np.frombuffer(mmap.mmap(-1, HOST_BYTES), np.uint8)


@pytest.mark.usefixtures("no_budget")
@pytest.mark.parametrize("length", [(300 << 30) + 4096, 1 << 40, 3 << 40])
def test_a_large_arena_is_registered_whole_with_few_handles_and_short_calls(pin, length):
    _, registration = pin(UNMAPPED, length)
    counters = standin.counters()
    assert counters.registered_bytes == registration.registered_bytes == length
    assert counters.handles <= standin.HANDLES // 4
    assert counters.longest_lock_hold_us <= 50_000


def test_no_gpu_memory_can_be_allocated_once_registrations_have_taken_all_handles(pin):
    runtime = torch.cuda.cudart()
    addresses = [UNMAPPED + 4096 * page for page in range(standin.HANDLES - standin.counters().handles)]
    try:
        assert not any(runtime.cudaHostRegister(address, 4096, 0).value for address in addresses)
        library = ctypes.CDLL(None)
        library.cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(4096))
        assert library.cudaGetLastError()
    finally:
        for address in addresses:
            runtime.cudaHostUnregister(address)


@pytest.mark.parametrize("columns", [(0, 1, 2), (1, 0, 2)], ids=["load", "save"])
def test_a_staged_copy_overlaps_the_cpus_work_with_dma(host, pin, monkeypatch, columns):
    device, _ = pin(host.ctypes.data, HOST_BYTES, 0)
    pages = torch.empty(HOST_BYTES, dtype=torch.uint8, device="cuda")
    overlapped = []

    def copy_on_host(runs):
        is_idle = torch.cuda.current_stream().record_event().query()
        overlapped.append(not is_idle)

    monkeypatch.setattr(cuda, "copy_on_host", copy_on_host)
    device.copy(np.array([[pages.data_ptr(), host.ctypes.data, HOST_BYTES]])[:, columns])
    assert sorted(overlapped) == [False, True, True, True]


@pytest.mark.parametrize("limit", [None, 2 * CHUNK_BYTES, 0], ids=["registered", "in part", "not registered"])
def test_a_run_arrives_across_chunks_that_are_larger_than_a_staging_buffer(host, pin, monkeypatch, limit):
    monkeypatch.setattr(cuda_runtime, "CHUNKS", 2)
    device, registration = pin(host.ctypes.data, HOST_BYTES, limit)
    assert registration.chunk_bytes == 2 * CHUNK_BYTES
    expected = np.frombuffer(np.random.default_rng(0).bytes(HOST_BYTES), np.uint8)
    host[:] = expected
    pages = torch.empty(HOST_BYTES, dtype=torch.uint8, device="cuda")
    device.copy(np.array([[pages.data_ptr(), host.ctypes.data, HOST_BYTES]]))
    host[:] = 0
    device.copy(np.array([[host.ctypes.data, pages.data_ptr(), HOST_BYTES]]))
    assert np.array_equal(host, expected)


def test_registering_and_unregistering_leave_the_lock_free_two_fifths_of_the_time(monkeypatch):
    pauses, registered = [], lambda: standin.counters().registered_bytes // CHUNK_BYTES
    eventually(lambda: not registered(), 60)
    ticks = iter(range(100))  # every burst takes one, so it ends before its first call too
    clock = types.SimpleNamespace(
        monotonic=lambda: next(ticks), time=lambda: -2 / 3, sleep=lambda s: pauses.append((registered(), s))
    )
    monkeypatch.setattr(cuda_runtime, "time", clock)
    registration = HostRegistration(3, UNMAPPED, 3 * CHUNK_BYTES)
    assert registration.wait(60)
    registration.release()
    eventually(lambda: len(pauses) == 6)
    assert pauses == [(chunks, 2 / 3) for chunks in (0, 1, 2, 3, 2, 1)]


@pytest.mark.parametrize("limit", [None, CHUNK_BYTES, 0], ids=["registered", "in part", "not registered"])
@pytest.mark.parametrize(
    ("run_bytes", "shift"), [(8192, 4096), (8192, 4), (4100, 0), (1 << 20, 4096), (40 << 20, 4096)]
)
def test_runs_of_any_size_and_alignment_arrive_in_both_directions(host, pin, limit, run_bytes, shift):
    device, _ = pin(host.ctypes.data, HOST_BYTES, limit)
    count = (HOST_BYTES - shift) // run_bytes
    rng = np.random.default_rng(0)
    blocks = host[shift : shift + count * run_bytes].reshape(count, run_bytes)
    blocks[:] = expected = np.frombuffer(rng.bytes(blocks.size), np.uint8).reshape(blocks.shape)
    pages, order = torch.empty(blocks.shape, dtype=torch.uint8, device="cuda"), rng.permutation(count)
    sources = blocks.ctypes.data + run_bytes * np.arange(count)
    runs = np.column_stack((pages.data_ptr() + run_bytes * order, sources, np.full(count, run_bytes)))

    device.copy(runs)
    blocks[:] = 0
    assert standin.counters().pageable_bytes < blocks.size / 100  # the arguments of the gather kernel
    assert np.array_equal(pages.cpu().numpy()[order], expected)
    standin.reset()
    device.copy(runs[:, (1, 0, 2)])
    assert np.array_equal(blocks, expected)
    assert standin.counters().pageable_bytes == standin.counters().kernel_bytes == 0


@pytest.mark.usefixtures("no_budget")
def test_any_thread_can_have_a_block_registered_ahead_of_its_turn():
    standin.configure(time_scale=1)
    registration, block = HostRegistration(3, UNMAPPED, 512 << 30), UNMAPPED + (511 << 30) - 4096
    with ThreadPoolExecutor() as threads:
        assert threads.submit(registration.require, block, 8192).result()
    addresses = np.array([block - registration.chunk_bytes, block, block + 8191])
    assert registration.covers(addresses).tolist() == [False, True, True]
    registration.release()


def test_a_failed_registration_is_logged_once_with_its_cause(host, pin, caplog):
    _, registration = pin(host.ctypes.data, HOST_BYTES, CHUNK_BYTES)
    assert not registration.require(host.ctypes.data + 2 * CHUNK_BYTES, 1)
    assert registration.require(host.ctypes.data, CHUNK_BYTES)
    (warning,) = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert "out of memory" in warning


@pytest.mark.parametrize(
    ("kernel", "cause"), [(None, "TypeError"), (lambda runs, device: gather(runs - (0, 0, 8), device), "test pattern")]
)
def test_loads_fall_back_to_dma_if_the_gather_kernel_fails(host, pin, monkeypatch, caplog, kernel, cause):
    monkeypatch.setattr("p2pkv.connectors.pages.gather.gather", kernel)
    device, _ = pin(_native.address_of(host), HOST_BYTES)
    device.warm_up()
    host[:] = 7
    pages, offsets = torch.empty(64 * 8192, dtype=torch.uint8, device="cuda"), 8192 * np.arange(64)
    for _ in range(2):
        device.copy(np.column_stack((pages.data_ptr() + offsets, host.ctypes.data + offsets, np.full(64, 8192))))
    assert (pages.cpu() == 7).all()
    assert caplog.text.count("gather kernel cannot run") == 1 and cause in caplog.text
    assert device.take_slow_copies() == {"no_gather_kernel": 2}


def test_the_gather_kernel_is_used_again_after_the_gpu_was_out_of_memory(host, pin):
    device, _ = pin(host.ctypes.data, HOST_BYTES)
    pages, offsets = torch.empty(64 * 8192, dtype=torch.uint8, device="cuda"), 8192 * np.arange(64)
    runs = np.column_stack((pages.data_ptr() + offsets, host.ctypes.data + offsets, np.full(64, 8192)))
    with patch.object(torch.Tensor, "to", side_effect=torch.OutOfMemoryError):
        device.copy(runs)
    device.copy(runs)
    assert standin.counters().dma_bytes == standin.counters().kernel_bytes == pages.nbytes


def test_a_full_gpu_does_not_fail_the_warm_up(caplog):
    with patch.object(torch.Tensor, "cuda", side_effect=torch.OutOfMemoryError):
        VllmCuda(3).warm_up()
    assert "gather kernel cannot run" in caplog.text


def test_the_gather_kernel_compiles_although_vllm_forbids_compilations_by_then(monkeypatch, caplog):
    monkeypatch.setattr(knobs.runtime, "jit_post_compile_hook", None)
    monkeypatch.setattr(jit_monitor, "_mode", "error")
    jit_monitor._setup_triton_jit_hook()
    _gather_runs.device_caches.clear()
    VllmCuda(3).warm_up()
    assert standin.counters().kernel_bytes and "gather kernel cannot run" not in caplog.text
    assert knobs.runtime.jit_post_compile_hook is not None
