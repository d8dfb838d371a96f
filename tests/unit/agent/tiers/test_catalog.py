"""The order and the bounds of the block catalog. ``tests/vllm/test_node_events.py`` runs it with engines."""

import pytest

from p2pkv.agent.tiers import catalog
from p2pkv.index.hashing import pack_keys, unpack_keys
from p2pkv.types import Tier, namespace_salt
from p2pkv.wire.catalog import BATCH_BLOCKS, BATCH_BYTES, DescribedBlock, SyncCatalog

NAMESPACE = 7


class Node:
    """A catalog of one prompt, whose blocks are numbered from 0."""

    def __init__(self):
        self.now = 0.0
        self.tiers = {}
        self.catalog = catalog.BlockCatalog(lambda keys: [self.tiers.get(key, 0) for key in unpack_keys(keys)], 0)
        self.read()

    def describe(self, blocks, description=b"d"):
        described = [DescribedBlock(block, block - 1 if block else None, description) for block in blocks]
        self.catalog.sync(1, SyncCatalog(NAMESPACE, described, read=False), self.now)

    def announce(self, blocks, tier):
        keys = [block ^ namespace_salt(NAMESPACE) for block in blocks]
        self.tiers |= dict.fromkeys(keys, tier)
        self.catalog.on_announced(pack_keys(keys), self.now)

    def store(self, blocks, description=b"d"):
        self.announce(blocks, Tier.HBM)
        self.describe(blocks, description)

    def read(self):
        return self.catalog.sync(1, SyncCatalog(NAMESPACE, [], read=True), self.now)

    def changes(self):
        responses = [self.read()]
        while responses[-1].has_more:
            responses.append(self.read())
        return [(change.block, change.tier) for response in responses for change in response.changes]


def test_a_long_prompt_that_arrives_from_its_end_is_read_from_its_beginning():
    node = Node()
    blocks = range(12_500)
    node.describe(blocks)
    node.announce(reversed(blocks), Tier.SSD)
    assert node.changes() == [(block, Tier.SSD) for block in blocks]
    assert node.catalog.resyncs == node.catalog.dropped_blocks == 0


@pytest.mark.parametrize(("size_bytes", "expected"), [(1, BATCH_BLOCKS), (BATCH_BYTES // 16, 16)])
def test_a_response_is_bounded(size_bytes, expected):
    node = Node()
    node.store(range(2_000), bytes(size_bytes))
    assert len(node.read().changes) == expected


def test_the_snapshot_of_new_weights_does_not_walk_the_old_blocks():
    node = Node()
    node.store(range(2 * BATCH_BLOCKS))
    assert node.catalog.sync(2, SyncCatalog(NAMESPACE + 1, [], read=True), node.now).ends_snapshot


def test_tokens_are_forgotten_soon_after_their_block():
    node = Node()
    node.store(range(3))
    node.describe([3])  # never stored
    node.announce([2], Tier.GONE)
    node.catalog.tick(catalog.ABSENT_S - 1)
    assert len(node.catalog) == 4
    node.catalog.tick(catalog.ABSENT_S)
    assert len(node.catalog) == 2


def test_a_full_catalog_drops_disk_blocks_before_new_ones(monkeypatch):
    monkeypatch.setattr(catalog, "BUDGET_BYTES_MIN", 3 * (catalog.ENTRY_BYTES + 1))
    node = Node()
    node.store(range(3))
    node.announce([2], Tier.SSD)
    node.changes()
    node.store([10, 11])
    assert node.changes() == [(2, Tier.GONE), (10, Tier.DRAM)]
    assert node.catalog.dropped_blocks == 2


def test_a_slow_reader_gets_a_snapshot(monkeypatch):
    monkeypatch.setattr(catalog, "BEHIND_BLOCKS_MIN", 4)
    node = Node()
    node.store(range(5))
    node.announce([4], Tier.GONE)
    response = node.read()
    assert response.starts_snapshot
    assert response.ends_snapshot
    assert [change.block for change in response.changes] == [0, 1, 2, 3]
    assert node.catalog.resyncs == 1


def test_a_full_catalog_reuses_the_memory_of_evicted_blocks_first(monkeypatch):
    monkeypatch.setattr(catalog, "BUDGET_BYTES_MIN", 4 * (catalog.ENTRY_BYTES + 1))
    node = Node()
    node.store(range(3))
    node.announce([1], Tier.SSD)
    node.announce([2], Tier.GONE)
    node.changes()
    node.now += 10
    node.describe([10])  # its page is published later
    node.store([11])
    assert node.catalog.dropped_blocks == 0
    node.store([12])
    node.announce([10], Tier.HBM)
    assert set(node.changes()) == {(1, Tier.GONE), (10, Tier.DRAM), (11, Tier.DRAM), (12, Tier.DRAM)}


def test_a_reader_that_gains_on_a_busy_node_keeps_its_snapshot(monkeypatch):
    monkeypatch.setattr(catalog, "BEHIND_BLOCKS_MIN", BATCH_BLOCKS)
    node = Node()
    stored = 16 * BATCH_BLOCKS
    node.store(range(stored))
    for _ in range(40):
        if not node.read().has_more:
            break
        node.store(range(stored, stored + BATCH_BLOCKS // 2))
        stored += BATCH_BLOCKS // 2
    assert node.catalog.resyncs == 1
    assert not node.changes()
    node.announce(range(stored // 2), Tier.SSD)  # the snapshot no longer excuses a backlog
    assert any(node.read().starts_snapshot for _ in range(8))


def test_a_tick_leaves_a_backlog_to_engines_that_poll(monkeypatch):
    monkeypatch.setattr(catalog, "STEP_KEYS", 1)
    node = Node()
    node.describe(range(3 * catalog.TICK_STEPS))
    node.now += catalog.ABSENT_S
    for _ in range(catalog.TICK_STEPS):
        node.read()
    node.catalog.tick(node.now)
    assert len(node.catalog) == 2 * catalog.TICK_STEPS
    node.catalog.tick(node.now)
    assert len(node.catalog) == catalog.TICK_STEPS
