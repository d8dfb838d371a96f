"""The agent process: builds its components, starts them, and stops them within a bounded time.

Each startup step either succeeds or raises an error that names the cause. On SIGTERM or SIGINT, the agent rejects new
requests and tells its peers that it is leaving. It then waits for readers to release their leases on KV blocks, and
stops all components.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import logging
import random
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.agent.cache.delete import Deletes
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.curve.service import CurveService
from p2pkv.agent.dashboard.prefixes import HotPrefixes
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.deletions import legacy
from p2pkv.agent.deletions.replica import Deletions, Restored
from p2pkv.agent.diagnostics.bundle import Diagnostics
from p2pkv.agent.engine.prompts import PromptListeners
from p2pkv.agent.engine.server import EngineServer
from p2pkv.agent.engine.session import EngineContext
from p2pkv.agent.engine.tenants import Tenants
from p2pkv.agent.hbm.pools import Pools
from p2pkv.agent.hbm.saves import PagesTransport
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.kv_events.service import KvEvents
from p2pkv.agent.misses.counter import MissCounter
from p2pkv.agent.misses.lookups import UnreportedLookups
from p2pkv.agent.ops.bundle import Operations
from p2pkv.agent.ops.log_buffer import RecentLog
from p2pkv.agent.ops.trace_recorder import Recordings
from p2pkv.agent.peers.bundle import Transfers
from p2pkv.agent.peers.corruption import FEATURE as SUSPECT
from p2pkv.agent.peers.link_speed import BITS
from p2pkv.agent.peers.transports import Transports
from p2pkv.agent.pool.bundle import join_pool, pool_bytes_per_s, report_peer, takes_part
from p2pkv.agent.prefetch.hot_keys import FEATURE as HOT
from p2pkv.agent.prefetch.hot_keys import HotKeysServer
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.bundle import create_store, open_tiers
from p2pkv.agent.tiers.disk import FEATURE as DISK
from p2pkv.agent.tiers.local_blocks import SELF_SLOT, LocalBlocks
from p2pkv.agent.tiers.shared import FEATURES as SHARED
from p2pkv.config import Config, parse_size
from p2pkv.errors import ConfigError, Unavailable
from p2pkv.gossip.addresses import format_address, own_name
from p2pkv.gossip.catch_up import awaits_log, wait_for_initial_sync
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.identity import Identity
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.tasks import log_failure
from p2pkv.gossip.views import PeerView
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.monitor.cluster_stats import FEATURE as VITALS
from p2pkv.monitor.examiner import FEATURE as EXAMINE
from p2pkv.monitor.miss_summary import FEATURE as MISSES
from p2pkv.monitor.pool_summary import FEATURE as DISTINCT
from p2pkv.query.tokenizers import Tokenizers
from p2pkv.tracing.tracer import Tracer
from p2pkv.wire.checkpoints import FEATURE as CHECKPOINTS
from p2pkv.wire.curve import FEATURE as CURVE
from p2pkv.wire.deletions import FEATURE as DELETION_LOG
from p2pkv.wire.eviction import FEATURE as EVICT
from p2pkv.wire.fields import PACKED_READS
from p2pkv.wire.hand_over import FEATURE as HAND_OVER
from p2pkv.wire.peer import Address, NodeMetadata
from p2pkv.wire.pool import FEATURE as POOL
from p2pkv.wire.prefetch import FEATURE as PREFETCH
from p2pkv.wire.protect import FEATURE as PROTECT
from p2pkv.wire.protect import Protect
from p2pkv.wire.retention import FEATURE as RETENTION
from p2pkv.wire.retention import PARTS_FEATURE as RETENTION_PARTS

log = logging.getLogger("p2pkv.agent")

TICK_S: Final = 1.0
"""The interval of periodic maintenance, such as expiring leases."""
SAVE_S: Final = 2.0
"""Maximum time in seconds that shutdown waits for the peers' throughput estimates to be written to disk."""
CATCH_UP_S: Final = 5.0
"""Maximum time in seconds that a starting agent waits for the initial sync of the block index with its peers before it
reports ready.
"""
LISTING_S: Final = 10.0
"""Maximum time in seconds that a starting agent waits to learn which KV blocks are in shared storage before it reports
ready. This wait follows the initial sync with peers.
"""
DRAIN_S: Final = 5.0
"""Maximum time in seconds that shutdown waits for leases on KV blocks to end and for engine requests to complete."""
_NOT_CRASHES: Final = (ConfigError, Unavailable, OSError, asyncio.CancelledError)
"""The ends of a start that the settings, the host or a signal cause, and that say nothing about the kept memory."""


