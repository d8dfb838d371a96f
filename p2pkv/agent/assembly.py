"""Builds the data plane, and routes events from its components to those that are built after them."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial

from p2pkv._native import PageTable
from p2pkv.agent.cache.delete import Deletes
from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.curve.service import CurveService
from p2pkv.agent.dashboard.prefixes import PrefixCounter
from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.deletions.absent_keys import AbsentKeys
from p2pkv.agent.deletions.replica import Deletions
from p2pkv.agent.engine.prompts import PromptListeners
from p2pkv.agent.engine.server import EngineServer
from p2pkv.agent.engine.session import EngineContext
from p2pkv.agent.engine.tenants import Tenants
from p2pkv.agent.hbm.pools import Pools
from p2pkv.agent.hbm.saves import PagesTransport
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.kept.checkpoints import FILE as CHECKPOINTS
from p2pkv.agent.kept.checkpoints import KeptCheckpoints, Saved
from p2pkv.agent.kv_events.service import KvEvents
from p2pkv.agent.metadata import initial_metadata, publish_metadata
from p2pkv.agent.misses.checkpoints import CheckpointHistory
from p2pkv.agent.misses.counter import MissCounter
from p2pkv.agent.misses.lookups import UnreportedLookups
from p2pkv.agent.ops.trace_recorder import Recordings
from p2pkv.agent.peers.bundle import Transfers
from p2pkv.agent.placement import Placement, Totals
from p2pkv.agent.pool.bundle import join_pool, pool_bytes_per_s, report_peer, takes_part
from p2pkv.agent.prefetch.hot_keys import HotKeysServer
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.state import NodeState
from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.agent.tiers.bundle import Tiers, open_tiers
from p2pkv.agent.tiers.retirement import Retirement
from p2pkv.clock import Moment
from p2pkv.config import Config, parse_size
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.identity import Identity
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.views import PeerView
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.hybrid_groups import HybridModels
from p2pkv.store.base import BlockRange
from p2pkv.store.eviction.reuse import History
from p2pkv.tracing.tracer import Tracer
from p2pkv.wire.causes import Cause
from p2pkv.wire.protect import Protect


class Assembly:
    """The wiring of one agent. Components may invoke its callbacks only after :meth:`build` has returned."""

    def __init__(self, config: Config, exits: AsyncExitStack, roster: Roster) -> None:
        self.prefixes = PrefixCounter()
        self.recordings = Recordings()
        self._config = config
        self._exits = exits
        self._roster = roster
        self._tenants = Tenants(config.engine.tenants)
        self._held_events: list[Callable[[], None]] | None = []  # until the node has caught up with deletions

    async def build(
        self, identity: Identity, adoption: Adoption | None, state: NodeState, tracer: Tracer, started_at: float
    ) -> DataPlane:
        """Build the components without starting them. ``adoption`` must be open."""
        config, exits, node = self._config, self._exits, int(identity.node)
        index = PrefixIndex(budget_bytes=parse_size(config.peer.index_budget, key="peer.index_budget"))
        misses = MissCounter(index, time.monotonic)
        unreported = UnreportedLookups(misses, time.monotonic)
        ownership = OwnershipLog(identity.epoch, hold_ms=config.peer.hold_ms)
        network = PeerNetwork(
            settings=config.peer,
            cell=config.peer.cell,
            card=initial_metadata(config, identity, adoption),
            log=ownership,
            index=index,
            renew=identity.renew,
            on_peer_change=self._on_peer_change,
            on_data_connection=lambda sock, hello: self.plane.transfers.transports.accept(sock, hello),
            load_bytes=lambda: self.plane.transfers.bytes_leased_to_peers(),
        )
        page_table = PageTable()
        tiers = await open_tiers(
            config,
            exits,
            adoption=adoption,
            state_dir=identity.directory,
            tenants=self._tenants.names,
            index=index,
            ownership=ownership,
            network=network,
            pages=page_table,
            on_layouts_changed=lambda: publish_metadata(self.plane),
            on_blocks_stored=self._on_blocks_stored,
            on_written=self._on_written,
            on_left_disk=lambda keys: self.plane.placement.copies.on_left_disk(keys),
            on_blocks_changed=self._publish_kv_events if config.events.publish else None,
        )
        self._unreported = unreported
        self._checkpoint_history = CheckpointHistory(
            index, HybridModels(tiers.store.layouts).groups, tiers.holders.locate
        )
        blocks = tiers.blocks
        placement = self._build_placement(state, tiers, adoption)
        events = self._build_kv_events(index, tiers)
        pages = PagesTransport(Pools(page_table, self._on_pages_changed), blocks, tiers.io)
        boot_id = Moment.now().boot_id
        deletions = Deletions(
            network,
            self._roster,
            identity.directory,
            tiers.store.layout,
            random.Random(),
            boot_id,
            peers_holding=tiers.holders.peers_holding,
        )
        await asyncio.to_thread(deletions.load)
        absent_keys = AbsentKeys(network, self._roster, deletions.log, state)
        transfers = Transfers(
            config,
            exits,
            identity=identity,
            network=network,
            tiers=tiers,
            admission=placement.admission,
            pages=pages,
            pull=deletions.gate.pull,
            direct_reads=lambda: (self.plane.hbm.leases.traffic, self.plane.hbm.reads.traffic),
            on_staged=placement.on_staged,
            on_transports_changed=lambda: publish_metadata(self.plane),
        )
        pool = join_pool(
            config,
            network=network,
            tiers=tiers,
            placement=placement,
            transfers=transfers,
            on_claimed=lambda prompt: self.plane.hbm.late.on_claimed(prompt),
        )
        retention = Retention(
            config, state=state, network=network, tiers=tiers, transfers=transfers, deletions=deletions
        )
        retirement = Retirement(blocks, placement, network, lambda: publish_metadata(self.plane))
        exits.callback(retirement.stop)
        service = CacheService(
            node=node,
            tracer=tracer,
            state=state,
            blocks=blocks,
            heads=placement.heads,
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
        hbm = HbmTier(service, network, transfers, pages, placement, tiers.lower, pool.claims)
        exits.callback(hbm.stop)
        prefetcher = Prefetcher(service, network, transfers.intake, placement.pages)
        network.on(Protect, lambda _, request: placement.eviction.on_protect(request))
        warmup = WarmUp(service, network, prefetcher, transfers.intake, usable=transfers.sources.peers.usable)
        context = EngineContext(
            state=state,
            service=service,
            order=tiers.prompts,
            listeners=PromptListeners(self._on_lookup, self._on_store, self._count_prompt, self._count_own_hit),
            hbm=hbm,
            deletes=Deletes(blocks, placement.pages, tiers.holders, deletions, network, absent_keys),
            engine_deletions=deletions.engines,
            misses=misses,
            unreported=unreported,
            prefetcher=prefetcher,
            warmup=warmup,
            retention=retention,
            tenants=self._tenants,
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
        self.plane: DataPlane = DataPlane(
            config=config,
            identity=identity,
            node=node,
            state=state,
            started_at=started_at,
            network=network,
            index=index,
            store=tiers.store,
            tiers=tiers,
            placement=placement,
            transfers=transfers,
            deletions=deletions,
            absent_keys=absent_keys,
            pool=pool,
            curve=CurveService(
                network,
                tiers.store,
                placement.pages.added_bytes,
                misses.checkpoint_totals,
                learns=placement.eviction.learns,
            ),
            retention=retention,
            retirement=retirement,
            service=service,
            hbm=hbm,
            misses=misses,
            hot=HotKeysServer(tiers.store, network, tiers.prompts, placement.pages),
            prefetcher=prefetcher,
            warmup=warmup,
            engines=engines,
            events=events,
        )
        return self.plane

    def _build_placement(self, state: NodeState, tiers: Tiers, adoption: Adoption | None) -> Placement:
        history = None
        checkpoints = None
        if adoption is not None:
            history = adoption.journal("eviction", list[History])
            checkpoints = KeptCheckpoints(adoption.journal(CHECKPOINTS, list[Saved]), tiers.store)
        return Placement(
            tiers.placement,
            self._config.store.eviction,
            in_pool=takes_part(self._config),
            state=state,
            layouts=tiers.blocks.layouts,
            lower=tiers.lower,
            totals=self._shortage_totals,
            on_chosen=tiers.blocks.publish,
            journal=history,
            checkpoints=checkpoints,
        )

    def _build_kv_events(self, index: PrefixIndex, tiers: Tiers) -> KvEvents | None:
        if not (self._config.events.publish or self._config.events.subscribe):
            return None
        loop = asyncio.get_running_loop()
        events = KvEvents(
            self._config.events,
            tiers=partial(index.tiers, SELF_SLOT),
            layouts=tiers.blocks.layouts,
            on_hbm=lambda removed, added: loop.call_soon_threadsafe(tiers.announcer.on_hbm_events, removed, added),
            engine=self._config.engine,
        )
        self._exits.push_async_callback(asyncio.to_thread, events.stop)
        return events

    def release_kv_events(self) -> None:
        """Publish the KV events that were held back while the node caught up with deletions."""
        held, self._held_events = self._held_events, None
        for publish in held or ():
            publish()

    def on_links_changed(self) -> None:
        """Apply a change of the network links' speed."""
        self.plane.transfers.on_links_changed()
        fixed_bytes_per_s = pool_bytes_per_s(self._config, self.plane.transfers)
        if fixed_bytes_per_s is not None:
            self.plane.pool.mover.bytes_per_s = fixed_bytes_per_s
        publish_metadata(self.plane)

    def _shortage_totals(self) -> Totals:
        misses = self.plane.misses.totals()
        stats = self.plane.store.stats()
        evicted_blocks = stats.evictions_total + self.plane.store.quota_evictions
        deleted_blocks = stats.commits_total - stats.blocks_live - evicted_blocks
        prompt_tokens = misses.prompt_tokens + self.plane.misses.shard_prompt_tokens
        missed_tokens = misses.computed[Cause.EVICTED] + self.plane.misses.shard_evicted_tokens
        return Totals(prompt_tokens, missed_tokens, evicted_blocks, deleted_blocks)

    def _on_blocks_stored(self, keys: Sequence[int]) -> None:
        self.plane.retention.guard.on_blocks_stored(keys)
        self.plane.pool.on_blocks_stored(keys)

    def _on_written(self, batch: BlockRange) -> None:
        placement = self.plane.placement
        if placement.pages.is_saved_late(batch.namespace):
            self.plane.tiers.blocks.publish()  # shared storage knows of its new blocks only afterwards
            placement.late_saves.review(Chain(batch.namespace, batch.hashes(), batch.index_keys()))

    def _on_pages_changed(self, namespace: int, added: bytes, gone: bytes, removed_hashes: Sequence[bytes]) -> None:
        if gone:
            self.plane.placement.late_saves.on_left_pages(Chain(namespace, removed_hashes, gone))
        self.plane.tiers.announcer.on_pages_changed(namespace, added, gone, removed_hashes)

    def _on_peer_change(self, peer: PeerView) -> None:
        self.plane.transfers.on_peer_change(peer)
        if self._roster.is_empty:  # a crash before the next tick must not make this node seem alone
            self._roster.update(self.plane.network.peers())
        report_peer(self.plane.pool, self.plane.network, peer)
        self.plane.curve.members.on_peer_change(peer)
        self.plane.deletions.on_peer_change(peer)
        self.plane.absent_keys.on_peer_change(peer)

    def _publish_kv_events(self, keys: Sequence[int], named: Sequence[tuple[Sequence[int], Sequence[int]]]) -> None:
        assert self.plane.events is not None
        if self._held_events is None:
            self.plane.events.on_blocks_changed(keys, named)
        else:
            self._held_events.append(partial(self.plane.events.on_blocks_changed, keys, named))

    def _on_lookup(self, prompt: Chain, start: int, counts: bool, follows_miss: bool) -> None:
        """Handle an engine's lookup of a prompt from position ``start``."""
        self._count_lookup(prompt, start, counts)
        self._place_lookup(prompt, missed_end=start if follows_miss else None)

    def _on_store(self, batch: StoreBatch) -> None:
        self.plane.curve.on_store(batch)
        self._place_store(batch)

    # --- listeners that decide where blocks live

    def _place_lookup(self, prompt: Chain, missed_end: int | None) -> None:
        loop = asyncio.get_running_loop()
        tiers = self.plane.tiers
        self.plane.pool.on_lookup(prompt)
        loop.call_soon(self.plane.placement.reuse.on_lookup, prompt, missed_end)
        if not prompt.first and tiers.lower.disk is not None:
            loop.call_soon(tiers.peer_disks.on_lookup, prompt)

    def _place_store(self, batch: StoreBatch) -> None:
        self.plane.pool.on_store(batch)
        self.plane.placement.reuse.on_store(batch.blocks)

    # --- listeners that only count

    def _count_lookup(self, prompt: Chain, start: int, counts: bool) -> None:
        self.plane.curve.on_lookup(prompt, start, counts=counts)
        lost = self._checkpoint_history.on_lookup(prompt, start) if counts else None
        if lost is not None:
            self._unreported.on_lost_checkpoint(prompt, lost)
        if not prompt.first:  # otherwise the prompt's first blocks are unknown
            self.recordings.on_lookup(prompt.namespace, prompt.hashes)

    def _count_prompt(self, prompt: Chain) -> None:
        """Count a prompt's prefixes, also those in the engine's own cache, which are the hottest."""
        self.prefixes.on_lookup(prompt.namespace, prompt.hashes, prompt.first)

    def _count_own_hit(self, prompt: Chain) -> None:
        """Count a prompt that the engine has whole in its own cache."""
        self._count_prompt(prompt)
        self.plane.curve.on_lookup(prompt, start=len(prompt))
