"""Peers as sources, on this host: what a stranger is worth, and trying out again those that are not asked.

A peer whose circuit breaker is open gets a tiny request of ours now and then, when its pause is over or its heartbeat
is heard again; whoever needs a block is never the probe.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.holders import ON_DISK
from p2pkv.agent.topology import BITS
from p2pkv.agent.transports import UNKNOWN_LINK_BYTES_PER_S, Transports, known_link_bytes_per_s, link_bytes_per_s
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.transport.base import CallOff, PullRequest
from p2pkv.transport.default_estimates import Place, expected
from p2pkv.transport.estimates import DEFAULT_SPREAD
from p2pkv.transport.peers import Peers
from p2pkv.transport.plan import SHARED_NODE, Estimate, Source
from p2pkv.types import Tier

log = logging.getLogger(__name__)

LOOK_S: Final = 0.1
"""How often it is looked whether a peer is worth a probe; only while one is not asked."""
PROBE_S: Final = 0.5
DISK_ESTIMATE: Final = Estimate(first_byte_s=0.001, bytes_per_s=3e9, spread=DEFAULT_SPREAD)
"""This node's disk until it has been measured: one NVMe drive of PCIe 3."""
PAGES_ESTIMATE: Final = Estimate(first_byte_s=0.001, bytes_per_s=20e9, spread=DEFAULT_SPREAD)
"""Its engines' pages, and for display its arena: one GPU's link of PCIe 4."""
SHARED_ESTIMATE: Final = Estimate(first_byte_s=0.02, bytes_per_s=5e8, spread=DEFAULT_SPREAD)
"""Of shared storage, likewise. Being unsure keeps the first read small: blocks that are read side by side come
together, and a load whose first block is late is given up."""


class Sources:
    """See the module's docstring. On the event loop."""

    def __init__(self, network: PeerNetwork, transports: Transports, host: str) -> None:
        self._network = network
        self._transports = transports
        self._probing: dict[int, asyncio.Task[None]] = {}
        self.link_bytes_per_s = link_bytes_per_s(host, transports.rdma)
        """What this host's own link can receive, as far as is known."""
        self._tcp_bytes_per_s = known_link_bytes_per_s(host, rdma=False)
        self.peers = Peers(
            self.stranger,
            heard_at=self._heard_at,
            on_open=self._on_open,
            setup_s=transports.setup_s,
            load_bytes=network.load_of,
        )
        self.on_answer: Callable[[int], None] = self.peers.good
        """Called with a node that answers again."""

    def stranger(self, source: Source) -> Estimate:
        """Return the estimate of a source that has not been measured."""
        if source.node == 0:
            return DISK_ESTIMATE if source == ON_DISK else PAGES_ESTIMATE
        if source.node == SHARED_NODE:
            return SHARED_ESTIMATE
        card, peer = self._network.card, self._network.peer(source.node)
        ours = Place(card.host_id, card.rack, self._path_bytes_per_s(source.node))
        if peer is None:
            return expected(ours, None, rtt_s=0.0)
        theirs = Place(peer.card.host_id, peer.card.rack, peer.card.link_mbps * 1e6 / BITS)
        estimate = expected(ours, theirs, rtt_s=(peer.rtt_ms or 0.0) / 1000)
        if source.tier is Tier.SSD:  # nodes of one fleet have similar disks
            return estimate._replace(bytes_per_s=min(estimate.bytes_per_s, self.peers.estimate(ON_DISK).bytes_per_s))
        return estimate

    def _path_bytes_per_s(self, node: int) -> float:
        """Return the speed of the link that a pull from this node uses: TCP does not run over the RDMA ports."""
        if self._transports.rdma and self._transports.pick(node) is not self._transports.tcp:
            return self.link_bytes_per_s
        return self._tcp_bytes_per_s or max(UNKNOWN_LINK_BYTES_PER_S, self.peers.estimates.typical_bytes_per_s())

    @property
    def not_asked(self) -> int:
        """Peers whose breaker is open."""
        return len(self._probing)

    def gone(self, node: int) -> None:
        """The peer is unreachable or has left."""
        self.peers.forget(node)
        task = self._probing.pop(node, None)
        if task is not None:
            task.cancel()

    async def stop(self) -> None:
        """End every probe."""
        tasks = list(self._probing.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _heard_at(self, node: int) -> float:
        peer = self._network.peer(node)
        if peer is None or peer.age_ms is None:
            return float("-inf")
        return time.monotonic() - peer.age_ms / 1000

    def _hidden(self, node: int) -> bool:
        """Whether nothing of it is shown: nobody asks it, and nobody else would end its probe if it never came back."""
        peer = self._network.peer(node)
        return peer is None or not peer.alive

    def _on_open(self, node: int) -> None:
        self._transports.tcp.peer_gone(node)  # what is idle there will not answer either
        if self._hidden(node):  # a pull from before that; when the node is back, it is asked as any other
            self.peers.forget(node)
        elif node not in self._probing:
            log.warning("%016x does not answer pulls; it is not asked before a probe has gone through", node)
            task = asyncio.get_running_loop().create_task(self._probe(node))
            self._probing[node] = task
            task.add_done_callback(lambda done: self._probed(node, done))

    def _probed(self, node: int, task: asyncio.Task[None]) -> None:
        if self._probing.get(node) is task:
            del self._probing[node]

    async def _probe(self, node: int) -> None:
        while not self.peers.usable(node):
            await asyncio.sleep(LOOK_S)
            if self._hidden(node):
                self.peers.forget(node)
                return
            if not self.peers.worth_a_probe(node):
                continue
            if await self._answers(node):
                self.on_answer(node)
                log.info("%016x answers again", node)
            else:
                self.peers.silent(node)

    async def _answers(self, node: int) -> bool:
        """Ask it for nothing; any answer will do."""
        request = PullRequest(node, 0, [], [], PROBE_S, _ignore, CallOff())
        try:
            return (await self._transports.pick(node).pull(request)).waited_s > 0
        except Exception:  # a bug in a transport: without a probe that goes on, the node would never be asked again
            log.exception("the probe of %016x failed", node)
            return False


def _ignore(indices: Sequence[int], statuses: bytes, placed: bytes, moved_bytes: int) -> None:
    """Of a probe nothing comes."""
