"""Tracks which PrisKV keys absent agents may hold, so that storing a new key needs no entry in the deletion log.

Storing a key must delete its earlier value, wherever that is:

* Live agents are asked directly.
* An agent that stops lists its keys to its peers, which log their overwrites.
* While an agent is absent without a list, all stores are logged, until they have filled half of the log.
* For the rest, such as a removed disk, one entry announces that stores go unlogged. They then drop their PrisKV keys.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Final

from p2pkv.agent.deletions.changes import Change, Gap
from p2pkv.agent.deletions.log import DeletionLog
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.layouts import ADVERTISED_MAX
from p2pkv.errors import P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.hashing import KEY_BYTES, index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.disks import Disks
from p2pkv.store.dram import NAMESPACES_MAX, DramStore
from p2pkv.types import Layout, Tier
from p2pkv.wire.deletions import HELD_BYTES_MAX, OVERWRITES_FEATURE, DeleteBlocks, HeldKeys, Stream
from p2pkv.wire.fields import Deleted
from p2pkv.wire.peer import OBSERVER, NodeMetadata

KEYS_MAX: Final = 1 << 21
"""Number of listed keys above which the earlier lists are forgotten."""
ABSENT_MAX: Final = 1_024
TURNOVER_MAX: Final = 0.5
"""Share of the log that may fill while stores are logged for an absent agent."""
SEND_S: Final = 2.0


def is_overwritable(layout: Layout) -> bool:
    """Return whether a cache holds PrisKV's keys. Their values are in other groups, and never change."""
    return layout.engine == "priskv" and not layout.group


class AbsentKeys:
    """Decides which of this node's stores absent agents must find in the log. Used on the event loop."""

    def __init__(self, network: PeerNetwork, roster: Roster, deletions: DeletionLog, state: NodeState) -> None:
        self._state = state
        self._joining_since: float | None = None  # a turnover of the log
        self._network = network
        self._log = deletions
        self._instances: dict[int, int] = {}  # of the agents that this run has met and not given up
        self._listed: set[int] = set()  # the stopped agents whose keys are known
        self._keys = PrefixIndex(max_nodes=1)  # they stay after an agent's return, which may be without a disk
        self._unlisted = {agent.node: deletions.turnover for agent in roster.agents}  # with the turnover when it left
        self._announced: set[int] = set()  # the namespaces whose announcement still holds
        network.on(HeldKeys, lambda link, request: self._on_held_keys(int(link.node_id), request))

    def required_entry(self, namespace: int, keys: list[bytes]) -> DeleteBlocks | None:
        """Return the entry for a store that must be logged whole. Otherwise, only :meth:`listed_among` must be."""
        for node, left_at in list(self._unlisted.items()):
            if self._log.turnover - left_at > TURNOVER_MAX:
                self._give_up(node)
        if self._unlisted or self._awaits_peers():
            return DeleteBlocks(namespace, keys)
        if namespace in self._announced:
            return None
        live = [instance for node, instance in self._instances.items() if node not in self._listed]
        return DeleteBlocks(namespace, keys, [self._network.card.instance, *live, *self._listed])

    @contextlib.contextmanager
    def publishing(self, entry: DeleteBlocks) -> Iterator[None]:
        """Enclose the publication of an entry. An announcement holds from then on, unless the publication fails."""
        if entry.checked is not None:
            if len(self._announced) >= NAMESPACES_MAX:
                self._announced.clear()
            self._announced.add(entry.namespace)
        try:
            yield
        except P2PKVError:
            self._announced.discard(entry.namespace)
            raise

    def listed_among(self, namespace: int, keys: Sequence[bytes]) -> set[bytes]:
        """Return the keys that a stopping agent has listed."""
        return set(compress(keys, self._keys.contains_any(index_keys(namespace, keys))))

    def on_peer_change(self, peer: PeerView) -> None:
        """Track which agents are absent, and whether their keys are known."""
        node = int(peer.node)
        card = peer.card
        if OBSERVER in card.features:
            self._unlisted.pop(node, None)  # its first metadata did not show that it is a router
            return
        is_same_run = self._instances.get(node) == card.instance
        if is_same_run and node in self._listed:
            return
        shows_all_layouts = bool(card.features) and len(card.layouts) < ADVERTISED_MAX
        if peer.alive and card.features:
            has_crashed = node in self._instances and not is_same_run and node not in self._listed
            if has_crashed:  # it may have returned without a disk
                self._announced.clear()
            self._instances[node] = card.instance
            self._listed.discard(node)
            self._unlisted.pop(node, None)
        elif peer.state is PeerState.LEFT and shows_all_layouts and not any(map(is_overwritable, card.layouts)):
            self._on_held_keys(node, HeldKeys(b""))
        else:
            self._unlisted.setdefault(node, self._log.turnover)
            if len(self._unlisted) > ABSENT_MAX:
                self._give_up(next(iter(self._unlisted)))

    async def list_to_peers(self, stores: Sequence[DramStore | Disks]) -> None:
        """List this stopping node's keys to its peers, unless they do not fit in a message."""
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
        if card is None or len(request.keys) % KEY_BYTES:
            return Deleted([])
        if self._keys.count(0) > KEYS_MAX or len(self._listed) >= ABSENT_MAX:
            for earlier in list(self._listed):
                self._give_up(earlier)
            self._keys = PrefixIndex(max_nodes=1)
            self._announced.clear()
        self._keys.apply(0, request.keys, Tier.DRAM)
        self._instances[node] = card.instance
        self._listed.add(node)
        self._unlisted.pop(node, None)
        return Deleted([])

    def _awaits_peers(self) -> bool:
        """Return whether this node may not have met all agents yet, which an announcement would cost their keys."""
        if self._state.label != "starting" and self._network.synced:
            self._joining_since = None
            return False
        if self._joining_since is None:
            self._joining_since = self._log.turnover
        return self._log.turnover - self._joining_since <= TURNOVER_MAX

    def _give_up(self, node: int) -> None:
        self._instances.pop(node, None)
        self._listed.discard(node)
        self._unlisted.pop(node, None)
        self._announced.clear()


def with_unlogged_stores(changes: Sequence[Change], card: NodeMetadata) -> list[Change]:
    """Return changes with a gap for each announcement of unlogged stores that did not account for this agent."""
    own = {card.node, card.instance}
    namespaces = {
        change.namespace
        for change in changes
        if isinstance(change, DeleteBlocks) and change.checked is not None and own.isdisjoint(change.checked)
    }
    return [*changes, *(Gap(Stream.BLOCKS, namespace=namespace) for namespace in namespaces)]
