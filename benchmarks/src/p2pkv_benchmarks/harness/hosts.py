"""Provides the two hosts that a benchmark runs on. Uses network namespaces if available, to resemble a real network,
and loopback otherwise.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pkv_benchmarks.harness.netns import Network, inside, unavailable_reason

LOOPBACK = "127.0.0.1"


class Host(NamedTuple):
    """A benchmark host. ``prefix`` is prepended to commands that run on it; ``namespace`` is "" for loopback."""

    address: str = LOOPBACK
    prefix: Sequence[str] = ()
    namespace: str = ""

    def sockets(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the calling thread's new sockets belong to this host."""
        return inside(self.namespace) if self.namespace else contextlib.nullcontext()


class Hosts(NamedTuple):
    """The two hosts of a benchmark. The ``owner`` host stores KV blocks, and the ``reader`` host fetches them. ``link``
    describes the network between the hosts, for use in reports.
    """

    owner: Host = Host()
    reader: Host = Host()
    link: str = "loopback"


@contextlib.contextmanager
def two_hosts() -> Iterator[Hosts]:
    """Yield two benchmark hosts, each in a temporary network namespace. If network namespaces are unavailable, both
    hosts use loopback, and the result's ``link`` field gives the reason.
    """
    if why := unavailable_reason():
        yield Hosts(link=f"loopback ({why})")
        return
    with Network(2) as network:
        network.use_cubic()
        yield hosts_of(network)


def hosts_of(network: Network) -> Hosts:
    """Return a network's first two hosts as the owner and the reader."""
    owner, reader = (Host(network.address(i), network.prefix(i), network.names[i]) for i in range(2))
    return Hosts(owner, reader, "two network namespaces")
