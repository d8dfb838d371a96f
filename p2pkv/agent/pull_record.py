"""What came of pulls, by where their sources are: for metrics and the dashboard. Nothing is decided by it."""

from __future__ import annotations

import bisect
from collections import Counter, OrderedDict
from typing import Final

from p2pkv.gossip.driver import PeerNetwork
from p2pkv.transport.counts import Pulled
from p2pkv.types import Status, Tier

BOUNDS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0)
"""Of the histogram of pulls, in seconds."""
PEERS_MAX: Final = 4_096

_TIERS: Final = {tier: tier.name.lower() for tier in Tier}


class Times:
    """How long pulls took: a histogram."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """By the first of :data:`BOUNDS_S` that is not less; the last: longer than all."""
        self.sum_s = 0.0

    def add(self, seconds: float) -> None:
        """One more."""
        self.counts[bisect.bisect_left(BOUNDS_S, seconds)] += 1
        self.sum_s += seconds


class PullRecord:
    """On the event loop's thread.

    Args:
        network: knows where nodes are.
    """

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self.times: dict[tuple[str, str], Times] = {}
        """By transport and place."""
        self.blocks: Counter[tuple[str, str, str]] = Counter()
        """By tier, transport and place."""
        self.bytes: Counter[tuple[str, str, str]] = Counter()
        self.failed: Counter[Status] = Counter()
        """Blocks that a source did not give."""
        self.peers: OrderedDict[int, int] = OrderedDict()
        """Bytes that each node has given since the start, the one that was asked last at the end."""

    def add(self, pulled: Pulled) -> None:
        """A source has given what it was asked for, or as much of it as it did."""
        node, tier = pulled.source
        if node == 0:
            return  # this node's own disk has counters of its own
        where = (pulled.transport, self._place(node))
        if (times := self.times.get(where)) is None:
            times = self.times[where] = Times()
        times.add(pulled.took_s)
        name = (_TIERS[tier], *where)
        self.blocks[name] += pulled.blocks
        self.bytes[name] += pulled.bytes_moved
        if pulled.failed:
            self.failed.update(pulled.failed)
        if not pulled.source.is_peer:
            return
        self.peers[node] = self.peers.pop(node, 0) + pulled.bytes_moved
        if len(self.peers) > PEERS_MAX:
            self.peers.popitem(last=False)

    def _place(self, node: int) -> str:
        """The nearest that a node shares with this one: "host", "rack", or just the "cell"."""
        ours, theirs = self._network.card, self._network.card_of(node)
        if theirs is not None and theirs.host_id == ours.host_id:
            return "host"
        return "rack" if theirs is not None and ours.rack and theirs.rack == ours.rack else "cell"
