"""Using a client in both the parent and the child after fork()."""

from __future__ import annotations

import contextlib
import hashlib
import json
import mmap
import os
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from p2pkv import memfd
from p2pkv.client import AgentClient, Cache
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import block_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK = 65_536
LAYOUT = make_layout(BLOCK)


@pytest.fixture(scope="module")
def agent() -> Iterator[AgentProcess]:
    with Cluster() as cluster:
        yield cluster.start(1, capacity="256MiB")[0]


@contextlib.contextmanager
def child(work: Callable[[], bool]) -> Iterator[None]:
    """Run a function in a forked child, and check that it succeeded."""
    process = os.fork()
    if process == 0:
        good = False
        try:
            good = work()
        finally:
            os._exit(0 if good else 1)  # skip pytest's teardown
    try:
        yield
    finally:
        _, status = os.waitpid(process, 0)
    assert os.waitstatus_to_exitcode(status) == 0, "the child's part went wrong"


def put_and_read(cache: Cache, who: int, for_s: float = 1.0) -> bool:
    """Return whether every stored block reads back correctly. Each block repeats a single byte."""
    stored = []
    until = time.monotonic() + for_s
    while time.monotonic() < until:
        key = hashlib.sha256(b"%d %d %d" % (os.getpid(), who, len(stored))).digest()
        if cache.put([key], [bytes([who]) * BLOCK]) != [True]:
            return False
        stored.append(key)
    out = bytearray(BLOCK)
    return all(cache.get_into([key], [out]) == [True] and out == bytes([who]) * BLOCK for key in stored[-300:])


def test_parent_and_child_do_not_mix_responses_or_data(agent: AgentProcess) -> None:
    with AgentClient(agent.socket) as client:
        cache = client.open(LAYOUT)
        assert cache.put(new_keys(1), [bytes(BLOCK)]) == [True]
        with child(lambda: put_and_read(cache, 2)):
            assert put_and_read(cache, 1)


def test_child_works_after_fork_during_concurrent_calls(agent: AgentProcess) -> None:
    with AgentClient(agent.socket) as client:
        cache = client.open(LAYOUT)
        stop = threading.Event()

        def ask() -> None:
            while not stop.is_set():
                cache.get_into(new_keys(1), [bytearray(BLOCK)], deadline_ms=50)
                cache.put(new_keys(1), [bytes(BLOCK)])

        threads = [threading.Thread(target=ask) for _ in range(4)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(10):
                with child(lambda: put_and_read(cache, 3, 0.01)):
                    pass
        finally:
            stop.set()
            for thread in threads:
                thread.join()


def test_child_inherits_regions_but_not_jobs(agent: AgentProcess) -> None:
    with AgentClient(agent.socket) as client:
        cache = client.open(LAYOUT)
        fd = memfd.create("test-engine")
        os.ftruncate(fd, 4 * BLOCK)
        memory = mmap.mmap(fd, 4 * BLOCK)
        region = cache.map_region(fd, slots=4)
        keys = new_keys(2)
        memory[:BLOCK] = block_of(keys[0], BLOCK)
        memory[BLOCK : 2 * BLOCK] = block_of(keys[1], BLOCK)
        job = cache.store([keys[0]], region, [0])

        def store_and_load() -> bool:
            assert client.jobs_running == 0 and client.poll() == []
            assert cache.match(keys[1:]).local == 0  # connects
            cache.store([keys[1]], region, [1])
            [stored] = client.poll(10_000)
            cache.load([keys[1]], region, [2])
            [loaded] = client.poll(10_000)
            return stored.ok == loaded.ok == [True]

        with child(store_and_load):
            [result] = client.poll(10_000)
            assert (result.job_id, result.ok) == (job, [True])
        assert memory[2 * BLOCK : 3 * BLOCK] == block_of(keys[1], BLOCK)
        memory.close()
        os.close(fd)


def attached(agent: AgentProcess) -> int:
    return len(json.loads(agent.http("/v1/nodes")[1])["self"]["engines"])


def test_idle_child_retains_no_agent_resources(agent: AgentProcess) -> None:
    """The child keeps neither the parent's connection open nor an exited agent's arena mapped."""
    eventually(lambda: attached(agent) == 0, why="the agent sees the clients of earlier tests go")

    def mappings() -> set[str]:
        with open("/proc/self/maps", encoding="ascii") as maps:
            return {line for line in maps if "memfd:p2pkv" in line}

    of_earlier_tests = mappings()
    client = AgentClient(agent.socket)
    cache = client.open(LAYOUT)
    assert cache.put(new_keys(1), [bytes(BLOCK)]) == [True]
    told, tell = os.pipe()

    def wait() -> bool:
        inherited = mappings() - of_earlier_tests
        os.close(tell)
        os.read(told, 1)
        return not inherited

    with child(wait):
        os.close(told)
        try:
            assert attached(agent) == 1
            client.close()
            eventually(lambda: attached(agent) == 0, why="the agent sees the parent go")
        finally:
            os.close(tell)
