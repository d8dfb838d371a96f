"""Builds the components that fetch blocks from peers and lower tiers, and that serve blocks to peers."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from p2pkv.agent.peers.corruption import CorruptionReports
from p2pkv.agent.peers.link_reads import LinkReads, Traffic
from p2pkv.agent.peers.probes import SourceMonitor
from p2pkv.agent.peers.pull_stats import PullStats
from p2pkv.agent.peers.staging import Stager
from p2pkv.agent.peers.transports import Transports
from p2pkv.agent.placement import Admission
from p2pkv.agent.tiers.bundle import Tiers
from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.intake import Intake
from p2pkv.config import Config, parse_size
from p2pkv.fetch.cost_model import CostModel
from p2pkv.fetch.estimates_file import EstimatesFile
from p2pkv.fetch.fetcher import Fetcher, wait_for_fetch
from p2pkv.fetch.plan import IN_SHARED, ON_DISK, Source
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.identity import Identity
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.index.chain import Chain
from p2pkv.transport.base import RunPull, Transport
from p2pkv.types import Tier


class Transfers:
    """The components that fetch KV blocks into this node's arena and serve blocks to peers.

    The constructor registers cleanup callbacks for its background tasks on the ``exits`` exit stack. The caller must
    start and stop ``transports``, and must stop ``fetcher`` and ``estimates_file``.

    Args:
        pages: the transport that reads the GPU pages of this node's engines.
        direct_reads: returns the counters of reads between this node's GPU pages and those of peers.
        on_staged: see :class:`Stager`.
        on_transports_changed: callback invoked when the set of transports that this node offers to peers changes.
    """

    def __init__(
        self,
        config: Config,
        exits: AsyncExitStack,
        *,
        identity: Identity,
        network: PeerNetwork,
        tiers: Tiers,
        admission: Admission,
        pages: Transport,
        pull: RunPull,
        direct_reads: Callable[[], Sequence[Traffic]],
        on_staged: Callable[[Chain], None],
        on_transports_changed: Callable[[], None],
    ) -> None:
        node, host, lease_ttl_s = int(identity.node), config.peer.host, config.store.lease_ttl_ms / 1000
        self._network = network
        self._tiers = tiers
        self.transports = Transports(
            settings=config.transport,
            node=node,
            epoch=identity.epoch,
            io=tiers.io,
            arena=tiers.arena,
            blocks=tiers.blocks,
            pages=pages,
            network=network,
            host=host,
            lease_ttl_s=lease_ttl_s,
            on_change=on_transports_changed,
            on_path_change=self._on_path_change,
            arena_ready=tiers.prefaulter.wait_until_placed,
            encrypted=bool(config.peer.tls_certificate),
        )
        self.sources = SourceMonitor(
            network, self.transports, drives=len(config.disk.path), on_answer=self._on_probe_answered
        )
        self.estimates_file = EstimatesFile(identity.directory, self.sources.peers)
        self.estimates_file.load()
        self.corruption = CorruptionReports(
            store=tiers.store,
            arena=tiers.arena,
            io=tiers.io,
            network=network,
            on_dropped=tiers.blocks.publish,
            lease_ttl_s=lease_ttl_s,
        )
        exits.push_async_callback(self.corruption.stop)
        self.pull_stats = PullStats(network)
        self.stager = Stager(
            network, tiers.blocks, tiers.holders, self.transports.for_source, self.sources.peers, pull, on_staged
        )
        exits.push_async_callback(self.stager.stop)
        self.reads = LinkReads(pull, self._peer_leases, self.transports.served_bytes, direct_reads)
        self.fetcher = Fetcher(
            destination=tiers.blocks,
            make_room=tiers.lower.make_room,
            holders=tiers.holders.sources,
            lower_sources=self._lower_sources,
            transport=self.transports.for_source,
            peers=self.sources.peers,
            pull=self.reads.pull,
            in_flight_bytes=parse_size(
                config.transport.in_flight, key="transport.in_flight", percent_of=tiers.arena.capacity_bytes
            ),
            stall_s=config.transport.stall_ms / 1000,
            lost_s=config.peer.silence_ms / 1000,
            exclusions=self.corruption.exclusions,
            on_rejected=self.corruption.rejected,
            on_pulled=self.pull_stats.add,
            beside=self.stager.fetcher,
            label=network.label,
            salt=node,
        )
        exits.push_async_callback(self.sources.stop)
        self.intake = Intake(admission, tiers.store, self._fetch_admitted)
        self.cost_model = CostModel(
            self.sources.peers,
            link_bytes_per_s=self.transports.links.known_bytes_per_s or math.inf,
            salt=node,
            probe=self.fetcher.probe,
            prepare=self.transports.prepare,
        )

    def on_links_changed(self) -> None:
        """Plan with the links' new speed, and measure the peers again."""
        self.cost_model.link_bytes_per_s = self.transports.links.known_bytes_per_s or math.inf
        for peer in self._network.peers():
            self._on_path_change(int(peer.node))

    def on_peer_change(self, peer: PeerView) -> None:
        """Drop the connections, probes and pulls of a peer that has become unreachable or has left."""
        if not peer.alive:
            self._tiers.holders.forget_hints()  # they can also name a peer that announces all its blocks
            self.transports.peer_gone(int(peer.node))
            self.sources.on_peer_gone(int(peer.node))
            self.fetcher.on_peer_gone(int(peer.node), left=peer.state is PeerState.LEFT)

    def bytes_leased_to_peers(self) -> int:
        """Return the total size of the KV blocks that peers have leased from this node, as a measure of its serving
        load.

        Leases of local engines are excluded, because they can cover tens of gigabytes but use no network bandwidth.
        """
        return sum(size for _, size in self._peer_leases())

    def _peer_leases(self) -> list[tuple[int, int]]:
        leased = self._tiers.store.core.leased_bytes()
        return [(holder, size) for holder, size in leased if self._network.cell.knows(holder)]

    async def _fetch_admitted(
        self, namespace: int, hashes: Sequence[bytes], timeout_s: float, source: Source | None
    ) -> None:
        await wait_for_fetch(
            self.fetcher.fetch(Chain.of(namespace, hashes), timeout_s, lambda _: None, background=True, source=source)
        )

    def _on_path_change(self, node: int) -> None:
        self.sources.peers.estimates.forget(node)  # they describe the other transport

    def _on_probe_answered(self, node: int) -> None:
        self.fetcher.on_peer_recovered(node)

    def _lower_sources(self, source: Source) -> list[Source]:
        """Return the slower tiers to try for a KV block that was not found at ``source``.

        The block may have just been demoted, and gossip may not have announced its new tier yet.
        """
        peer, shared = self._network.peer(source.node), self._tiers.lower.shared
        if peer is not None and source.tier is Tier.DRAM and DISK in peer.card.features:
            return [Source(source.node, Tier.SSD)]
        if shared is not None and (shared.is_leader if source == ON_DISK else source.node == shared.leader):
            return [IN_SHARED]
        return []
