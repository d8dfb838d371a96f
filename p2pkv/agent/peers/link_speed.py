"""Read the nominal speed of this host's network and RDMA ports, for estimates before any transfer is measured.

The values come from sysfs, which needs no privileges or libraries.
"""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path
from typing import Final

from p2pkv.gossip.own_address import interface_address
from p2pkv.transport.rails import ROOT, rails, usable_ports

BITS: Final = 8
NO_DEVICE: Final = "no RDMA device"
NET: Final = Path("/sys/class/net")
RDMA: Final = Path("/sys/class/infiniband")
VERBS: Final = Path("/sys/class/infiniband_verbs")
VERBS_DEVICES: Final = Path("/dev/infiniband")


def link_bytes_per_s(host: str, net: Path = NET) -> float | None:
    """Return the speed in bytes per second of the network interface with address ``host``, or None if it is unknown.
    For a wildcard address, the fastest interface is used.

    Only physical interfaces and interfaces stacked on others (bonds, VLANs) are considered. A container's veth
    interface reports 10 Gb/s regardless of the host's link speed.
    """
    wildcard = host in ("", "0.0.0.0", "::")
    speeds = []
    for _, name in socket.if_nameindex():
        real = (net / name / "device").exists() or any((net / name).glob("lower_*"))
        if real and (wildcard or interface_address(name) == host):
            with contextlib.suppress(OSError, ValueError):  # an interface that is down has no speed
                speeds.append(int((net / name / "speed").read_text()))
    fastest = max(speeds, default=0)
    return fastest * 1e6 / BITS if fastest > 0 else None


def rdma_bytes_per_s(root: Path = ROOT) -> float | None:
    """Return the total speed of the RDMA ports that the agent uses, or None if there are none."""
    return sum(port.gbps for port in rails(usable_ports(root))) * 1e9 / BITS or None


def why_no_rdma(rdma: Path = RDMA, verbs: Path = VERBS, devices: Path = VERBS_DEVICES) -> str:
    """Return the reason why this process cannot use RDMA, or "" if it can open an RDMA device with an active port.

    The device is actually opened, because a container sees the host's devices in sysfs even if it has no access to
    them.
    """
    reason = NO_DEVICE
    for found in sorted(verbs.glob("uverbs*")):
        try:
            name = (found / "ibdev").read_text().strip()
            if any("ACTIVE" in state.read_text() for state in rdma.glob(f"{name}/ports/*/state")):
                os.close(os.open(devices / found.name, os.O_RDWR | os.O_CLOEXEC))
                return ""
            reason = f"no port of the RDMA device {name} is active"
        except OSError as error:
            reason = f"the RDMA device {found.name} cannot be opened ({error.strerror}: {error.filename})"
    return reason
