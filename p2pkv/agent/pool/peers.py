"""The pool's view of the other nodes: which are eligible, what they hold, and how to reach them."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Protocol

import msgspec

from p2pkv.agent.misses.checkpoints import has_departed
from p2pkv.agent.placement import PeerFacts, Protection
from p2pkv.agent.pool.link_share import QUEUE_S, TURN_S
from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.agent.tiers.shared import FEATURES as SHARED
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import PeerView
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.types import Layout, Tier
from p2pkv.wire.pool import Collect
from p2pkv.wire.protect import FEATURE as PROTECT
from p2pkv.wire.protect import Protect

REQUEST_TIMEOUT_S: Final = 1.0
PULL_TIMEOUT_S: Final = 5.0
"""Timeout in seconds for pulling one batch of blocks."""
LOWER_TIERS: Final = frozenset({DISK, *SHARED})


class Peers(PeerFacts, Protocol):
    """The other nodes of the pool, as seen by an agent or by a node of the simulator."""

    def on_moved(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that a peer has confirmed blocks, which it may not have announced yet."""
        ...

    def announce_soon(self) -> None:
        """Announce this node's new blocks without the usual delay, because a peer is about to evict its copies."""
        ...

    async def protect(self, protection: Protection) -> None:
        """Ask a peer to evict a prefix last for a moment, and for longer if its load is late."""
        ...

    def sample(self, count: int) -> list[int]:
        """Return up to ``count`` random peers."""
        ...

    async def request(self, node: int, message: msgspec.Struct) -> msgspec.Struct:
        """Send a request and return its response. Raise P2PKVError if the peer refuses or does not respond."""
        ...

    def layout(self, node: int, namespace: int) -> Layout | None:
        """Return the layout that a peer advertises for a namespace, if any."""
        ...


class NetworkPeers:
    """The peers that share their memory with this node.

    Prompts move only between members with the same lower tiers, because only the owner of a block writes it to disk.

    Args:
        usable: returns whether a peer's circuit breaker is closed.
        members: returns the nodes to sample from. They need not all be eligible.
        announce_s: the time in seconds within which a node publishes new blocks.
    """

    def __init__(
        self,
        network: PeerNetwork,
        known: KnownHolders,
        usable: Callable[[int], bool],
        members: Callable[[], Iterable[int]],
        announce_s: float,
    ) -> None:
        self._announce_s = announce_s
        self._members = members
        self._network = network
        self._known = known
        self._usable = usable

    def _can_be_home(self, peer: PeerView | None) -> bool:
        return (
            peer is not None
            and peer.alive
            and self._network.in_pool(peer)
            and LOWER_TIERS.intersection(peer.card.features) == LOWER_TIERS.intersection(self._network.card.features)
            and self._usable(peer.node)
        )

    def holders(self, keys: bytes, *, infer: bool = False) -> list[tuple[int, int]]:
        """Return (node, depth) for the peers that have a prompt's first blocks in memory, deepest first."""
        found = []
        for row in self._known.index.match(keys, infer=infer):
            node, depth = self._network.slot_node(row.node), sum(row.by_tier[: Tier.DRAM])
            if depth and row.node != SELF_SLOT and node is not None and self._can_be_home(self._network.peer(node)):
                found.append((int(node), depth))
        if (runs := self._known.handed_over.sources(keys)) and runs[0][1]:
            home, depth = runs[0][1][0].node, len(runs[0][0])
            if depth > dict(found).get(home, 0) and self._can_be_home(self._network.peer(home)):
                found = list((dict(found) | {home: depth}).items())
        return sorted(found, key=lambda holder: -holder[1])

    def cached(self, chain: Chain) -> bytes:
        """Return a byte per block: 1 if any node has it, including this one."""
        return self._known.locate(chain)

    def has_left(self, blocks: Chain) -> bool:
        """Return whether the first of some blocks of a prompt was in the cell, and is gone."""
        return has_departed(self._known.index, blocks)

    def announce_all(self) -> bool:
        """Return whether the index has all blocks of all peers, and not only a sample."""
        return not self._known.index.sampled_nodes

    def supports(self, node: int, feature: str) -> bool:
        """Return whether a peer advertises a feature."""
        return self._network.supports(node, feature)

    def on_moved(self, node: int, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that a peer has confirmed blocks, which it may not have announced yet."""
        due, position = time.monotonic() + self._announce_s, self._log_position(node)

        def is_pending() -> bool:
            return time.monotonic() < due or self._log_position(node) == position

        self._known.handed_over.add(node, index_keys(namespace, hashes), is_pending)

    def _log_position(self, node: int) -> tuple[int, int] | None:
        return (peer.epoch, peer.seq) if (peer := self._network.peer(node)) else None

    def announce_soon(self) -> None:
        """Announce this node's new blocks without the usual delay, because a peer is about to evict its copies."""
        self._network.announce_soon()

    async def protect(self, protection: Protection) -> None:
        """Ask a peer to evict a prefix last for a moment, and for longer if its load is late."""
        node = protection.holder
        if self.supports(node, PROTECT):
            with contextlib.suppress(P2PKVError):  # the load reports an unreachable holder
                await self.request(node, Protect(protection.keys, protection.ttl_ms))
                await asyncio.sleep(protection.late_after_s)
                if not protection.is_loading():
                    await self.request(node, Protect(protection.keys, protection.late_ttl_ms))

    def sample(self, count: int) -> list[int]:
        """Return up to ``count`` random peers."""
        nodes, chosen = list(self._members()), list[int]()
        while nodes and len(chosen) < count:  # checking all peers of a large cell would take milliseconds
            node = nodes.pop(random.randrange(len(nodes)))
            if self._can_be_home(self._network.peer(node)):
                chosen.append(node)
        return chosen

    async def request(self, node: int, message: msgspec.Struct) -> msgspec.Struct:
        """Send a request and return its response. Raise P2PKVError if the peer refuses or does not respond."""
        timeout_s = REQUEST_TIMEOUT_S
        if isinstance(message, Collect):
            timeout_s += PULL_TIMEOUT_S
            if message.yields:
                timeout_s += QUEUE_S + TURN_S
        return await self._network.call(node, message, msgspec.Struct, timeout_s, connect_s=REQUEST_TIMEOUT_S)

    def layout(self, node: int, namespace: int) -> Layout | None:
        """Return the layout that a peer advertises for a namespace, if any."""
        card = self._network.card_of(node)
        return next((each for each in card.layouts if each.namespace == namespace), None) if card else None
