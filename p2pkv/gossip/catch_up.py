"""Waits for a newly started node to sync the block indexes of its peers, which normally takes a few seconds."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import Final

from p2pkv.config import Peer as PeerSettings
from p2pkv.gossip.discovery import dns
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.wire.deletions import FEATURE as DELETION_LOG
from p2pkv.wire.peer import OBSERVER

log = logging.getLogger("p2pkv.gossip")

QUIET_S: Final = 0.25
"""Time in seconds for which cluster membership must stay unchanged before a new node's initial sync of the block index
counts as complete.
"""
REJOIN_S: Final = 5.0
"""Maximum time in seconds that a restarted node waits to meet an agent. Peers greet an absent seed every 4 s."""
SEEDS_FIRST_S: Final = 0.5
"""Time in seconds before a restarted node tries its earlier peers. Its seeds go first, because they may have been
changed to move the node to another cell.
"""
JOIN_S: Final = 1.0
"""Maximum time in seconds that a node without restored blocks delays its engines to learn the deletion log."""


def awaits_log(network: PeerNetwork, settings: PeerSettings, began: float, had_peers: bool, restored: bool) -> bool:
    """Return whether a starting agent should go on waiting for a peer that has the deletion log."""
    if time.monotonic() - began >= (REJOIN_S if restored else JOIN_S):
        return False
    if network.live_with(DELETION_LOG) or not network.synced:
        return True
    return had_peers or settings.zeroconf or network.awaits_dns


async def wait_for_initial_sync(
    network: PeerNetwork,
    settings: PeerSettings,
    *,
    timeout_s: float,
    had_peers: bool = False,
    remembered: Sequence[str] = (),
) -> None:
    """Wait until this node has synced the block indexes of its peers, for at most ``timeout_s`` seconds.

    A node that ``had_peers`` before its restart first waits to meet one, because it may be their seed and have none of
    its own. So does an agent whose ``peer.dns`` records may be outdated. If the seeds lead to no agent, the node tries
    the ``remembered`` addresses. Any other node returns immediately if no peer discovery is configured.
    """
    discovers = settings.seeds or settings.dns or settings.zeroconf
    if not (had_peers or discovers):
        return
    began = time.monotonic()
    while all(OBSERVER in peer.card.features for peer in network.peers()):
        waited_s = time.monotonic() - began
        if discovers and remembered and waited_s >= SEEDS_FIRST_S:
            network.greet(remembered)
            remembered = ()
        # A router does not wait for DNS, because it gets no requests until it is ready.
        in_doubt = settings.dns and OBSERVER not in network.card.features and network.awaits_dns
        if waited_s >= (dns.CACHE_S + REJOIN_S if in_doubt else REJOIN_S if had_peers else 0):
            if not had_peers:
                break
            log.info("no agent has made contact within %.0f s of the restart; continuing alone", waited_s)
            return
        await asyncio.sleep(QUIET_S)
    deadline, changes = time.monotonic() + timeout_s, -1
    while time.monotonic() < deadline and not (network.synced and network.changes == changes):
        changes = network.changes
        await asyncio.sleep(QUIET_S)
