"""Diagnoses why this node cannot join the cell through a seed node.

An unanswered UDP join request does not reveal the cause. The seed may be down, use a different encryption key, belong
to a different cell, or be behind a firewall that allows only TCP. A seed that has not responded for
:data:`PROBE_AFTER_S` seconds is therefore probed over TCP, because a rejected TCP handshake states the reason.

The diagnosis is logged every :data:`PROBE_INTERVAL_S` seconds while the problem lasts, and is reported by
``/v1/nodes``. Use this module only on the event loop's thread.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import ssl
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from typing import Final, NamedTuple, cast

from p2pkv.config import is_loopback
from p2pkv.errors import PeerUnavailable, RemoteProtocolError
from p2pkv.gossip.addresses import parse
from p2pkv.gossip.auth import tickets
from p2pkv.gossip.net import sockets
from p2pkv.gossip.net.handshake import DATAGRAMS, OWN_IDENTITY, Handshake
from p2pkv.gossip.tasks import Tasks
from p2pkv.types import NodeId

PROBE_AFTER_S: Final = 3.0
"""Time in seconds that a seed node may leave UDP join requests unanswered before it is probed over TCP. The join
request has been sent five times by then.
"""
PROBE_INTERVAL_S: Final = 60.0
PROBES_PER_ROUND: Final = 4
"""Maximum number of unresponsive seed nodes to probe at a time. A few probes are enough to diagnose a join failure,
even in a large cell.
"""
PROBE_TIMEOUT_S: Final = 2.0

log = logging.getLogger("p2pkv.gossip")


class JoinFailure(enum.Enum):
    """A reason why this node cannot join the cluster through a seed node.

    Each value is a pair of strings: a description of the cause, and advice for the operator. In the advice, ``{port}``
    is a placeholder for the seed's port.
    """

    REFUSED = "connection refused", "Start an agent on that host, or correct the seed's address and peer port."
    SILENT = (
        "the seed does not respond over UDP or TCP",
        "Check that the host is up and that the firewall allows UDP and TCP port {port}.",
    )
    MUTE = (
        "the seed accepts TCP connections, but does not respond over TCP or UDP",
        "Check that this is an agent's peer port and that the firewall allows UDP and TCP port {port}.",
    )
    STRANGER = "the service at that address is not a p2pkv peer port", "Use the peer port (7841), not the HTTP port."
    TLS = (
        "the seed closed the connection without responding",
        "Check that this is an agent's peer port, and that both nodes or neither use TLS (peer.tls_*), with one CA.",
    )
    KEY = "the seed rejected this node's cell key", "Give both nodes the same key file (peer.keys)."
    CELL = "the seed belongs to a different cell", "Set peer.cell to the same name on both nodes."
    DATAGRAMS = (
        "the seed responds over TCP, but UDP datagrams are being dropped",
        "Allow UDP port {port} in both directions.",
    )
    FULL = "the seed's member table is full", "Raise peer.members_max on all nodes."
    PROTOCOL = "the seed uses an incompatible protocol version", "Run the same release on both nodes."
    STALE = "another process is using this node's identity", OWN_IDENTITY
    LEAVING = "the seed is shutting down", "No action is needed: the agent will retry."
    LOOPBACK = (
        "the seed is on another host, but this node listens only on loopback",
        "Set peer.host to an address of this host or to 0.0.0.0, and set peer.keys.",
    )
    FAMILY = (
        "this node does not listen on the seed's IP version",
        "Set peer.host to :: to listen on both IPv4 and IPv6.",
    )

    @property
    def code(self) -> str:
        """The lowercase name of the failure reason, as used in JSON and metric labels."""
        return self.name.lower()


_BY_CODE: Final = {
    "key": JoinFailure.KEY, "cell": JoinFailure.CELL, "full": JoinFailure.FULL, "protocol": JoinFailure.PROTOCOL,
    "stale": JoinFailure.STALE, "draining": JoinFailure.LEAVING, DATAGRAMS: JoinFailure.DATAGRAMS,
}  # fmt: skip
ROUTINE: Final = frozenset({JoinFailure.REFUSED, JoinFailure.SILENT, JoinFailure.LEAVING})
"""The reasons for failing to join through a seed node that are expected in normal operation, such as the seed being
down. They are logged as warnings only if this node has no live peers.
"""


class UnmetSeed(NamedTuple):
    """A seed through which this node has not been able to join the cell."""

    address: str
    why: JoinFailure | None  # None until the cause is diagnosed
    since: float
    unconfirmed: bool = False  # the address may come from an outdated DNS record

    @property
    def may_be_deleted(self) -> bool:
        """Whether an outdated DNS record would explain the failure."""
        return self.unconfirmed and self.why in ROUTINE

    @property
    def hint(self) -> str:
        """Advice for the operator on how to fix the join failure, or "" if the cause is unknown."""
        if self.unconfirmed and self.why is JoinFailure.SILENT:
            return "DNS may still list a deleted pod or host. The agent repeats the lookup; check again in a minute."
        return self.why.value[1].replace("{port}", self.address.rpartition(":")[2]) if self.why is not None else ""


class SeedMonitor:
    """Tracks unresponsive seed nodes, and periodically probes them to find out why this node cannot join through them.

    Args:
        probe_seed: async callback that probes a seed address and returns the reason for the join failure. It returns
            None if the seed is already a member of the cell or is this node itself.
    """

    def __init__(self, probe_seed: Callable[[str], Awaitable[JoinFailure | None]], tasks: Tasks) -> None:
        self._probe = probe_seed
        self._tasks = tasks
        self._unmet: dict[str, UnmetSeed] = {}
        self._probed_at: dict[str, float] = {}
        self._round_at = 0.0

    def __iter__(self) -> Iterator[UnmetSeed]:
        """Iterate over the unresponsive seed nodes for which the cause of the failure is known."""
        return (seed for seed in self._unmet.values() if seed.why is not None)

    def tick(self, now: float, unmet: Iterable[str], *, alone: bool, unconfirmed: Container[str] = ()) -> None:
        """Start the diagnostic probes of unresponsive seed nodes that are due. ``unmet`` lists the seed addresses that
        do not belong to any known cluster member, and ``unconfirmed`` those that may come from outdated DNS records.
        """
        seeds = (self._unmet.get(address) or UnmetSeed(address, None, now) for address in unmet)
        self._unmet = {seed.address: seed._replace(unconfirmed=seed.address in unconfirmed) for seed in seeds}
        self._probed_at = {address: at for address, at in self._probed_at.items() if address in self._unmet}
        due = [seed.address for seed in self._unmet.values() if now - seed.since >= PROBE_AFTER_S]
        if now < self._round_at or not due:
            return
        self._round_at = now + PROBE_INTERVAL_S
        for address in sorted(due, key=lambda address: self._probed_at.get(address, float("-inf")))[:PROBES_PER_ROUND]:
            self._probed_at[address] = now
            self._tasks.start(self._diagnose(address, alone), "p2pkv-seed")

    async def _diagnose(self, address: str, alone: bool) -> None:
        why = await self._probe(address)
        seed = self._unmet.get(address)
        if seed is None:
            return  # the seed joined during the probe
        self._unmet[address] = seed = seed._replace(why=why)
        if why is not None:
            level = logging.WARNING if alone or why not in ROUTINE else logging.INFO
            log.log(level, "cannot join through seed %s: %s. %s", address, why.value[0], seed.hint)


def unreachable(bound: str, address: str) -> JoinFailure | None:
    """Check whether a node listening on the address ``bound`` can receive replies from the seed node at ``address``.
    Return the reason if it cannot (a loopback-only listener or a different IP version), and None otherwise.
    """
    host = parse(address).host
    if is_loopback(bound) and not is_loopback(host):
        return JoinFailure.LOOPBACK
    if bound != "::" and (":" in bound) != (":" in host):
        return JoinFailure.FAMILY
    return None


async def probe_seed(handshake: Handshake, address: str, met: Callable[[NodeId], bool]) -> JoinFailure | None:
    """Probe a seed node over TCP, and return the reason why this node cannot join through it. Return None if there is
    no failure, for example because the callback ``met`` reports that the seed's node id is already known.
    """
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            (await sockets.connect(parse(address))).close()
    except ConnectionRefusedError:
        return JoinFailure.REFUSED
    except (OSError, TimeoutError):
        return JoinFailure.SILENT
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            (await handshake.make(parse(address), tickets.ANY_NODE, "control")).close()
            return None
    except PeerUnavailable as error:
        code, fields = error.context.get("code"), cast(list[str], error.context.get("fields") or [])
        if code == DATAGRAMS and fields and met(NodeId(int(fields[0], 16))):
            return None
        return _BY_CODE.get(str(code), JoinFailure.STRANGER)
    except TimeoutError:
        return JoinFailure.MUTE
    except (ssl.SSLError, ConnectionError):
        return JoinFailure.TLS
    except (RemoteProtocolError, OSError, ValueError):
        return JoinFailure.STRANGER
