"""SGLang's linker, made by SGLang's factory, with its pools on a GPU. The tree and the allocator stay on the CPU."""

import threading
from unittest.mock import DEFAULT, Mock

import numpy as np
import pytest
import torch

from tests.conformance.replicas.sglang import LAYERS, PAGE, Linker
from tests.conformance.replicas.tensors import bytes_of

# isort: split
from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer

from p2pkv import _native
from p2pkv.client.connection import Connection
from p2pkv.connectors.gpu import cuda_runtime
from p2pkv.connectors.sglang import device_pools, direct_copies
from tests.cluster.agents import eventually
from tests.cuda import standin
from tests.pages.restarts import FENCED

pytestmark = pytest.mark.usefixtures("pytorch_kernels")
PAGES = 200


class GpuLinker(Linker):
    """A replica whose pages are not contiguous if ``is_strided`` is set."""

    def __init__(self, setup, is_strided=False, **arguments):
        self.is_strided = is_strided
        super().__init__(setup, **arguments)

    def to_gpu(self, buffer):
        if not self.is_strided:
            return buffer.to("cuda")
        return torch.empty((len(buffer), 2, *buffer.shape[1:]), dtype=buffer.dtype, device="cuda")[:, 0]

    def attach(self, options):
        for name in ("k_buffer", "v_buffer", "kv_buffer"):
            buffers = getattr(self.pool, name, None) or []
            buffers[:] = [self.to_gpu(each) for each in buffers]
        super().attach(options)
        self.buffers = self.linker.pools[PoolName.KV].kv_buffer
        self.linker.forward_stream = torch.cuda.Stream()

    def forward(self, sources):
        """Queue a forward pass that overwrites the pool with these tensors."""
        for buffer, source in zip(self.buffers, sources, strict=True):
            rows = np.arange(len(source))
            destinations = buffer.data_ptr() + buffer.stride(0) * buffer.itemsize * rows
            lengths = np.full(len(rows), source[0].nbytes)
            runs = np.column_stack((destinations, source.data_ptr() + lengths * rows, lengths))
            standin.launch_copies(self.linker.forward_stream, runs)

    def contents(self, at):
        """Return a buffer as it is now, without waiting for other streams."""
        buffer = self.buffers[at]
        if not self.is_strided:
            return buffer.cpu()
        return buffer.as_strided((len(buffer), 2, *buffer.shape[1:]), buffer._base.stride()).cpu()[:, 0]

    def registration(self):
        """Wait until the registration of the current agent's arena has started, and return it."""
        copies, client = self.linker._copies, self.linker._cell.store.client
        return eventually(lambda: client.live and copies._arenas.get(client.live.arena_id), 60).registration

    def random_kv(self):
        return [torch.randn(each.shape).to(each.dtype) for each in self.buffers]

    def try_offload(self, pages, first_key=0):
        assert self.linker.offload([transfer(pages, first_key)])
        eventually(self.linker.num_completed_offloads, 60)
        return self.linker.pop_completed_offload()

    def offload(self, pages, first_key=0):
        assert self.try_offload(pages, first_key)

    def compute(self, pages, first_key=0):
        """Store random KV in some pages, and return it."""
        computed = self.random_kv()
        self.forward(computed)
        eventually(lambda: self.try_offload(pages, first_key), 60)
        return [each[tokens(pages)] for each in computed]

    def queue_load(self, pages, first_key=0):
        request = f"request {first_key}"
        assert self.linker.lookup(request, [transfer(pages, first_key)]) == [len(pages)]
        assert self.linker.load(request, [transfer(pages, first_key)])

    def finish_loads(self):
        index = self.linker.start_layer_wise_loading()
        self.linker.layer_done_counter.set_consumer(index)
        return self.linker.finish_layer_wise_loading(index)

    def load(self, pages):
        self.queue_load(pages)
        return self.finish_loads()

    def holds(self, pages, expected):
        return all(torch.equal(self.contents(at)[tokens(pages)], each) for at, each in enumerate(expected))


def tokens(pages):
    return (torch.tensor(pages)[:, None] * PAGE + torch.arange(PAGE)).flatten()


