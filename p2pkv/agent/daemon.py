"""The agent process: starts its components in order, and stops them within a bounded time.

Each startup step either succeeds or raises an error that names the cause. On SIGTERM or SIGINT, the agent rejects new
requests and tells its peers that it is leaving. It then waits for readers to release their leases on KV blocks, and
stops all components.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

import msgspec

from p2pkv.agent.assembly import Assembly
from p2pkv.agent.deletions import legacy
from p2pkv.agent.deletions.replica import Restored
from p2pkv.agent.diagnostics.bundle import Diagnostics
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.metadata import publish_metadata
from p2pkv.agent.ops.bundle import Operations
from p2pkv.agent.ops.log_buffer import RecentLog
from p2pkv.agent.peers.transports import Transports
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.bundle import create_store
from p2pkv.config import Config
from p2pkv.errors import ConfigError, Unavailable
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.catch_up import awaits_log, wait_for_initial_sync
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.identity import Identity
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.tasks import log_failure
from p2pkv.query.tokenizers import Tokenizers
from p2pkv.tracing.tracer import Tracer
from p2pkv.wire.peer import Address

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
SETTLE_S: Final = 2.0
"""Maximum time in seconds that a stopping agent with a disk waits for its engines' stores, and for its peers' reads."""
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
        self._assembly = Assembly(self.config, self._exits, self._roster)
        if (adoption := self._adoption) is not None:
            importing = asyncio.get_running_loop().run_in_executor(None, self._load_services)
            await adoption.open(partial(create_store, self.config))  # releases the GIL
            await importing
        else:
            self._load_services()
        self.plane = await self._assembly.build(identity, adoption, self.state, self._tracer, self._started_at)
        self.diagnostics = Diagnostics(self.plane)
        self.ops = Operations(self.plane, self._roster, self._assembly.recordings, recent_log)

    def _load_services(self) -> None:
        """Import the HTTP server and the tracer. This blocks for 0.5 s or more, so nothing may need the loop yet."""
        self._tracer.configure("p2pkv-agent")
        if self.config.http.enabled:
            importlib.import_module("p2pkv.agent.http.app")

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
        plane.placement.eviction.resume()

        exits.push_async_callback(self.diagnostics.cluster_stats.stop)
        exits.push_async_callback(transfers.fetcher.stop)
        exits.push_async_callback(transfers.transports.stop)
        await transfers.transports.start()

        restored = self.ops.eraser.restored(plane.deletions.log.position)
        plane.deletions.restore(restored)
        exits.push_async_callback(self.ops.eraser.stop)
        exits.push_async_callback(plane.deletions.stop)
        await network.start(announce=False)
        exits.push_async_callback(network.stop)

        exits.push_async_callback(plane.pool.stop)
        exits.push_async_callback(plane.curve.stop)
        exits.push_async_callback(plane.retention.stop)
        exits.push_async_callback(plane.prefetcher.stop)
        exits.push_async_callback(plane.warmup.stop)
        publish_metadata(plane)
        exits.callback((joining := asyncio.create_task(self._join())).cancel)
        await self._catch_up(restored)
        await plane.engines.start()
        exits.push_async_callback(plane.engines.stop)
        exits.push_async_callback(self.diagnostics.examiner.stop)
        exits.push_async_callback(self.ops.drain.stop)
        exits.push_async_callback(self.ops.evictions.stop)
        if self.config.http.enabled:
            await self._start_http()
        publish_metadata(plane)

        ticks = (
            plane.tiers.blocks.tick,
            *([self._adoption.tick] if self._adoption else []),
            plane.pool.tick,
            plane.curve.tick,
            plane.retention.tick,
            plane.retirement.tick,
            transfers.corruption.tick,
            transfers.estimates_file.tick,
            self.diagnostics.tick,
            self._assembly.prefixes.tick,
            self._assembly.recordings.tick,
            plane.hbm.leases.tick,
            plane.engines.tick,
            plane.misses.tick,
            self._update_roster,
            plane.deletions.tick,
            self.ops.eraser.tick,
        )
        watches = self.diagnostics.layouts.watch(), self.diagnostics.pool.watch()
        links = transfers.transports.watch(self._assembly.on_links_changed)
        for work in (_run_ticks(ticks), self._become_ready(joining), links, *watches):
            task = asyncio.get_running_loop().create_task(work, name="p2pkv-agent")
            task.add_done_callback(log_failure)
            exits.callback(task.cancel)

    async def _start_http(self) -> None:
        from p2pkv.agent.http.app import HttpServer, build_app

        app = build_app(self.plane, self.diagnostics, self.ops, self._assembly.prefixes, self._tokenizers)
        http = HttpServer(self.config.http, app)
        await http.start()
        self._exits.push_async_callback(http.stop)
        self.http_port = http.port
        address = format_address(Address(self.config.http.host, http.port))
        self.network.set_card(msgspec.structs.replace(self.network.card, http=address))

    async def _catch_up(self, restored: Sequence[Restored]) -> None:
        """Apply the deletions that the restored blocks have missed, and then announce the others."""
        plane = self.plane
        keep_waiting = partial(awaits_log, plane.network, self.config.peer, time.monotonic())
        await plane.deletions.catch_up(self.ops.eraser, restored, keep_waiting)
        self.ops.eraser.resume_writes()
        self._assembly.release_kv_events()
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
        shared = self.plane.tiers.lower.shared
        if shared is not None:
            await shared.join(LISTING_S)
        self.state.finish_startup()
        if self._adoption is not None:
            await legacy.take_over(self._adoption, self.plane.deletions.publish_again)

    # --- stop

    async def stop(self) -> None:
        """Shut down the agent.

        Unless its memory is kept, the agent first spends up to ``peer.hand_over_s`` seconds copying KV blocks to peers.
        It flushes its memory to the lower tiers, leaves the cell, and waits up to :data:`DRAIN_S` seconds for in-flight
        requests. Finally it stops the components, each of which has its own timeout.
        """
        if hand_over_s := self.config.peer.hand_over_s:
            if self._adoption is not None and self._adoption.memory.kept:
                log.info("handing no blocks to peers, because the keeper keeps them for the next agent")
            else:
                await self.ops.drain.hand_over(hand_over_s)
        self.state.begin_shutdown()
        log.info("the agent is shutting down: finishing the reads in flight")
        await self._flush_to_disk()
        await self.ops.eraser.prepare_to_leave()
        await _wait_while(self._serves_disk_reads, SETTLE_S)
        self._update_roster()
        self.plane.network.leave()
        await _wait_while(lambda: self.plane.engines.in_flight or self._active_leases(), DRAIN_S)
        await self.plane.transfers.estimates_file.stop(SAVE_S)
        await self._stop_components()
        log.info("the agent has stopped")

    async def _flush_to_disk(self) -> None:
        """Flush before leaving the cell, so that peers can read this node's blocks in the meantime."""
        disk = self.plane.tiers.lower.disk
        if disk is not None:
            await _wait_while(lambda: self.plane.engines.in_flight, SETTLE_S)
            await disk.demotion.stop()

    def _serves_disk_reads(self) -> bool:
        """Return whether a peer may be in the middle of a load from disk, whose later batches leaving would fail."""
        transfers = self.plane.transfers
        is_serving = bool(transfers.stager.fetcher.in_flight or transfers.bytes_leased_to_peers())
        return is_serving and self.plane.tiers.lower.disk is not None

    async def _stop_components(self) -> None:
        if self._adoption is not None and hasattr(self, "plane"):
            self._adoption.table.prepare_exit()
        await self._exits.aclose()

    def _active_leases(self) -> int:
        self.plane.store.expire(time.monotonic())
        return self.plane.store.stats().leases + len(self.plane.hbm.leases)

    def _update_roster(self) -> None:
        self._roster.update(self.plane.network.peers())


async def _wait_while(is_busy: Callable[[], object], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline and is_busy():
        await asyncio.sleep(0.02)


async def _run_ticks(ticks: Sequence[Callable[[], None]]) -> None:
    """Call each maintenance function every :data:`TICK_S`, until cancelled."""
    while True:
        await asyncio.sleep(TICK_S)
        for tick in ticks:
            try:
                tick()
            except Exception:  # a bug in one component must not stop the others: leases have to expire
                log.exception("the periodic task %s failed", tick.__qualname__)
