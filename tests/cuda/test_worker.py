"""One worker of Llama 70B at TP8, with real page sizes and a real agent."""

import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from vllm.v1 import kv_cache_interface as kv
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager

from p2pkv.connectors.pages.cuda import DMA_BYTES_MIN
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.paged.load_queue import LOADS
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load, Step
from p2pkv.connectors.vllm.paged.shards import Shard
from p2pkv.connectors.vllm.paged.worker import WorkerSide
from tests.cluster.agents import eventually, make_layout
from tests.cuda import standin

RANK, RANKS, LAYERS, PAGE_BYTES = 3, 8, 80, 8192
LAYOUT = make_layout(LAYERS * RANKS * PAGE_BYTES)
BLOCKS = np.frombuffer(np.random.default_rng(0).bytes(17 * LAYOUT.block_bytes), np.uint8)
BLOCKS = BLOCKS.reshape(-1, LAYERS, RANKS, PAGE_BYTES)
KEYS = [bytes([n]) * 32 for n in range(len(BLOCKS))]
PAGES = len(KEYS)


class Rank:
    def __init__(self, socket, pages, size_cache=lambda: None):
        spec = kv.AttentionSpec(block_size=16, num_kv_heads=1, head_size=128, dtype=torch.bfloat16)
        names = [f"layer {n}" for n in range(LAYERS)]
        group = kv.KVCacheGroup.from_layers(dict.fromkeys(names, FullAttentionManager.layer_config(spec)))
        self.memory = torch.empty((LAYERS, pages, 1, 16, 256), dtype=torch.bfloat16, device=RANK)
        config = types.SimpleNamespace(
            parallel_config=types.SimpleNamespace(
                tensor_parallel_size=RANKS,
                world_size=RANKS,
                rank=RANK,
                prefill_context_parallel_size=1,
                decode_context_parallel_size=1,
            ),
            kv_transfer_config=types.SimpleNamespace(engine_id="engine"),
        )
        tensors = dict(zip(names, self.memory, strict=True))
        self.worker = size_cache()
        self.side = WorkerSide(config, kv.KVCacheConfig(pages, [], [group]), ConnectorOptions(socket=socket), tensors)
        self.side.attach([Shard(0, [self.side.info._replace(rank=rank) for rank in range(RANKS)])], self.worker)
        self.pages, self._steps = self.side._pages, 0

    def load(self, pages):
        """Load the stored blocks into these pages, over and over. Return whether that succeeded."""
        self._steps += 1
        keys = [KEYS[n % len(KEYS)] for n in range(len(pages))]
        self.side.begin(Step(self._steps, [Load("request", [Blocks(LAYOUT, keys, pages)], 100.0)], False))
        (results,) = eventually(lambda: (ended := self.side.results()).finished_recving and [ended], 100)
        return not results.failed_recving

    def verify(self, pages):
        stored = np.arange(len(pages)) % len(KEYS)
        for layer, tensor in enumerate(self.memory):
            loaded = tensor.cpu().view(torch.int64).flatten(1).numpy()[pages]
            assert np.array_equal(loaded, BLOCKS[:, layer, RANK].view(np.int64)[stored]), "WRONG KV"


@pytest.fixture
def start():
    ranks = []
    yield lambda agent, pages=PAGES: ranks.append(Rank(agent.socket, pages)) or ranks[-1]
    for rank in ranks:
        rank.side.close()
        del rank.memory, rank.side, rank.pages
    torch.cuda.empty_cache()


def store(agent):
    assert all(agent.open(LAYOUT).put(KEYS, [block.tobytes() for block in BLOCKS]))


@pytest.mark.usefixtures("no_budget")
def test_a_load_creates_no_context_on_another_gpu(cluster, start):
    (agent,) = cluster.start(capacity="1GiB")
    store(agent)
    before, rank, pages = standin.devices_with_a_context(), start(agent), list(range(len(KEYS)))
    assert rank.pages.wait_registered(100)  # earlier loads use the staging buffer, which has its own wait
    assert rank.load(pages)
    rank.verify(pages)
    assert standin.devices_with_a_context() == before


