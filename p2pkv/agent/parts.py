"""Parts of an agent that are made from its settings alone."""

from __future__ import annotations

import socket
from pathlib import Path

from p2pkv.agent.corruption import FEATURE as SUSPECT
from p2pkv.agent.dashboard.vitals import FEATURE as VITALS
from p2pkv.agent.deletes import FEATURE as DELETE
from p2pkv.agent.eviction import NONE
from p2pkv.agent.examine import FEATURE as EXAMINE
from p2pkv.agent.hot import FEATURE as HOT
from p2pkv.agent.identity import Identity
from p2pkv.agent.shared_tier import FEATURE as SHARED
from p2pkv.agent.topology import BITS, why_no_rdma
from p2pkv.agent.transports import known_link_bytes_per_s
from p2pkv.config import Config, parse_size
from p2pkv.store.arena import Arena
from p2pkv.store.base import LeaseLimits
from p2pkv.store.dram import DramStore
from p2pkv.store.memory import available_memory
from p2pkv.wire.limits import HOLD_S
from p2pkv.wire.peer import Address, Card


def make_memory(config: Config) -> tuple[Arena, DramStore]:
    """The arena, and the store of its slots."""
    capacity = parse_size(config.store.capacity, key="store.capacity", percent_of=available_memory().bytes)
    arena = Arena.create(capacity, huge=config.store.huge_pages)
    if config.store.lock_memory:
        arena.lock()
    extent = None if config.store.extent == "auto" else parse_size(config.store.extent, key="store.extent")
    return arena, DramStore(
        arena.capacity_bytes,
        extent_bytes=extent,
        evict=config.store.eviction != NONE,
        leases=LeaseLimits(
            ttl_max_s=HOLD_S,  # whoever pins for a peer bounds that by store.lease_ttl_ms
            leases_max=config.store.leases_max,
            bytes_per_holder_max=arena.capacity_bytes // 2,
        ),
    )


def first_card(config: Config, identity: Identity) -> Card:
    """How the node introduces itself before it has an address or a cache."""
    return Card(
        int(identity.node),
        identity.epoch,
        Address("", 0),
        "",
        host_id(),
        [],
        ["tcp"],
        features=[SUSPECT, HOT, EXAMINE, VITALS, DELETE] + [SHARED] * bool(config.shared.url),
        rack=config.peer.rack,
        link_mbps=int(known_link_bytes_per_s(config.peer.host, not why_no_rdma()) * BITS / 1e6),
    )


def host_id() -> str:
    """Equal for two agents that share a kernel and a network namespace: the boot id and the namespace's inode."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{Path('/proc/self/ns/net').stat().st_ino}"
    except OSError:
        return socket.gethostname()
