"""Infers computed tokens from lookups and reads. A block is local (L), at a peer (P), too slow (S) or missing (-)."""

from __future__ import annotations

import pytest

from p2pkv.agent.misses import lookups
from p2pkv.index.chain import Chain
from p2pkv.types import Status
from p2pkv.wire.engine import Matched
from tests.unit.agent.misses.counted_cell import Cell

PROMPT = Chain.of(2, [bytes([n]) * 32 for n in range(16)])
STATUSES = {"L": Status.OK, "P": Status.OK, "S": Status.RECOMPUTE, "-": Status.MISS}


class Node(Cell):
    def __init__(self):
        super().__init__()
        self.lookups = lookups.UnreportedLookups(self.counter, lambda: self.now)

    def look_up(self, blocks, first=0, client=1, own_blocks=0, **options):
        present = bytes("LP".find(each) + 1 for each in blocks)
        statuses = bytes(map(STATUSES.get, blocks)) if "S" in blocks else b""
        found = Matched(present, 0, (present + b"\0").index(0), [], statuses)
        self.lookups.on_lookup(client, PROMPT[first : first + len(blocks)], found, 1, own_blocks, **options)

    def read(self, blocks, first=0):
        self.lookups.on_read_failed(PROMPT[first : first + len(blocks)], bytes(map(STATUSES.get, blocks)))

    @property
    def prompt_tokens(self):
        return self.counter.totals().prompt_tokens


@pytest.mark.parametrize(
    ("blocks", "computed"),
    [
        ("LLPP", {}),
        ("LP---", {"new": 3}),
        ("L-LP-", {"new": 2, "gap": 2}),
        ("LSSL", {"slow_fetch": 3}),
        ("LSS-SL", {"slow_fetch": 2, "new": 1, "gap": 2}),
    ],
)
def test_every_block_after_the_prefix_has_one_cause(blocks, computed):
    (node := Node()).look_up(blocks)
    assert (node.computed(), node.prompt_tokens) == (computed, len(blocks))


def test_polls_count_once_but_later_requests_count_again():
    node = Node()
    for client in 1, 1, 2:
        node.look_up("L--", client=client)
    assert (node.computed(), node.prompt_tokens) == ({"new": 2}, 3)
    node.lookups.on_store(PROMPT[1:3])
    node.look_up("L--")
    node.wait(lookups.POLL_S)
    node.look_up("L--")
    assert node.computed() == {"new": 2, "not_stored": 4}


def test_hits_count_per_request_and_not_per_rank():
    node = Node()
    for _ in range(2):
        for client in 1, 2, 1, 2:
            node.look_up("PPP", client=client)
        node.lookups.on_read(PROMPT[:3].keys)
    assert node.prompt_tokens == 6


def test_shared_first_batch_counts_once_per_request():
    node = Node()
    for reads, rest in enumerate(["-", "--", "-", "--"]):
        node.look_up("LLLL", read_stamp=reads, more=True)
        node.look_up(rest, 4)
    assert node.prompt_tokens == 5 + 6


def test_batches_after_a_miss_are_behind_a_gap():
    node = Node()
    for first, blocks in (0, "LL"), (2, "L-"), (4, "LL"), (6, "L-"):
        node.look_up(blocks, first)
    assert node.computed() == {"new": 2, "gap": 3}


def test_hit_in_the_engines_own_cache_counts_once():
    node = Node()
    node.look_up("LL", 4, own_blocks=4)
    node.look_up("L-", 6, own_blocks=6)
    assert (node.computed(), node.prompt_tokens) == ({"new": 1}, 8)


def test_failed_reads_of_several_ranks_count_each_block_once():
    node = Node()
    node.look_up("PPPP")  # an earlier turn
    node.look_up("PPPPPL--")
    node.read("PP--P")
    node.read("PP---")
    assert node.computed() == {"new": 2, "fetch_failed": 2, "unused": 2}
    node.read("PSSSS")
    assert node.computed() == {"new": 2, "fetch_failed": 2, "unused": 2, "slow_fetch": 1}


def test_read_of_blocks_that_the_lookup_missed_counts_nothing():
    node = Node()
    node.look_up("L--")
    node.read("L--")
    node.read("--", first=8)
    assert node.computed() == {"new": 2}


@pytest.mark.parametrize(("limit", "value"), [("LOOKUPS_MAX", 1), ("BLOCKS_MAX", 5), ("READ_S", 1)])
def test_old_lookups_are_forgotten(monkeypatch, limit, value):
    monkeypatch.setattr(lookups, limit, value)
    node = Node()
    node.look_up("PPPP")
    node.wait(2)
    node.look_up("PP", 8)
    node.read("----")
    node.read("--", 8)
    assert node.computed() == {"fetch_failed": 2}


def test_waiting_request_counts_once_while_it_is_polled():
    node = Node()
    for _ in range(10):
        node.look_up("L--")
        node.wait(2)
    assert (node.computed(), node.prompt_tokens) == ({"new": 2}, 3)


def test_read_that_fails_after_the_clients_store_counts():
    (node := Node()).look_up("PPP")
    node.lookups.on_store(PROMPT[:3])
    node.read("---")
    assert node.computed() == {"fetch_failed": 3}
