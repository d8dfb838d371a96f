"""Builds this node's storage tiers: the DRAM arena, the disk tier and shared storage."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

from p2pkv._native import PageTable
from p2pkv.agent.kept.adoption import Adoption
from p2pkv.agent.kept.prompts import FILES, KeptPromptOrder, Range
from p2pkv.agent.placement import TierPlacement
from p2pkv.agent.tiers.announcer import SELF_SLOT, Announcer, OnPublished
from p2pkv.agent.tiers.disk import DiskTier
from p2pkv.agent.tiers.holders import KnownHolders
from p2pkv.agent.tiers.local_blocks import LocalBlocks
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.agent.tiers.peer_disks import PeerDisks
from p2pkv.agent.tiers.prefault import Prefaulter
from p2pkv.agent.tiers.recovery import recover_arena, recover_disk
from p2pkv.agent.tiers.shared import SharedTier
from p2pkv.config import Config, parse_size
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.arena import Arena
from p2pkv.store.base import Block, BlockRange, LeaseLimits, Reservation
from p2pkv.store.directory import DirectoryFiles
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.policy import NONE
from p2pkv.store.memory import available_memory, usable_cpus
from p2pkv.store.quotas import Quotas
from p2pkv.store.verifier import Verifier
from p2pkv.transport.io_workers import IoWorkers, copy_thread_count
from p2pkv.wire.limits import HOLD_S


@dataclass(frozen=True, kw_only=True)
class Tiers:
    """This node's storage tiers. ``lower`` has the disk tier and shared storage."""

    arena: Arena
    prefaulter: Prefaulter
    store: DramStore
    io: IoWorkers
    blocks: LocalBlocks
    announcer: Announcer
    holders: KnownHolders
    lower: LowerTiers
    quotas: Quotas
    placement: TierPlacement
    prompts: PromptOrder
    peer_disks: PeerDisks
    directory: DirectoryFiles | None
    adoption: Adoption | None
    verifier: Verifier | None

    def recover(self, exits: AsyncExitStack) -> None:
        """Index the blocks that an earlier run left in memory and on disk, and start the work on adopted ones.

        The caller must resume the lower tiers' demotion once the node has caught up with the deletion log.
        """
        for tier in self.lower:
            tier.demotion.suspended = True
        if self.adoption is not None:
            catching_up = asyncio.create_task(recover_arena(self.blocks, self.placement))
            exits.callback(catching_up.cancel)
            self.blocks.publish()
        if self.lower.disk is not None:
            recover_disk(self.blocks, self.lower.disk)
        if self.verifier is not None:
            self.verifier.start()
            exits.push_async_callback(self.verifier.stop)


