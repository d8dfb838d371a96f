"""Judges whether this node has been in contact with its cell, or may have missed deletions."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerView
from p2pkv.wire.deletions import FEATURE

REMOVED_S: Final = 3_600.0
"""Time in seconds after which a node assumes that peers that do not respond were removed."""
PAUSE_S: Final = 4.0
"""Time in seconds between two ticks after which peers may have given up on this process."""


class Contact:
    """What this node knows about its contact with other agents. Used on the event loop.

    Attributes:
        confirmed_at: when the latest sync began that succeeded while no agent was unreachable.
        was_paused: whether this process has stood still beside running agents, and has not synced since.
    """

    def __init__(self, network: PeerNetwork, roster: Roster, clock: Callable[[], float]) -> None:
        self._network = network
        self._roster = roster
        self._clock = clock
        self._met: set[int] = set()  # the agents that were alive during this run
        self._ticked_beside_peers_at = math.inf
        self.confirmed_at = -math.inf
        self.was_paused = False

    @property
    def is_standalone(self) -> bool:
        """Whether this node knows no agent with a deletion log, and is not looking for one."""
        return not any(FEATURE in agent.features for agent in self._roster.agents) and self._network.synced

    @property
    def is_in_minority(self) -> bool:
        """Whether at least half of the cell's agents are unreachable."""
        return len(self._unreachable()) >= 1 + self._live_count()

    def needs_response(self) -> bool:
        """Return whether this node is cut off if no agent responds now. Otherwise, its peers have shut down."""
        self._roster.update(self._network.peers())
        self.tick()
        has_lost_peers = not self._met.isdisjoint(self._unreachable())
        return self.was_paused or has_lost_peers or bool(self._network.live_with(FEATURE))

    def on_peer_change(self, peer: PeerView) -> None:
        """Record a live agent."""
        if peer.alive and FEATURE in peer.card.features:
            self._met.add(int(peer.node))
            self._ticked_beside_peers_at = min(self._ticked_beside_peers_at, self._clock())

    def on_synced(self, began_at: float) -> None:
        """Record a sync with an agent that has caught up."""
        self.was_paused = False
        if not self._unreachable():
            self.confirmed_at = max(self.confirmed_at, began_at)

    def tick(self) -> None:
        """Notice a pause of this process. Called about once a second, after the roster's update."""
        now = self._clock()
        if now - self._ticked_beside_peers_at > PAUSE_S:
            self.was_paused = True
        self._met.intersection_update(agent.node for agent in self._roster.agents)
        if not self._met:
            self.was_paused = False
        self._ticked_beside_peers_at = now if self._live_count() else math.inf

    def _live_count(self) -> int:
        return sum(agent.absent_since is None for agent in self._roster.agents)

    def _unreachable(self) -> list[int]:
        return [agent.node for agent in self._roster.unreachable(REMOVED_S) if FEATURE in agent.features]
