"""Copies KV pages between a GPU and host memory with vLLM's batched DMA."""

from __future__ import annotations

import torch

from p2pkv.connectors.pages.cuda import DESTINATION, LENGTH, SOURCE, Cuda
from p2pkv.connectors.pages.runs import Runs


class VllmCuda(Cuda):
    """A GPU of a vLLM worker. vLLM's batched copy also supports ROCm and drivers before CUDA 12.8."""

    def __init__(self, index: int) -> None:
        super().__init__(index, _dma)


def _dma(runs: Runs) -> None:
    """Enqueue DMA copies of all the given byte ranges in a single CUDA driver call."""
    from vllm._custom_ops import swap_blocks_batch

    swap_blocks_batch(*(torch.from_numpy(runs[:, column].copy()) for column in (SOURCE, DESTINATION, LENGTH)))
