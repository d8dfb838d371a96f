"""An S3 server behind a proxy that delays, holds or refuses the requests for blocks."""

from __future__ import annotations

import http.client
import mmap
import threading
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import Mock

import pytest
import xxhash

from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.store.shared import cloud, reader, room
from p2pkv.store.shared.blocks import NOTE, SharedStore
from p2pkv.store.shared.concurrency import READS, WRITES
from p2pkv.store.shared.urls import open_backend
from p2pkv.store.tier import RangeRead, ReadState, WriteOutcome, has_ended
from tests.cluster.agents import Cluster, eventually, make_layout, until, visible
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.storage.servers import BUCKET

SIZE = 16 << 10
SPACE = 7
PATIENCE_S = 60.0


class Proxy(ThreadingHTTPServer):
    """``fault`` receives the method and hash of a request for a block, and returns "head" or "body" to hold that part
    of the response until ``released`` is set, "refuse", or None.
    """

    request_queue_size = 256

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.target = target
        self.url = f"s3://{BUCKET}/{uuid.uuid4().hex}"
        self.fault: Callable[[str, bytes], str | None] = lambda method, key: None
        self.released = threading.Event()
        self.requests: list[tuple[str, bytes]] = []
        self.note_reads = 0
        self.is_old = False  # whether all blocks seem to have been written long ago

    def count(self, method: str) -> int:
        return Counter(sent for sent, _ in list(self.requests))[method]


