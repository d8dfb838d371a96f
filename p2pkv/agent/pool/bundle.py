"""Connects this node's pool member to the peer network."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from p2pkv.agent.kept.adoption import ADOPTED_FEATURE as ADOPTED
from p2pkv.agent.kept.adoption import FEATURE as KEEPER
from p2pkv.agent.peers.bundle import Transfers
from p2pkv.agent.placement import Placement
from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.member import Handler, PoolMember
from p2pkv.agent.pool.peers import NetworkPeers
from p2pkv.agent.pool.reuse import ReuseMarks
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.config import Config, parse_size
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.net.link import PeerLink
from p2pkv.gossip.views import PeerView
from p2pkv.index.chain import Chain
from p2pkv.store.eviction.policy import ALIASES


def takes_part(config: Config) -> bool:
    """Return whether a node with these settings shares its memory with peers."""
    return config.pool.enabled and ALIASES.get(config.store.eviction, config.store.eviction) in ("reuse", "lru")


def pool_bytes_per_s(config: Config, transfers: Transfers) -> int | None:
    """Return ``pool.bandwidth`` at the link's current speed, or None if it follows the measured throughput."""
    if config.pool.bandwidth == "auto":
        return None
    link_bytes_per_s = int(transfers.sources.link_bytes_per_s)
    return max(1, parse_size(config.pool.bandwidth, key="pool.bandwidth", percent_of=link_bytes_per_s))


def join_pool(
    config: Config,
    *,
    network: PeerNetwork,
    tiers: Tiers,
    placement: Placement,
    transfers: Transfers,
    on_claimed: Callable[[Chain], None],
) -> PoolMember:
    """Build this node's pool member, and register its request handlers if the node takes part."""
    announce_s = (config.peer.hold_ms + 2 * config.peer.flush_ms) / 1000
    member: PoolMember = PoolMember(
        store=tiers.store,
        placement=placement,
        peers=NetworkPeers(network, tiers.holders, transfers.sources.peers.usable, lambda: member.epochs, announce_s),
        intake=transfers.intake,
        enabled=takes_part(config),
        on_claimed=on_claimed,
        bytes_per_s=pool_bytes_per_s(config, transfers),
        link=LinkShare(lambda: transfers.sources.link_bytes_per_s, transfers.reads.traffic, placement.eviction.clock),
        reuse=ReuseMarks(tiers.store, tiers.placement, tiers.lower) if tiers.lower else None,
    )
    if takes_part(config):
        for request, handler in member.handlers.items():
            network.on(request, partial(_handle, handler))
    return member


def report_peer(member: PoolMember, network: PeerNetwork, peer: PeerView) -> None:
    """Tell the pool member about a change of a peer."""
    node, features = int(peer.node), peer.card.features
    if not network.in_pool(peer):
        return
    if peer.alive:
        member.on_peer_alive(
            node, peer.epoch, adopted=ADOPTED in features, self_adopted=ADOPTED in network.card.features
        )
    elif node not in member.epochs:
        return  # it is joining, or already counts as gone
    elif KEEPER in features:  # also after a crash, which looks like any other loss of contact
        member.on_peer_restarting(node)
    else:
        member.on_peer_gone(node)


def _handle(handler: Handler, link: PeerLink, request: Any) -> Any:
    return handler(int(link.node_id), request)