def transfer(pages, first_key):
    keys = [f"{first_key + n:064x}" for n in range(len(pages))]
    return PoolTransfer(PoolName.KV, device_indices=tokens(pages), keys=keys)


@pytest.fixture(autouse=True)
def unregisters_everything():
    yield
    eventually(lambda: not standin.counters().registered_bytes, 60, why="closed linkers unregister their memory")


@pytest.fixture
def failed_start(monkeypatch):
    monkeypatch.setattr(direct_copies.Cuda, "start", Mock(side_effect=RuntimeError("a test pattern was wrong")))


@pytest.fixture
def full_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (1 << 28, 1 << 37))


@pytest.fixture
def host_copies(monkeypatch):
    copy_runs = Mock(wraps=_native.copy_runs)
    monkeypatch.setattr(_native, "copy_runs", copy_runs)
    return copy_runs


def test_ranks_compare_their_pages_after_the_forward_pass(start):
    replica = start(GpuLinker, "a")
    linker = replica.linker
    computed = replica.random_kv()
    replica.forward(computed)
    samples = linker._equal_ranks._sample(PoolName.KV, tokens([5, 2]), linker._ready_events)
    assert [bytes_of(each) for each in samples.values()] == [bytes_of(each[tokens([5, 2])]) for each in computed]


@pytest.mark.parametrize("case", ["mha", "mla", "strided", "failed_start", "full_gpu"])
def test_pages_are_saved_after_the_forward_pass_and_each_layer_is_there_when_it_is_announced(
    start, case, monkeypatch, request
):
    monkeypatch.setattr(device_pools, "STAGING_BYTES", 128 << 10)  # several batches
    a = start(GpuLinker, "a", mla=case == "mla")  # so that all ways of copying must agree on the byte order
    if case in ("failed_start", "full_gpu"):
        request.getfixturevalue(case)
    b = start(GpuLinker, "a", mla=case == "mla", is_strided=case == "strided")
    there, here = (np.random.default_rng(seed).permutation(range(1, 256))[:PAGES].tolist() for seed in (1, 2))
    computed = a.compute(there)

    seen, complete = {}, b.linker.layer_done_counter.complete

    def announce(index, layer):  # what a forward pass would read right away
        with torch.cuda.stream(torch.cuda.default_stream(3)):
            seen.update({at: b.contents(at) for at in range(layer, len(b.buffers), LAYERS)})
        complete(index, layer)

    monkeypatch.setattr(b.linker.layer_done_counter, "complete", announce)
    b.forward(_earlier := b.random_kv())  # for a request that has freed these pages
    assert b.load(here)
    torch.cuda.synchronize()
    for at, expected in enumerate(computed):
        assert torch.equal(seen[at][tokens(here)], expected), "WRONG KV"
    assert b.holds(here, computed), "WRONG KV"

    computed = b.compute(here, first_key=PAGES)
    a.queue_load(there, first_key=PAGES)
    assert a.finish_loads()
    assert a.holds(there, computed), "WRONG KV"


def test_the_gpu_copies_each_byte_once_and_the_cpu_none(start, host_copies):
    replica, pages = start(GpuLinker, "a"), list(range(1, 1 + PAGES))
    assert replica.registration().wait(60)
    assert replica.registration()._flags == cuda_runtime.READ_ONLY, "CUDA rejects a read-only mapping otherwise"
    size = sum(each[tokens(pages)].nbytes for each in replica.random_kv())
    for copy in (replica.offload, replica.load):
        standin.reset()
        copy(pages)
        counters = standin.counters()
        assert (counters.kernel_bytes, counters.pageable_bytes) == (size, 0)
    assert not host_copies.called


def test_a_gpu_without_read_only_registration_registers_a_writable_arena(start, monkeypatch):
    monkeypatch.setattr(direct_copies, "has_attribute", lambda *_: False)
    replica = start(GpuLinker, "a")
    assert replica.registration().wait(60)
    assert replica.registration()._flags == 0
    assert not memoryview(replica.registration()._owner).readonly
    computed = replica.compute([1, 2])
    standin.reset()
    assert replica.load([3, 4])
    assert not standin.counters().pageable_bytes
    assert replica.holds([3, 4], computed)


