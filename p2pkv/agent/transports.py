"""Which transports this agent runs, and which one a pull from a given peer goes over.

``auto``: NIXL where both ends can use an RDMA device, TCP otherwise (NIXL's own TCP is slower than ours).
``tcp`` and ``nixl`` force one; a peer that does not offer it is read over TCP, which every agent offers.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
import socket
from collections.abc import Callable
from typing import Final

from p2pkv import _native
from p2pkv.agent import topology
from p2pkv.agent.blocks import OwnBlocks
from p2pkv.agent.holders import IN_PAGES
from p2pkv.agent.staging import Staged
from p2pkv.config import Transport as TransportSettings
from p2pkv.config import is_loopback, parse_size
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.store.arena import Arena
from p2pkv.transport.base import Transport
from p2pkv.transport.io import IoWorkers, threads_here
from p2pkv.transport.nixl import NixlTransport
from p2pkv.transport.nixl_child import INSTALL_HINT, PACKAGES
from p2pkv.transport.nixl_process import NixlOptions
from p2pkv.transport.plan import SHARED_NODE, Source
from p2pkv.transport.rails import ucx_settings, with_ports
from p2pkv.transport.tcp import TcpTransport
from p2pkv.types import Tier
from p2pkv.wire.peer import Hello

log = logging.getLogger(__name__)

STOP_S: Final = 3.0

NIXL_WAIT_S: Final = 5.0
"""With ``auto``, the agent waits this long for NIXL and then starts on TCP: registering a large arena takes minutes."""

UNKNOWN_LINK_BYTES_PER_S: Final = 1.25e9
"""10 Gb/s, where the host does not say."""

PREPARING_MAX: Final = 64
"""Connections that are being made ahead of a pull; what is beyond that is made by the pull."""

STREAMS_MIN: Final = 4

DATA_CONNECTIONS_MAX: Final = 4_096
"""Of all peers together; an idle one is a descriptor and some hundred bytes."""


def known_link_bytes_per_s(host: str, rdma: bool) -> float:
    """What this host's own link carries; 0: it does not say."""
    speeds = (topology.link_bytes_per_s(host), topology.rdma_bytes_per_s() if rdma else None)
    return max((speed for speed in speeds if speed), default=0.0)


def link_bytes_per_s(host: str, rdma: bool) -> float:
    """What this host's own link carries, or what is likely where it does not say."""
    return known_link_bytes_per_s(host, rdma) or UNKNOWN_LINK_BYTES_PER_S


