"""Starts the agent's transports, and selects the transport for each KV block transfer.

With ``transport.kind: auto``, NIXL is used if both nodes have a usable RDMA device. Otherwise p2pkv's own TCP transport
is used, which is faster than NIXL over TCP. Setting ``transport.kind`` to ``tcp`` or ``nixl`` forces that transport. If
a peer does not support NIXL, transfers from that peer fall back to TCP, which every agent supports. With
``auto``, so do transfers from a peer that RDMA cannot reach (:mod:`.tcp_fallback`).
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from p2pkv import _native
from p2pkv.agent.peers.link_watch import Links, read_links, watch_links
from p2pkv.agent.peers.staging import StagingTransport
from p2pkv.agent.peers.tcp_fallback import TcpFallback
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.config import Transport as TransportSettings
from p2pkv.config import is_loopback, parse_size
from p2pkv.errors import ConfigError
from p2pkv.fetch.plan import IN_PAGES, SHARED_NODE, Source
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.store.arena import Arena, ArenaPages
from p2pkv.transport.base import Transport
from p2pkv.transport.io_workers import IoWorkers, default_thread_count
from p2pkv.transport.nixl import environment
from p2pkv.transport.nixl.supervisor import NixlOptions
from p2pkv.transport.nixl.transport import Failover, NixlTransport
from p2pkv.transport.nixl.worker import INSTALL_HINT, PACKAGES
from p2pkv.transport.rails import drivers
from p2pkv.transport.tcp.transport import TcpTransport
from p2pkv.types import Tier
from p2pkv.wire.pages import Fabric
from p2pkv.wire.peer import Hello

log = logging.getLogger(__name__)

STOP_S: Final = 3.0

NIXL_WAIT_S: Final = 5.0
"""Maximum time in seconds that startup waits for NIXL when ``transport.kind`` is ``auto``.