class Agent:
    """The per-node agent. Call :meth:`start` and then :meth:`stop`, on the same event loop.

    The attributes below are set by :meth:`start`.

    Attributes:
        plane: the components that store, fetch and serve blocks.
        diagnostics: the components that monitor the node.
        ops: the components that implement operator commands.
        http_port: the port of the HTTP endpoint, or 0 if it is disabled.
    """

    def __init__(self, config: Config, *, identity: Identity | None = None) -> None:
        self.config = config
        self.state = NodeState()
        self.http_port = 0
        self._identity = identity
        self._adoption: Adoption | None = None
        self._started_at = time.monotonic()
        self._exits = AsyncExitStack()  # stops the components, in reverse order of registration
        self._tracer = Tracer()
        self._prefixes = HotPrefixes()
        self._recordings = Recordings()
        self._held_events: list[Callable[[], None]] | None = []  # until the node has caught up with deletions

    @property
    def node(self) -> int:
        """This node's id."""
        return self.plane.node

    @property
    def identity(self) -> Identity:
        """This node's id and its epoch, which distinguishes successive runs of the agent."""
        return self.plane.identity

    @property
    def network(self) -> PeerNetwork:
        """The peer network through which this node communicates with the other nodes of its cell."""
        return self.plane.network

    @property
    def transports(self) -> Transports:
        """The transports that this agent runs."""
        return self.plane.transfers.transports

    # --- build

    async def _build(self) -> None:
        """Build all components. None of them accepts connections from peers or engines yet."""
        recent_log = RecentLog()
        self._exits.callback(recent_log.close)
        self._exits.push_async_callback(self._tracer.stop)
        self._tokenizers = Tokenizers(self.config.http.tokenizers if self.config.http.enabled else ())
        identity = self._identity or Identity.load(self.config.state_dir, with_keeper=bool(self.config.store.keeper))
        self._exits.callback(identity.close)
        if self.config.store.keeper:
            self._adoption = Adoption(self.config, identity)
            self._exits.callback(self._adoption.close)
        self._roster = Roster(identity.directory, restarted=identity.epoch > 1)
        self._exits.push_async_callback(self._roster.stop)
        self.plane = await self._build_data_plane(identity)
        self.diagnostics = Diagnostics(self.plane)
        self.ops = Operations(self.plane, self._roster, self._recordings, recent_log)

    def _load_services(self) -> None:
        """Import the HTTP server and the tracer. This blocks for 0.5 s or more, so nothing may need the loop yet."""
        self._tracer.configure("p2pkv-agent")
        if self.config.http.enabled:
            importlib.import_module("p2pkv.agent.http.app")

    async def _build_data_plane(self, identity: Identity) -> DataPlane:
        config, exits, node = self.config, self._exits, int(identity.node)
        index = PrefixIndex(budget_bytes=parse_size(config.peer.index_budget, key="peer.index_budget"))
        misses = MissCounter(index, time.monotonic)
        unreported = UnreportedLookups(misses, time.monotonic)
        ownership = OwnershipLog(identity.epoch, hold_ms=config.peer.hold_ms)
        tenants = Tenants(config.engine.tenants)
        if (adoption := self._adoption) is not None:
            importing = asyncio.get_running_loop().run_in_executor(None, self._load_services)
            await adoption.open(partial(create_store, config))  # releases the GIL
            await importing
        else:
            self._load_services()
        network = PeerNetwork(
            settings=config.peer,
            cell=config.peer.cell,
            card=_initial_metadata(config, identity, adoption),
            log=ownership,
            index=index,
            renew=identity.renew,
        )
        tiers = await open_tiers(
            config,
            exits,
            adoption=adoption,
            state_dir=identity.directory,
            tenants=tenants.names,
            index=index,
            ownership=ownership,
            network=network,
            on_layouts_changed=self._publish_metadata,
            on_blocks_stored=self._on_blocks_stored,
            on_blocks_changed=self._publish_kv_events if config.events.publish else None,
        )
        blocks = tiers.blocks
        events = self._build_kv_events(index, blocks)
        pages = PagesTransport(Pools(blocks.pages, blocks.on_pages_changed), blocks, tiers.io)
        deletions = Deletions(network, self._roster, identity.directory, tiers.store.layout, random.Random())
        await asyncio.to_thread(deletions.file.load)
        transfers = Transfers(
            config,
            exits,
            identity=identity,
            state=self.state,
            network=network,
            tiers=tiers,
            pages=pages,
            pull=deletions.gate.pull,
            on_transports_changed=self._publish_metadata,
        )
        pool = join_pool(config, network=network, tiers=tiers, transfers=transfers)
        retention = Retention(
            config, state=self.state, network=network, tiers=tiers, transfers=transfers, deletions=deletions
        )
        service = CacheService(
            node=node,
            tracer=self._tracer,
            state=self.state,
            blocks=blocks,
            index=index,
            holders=tiers.holders,
            fetcher=transfers.fetcher,
            cost_model=transfers.cost_model,
            io=tiers.io,
            lease_ttl_s=config.store.lease_ttl_ms / 1000,
            loans=pool.borrower,
            forwarder=pool.forwarder,
            verifier=tiers.verifier,
            on_read_failed=unreported.on_read_failed,
        )
        hbm = HbmTier(service, network, transfers, pages)
        exits.callback(hbm.stop)
        prefetcher = Prefetcher(service, network, transfers.intake)
        network.on(Protect, lambda _, request: tiers.eviction.on_protect(request))
        warmup = WarmUp(service, network, prefetcher, transfers.intake, usable=transfers.sources.peers.usable)
        context = EngineContext(
            state=self.state,
            service=service,
            order=tiers.prompts,
            listeners=PromptListeners(self._record_lookup, self._record_store),
            hbm=hbm,
            deletes=Deletes(blocks, deletions, network),
            misses=misses,
            unreported=unreported,
            prefetcher=prefetcher,
            warmup=warmup,
            retention=retention,
            tenants=tenants,
            directory=tiers.directory,
            accesses=adoption.accesses if adoption else None,
            epoch=identity.epoch,
            deadline_ms=config.transport.deadline_ms,
            in_flight_max=config.engine.in_flight_max,
            regions_max=config.engine.regions_max,
        )
        engines = EngineServer(
            context,
            path=config.socket_path,
            mode=int(config.engine.socket_mode, 8),
            group=config.engine.socket_group,
            connections_max=config.engine.connections_max,
        )
        return DataPlane(
            config=config,
            identity=identity,
            node=node,
            state=self.state,
            started_at=self._started_at,
            network=network,
            index=index,
            store=tiers.store,
            tiers=tiers,
            transfers=transfers,
            deletions=deletions,
            pool=pool,
            curve=CurveService(network, tiers.store, learns=tiers.eviction.learns),
            retention=retention,
            service=service,
            hbm=hbm,
            misses=misses,
            hot=HotKeysServer(tiers.store, network),
            prefetcher=prefetcher,
            warmup=warmup,
            engines=engines,
            events=events,
        )

    def _build_kv_events(self, index: PrefixIndex, blocks: LocalBlocks) -> KvEvents | None:
        if not (self.config.events.publish or self.config.events.subscribe):
            return None
        loop = asyncio.get_running_loop()
        events = KvEvents(
            self.config.events,
            tiers=partial(index.tiers, SELF_SLOT),
            layouts=blocks.layouts,
            on_hbm=lambda removed, added: loop.call_soon_threadsafe(blocks.on_hbm_events, removed, added),
            engine=self.config.engine,
        )
        self._exits.push_async_callback(asyncio.to_thread, events.stop)
        return events

    # --- start

    async def start(self) -> None:
        """Build and start all components.

        Raises:
            ConfigError: a setting cannot be applied on this host. Components that had started are stopped again.
        """
        try:
            await self._build()
            await self._start_serving()
        except BaseException as error:
            if self._adoption is not None and isinstance(error, _NOT_CRASHES):
                self._adoption.end_startup()
            await self._stop_components()
            raise
        if self._adoption is not None:
            self._adoption.end_startup()
        # These objects are permanent. Without the freeze, a full collection takes 90 ms at a million blocks.
        gc.collect()
        gc.freeze()
        plane = self.plane
        log.info(
            "agent %s, epoch %d: engines at %s, peers at %s, arena %d MiB on %s pages, transport %s",
            plane.network.label(plane.node),
            plane.identity.epoch,
            self.config.socket_path,
            format_address(plane.network.card.address),
            plane.tiers.arena.capacity_bytes >> 20,
            plane.tiers.arena.backing.pages.value,
            plane.transfers.transports.describe(),
        )

    async def _start_serving(self) -> None:
        plane, exits = self.plane, self._exits
        network, transfers = plane.network, plane.transfers
        plane.retention.restore(plane.identity.directory)
        exits.push_async_callback(plane.retention.save, plane.identity.directory)
        plane.tiers.recover(exits)

        exits.push_async_callback(self.diagnostics.cluster_stats.stop)
        exits.push_async_callback(transfers.fetcher.stop)
        exits.push_async_callback(transfers.transports.stop)
        await transfers.transports.start()

        network.on_data_connection = transfers.transports.accept
        network.on_peer_change = self._on_peer_change
        network.load_bytes = transfers.bytes_leased_to_peers
        restored = self.ops.eraser.restored(plane.deletions.log.position)
        exits.push_async_callback(self.ops.eraser.stop)
        exits.push_async_callback(plane.deletions.stop)
        await network.start(announce=False)
        exits.push_async_callback(network.stop)

        exits.push_async_callback(plane.pool.stop)
        exits.push_async_callback(plane.curve.stop)
        exits.push_async_callback(plane.retention.stop)
        exits.push_async_callback(plane.prefetcher.stop)
        exits.push_async_callback(plane.warmup.stop)
        self._publish_metadata()
        exits.callback((joining := asyncio.create_task(self._join())).cancel)
        await self._catch_up(restored)
        await plane.engines.start()
        exits.push_async_callback(plane.engines.stop)
        exits.push_async_callback(self.diagnostics.examiner.stop)
        exits.push_async_callback(self.ops.drain.stop)
        exits.push_async_callback(self.ops.evictions.stop)
        if self.config.http.enabled:
            await self._start_http()
        self._publish_metadata()

        ticks = (
            plane.tiers.blocks.tick,
            *([self._adoption.tick] if self._adoption else []),
            plane.pool.tick,
            plane.curve.tick,
            plane.retention.tick,
            transfers.corruption.tick,
            transfers.estimates_file.tick,
            self.diagnostics.tick,
            self._prefixes.tick,
            self._recordings.tick,
            plane.hbm.leases.tick,
            plane.engines.tick,
            plane.misses.tick,
            self._update_roster,
            plane.deletions.tick,
            self.ops.eraser.tick,
        )
        watches = self.diagnostics.layouts.watch(), self.diagnostics.pool.watch()
        links = transfers.transports.watch(self._on_links_changed)
        for work in (_run_ticks(ticks), self._become_ready(joining), links, *watches):
            task = asyncio.get_running_loop().create_task(work, name="p2pkv-agent")
            task.add_done_callback(log_failure)
            exits.callback(task.cancel)

    async def _start_http(self) -> None:
        from p2pkv.agent.http.app import HttpServer, build_app

        app = build_app(self.plane, self.diagnostics, self.ops, self._prefixes, self._tokenizers)
        http = HttpServer(self.config.http, app)
        await http.start()
        self._exits.push_async_callback(http.stop)
        self.http_port = http.port

    async def _catch_up(self, restored: Sequence[Restored]) -> None:
        """Apply the deletions that the restored blocks have missed, and then announce the others."""
        plane = self.plane
        keep_waiting = partial(awaits_log, plane.network, self.config.peer, time.monotonic())
        await plane.deletions.catch_up(self.ops.eraser, restored, keep_waiting)
        self.ops.eraser.resume_writes()
        held, self._held_events = self._held_events, None
        for publish in held or ():
            publish()
        await plane.network.publish_backlog(self._roster.earlier_peers)

    async def _join(self) -> None:
        await wait_for_initial_sync(
            self.plane.network,
            self.config.peer,
            timeout_s=CATCH_UP_S,
            had_peers=self._roster.had_peers,
            remembered=self._roster.remembered,
        )

    async def _become_ready(self, joining: asyncio.Task[None]) -> None:
        """Mark the agent as ready once it has synced its index with peers and shared storage, or has timed out.

        Engine requests are already served during the sync.
        """
        await joining
        if (shared := self.plane.tiers.blocks.shared) is not None:
            await shared.join(LISTING_S)
        self.state.finish_startup()
        if self._adoption is not None:
            await legacy.take_over(self._adoption, self.plane.deletions.publish_again)

    # --- stop

    async def stop(self) -> None:
        """Shut down the agent.

        Unless its memory is kept, the agent first spends up to ``peer.hand_over_s`` seconds copying KV blocks to peers.
        It then waits up to :data:`DRAIN_S` seconds for in-flight requests. Finally it stops the components, each of
        which has its own timeout.
        """
        if hand_over_s := self.config.peer.hand_over_s:
            if self._adoption is not None and self._adoption.memory.kept:
                log.info("handing no blocks to peers, because the keeper keeps them for the next agent")
            else:
                await self.ops.drain.hand_over(hand_over_s)
        self.state.begin_shutdown()
        log.info("the agent is shutting down: finishing the reads in flight")
        if (shared := self.plane.tiers.blocks.shared) is not None:
            await self.plane.deletions.refresh()
            self.ops.eraser.resume_writes()
            await shared.flush()  # while deletions still reach this node
        self._update_roster()
        self.plane.network.leave()
        deadline = time.monotonic() + DRAIN_S
        while time.monotonic() < deadline and (self.plane.engines.in_flight or self._active_leases()):
            await asyncio.sleep(0.02)
        await self.plane.transfers.estimates_file.stop(SAVE_S)
        await self._stop_components()
        log.info("the agent has stopped")

    async def _stop_components(self) -> None:
        if self._adoption is not None and hasattr(self, "plane"):
            self._adoption.table.prepare_exit()
        await self._exits.aclose()

    def _active_leases(self) -> int:
        self.plane.store.expire(time.monotonic())
        return self.plane.store.stats().leases + len(self.plane.hbm.leases)

    # --- callbacks from components to those that are built after them

    def _publish_metadata(self) -> None:
        """Advertise this node's current KV-cache layouts, transports and HTTP address to its peers."""
        plane = self.plane
        layouts = plane.tiers.blocks.layouts.advertised
        card = msgspec.structs.replace(
            plane.network.card,
            http=format_address(Address(self.config.http.host, self.http_port)) if self.http_port else "",
            layouts=layouts,
            idle_namespaces=plane.tiers.blocks.layouts.idle_among(layouts),
            transports=plane.transfers.transports.names(),
            link_mbps=int(plane.transfers.transports.links.known_bytes_per_s * BITS / 1e6),
            arena_bytes=plane.store.stats().capacity_bytes,
        )
        plane.network.set_card(card)

    def _on_links_changed(self) -> None:
        self.plane.transfers.on_links_changed()
        self.plane.pool.mover.bytes_per_s = pool_bytes_per_s(self.config, self.plane.transfers)
        self._publish_metadata()

    def _on_blocks_stored(self, keys: Sequence[int]) -> None:
        self.plane.retention.guard.on_blocks_stored(keys)
        self.plane.pool.on_blocks_stored(keys)

    def _on_peer_change(self, peer: PeerView) -> None:
        self.plane.transfers.on_peer_change(peer)
        if self._roster.is_empty:  # a crash before the next tick must not make this node seem alone
            self._update_roster()
        report_peer(self.plane.pool, self.plane.network, peer)
        self.plane.curve.members.on_peer_change(peer)
        self.plane.deletions.on_peer_change(peer)

    def _update_roster(self) -> None:
        self._roster.update(self.plane.network.peers())

    def _publish_kv_events(self, keys: Sequence[int], named: Sequence[tuple[Sequence[int], Sequence[int]]]) -> None:
        assert self.plane.events is not None
        if self._held_events is None:
            self.plane.events.on_blocks_changed(keys, named)
        else:
            self._held_events.append(partial(self.plane.events.on_blocks_changed, keys, named))

    def _record_store(self, batch: StoreBatch) -> None:
        self.plane.pool.borrower.on_store(batch)
        self.plane.curve.on_store(batch)

    def _record_lookup(self, prompt: Chain, start: int, counts: bool) -> None:
        """Pass an engine's lookup of a prompt from position ``start`` to the components that follow prompts."""
        self.plane.curve.on_lookup(prompt, start, counts=counts)
        self._prefixes.on_lookup(prompt.namespace, prompt.hashes[start - prompt.first :], start)
        self.plane.pool.on_lookup(prompt)
        if not prompt.first:  # otherwise the prompt's first blocks are unknown
            self._recordings.on_lookup(prompt.namespace, prompt.hashes)
            if self.plane.tiers.blocks.disk is not None:
                asyncio.get_running_loop().call_soon(self.plane.tiers.peer_disks.on_lookup, prompt)


