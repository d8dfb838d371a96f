"""Seed discovery on a LAN through multicast DNS (zeroconf). Most Kubernetes networks drop multicast.

Announcements contain the cell's name, the peer port and the node id. The whole LAN can read them, so they never contain
secrets. The zeroconf package is imported only when discovery starts.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from typing import TYPE_CHECKING, Any, Final, cast

from p2pkv.errors import ConfigError
from p2pkv.gossip.addresses import WILDCARDS
from p2pkv.gossip.discovery.base import SEEDS_MAX, Found
from p2pkv.gossip.tasks import Tasks
from p2pkv.types import NodeId
from p2pkv.wire.peer import Address

if TYPE_CHECKING:
    from zeroconf import ServiceInfo, Zeroconf
    from zeroconf.asyncio import AsyncZeroconf

SERVICE: Final = "_p2pkv._tcp.local."
ADDRESSES_S: Final = 10.0
"""Seconds between checks for new local addresses, which may be assigned after the agent has started."""
RESOLVE_MS: Final = 3_000
RESOLVES_MAX: Final = 32
"""Maximum number of concurrent zeroconf lookups. The limit keeps a flood of announcements from creating an unbounded
number of tasks.
"""

log = logging.getLogger("p2pkv.gossip.zeroconf")


class ZeroconfSeeds:
    """A seed discovery source that announces this agent over zeroconf and browses for other agents of the same cell.

    Args:
        cell: name of this agent's cell. Only agents that announce the same cell name become seeds.
        node: this node's id, used to ignore the node's own announcement.
        address: the host (an IP address or a hostname) and the peer port to announce.
    """

    def __init__(self, *, cell: str, node: NodeId, address: Address) -> None:
        self._cell = cell
        self._node = node
        self._address = address
        self._seen: dict[str, tuple[Address, ...]] = {}
        self._tasks = Tasks()
        self._following = Tasks()
        self._zeroconf: AsyncZeroconf | None = None
        self._found: Found

    async def start(self, found: Found) -> None:
        """Start announcing this agent over zeroconf and browsing for other agents. Both continue in the background.

        Raises:
            ConfigError: this agent's address cannot be announced.
        """
        self._found = found
        await self._open(hosts := await self._hosts())
        if self._address.host in WILDCARDS:
            self._following.start(self._follow_addresses(hosts), "p2pkv-zeroconf-addresses")

    async def _follow_addresses(self, hosts: list[str]) -> None:
        warned = False
        while True:
            await asyncio.sleep(ADDRESSES_S)
            try:
                if set(current := await self._hosts()) - set(hosts) or self._zeroconf is None:
                    await self._close()
                    await self._open(current)
                    hosts, warned = current, False
            except (ConfigError, OSError) as error:
                log.log(logging.DEBUG if warned else logging.WARNING, "cannot update zeroconf's addresses: %s", error)
                warned = True

    async def _open(self, hosts: list[str]) -> None:
        from zeroconf import ServiceInfo
        from zeroconf.asyncio import AsyncZeroconf

        try:
            self._zeroconf = AsyncZeroconf(interfaces=hosts)
        except OSError as error:
            raise ConfigError(
                "zeroconf cannot use the network", hosts=hosts, reason=str(error),
                hint="Multicast is not available on this network. Use peer.seeds or peer.dns instead.",
            ) from error  # fmt: skip
        info = ServiceInfo(
            SERVICE, f"{self._node}.{SERVICE}", port=self._address.port, parsed_addresses=hosts,
            properties={"cell": self._cell, "node": str(self._node)}, server=f"p2pkv-{self._node}.local.",
        )  # fmt: skip
        # Probing for a name conflict takes about 1.7 s, which must not delay startup.
        self._tasks.start(self._register(self._zeroconf, info), "p2pkv-zeroconf-register")
        await self._zeroconf.async_add_service_listener(SERVICE, cast(Any, self))

    async def stop(self) -> None:
        """Withdraw this agent's zeroconf announcement and close the multicast sockets."""
        await self._following.stop()
        await self._close()

    async def _close(self) -> None:
        await self._tasks.stop()
        if self._zeroconf is not None:
            await self._zeroconf.async_close()
            self._zeroconf = None

    async def _hosts(self) -> list[str]:
        """Return the IP addresses to announce over zeroconf. These are the addresses that the configured host resolves
        to, or up to four local addresses if the host is a wildcard such as 0.0.0.0.
        """
        host = self._address.host
        if host in WILDCARDS:
            import ifaddr  # comes with zeroconf

            adapters = await asyncio.to_thread(ifaddr.get_adapters)
            found = [ip.ip for adapter in adapters for ip in adapter.ips if isinstance(ip.ip, str)]
            return [ip for ip in found if not ip.startswith("127.")][:4] or ["127.0.0.1"]
        try:
            async with asyncio.timeout(RESOLVE_MS / 1000):
                infos = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except OSError as error:
            raise ConfigError(
                "zeroconf cannot announce this address", host=host, reason=str(error),
                hint="Set peer.advertise to an address that others can reach.",
            ) from error  # fmt: skip
        return [str(infos[0][4][0])]

    async def _register(self, zeroconf: AsyncZeroconf, info: ServiceInfo) -> None:
        try:
            await (await zeroconf.async_register_service(info))
        except Exception as error:  # zeroconf raises many exception types, and none may crash the agent
            log.warning("cannot announce this agent by zeroconf: %s", error)

    # --- callbacks from the zeroconf package

    def add_service(self, zeroconf: Zeroconf, kind: str, name: str) -> None:
        """Start resolving a new or updated zeroconf announcement."""
        if len(self._tasks) < RESOLVES_MAX:
            self._tasks.start(self._look_up(zeroconf, name), "p2pkv-zeroconf-resolve")

    update_service = add_service

    def remove_service(self, zeroconf: Zeroconf, kind: str, name: str) -> None:
        """Remove the seeds of a zeroconf announcement that was withdrawn or has expired."""
        if self._seen.pop(name, None):
            self._report_seeds()

    async def _look_up(self, zeroconf: Zeroconf, name: str) -> None:
        try:
            info = await zeroconf.async_get_service_info(SERVICE, name, RESOLVE_MS)
        except Exception as error:  # other hosts may send malformed announcements
            log.debug("cannot resolve zeroconf service %s: %s", name, error)
            return
        if info is None:
            return
        addresses = self.accept(info.properties, info.parsed_addresses(), info.port)
        if addresses and (name in self._seen or len(self._seen) < SEEDS_MAX) and self._seen.get(name) != addresses:
            self._seen[name] = addresses
            self._report_seeds()

    def accept(self, properties: dict[bytes, bytes | None], hosts: list[str], port: int | None) -> tuple[Address, ...]:
        """Return the seed addresses in a zeroconf announcement. Return an empty tuple if the announcement comes from
        this node or from a different cell.
        """
        if properties.get(b"cell") != self._cell.encode() or properties.get(b"node") == str(self._node).encode():
            return ()
        return tuple(Address(host, port) for host in hosts[:4]) if port else ()

    def _report_seeds(self) -> None:
        self._found([address for addresses in self._seen.values() for address in addresses][:SEEDS_MAX])
