"""Tests that reads never return corrupt data while the owner evicts blocks and reuses their slots.

The mutation tests block a read between pinning and transfer, and reuse all of the owner's slots meanwhile. With leases
and checksums, the data is correct. Without leases, the checksum rejects it. Without either, corrupt data is delivered.
"""

from __future__ import annotations

import os
import random
import threading
import time

import pytest

from p2pkv.client.cache import Cache
from p2pkv.types import Status
from tests.cluster.agents import Cluster, eventually, make_layout, visible
from tests.cluster.blocked_transfers import MUTANT, WARM, blocked_transfer
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.proxy import Proxy
from tests.cluster.transports import NIXL, TCP, long, options

pytestmark = [pytest.mark.cluster]

BLOCK = 65_536
LAYOUT = make_layout(BLOCK)
READS = int(os.environ.get("P2PKV_TEST_READS", "30000"))
"""Total blocks to pull from the peer across both transports. ``p2pkv bench stress`` reads more, also in CI."""
BATCH = 48
HELD_UP = 256
PINNED = 'p2pkv_arena_used_bytes{use="pinned"}'


# --- mutation tests


def count_failed(statuses: list[Status]) -> int:
    """Count the blocks that failed, excluding misses, which occur when an unpinned block is evicted early."""
    return sum(status not in (Status.OK, Status.MISS) for status in statuses)


def read_while_every_slot_is_reused(
    cluster: Cluster, kind: str, *, owner_mutations: str = "", reader_mutations: str = ""
) -> tuple[list[Status], int, float, int]:
    """Block a 16 MiB read while the owner stores more new blocks than its arena holds.

    The read must be this large because up to 10 MiB may already be in socket buffers, where it cannot be overwritten.

    Return the statuses and the numbers of blocks that were delivered corrupt, rejected by the reader, and pinned when
    the overwriting began. The reader requests the unpinned remainder later.
    """

    def program(mutations: str) -> list[str] | None:
        return [MUTANT, mutations] if mutations else None

    patient = {"transport.stall_ms": 20_000, "transport.streams": 1, "transport.in_flight": "64MiB"}
    patient["pool.enabled"] = False  # or the lookup would keep the blocks from being evicted
    with Proxy() as proxy:
        advertised = {"peer.advertise": proxy.address} if kind == "tcp" else {}
        [owner] = cluster.start(
            1, capacity="40MiB", program=program(owner_mutations), **options(kind, **patient, **advertised)
        )
        proxy.target = owner.peer_port
        [reader] = cluster.start(
            1, capacity="40MiB", seeds=(proxy.address,), program=program(reader_mutations), **options(kind, **patient)
        )
        cluster.connected()
        writer, cache = owner.open(LAYOUT), reader.open(LAYOUT)
        warm = new_keys(WARM)  # warm up the connection, so that the next read needs no setup
        assert all(writer.put(warm, blocks_of(warm, BLOCK), deadline_ms=30_000))
        visible(cache, warm)
        assert all(cache.get_into(warm, [bytearray(BLOCK) for _ in warm], deadline_ms=10_000))
        keys = new_keys(HELD_UP)
        assert all(writer.put(keys, blocks_of(keys, BLOCK), deadline_ms=30_000))
        visible(cache, keys)
        out = [bytearray(BLOCK) for _ in keys]
        statuses: list[Status] = []
        others = [
            (some, blocks_of(some, BLOCK)) for some in (new_keys(64) for _ in range(15))
        ]  # built early: a short stall
        eventually(lambda: owner.metric("p2pkv_leases") == 0, 15.0, why="the previous read releases its lease")
        with blocked_transfer(kind, reader, proxy) as until_held_up:
            reading = threading.Thread(target=lambda: statuses.extend(cache.get_statuses(keys, out, 20_000)))
            reading.start()
            eventually(lambda: owner.metric("p2pkv_leases") > 0, why="the owner pins the blocks")
            assert until_held_up()
            held = int(owner.metric(PINNED)) // BLOCK
            for some, blocks in others:
                writer.put(some, blocks)
        reading.join(30)
        assert not reading.is_alive() and len(statuses) == HELD_UP
        wrong = sum(
            status is Status.OK and content != block_of(key, BLOCK)
            for key, status, content in zip(keys, statuses, out, strict=True)
        )
        lost = count_failed(statuses)
        eventually(lambda: reader.metric("p2pkv_rejected_blocks_total") >= lost, why="rejections are counted")
        rejected = reader.metric("p2pkv_rejected_blocks_total")
        assert owner.metric("p2pkv_evictions_total") > 100
        return statuses, wrong, rejected, held


