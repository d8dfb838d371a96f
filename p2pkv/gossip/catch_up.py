"""Waits for a newly started node to sync the block indexes of its peers, which normally takes a few seconds."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from p2pkv.config import Peer as PeerSettings
from p2pkv.gossip.driver import PeerNetwork

QUIET_S: Final = 0.25
"""Time in seconds for which cluster membership must stay unchanged before a new node's initial sync of the block index
counts as complete.
"""


async def wait_for_initial_sync(network: PeerNetwork, settings: PeerSettings, *, timeout_s: float) -> None:
    """Wait until this node has synced the block indexes of its peers, for at most ``timeout_s`` seconds. Returns
    immediately if no peer discovery is configured.
    """
    if not (settings.seeds or settings.dns or settings.zeroconf):
        return
    deadline, changes = time.monotonic() + timeout_s, -1
    while time.monotonic() < deadline and not (network.synced and network.changes == changes):
        changes = network.changes
        await asyncio.sleep(QUIET_S)
