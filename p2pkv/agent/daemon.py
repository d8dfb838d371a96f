"""The agent process: makes the parts, connects them, and stops in bounded time.

Start: identity, arena, store, native threads, peers, transports, engines, HTTP: each step either works or names what is
wrong. Stop (SIGTERM, SIGINT): refuse new work, say goodbye to peers, let reads under lease end, close everything.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import math
import time
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from p2pkv.agent.asked import Asked
from p2pkv.agent.blocks import SELF_SLOT, OwnBlocks
from p2pkv.agent.corruption import CorruptionReports
from p2pkv.agent.cost_model import CostModel
from p2pkv.agent.dashboard.history import History
from p2pkv.agent.dashboard.prefixes import HotPrefixes
from p2pkv.agent.dashboard.vitals import CellVitals, OwnVitals
from p2pkv.agent.deletes import Deletes
from p2pkv.agent.disk_tier import DiskTier
from p2pkv.agent.drain import Drain
from p2pkv.agent.engine_tenants import Tenants
from p2pkv.agent.eviction import Eviction
from p2pkv.agent.examine import Examiner
from p2pkv.agent.findings import faults, own_findings, state_of
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.holders import KnownHolders
from p2pkv.agent.hot import HotAnswers
from p2pkv.agent.identity import Identity
from p2pkv.agent.ipc import EngineServer
from p2pkv.agent.kept_estimates import KeptEstimates
from p2pkv.agent.kv_events.thread import KvEvents
from p2pkv.agent.parts import first_card, make_memory
from p2pkv.agent.populate import Populator
from p2pkv.agent.pull_record import PullRecord
from p2pkv.agent.quotas import Quotas
from p2pkv.agent.recent_log import RecentLog
from p2pkv.agent.recordings import Recordings
from p2pkv.agent.service import CacheService
from p2pkv.agent.shared_tier import SharedTier, Sharing, sharing
from p2pkv.agent.sources import Sources
from p2pkv.agent.staging import Stager
from p2pkv.agent.tokenizers import Tokenizers
from p2pkv.agent.transports import Transports, known_link_bytes_per_s
from p2pkv.agent.warm import Ahead
from p2pkv.config import Config, parse_size
from p2pkv.gossip.addresses import at
from p2pkv.gossip.catch_up import caught_up
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import PeerView, State
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.directory import DirectoryFiles
from p2pkv.transport.fetcher import Fetcher
from p2pkv.transport.io import IoWorkers
from p2pkv.wire.peer import Address

if TYPE_CHECKING:
    from p2pkv.agent.http import HttpServer

log = logging.getLogger("p2pkv.agent")

TICK_S: Final = 1.0
SAVE_S: Final = 2.0
"""How long a stopping agent waits for what it knows of others to be on disk."""
CATCH_UP_S: Final = 5.0
"""How long a new agent waits at most for its peers' blocks before it says that it is ready."""
DRAIN_S: Final = 5.0
"""How long a stopping agent waits for leases of peers and jobs of engines before it goes anyway."""


