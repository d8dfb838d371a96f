"""AIBrix's zero-copy mode, in which its kernels read blocks in the arena."""

import asyncio

import torch

from p2pkv.connectors.gpu.cuda_runtime import CHUNK_BYTES
from p2pkv.testing import BLOCK_BYTES
from tests.cluster.agents import eventually
from tests.conformance.replicas.aibrix import AIBrix
from tests.conformance.replicas.tensors import bytes_of, tensor_of
from tests.cuda import standin
from tests.pages.restarts import FENCED


def run(replica, work):
    return asyncio.run_coroutine_threadsafe(work, replica.manager._event_loop).result(60)


def acquire(replica, content):
    backend = replica.manager._l2_cache._backend
    block = run(replica, backend.allocate(content[:8], BLOCK_BYTES)).get()
    block.memory.copy_(tensor_of(content))
    run(replica, backend.seal(block))
    return run(replica, backend.acquire(content[:8])).value


def read_by_kernel(block):
    page = torch.empty(block.length, dtype=torch.uint8, device="cuda")
    standin.launch_rows(torch.cuda.current_stream(), 1, block.length, (page.data_ptr(), 0, 0), (block.addr, 0, 0))
    return bytes_of(page.cpu())


def test_acquired_blocks_stay_readable_for_kernels_when_the_agent_restarts(start, cell):
    eventually(lambda: not standin.counters().registered_bytes, 60)
    replica, one, other = start(AIBrix, "a", p2pkv_zero_copy=1), b"1" * BLOCK_BYTES, b"2" * BLOCK_BYTES
    old = acquire(replica, one)
    assert read_by_kernel(old) == one
    with cell.killed(cell.a):
        pass
    new = eventually(lambda: acquire(replica, other), 60)
    assert (read_by_kernel(old), read_by_kernel(new)) == (one, other)
    assert standin.counters().largest_registration == CHUNK_BYTES

    run(replica, replica.manager._l2_cache._backend.release(old))
    arena_bytes = new.arena.registration.length
    assert new.arena.registration.wait(60)
    eventually(lambda: standin.counters().registered_bytes == arena_bytes, why="the old arena is unregistered")
    run(replica, replica.manager._l2_cache._backend.release(new))


def test_kept_memory_is_registered_once_and_fenced_only_by_acquired_blocks(start, cell, cluster, monkeypatch):
    (agent,) = cluster.start(keeper=True)
    monkeypatch.setattr(cell, "a", agent)
    replica, one, other = start(AIBrix, "a", p2pkv_zero_copy=1), b"1" * BLOCK_BYTES, b"2" * BLOCK_BYTES
    old = acquire(replica, one)
    agent.kill()
    agent.launch()
    agent.ready()
    new = eventually(lambda: acquire(replica, other), 60)
    assert (read_by_kernel(old), read_by_kernel(new)) == (one, other)
    assert new.arena is old.arena and agent.metric(FENCED)

    registration = new.arena.registration
    for block in (old, new):
        run(replica, replica.manager._l2_cache._backend.release(block))
    eventually(lambda: not agent.metric(FENCED), 60, why="the quarantine ends")
    agent.kill()
    agent.keeper.kill()
    eventually(lambda: not registration.registered_bytes, 60, why="an idle engine unregisters the arena")


def test_pinned_buffers_are_allocated_on_the_engines_gpu(start):
    replica = start(AIBrix, "a", p2pkv_zero_copy=1)

    async def device_after_allocate():
        assert (await replica.manager._l2_cache._backend.allocate(b"key", BLOCK_BYTES)).is_ok()
        return torch.cuda.current_device()

    assert run(replica, device_after_allocate()) == torch.cuda.current_device()


def test_blocks_are_copied_if_the_gpu_has_no_memory_to_register_the_arena(start, monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (1 << 28, 1 << 37))
    replica, content = start(AIBrix, "a", p2pkv_zero_copy=1), b"3" * BLOCK_BYTES
    block = acquire(replica, content)
    assert read_by_kernel(block) == content and not block.arena.registration.registered_bytes
    run(replica, replica.manager._l2_cache._backend.release(block))