async def _run_ticks(ticks: Sequence[Callable[[], None]]) -> None:
    """Call each maintenance function every :data:`TICK_S`, until cancelled."""
    while True:
        await asyncio.sleep(TICK_S)
        for tick in ticks:
            try:
                tick()
            except Exception:  # a bug in one component must not stop the others: leases have to expire
                log.exception("the periodic task %s failed", tick.__qualname__)


def _initial_metadata(config: Config, identity: Identity, adoption: Adoption | None) -> NodeMetadata:
    """Return this node's initial gossip metadata. The network address and the KV-cache layouts are not known yet, and
    are left empty.
    """
    return NodeMetadata(
        int(identity.node),
        identity.epoch,
        Address("", 0),
        "",
        _host_id(),
        [],
        ["tcp"],
        features=[
            SUSPECT,
            HOT,
            EXAMINE,
            VITALS,
            legacy.FEATURE,
            DELETION_LOG,
            EVICT,
            DISTINCT,
            CURVE,
            MISSES,
            RETENTION,
            RETENTION_PARTS,
            PREFETCH,
            PROTECT,
            PACKED_READS,
            HAND_OVER,
        ]
        + SHARED * bool(config.shared.url)
        + [DISK] * bool(config.disk.path)
        + (adoption.features if adoption else [])
        + [POOL, CHECKPOINTS] * takes_part(config),
        name=own_name(config.peer.name),
        rack=config.peer.rack,
    )


def _host_id() -> str:
    """Return a host id built from the kernel's boot id and the inode of the network namespace. Agents get the same id
    if they share both the kernel and the network namespace.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{Path('/proc/self/ns/net').stat().st_ino}"
    except OSError:
        return socket.gethostname()
