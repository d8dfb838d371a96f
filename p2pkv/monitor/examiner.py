"""Collects diagnostics from every node of the cell.

The requests are sent over the control connections between agents, so the nodes' HTTP ports need not be reachable.
Results are cached briefly, so that frequent callers cannot flood the cell with requests.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import time
from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec

import p2pkv
from p2pkv.errors import P2PKVError
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.net.link import PeerLink
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.monitor.findings import Finding
from p2pkv.wire.peer import (
    DIAGNOSTICS_MAX,
    OBSERVER,
    PAD_BYTES_MAX,
    UNREACHABLE_PEERS_MAX,
    Diagnostic,
    Examine,
    Examined,
)

FEATURE: Final = "examine"
"""The feature flag in the metadata of a node that answers EXAMINE requests."""
TIMEOUT_S: Final = 2.0
PADDED_TIMEOUT_S: Final = 3.0
"""Timeout in seconds for the padded request that tests the path MTU. It allows for the TCP retransmissions after 0.2,
0.6 and 1.4 s.
"""
CONCURRENCY: Final = 32
CACHE_S: Final = 5.0
_IP_MTU: Final = 14
_IPV6_MTU: Final = 24


class PeerExamination(NamedTuple):
    """The result of requesting diagnostics from one peer and testing the network path to that peer.

    Attributes:
        answer: the peer's diagnostics, or None if they could not be obtained.
        why: the reason that ``answer`` is None.
        clock_ms: milliseconds by which the peer's clock is ahead of this node's clock.
        long_lost: True if a small request succeeded but a large request failed, which suggests an MTU problem.
    """

    peer: PeerView
    answer: Examined | None
    why: str = ""
    rtt_ms: float = 0.0
    clock_ms: float = 0.0
    mtu: int = 0
    long_lost: bool = False


def name_of(peer: PeerView) -> str:
    """Return a peer's name, ID and address, formatted for diagnostic messages."""
    return f"{'router ' if OBSERVER in peer.card.features else ''}{peer.label} at {format_address(peer.address)}"


def path_mtu(host: str) -> int:
    """Return the kernel's path MTU to an IP address, or 0 if it is unknown. No packet is sent."""
    try:
        is_ipv6 = ipaddress.ip_address(host).version == 6
        with socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))
            return probe.getsockopt(*((socket.IPPROTO_IPV6, _IPV6_MTU) if is_ipv6 else (socket.IPPROTO_IP, _IP_MTU)))
    except (OSError, ValueError):  # a host name, or no route
        return 0


class Examiner:
    """Requests diagnostics from peers, and answers the peers' requests for this node's diagnostics. Runs on the event
    loop's thread.

    Args:
        state: callback that returns this node's health state and the list of problems that the node has detected.
    """

    def __init__(self, network: PeerNetwork, state: Callable[[], tuple[str, list[Finding]]]) -> None:
        self._network = network
        self._state = state
        self._task: asyncio.Task[list[PeerExamination]] | None = None
        self._finished_at = 0.0
        network.on(Examine, self._on_examine)

    async def stop(self) -> None:
        """Cancel the collection of diagnostics from peers, if one is in progress."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _on_examine(self, link: PeerLink, message: msgspec.Struct) -> Examined:
        assert isinstance(message, Examine)
        state, findings = self._state()
        peer, counts = self._network.peer(int(link.node_id)), self._network.stats()
        unheard = [int(each.node) for each in self._network.peers() if each.state is PeerState.UNREACHABLE]
        return Examined(
            version=p2pkv.__version__,
            state=state,
            clock_ms=int(time.time() * 1e3),
            mtu=path_mtu(peer.address.host) if peer is not None else 0,
            hears_you=peer is not None and peer.alive,
            unheard=unheard[:UNREACHABLE_PEERS_MAX],
            frames=counts.get("frames_in", 0),
            lost=counts.get("nacks_out", 0),
            ailments=[
                Diagnostic(each.name, each.level, each.text[:1_000], each.todo[:1_000])
                for each in findings[:DIAGNOSTICS_MAX]
            ],
            padding=bytes(message.pad_bytes),
        )

    async def examine_all(self) -> list[PeerExamination]:
        """Return the diagnostics of every known peer that has not left the cluster. A result from the last few seconds
        is reused.
        """
        if self._task is None or (self._task.done() and time.monotonic() - self._finished_at > CACHE_S):
            self._task = asyncio.get_running_loop().create_task(self._ask_all())
        return await asyncio.shield(self._task)

    async def _ask_all(self) -> list[PeerExamination]:
        slots = asyncio.Semaphore(CONCURRENCY)

        async def ask(peer: PeerView) -> PeerExamination:
            async with slots:
                return await self._ask(peer)

        answers = await asyncio.gather(
            *(ask(peer) for peer in self._network.peers() if peer.state is not PeerState.LEFT)
        )
        self._finished_at = time.monotonic()
        return answers

    async def _ask(self, peer: PeerView) -> PeerExamination:
        if FEATURE not in peer.card.features:
            return PeerExamination(peer, None, "its node metadata is unknown")
        try:
            link = await self._network.reach(int(peer.node), TIMEOUT_S)
            sent, sent_at = time.time(), time.monotonic()
            answer = await link.request(Examine(), TIMEOUT_S)
            took_s = time.monotonic() - sent_at
        except P2PKVError as error:
            return PeerExamination(peer, None, error.problem)
        assert isinstance(answer, Examined)  # the link checks the response type of each request
        ahead_ms = answer.clock_ms - (sent + took_s / 2) * 1e3
        mtu, long_lost = path_mtu(peer.address.host), False
        try:
            await link.request(Examine(PAD_BYTES_MAX, bytes(PAD_BYTES_MAX)), PADDED_TIMEOUT_S)
        except P2PKVError:
            long_lost = True
        return PeerExamination(peer, answer, "", took_s * 1e3, ahead_ms, mtu, long_lost)