Registering a large arena with NIXL takes minutes. After this timeout, the agent continues starting and uses TCP until
NIXL is ready.
"""

FAILOVER_SHARE: Final = 0.8
"""Fraction of ``transport.stall_ms`` after which a silent NIXL pull moves to TCP, before the fetch blames the peer."""

PREPARING_MAX: Final = 64
"""Maximum number of peer connections being opened in advance of a block pull. Above this limit, the connection is
opened when the pull starts.
"""

STREAMS_MIN: Final = 4

EFA_SMALL_PAGES_BYTES_MAX: Final = 90 * 10**9
"""The largest arena of 4 KiB pages that is safe on EFA. A device limits the pages of all its regions together."""

DATA_CONNECTIONS_MAX: Final = 4_096
"""Maximum total number of inbound data connections from peers. An idle connection costs a file descriptor and a few
hundred bytes.
"""


class Transports:
    """Owns the agent's transports, and selects the transport for each source of KV blocks. Runs on the event loop
    thread.

    Args:
        pages: the transport that reads the GPU pages of this node's engines.
        on_change: callback invoked when the set of transports that this node offers to peers changes.
        on_path_change: callback invoked with a peer whose pulls have moved from RDMA to TCP, or back.
        arena_ready: awaited before NIXL registers the arena.
        encrypted: whether connections to peers use TLS.
    """

    def __init__(
        self,
        *,
        settings: TransportSettings,
        node: int,
        epoch: int,
        io: IoWorkers,
        arena: Arena,
        blocks: LocalBlocks,
        pages: Transport,
        network: PeerNetwork,
        host: str,
        lease_ttl_s: float,
        on_change: Callable[[], None],
        on_path_change: Callable[[int], None],
        arena_ready: Callable[[], Awaitable[None]],
        encrypted: bool,
    ) -> None:
        self._arena = arena
        self.registration_hint = ""
        """Advice for the operator if the RDMA devices may refuse the arena, or an empty string."""
        self._encrypted = encrypted
        self._settings = settings
        self._network = network
        # On loopback, UCX's own sockets would otherwise listen on every interface.
        devices = settings.nixl_devices or ("lo" if is_loopback(host) else "")
        self._configured_ucx = partial(environment.configured, devices, settings.nixl_tls, os.environ)
        self._read_links: Callable[[], Links] = lambda: read_links(host, self._configured_ucx())
        self.ucx = self._configured_ucx()
        self.links: Links = self._read_links()
        serve_max = 0
        if settings.serve_max:
            serve_max = parse_size(
                settings.serve_max, key="transport.serve_max", percent_of=int(self.links.bytes_per_s)
            )
            if settings.serve_max.endswith("%") and not self.links.known_bytes_per_s:
                log.warning("the link reports no speed, so transport.serve_max is a share of 10 Gb/s; set it to a size")
        self.server = _native.Server(
            blocks.store.core,
            arena.fd,
            arena.base_address,
            lease_ttl_s,
            DATA_CONNECTIONS_MAX,
            serve_max,
            default_thread_count(),
        )
        """The native server for peers' reads over TCP."""
        self.tcp = TcpTransport(
            io=io,
            server=self.server,
            open_data=network.open_data,
            label=network.label,
            streams=settings.streams or max(STREAMS_MIN, default_thread_count()),
            stream_bytes=parse_size(settings.stream_bytes, key="transport.stream_bytes"),
            idle_connections=settings.idle_connections,
            allow_bbr=settings.allow_bbr,
            lease_ttl_s=lease_ttl_s,
        )
        self.fallback: TcpFallback = TcpFallback(
            connect=lambda node: self._nixl.connect(node),
            is_alive=lambda node: (peer := network.peer(node)) is not None and peer.alive,
            label=network.label,
            on_change=on_path_change,
        )
        failover = Failover(
            FAILOVER_SHARE * settings.stall_ms / 1000, self.fallback.on_failure, self.fallback.causes.__contains__
        )
        self._preparing: dict[tuple[int, str], asyncio.Task[None]] = {}
        self._nixl: NixlTransport = NixlTransport(
            arena=arena,
            io=io,
            source=blocks,
            network=network,
            node=node,
            epoch=epoch,
            options=NixlOptions(
                ucx=self.links.ucx,
                backend=settings.nixl_backend,
                quarantine_bytes_max=parse_size(
                    settings.quarantine, key="transport.quarantine", percent_of=arena.capacity_bytes
                ),
                quarantine_s=settings.quarantine_s,
            ),
            lease_ttl_s=lease_ttl_s,
            on_clear=lambda token: blocks.clear_quarantine(("nixl", token)),
            on_endpoint=on_change,
            may_send=self.server.may_send,
            failover=failover if settings.kind == "auto" else None,
            arena_ready=arena_ready,
        )
        self._pages = pages
        self._lower = {tier.source.node: tier.transport for tier in blocks.lower}
        self._staged: dict[Transport, Transport] = {}
        self.nixl: NixlTransport | None = None
        """The NIXL transport, or None if this agent does not use NIXL. The NIXL helper process may not be ready yet."""

    def served_bytes(self) -> int:
        """Return the bytes that peers have read from the arena since startup, over any transport."""
        return self.server.bytes_served + self._nixl.bytes_pinned

    @property
    def rdma(self) -> bool:
        """Whether this agent has found a usable RDMA port."""
        return not self.links.why_no_rdma

    @property
    def why_no_nixl(self) -> str:
        """The reason why block pulls cannot currently use NIXL, or an empty string if NIXL is available."""
        if self.nixl is not None:
            return "" if self.nixl.ready else self.nixl.process.failure or "the NIXL process is registering the arena"
        if self._settings.kind == "tcp":
            return "transport.kind is tcp"
        return self.links.why_no_rdma or "NIXL is not installed"

    @property
    def rdma_unused(self) -> bool:
        """Whether KV block transfers are falling back to TCP, even though the host has an RDMA device and the settings
        allow RDMA.
        """
        return self.rdma and self._settings.kind != "tcp" and bool(self.why_no_nixl)

    @property
    def fabric(self) -> Fabric:
        """The NIXL configuration of engine workers.

        Only workers move the bytes of a direct read, so they may use their own RDMA devices if the agent has none.
        That is not allowed with TLS, because all of this node's transfers are otherwise encrypted.
        """
        settings = self._settings
        own_rdma = settings.kind == "auto" and not self._encrypted
        return Fabric(self.nixl is not None, self.ucx, own_rdma, settings.nixl_all_rails, settings.nixl_backend)

    def allows_direct_reads(self, node: int) -> bool:
        """Return whether local workers may try to read a peer's GPU pages. The peer knows if its workers use NIXL."""
        fabric, card = self.fabric, self._network.card_of(node)
        if card is None or not (fabric.nixl or fabric.with_own_rdma) or self._nixl.avoids(node):
            return False
        nixl_over_tcp = "nixl" in card.transports and "rdma" not in card.transports
        return self._settings.kind == "nixl" or not nixl_over_tcp

    async def start(self) -> None:
        """Start the TCP transport, and also the NIXL transport if it is enabled and the host supports it.

        Raises:
            ConfigError: ``transport.kind`` is ``nixl``, but NIXL is not installed.
            TransportUnavailable: ``transport.kind`` is ``nixl``, but NIXL cannot run on this host.
        """
        await self.tcp.start()
        await self._start_nixl(NIXL_WAIT_S)

    async def watch(self, on_change: Callable[[], None]) -> None:
        """Start using the links that come up, and call ``on_change`` after each change. Runs until cancelled."""

        async def use(links: Links) -> None:
            before, self.links = self.links, links
            if links.bytes_per_s != before.bytes_per_s and self._settings.serve_max.endswith("%"):
                log.warning("the link's speed has changed; restart the agent to apply it to transport.serve_max")
            ports = links.ports - before.ports
            if self._settings.kind != "tcp" and (ports or (self.rdma and before.why_no_rdma)):
                log.info("RDMA ports have come up: %s", ", ".join(sorted(ports)) or "none that NIXL may use")
                self.ucx = self._configured_ucx()
                self._nixl.process.reconfigure(links.ucx)
                if self.nixl is None:
                    await self._start_nixl(0)
            on_change()

        await watch_links(self.links, self._read_links, use)

    async def _start_nixl(self, wait_s: float) -> None:
        kind = self._settings.kind
        if kind == "tcp" or (kind == "auto" and not self.rdma):
            return
        if not any(map(importlib.util.find_spec, PACKAGES)):
            if kind == "nixl":
                raise ConfigError("transport.kind is nixl, but NIXL is not installed", hint=INSTALL_HINT)
            log.warning("this host has RDMA, but NIXL is not installed, so pulls use TCP. %s", INSTALL_HINT)
            return
        if "efa" in await asyncio.to_thread(drivers):
            self._check_efa()
        await self._nixl.start(wait_s=wait_s if kind == "auto" else None)
        self.nixl = self._nixl
        if self._encrypted:
            log.warning("peer.tls_* does not cover NIXL: blocks travel unencrypted. For TLS set transport.kind: tcp.")
        if not self._nixl.ready and not self._nixl.process.failure:
            log.info("pulls use TCP until the NIXL process has registered the arena")

    def _check_efa(self) -> None:
        if self._settings.nixl_backend == "ucx":
            log.warning("this host has EFA devices, for which NIXL recommends transport.nixl_backend: libfabric")
        has_small_pages = self._arena.backing.pages is ArenaPages.SMALL
        page_kib = self._arena.backing.page_bytes >> 10
        limit_bytes = EFA_SMALL_PAGES_BYTES_MAX * page_kib // 4
        if has_small_pages and self._arena.capacity_bytes > limit_bytes:
            self.registration_hint = (
                f"An EFA device registers only about {limit_bytes // 10**9} GB of {page_kib} KiB pages. "
                "Reserve huge pages, and set store.huge_pages: huge."
            )
            log.warning("NIXL may fail to register the arena. %s", self.registration_hint)

    async def stop(self) -> None:
        """Stop all transports, waiting at most :data:`STOP_S`."""
        preparing = list(self._preparing.values())
        for task in preparing:
            task.cancel()
        await asyncio.gather(*preparing, return_exceptions=True)
        async with asyncio.timeout(STOP_S):
            await self.tcp.stop()
            if self.nixl is not None:
                await self.nixl.stop()
            await self.fallback.stop()

    def for_source(self, source: Source) -> Transport:
        """Return the transport for a pull from a source: a local tier, shared storage or a peer."""
        if source == IN_PAGES:
            return self._pages
        if source.node in self._lower:
            return self._lower[source.node]
        transport = self.pick(source.node)
        if source.tier is Tier.DRAM:
            return transport
        return self._staged.setdefault(transport, StagingTransport(self._network, transport))

    def pick(self, node: int) -> Transport:
        """Return the transport for a pull from a peer's arena: NIXL if it works between both ends, otherwise TCP."""
        if self.nixl is None or not self.nixl.ready or self.nixl.avoids(node):
            return self.tcp
        card = self._network.card_of(node)
        if card is None or "nixl" not in card.transports:
            return self.tcp
        return self.nixl if self._settings.kind == "nixl" or "rdma" in card.transports else self.tcp

    def setup_s(self, node: int) -> float:
        """Return the expected seconds of connection setup before a pull from a node, or 0 if it is connected."""
        return self.pick(node).setup_s(node) if node > SHARED_NODE else 0.0

    def prepare(self, node: int) -> None:
        """Start connecting to a peer in the background, in anticipation of fetching KV blocks from it."""
        transport = self.pick(node)
        known = not transport.setup_s(node) or (node, transport.name) in self._preparing
        if known or len(self._preparing) >= PREPARING_MAX:
            return
        task = asyncio.get_running_loop().create_task(transport.prepare(node))
        self._preparing[node, transport.name] = task
        task.add_done_callback(lambda _: self._preparing.pop((node, transport.name), None))

    def names(self) -> list[str]:
        """Return the transports to advertise in the node metadata. "rdma" means that NIXL has an RDMA device."""
        if self.nixl is None or not self.nixl.ready:
            return ["tcp"]
        return ["tcp", "nixl", "rdma"] if self.rdma else ["tcp", "nixl"]

    def describe(self) -> str:
        """Return the active transports as text for the log, such as "tcp+nixl"."""
        return "+".join(self.names())

    def accept(self, sock: socket.socket, hello: Hello) -> None:
        """Hand an inbound data connection from a peer to the TCP transport, which serves its block requests."""
        self.tcp.accept(sock, hello.card.node)

    def peer_gone(self, node: int) -> None:
        """Drop the connections to a peer that is unreachable or has left."""
        self.tcp.peer_gone(node)
        self.fallback.forget(node)
        if self.nixl is not None:
            self.nixl.peer_gone(node)
