"""Discovers seed nodes, through which a node joins the cluster. Seeds come from static addresses and DNS (:mod:`.dns`),
or from multicast DNS (:mod:`.zeroconf`).

All configured discovery sources run concurrently. :mod:`.base` defines their interface.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from p2pkv.config import Peer
from p2pkv.gossip.discovery.base import Discovery
from p2pkv.gossip.discovery.dns import NamedSeeds
from p2pkv.gossip.discovery.zeroconf import ZeroconfSeeds
from p2pkv.types import NodeId
from p2pkv.wire.peer import Address

__all__ = ["Discovery", "NamedSeeds", "ZeroconfSeeds", "from_settings"]


def from_settings(
    settings: Peer,
    *,
    cell: str,
    node: int,
    address: Address,
    alone: Callable[[], bool],
    unmet: Callable[[], Iterable[str]] = tuple,
) -> list[Discovery]:
    """Create the seed discovery sources that the peer settings enable.

    Args:
        address: this node's address, which is announced over zeroconf.
        alone: callback that returns True if this node has no live peers. DNS is polled more often in that case.
        unmet: callback that returns the seed addresses at which no member is known.

    Raises:
        ConfigError: a seed address is not of the form ``host:port``.
    """
    sources: list[Discovery] = []
    if settings.seeds:
        sources.append(NamedSeeds(settings.seeds, key="peer.seeds", alone=alone, unmet=unmet))
    if settings.dns:
        sources.append(NamedSeeds([settings.dns], key="peer.dns", alone=alone, unmet=unmet))
    if settings.zeroconf:
        sources.append(ZeroconfSeeds(cell=cell, node=NodeId(node), address=address))
    return sources
