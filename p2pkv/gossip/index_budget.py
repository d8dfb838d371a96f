"""Keeps this node's announcements within its share of the cell's index budget (:mod:`p2pkv.index.budget`)."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

import msgspec

from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.budget import EXACT, PeerUsage, Sampling, fair_share, room
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.wire.peer import NodeMetadata

OWN_SLOT: Final = 0

log = logging.getLogger("p2pkv.gossip")


def sampling_of(card: NodeMetadata) -> Sampling:
    """Return the sampling that a node advertises."""
    return Sampling(card.index_stride, card.samples_memory)


class IndexBudget:
    """Sets the share of an ownership log, and describes the log's sampling in the node metadata. Runs on the event loop
    thread.
    """

    def __init__(self, budget_bytes: int, index: PrefixIndex, ownership: OwnershipLog) -> None:
        self._budget_bytes = budget_bytes
        self._index = index
        self._ownership = ownership
        self._room = room(budget_bytes, 0)

    def tick(self, peers: Sequence[PeerView], now: float) -> None:
        """Recompute this node's share. Unreachable peers count too, because their entries are still in the index."""
        # The room never grows again, so that a node whose size hovers around a step does not keep all peers busy.
        self._room = min(self._room, room(self._budget_bytes, self._index.count(OWN_SLOT)))
        present = (peer for peer in peers if peer.state is not PeerState.LEFT)
        usage = [PeerUsage(peer.entries, peer.card.index_room, peer.samples) for peer in present]
        self._ownership.fit(fair_share(self._room, usage), self._index, now)

    def equal_share(self, peers: int) -> int:
        """Return the number of entries that this node may announce if that many peers need their whole shares."""
        return room(self._budget_bytes, self._index.count(OWN_SLOT)) // (peers + 1)

    def updated(self, card: NodeMetadata) -> NodeMetadata:
        """Return ``card`` with the current room and sampling. Log when the node starts or stops sampling."""
        before, sampling = sampling_of(card), self._ownership.sampling
        if not self._ownership.is_settled:  # peers take a selected key that has not arrived yet for a missing block
            sampling = sampling.at_least(before)
        if before == EXACT != sampling:
            log.warning(
                "this node announces only %s, because its share of the prefix index is %d entries; remote hits are "
                "slightly shorter (see peer.index_budget)",
                sampling.describe(),
                self._ownership.share,
            )
        elif before != EXACT == sampling:
            log.info("this node announces all its blocks again")
        if sampling == before and card.index_room == self._room:
            return card
        return msgspec.structs.replace(
            card, index_room=self._room, index_stride=sampling.stride, samples_memory=sampling.memory
        )
