"""One worker of Llama 70B at TP8, with real page sizes and a real agent."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from p2pkv.connectors.gpu.copiers import BATCH_BYTES
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged.load_queue import LOADS
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load, Step
from tests.cluster.agents import FOREVER_MS, eventually
from tests.cuda import standin
from tests.cuda.worker_ranks import KEYS, LAYERS, LAYOUT, PAGE_BYTES, PAGES, RANK, Rank, store


@pytest.fixture
def start():
    ranks = []
    yield lambda agent, pages=PAGES: ranks.append(Rank(agent.socket, pages)) or ranks[-1]
    for rank in ranks:
        rank.side.close()
        del rank.memory, rank.side, rank.pages
    torch.cuda.empty_cache()


@pytest.mark.usefixtures("no_budget")
def test_a_load_creates_no_context_on_another_gpu(cluster, start):
    (agent,) = cluster.start(capacity="1GiB")
    store(agent)
    before, rank, pages = standin.devices_with_a_context(), start(agent), list(range(len(KEYS)))
    assert rank.pages.wait_registered(100)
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


def test_a_128k_load_takes_full_batches(cluster, start):
    settings = {"store.lease_ttl_ms": FOREVER_MS}  # the stand-in's kernel is slow on a busy CPU
    (agent,) = cluster.start(capacity="256GiB", program=["-m", "tests.cuda.large_agent"], settings=settings)
    store(agent)
    rank, pages = start(agent, 8192), np.random.default_rng(0).permutation(8192).tolist()
    assert rank.pages.wait_registered(100)
    standin.reset()
    assert rank.load(pages)
    counters = standin.counters()
    assert counters.kernel_bytes == 8192 * LAYERS * PAGE_BYTES
    assert counters.dma_copies < counters.kernel_copies / 8
    assert counters.launches <= 1.1 * counters.kernel_bytes / BATCH_BYTES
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
