"""The gather kernel's own code, in Triton's interpreter. On the stand-in it is compiled and launched, but not run."""

import numpy as np
import pytest
import torch
from triton.runtime.interpreter import InterpretedFunction

from p2pkv.connectors.pages import gather
from p2pkv.connectors.pages.cuda import DMA_BYTES_MIN
from p2pkv.connectors.vllm.paged.cuda import VllmCuda

TILE_BYTES = 8 * gather.TILE_WORDS
LENGTHS = [8, 0, 264, TILE_BYTES - 8, TILE_BYTES, TILE_BYTES + 8, DMA_BYTES_MIN - 8]


@pytest.mark.parametrize("count", [1, gather.PROGRAMS + 1, 101])
def test_kernel_copies_each_run_and_nothing_else(monkeypatch, count):
    monkeypatch.setattr(gather, "_gather_runs", InterpretedFunction(gather._gather_runs.fn))
    monkeypatch.setattr(gather, "RUNS_MAX", 50)
    rng = np.random.default_rng(count)
    source, pages = rng.integers(256, size=(2, count, 5 * TILE_BYTES), dtype=np.uint8)
    expected, runs = pages.copy(), []
    for block, page, length in zip(source, rng.permutation(count), np.resize(LENGTHS, count), strict=True):
        expected[page, 8 : 8 + length] = block[:length]
        runs.append((pages[page].ctypes.data + 8, block.ctypes.data, length))
    gather.gather(np.asfortranarray(runs), "cpu")
    assert np.array_equal(pages, expected)


def test_no_load_compiles_after_the_warm_up(monkeypatch):
    VllmCuda(3).warm_up()
    monkeypatch.setattr("triton.knobs.runtime.jit_cache_hook", lambda **_: pytest.fail("a load compiled the kernel"))
    for count in (1, 17, 32, gather.RUNS_MAX + 1):
        gather.gather(np.zeros((count, 3), np.int64), "cuda:3")
    torch.cuda.current_stream().synchronize()
