"""Tracks which PrisKV keys absent agents may hold, so that storing a new key needs no entry in the deletion log.

Storing a key must delete its earlier value. Live agents are asked for it directly. An agent that stops lists its keys
to its peers, and one that vanishes may hold any key.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.tiers.layouts import ADVERTISED_MAX
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.disks import Disks
from p2pkv.store.dram import DramStore
from p2pkv.types import Layout, Tier
from p2pkv.wire.deletions import HELD_BYTES_MAX, OVERWRITES_FEATURE, HeldKeys
from p2pkv.wire.fields import Deleted
from p2pkv.wire.peer import OBSERVER

KEYS_MAX: Final = 1 << 21
"""Number of keys in all agents' lists, above which the oldest lists are forgotten."""
LISTS_MAX: Final = 4_096
SEND_S: Final = 2.0


def is_overwritable(layout: Layout) -> bool:
    """Return whether a cache holds PrisKV's keys. Their values are in other groups, and never change."""
    return layout.engine == "priskv" and not layout.group


class AbsentKeys:
    """The keys of the agents that have stopped. Used on the event loop."""

    def __init__(self, network: PeerNetwork, roster: Roster) -> None:
        self._network = network
        self._roster = roster
        self._runs: dict[int, int] = {}  # by node, the instance whose keys are known; oldest first
        self._keys: dict[int, PrefixIndex] = {}  # only of the nodes that have any
        network.on(HeldKeys, lambda link, request: self._on_held_keys(int(link.node_id), request))

    def may_hold(self, namespace: int, keys: Sequence[bytes]) -> set[bytes]:
        """Return those of these keys that an absent agent may hold."""
        peers = [peer for peer in self._network.peers() if OBSERVER not in peer.card.features]
        absent = {agent.node for agent in self._roster.agents}
        absent.update(peer.node for peer in peers)
        absent.difference_update(peer.node for peer in peers if peer.alive and peer.card.features)
        if not absent <= self._runs.keys():
            return set(keys)
        packed = index_keys(namespace, keys)
        return {key for held in self._keys.values() for key in compress(keys, held.contains_any(packed))}

    def on_peer_change(self, peer: PeerView) -> None:
        """Forget the list of an agent that has returned, and note one that has left without any such keys."""
        node = int(peer.node)
        card = peer.card
        if node in self._runs and self._runs[node] != card.instance:
            self._forget(node)
        shows_all_layouts = bool(card.features) and len(card.layouts) < ADVERTISED_MAX
        if peer.state is PeerState.LEFT and shows_all_layouts and not any(map(is_overwritable, card.layouts)):
            self._remember(node, card.instance, b"")

    async def announce(self, blocks: LocalBlocks) -> None:
        """List this stopping node's keys to its peers, unless they do not fit in a message."""
        stores: list[DramStore | Disks] = [blocks.store, blocks.disk.store] if blocks.disk else [blocks.store]
        caches = [(store, layout.namespace) for store in stores for layout in filter(is_overwritable, store.layouts())]
        count = sum(store.count(namespace) for store, namespace in caches)
        if not caches or count * KEY_BYTES > HELD_BYTES_MAX:
            return
        request = HeldKeys(b"".join(index_keys(namespace, store.keys(namespace, count)) for store, namespace in caches))

        async def send(peer: PeerView) -> None:
            with contextlib.suppress(P2PKVError):  # that peer then assumes any key
                await self._network.call(int(peer.node), request, Deleted, SEND_S)

        await asyncio.gather(*map(send, self._network.live_with(OVERWRITES_FEATURE)))

    def _on_held_keys(self, node: int, request: HeldKeys) -> Deleted:
        card = self._network.card_of(node)
        if card is not None and len(request.keys) % KEY_BYTES == 0:
            self._remember(node, card.instance, request.keys)
        return Deleted([])

    def _remember(self, node: int, instance: int, packed: bytes) -> None:
        self._runs[node] = instance
        if packed:
            self._keys[node] = PrefixIndex(max_nodes=1)
            self._keys[node].apply(0, packed, Tier.DRAM)
        while len(self._runs) > LISTS_MAX or sum(held.count(0) for held in self._keys.values()) > KEYS_MAX:
            self._forget(next(iter(self._runs)))

    def _forget(self, node: int) -> None:
        del self._runs[node]
        self._keys.pop(node, None)
