"""Finds ports for processes that cannot report their own, or that must keep them across a restart."""

from __future__ import annotations

import contextlib
import itertools
import random
import socket
from pathlib import Path
from typing import Final

from p2pkv.launch.child import ProcessFailed

PORTS: Final = range(10_000, 30_000)
"""The port range from which free ports are chosen. It lies above the ports of most well-known services and below the
Kubernetes NodePort range.
"""
PORTS_TRIED: Final = 1_000


def free_ports(count: int, proc: Path = Path("/proc")) -> list[int]:
    """Return ``count`` distinct free ports, outside the kernel's ephemeral port range if possible.

    Ephemeral ports are avoided because a vLLM engine binds its port only about a minute after it starts. In the
    meantime, the kernel could assign an ephemeral port to one of the engine's other sockets.
    """
    first, last = map(int, (proc / "sys/net/ipv4/ip_local_port_range").read_text().split())
    ports = [port for port in PORTS if not first <= port <= last]
    ports = ports if len(ports) >= PORTS_TRIED else list(PORTS)
    found = list(itertools.islice(filter(_is_free, random.SystemRandom().sample(ports, PORTS_TRIED)), count))
    if len(found) < count:
        raise ProcessFailed(f"fewer than {count} of {PORTS_TRIED} ports from {ports[0]} to {ports[-1]} are free")
    return found


def _is_free(port: int) -> bool:
    with socket.socket() as probe, contextlib.suppress(OSError):
        probe.bind(("127.0.0.1", port))
        return True
    return False
