"""What a node tells of the shared storage follows what it wrote, deleted and found, a few keys at a time."""

from __future__ import annotations

import time

from p2pkv.agent.shared_claims import TOLD_AT_ONCE, SharedClaims
from p2pkv.index.hashing import pack_keys


def tell(claims: SharedClaims, heard: set[int]) -> set[int]:
    while claims.waiting:
        gone, came = claims.take_changes()
        assert max(len(gone), len(came)) <= TOLD_AT_ONCE
        heard = heard.difference(gone).union(came)
    return heard


def test_what_is_written_during_a_look_is_still_told_of() -> None:
    claims = SharedClaims()
    claims.wrote(pack_keys([1, 2]))
    heard = tell(claims, set())
    claims.begin()
    claims.wrote(pack_keys([2, 3]))
    heard = tell(claims, heard)
    claims.adopt(claims.compare(pack_keys(range(10, 12_000))))
    assert tell(claims, heard) == {2, 3, *range(10, 12_000)}


def test_a_block_that_is_written_and_deleted_at_once_is_not_told_of() -> None:
    claims = SharedClaims()
    claims.wrote(pack_keys([1, 2]))
    claims.deleted(pack_keys([1]))
    assert tell(claims, set()) == {2}


def test_adopting_a_listing_does_not_walk_its_keys() -> None:
    """It runs on the event loop."""
    claims, keys = SharedClaims(), pack_keys(range(300_000))
    claims.adopt(first := claims.compare(keys))
    compared = claims.compare(b"")
    began = time.thread_time()
    claims.adopt(compared)
    adopted = time.thread_time()
    assert sum(1 for key in compared.gone if key < 1 << 20) == len(first.came), "a walk, to compare with"
    assert adopted - began < (time.thread_time() - adopted) / 2
