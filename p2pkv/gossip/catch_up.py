"""Waits for a newly started node to sync the block indexes of its peers, which normally takes a few seconds."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from p2pkv.config import Peer as PeerSettings
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.wire.peer import OBSERVER

log = logging.getLogger("p2pkv.gossip")

QUIET_S: Final = 0.25
"""Time in seconds for which cluster membership must stay unchanged before a new node's initial sync of the block index
counts as complete.
"""
REJOIN_S: Final = 5.0
"""Maximum time in seconds that a restarted node waits to meet an agent. Peers greet an absent seed every 4 s."""


async def wait_for_initial_sync(
    network: PeerNetwork, settings: PeerSettings, *, timeout_s: float, had_peers: bool = False
) -> None:
    """Wait until this node has synced the block indexes of its peers, for at most ``timeout_s`` seconds.

    A node that ``had_peers`` before its restart first waits to meet one, because it may be their seed and have none of
    its own. Any other node returns immediately if no peer discovery is configured.
    """
    if had_peers:
        deadline = time.monotonic() + REJOIN_S
        while all(OBSERVER in peer.card.features for peer in network.peers()):
            if time.monotonic() >= deadline:
                log.info("no agent has made contact within %g s of the restart; continuing alone", REJOIN_S)
                return
            await asyncio.sleep(QUIET_S)
    elif not (settings.seeds or settings.dns or settings.zeroconf):
        return
    deadline, changes = time.monotonic() + timeout_s, -1
    while time.monotonic() < deadline and not (network.synced and network.changes == changes):
        changes = network.changes
        await asyncio.sleep(QUIET_S)
