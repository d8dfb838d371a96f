"""TensorRT-LLM's connector with its pages on GPUs. The engine's calls are a stand-in too."""

import copy

import numpy as np
import torch

from p2pkv.connectors.gpu.cuda_runtime import CHUNK_BYTES
from tests.conformance.replicas.common import new_prompt
from tests.conformance.replicas.tensors import tensor_of
from tests.conformance.replicas.trtllm import TensorRT, trtllm
from tests.cuda import standin


class GpuTensorRT(TensorRT):
    def pages_of(self, rank):
        return self.kv[rank].to(rank + 2)

    def _step(self, planned, computed):
        step, computed = self.scheduler.build_connector_meta(planned), list(computed)
        for rank, worker in enumerate(self.workers):
            pages = worker._pages
            with torch.cuda.device(pages.device):
                stream, worker._metadata = torch.cuda.Stream(), copy.deepcopy(step)
                worker.start_load_kv(stream)
                parts = [(pages[page], tensor_of(block).chunk(len(self.workers))[rank]) for page, block in computed]
                rows = [(page.data_ptr(), part.data_ptr(), part.nbytes) for page, part in parts]
                standin.launch_copies(stream, np.array(rows, np.int64))
                worker.wait_for_save(stream)
                worker._thread.submit(bool).result()
                stream.synchronize()
                self.kv[rank].view(torch.uint8).copy_(pages)


def test_each_rank_saves_after_the_forward_pass_and_loads_before_it(start, monkeypatch):
    monkeypatch.setattr(trtllm, "READ_BYTES", 8192)  # several reads and saves
    monkeypatch.setattr(trtllm, "CHUNK_BYTES", 8192)
    start(GpuTensorRT, "a", ranks=2, chunk_tokens=56).prefill(prompt := new_prompt(20))
    equal = start(GpuTensorRT, "a", ranks=2).prefill(prompt) == prompt.blocks
    assert equal, "WRONG KV"  # pytest would take minutes to show the difference


def test_saving_a_gigabyte_never_holds_the_drivers_lock_for_long(start, monkeypatch):
    (worker,) = start(GpuTensorRT, "a").workers
    worker._pages = torch.empty((512, 2 << 20), dtype=torch.uint8, device="cuda")
    worker._metadata = trtllm.Step([], {page: bytes(32) for page in range(512)})
    unsaved = []  # the stream never runs; without a reference, all chunks could reuse one cached buffer
    monkeypatch.setattr(worker, "_save", lambda *arguments: unsaved.append(arguments))
    monkeypatch.setattr(torch.Tensor, "copy_", lambda *_, **__: None)
    worker.wait_for_save(torch.cuda.Stream())
    assert 0 < standin.counters().longest_lock_hold_us <= CHUNK_BYTES / 10_000
