"""Finds consecutive ports for the data-parallel ranks of one server."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress

from p2pkv.launch.ports import free_ports


def consecutive_ports(count: int) -> range:
    """Return ``count`` consecutive ports that are free on the loopback address."""
    for first in free_ports(20):
        ports = range(first, first + count)
        with suppress(OSError), ExitStack() as probes:
            for port in ports:
                probes.enter_context(socket.socket()).bind(("127.0.0.1", port))
            return ports
    raise AssertionError(f"found no {count} consecutive free ports")