@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_leased_blocks_stay_while_every_other_slot_is_reused(cluster: Cluster, kind: str) -> None:
    statuses, wrong, rejected, held = read_while_every_slot_is_reused(cluster, kind)
    assert statuses.count(Status.OK) >= held > 0
    assert (wrong, rejected) == (0, 0)


@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_checksum_rejects_overwritten_blocks_without_leases(cluster: Cluster, kind: str) -> None:
    statuses, wrong, rejected, _ = read_while_every_slot_is_reused(cluster, kind, owner_mutations="no-hold")
    assert wrong == 0
    assert rejected > 0
    assert count_failed(statuses) == rejected


@pytest.mark.parametrize("kind", [TCP, *long(NIXL)])
def test_corrupt_data_is_delivered_without_leases_or_checksums(cluster: Cluster, kind: str) -> None:
    """Prove that the two tests above would detect corruption."""
    statuses, wrong, _, _ = read_while_every_slot_is_reused(
        cluster, kind, owner_mutations="no-hold", reader_mutations="no-check"
    )
    assert wrong > 0
    assert not count_failed(statuses)


# --- stress test


class Churn(threading.Thread):
    """A thread that stores blocks continuously to force evictions, and tracks the most recent keys."""

    def __init__(self, cache: Cache, window: int) -> None:
        super().__init__(name="test-churn")
        self._cache = cache
        self._window = window
        self._keys: list[bytes] = []
        self.contents: dict[bytes, bytes] = {}  # recent blocks, cached for the reader's comparison
        self.stored = 0
        self.stopping = False
        self.failure: BaseException | None = None

    def run(self) -> None:
        try:
            while not self.stopping:
                keys = new_keys(16)
                blocks = blocks_of(keys, BLOCK)
                self.contents.update(zip(keys, blocks, strict=True))
                self.stored += sum(self._cache.put(keys, blocks))
                self._keys = [*self._keys, *keys][-self._window :]
                while len(self.contents) > 3 * self._window:
                    del self.contents[next(iter(self.contents))]
        except BaseException as error:
            self.failure = error

    def some(self, count: int, rng: random.Random) -> list[bytes]:
        """Sample recent keys of any age, including ones that are about to be evicted."""
        keys = self._keys
        return rng.sample(keys, min(count, len(keys)))


@pytest.mark.timeout(3_600 if READS > 200_000 else 240)
@pytest.mark.parametrize("kind", [TCP, NIXL])
def test_no_read_gives_a_wrong_byte_while_slots_are_reused(cluster: Cluster, kind: str) -> None:
    target = READS // 2
    [owner] = cluster.start(1, capacity="32MiB", **options(kind))
    [reader] = cluster.start(1, capacity="8MiB", seeds=(owner.address,), **options(kind))  # a small arena forces pulls
    cluster.connected()
    rng = random.Random(2)
    writer, cache = owner.open(LAYOUT), reader.open(LAYOUT)
    churn = Churn(writer, window=450)
    churn.start()
    delivered = wrong = 0
    out = [bytearray(BLOCK) for _ in range(BATCH)]
    started = time.monotonic()
    try:
        eventually(lambda: len(churn.some(BATCH, rng)) == BATCH, why="there is something to read")
        pulled = 0.0
        rounds = 0
        while pulled < target:
            rounds += 1
            keys = churn.some(BATCH, rng)
            for key, good, content in zip(keys, cache.get_into(keys, out, deadline_ms=2_000), out, strict=True):
                if good:
                    delivered += 1
                    wrong += content != (churn.contents.get(key) or block_of(key, BLOCK))
            if rounds % 50 == 0:
                pulled = reader.metric("p2pkv_pulled_blocks_total")
                assert churn.failure is None, churn.failure
    finally:
        churn.stopping = True
        churn.join(30)
    seconds = time.monotonic() - started
    rejected = reader.metric("p2pkv_rejected_blocks_total")
    evicted = owner.metric("p2pkv_evictions_total")
    print(
        f"{kind}: {pulled:.0f} blocks pulled, {delivered} delivered, {wrong} wrong, {rejected:.0f} rejected, "
        f"{evicted:.0f} evicted at the owner in {seconds:.1f} s"
    )
    assert wrong == 0
    assert rejected == 0, "a leased block was overwritten"
    assert evicted > target / 10
