"""The ownership log, in which a node publishes changes to the set of KV blocks that it holds. This module performs no
I/O; the caller sends the changes to peers.

The log is a sequence of deltas, each of which is a batch of changes to a set of (block key, tier) entries. Only the
owning node writes to the log, so there are no conflicts to merge. Each run of the node (an epoch) starts with an empty
set and sequence number 0. A delta increments the sequence number, carries the checksum of the resulting set, and
contains each key at most once. Peers apply the deltas in ``p2pkv/gossip/core/replica.hpp``.

Blocks may change faster than the changes can be published. In that case the newest blocks are published first, because
the oldest blocks will be evicted next. A block that is evicted before publication is never announced.

Additions may use at most half of the keys that can be published at a time, because every addition needs a removal
later. If removals fell behind, peers would request blocks that were evicted long ago.

The log never announces more entries than the node's share of the index budget. Above it, the set is a sample of the
node's blocks (:mod:`p2pkv.index.budget`). A change of the sampling is published as ordinary removals and additions.

``now`` is monotonic time in seconds. A log is not thread-safe and must be used from one event loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from p2pkv.errors import InvalidArgument
from p2pkv.index._core import Pending, split_sample
from p2pkv.index.budget import EXACT, SHARE_MAX, Sampling, choose_sampling, finer_sampling
from p2pkv.index.hashing import KEY_BYTES, pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

HOLD_MS: Final = 200
"""Delay in milliseconds before a block ownership change is published, so that changes to the same key are coalesced. A
block that is evicted within this delay is never advertised.
"""

KEYS_PER_DELTA: Final = 156
"""Maximum number of block keys in one batch of block index changes, chosen so that the batch fits in one gossip
datagram (see ``p2pkv/gossip/core/messages.hpp``).
"""

STEP_KEYS: Final = 1 << 16
"""Number of keys queued between two checks of the share. It bounds the queue when a large disk is recovered."""

SETTLED_SHARE: Final = 0.02
"""Maximum ratio of unpublished changes to published entries at which a log counts as settled."""

_SELF: Final = 0
_RECORDED: Final = 1
"""The node under which the log's index lists the entries as they will be once all changes are published."""
_TIERS: Final = (Tier.HBM, Tier.DRAM, Tier.SSD, Tier.SHARED)


class Delta(NamedTuple):
    """One batch of changes to the set of KV blocks that a node holds.

    ``checksum`` is the checksum of the whole set after the changes are applied. Each item of ``keys_by_tier`` holds
    concatenated 8-byte little-endian block keys.
    """

    epoch: int
    seq: int
    checksum: int
    keys_by_tier: list[bytes]  # indexed by Tier; 0 holds the removed keys


