"""Reads that the ranks of a replica share, on a real store with a fetcher that the test controls."""

import asyncio
import time

import pytest

from p2pkv.agent.cache import rendezvous
from p2pkv.agent.cache.pins import PinRequest, SharedGet
from p2pkv.agent.cache.stats import Counted
from p2pkv.fetch.destination import Fetched
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.types import Status
from p2pkv.wire.fields import pack_hashes
from tests.unit.agent.cache.service_bench import KEYS, SIZE


class Replica:
    """Three ranks, which record the bytes of the blocks that they are given."""

    def __init__(self, bench):
        self.bench, self.reads, self.in_flight = bench, 0, set()
        self.rendezvous = rendezvous.Rendezvous(["0", "1", "2"])
        self.blocks, self.leases = [{}, {}, {}], [[], [], []]

    def pin(self, rank, keys=KEYS, deadline_s=600.0):
        service, namespace = self.bench.service, self.bench.namespace

        def respond(settled, more):
            self.leases[rank].append(settled.lease)
            for at, offset in zip(settled.positions, memoryview(settled.offsets).cast("Q"), strict=False):
                self.blocks[rank][keys[at]] = bytes(self.bench.arena.view(offset, SIZE))

        def create(ranks):
            self.reads += 1
            return SharedGet(service, Chain.of(namespace, keys), deadline_s, 99)

        counted = Counted.NOTHING if rank else Counted.BLOCKS
        options = {"lease_ttl_s": 30.0, "counted": counted, "wait_for_room": True, "on_done": self.in_flight.remove}
        self.in_flight.add(request := PinRequest(service, deadline_s, rank + 1, respond=respond, **options))
        self.rendezvous.join(str(rank), namespace, pack_hashes(keys), request, create)
        return request

    def put(self, keys=KEYS):
        return {key: self.bench.put(key) for key in keys}

    def release(self, rank):
        """Release a rank's leases, and return the number of blocks that stay pinned."""
        while self.leases[rank]:
            assert self.bench.store.release(self.leases[rank].pop(), time.monotonic(), rank + 1)
        return self.bench.store.stats().pinned_bytes // SIZE


@pytest.fixture
def replica(bench, monkeypatch):
    monkeypatch.setattr(rendezvous, "JOIN_S", 600.0)
    return Replica(bench)


async def test_ranks_share_one_read_and_release_independently(replica):
    contents = replica.put()
    replica.pin(2)
    replica.release(2)
    replica.pin(0)
    replica.pin(1)
    assert (replica.reads, replica.blocks, replica.in_flight) == (1, [contents] * 3, set())
    assert [replica.release(0), replica.release(1)] == [4, 0]
    assert replica.bench.service.stats.totals().hits_local == 4


async def test_requests_that_only_end_alike_are_not_shared(replica):
    contents = replica.put([b"a" * 16, b"b" * 16, *KEYS])
    replica.pin(0, [b"a" * 16, *KEYS])
    replica.pin(1, [b"b" * 16, *KEYS])
    assert replica.blocks[1][b"b" * 16] == contents[b"b" * 16]


async def test_fetch_continues_until_its_last_rank_is_gone(replica, bench):
    contents = replica.put(KEYS[:1])
    first, second = replica.pin(0), replica.pin(1)
    first.cancel()
    assert not bench.fetcher.cancelled.is_set()
    contents |= replica.put(KEYS[1:3])
    bench.bring(Fetched(Ranges.span(1, 3), Status.OK, False))
    assert replica.blocks[1] == contents
    second.cancel()
    assert bench.fetcher.cancelled.is_set()
    assert [replica.release(1), replica.release(0)] == [1, 0]
    bench.fetcher.end.set()
    while replica.in_flight:
        await asyncio.sleep(0)


async def test_missing_ranks_pin_nothing_for_long_and_share_a_second_read(replica, monkeypatch):
    monkeypatch.setattr(rendezvous, "JOIN_S", 0.0)
    contents = replica.put()
    replica.pin(0)
    while replica.release(0):
        await asyncio.sleep(0)
    replica.pin(1)
    replica.pin(2)
    assert (replica.reads, replica.blocks) == (2, [contents] * 3)
    assert [replica.release(1), replica.release(2)] == [4, 0]


async def test_rank_pins_again_after_the_shared_lease_has_expired(replica, bench):
    replica.put()
    replica.pin(0)
    bench.store.expire(time.monotonic() + 600)
    bench.store.delete_range(bench.namespace, KEYS)
    replica.put([b"x" * 16])
    contents = replica.put()
    replica.pin(1)
    assert replica.blocks[1] == contents


async def test_miss_is_not_kept_for_later_ranks(replica):
    replica.pin(0, keys := [b"x" * 16])
    contents = replica.put(keys)
    replica.pin(1, keys)
    assert replica.blocks[:2] == [{}, contents]


async def test_incomplete_requests_are_bounded(replica, monkeypatch):
    monkeypatch.setattr(rendezvous, "REQUESTS_MAX", 2)
    for key in replica.put():
        replica.pin(0, [key])
    assert replica.release(0) == 2


@pytest.mark.parametrize("deadlines_s", [(60.0, 600.0), (600.0, 60.0)])
async def test_each_rank_times_out_at_its_own_deadline(replica, bench, deadlines_s):
    fetches = {}
    for rank, deadline_s in enumerate(deadlines_s):
        replica.pin(rank, deadline_s=deadline_s)
        fetches[deadline_s] = bench.fetcher.on_fetched
    fetches[60.0](Fetched(Ranges.span(0, 4), Status.TIMEOUT, False))
    assert replica.leases[:2] == [[0] if each == 60.0 else [] for each in deadlines_s]
    contents = replica.put()
    fetches[600.0](Fetched(Ranges.span(0, 4), Status.OK, False))
    assert replica.blocks[:2] == [{} if each == 60.0 else contents for each in deadlines_s]
    bench.fetcher.end.set()
    while replica.in_flight:
        await asyncio.sleep(0)
