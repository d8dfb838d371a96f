"""A node's shared-storage announcements follow its writes, deletes and listings, in bounded batches."""

from __future__ import annotations

import time

from p2pkv.agent.tiers.shared_index import CHANGES_PER_CALL, SharedAnnouncements
from p2pkv.index.hashing import pack_keys


def publish(claims: SharedAnnouncements, published: set[int]) -> set[int]:
    while claims.waiting:
        gone, came = claims.take_changes()
        assert max(len(gone), len(came)) <= CHANGES_PER_CALL
        published = published.difference(gone).union(came)
    return published


def test_write_during_a_listing_is_announced() -> None:
    claims = SharedAnnouncements()
    claims.wrote(pack_keys([1, 2]))
    published = publish(claims, set())
    claims.begin()
    claims.wrote(pack_keys([2, 3]))
    published = publish(claims, published)
    claims.adopt(claims.compare(pack_keys(range(10, 12_000))))
    assert publish(claims, published) == {2, 3, *range(10, 12_000)}


def test_block_written_then_deleted_is_not_announced() -> None:
    claims = SharedAnnouncements()
    claims.wrote(pack_keys([1, 2]))
    claims.deleted(pack_keys([1]))
    assert publish(claims, set()) == {2}


def test_adopting_a_listing_does_not_walk_its_keys() -> None:
    """Adopting runs on the event loop, so it must not iterate over all keys."""
    claims, keys = SharedAnnouncements(), pack_keys(range(300_000))
    claims.adopt(first := claims.compare(keys))
    compared = claims.compare(b"")
    began = time.thread_time()
    claims.adopt(compared)
    adopted = time.thread_time()
    assert sum(1 for key in compared.removed if key < 1 << 20) == len(first.added), "a walk, to compare with"
    assert adopted - began < (time.thread_time() - adopted) / 2


def test_a_listing_does_not_bring_back_a_block_that_vanished_during_it() -> None:
    claims = SharedAnnouncements()
    claims.begin()
    claims.deleted(pack_keys([1]))
    publish(claims, set())
    claims.adopt(claims.compare(pack_keys([1, 2])))
    assert publish(claims, set()) == {2}
