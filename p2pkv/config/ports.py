"""Expands engine addresses that name several ports, such as ``decode.llm.svc:8000-8007``.

The Helm chart reads the same notation in ``templates/_ports.tpl``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Final

from p2pkv.errors import ConfigError

PORTS_MAX: Final = 64
"""Maximum number of ports in one address. A host serves one port per GPU at most, so more indicate a typing error."""
HINT: Final = "Write several ports as HOST:8000-8007 or HOST:8000,8001."

_ADDRESS: Final = re.compile(r"((?:\w+://)?(?:\[[^\]]*\]|[^:/\[\]]*):)([^/=?#]*)(.*)", re.DOTALL)
_WITHOUT_HOST: Final = re.compile(r"[0-9]{1,5}(?:-[0-9]*)?(?:[/=].*)?")
_ENDS_WITH_PORT: Final = re.compile(r":[0-9][0-9,-]*$")
_RANGE: Final = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")


def expand_ports(items: Iterable[str], *, key: str) -> list[str]:
    """Return one address or URL for each port that the items of a list name. The caller validates the rest of each.

    An item may have a range of ports. An item that has only ports adds them to the preceding address.

    Args:
        key: the setting or flag that errors name.

    Raises:
        ConfigError: a range is invalid or too long, or ports have no host.
    """
    addresses: list[str] = []
    for item in map(str.strip, items):
        if not _WITHOUT_HOST.fullmatch(item):
            addresses.append(item)
        elif addresses and _ENDS_WITH_PORT.search(addresses[-1]):
            addresses[-1] += f",{item}"
        else:
            raise ConfigError(f"{key} has a port that does not follow a host and its port", port=item, hint=HINT)
    return [expanded for address in addresses for expanded in _expand(address, key)]


def _expand(address: str, key: str) -> list[str]:
    parts = _ADDRESS.fullmatch(address)
    # What follows the first colon may be a password, which no error must show.
    if parts is None or "@" in address or _is_ipv6(address):
        return [address]
    host, listed, suffix = parts.groups()
    if listed.isdigit() or not re.search(r"[0-9]", listed):
        return [address]
    ports: dict[int, None] = {}
    for text in listed.split(","):
        ports |= dict.fromkeys(_port_range(text, key)[: PORTS_MAX + 1])
        if len(ports) > PORTS_MAX:
            hint = "Name only the ports that the ranks serve, such as 8000-8007."
            raise ConfigError(f"{key} has more than {PORTS_MAX} ports in one address", ports=listed, hint=hint)
    return [f"{host}{port}{suffix}" for port in ports]


def _port_range(text: str, key: str) -> range:
    bounds = _RANGE.fullmatch(text)
    if bounds is None:
        raise ConfigError(f"{key} has an invalid port range", ports=text, hint=HINT)
    first = int(bounds[1])
    last = int(bounds[2] or first)
    if not (0 < first < 65_536 and 0 < last < 65_536):
        raise ConfigError(f"{key} has a port outside 1 to 65535", ports=text, hint=HINT)
    if last < first:
        hint = "Write both ports in full, the lower one first, as in 8000-8007."
        raise ConfigError(f"{key} has a port range that ends before it starts", ports=text, hint=hint)
    return range(first, last + 1)


def _is_ipv6(address: str) -> bool:
    """Return whether text is an IPv6 address without brackets, with or without one port."""
    for host in (address, re.sub(r":[0-9]+$", "", address)):
        try:
            ipaddress.IPv6Address(host)
        except ValueError:
            continue
        return True
    return False
