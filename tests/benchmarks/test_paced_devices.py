"""The simulated devices of a paced node, and the scaling of p2pkv's constants."""

import os
import subprocess
import sys
import time

import numpy as np
import pytest

from p2pkv.bench.fleet import pace
from p2pkv_benchmarks.paced import host_link, scaled_cli, ssd

BLOCK_BYTES = 1 << 18
TRANSFER_ON_TWO_THREADS = """
import os, sys, time
from concurrent.futures import ThreadPoolExecutor
def transfer(_):
    fd = os.open(sys.argv[1], os.O_RDWR)
    block = bytearray(os.fstat(fd).st_size)
    assert {call} in (len(block), b"x" * len(block))
started_at = time.monotonic()
list(ThreadPoolExecutor(2).map(transfer, range(2)))
print(time.monotonic() - started_at)
"""


@pytest.fixture(scope="module")
def preloaded(tmp_path_factory):
    return os.environ | ssd.build_library(tmp_path_factory.mktemp("library"))


def python(code, *arguments, variables=None):
    return subprocess.check_output([sys.executable, "-c", code, *arguments], env=variables, text=True)


@pytest.mark.parametrize(
    "call", ["os.readv(fd, [block])", "os.pread(fd, len(block), 0)", "os.write(fd, block)", "os.pwrite(fd, block, 0)"]
)
def test_ssd_transfers_of_all_threads_share_its_speed(preloaded, tmp_path, call):
    path = tmp_path / "0.bin"
    path.write_bytes(b"x" * BLOCK_BYTES)
    variables = preloaded | ssd.Ssd(tmp_path, 1 << 30, 256).variables("*.bin")
    seconds = float(python(TRANSFER_ON_TWO_THREADS.format(call=call), path, variables=variables))
    real_bytes_per_s = pace.SSD_READ_BYTES_PER_S if "read" in call else pace.SSD_WRITE_BYTES_PER_S
    assert seconds >= 0.9 * 2 * BLOCK_BYTES * 1_024 / real_bytes_per_s


def test_ssd_does_not_delay_other_files(preloaded, tmp_path):
    variables = preloaded | ssd.Ssd(tmp_path, 1 << 30, 256).variables("*.bin")
    variables["BENCH_SSD_WRITE_BYTES_PER_S"] = "1"  # the test hangs if the write is delayed
    python("import sys; open(sys.argv[1], 'wb', 0).write(bytes(100_000))", tmp_path / "journal", variables=variables)
    assert (tmp_path / "journal").stat().st_size == 100_000


def test_host_link_queues_each_direction_separately(monkeypatch):
    deadlines = []
    monkeypatch.setattr(host_link, "sleep_until", deadlines.append)
    gpu = np.zeros(3_600, np.uint8)
    host = np.ones(3_600, np.uint8)
    link = host_link.HostLink(1.0, range(gpu.ctypes.data, gpu.ctypes.data + gpu.nbytes))
    started_at = time.monotonic()
    for destination, source in [(gpu, host), (gpu, host), (host, gpu)]:
        link.copy(np.array([[destination.ctypes.data, source.ctypes.data, source.nbytes]]))
    assert gpu.all()
    assert [round((deadline - started_at) / 3_600) for deadline in deadlines] == [1, 2, 1]


@pytest.mark.parametrize("command", scaled_cli.CONSTANTS)
def test_scaled_constants_exist_and_shrink_once_wherever_they_were_imported(command):
    code = """
import importlib, sys
from p2pkv_benchmarks.paced import scaled_cli
table = scaled_cli.CONSTANTS[sys.argv[1]]
if sys.argv[1] == "agent":
    table = {**table, "p2pkv.store.disk_reader": ["REPORT_BYTES"]}
def values():
    found = [getattr(importlib.import_module(module), name) for module in table for name in table[module]]
    return [getattr(value, "bytes_per_s", value) for value in found]
before = values()
scaled_cli.scale_constants(sys.argv[1], 1 / 1024)
print({old / new for old, new in zip(before, values())})
"""
    assert python(code, command) == "{1024.0}\n"
