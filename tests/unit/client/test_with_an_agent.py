"""The client against a real agent: data integrity, layouts, jobs and concurrency."""

from __future__ import annotations

import gc
import mmap
import os
import random
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

import msgspec
import numpy as np
import pytest

from p2pkv import memfd
from p2pkv.client import AgentClient, JobResult, Status
from p2pkv.client.connection import Connection
from p2pkv.client.region import Staging
from p2pkv.errors import AgentUnavailable, InvalidArgument, LayoutMismatch, P2PKVError
from p2pkv.wire.engine import Store
from tests.cluster.agents import FOREVER_MS, AgentProcess, Cluster, eventually, make_layout, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys

pytestmark = [pytest.mark.cluster]

BLOCK = 65_536
LAYOUT = make_layout(BLOCK)


@pytest.fixture(scope="module")
def agent() -> Iterator[AgentProcess]:
    with Cluster() as cluster:
        yield cluster.start(1, http_on=False)[0]


@pytest.fixture
def client(agent: AgentProcess) -> Iterator[AgentClient]:
    with AgentClient(agent.socket) as made:
        yield made


def test_job_burst_is_accepted_before_agent_reads(agent: AgentProcess, client: AgentClient) -> None:
    """One engine step looks up many long prompts, and any rejected lookup would be recomputed."""
    cache, keys = client.open(LAYOUT), new_keys(60)
    agent.stop_tree()
    try:
        jobs = {cache.submit_match(keys, deadline_ms=30_000) for _ in range(80)}
    finally:
        agent.continue_tree()
    while jobs:
        results = client.poll(30_000)
        assert results and not any(result.error for result in results)
        jobs -= {result.job_id for result in results}