def test_a_batch_of_requests_takes_one_launch_per_layer(start):
    replica = start(GpuLinker, "a")
    assert replica.registration().wait(60)
    requests = {first: list(range(first, first + 20)) for first in (1, 50, 100)}
    computed = {first: replica.compute(pages, first) for first, pages in requests.items()}
    for first, pages in requests.items():
        replica.queue_load(pages, first)
    standin.reset()
    assert replica.finish_loads()
    assert standin.counters().launches == LAYERS
    assert all(replica.holds(pages, computed[first]) for first, pages in requests.items())


def test_a_full_gpu_registers_nothing_and_says_what_to_do(start, full_gpu):
    replica = start(GpuLinker, "a")
    replica.offload([1, 2])
    assert not replica.registration().wait(60)
    assert "nearly out of memory" in replica.registration().problem
    assert not standin.counters().registered_bytes


def test_pytorch_copies_the_pages_if_dma_fails_its_test(start, failed_start, caplog):
    replica = start(GpuLinker, "a")
    computed = replica.compute([1, 2])
    assert replica.load([3, 4]) and replica.holds([3, 4], computed)
    assert "test pattern" in caplog.text


@pytest.mark.parametrize("keeper", [False, True])
def test_one_batch_loads_blocks_that_were_pinned_before_and_after_a_restart(start, cell, cluster, monkeypatch, keeper):
    (agent,) = cluster.start(keeper=keeper)
    monkeypatch.setattr(cell, "a", agent)
    replica = start(GpuLinker, "a")
    first_registration = replica.registration()
    old = replica.compute([1, 2])
    replica.queue_load([3, 4])
    agent.kill()
    if not keeper:
        eventually(lambda: not first_registration.registered_bytes, 60, why="the old arena is unregistered")
    agent.launch()
    agent.ready()
    new = replica.compute([1, 2], first_key=10)
    assert replica.registration().wait(60)
    assert (replica.registration() is first_registration) == keeper
    replica.queue_load([5, 6], first_key=10)
    assert bool(agent.metric(FENCED)) == keeper

    standin.reset()
    assert replica.finish_loads()
    assert bool(standin.counters().pageable_bytes) != keeper
    assert replica.holds([3, 4], old) and replica.holds([5, 6], new)
    eventually(lambda: not agent.metric(FENCED), 60, why="the quarantine ends")


def test_a_load_does_not_wait_for_the_handshake_that_opens_the_arena(start, monkeypatch):
    answered, open_arena = threading.Event(), Connection.open_arena
    monkeypatch.setattr(Connection, "open_arena", lambda *arguments: answered.wait(60) and open_arena(*arguments))
    replica = start(GpuLinker, "a")
    computed = replica.compute([1, 2])
    assert replica.load([3, 4]) and replica.holds([3, 4], computed)
    assert not replica.linker._copies._arenas
    answered.set()
    assert replica.registration().wait(60)


def test_a_replaced_offload_buffer_is_unregistered(start):
    replica = start(GpuLinker, "a")
    replica.offload([1, 2])
    (first,) = replica.linker._copies._buffers.values()
    for staging in replica.linker._cell.store.client.staging.values():
        staging.forget()  # as after a timeout
    computed = replica.compute([1, 2], first_key=10)
    eventually(lambda: not first.registered_bytes, 60)
    replica.queue_load([3, 4], first_key=10)
    assert replica.finish_loads() and replica.holds([3, 4], computed)


def test_a_failed_load_writes_nothing_later(start, failed_start, host_copies):
    replica = start(GpuLinker, "a")
    replica.compute([1, 2])
    host_copies.side_effect = [DEFAULT, False]
    assert not replica.load([3, 4])
    at_failure = replica.contents(0)
    torch.cuda.synchronize()
    assert torch.equal(replica.contents(0), at_failure)


def test_copies_do_not_break_a_graph_capture(start):
    replica, pages = start(GpuLinker, "a"), list(range(1, 20))
    with standin.capturing(torch.cuda.Stream()):
        replica.offload(pages)
        assert replica.load(pages)
