"""Builds the metadata that an agent gossips to its peers."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

import msgspec

from p2pkv.agent.cache.delete import FEATURE as DELETE
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.peers.corruption import FEATURE as SUSPECT
from p2pkv.agent.peers.link_speed import BITS
from p2pkv.agent.pool.bundle import takes_part
from p2pkv.agent.prefetch.hot_keys import FEATURE as HOT
from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.shared import FEATURES as SHARED
from p2pkv.agent.tiers.shared import READ_ONLY
from p2pkv.clock import boot_id
from p2pkv.config import Config
from p2pkv.gossip.addresses import own_name
from p2pkv.gossip.identity import Identity
from p2pkv.monitor.cluster_stats import FEATURE as VITALS
from p2pkv.monitor.examiner import FEATURE as EXAMINE
from p2pkv.monitor.miss_summary import FEATURE as MISSES
from p2pkv.monitor.pool_summary import FEATURE as DISTINCT
from p2pkv.wire.checkpoints import FEATURE as CHECKPOINTS
from p2pkv.wire.curve import FEATURE as CURVE
from p2pkv.wire.deletions import FEATURE as DELETION_LOG
from p2pkv.wire.deletions import OVERWRITES_FEATURE as OVERWRITES
from p2pkv.wire.eviction import FEATURE as EVICT
from p2pkv.wire.fields import PACKED_READS
from p2pkv.wire.hand_over import FEATURE as HAND_OVER
from p2pkv.wire.peer import Address, NodeMetadata
from p2pkv.wire.pool import CLAIMS_FEATURE as CLAIMS
from p2pkv.wire.pool import FEATURE as POOL
from p2pkv.wire.prefetch import FEATURE as PREFETCH
from p2pkv.wire.protect import FEATURE as PROTECT
from p2pkv.wire.retention import FEATURE as RETENTION
from p2pkv.wire.retention import PARTS_FEATURE as RETENTION_PARTS


def initial_metadata(config: Config, identity: Identity, adoption: Adoption | None) -> NodeMetadata:
    """Return this node's metadata, without the addresses and layouts that it learns later."""
    return NodeMetadata(
        int(identity.node),
        identity.epoch,
        Address("", 0),
        "",
        _host_id(),
        [],
        ["tcp"],
        features=[
            SUSPECT,
            HOT,
            EXAMINE,
            VITALS,
            DELETE,
            DELETION_LOG,
            OVERWRITES,
            EVICT,
            DISTINCT,
            CURVE,
            MISSES,
            RETENTION,
            RETENTION_PARTS,
            PREFETCH,
            PROTECT,
            PACKED_READS,
            HAND_OVER,
        ]
        + SHARED * bool(config.shared.url)
        + [READ_ONLY] * (bool(config.shared.url) and config.shared.write == "none")
        + [DISK] * bool(config.disk.path)
        + (adoption.features if adoption else [])
        + [POOL, CHECKPOINTS, CLAIMS] * takes_part(config),
        name=own_name(config.peer.name),
        rack=config.peer.rack,
    )


def publish_metadata(plane: DataPlane) -> None:
    """Advertise this node's current KV-cache layouts, transports and capacity to its peers."""
    layouts = plane.tiers.blocks.layouts.advertised
    card = msgspec.structs.replace(
        plane.network.card,
        layouts=layouts,
        idle_namespaces=plane.tiers.blocks.layouts.idle_among(layouts),
        transports=plane.transfers.transports.names(),
        link_mbps=int(plane.transfers.transports.links.known_bytes_per_s * BITS / 1e6),
        arena_bytes=plane.store.stats().capacity_bytes,
    )
    plane.network.set_card(card)


def _host_id() -> str:
    """Return a host id built from the kernel's boot id and the inode of the network namespace. Agents get the same id
    if they share both the kernel and the network namespace.
    """
    if boot := boot_id():
        with contextlib.suppress(OSError):
            return f"{boot}/{Path('/proc/self/ns/net').stat().st_ino}"
    return socket.gethostname()
