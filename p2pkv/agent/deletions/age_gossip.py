"""Exchanges the age of this node's blocks with peers: starts in the gossiped metadata, and their times in syncs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from p2pkv.agent.deletions.ages import UNKNOWN, BlockAge
from p2pkv.agent.deletions.changes import Change, limited_to
from p2pkv.agent.deletions.log import Dated, changes_since
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import PeerView
from p2pkv.types import Layout
from p2pkv.wire.deletions import LogSynced

FOLLOW_S: Final = 600.0
"""Time in seconds after the start of a pull during which this node also inherits its source's new starts. The source
may receive older blocks during the pull, and its metadata may arrive after them.
"""
CACHES_MAX: Final = 4_096
"""Number of caches with older blocks, beyond which all caches count as such."""


class AgeGossip:
    """Keeps a :class:`BlockAge` true while blocks and leases arrive from peers. Used on the event loop.

    Args:
        on_changed: callback invoked when the oldest starts or their times have changed.
        request_sync: starts a sync with a peer, whose response goes to :meth:`on_synced`.
    """

    def __init__(
        self,
        age: BlockAge,
        network: PeerNetwork,
        clock: Callable[[], float],
        on_changed: Callable[[], None],
        request_sync: Callable[[int], None],
    ) -> None:
        self._age = age
        self._network = network
        self._clock = clock
        self._on_changed = on_changed
        self._request_sync = request_sync
        self._older_caches: set[Layout] = set()
        self._received_at: dict[int, float] = {}
        self._without_metadata: set[int] = set()

    def applicable(self, dated: Sequence[Dated]) -> list[Change]:
        """Return the changes, without the parts that are older than the blocks and leases that they name."""
        stored_since = -math.inf if self._without_metadata else self._age.stored_since(self._age.oldest)
        before_start = [item for item in dated if item.logged_by < self._age.started_at]
        if not before_start or len(self._older_caches) > CACHES_MAX:
            return changes_since(dated, stored_since)
        older = limited_to(changes_since(before_start, stored_since), self._older_caches)
        return [*older, *changes_since(dated, self._age.started_at)]

    def add_older_caches(self, caches: Iterable[Layout]) -> None:
        """Record that caches have blocks or leases from an earlier run or a peer. All others began with this run."""
        if len(self._older_caches) <= CACHES_MAX:
            self._older_caches.update(caches)

    def on_engine(self, caches: Iterable[Layout], started_at: float) -> None:
        """Record that an engine may save blocks that it has kept since its start, which may precede this node's."""
        if started_at >= self._age.started_at:
            return
        self.add_older_caches(caches)
        before = self._age.oldest
        self._age.add_engine(started_at)
        if self._age.oldest != before:
            self.publish()

    def receive_from(self, node: int, cache: Layout | None = None) -> None:
        """Record that this node is about to receive a peer's blocks or leases, which may be older than its own."""
        if cache is not None:
            self.add_older_caches([cache])
        is_followed = self._is_followed(node)
        self._received_at[node] = self._clock()
        if is_followed:
            return
        card = self._network.card_of(node)
        if card is None or not card.transports:
            self._without_metadata.add(node)
        else:
            self._inherit(node, card.oldest_starts)

    def on_peer_change(self, peer: PeerView) -> None:
        """Inherit the new starts of a peer from which this node has recently received something."""
        node = int(peer.node)
        if peer.card.transports and self._is_followed(node):
            self._without_metadata.discard(node)
            self._inherit(node, peer.card.oldest_starts)

    def on_synced(self, response: LogSynced, asked_at: float) -> None:
        """Learn the times in the response to a request that was sent at ``asked_at``."""
        before = self._age.times_of(self._age.oldest)
        self._age.learn(response.starts, response.now_s, asked_at)
        if self._age.times_of(self._age.oldest) != before:
            self.publish()

    def tick(self) -> None:
        """Stop following idle sources. Called about once a second."""
        idle = [node for node in self._received_at if not self._is_followed(node)]
        for node in idle:
            del self._received_at[node]
            if node in self._without_metadata:
                self._without_metadata.remove(node)
                self._inherit(node, [UNKNOWN])

    def publish(self) -> None:
        """Advertise this node's oldest starts."""
        card = msgspec.structs.replace(self._network.card, oldest_starts=sorted(self._age.oldest))
        self._network.set_card(card)
        self._on_changed()

    def _is_followed(self, node: int) -> bool:
        return self._clock() - self._received_at.get(node, -math.inf) < FOLLOW_S

    def _inherit(self, node: int, starts: list[int]) -> None:
        before = self._age.oldest
        self._age.inherit(starts)
        if self._age.oldest != before:
            self.publish()
            if self._age.lacks_times:
                self._request_sync(node)
