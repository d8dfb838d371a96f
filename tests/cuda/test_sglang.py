"""SGLang's linker, made by SGLang's factory, with its pools on a GPU. The tree and the allocator stay on the CPU."""

from unittest.mock import DEFAULT, Mock

import numpy as np
import pytest
import torch

from tests.conformance.replicas.sglang import LAYERS, PAGE, Linker

# isort: split
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer

from p2pkv import _native
from p2pkv.connectors.sglang import device_pools, linker
from tests.cluster.agents import eventually
from tests.cuda import standin

pytestmark = pytest.mark.usefixtures("pytorch_kernels")
PAGES = 200


class GpuLinker(Linker):
    def attach(self, options):
        for name in ("k_buffer", "v_buffer", "kv_buffer"):
            buffers = getattr(self.pool, name, None) or []
            buffers[:] = [each.to("cuda") for each in buffers]
        super().attach(options)
        self.buffers = self.linker.pools[PoolName.KV].kv_buffer
        self.linker.forward_stream = torch.cuda.Stream()

    def forward(self, destinations, sources):
        """Queue a forward pass that copies these tensors."""
        rows = [(to.data_ptr(), each.data_ptr(), to.nbytes) for to, each in zip(destinations, sources, strict=True)]
        standin.launch_copies(self.linker.forward_stream, np.array(rows))

    def random_kv(self):
        return [torch.randn(each.shape).to(each.dtype) for each in self.buffers]

    def offload(self, pages):
        assert self.linker.offload([transfer(pages)])
        eventually(self.linker.num_completed_offloads, 60)
        assert self.linker.pop_completed_offload()

    def start_load(self, pages):
        assert self.linker.lookup("request", [transfer(pages)])[-1] == len(pages)
        assert self.linker.load("request", [transfer(pages)])
        self.linker.layer_done_counter.set_consumer(index := self.linker.start_layer_wise_loading())
        return index


def tokens(pages):
    return (torch.tensor(pages)[:, None] * PAGE + torch.arange(PAGE)).flatten()


def transfer(pages):
    return PoolTransfer(PoolName.KV, device_indices=tokens(pages), keys=[f"{n:064x}" for n in range(len(pages))])


@pytest.mark.parametrize("mla", [False, True], ids=["mha", "mla"])
def test_pages_are_saved_after_the_forward_pass_and_each_layer_is_there_when_it_is_announced(start, mla, monkeypatch):
    monkeypatch.setattr(device_pools, "STAGING_BYTES", 128 << 10)  # several batches
    monkeypatch.setattr(linker, "STAGING_BYTES", 128 << 10)
    a, b = start(GpuLinker, "a", mla=mla), start(GpuLinker, "a", mla=mla)
    there, here = (np.random.default_rng(seed).permutation(range(1, 256))[:PAGES].tolist() for seed in (1, 2))
    a.forward(a.buffers, computed := a.random_kv())
    a.offload(there)

    seen, complete = {}, b.linker.layer_done_counter.complete

    def announce(index, layer):  # what a forward pass would read right away
        with torch.cuda.stream(torch.cuda.default_stream(3)):
            seen.update({at: b.buffers[at].cpu() for at in range(layer, len(b.buffers), LAYERS)})
        complete(index, layer)

    monkeypatch.setattr(b.linker.layer_done_counter, "complete", announce)
    b.forward(b.buffers, _earlier := b.random_kv())  # for a request that has freed these pages
    assert b.linker.finish_layer_wise_loading(b.start_load(here))
    torch.cuda.synchronize()
    for at, expected in enumerate(computed):
        assert torch.equal(seen[at][tokens(here)], expected[tokens(there)]), "WRONG KV"
        assert torch.equal(b.buffers[at].cpu()[tokens(here)], expected[tokens(there)]), "WRONG KV"


def test_a_load_makes_one_host_copy_and_one_launch_per_buffer(start, monkeypatch):
    replica, pages = start(GpuLinker, "a"), list(range(1, PAGES))
    replica.offload(pages)
    monkeypatch.setattr(_native, "copy_runs", copy_runs := Mock(wraps=_native.copy_runs))
    standin.reset()
    assert replica.linker.finish_layer_wise_loading(replica.start_load(pages))
    assert copy_runs.call_count == standin.counters().launches == len(replica.buffers)


def test_a_failed_load_writes_nothing_later(start, monkeypatch):
    replica = start(GpuLinker, "a")
    replica.forward(replica.buffers, _computed := replica.random_kv())
    replica.offload([1, 2])
    monkeypatch.setattr(_native, "copy_runs", Mock(wraps=_native.copy_runs, side_effect=[DEFAULT, False]))
    assert not replica.linker.finish_layer_wise_loading(replica.start_load([3, 4]))
    at_failure = replica.buffers[0].cpu()
    torch.cuda.synchronize()
    assert torch.equal(replica.buffers[0].cpu(), at_failure)


def test_copies_do_not_break_a_graph_capture(start):
    replica, pages = start(GpuLinker, "a"), [1, 2, 3]
    with standin.capturing(torch.cuda.Stream()):
        replica.offload(pages)
        assert replica.linker.finish_layer_wise_loading(replica.start_load(pages))