class OwnershipLog:
    """The log of changes to the set of KV blocks that this node holds.

    The caller records changes, collects them in batches (deltas) with :meth:`poll`, and sends the deltas to peers in
    order.

    Args:
        epoch: a number that increases at every start of this node.
        hold_ms: time in milliseconds for which changes to one block key are coalesced, counted from the key's first
            change.
        keys_per_delta: maximum number of block keys in one delta.
    """

    def __init__(self, epoch: int, *, hold_ms: int = HOLD_MS, keys_per_delta: int = KEYS_PER_DELTA) -> None:
        if hold_ms < 0 or not 1 <= keys_per_delta <= KEYS_PER_DELTA:
            raise InvalidArgument(
                "hold_ms or keys_per_delta of the ownership log is out of range",
                hold_ms=hold_ms,
                keys_per_delta=keys_per_delta,
            )
        self.epoch = epoch
        self.seq = 0
        self.share = SHARE_MAX
        """The maximum number of entries to announce. Set by :meth:`fit`."""
        self.sampling = EXACT
        self._hold_s = hold_ms / 1000
        self._due_until = 0.0
        self._keys_per_delta = keys_per_delta
        # The native index takes about 21 bytes per entry, updates its checksum incrementally, and grows without pauses.
        self._sets = PrefixIndex(max_nodes=2)
        self._pending = Pending(self._sets)

    def __len__(self) -> int:
        """Return the number of (block key, tier) entries that this node currently advertises to its peers."""
        return self._sets.count(_SELF)

    @property
    def checksum(self) -> int:
        """The checksum of all (block key, tier) entries that this node advertises to its peers, as of the most recently
        published batch of changes.
        """
        return self._sets.checksum(_SELF)

    def record(self, keys: Iterable[int], tier: Tier, now: float) -> None:
        """Record that the blocks with the given keys are now in ``tier``. Only the latest unpublished change of each
        key is kept.

        Removals (tier GONE) are published without the coalescing delay, because the blocks' memory is about to be
        reused. If a key returns to the tier that was last published for it, no change is sent.
        """
        packed, step = pack_keys(keys), STEP_KEYS * KEY_BYTES
        for start in range(0, len(packed), step):
            selected = packed[start : start + step]
            if (stride := self.sampling.stride_of(tier)) > 1:
                selected, others = split_sample(selected, stride)
                self._queue(others, Tier.GONE, now)  # they may have been announced in a faster tier
            self._queue(selected, tier, now)
            self._keep_within_share(now)

    def expedite(self, now: float) -> None:
        """Make the changes so far due at the next :meth:`poll`, without the rest of their coalescing delay."""
        self._due_until = now + self._hold_s

    def fit(self, share: int, held: PrefixIndex, now: float) -> None:
        """Set the number of entries that this node may announce, and adapt the sampling to it.

        ``held`` lists all blocks that were recorded, in slot 0. It supplies the keys that a finer sampling adds.
        """
        self.share = share
        before, finer = self.sampling, finer_sampling(self.sampling, held.count_by_tier(_SELF), share)
        if finer != before:
            self._resample(finer, now)
            for tier, keys in held.snapshot(_SELF):
                selected, _ = split_sample(keys, finer.stride_of(tier))
                _, new = split_sample(selected, before.stride_of(tier))
                self._queue(new, tier, now)
        self._keep_within_share(now)

    @property
    def is_settled(self) -> bool:
        """Whether nearly all changes have been published."""
        return len(self._pending) <= SETTLED_SHARE * len(self)

    def _queue(self, keys: bytes, tier: int, now: float) -> None:
        self._pending.record(keys, tier, now + self._hold_s)

    def _keep_within_share(self, now: float) -> None:
        """Make the sampling coarser until the entries fit in the share, once all pending changes are published."""
        while self._sets.count(_RECORDED) > self.share:
            selected = zip(_TIERS, self._sets.count_by_tier(_RECORDED), strict=True)
            held = [count * self.sampling.stride_of(tier) for tier, count in selected]
            self._resample(choose_sampling(held, self.share).at_least(self.sampling), now)

    def _resample(self, sampling: Sampling, now: float) -> None:
        """Change the sampling, and withdraw the published and pending entries that it does not select."""
        self.sampling = sampling
        for tier, keys in self._sets.snapshot(_RECORDED):
            self._queue(split_sample(keys, sampling.stride_of(tier))[1], Tier.GONE, now)

    def poll(self, now: float, *, deltas_max: int = 64) -> list[Delta]:
        """Return the changes to this node's set of KV blocks that are due to be sent to peers, grouped into at most
        ``deltas_max`` batches (deltas). Changes that do not fit are left for the next call.
        """
        first, most = self.seq + 1, self._keys_per_delta
        batches = self._pending.publish(max(now, self._due_until), deltas_max * most, most)
        self.seq += len(batches)
        return [Delta(self.epoch, seq, checksum, keys) for seq, (checksum, keys) in enumerate(batches, first)]

    def restart(self, epoch: int) -> None:
        """Restart the log of this node's KV block changes under a new epoch number. All previously announced blocks are
        queued to be announced to peers again immediately.
        """
        self.epoch = epoch
        self.seq = 0
        self._pending.restart(b"".join(keys for _, keys in self._sets.snapshot(_SELF)))

    @property
    def entries(self) -> object:
        """A PyCapsule through which native code reads the (block key, tier) entries that this node has published. The
        capsule has the same format as :attr:`PrefixIndex.entries`, and stores all entries under node number 0.
        """
        return self._sets.entries
