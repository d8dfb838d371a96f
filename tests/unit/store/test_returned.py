"""The metadata store of a disk with returned blocks, in the corners that ordinary traffic does not reach."""

import itertools

import pytest

from p2pkv import _native
from p2pkv.store.base import PAGE_BYTES, BlockRange, LeaseLimits

EXTENT_PAGES = 8
SMALL, MEDIUM, LARGE = 1, 2, 4
"""Namespaces, each of which is also its block size in pages."""


class Metadata:
    """A store whose returned blocks start with half of it."""

    def __init__(self, pages, share_max=0.75):
        capacity_bytes = pages * PAGE_BYTES
        limits = LeaseLimits()
        self.core = _native.Store(
            capacity_bytes=capacity_bytes,
            extent_bytes=EXTENT_PAGES * PAGE_BYTES,
            evict=True,
            ttl_min_s=limits.ttl_min_s,
            ttl_max_s=limits.ttl_max_s,
            leases_max=limits.leases_max,
            leases_per_holder_max=limits.leases_max,
            bytes_per_holder_max=capacity_bytes,
            pinned_bytes_max=capacity_bytes,
        )
        self.core.resist_scans(int(share_max * capacity_bytes))
        for namespace in SMALL, MEDIUM, LARGE:
            self.core.open(namespace, namespace * PAGE_BYTES, namespace * PAGE_BYTES)
        self._clock = itertools.count(1000)

    def now(self):
        return next(self._clock)

    def write(self, namespace, count, mover=None):
        """Store new blocks, and return their keys."""
        keys = [self.now().to_bytes(16) for _ in range(count)]
        self.store(namespace, keys, mover)
        return keys

    def store(self, namespace, keys, mover=None):
        for key in keys:
            slots, _ = self.core.reserve_range(namespace, [key], self.now(), mover or self._move)
            self.core.commit_range(slots, bytes(16), self.now())

    def mark(self, namespace, keys):
        self.core.mark_returned(namespace, keys, self.now())

    def stored(self, namespace, keys):
        return self.core.present(namespace, keys).count(1)

    def _move(self, moves):
        for block, slot in moves:
            self.core.commit_move(block, slot)


def test_exempt_blocks_make_room_if_all_others_are_retained():
    disk = Metadata(64)
    disk.mark(SMALL, disk.write(SMALL, 32))
    disk.core.retain(MEDIUM, disk.write(MEDIUM, 16), True)
    assert disk.stored(LARGE, disk.write(LARGE, 1)) == 1
    assert disk.core.count(SMALL) == 32 - EXTENT_PAGES
    disk.core.check_integrity()


def test_exempt_blocks_make_room_if_they_cannot_be_moved():
    disk = Metadata(64)
    disk.mark(SMALL, disk.write(SMALL, 64)[::2])

    def fail(moves):
        disk.core.abort_range(BlockRange(slot for _, slot in moves))

    assert disk.stored(LARGE, disk.write(LARGE, 1, fail)) == 1
    disk.core.check_integrity()


def test_an_eviction_does_not_pass_all_retained_blocks():
    disk = Metadata(2048, share_max=0)
    retained = disk.write(SMALL, 1024)
    disk.mark(SMALL, retained)
    disk.core.retain(SMALL, retained, True)
    disk.write(SMALL, 1024)
    moves_before = disk.core.lru_moves(SMALL)
    disk.write(SMALL, 100)
    assert disk.core.lru_moves(SMALL) - moves_before < 100 * 32


def test_after_a_restart_ended_chats_beyond_the_share_go_before_first_turns():
    disk = Metadata(64)
    ended = disk.write(SMALL, 56)
    disk.mark(SMALL, ended)
    first_turns = disk.write(SMALL, 8)
    restarted = Metadata(64)
    restarted.core.restore(disk.core.records(), 0)
    restarted.store(SMALL, [bytes([number]) * 16 for number in range(16)])
    assert restarted.stored(SMALL, first_turns) == 8
    assert restarted.stored(SMALL, ended[16:]) == 40
    restarted.core.check_integrity()


@pytest.mark.parametrize("is_compacted", [False, True])
def test_after_a_crash_tentative_returns_do_not_displace_confirmed_ones(is_compacted):
    disk = Metadata(64)
    chats = disk.write(SMALL, 16)
    documents = disk.write(SMALL, 48)
    journal = disk.core.records()
    journal += disk.core.mark_returned(SMALL, chats + documents, disk.now(), tentative=True)
    journal += disk.core.mark_returned(SMALL, chats, disk.now())
    restarted = Metadata(64)
    restarted.core.restore(disk.core.records() if is_compacted else journal, 0)
    restarted.store(SMALL, [bytes([number]) * 16 for number in range(128)])
    assert restarted.stored(SMALL, chats) == len(chats)
    restarted.core.check_integrity()


def test_quota_takes_unneeded_blocks_before_older_returned_ones():
    disk = Metadata(64)
    returned = disk.write(SMALL, 20)
    disk.mark(SMALL, returned)
    superseded = disk.write(SMALL, 4)
    disk.mark(SMALL, superseded[:2])
    disk.core.add_reasons(SMALL, superseded, 1)
    assert disk.core.evictable(SMALL, 5).hashes() == [*superseded[::-1], returned[-1]]
