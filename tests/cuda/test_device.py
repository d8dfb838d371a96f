"""Registration of host memory with a GPU."""

import logging
import mmap
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from p2pkv.connectors.gpu.cuda import Cuda
from p2pkv.connectors.gpu.cuda_runtime import CHUNK_BYTES, HostRegistration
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
        registrations.append((device := Cuda(3)).pin(address, length))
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


@pytest.mark.usefixtures("no_budget")
def test_any_thread_can_have_a_block_registered_ahead_of_its_turn():
    standin.configure(time_scale=1)
    registration, block = HostRegistration(3, UNMAPPED, 512 << 30), UNMAPPED + (511 << 30) - 4096
    with ThreadPoolExecutor() as threads:
        assert threads.submit(registration.require, block, 8192).result()
    chunk = (block - UNMAPPED) // registration.chunk_bytes
    assert list(registration.registered_chunks[chunk - 1 : chunk + 2]) == [0, 1, 1]
    registration.release()


def test_a_failed_registration_is_logged_once_with_its_cause(host, pin, caplog):
    _, registration = pin(host.ctypes.data, HOST_BYTES, CHUNK_BYTES)
    assert not registration.require(host.ctypes.data + 2 * CHUNK_BYTES, 1)
    assert registration.require(host.ctypes.data, CHUNK_BYTES)
    (warning,) = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert "out of memory" in warning