def test_every_load_thread_selects_its_gpu(cluster, start, monkeypatch):
    (agent,) = cluster.start(capacity="1GiB")
    rank, all_running = start(agent), threading.Barrier(LOADS)
    monkeypatch.setattr(rank.pages, "load", lambda *_: all_running.wait(60) >= 0)
    loads = [Load(f"request {n}", [Blocks(LAYOUT, KEYS[:1], [n])], 100.0) for n in range(LOADS)]
    rank.side.begin(Step(1, loads, False))
    finished = set()
    eventually(lambda: finished.update(rank.side.results().finished_recving) or len(finished) == LOADS, 60)
    assert 0 not in standin.devices_with_a_context()


def test_threads_that_call_nixl_have_selected_their_gpu(cluster, start, monkeypatch):
    (agent,), devices = cluster.start(capacity="1GiB"), []
    for method in ("_register", "_load"):
        monkeypatch.setattr(PageWorker, method, lambda *_: devices.append(torch.cuda.current_device()))
    with ThreadPoolExecutor() as threads:
        threads.submit(start(agent).pages.load, LAYOUT, KEYS[:1], [0], time.monotonic() + 60).result()
    assert devices == [RANK, RANK]


def test_a_128k_load_takes_few_launches_and_no_small_dma_copies(cluster, start):
    (agent,) = cluster.start(capacity="256GiB", program=["-m", "tests.cuda.large_agent"])
    store(agent)
    rank, pages = start(agent, 8192), np.random.default_rng(0).permutation(8192).tolist()
    assert rank.pages.wait_registered(100)
    standin.reset()
    assert rank.load(pages)
    counters = standin.counters()
    assert counters.kernel_bytes == 8192 * LAYERS * PAGE_BYTES
    assert counters.dma_bytes >= counters.dma_copies * DMA_BYTES_MIN
    assert counters.launches <= 32
    rank.verify(pages)


def test_an_agent_restart_with_a_256_gib_arena_never_holds_the_drivers_lock_for_50_ms(cluster, start):
    (agent,) = cluster.start(capacity="256GiB", program=["-m", "tests.cuda.large_agent"])
    rank, pages = start(agent), list(range(len(KEYS)))
    assert rank.pages.wait_registered(100)

    standin.configure(time_scale=1)
    agent.kill()
    agent.launch()
    store(agent.ready())
    eventually(lambda: rank.load(pages), 60, why="loads work again")
    assert rank.pages.registered_bytes < 256 << 30, "loads do not wait for the registration"
    rank.verify(pages)

    standin.configure(time_scale=0)
    assert rank.pages.wait_registered(100)
    eventually(lambda: standin.counters().registered_bytes == 256 << 30, 100, why="the old arena is unregistered")
    assert 0 < standin.counters().longest_lock_hold_us <= 50_000


def test_kept_memory_is_registered_once_and_unregistered_after_its_keeper(cluster, start):
    (agent,) = cluster.start(capacity="256MiB", keeper=True)
    store(agent)
    rank, pages = start(agent), list(range(len(KEYS)))
    assert rank.pages.wait_registered(100)
    registration = rank.pages._agent.registration
    agent.kill()
    agent.launch()
    agent.ready()
    eventually(lambda: rank.load(pages), 60, why="the adopted blocks are loaded")
    rank.verify(pages)
    assert rank.pages._agent.registration is registration and registration.registered_bytes == 256 << 20
    agent.kill()
    agent.keeper.kill()
    eventually(lambda: not registration.registered_bytes, 60, why="the arena is unregistered")


def test_an_agent_that_comes_up_during_graph_capture_does_not_break_it(cluster, start):
    (agent,) = cluster.start(capacity="1GiB")
    agent.kill()
    rank, pages = start(agent), list(range(len(KEYS)))
    with standin.capturing(torch.cuda.Stream()):
        agent.launch()
        store(agent.ready())
        eventually(lambda: rank.load(pages), 60)
        assert rank.pages.wait_registered(60)
    rank.verify(pages)
