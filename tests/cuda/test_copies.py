"""The GPU's tests of page copies, and which calls those copies make."""

import ctypes
import mmap
import os

import pytest
import torch

from p2pkv import _native, memfd
from p2pkv.connectors.gpu import copiers, cuda_driver
from p2pkv.connectors.gpu.device import PageCopy
from p2pkv.wire.pages import PagePart
from tests.cuda import standin
from tests.gpu.copy_suite import *  # noqa: F403
from tests.gpu.copy_suite import SHAPES, Pages


def counters_of_load(device, register, shape):
    pages = Pages(device, *SHAPES[shape])
    register(pages)
    device.start()
    standin.reset()
    device.copy(pages.load)
    return standin.counters(), pages.shares[pages.slots].nbytes


@pytest.mark.parametrize("shape", ["small pages", "a rank's share", "one layer of all blocks"])
def test_small_pages_take_few_transfers(device, register, shape):
    counters, size_bytes = counters_of_load(device, register, shape)
    assert counters.kernel_bytes == size_bytes
    assert counters.dma_copies < counters.kernel_copies / 8


def test_large_pages_need_no_kernel(device, register):
    counters, size_bytes = counters_of_load(device, register, "large pages")
    assert counters.kernel_bytes < size_bytes / 100  # only what chunks cut off


def test_a_save_to_memory_that_the_host_cannot_back_is_an_error(device):
    fd = memfd.create("arena")
    os.ftruncate(fd, 8192)
    with mmap.mmap(fd, 8192) as arena:
        os.ftruncate(fd, 0)
        os.close(fd)
        page = torch.empty(8192, dtype=torch.uint8, device="cuda")
        with pytest.raises(MemoryError):
            device.copy(PageCopy.save([PagePart(0, 8192, page.data_ptr(), 0)], [0], _native.address_of(arena), [0]))


@pytest.mark.parametrize(("fault", "cause"), [("source", "NVRTC"), ("launch", "test pattern")])
def test_copiers_do_without_a_kernel_that_fails(monkeypatch, caplog, tmp_path, fault, cause):
    launch_nothing = ctypes.CFUNCTYPE(ctypes.c_int)(lambda: 0)
    if fault == "launch":
        monkeypatch.setattr(cuda_driver, "launch_address", lambda: cuda_driver.address_of(launch_nothing))
    else:
        (tmp_path / "kernel.cu").write_text("not C++")
        monkeypatch.setattr(copiers, "_KERNEL_SOURCE", tmp_path / "kernel.cu")
    assert not copiers.copiers_of.__wrapped__(3).has_kernel
    assert caplog.text.count("copy kernel cannot run") == 1 and cause in caplog.text
