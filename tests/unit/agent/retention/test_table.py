"""The lease table against a model that keeps every call."""

import random

import pytest

from p2pkv.agent.retention import table
from p2pkv.agent.retention.table import Entry, LeaseTable
from p2pkv.errors import Busy
from p2pkv.wire.limits import KEYS_MAX
from p2pkv.wire.retention import in_requests
from tests.cluster.agents import make_layout

LAYOUT = make_layout()


def entry(lease_id, blocks, ends):
    return Entry(LAYOUT, 1, lease_id, [bytes([block]) * 8 for block in blocks], ends, ends)


@pytest.mark.parametrize("seed", range(10))
def test_a_block_is_referenced_while_any_call_covers_it(seed):
    rng, referenced, calls = random.Random(seed), set(), []
    leases = LeaseTable(lambda _, hashes: [referenced.remove(block) for block in hashes])
    for now in range(300):
        name = rng.choice("abc")
        if rng.random() < 0.1:
            leases.release("", name)
            calls = [call for call in calls if call[0] != name]
        else:
            leases.add(new := entry(name, rng.sample(range(40), rng.randint(1, 10)), now + rng.randint(1, 20)))
            calls.append((name, list(new.hashes), new.expires_at))
            referenced.update(new.hashes)
        leases.expire(now)
        assert referenced == {block for _, hashes, ends in calls if ends > now for block in hashes}
    leases.expire(1_000)
    assert (len(leases), referenced) == (0, set())


def test_only_a_later_grant_takes_blocks_over():
    leases = LeaseTable(lambda *_: None)
    leases.add(held := entry("a", range(4), 10))
    assert leases.trim("", "a", 1, held.hashes[:3], before=10) == 0
    assert leases.trim("", "a", 1, held.hashes[:3], before=11) == 3


def test_short_renewal_from_a_fast_clock_does_not_shorten_a_lease():
    leases = LeaseTable(lambda *_: None)
    leases.add(held := entry("a", range(4), 100))
    leases.add(Entry(LAYOUT, 1, "a", held.hashes, stamp=9_000, expires_at=10))
    assert leases.trim("", "a", 1, held.hashes, before=9_001, until=10) == 0
    assert leases.trim("", "a", 1, held.hashes, before=8_000) == 0  # a concurrent renewal, which this one revokes
    leases.expire(50)
    assert leases.release("", "a") == 4


def test_one_lease_holds_thousands_of_prompts():
    leases = LeaseTable(lambda *_: None)
    for n in range(3_000):
        leases.check_room(new := Entry(LAYOUT, 1, "a", [b"system prompt", n.to_bytes(8)], n, n), 1.0)
        leases.add(new)
    assert leases.release("", "a") == 3_001


def test_parts_travel_together_if_the_frame_allows_it():
    assert list(map(len, in_requests([(n, [bytes(8)] * KEYS_MAX) for n in range(4)]))) == [3, 1]


def test_full_table_refuses_new_leases_but_not_renewals(monkeypatch):
    monkeypatch.setattr(table, "ENTRIES_MAX", 4)
    leases = LeaseTable(lambda *_: None)
    for name in "ab":
        leases.add(entry(name, range(4), 10))
    leases.check_room(entry("c", [0], 10), 1.0)
    leases.check_room(entry("a", range(6), 11), 0.5)
    with pytest.raises(Busy, match="at most 4 prompts in leases, and this tenant 2"):
        leases.check_room(entry("c", [0], 10), 0.5)
