"""Registration of a large arena beside a KV cache that vLLM's own code has sized and allocated."""

import gc
import logging
from types import SimpleNamespace

import pytest
import torch
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheConfig, KVCacheGroup, KVCacheTensor
from vllm.v1.kv_cache_layout import KVCacheLayout
from vllm.v1.worker import extensible_kv_cache as sizing
from vllm.v1.worker import gpu_worker
from vllm.v1.worker.worker_base import WorkerWrapperBase

from p2pkv.connectors import plugin
from p2pkv.connectors.gpu import registration_budget
from p2pkv.connectors.gpu.cuda import Cuda
from p2pkv.connectors.gpu.cuda_runtime import CHUNK_BYTES, HostRegistration
from p2pkv.connectors.vllm.paged.spare_memory import SpareMemory
from p2pkv.gpu_costs import ALLOWANCE_BYTES, COPY_BUFFER_BYTES
from p2pkv.store.memory import AvailableMemory
from tests.cluster.agents import eventually
from tests.cuda import standin
from tests.cuda.addresses import UNMAPPED
from tests.cuda.worker_ranks import PAGES, RANK, Rank, store
from tests.vllm.engine import make_config, make_model

GIB, BLOCK_BYTES = 1 << 30, 2 << 20
PEAK_BYTES = GIB
ROUNDING_BYTES = 8 << 20
BLOCK_TOKENS = 16
LARGE_AGENT = ["-m", "tests.cuda.large_agent"]


@pytest.fixture(autouse=True)
def nothing_else_is_registered():
    eventually(lambda: not standin.counters().registered_bytes, 100)
    yield
    eventually(lambda: not standin.counters().registered_bytes, 100)
    gc.collect()
    torch.cuda.empty_cache()


class Worker(SimpleNamespace):
    """The steps of vLLM's GPU worker that size its cache. The real one needs kernels to warm up its model."""

    def init_device(self):
        self.device = torch.device("cuda", RANK)

    def size_cache(self):
        cache = self.model_runner.extensible_kv_cache
        total = torch.cuda.mem_get_info()[1]
        requested = int(total * (self.vllm_config.cache_config.gpu_memory_utilization or 1))
        memory = {"init_free_memory": total, "requested_memory": requested}
        self.blocks_without_p2pkv = sizing.measure_kv_cache_blocks(cache, self.vllm_config, self.device, **memory)
        self.blocks = gpu_worker.measure_kv_cache_blocks(cache, self.vllm_config, self.device, **memory)
        cache.commit(self.blocks)