class Transports:
    """See the module's docstring. Lives on the event loop."""

    def __init__(
        self,
        *,
        settings: TransportSettings,
        node: int,
        epoch: int,
        io: IoWorkers,
        arena: Arena,
        blocks: OwnBlocks,
        network: PeerNetwork,
        host: str,
        lease_ttl_s: float,
        on_change: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._network = network
        self._why_no_rdma = topology.why_no_rdma()
        self.rdma = not self._why_no_rdma
        serve_max = 0
        if settings.serve_max:
            serve_max = parse_size(
                settings.serve_max, key="transport.serve_max", percent_of=int(link_bytes_per_s(host, self.rdma))
            )
        self.server = _native.Server(
            blocks.store.core,
            arena.fd,
            arena.base_address,
            lease_ttl_s,
            DATA_CONNECTIONS_MAX,
            serve_max,
            threads_here(),
        )
        """Answers peers' reads over TCP."""
        self.tcp = TcpTransport(
            io=io,
            server=self.server,
            open_data=network.open_data,
            streams=settings.streams or max(STREAMS_MIN, threads_here()),
            stream_bytes=parse_size(settings.stream_bytes, key="transport.stream_bytes"),
            idle_connections=settings.idle_connections,
            allow_bbr=settings.allow_bbr,
            lease_ttl_s=lease_ttl_s,
        )
        self.ucx = ucx = dict[str, str]()
        if settings.nixl_devices:
            ucx["UCX_NET_DEVICES"] = with_ports(settings.nixl_devices)
        elif is_loopback(host):
            ucx["UCX_NET_DEVICES"] = "lo"  # UCX's own sockets would listen on every interface
        if settings.nixl_tls:
            ucx["UCX_TLS"] = settings.nixl_tls
        self._preparing: dict[tuple[int, str], asyncio.Task[None]] = {}
        self._nixl = NixlTransport(
            arena=arena,
            io=io,
            source=blocks,
            network=network,
            node=node,
            epoch=epoch,
            options=NixlOptions(
                ucx={name: os.environ.get(name, value) for name, value in ucx_settings().items()} | ucx,
                quarantine_bytes_max=parse_size(
                    settings.quarantine, key="transport.quarantine", percent_of=arena.capacity_bytes
                ),
                quarantine_s=settings.quarantine_s,
            ),
            lease_ttl_s=lease_ttl_s,
            on_clear=lambda token: blocks.clear_quarantine(("nixl", token)),
            on_endpoint=on_change,
            may_send=self.server.may_send,
        )
        self.hbm: Transport | None = None
        """Reads the pages of this node's engines."""
        self.disk: Transport | None = None
        """Reads this node's own disk."""
        self.shared: Transport | None = None
        """Reads shared storage."""
        self._staged: dict[Transport, Transport] = {}
        self.nixl: NixlTransport | None = None
        """The NIXL transport, if this agent uses it. Its process may not be ready."""

    @property
    def why_no_nixl(self) -> str:
        """Why pulls cannot use NIXL now; empty if they can."""
        if self.nixl is not None:
            return "" if self.nixl.ready else self.nixl.process.failure or "the NIXL process is registering the arena"
        if self._settings.kind == "tcp":
            return "transport.kind is tcp"
        return self._why_no_rdma or "NIXL is not installed"

    @property
    def rdma_unused(self) -> bool:
        """Whether pulls fall back to TCP although the host has RDMA and the settings allow it."""
        return self.rdma and self._settings.kind != "tcp" and bool(self.why_no_nixl)

    async def start(self) -> None:
        """Start what the settings ask for.

        Raises:
            TransportUnavailable: ``transport.kind`` is nixl and it does not run on this host.
        """
        await self.tcp.start()
        kind = self._settings.kind
        if kind == "tcp" or (kind == "auto" and not self.rdma):
            return
        if kind == "auto" and not any(map(importlib.util.find_spec, PACKAGES)):
            log.warning("this host has RDMA, but NIXL is not installed, so pulls use TCP. %s", INSTALL_HINT)
            return
        await self._nixl.start(wait_s=NIXL_WAIT_S if kind == "auto" else None)
        self.nixl = self._nixl
        if not self._nixl.ready and not self._nixl.process.failure:
            log.info("pulls use TCP until the NIXL process has registered the arena")

    async def stop(self) -> None:
        """Stop all; bounded."""
        preparing = list(self._preparing.values())
        for task in preparing:
            task.cancel()
        await asyncio.gather(*preparing, return_exceptions=True)
        async with asyncio.timeout(STOP_S):
            await self.tcp.stop()
            if self.nixl is not None:
                await self.nixl.stop()

    def to(self, source: Source) -> Transport:
        """The transport for a pull from this source, now."""
        if source == IN_PAGES and self.hbm is not None:
            return self.hbm
        if source.node == 0 and self.disk is not None:
            return self.disk
        if source.node == SHARED_NODE and self.shared is not None:
            return self.shared
        transport = self.pick(source.node)
        if source.tier is Tier.DRAM:
            return transport
        return self._staged.setdefault(transport, Staged(self._network, transport))

    def pick(self, node: int) -> Transport:
        """The transport for a pull from this node's memory, now."""
        if self.nixl is None or not self.nixl.ready:
            return self.tcp
        card = self._network.card_of(node)
        if card is None or "nixl" not in card.transports:
            return self.tcp
        return self.nixl if self._settings.kind == "nixl" or "rdma" in card.transports else self.tcp

    def setup_s(self, node: int) -> float:
        """How long it will take until this node can be asked; 0: we are connected."""
        return self.pick(node).setup_s(node) if node > SHARED_NODE else 0.0

    def prepare(self, node: int) -> None:
        """Connect to a node from which something will probably be pulled; in the background."""
        transport = self.pick(node)
        known = not transport.setup_s(node) or (node, transport.name) in self._preparing
        if known or len(self._preparing) >= PREPARING_MAX:
            return
        task = asyncio.get_running_loop().create_task(transport.prepare(node))
        self._preparing[node, transport.name] = task
        task.add_done_callback(lambda _: self._preparing.pop((node, transport.name), None))

    def names(self) -> list[str]:
        """What peers may read us over, for the card; "rdma" beside "nixl": the faster one from other hosts, too."""
        if self.nixl is None or not self.nixl.ready:
            return ["tcp"]
        return ["tcp", "nixl", "rdma"] if self.rdma else ["tcp", "nixl"]

    def describe(self) -> str:
        """For the log."""
        return "+".join(self.names())

    def accept(self, sock: socket.socket, hello: Hello) -> None:
        """Serve a data connection."""
        self.tcp.accept(sock, hello.card.node)

    def peer_gone(self, node: int) -> None:
        """Drop what is kept for a peer that is unreachable or has left."""
        self.tcp.peer_gone(node)
        if self.nixl is not None:
            self.nixl.peer_gone(node)
