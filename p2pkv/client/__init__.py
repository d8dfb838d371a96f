"""The client library that inference engines use to reach the agent on their host.

    client = AgentClient()                       # the agent's socket, or P2PKV_SOCKET
    cache  = client.open(Layout(...))            # one namespace
    cache.put(keys, buffers); cache.get_into(keys, buffers, deadline_ms=200)

The ``client`` and ``cache`` modules are the public API. Internally, ``link`` reconnects and tracks asynchronous jobs,
``connection`` performs the handshake, ``channel`` multiplexes requests on the socket, and ``arguments`` validates
input. Importing the package takes under 100 ms and does not load torch, numpy, nixl, fastapi or zeroconf. See
``docs/client.md``.
"""

from p2pkv.client.cache import Cache, Lease, Match, Released
from p2pkv.client.client import AgentClient
from p2pkv.client.holds import Hold
from p2pkv.client.jobs import JobResult
from p2pkv.client.region import Region
from p2pkv.client.tracing import traced
from p2pkv.types import Layout, Status, Tier

__all__ = [
    "AgentClient",
    "Cache",
    "Hold",
    "JobResult",
    "Layout",
    "Lease",
    "Match",
    "Region",
    "Released",
    "Status",
    "Tier",
    "traced",
]