@pytest.fixture
def size_cache(monkeypatch, tmp_path):
    """Fill the GPU with an extensible KV cache, as vLLM does after its warm-up, and return the worker."""
    total = torch.cuda.mem_get_info()[1]
    tensor = KVCacheTensor(size=total, layers=["layer"], layer_stride=total, block_stride=BLOCK_BYTES, offset=0)
    layout = next(layout for layout in KVCacheLayout if layout.is_block_outermost)
    spec = AttentionSpec(block_size=BLOCK_TOKENS, num_kv_heads=256, head_size=128, dtype=torch.bfloat16)
    group = KVCacheGroup.from_layers({"layer": FullAttentionManager.layer_config(spec)})
    plan = KVCacheConfig(total // BLOCK_BYTES, [tensor], [group])
    cache = sizing.ExtensibleKVCache(plan, torch.device("cuda", RANK), layout)
    cache.reserved_headroom_bytes = PEAK_BYTES
    resize = cache.buffer.resize_segments_  # zeroing would take as much of the host's memory
    monkeypatch.setattr(cache.buffer, "resize_segments_", lambda sizes, zero_new: resize(sizes))

    plugin.register()
    transfer = {"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}
    config = make_config(make_model(tmp_path), kv_transfer_config=transfer)

    def size_cache(agent=None, utilization=None):
        socket = agent.socket if agent else str(tmp_path / "absent")
        config.kv_transfer_config.kv_connector_extra_config["socket"] = socket
        if utilization is not None:
            config.cache_config.gpu_memory_utilization = utilization
        runner = SimpleNamespace(extensible_kv_cache=cache)
        worker = Worker(vllm_config=config, model_runner=runner, _kv_cache_config=plan)
        wrapper = SimpleNamespace(worker=worker, vllm_config=config, _worker_extension_cls=None)
        WorkerWrapperBase.init_device(wrapper)
        worker.size_cache()
        return worker

    yield size_cache
    cache.free()


def worker_with(cache, utilization):
    config = SimpleNamespace(cache_config=SimpleNamespace(gpu_memory_utilization=utilization))
    return SimpleNamespace(vllm_config=config, model_runner=SimpleNamespace(extensible_kv_cache=cache))


def free_after_largest_batch(worker):
    """Let PyTorch allocate all that vLLM allows it, and return the memory that is left for NCCL and kernels."""
    allowed = worker.model_runner.extensible_kv_cache.torch_memory_limit - torch.cuda.memory_reserved()
    assert allowed > PEAK_BYTES + GIB // 2 - ROUNDING_BYTES
    batch = torch.empty(allowed - ROUNDING_BYTES, dtype=torch.uint8, device=RANK)
    return torch.cuda.mem_get_info(batch.device)[0]


@pytest.mark.parametrize("utilization", [None, 0.97])
def test_an_engine_keeps_its_margin_beside_a_large_arena(cluster, size_cache, caplog, utilization):
    caplog.set_level(logging.INFO, "vllm.p2pkv")
    (agent,) = cluster.start(capacity="1TiB", program=LARGE_AGENT)
    store(agent)
    rank = Rank(agent.socket, PAGES, lambda: size_cache(agent, utilization))
    try:
        assert rank.pages.wait_registered(100), "the arena is not wholly registered"
        pages = list(range(PAGES))
        assert rank.load(pages)
        rank.verify(pages)
        assert free_after_largest_batch(rank.worker) >= sizing.KV_CACHE_NON_TORCH_RESERVE_BYTES, "margin is used"
        assert standin.counters().handles <= standin.HANDLES // 4
        assert (rank.worker.blocks_without_p2pkv - rank.worker.blocks) * BLOCK_BYTES == 2 * GIB + COPY_BUFFER_BYTES
        assert caplog.text.count("withheld 2176 MiB") == 1
    finally:
        rank.side.close()


def test_a_busy_engine_registers_a_new_arena_as_far_as_it_has_withheld_memory(cluster, size_cache):
    (agent,) = cluster.start(capacity="256GiB", program=LARGE_AGENT)
    worker = size_cache(agent)
    device = Cuda(RANK)
    device.start()
    SpareMemory(worker, RANK, device.budget)
    free_after_largest_batch(worker)  # PyTorch keeps this memory
    cache = worker.model_runner.extensible_kv_cache
    cache.commit(worker.blocks + (170 << 20) // BLOCK_BYTES)  # as much as vLLM allocates outside PyTorch
    old = device.pin(UNMAPPED, 256 * GIB)
    whole = old.wait(100)
    old.release()
    assert whole
    larger = device.pin(2 * UNMAPPED, 512 * GIB)
    try:
        eventually(lambda: "only 256.0 of" in larger.problem, 100)
    finally:
        larger.release()


@pytest.mark.parametrize("utilization", [None, 0.97])
def test_an_engine_keeps_its_margin_if_the_agent_starts_later(cluster, size_cache, caplog, utilization):
    (agent,) = cluster.start(capacity="256GiB", program=LARGE_AGENT)
    store(agent)
    rank = Rank(agent.socket, PAGES, lambda: size_cache(None, utilization))
    try:
        whole = rank.pages.wait_registered(100)
        pages = list(range(PAGES))
        assert rank.load(pages)
        rank.verify(pages)
        left = free_after_largest_batch(rank.worker)
        assert left >= sizing.KV_CACHE_NON_TORCH_RESERVE_BYTES - (0 if whole else ALLOWANCE_BYTES), "margin is used"
        assert whole == bool(utilization) and rank.pages.registered_bytes >= 64 * GIB
        assert caplog.text.count("Restart the engine while the agent runs") == (not whole)
    finally:
        rank.side.close()


def test_a_new_arena_gets_only_the_old_ones_budget_while_the_engine_sleeps(size_cache):
    worker, device = size_cache(), Cuda(RANK)  # without SpareMemory, as in AIBrix
    old = device.pin(UNMAPPED, 64 * GIB)
    assert old.wait(100)
    worker.model_runner.extensible_kv_cache.release_physical()
    new = device.pin(2 * UNMAPPED, GIB)
    assert not new.wait(100) and not new.registered_bytes and "can spare only 128 MiB" in new.problem
    old.release()
    eventually(lambda: new.registered_bytes == GIB and not new.problem, 100)
    new.release()


@pytest.mark.parametrize(("worker", "spare"), [(worker_with(None, 63 / 64), GIB), (worker_with(object(), 0.5), 0)])
def test_a_fixed_cache_spares_part_of_the_unused_memory_and_an_unknown_one_none(worker, spare):
    SpareMemory(worker, RANK, budget := registration_budget.RegistrationBudget(RANK)).before_step()
    assert budget.spare_bytes == spare


@pytest.mark.parametrize(
    ("module", "function", "result", "cause"),
    [
        (torch.cuda, "mem_get_info", (GIB // 2, 128 * GIB), "the GPU is nearly out of memory"),
        (registration_budget, "available_memory", AvailableMemory(GIB, "MemAvailable", 1024 * GIB), "host memory"),
    ],
)
def test_registration_pauses_while_memory_is_short(monkeypatch, module, function, result, cause):
    with monkeypatch.context() as patch:
        patch.setattr(module, function, lambda *_: result)
        registration = HostRegistration(RANK, UNMAPPED, CHUNK_BYTES)
        assert not registration.wait(100) and cause in registration.problem
    eventually(lambda: registration.registered_bytes, 100)
    registration.release()
