"""The KV cache of ``tests.vllm.paged_engine`` on the stand-in's GPUs."""

import itertools

import numpy as np
import torch

from tests.cuda import standin

_devices = itertools.cycle(range(1, 8))  # GPU 0 belongs to another engine: a context on it fails the test


class GpuCache:
    """The model's reads and writes are kernels on its stream, so they run only when something waits for them."""

    def __init__(self, shape, by_heads):
        ranks, layers, pages, heads, tokens, content = shape
        inner = (heads, tokens, content) if by_heads else (tokens, heads, content)
        self.ranks = [
            torch.zeros((layers, pages, *inner), dtype=torch.int32, device=next(_devices)) for _ in range(ranks)
        ]
        if not by_heads:
            self.ranks = [own.transpose(2, 3) for own in self.ranks]
        self._reads = []

    def on(self, rank):
        return torch.cuda.device(self.ranks[rank].device)

    def stream(self, rank):
        return torch.cuda.current_stream(self.ranks[rank].device)

    def attend(self, page, slot, right, new):
        for rank, own in enumerate(self.ranks):
            expected = right[:, rank].contiguous()  # (tokens, layers, heads, content)
            read, row_bytes = torch.zeros_like(expected), own.shape[-1] * own.itemsize
            layer_stride, page_stride, head_stride, token_stride, _ = own.stride()
            offsets = (
                (page * page_stride + slot * token_stride).numpy()[:, None, None]
                + np.arange(own.shape[0])[:, None] * layer_stride
                + np.arange(own.shape[2]) * head_stride
            )
            on_gpu = own.data_ptr() + offsets * own.itemsize
            on_host = np.arange(offsets.size).reshape(offsets.shape) * row_bytes
            writes = np.stack(np.broadcast_arrays(on_gpu, expected.data_ptr() + on_host, row_bytes), axis=-1)[-new:]
            reads = np.stack(np.broadcast_arrays(read.data_ptr() + on_host, on_gpu, row_bytes), axis=-1)
            with self.on(rank):
                standin.launch_copies(self.stream(rank), np.concatenate([writes, reads]).reshape(-1, 3))
            self._reads.append((read, expected))
        _unfinished.add(self)

    def finish(self):
        """Run all steps so far, and check what they read."""
        for rank in range(len(self.ranks)):
            self.stream(rank).synchronize()
        reads, self._reads = self._reads, []
        _unfinished.discard(self)
        assert all(torch.equal(*each) for each in reads), "WRONG KV"


_unfinished = set()  # queued kernels refer to their host buffers


def finish_all():
    for cache in list(_unfinished):
        cache.finish()