async def open_tiers(
    config: Config,
    exits: AsyncExitStack,
    *,
    adoption: Adoption | None,
    state_dir: Path | None,
    tenants: Collection[str],
    index: PrefixIndex,
    ownership: OwnershipLog,
    network: PeerNetwork,
    pages: PageTable,
    on_layouts_changed: Callable[[], None],
    on_blocks_stored: Callable[[Sequence[int]], None],
    on_written: Callable[[BlockRange], None],
    on_left_disk: Callable[[bytes], None],
    on_blocks_changed: OnPublished | None,
) -> Tiers:
    """Allocate the DRAM arena, and open the disk and shared storage tiers.

    Args:
        exits: the exit stack on which the tiers' cleanup is registered.
        adoption: the open kept memory, or None to allocate an arena.
        tenants: the tenants that ``engine.tenants`` names, if any.
        pages: see :class:`Announcer`.
        on_layouts_changed: callback invoked when the set of KV-cache layouts in the block store changes. It is not
            invoked before this function returns.
        on_blocks_stored: callback invoked with the index keys of blocks that were added to the arena. It must pass them
            to the eviction policy, and is not invoked before this function returns.
        on_written: callback invoked with each batch whose write to a lower tier has ended.
        on_left_disk: callback invoked with the packed index keys of blocks that the disk tier has lost.
        on_blocks_changed: callback invoked with the KV blocks that entered or left a tier, or None if KV events are not
            published. It is not invoked before this function returns.

    Raises:
        ConfigError: a storage setting cannot be applied on this host.
    """

    def publish() -> None:
        blocks.publish()  # ``blocks`` is built last, from the components that call this

    def clear_quarantine(token: tuple[str, int]) -> None:
        store.clear_quarantine(token)

    copy_threads = config.store.copy_threads or copy_thread_count(os.cpu_count() or 1, usable_cpus())
    directory = None
    verifier = None
    if adoption is None:
        capacity = parse_size(config.store.capacity, key="store.capacity", percent_of=available_memory().bytes)
        arena = Arena.create(capacity, huge=config.store.huge_pages)
        store = create_store(config, arena)
        prompts = PromptOrder(store)
        if config.engine.directory:
            directory = DirectoryFiles(store, arena.capacity_bytes)
            exits.callback(directory.close)
    else:
        arena, store, directory = adoption.memory.arena, adoption.store, adoption.table.directory
        prompts = KeptPromptOrder([adoption.journal(name, list[Range]) for name in FILES], store)
        verifier = Verifier(store, arena, on_dropped=publish, threads=copy_threads)
    populator = Prefaulter(arena, config.store.prefault)
    if config.store.lock_memory:
        populator.lock()
    populator.start()
    exits.push_async_callback(populator.stop)
    io = IoWorkers(store.core, arena.base_address, copy_threads=copy_threads)
    io.start()
    exits.callback(io.stop)
    quotas = Quotas(config.store.quotas, arena.capacity_bytes, key="store.quotas")

    placement = TierPlacement(store, prompts, quotas, index, pages, time.monotonic)
    disk = None
    shared = None
    peer_disks = PeerDisks(index, network)
    if config.disk.path:
        disk = await DiskTier.open(
            config.disk,
            state_dir=state_dir,
            store=store,
            arena=arena,
            io=io,
            placement=placement,
            on_clear=clear_quarantine,
            on_changes=publish,
            on_peer_disks=peer_disks.have,
            on_written=on_written,
        )
        exits.push_async_callback(disk.stop)
    if config.shared.url:
        shared = SharedTier(
            config.shared,
            state_dir=state_dir,
            store=store,
            arena=arena,
            io=io,
            index=index,
            own_slot=SELF_SLOT,
            ownership=ownership,
            placement=placement,
            network=network,
            on_changes=publish,
            on_clear=clear_quarantine,
            on_batch_written=on_written,
        )
        exits.push_async_callback(shared.stop)

    lower = LowerTiers(disk, shared, peer_disks)
    announcer = Announcer(
        store,
        arena.capacity_bytes,
        index,
        ownership,
        pages,
        list(lower),
        hide_deleted=placement.pages.hide_deleted,
        on_left_disk=on_left_disk,
        on_kept_in_memory=lower.forget_disk_victims,
        on_left_tiers=placement.history.evicted.add,
        on_published=on_blocks_changed,
    )
    blocks = LocalBlocks(
        store,
        arena,
        lower,
        announcer,
        placement,
        tenants=tenants,
        on_layouts=on_layouts_changed,
        on_stored=on_blocks_stored,
    )
    if adoption is not None:
        blocks.layouts.resume(adoption.layouts, adoption.layout_journal)
    holders = KnownHolders(index, store, network.slot_node, list(lower))
    return Tiers(
        arena=arena,
        prefaulter=populator,
        store=store,
        io=io,
        blocks=blocks,
        announcer=announcer,
        holders=holders,
        lower=lower,
        quotas=quotas,
        placement=placement,
        prompts=prompts,
        peer_disks=peer_disks,
        directory=directory,
        adoption=adoption,
        verifier=verifier,
    )


def create_store(config: Config, arena: Arena) -> DramStore:
    """Create the block store that manages the KV blocks in an arena."""
    extent = None if config.store.extent == "auto" else parse_size(config.store.extent, key="store.extent")

    def copy(block: Block, slot: Reservation) -> None:
        arena.view(slot.offset, block.length)[:] = arena.view(block.offset, block.length)

    return DramStore(
        arena.capacity_bytes,
        extent_bytes=extent,
        copy=copy,
        evict=config.store.eviction != NONE,
        leases=LeaseLimits(
            ttl_max_s=HOLD_S,  # leases for peers are further limited by store.lease_ttl_ms
            leases_max=config.store.leases_max,
            bytes_per_holder_max=arena.capacity_bytes // 2,
        ),
    )
