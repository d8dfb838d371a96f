"""Derives the UCX environment variables of the agent's NIXL process and of engine workers."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from p2pkv.transport.rails import ROOT, ucx_settings, ucx_tcp_settings, usable_ports, with_cuda_copy, with_ports

DEVICES: Final = "UCX_NET_DEVICES"
PEERS_EXPECTED: Final = 256
"""The number of connections for which UCX selects its transports. By default it expects one, and then never prefers DC,
which needs no queue pair per peer.
"""
KEEPALIVE: Final = {"UCX_KEEPALIVE_INTERVAL": "1s"}
"""From NIXL 1.6 on, a peer that disconnects does not say so. A read from it then uses the dead endpoint, and hangs
until UCX's next keepalive check, by default for 20 s.
"""


def configured(devices: str, transports: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for ``transport.nixl_devices`` and ``transport.nixl_tls``, which workers also receive."""
    given = {DEVICES: with_ports(devices), "UCX_TLS": transports}
    return ucx_tcp_settings(environment) | {name: value for name, value in given.items() if value}


def for_agent(given: Mapping[str, str], environment: Mapping[str, str], root: Path = ROOT) -> dict[str, str]:
    """Return the variables of the agent's NIXL process. ``given`` overrides ``environment``, and both the defaults."""
    defaults = ucx_settings(root=root) | KEEPALIVE | {"UCX_NUM_EPS": str(PEERS_EXPECTED), "UCX_TLS": "all"}
    defaults["UCX_TCP_CONN_NB"] = "y"  # or one peer that drops packets blocks the process, and so all other peers
    ucx = {name: environment.get(name) or value for name, value in defaults.items()} | dict(given)
    # NIXL refuses to start without cuda_copy if sysfs lists an NVIDIA GPU, even one that the process cannot open.
    transports = with_cuda_copy(ucx["UCX_TLS"])
    # The arena needs no GPU-initiated transfers, whose lanes do not reconnect to a peer that stalled or restarted.
    if transports == "all":
        transports = "^rc_gda"
    elif transports.startswith("^") and "rc_gda" not in transports:
        transports += ",rc_gda"
    return ucx | {"UCX_TLS": transports}


def for_worker(given: Mapping[str, str], pci_address: str, *, all_rails: bool, root: Path = ROOT) -> dict[str, str]:
    """Return the variables of the worker whose GPU is at ``pci_address``.

    A pod with virtual functions has other device names than the agent. The worker therefore uses only those of the
    agent's devices that it has, and chooses its own if it has none of them.
    """
    own = ucx_settings(pci_address, root)
    ucx = dict(given)
    if own and all_rails:  # one transfer is still striped only as widely as the GPU has ports of its own
        own[DEVICES] = ucx_settings(root=root)[DEVICES]
    if DEVICES in ucx and not ucx[DEVICES].startswith("^"):
        present = {"all", *(port.name for port in usable_ports(root)), *(name for _, name in socket.if_nameindex())}
        wanted = with_ports(ucx.pop(DEVICES), root).split(",")
        names = [name for name in wanted if name in present]
        if names:
            ucx[DEVICES] = ",".join(names)
    return KEEPALIVE | own | ucx
