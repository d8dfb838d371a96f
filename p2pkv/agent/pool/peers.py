"""The pool's view of the other nodes: which are eligible, what they hold, and how to reach them."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.layouts import Layouts
from p2pkv.agent.tiers.local_blocks import SELF_SLOT
from p2pkv.agent.tiers.shared import FEATURES as SHARED
from p2pkv.errors import Busy
from p2pkv.fetch.fetcher import Fetcher, wait_for_fetch
from p2pkv.fetch.plan import Source
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.base import Reservation
from p2pkv.types import Tier
from p2pkv.wire.pool import FEATURE, Collect

REQUEST_TIMEOUT_S: Final = 1.0
PULL_TIMEOUT_S: Final = 5.0
"""Timeout in seconds for pulling one batch of blocks. The pull waits while engines' reads use the link."""
LOWER_TIERS: Final = frozenset({DISK, *SHARED})


class Peers(Protocol):
    """The other nodes of the pool, as seen by an agent or by a node of the simulator."""

    def holders(self, keys: bytes, *, infer: bool = False) -> list[tuple[int, int]]:
        """Return (node, depth) for the peers that have a prompt's first blocks in memory, deepest first.

        With ``infer``, a block that a peer announces as part of a sample also stands for those before it.
        """
        ...

    def sample(self, count: int) -> list[int]:
        """Return up to ``count`` random peers."""
        ...

    async def request(self, node: int, message: msgspec.Struct) -> msgspec.Struct:
        """Send a request and return its response. Raise P2PKVError if the peer refuses or does not respond."""
        ...

    async def pull(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Fetch blocks from a peer's arena at background priority. Blocks that do not arrive are skipped."""
        ...

    def adopt_layout(self, node: int, namespace: int) -> None:
        """Register a peer's namespace in the local store. Raise P2PKVError if this node cannot store its blocks."""
        ...


class NetworkPeers:
    """The peers that share their memory with this node.

    They are in the same rack, so that the pool adds no traffic to uplinks. They also have the same lower tiers, because
    only the owner of a block writes it to its disk.
    """

    def __init__(
        self, network: PeerNetwork, index: PrefixIndex, fetcher: Fetcher[Reservation], layouts: Layouts
    ) -> None:
        self._network = network
        self._index = index
        self._fetcher = fetcher
        self._layouts = layouts

    def _is_member(self, node: int) -> bool:
        peer, own = self._network.peer(node), self._network.card
        return (
            peer is not None
            and peer.alive
            and FEATURE in peer.card.features
            and peer.card.rack == own.rack
            and LOWER_TIERS.intersection(peer.card.features) == LOWER_TIERS.intersection(own.features)
            and self._fetcher.peers.usable(node)
        )

    def holders(self, keys: bytes, *, infer: bool = False) -> list[tuple[int, int]]:
        """Return (node, depth) for the peers that have a prompt's first blocks in memory, deepest first."""
        found = []
        for row in self._index.match(keys, infer=infer):
            node, depth = self._network.slot_node(row.node), sum(row.by_tier[: Tier.DRAM])
            if depth and row.node != SELF_SLOT and node is not None and self._is_member(node):
                found.append((int(node), depth))
        return sorted(found, key=lambda holder: -holder[1])

    def sample(self, count: int) -> list[int]:
        """Return up to ``count`` random peers."""
        nodes = [int(peer.node) for peer in self._network.peers() if peer.card.rack == self._network.card.rack]
        members = list(filter(self._is_member, nodes))
        return random.sample(members, min(count, len(members)))

    async def request(self, node: int, message: msgspec.Struct) -> msgspec.Struct:
        """Send a request and return its response. Raise P2PKVError if the peer refuses or does not respond."""
        link = await self._network.reach(node, REQUEST_TIMEOUT_S)
        return await link.request(message, REQUEST_TIMEOUT_S + PULL_TIMEOUT_S * isinstance(message, Collect))

    async def pull(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Fetch blocks from a peer's arena, without waiting for gossip to announce them."""
        source = Source(node, Tier.DRAM)
        await wait_for_fetch(
            self._fetcher.fetch(namespace, hashes, PULL_TIMEOUT_S, lambda _: None, background=True, source=source)
        )

    def adopt_layout(self, node: int, namespace: int) -> None:
        """Register a peer's namespace in the local store. Raise P2PKVError if this node cannot store its blocks."""
        peer = self._network.peer(node)
        layout = next((each for each in peer.card.layouts if each.namespace == namespace), None) if peer else None
        if layout is None:
            raise Busy("the sender does not advertise the layout of these blocks")
        self._layouts.adopt_for_peer(layout)
