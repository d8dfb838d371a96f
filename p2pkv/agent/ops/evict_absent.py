"""Decides which of the nodes that took no part in a cell-wide eviction count as unconfirmed.

An agent that has stopped or was purged does not, because it gets the eviction from the deletion log when it returns.
Every participant contributes, because the coordinator may not know all nodes.
"""

from __future__ import annotations

from p2pkv.agent.kept.adoption import FEATURE as KEEPER
from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.joining import ROUTINE, JoinFailure
from p2pkv.gossip.roster import KnownAgent, Roster
from p2pkv.wire.deletions import FEATURE as LOG
from p2pkv.wire.eviction import Evict, MissingNode


def missing_nodes(network: PeerNetwork, roster: Roster, request: Evict) -> list[MissingNode]:
    """Return the agents and running seeds known to this node that an eviction has missed."""
    agents, asked, absent = roster.update(network.peers()), set(request.asked), set(request.absent)
    missing = [
        MissingNode(agent.node, agent.name, agent.address, reason)
        for agent in agents
        if agent.node not in asked
        and (agent.absent_since is None or agent.node not in absent)
        and (reason := _why_missing(agent, is_member=network.peer(agent.node) is not None, logged=request.logged))
    ]
    missing += [MissingNode(old.incarnation.node, old.name, old.address, old.reason) for old in network.cell.old_peers]
    known = {agent.address for agent in agents}
    return missing + [
        MissingNode(0, "seed", seed.address, f"{network.label(network.card.node)} cannot join it: {seed.why.value[0]}")
        for seed in network.unmet_seeds()
        if seed.why is not None and seed.why is not JoinFailure.CELL and seed.address not in known
        if seed.why not in ROUTINE or not request.logged
    ]


def _why_missing(agent: KnownAgent, *, is_member: bool, logged: bool) -> str:
    """Return why an agent that was not asked counts as unconfirmed, or "" if it does not."""
    if agent.absent_since is None:
        return "it joined during the eviction, or the node that you asked cannot reach it"
    if logged and LOG in agent.features:
        return "it is unreachable" if is_member and not agent.left else ""
    if not agent.left:
        return "it is unreachable, and will not learn of the eviction"
    if DISK in agent.features or KEEPER in agent.features:
        return "it has stopped with blocks on its disk or in its keeper, and will not learn of the eviction"
    if SHARED in agent.features and is_member:
        return "it was shutting down, and may have written its blocks to shared storage"
    return ""