class Handler(BaseHTTPRequestHandler):
    server: Proxy

    def answer(self) -> None:
        proxy = self.server
        sent = self.rfile.read(int(self.headers["content-length"] or 0))
        proxy.note_reads += self.command == "GET" and self.path.endswith(NOTE)
        fault = None
        if self.path.count("/") == 6:
            request = self.command, bytes.fromhex(self.path.rpartition("/")[2])
            proxy.requests.append(request)
            fault = proxy.fault(*request)
        if fault == "refuse":
            self.send_error(503)
            return
        if fault == "head":
            proxy.released.wait()
        with closing(http.client.HTTPConnection(proxy.target)) as server, suppress(ConnectionError):
            server.request(self.command, self.path, sent, dict(self.headers))
            response = server.getresponse()
            content = response.read()
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                is_backdated = proxy.is_old and name.lower() == "last-modified"
                self.send_header(name, "Wed, 01 Jan 2020 00:00:00 GMT" if is_backdated else value)
            self.end_headers()
            self.wfile.write(content[: len(content) // 2])
            if fault == "body":
                proxy.released.wait()
            self.wfile.write(content[len(content) // 2 :])

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = answer

    def log_message(self, *_: object) -> None: ...


@pytest.fixture
def proxy(s3: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    monkeypatch.setattr(cloud, "TIMEOUT_S", 10 * PATIENCE_S)  # the library must not repeat a request by itself
    monkeypatch.setattr(cloud, "RETRIES", 0)
    with Proxy(s3["AWS_ENDPOINT_URL"].removeprefix("http://")) as server:
        for name, value in (s3 | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}"}).items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.released.set()
        server.shutdown()


def write(store: SharedStore, key: bytes) -> bool:
    content = block_of(key, SIZE)
    return store.write(SPACE, key, memoryview(content), xxhash.xxh3_128_digest(content), lambda: True)


class Node:
    """An arena with a reader of the bucket."""

    def __init__(self, url: str) -> None:
        self.store = SharedStore(open_backend(url), block_bytes=lambda namespace: SIZE, is_new=lambda *block: True)
        self.memory = memoryview(mmap.mmap(-1, 128 * SIZE))
        self.core = DramStore(len(self.memory), extent_bytes=len(self.memory)).core
        self.core.open(SPACE, SIZE, SIZE)
        self.reader = reader.SharedReader(self.store, self.memory, threads=0)

    def stored(self, count: int) -> BlockRange:
        """Write new blocks to the bucket, and return empty slots for them."""
        keys = new_keys(count)
        assert all(write(self.store, key) for key in keys)
        return self.core.reserve_range(SPACE, keys, 0.0)[0]

    def start(self, slots: BlockRange) -> RangeRead:
        return self.reader.start(slots, b"\1" * len(slots), PATIENCE_S, lambda: None)

    async def expect(self, read: RangeRead, slots: BlockRange) -> None:
        await until(lambda: has_ended(read.poll()))
        assert set(read.poll()) == {ReadState.READ}
        assert all(self.memory[slot.offset :][:SIZE] == block_of(slot.key, SIZE) for slot in slots)


@pytest.fixture
async def node(proxy: Proxy) -> AsyncIterator[Node]:
    made = Node(proxy.url)
    yield made
    proxy.released.set()
    await made.reader.stop(PATIENCE_S)
    made.store.objects.close()


@pytest.mark.parametrize("held_range", [1, 2])
@pytest.mark.parametrize("part", ["head", "body"])
async def test_slow_object_is_requested_again_and_the_loser_leaves_its_slot_alone(
    node: Node, proxy: Proxy, part: str, held_range: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cloud, "RANGE_BYTES", SIZE // held_range)
    slots = node.stored(3)
    slow = ("GET", slots[1].key)
    proxy.fault = lambda *request: part if request == slow and proxy.requests.count(slow) == held_range else None
    await node.expect(node.start(slots), slots)
    node.memory[:] = bytes(len(node.memory))
    proxy.released.set()
    await node.reader.stop(PATIENCE_S)
    assert bytes(node.memory) == bytes(len(node.memory))
    assert node.store.counters.read_blocks == 3 and node.store.counters.repeated_requests
    assert not node.store.backoff.errors


async def test_block_stays_in_flight_if_only_its_hedges_fail(node: Node, proxy: Proxy, monkeypatch) -> None:
    monkeypatch.setattr(reader, "HEDGE_S_FIRST", 0.0)
    slots = node.stored(1)
    faults = iter(["body"])
    proxy.fault = lambda *request: next(faults, "refuse")
    read = node.start(slots)
    await until(lambda: proxy.count("GET") == 1 + reader.HEDGES_PER_BLOCK_MAX)
    assert read.poll() == bytes([ReadState.READING])
    proxy.released.set()
    await node.expect(read, slots)


async def test_range_that_outlives_its_failed_request_leaves_the_slot_alone(
    node: Node, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cloud, "RANGE_BYTES", SIZE // 2)
    slots = node.stored(1)
    ranges = node.store.objects._ranges
    with monkeypatch.context() as at_thread_limit:  # the executor raises an error, but keeps the job
        at_thread_limit.setattr(ranges, "_adjust_thread_count", Mock(side_effect=RuntimeError("no new thread")))
        read = node.start(slots)
        await until(lambda: read.poll() == bytes([ReadState.MISSING]))
    ranges.submit(lambda: None)
    ranges.shutdown()
    assert proxy.count("GET") >= 2
    assert not any(node.memory)


@pytest.mark.parametrize(("is_measured", "hedges"), [(True, reader.HEDGE_BURST), (False, 2)])
async def test_store_that_is_slow_overall_gets_the_oldest_blocks_and_few_hedges(
    node: Node, proxy: Proxy, is_measured: bool, hedges: int, monkeypatch
) -> None:
    if is_measured:
        node.reader.concurrency.on_transferred(SIZE, 0.001, 0.0)
    monkeypatch.setattr(reader, "HEDGE_S_FIRST", 0.0)
    first = node.stored(READS.blocks_min)
    second = node.stored(2)
    proxy.fault = lambda *request: "head"
    node.start(first)
    read = node.start(second)
    await until(lambda: proxy.count("GET") >= len(first) + hedges and len(node.reader._transfers) == len(first))
    assert not node.reader._take_overdue(time.monotonic() + 1_000)
    assert node.store.counters.repeated_requests == hedges
    assert set(read.poll()) == {ReadState.QUEUED}
    proxy.released.set()
    await node.expect(read, second)


async def test_throttled_reads_are_repeated_with_less_concurrency(node: Node, proxy: Proxy) -> None:
    slots = node.stored(2 * READS.blocks_min)
    node.reader.concurrency.on_transferred(SIZE, PATIENCE_S, 0.0)
    admitted = set(slots.hashes()[: READS.blocks_min])
    proxy.fault = lambda method, key: "head" if key in admitted or proxy.released.is_set() else "refuse"
    read = node.start(slots)
    await until(lambda: node.reader.concurrency.limit(SIZE) == READS.blocks_min)
    proxy.released.set()
    await node.expect(read, slots)
    assert not node.store.backoff.errors


async def test_failing_store_ends_a_read_and_pauses_the_tier(node: Node, proxy: Proxy) -> None:
    slots = node.core.reserve_range(SPACE, new_keys(100), 0.0)[0]
    node.reader.concurrency.on_transferred(SIZE, PATIENCE_S, 0.0)
    proxy.fault = lambda *request: "refuse"
    read = node.start(slots)
    await until(lambda: set(read.poll()) == {ReadState.MISSING})
    assert node.store.paused and proxy.count("GET") < 2 * len(slots)


async def test_write_fails_only_at_the_least_concurrency(node: Node, proxy: Proxy) -> None:
    slots = node.stored(1)
    node.core.commit_range(slots, bytes(16), 0.0)
    proxy.fault = lambda *request: "refuse"
    for _ in range(WRITES.blocks_min):
        node.store.write_concurrency.begin()
    assert node.store.write_range(slots, node.memory, 0.0) == bytes([WriteOutcome.POSTPONED])
    node.store.write_concurrency.end()
    assert node.store.write_range(slots, node.memory, 0.0) == bytes([WriteOutcome.FAILED])
    assert node.store.backoff.errors == 1


@pytest.mark.parametrize(("fresh_s", "stale_writes"), [(0.0, 0), (3_600.0, 9)])
def test_allowance_is_read_again_after_a_time_or_a_share_of_it(
    proxy: Proxy, fresh_s: float, stale_writes: int, monkeypatch
) -> None:
    monkeypatch.setattr(room, "FRESH_S", fresh_s)
    store = SharedStore(open_backend(proxy.url), block_bytes=lambda namespace: SIZE, bounded=True)
    room.write_note(store.objects, NOTE, after=None, used=0, capacity=330 * SIZE, nodes=1, block=SIZE)
    assert write(store, new_keys(1)[0])
    room.write_note(store.objects, NOTE, after=None, used=330 * SIZE, capacity=330 * SIZE, nodes=1, block=SIZE)
    assert [write(store, key) for key in new_keys(stale_writes + 1)] == [True] * stale_writes + [False]
    assert proxy.note_reads == 2


@pytest.mark.cluster
def test_default_agent_keeps_many_requests_in_flight(proxy: Proxy) -> None:
    keys = new_keys(64)
    together = 40
    settings = {"shared.url": proxy.url, "shared.write": "through", "peer.silence_ms": 60_000}

    def hold_until_many(method: str, key: bytes) -> str | None:
        if key == keys[0]:
            time.sleep(0.05)  # the store's latency
            return None
        if len({key for sent, key in list(proxy.requests) if sent == method}) > together:
            proxy.released.set()
        return "head"

    proxy.fault = hold_until_many
    with Cluster() as cluster:
        writer = cluster.launch(settings=settings).ready()
        eventually(lambda: writer.http("/readyz")[0] == 200, PATIENCE_S)
        cache = writer.open(make_layout(SIZE))
        assert all(cache.put(keys[:1], blocks_of(keys[:1], SIZE), deadline_ms=60_000))
        eventually(lambda: writer.metric("p2pkv_shared_written_blocks_total"), PATIENCE_S)
        # The agent knows the latency only once that write has ended.
        eventually(lambda: not writer.metric("p2pkv_shared_waiting_blocks"), PATIENCE_S)
        assert all(cache.put(keys[1:], blocks_of(keys[1:], SIZE), deadline_ms=60_000))
        eventually(lambda: writer.metric("p2pkv_shared_written_blocks_total") == len(keys), PATIENCE_S)
        assert writer.terminate() == 0
        assert (proxy.count("PUT"), proxy.count("HEAD")) == (len(keys), 0) and proxy.note_reads < together

        proxy.released.clear()
        cache = cluster.launch(settings=settings).ready().open(make_layout(SIZE))
        visible(cache, keys)
        blocks = [bytearray(SIZE) for _ in keys]
        assert all(cache.get_into(keys, blocks, 60_000)) and blocks == blocks_of(keys, SIZE)


@pytest.mark.cluster
def test_bodies_that_outlast_the_stall_timeout_are_awaited(proxy: Proxy) -> None:
    keys = new_keys(4)
    with Cluster() as cluster:
        writer = cluster.launch(settings={"shared.url": proxy.url, "shared.write": "through"}).ready()
        eventually(lambda: writer.http("/readyz")[0] == 200, PATIENCE_S)
        assert all(writer.open(make_layout(SIZE)).put(keys, blocks_of(keys, SIZE), deadline_ms=60_000))
        eventually(lambda: writer.metric("p2pkv_shared_written_blocks_total") == len(keys), PATIENCE_S)
        assert writer.terminate() == 0

        cache = (
            cluster.launch(settings={"shared.url": proxy.url, "peer.silence_ms": 3_000}).ready().open(make_layout(SIZE))
        )
        visible(cache, keys)
        proxy.fault = lambda *request: "body"
        threading.Timer(4.5, proxy.released.set).start()  # the time that the slow link takes
        blocks = [bytearray(SIZE) for _ in keys]
        assert all(cache.get_into(keys, blocks, 60_000))
        assert blocks == blocks_of(keys, SIZE)


@pytest.mark.cluster
def test_reading_the_end_of_an_old_prompt_renews_all_of_it_in_every_rank(proxy: Proxy) -> None:
    keys = new_keys(20)
    layouts = [make_layout(SIZE).replace(rank=rank, world=2) for rank in range(2)]
    with Cluster() as cluster:
        writer = cluster.launch(settings={"shared.url": proxy.url, "shared.write": "through"}).ready()
        eventually(lambda: writer.http("/readyz")[0] == 200, PATIENCE_S)
        for layout in layouts:
            assert all(writer.open(layout).put(keys, blocks_of(keys, SIZE), deadline_ms=60_000))
        eventually(lambda: writer.metric("p2pkv_shared_written_blocks_total") == 40, PATIENCE_S)
        assert writer.terminate() == 0

        agent = cluster.launch(settings={"shared.url": proxy.url}).ready()
        caches = [agent.open(layout) for layout in layouts]
        for cache in caches:
            visible(cache, keys)
        proxy.is_old = True
        assert all(caches[0].get_into(keys[15:], [bytearray(SIZE) for _ in range(5)], 60_000))
        eventually(lambda: all(proxy.requests.count(("PUT", key)) == 4 for key in keys), PATIENCE_S)
        blocks = [bytearray(SIZE) for _ in keys]
        assert all(caches[1].get_into(keys, blocks, 60_000)) and blocks == blocks_of(keys, SIZE)
        assert not agent.metric("p2pkv_shared_unrenewed_blocks_total")