class Agent:
    """One agent. ``start``, then ``stop``, on one event loop.

    Attributes are the parts, for the HTTP endpoint, the metrics and tests.
    """

    def __init__(self, config: Config, *, identity: Identity | None = None) -> None:
        self.config = config
        self.started_at = time.monotonic()
        self.ready = False
        self.draining = False
        self._exits = contextlib.AsyncExitStack()
        self._identity = identity

    async def start(self) -> None:
        """Bring everything up.

        Raises:
            ConfigError: a setting is impossible on this host; what was started is stopped again.
        """
        try:
            await self._start()
        except BaseException:
            await self._exits.aclose()
            raise
        # What is there now stays: a full collection need not look at it again (90 ms at a million blocks otherwise).
        gc.collect()
        gc.freeze()
        log.info(
            "agent %016x (epoch %d): engines at %s, peers at %s, arena %d MiB on %s pages, transport %s",
            self.node,
            self.identity.epoch,
            self.config.socket_path,
            at(self.network.card.address),
            self.arena.capacity_bytes >> 20,
            self.arena.backing.pages.value,
            self.transports.describe(),
        )

    async def _start(self) -> None:
        config, exits = self.config, self._exits
        http_server: type[HttpServer] | None = None
        if config.http.enabled:
            # Takes 0.5 s or more: only where it is wanted, and before anybody counts on this loop to turn.
            from p2pkv.agent.http import HttpServer as http_server
        self.recent_log = RecentLog()
        exits.callback(self.recent_log.close)
        self.tokenizers = Tokenizers(config.http.tokenizers if config.http.enabled else ())
        self.identity = self._identity or Identity.load(config.state_dir)
        exits.callback(self.identity.close)
        self.node = int(self.identity.node)
        self._start_memory()
        await self._start_tiers()
        self._start_reads()
        await self._start_serving()
        self.http_port = 0
        if http_server is not None:
            http = http_server(self)
            await http.start()
            exits.push_async_callback(http.stop)
            self.http_port = http.port
        self._tell_card()
        for work in (self._tick(), self._become_ready()):
            exits.callback(asyncio.get_running_loop().create_task(work).cancel)

    def _start_memory(self) -> None:
        config, exits = self.config, self._exits
        self.arena, self.store = make_memory(config)
        self.eviction = Eviction(self.store, config.store.eviction)
        self.directory: DirectoryFiles | None = None
        if config.engine.directory:
            self.directory = DirectoryFiles(self.store, self.arena.capacity_bytes)
            exits.callback(self.directory.close)
        populator = Populator(self.arena, config.store.prefault)
        populator.start()
        exits.push_async_callback(populator.stop)
        self.index = PrefixIndex()
        self.ownership = OwnershipLog(self.identity.epoch, hold_ms=config.peer.hold_ms)
        self.io = IoWorkers(self.store.core, self.arena.base_address, copy_threads=config.store.copy_threads)
        self.io.start()
        exits.callback(self.io.stop)
        self.blocks = OwnBlocks(
            self.store,
            self.arena,
            self.index,
            self.ownership,
            self._tell_card,
            Quotas(config.store.quotas, self.arena.capacity_bytes, key="store.quotas"),
        )
        self.blocks.on_came = self.eviction.came
        self.eviction.on_chosen = self.blocks.publish
        self.events: KvEvents | None = None
        if config.events.publish or config.events.subscribe:
            loop = asyncio.get_running_loop()
            self.events = KvEvents(
                config.events,
                tiers=partial(self.index.tiers, SELF_SLOT),
                layouts=self.blocks.layouts,
                on_hbm=lambda gone, came: loop.call_soon_threadsafe(self.blocks.in_hbm, gone, came),
            )
            exits.push_async_callback(asyncio.to_thread, self.events.stop)
            self.blocks.on_told = self.events.news if config.events.publish else None

    async def _start_tiers(self) -> None:
        config, exits = self.config, self._exits
        self.network = PeerNetwork(
            settings=config.peer,
            cell=config.peer.cell,
            card=first_card(config, self.identity),
            log=self.ownership,
            index=self.index,
            renew=self.identity.renew,
        )
        if config.disk.path:
            self.blocks.disk = await DiskTier.open(
                config.disk,
                store=self.store,
                arena=self.arena,
                io=self.io,
                lately_gone=self.blocks.lately_gone,
                on_clear=self.blocks.clear_quarantine,
            )
            exits.push_async_callback(self.blocks.disk.stop)
        if config.shared.url:
            self.blocks.shared = SharedTier.open(
                config.shared,
                store=self.store,
                arena=self.arena,
                io=self.io,
                index=self.index,
                lately_gone=self.blocks.lately_gone,
                sharing=lambda: sharing(self.network) if self.ready else Sharing(False, 1),
                on_news=self.blocks.publish,
                on_clear=self.blocks.clear_quarantine,
            )
            exits.push_async_callback(self.blocks.shared.stop)

    def _start_reads(self) -> None:
        config, exits, lease_ttl_s = self.config, self._exits, self.config.store.lease_ttl_ms / 1000
        self.transports = Transports(
            settings=config.transport,
            node=self.node,
            epoch=self.identity.epoch,
            io=self.io,
            arena=self.arena,
            blocks=self.blocks,
            network=self.network,
            host=config.peer.host,
            lease_ttl_s=lease_ttl_s,
            on_change=self._tell_card,
        )
        if self.blocks.disk is not None:
            self.transports.disk = self.blocks.disk.transport
            self.blocks.take_up_disk()
        if self.blocks.shared is not None:
            self.transports.shared = self.blocks.shared.transport
        self.sources = Sources(self.network, self.transports, config.peer.host)
        self.kept_estimates = KeptEstimates(self.identity.directory, self.sources.peers)
        self.kept_estimates.load()
        self.corruption = CorruptionReports(
            store=self.store,
            arena=self.arena,
            io=self.io,
            network=self.network,
            on_dropped=self.blocks.publish,
            lease_ttl_s=lease_ttl_s,
        )
        exits.push_async_callback(self.corruption.stop)
        self.pull_record = PullRecord(self.network)
        holders = KnownHolders(self.index, self.store, self.network.slot_node, shared=self.blocks.shared is not None)
        stager = Stager(self.network, self.blocks, holders, self.transports.to, self.sources.peers)
        exits.push_async_callback(stager.stop)
        self.fetcher = Fetcher(
            landing=self.blocks,
            holders=holders.at_peers,
            transport=self.transports.to,
            peers=self.sources.peers,
            in_flight_bytes=parse_size(
                config.transport.in_flight, key="transport.in_flight", percent_of=self.arena.capacity_bytes
            ),
            silent_s=config.transport.stall_ms / 1000,
            lost_s=config.peer.silence_ms / 1000,
            exclusions=self.corruption.exclusions,
            on_rejected=self.corruption.rejected,
            on_pulled=self.pull_record.add,
            beside=stager.fetcher,
            salt=self.node,
        )
        self.sources.on_answer = self.fetcher.answers
        exits.push_async_callback(self.sources.stop)
        cost_model = CostModel(
            self.sources.peers,
            link_bytes_per_s=known_link_bytes_per_s(config.peer.host, self.transports.rdma) or math.inf,
            salt=self.node,
            try_one=self.fetcher.try_one,
            prepare=self.transports.prepare,
        )
        self.service = CacheService(
            node=self.node,
            blocks=self.blocks,
            index=self.index,
            holders=holders,
            fetcher=self.fetcher,
            cost_model=cost_model,
            io=self.io,
            lease_ttl_s=lease_ttl_s,
        )
        self.hbm = HbmTier(self.service, self.network, self.transports, stager)
        exits.callback(self.hbm.stop)

    async def _start_serving(self) -> None:
        config, exits = self.config, self._exits
        self.prefixes = HotPrefixes()
        self.recordings = Recordings()
        self.service.on_match = Asked(self.prefixes, self.eviction, self.recordings)
        self.history = History(self.service.totals, lambda: faults(self), time.monotonic)
        own_vitals = OwnVitals(self.service, self.pull_record, self.sources, self._engine_count)
        self.vitals = CellVitals(self.network, own_vitals)
        exits.push_async_callback(self.vitals.stop)
        self.hot = HotAnswers(self.store, self.network)
        self.ahead = Ahead(self.service, self.network, usable=self.sources.peers.usable)
        exits.push_async_callback(self.fetcher.stop)
        exits.push_async_callback(self.transports.stop)
        await self.transports.start()
        if self.transports.nixl is not None and config.peer.tls_certificate:
            log.warning("peer.tls_* does not cover NIXL: blocks travel unencrypted. For TLS set transport.kind: tcp.")
        self.network.on_data_connection = self.transports.accept
        self.network.on_peer_change = self._on_peer_change
        self.network.load_bytes = self._bytes_leased_to_peers
        await self.network.start()
        exits.push_async_callback(self.network.stop)
        self.engines = EngineServer(
            self.service,
            path=config.socket_path,
            mode=int(config.engine.socket_mode, 8),
            group=config.engine.socket_group,
            epoch=self.identity.epoch,
            connections_max=config.engine.connections_max,
            in_flight_max=config.engine.in_flight_max,
            regions_max=config.engine.regions_max,
            deadline_ms=config.transport.deadline_ms,
            directory=self.directory,
            ahead=self.ahead,
            hbm=self.hbm,
            deletes=Deletes(self.blocks, self.service.holders, self.network),
            tenants=Tenants(config.engine.tenants),
        )
        exits.push_async_callback(self.ahead.stop)
        await self.engines.start()
        exits.push_async_callback(self.engines.stop)
        self.examiner = Examiner(self.network, lambda: (state_of(self), own_findings(self)))
        exits.push_async_callback(self.examiner.stop)
        self.drain = Drain(self)
        exits.push_async_callback(self.drain.stop)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            for tick in (
                self.blocks.tick, self.corruption.tick, self.kept_estimates.tick, self.history.tick, self.prefixes.tick,
                self.recordings.tick, self.hbm.leases.tick, self.engines.tick,
            ):  # fmt: skip
                try:
                    tick()
                except Exception:  # a bug there must not end the others' work: leases have to expire
                    log.exception("%s failed", tick.__qualname__)

    async def _become_ready(self) -> None:
        """Ready is who knows what its peers hold: they tell a new agent within seconds. Engines are served before."""
        await caught_up(self.network, self.config.peer, most_s=CATCH_UP_S)
        self.ready = not self.draining

    def _tell_card(self) -> None:
        """Tell peers what this node keeps and how it can be read now."""
        if not hasattr(self, "network"):
            return
        http = self.config.http
        card = msgspec.structs.replace(
            self.network.card,
            http=at(Address(http.host, self.http_port)) if getattr(self, "http_port", 0) else "",
            layouts=self.blocks.layouts.told,
            transports=self.transports.names(),
        )
        self.network.set_card(card)

    def _engine_count(self) -> int:
        return len(self.engines.connections) if hasattr(self, "engines") else 0  # peers may ask before there are any

    def _bytes_leased_to_peers(self) -> int:
        """Leases of local engines do not count: they can cover tens of gigabytes, and use no network bandwidth."""
        return sum(size for holder, size in self.store.core.leased_bytes() if self.network.peer(holder) is not None)

    def _on_peer_change(self, peer: PeerView) -> None:
        if not peer.alive:
            self.transports.peer_gone(int(peer.node))
            self.sources.gone(int(peer.node))
            self.fetcher.gone(int(peer.node), left=peer.state is State.LEFT)

    async def stop(self) -> None:
        """Drain and close; bounded by ``peer.hand_over_s``, :data:`DRAIN_S` and some."""
        if hand_over_s := self.config.peer.hand_over_s:
            await self.drain.hand_over(hand_over_s)
        self.ready = False
        self.draining = self.engines.draining = True
        log.info("draining")
        self.network.leave()
        deadline = time.monotonic() + DRAIN_S
        while time.monotonic() < deadline and (self.engines.in_flight or self._leases()):
            await asyncio.sleep(0.02)
        await self.kept_estimates.stop(SAVE_S)
        await self._exits.aclose()
        log.info("stopped")

    def _leases(self) -> int:
        self.store.expire(time.monotonic())
        return self.store.stats().leases + len(self.hbm.leases)
