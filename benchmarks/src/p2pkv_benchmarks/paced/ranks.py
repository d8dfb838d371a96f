"""Joins the hosts of a replica into one engine, which has tensor-parallel ranks on each.

The ranks have a network of their own, without a rate limit. A host's link is scaled down for the KV, and would delay
their messages, which have their real size.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from p2pkv_benchmarks.harness.netns import run

INTERFACE: Final = "ranks"
VARIABLES: Final = {"GLOO_SOCKET_IFNAME": INTERFACE}
RENDEZVOUS_PORT: Final = 8001


def connect(namespaces: Sequence[str]) -> None:
    """Create the network between the ranks in these namespaces. The first has its bridge."""
    first = namespaces[0]
    run("ip", "-n", first, "link", "add", INTERFACE, "type", "bridge")
    for rank, namespace in enumerate(namespaces):
        if rank > 0:
            port = f"rank{rank}"
            run("ip", "-n", first, "link", "add", port, "type", "veth", "peer", "name", INTERFACE, "netns", namespace)
            run("ip", "-n", first, "link", "set", port, "master", INTERFACE, "up")
        run("ip", "-n", namespace, "addr", "add", f"{_address(rank)}/24", "dev", INTERFACE)
        run("ip", "-n", namespace, "link", "set", INTERFACE, "up")


def arguments(rank: int, hosts: int) -> list[str]:
    """Return vLLM's arguments for the host with this rank."""
    flags = [
        "--nnodes", str(hosts), "--node-rank", str(rank),
        "--master-addr", _address(0), "--master-port", str(RENDEZVOUS_PORT),
    ]  # fmt: skip
    if rank > 0:
        flags.append("--headless")
    return flags


def _address(rank: int) -> str:
    return f"10.78.0.{rank + 1}"