def test_every_kind_of_buffer_round_trips_bit_for_bit(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    contents = blocks_of(keys := new_keys(5), BLOCK)
    sources = [
        bytearray(contents[0]),
        contents[1],
        memoryview(contents[2]),
        np.frombuffer(contents[3], np.float32).reshape(128, 128).copy(),
        np.frombuffer(contents[4], np.uint16).copy(),
    ]
    assert cache.put(keys, sources) == [True] * 5
    mapping = mmap.mmap(-1, BLOCK)
    targets = [bytearray(BLOCK), np.zeros((64, 256), np.float32), memoryview(bytearray(BLOCK)), mapping,
               np.zeros(BLOCK, np.int8)]  # fmt: skip
    assert cache.get_into(keys, targets) == [True] * 5
    assert [bytes(memoryview(target).cast("B")) if not isinstance(target, np.ndarray) else target.tobytes()
            for target in targets] == contents  # fmt: skip


def test_buffers_accept_any_item_type_and_keys_any_bytes(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    keys = new_keys(1)
    assert cache.put(keys, [content := os.urandom(BLOCK)]) == [True]
    same: list[Any] = [keys[0], bytearray(keys[0]), memoryview(keys[0]), np.frombuffer(keys[0], np.uint64)]
    for items in (">f4", "M8[s]", "V16", "S4", "c16", "?", [("a", "i4"), ("b", ">f8"), ("c", "i4")]):
        target = np.zeros(BLOCK // np.dtype(items).itemsize, items)
        assert cache.get_into([same[0]], [target]) == [True] and target.tobytes() == content
        assert cache.put([key := new_keys(1)[0]], [target]) == [True]
        back = bytearray(BLOCK)
        assert cache.get_into([key], [back]) == [True] and back == content
        same.append(same.pop(0))
    assert client.connected


def test_default_deadline_comes_from_agent(cluster: Cluster) -> None:
    agent, holder = cluster.start(2, settings={"transport.deadline_ms": 300, "peer.silence_ms": FOREVER_MS})
    keys = new_keys(1)
    cache = agent.open(LAYOUT)
    assert holder.open(LAYOUT).put(keys, [bytes(BLOCK)]) == [True]
    visible(cache, keys)
    holder.stop_tree()
    assert cache.get_statuses(keys, [bytearray(BLOCK)]) == [Status.TIMEOUT]


def test_torch_tensors_round_trip_whatever_their_type(client: AgentClient) -> None:
    torch = pytest.importorskip("torch", reason="TORCH IS NOT INSTALLED: tensors are not tested")
    cache = client.open(LAYOUT)
    keys = new_keys(3)
    brain = torch.randn(BLOCK // 2).to(torch.bfloat16)
    tensors = [brain, torch.randn(BLOCK // 4), torch.zeros(BLOCK, dtype=torch.int8)]
    assert cache.put(keys, tensors) == [True] * 3
    out = [torch.empty_like(tensor) for tensor in tensors]
    assert cache.get_into(keys, out) == [True] * 3
    assert all(torch.equal(a, b) for a, b in zip(tensors, out, strict=True))


@pytest.mark.parametrize("block_bytes", [1, 13, 4096, 4097, 1 << 20, (5 << 20) + 13])
def test_blocks_of_any_size_round_trip(client: AgentClient, block_bytes: int) -> None:
    cache = client.open(make_layout(block_bytes))
    keys = new_keys(3)
    assert cache.put(keys, blocks_of(keys, block_bytes)) == [True] * 3
    out = [bytearray(block_bytes) for _ in keys]
    assert cache.get_into(keys, out) == [True] * 3
    assert out == blocks_of(keys, block_bytes)


def test_put_larger_than_staging_buffer_is_batched(client: AgentClient) -> None:
    layout = make_layout(3 << 20)
    cache = client.open(layout)
    keys = new_keys(14)  # 42 MiB through a 32 MiB buffer
    assert cache.put(keys, blocks_of(keys, layout.block_bytes)) == [True] * 14
    out = [bytearray(layout.block_bytes) for _ in keys[-4:]]
    assert cache.get_into(keys[-4:], out) == [True] * 4
    assert out == blocks_of(keys[-4:], layout.block_bytes)


def test_timed_out_puts_leak_no_regions(cluster: Cluster) -> None:
    agent = cluster.start(1, settings={"engine.regions_max": 2})[0]
    cache = agent.open(LAYOUT)
    assert cache.put(new_keys(1), [bytes(BLOCK)]) == [True]
    agent.stop_tree()
    for _ in range(4):
        assert cache.put(new_keys(1), [bytes(BLOCK)], deadline_ms=10) == [False]
    agent.continue_tree()
    assert cache.put(new_keys(1), [bytes(BLOCK)], deadline_ms=20_000) == [True]


def test_staging_buffer_is_not_reused_after_interrupted_put(
    client: AgentClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent may still be reading the old staging buffer."""
    cache, request = client.open(LAYOUT), Connection.request

    def interrupted(self: Connection, message: msgspec.Struct, kind: Any, **rest: Any) -> msgspec.Struct:
        if isinstance(message, Store):
            raise KeyboardInterrupt
        return request(self, message, kind, **rest)

    with monkeypatch.context() as patch:
        patch.setattr(Connection, "request", interrupted)
        with pytest.raises(KeyboardInterrupt):
            cache.put(new_keys(1), [b"1" * BLOCK])
    (staging,) = client.staging.values()
    assert isinstance(staging, Staging)
    memory = staging._memory
    assert cache.put(new_keys(1), [b"2" * BLOCK]) == [True]
    assert memory[:BLOCK] == b"1" * BLOCK


def test_after_protocol_error_load_is_lost_only_once_agent_finishes(cluster: Cluster) -> None:
    """Until it finishes, the agent may write into the engine's memory."""
    agent = cluster.start(1)[0]
    with AgentClient(agent.socket) as client:
        cache = client.open(LAYOUT)
        [key] = new_keys(1)
        assert cache.put([key], [block_of(key, BLOCK)]) == [True]
        fd = memfd.create("test-engine")
        os.ftruncate(fd, BLOCK)
        region = cache.map_region(fd, slots=1)
        agent.stop_tree()
        cache.load([key], region, [0], deadline_ms=60_000)
        assert client.live is not None
        client.live.mark_broken("as if it had said nonsense")
        assert cache.get_statuses(new_keys(1), [bytearray(BLOCK)]) == [Status.LOST]
        assert client.poll(100) == [] and client.jobs_running == 1
        agent.continue_tree()
        [loaded] = client.poll(20_000)
        assert loaded.lost and client.jobs_running == 0
        eventually(lambda: cache.get_into([key], [bytearray(BLOCK)]) == [True], why="the client has connected again")
        os.close(fd)


def test_a_block_is_written_once(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    [key] = new_keys(1)
    assert cache.put([key], [b"\x01" * BLOCK]) == [True]
    assert cache.put([key], [b"\x02" * BLOCK]) == [True], "it is there"
    out = bytearray(BLOCK)
    assert cache.get_into([key], [out]) == [True]
    assert out == b"\x01" * BLOCK


def test_duplicate_key_is_reported_stored_twice(client: AgentClient) -> None:
    """``put`` returns True for every key whose block is stored afterwards."""
    cache = client.open(LAYOUT)
    [key] = new_keys(1)
    content = block_of(key, BLOCK)
    cache.put([key, key], [content, content])
    out = [bytearray(BLOCK), bytearray(BLOCK)]
    assert cache.get_into([key, key], out) == [True, True]
    assert out == [content, content]


def test_match_counts_prefix_and_reports_blocks_after_gap(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    keys = new_keys(6)
    held = [keys[i] for i in (0, 1, 3, 5)]
    assert all(cache.put(held, blocks_of(held, BLOCK), deadline_ms=30_000))
    match = cache.match(keys)
    assert (match.local, match.anywhere) == (2, 2)
    assert match.present == ["local", "local", None, "local", None, "local"]
    assert cache.match([]).local == 0


def test_misses_do_not_affect_adjacent_blocks(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    keys = new_keys(4)
    assert all(cache.put(keys[::2], blocks_of(keys[::2], BLOCK), deadline_ms=30_000))
    out = [bytearray(BLOCK) for _ in keys]
    assert cache.get_statuses(keys, out) == [Status.OK, Status.MISS, Status.OK, Status.MISS]
    assert out[::2] == blocks_of(keys[::2], BLOCK)


def test_layout_conflict_names_differing_field(client: AgentClient) -> None:
    first = make_layout(BLOCK, model="conflict")
    client.open(first)
    with pytest.raises(LayoutMismatch) as caught:
        client.open(make_layout(BLOCK, model="conflict", block_tokens=32))
    assert caught.value.fields == ("block_tokens",)
    with pytest.raises(LayoutMismatch) as caught:
        client.open(make_layout(2 * BLOCK, model="conflict", order="HND"))
    assert set(caught.value.fields) == {"block_bytes", "order"}
    assert client.open(make_layout(BLOCK, model="conflict", tenant="other")).namespace != first.namespace


def test_block_larger_than_arena_is_rejected_and_client_survives(client: AgentClient) -> None:
    with pytest.raises(P2PKVError):
        client.open(make_layout(100 << 20))
    assert client.open(LAYOUT).match(new_keys(1)).local == 0


def test_tenants_are_isolated(client: AgentClient) -> None:
    one, other = client.open(make_layout(BLOCK, tenant="a")), client.open(make_layout(BLOCK, tenant="b"))
    [key] = new_keys(1)
    assert one.put([key], [block_of(key, BLOCK)]) == [True]
    assert other.match([key]).anywhere == 0
    assert other.get_into([key], [bytearray(BLOCK)]) == [False]


def test_undersized_region_is_rejected(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    fd = memfd.create("small")
    os.ftruncate(fd, BLOCK)
    try:
        with pytest.raises(InvalidArgument):
            cache.map_region(fd, slots=2)
        with pytest.raises(InvalidArgument):
            cache.map_region(fd, slots=1, slot_bytes=BLOCK - 1)
        region = cache.map_region(fd, slots=1)
        with pytest.raises(InvalidArgument):
            cache.store(new_keys(2), region, [0])
        job = cache.store(new_keys(1), region, [1])
        [result] = eventually(lambda: client.poll(100), why="the job ends")
        assert result.job_id == job and result.ok == [False] and result.error
        region.unmap()
    finally:
        os.close(fd)


def test_a_region_may_lie_in_several_files(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    counts = [2, 3, 1]
    files = [memfd.create(f"part-{n}") for n in range(len(counts))]
    for fd, count in zip(files, counts, strict=True):
        os.ftruncate(fd, count * BLOCK)
    keys = new_keys(sum(counts))
    os.pwrite(files[0], b"".join(blocks_of(keys[:2], BLOCK)), 0)
    os.pwrite(files[1], b"".join(blocks_of(keys[2:5], BLOCK)), 0)
    os.pwrite(files[2], block_of(keys[5], BLOCK), 0)
    region = cache.map_region(files[0], slots=counts[0], more=list(zip(files[1:], counts[1:], strict=True)))
    cache.store(keys, region, range(6))
    [stored] = eventually(lambda: client.poll(100), why="the store ends")
    assert stored.ok == [True] * 6
    cache.load(keys, region, [5, 4, 3, 2, 1, 0])
    [loaded] = eventually(lambda: client.poll(100), why="the load ends")
    assert loaded.ok == [True] * 6
    contents = b"".join(os.pread(fd, count * BLOCK, 0) for fd, count in zip(files, counts, strict=True))
    assert contents == b"".join(blocks_of(keys[::-1], BLOCK))
    region.unmap()
    for fd in files:
        os.close(fd)


@pytest.fixture
def roomy_client() -> Iterator[AgentClient]:
    """A client of a new agent, whose arena is large enough that the test's blocks are never evicted."""
    with Cluster() as cluster, AgentClient(cluster.start(1, http_on=False, capacity="128MiB")[0].socket) as made:
        yield made


def test_eight_threads_share_one_client(roomy_client: AgentClient) -> None:
    """Run puts, gets, matches and jobs concurrently, and verify every byte."""
    client = roomy_client
    cache = client.open(LAYOUT)
    fd = memfd.create("region")
    os.ftruncate(fd, 16 * BLOCK)
    memory = mmap.mmap(fd, 16 * BLOCK)
    region = cache.map_region(fd, slots=16)
    stable = new_keys(32)
    assert all(cache.put(stable, blocks_of(stable, BLOCK), deadline_ms=30_000))
    failures: list[BaseException] = []
    jobs_wanted: set[int] = set()
    jobs_lock = threading.Lock()
    results = []

    def work(number: int) -> None:
        rng = random.Random(number)
        slots = [2 * number, 2 * number + 1]
        try:
            for round_number in range(40):
                keys = new_keys(3)
                assert cache.put(keys, blocks_of(keys, BLOCK)) == [True] * 3
                wanted = [*keys, *rng.sample(stable, 3)]
                out = [bytearray(BLOCK) for _ in wanted]
                for key, good, content in zip(wanted, cache.get_into(wanted, out, deadline_ms=5_000), out, strict=True):
                    assert not good or content == block_of(key, BLOCK), "WRONG BYTES"
                assert cache.match(keys).local <= 3
                if round_number % 10 == 0:
                    with jobs_lock:
                        jobs_wanted.add(cache.load(rng.sample(stable, 2), region, slots, 30_000))
                        results.extend(client.poll())
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(90)
    assert not failures, failures
    eventually(lambda: results.extend(client.poll(50)) or jobs_wanted <= {r.job_id for r in results}, why="jobs end")
    assert [result for result in results if result.ok != [True, True]] == []
    region.unmap()
    memory.close()
    os.close(fd)


def test_poll_returns_result_read_by_another_thread(client: AgentClient) -> None:
    cache = client.open(LAYOUT)
    take = client.jobs.take

    def take_before_another_thread_reads() -> list[JobResult]:
        results = take()
        if not results:
            reader = threading.Thread(target=cache.match, args=(new_keys(1),))  # answered after the job
            reader.start()
            reader.join()
        return results

    with mock.patch.object(client.jobs, "take", take_before_another_thread_reads):
        for _ in range(5):
            job = cache.submit_match(new_keys(1))
            assert [result.job_id for result in client.poll(FOREVER_MS)] == [job]


def test_closed_client_releases_descriptors_without_gc(agent: AgentProcess) -> None:
    """Otherwise a process that restarts its engine repeatedly would run out of descriptors."""
    keys = new_keys(2)
    before: list[str] = []
    gc.collect()
    gc.disable()
    try:
        for _ in range(3):
            before = before or _descriptors()
            client = AgentClient(agent.socket)
            cache = client.open(LAYOUT)
            assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
            assert all(cache.get_into(keys, [bytearray(BLOCK), bytearray(BLOCK)], deadline_ms=30_000))
            client.close()
            assert _descriptors() == before
        with pytest.raises(AgentUnavailable):
            cache.match(keys)
    finally:
        gc.enable()


def _descriptors() -> list[str]:
    names = (f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd"))
    return sorted(os.readlink(name) for name in names if os.path.exists(name))


def test_close_is_safe_during_concurrent_calls(agent: AgentProcess) -> None:
    """Every call returns a result or raises a typed error, and none hangs."""
    for _ in range(5):
        client = AgentClient(agent.socket)
        cache = client.open(LAYOUT)
        keys = new_keys(2)
        assert all(cache.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
        unexpected: list[BaseException] = []

        def read(cache: object = cache, keys: list[bytes] = keys, unexpected: list[BaseException] = unexpected) -> None:
            try:
                for _ in range(200):
                    out = [bytearray(BLOCK) for _ in keys]
                    for key, good, content in zip(keys, cache.get_into(keys, out), out, strict=True):  # type: ignore[attr-defined]
                        assert not good or content == block_of(key, BLOCK)
            except P2PKVError:
                pass
            except BaseException as error:
                unexpected.append(error)

        threads = [threading.Thread(target=read) for _ in range(3)]
        for thread in threads:
            thread.start()
        client.close()
        for thread in threads:
            thread.join(30)
            assert not thread.is_alive()
        assert not unexpected, unexpected


LIGHT = """
import os, sys
for name in ("asyncio", "fastapi", "nixl", "numpy", "torch", "uvloop", "zeroconf"):
    assert name not in sys.modules, name
    sys.modules[name] = None  # whoever imports it now gets an ImportError
from p2pkv import memfd
from p2pkv.client import AgentClient, Layout
from p2pkv.errors import LayoutMismatch

layout = Layout(model="light", revision="r", kv_dtype="uint8", block_tokens=16, block_bytes=4096)
keys, blocks = [os.urandom(32) for _ in range(3)], [os.urandom(4096) for _ in range(3)]
with AgentClient(sys.argv[1]) as client:
    cache = client.open(layout)
    assert cache.namespace == layout.namespace
    try:
        client.open(layout.replace(order="HND"))
        raise SystemExit("no mismatch")
    except LayoutMismatch as error:
        assert error.fields == ("order",)
    assert cache.put(keys, blocks) == [True] * 3
    out = [bytearray(4096) for _ in range(3)]
    assert cache.get_into(keys, out) == [True] * 3 and out == blocks
    assert cache.get_into([bytes(32)], out[:1]) == [False]
    match = cache.match(keys)
    assert match.local == 3 and match.present == ["local"] * 3 and len(match.nodes) == 1
    fd = memfd.create("light")
    os.ftruncate(fd, 3 * 4096)
    region = cache.map_region(fd, slots=3)
    os.close(fd)
    cache.store([bytes(32)], region, [0])
    cache.load(keys, region, [0, 1, 2])
    cache.submit_match(keys)
    results = []
    while len(results) < 3:
        results += client.poll(1_000)
    assert all(all(result.ok) for result in results), results
    region.unmap()
"""


def test_client_calls_import_no_heavy_modules(agent: AgentProcess) -> None:
    done = subprocess.run([sys.executable, "-c", LIGHT, agent.socket], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
