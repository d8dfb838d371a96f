"""Statistics of block pulls by transport and source location. They are used only for metrics and the dashboard."""

from __future__ import annotations

from collections import Counter, OrderedDict
from typing import Final

from p2pkv.fetch.stats import Pulled
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.types import Status, Tier
from p2pkv.web.prometheus import DurationHistogram

PEERS_MAX: Final = 4_096

_TIERS: Final = {tier: tier.name.lower() for tier in Tier}


class PullStats:
    """Accumulates the durations, sizes and failures of completed KV block transfers from remote sources. Used only on
    the event loop thread.

    Args:
        network: the peer network, which is used to look up each node's host and rack.
    """

    def __init__(self, network: PeerNetwork) -> None:
        self._network = network
        self.times: dict[tuple[str, str], DurationHistogram] = {}
        """Histograms of pull duration, by transport and locality (host, rack or cell)."""
        self.blocks: Counter[tuple[str, str, str]] = Counter()
        """The number of pulled blocks, by tier, transport and locality."""
        self.bytes: Counter[tuple[str, str, str]] = Counter()
        self.failed: Counter[Status] = Counter()
        """The number of blocks that a source failed to deliver, by status."""
        self.peers: OrderedDict[int, int] = OrderedDict()
        """Bytes pulled from each peer since the agent started, with the most recently used peer last."""

    def add(self, pulled: Pulled) -> None:
        """Record a completed pull, whether or not it delivered all blocks."""
        node, tier = pulled.source
        if node == 0:
            return  # local tiers have their own counters
        where = (pulled.transport, self._locality(node))
        if (times := self.times.get(where)) is None:
            times = self.times[where] = DurationHistogram()
        times.add(pulled.took_s)
        name = (_TIERS[tier], *where)
        self.blocks[name] += pulled.blocks
        self.bytes[name] += pulled.bytes_moved
        for status in set(pulled.failed):
            self.failed[Status(status)] += pulled.failed.count(status)
        if not pulled.source.is_peer:
            return
        self.peers[node] = self.peers.pop(node, 0) + pulled.bytes_moved
        if len(self.peers) > PEERS_MAX:
            self.peers.popitem(last=False)

    def _locality(self, node: int) -> str:
        """Return the locality of ``node`` relative to the local node: "host" for the same host, "rack" for the same
        rack, and "cell" otherwise.
        """
        local, remote = self._network.card, self._network.card_of(node)
        if remote is not None and remote.host_id == local.host_id:
            return "host"
        return "rack" if remote is not None and local.rack and remote.rack == local.rack else "cell"
