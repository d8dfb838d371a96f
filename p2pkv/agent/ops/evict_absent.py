"""Decides which of the nodes that took no part in a cell-wide eviction may still have blocks.

Every participant contributes, because the coordinator does not know the agents that stopped before it joined.
"""

from __future__ import annotations

import time
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.kept.adoption import FEATURE as KEEPER
from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.gossip.joining import JoinFailure
from p2pkv.gossip.roster import KnownAgent, Roster
from p2pkv.wire.eviction import FEATURE, Evict, MissingNode

SHUTDOWN_S: Final = 10.0
"""Time in seconds between a node's departure and the start of its last writes to shared storage, at most."""


def missing_nodes(plane: DataPlane, roster: Roster, request: Evict, began_at: float) -> list[MissingNode]:
    """Return the agents and seeds known to this node that an eviction has missed. ``began_at`` is a Unix time."""
    agents, asked, absent = roster.update(plane.network.peers(), time.time()), set(request.asked), set(request.absent)
    flushed_before = began_at - SHUTDOWN_S - plane.config.shared.stop_s
    missing = [
        MissingNode(agent.node, agent.name, agent.address, reason)
        for agent in agents
        if agent.node not in asked
        and (agent.absent_since is None or agent.node not in absent)
        and (reason := _why_missing(agent, flushed_before))
    ]
    known = {agent.address for agent in agents}
    return missing + [
        MissingNode(0, "seed", seed.address, f"{plane.network.label(plane.node)} cannot join it: {seed.why.value[0]}")
        for seed in plane.network.unmet_seeds()
        if seed.why is not None and seed.why is not JoinFailure.CELL and seed.address not in known
    ]


def _why_missing(agent: KnownAgent, flushed_before: float) -> str:
    """Return why an agent that was not asked may still have blocks, or "" if it has none."""
    if agent.absent_since is None:
        if FEATURE in agent.features:
            return "it joined during the eviction, or the node that you asked cannot reach it"
        return "its version has no cell-wide eviction; run p2pkv evict on that node, or upgrade it"
    absent_s = time.time() - agent.absent_since
    if not agent.left:
        return f"it has been unreachable for {absent_s:.0f} s"
    if DISK in agent.features:
        return f"it stopped {absent_s:.0f} s ago, and its disk keeps its blocks"
    if KEEPER in agent.features:
        return f"it stopped {absent_s:.0f} s ago, and its keeper keeps its blocks"
    if SHARED in agent.features and agent.absent_since > flushed_before:
        return "it was shutting down, and may have written its blocks to shared storage"
    return ""
