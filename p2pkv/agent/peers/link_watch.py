"""Detects network links and RDMA ports that come up after the agent has started.

At boot, a driver may load late, an InfiniBand port waits for the subnet manager, and a RoCE port for its IP address.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.agent.peers import link_speed
from p2pkv.file_threads import FileThreads
from p2pkv.transport.nixl import environment
from p2pkv.transport.rails import ROOT, usable_ports

log = logging.getLogger(__name__)

POLL_S: Final = 2.0
POLL_MAX_S: Final = 30.0
POLL_GROWTH: Final = 1.1
GIDS_MAX: Final = 8
"""Number of GIDs that are read for each port. The host's own addresses come first."""
UNKNOWN_LINK_BYTES_PER_S: Final = 1.25e9
"""The link speed that is assumed if the host reports none: 10 Gb/s."""


class Links(NamedTuple):
    """The state of this host's links. A speed is 0 if the host does not report it.

    Attributes:
        ucx: the variables for a NIXL process that starts now.
        ports: the active RDMA ports that it would use, and their kinds of addresses. UCX reads both only at its start.
    """

    why_no_rdma: str
    tcp_bytes_per_s: float
    rdma_bytes_per_s: float
    ucx: Mapping[str, str] = {}
    ports: frozenset[str] = frozenset()

    @property
    def known_bytes_per_s(self) -> float:
        """The speed of the faster network, or 0."""
        return max(self.tcp_bytes_per_s, self.rdma_bytes_per_s)

    @property
    def bytes_per_s(self) -> float:
        """The speed of the faster network, or an assumed one."""
        return self.known_bytes_per_s or UNKNOWN_LINK_BYTES_PER_S

    def updated(self, found: Links) -> Links:
        """Return these links with what has come up since. A link that went down stays, because it usually returns."""
        best = found if self.why_no_rdma or found.ports - self.ports else self
        return best._replace(tcp_bytes_per_s=max(self.tcp_bytes_per_s, found.tcp_bytes_per_s))


def read_links(host: str, configured: Mapping[str, str], root: Path = ROOT) -> Links:
    """Read the state of the links from sysfs, given ``peer.host`` and the configured UCX variables. Blocking."""
    why_no_rdma = link_speed.why_no_rdma()  # first, so that a port that comes up meanwhile is new at the next reading
    active = [] if why_no_rdma else [port.name for port in usable_ports(root)]
    ucx = environment.for_agent(configured, os.environ, root)
    devices = ucx.get(environment.DEVICES, "all")
    listed, excludes = devices.removeprefix("^").split(","), devices == "all" or devices.startswith("^")
    ports = frozenset(each for name in active if (name in listed) != excludes for each in _with_addresses(name, root))
    rdma = link_speed.rdma_bytes_per_s(root) if active else None
    return Links(why_no_rdma, link_speed.link_bytes_per_s(host) or 0.0, rdma or 0.0, ucx, ports)


def _with_addresses(port: str, root: Path) -> Iterator[str]:
    yield port
    gids = root / "sys/class/infiniband" / port.replace(":", "/ports/") / "gids"
    for index in range(GIDS_MAX):
        with contextlib.suppress(OSError, ValueError):  # an unused entry
            gid = ipaddress.IPv6Address((gids / str(index)).read_text().strip())
            if not (gid.is_unspecified or gid.is_link_local):
                yield f"{port} with {'IPv4' if gid.ipv4_mapped else 'IPv6'}"


async def watch_links(links: Links, read: Callable[[], Links], on_change: Callable[[Links], Awaitable[None]]) -> None:
    """Report changes until cancelled. Two readings must agree, so that ports that come up together are one change."""
    thread, previous, pause_s = FileThreads("links"), links, POLL_S
    while True:
        await asyncio.sleep(pause_s)
        try:
            found = links.updated(await thread.run(read))
        except OSError as error:  # out of descriptors
            log.debug("cannot read the state of the network links: %s", error)
            continue
        pause_s = min(POLL_GROWTH * pause_s, POLL_MAX_S) if found == links else POLL_S
        if links != found == previous:
            await on_change(links := found)
        previous = found
