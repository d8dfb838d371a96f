"""Selects the IP address to advertise to peers when the agent listens on all interfaces. This module sends
no packets.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from p2pkv.config import Peer, parse_address
from p2pkv.wire.peer import Address

SIOCGIFADDR: Final = 0x8915  # linux/sockios.h
PROC: Final = Path("/proc/net")


def own_host(bound: str, towards: Iterable[str] = (), proc: Path = PROC) -> str:
    """Return the local IP address to advertise to peers when listening on the wildcard address ``bound`` ("0.0.0.0" or
    "::").

    The first available address in this list is used:

    * The source address of the route to one of the seed IP addresses in ``towards``.
    * The address of the interface with the default route.
    * The address of any other interface.
    * The loopback address.
    """
    families = [socket.AF_INET, *([socket.AF_INET6] if bound == "::" else [])]
    for host in towards:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        if family in families and (found := _source_for(family, host)):
            return found
    return next((found for family in families if (found := _of_interface(family, proc))), "127.0.0.1")


def _source_for(family: int, host: str) -> str:
    """Return the source address that the kernel would use to reach ``host``. Connecting a UDP socket sends nothing."""
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))
        return str(probe.getsockname()[0])
    return ""


def _of_interface(family: int, proc: Path) -> str:
    if family == socket.AF_INET6:
        with contextlib.suppress(OSError):
            for line in (proc / "if_inet6").read_text().splitlines():
                address, _, _, scope, _, _ = line.split()
                if scope == "00":  # global scope, not link-local or loopback
                    return str(ipaddress.IPv6Address(bytes.fromhex(address)))
        return ""
    routed = []
    with contextlib.suppress(OSError):
        for line in (proc / "route").read_text().splitlines()[1:]:
            name, destination, *_ = line.split()
            if destination == "00000000":
                routed.append(name)
    names = [*routed, *(name for _, name in socket.if_nameindex() if name != "lo")]
    return next((found for name in names if (found := interface_address(name))), "")


def interface_address(name: str) -> str:
    """Return the IPv4 address of a network interface, or "" if it has none."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(probe, SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
        return socket.inet_ntoa(answer[20:24])
    return ""


def advertised(settings: Peer, port: int) -> Address:
    """Return the configured address at which peers reach this node. The host may be a wildcard.

    Raises:
        ConfigError: ``peer.advertise`` is malformed.
    """
    text = settings.advertise
    host, _, number = text.rpartition(":")
    if host and number.isdigit() and (":" not in host or host.startswith("[")):
        return Address(*parse_address(text, key="peer.advertise"))
    return Address(text.removeprefix("[").removesuffix("]") or settings.host, port)
