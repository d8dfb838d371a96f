"""The shared storage tier, which reads and writes KV blocks in shared storage and announces them to peers.

Of the live nodes that use the storage, the node with the smallest ID is the leader. The leader enumerates the stored
blocks whenever they may have changed, and announces them to its peers. The leader also deletes blocks that are too old,
and evicts blocks when the storage exceeds its capacity. It is safe for two nodes to act as leader at once.

Any node can read a block directly from the storage. If the leader fails, the next leader enumerates and announces the
blocks again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import compress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pkv.agent.placement import TierPlacement
from p2pkv.agent.tiers.demotion import Demotion, Writers
from p2pkv.agent.tiers.promotion import CALL_THREADS, SHUTDOWN_TIMEOUT_S, TierTransport
from p2pkv.agent.tiers.shared_allowance import AllowanceRequests
from p2pkv.agent.tiers.shared_index import SharedAnnouncements
from p2pkv.agent.tiers.shared_misses import FEATURE as CURRENT
from p2pkv.agent.tiers.shared_misses import MissReports, RecentWrites
from p2pkv.agent.tiers.tier_order import TierOrder
from p2pkv.config import Shared as SharedSettings
from p2pkv.config import parse_size
from p2pkv.fetch.plan import IN_SHARED
from p2pkv.file_threads import FileThreads
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import PeerView
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys, pack_keys
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.backoff import PAUSE_S, TierHealth
from p2pkv.store.base import BlockRange
from p2pkv.store.dram import DramStore
from p2pkv.store.shared.blocks import ANNOUNCED_BLOCKS_MAX, SharedListing, SharedStore
from p2pkv.store.shared.changes import ChangeSignals, ListingSchedule
from p2pkv.store.shared.layouts import stored_layouts, stored_namespaces
from p2pkv.store.shared.objects import Rewritable
from p2pkv.store.shared.reader import SharedReader
from p2pkv.store.shared.urls import open_backend
from p2pkv.transport.io_workers import IoWorkers
from p2pkv.types import Layout, NodeId, Tier

log = logging.getLogger(__name__)

FEATURE: Final = "shared"
"""The feature flag advertised by nodes that use shared storage. Only these nodes can become the shared-storage leader.
"""
READ_ONLY: Final = "shared-read-only"
"""The additional feature flag of a node that writes no blocks to shared storage."""
LISTED: Final = "shared-listed:"
"""Prefix of the feature flag that a node advertises after it has enumerated the KV blocks in shared storage.

The node announces those blocks through its ownership log, the gossiped log of the blocks that it holds. The prefix is
followed by the log's sequence number after the announcement. The flag can reach a peer before the log entries do, so
the peer uses the number to tell when it has received all of the entries.
"""
SETTLE_TICKS_MAX: Final = 5
"""Maximum number of timer ticks to wait for the KV blocks found in shared storage to be announced to peers. After the
wait, the node advertises that its scan of the storage is complete. The wait ends early after a tick with no new
announcements.
"""
FEATURES: Final = [FEATURE, CURRENT]
MARK_S: Final = 10.0
MARK_S_MAX: Final = 300.0
"""Maximum interval in seconds between a node's updates of the change marker in shared storage. The marker tells the
leader node that the stored blocks have changed.

Each node's interval is ``MARK_S`` times the number of nodes, so that the cluster as a whole updates the marker about
every ``MARK_S`` seconds.

A node stops announcing its own writes after ``FORGET_S`` seconds. The interval must stay well below that time, so that
the leader can announce the new blocks first.
"""
RELIST_S: Final = 2.0
RELIST_FACTOR: Final = 10
"""Multiplier for the minimum delay between two scans of the KV blocks in shared storage.

A node can trigger an early scan by reporting a missing block or by using up its write quota. The early scan is delayed
by ``max(RELIST_S, RELIST_FACTOR * duration of the previous scan)`` seconds, counted from the end of the previous scan.
"""
READY_POLL_S: Final = 0.05
CHECK_INTERVAL_S: Final = 60.0
"""Maximum interval in seconds between the leader's checks of the shared storage for changes."""
CHECK_INTERVAL_S_MIN: Final = 2.0
"""Minimum interval in seconds between the leader node's checks of the shared storage for changes. The interval shrinks
to this value when the storage is filling up quickly.
"""
CHECKS_UNTIL_FULL: Final = 8
"""Number of times the leader node aims to check the shared storage before the storage is projected to be full. The
check interval is the projected time until full, divided by this number.

Between two checks, the nodes together may fill at most half of the free space.
"""
FORGET_S: Final = 600.0
"""Time in seconds after which a node stops announcing to peers the KV blocks that it wrote to shared storage. By then,
the leader node has found those blocks in the storage and announces them instead.
"""
ANNOUNCE_PAUSE_S: Final = 0.01
RENEW_SHARE: Final = 1 / 4
"""Share of ``shared.keep_hours`` after which a block in use is rewritten at the latest."""
REORDER_S: Final = 1.0
"""Minimum interval in seconds between updates of the timestamps of recently written or read prompts."""
WRITE_WAIT_S: Final = 10.0
"""Maximum time in seconds that a deletion waits for an in-flight write to shared storage. A write that finishes
after the deletion would restore the block.
"""

OnWriting = Callable[[Layout, list[bytes]], None]
OnRead = Callable[[int, Sequence[bytes]], None]


class Sharing(NamedTuple):
    """This node's view of the live nodes that use shared storage, including which node is the leader."""

    leader: int
    nodes: int
    listed: bool
    """Whether this node has received the full list of KV blocks in shared storage from a peer."""
    leader_listed: bool
    """Whether the shared-storage leader is a peer, and this node has received the leader's full list of the KV blocks
    in the storage.
    """


def sharing(network: PeerNetwork) -> Sharing:
    """Return the leader and the state of the live nodes that use the shared storage."""
    peers = network.live_with(FEATURE)
    cards = [network.card, *(peer.card for peer in peers)]
    leader = min(cards, key=lambda card: card.node)
    return Sharing(
        leader.node,
        len(cards),
        listed=any(map(_listing_received, peers)),
        leader_listed=any(_listing_received(peer) for peer in peers if peer.card is leader),
    )


def _listing_received(peer: PeerView) -> bool:
    numbers = (each.removeprefix(LISTED) for each in peer.card.features if each.startswith(LISTED))
    return any(number.isdecimal() and int(number) <= peer.seq for number in numbers)


class SharedTier:
    """The cache tier backed by shared storage. Implements :class:`~.tier_below.TierBelow` and runs on the event loop
    thread.

    The constructor does not access the storage.

    Args:
        state_dir: the agent's state directory. If the storage is a mounted file system, the mount is recorded in this
            directory.
        own_slot: this node's number in ``index``.
        on_changes: callback invoked when :meth:`take_changes` has new block index changes to publish.

    Raises:
        ConfigError: ``shared.url`` is not a supported storage URL.
    """

    tier = Tier.SHARED
    source = IN_SHARED

    def __init__(
        self,
        settings: SharedSettings,
        *,
        state_dir: Path | None,
        store: DramStore,
        arena: Arena,
        io: IoWorkers,
        index: PrefixIndex,
        own_slot: int,
        ownership: OwnershipLog,
        network: PeerNetwork,
        placement: TierPlacement,
        on_changes: Callable[[], None],
        on_clear: Callable[[tuple[str, int]], None],
        on_batch_written: Callable[[BlockRange], None],
    ) -> None:
        def present(namespace: int, keys: Sequence[bytes]) -> bytes:
            packed = index_keys(namespace, keys)
            indexed = index.holders(packed).flags(lambda holders: any(holder.tier == Tier.SHARED for holder in holders))
            # The index hides this node's announcement of a block for as long as the block is also in its memory.
            return (int.from_bytes(indexed) | int.from_bytes(announcements.has(packed))).to_bytes(len(keys))

        def is_new(namespace: int, key: bytes) -> bool:
            packed = index_keys(namespace, [key])
            if not self._knows_contents or announcements.has(packed)[0]:
                return False
            # The index shows only each node's fastest tier, so any peer that holds the block may have written it.
            return index.presence(packed).keys() <= {own_slot}

        def on_written(namespace: int, keys: Sequence[bytes]) -> None:
            announcements.wrote(index_keys(namespace, keys))
            self._recent.add(namespace, keys)

        def on_writing(namespace: int, key: bytes) -> None:
            layout = store.layout(namespace)
            if layout is not None:
                with contextlib.suppress(RuntimeError):  # the event loop has closed
                    for watcher in self._write_watchers:
                        self._loop.call_soon_threadsafe(watcher, layout, [key])

        def touch(namespace: int, keys: Sequence[bytes]) -> None:
            layout = store.layout(namespace)
            if layout is not None and layout.window_tokens:  # few of them exist, and each would cost a request
                keys = list(compress(keys, present(namespace, keys)))
            self.store.touch(namespace, keys)

        self._write_watchers: list[OnWriting] = []
        self._announcements = announcements = SharedAnnouncements()
        self._recent = RecentWrites(announcements.has)
        self._allowance = AllowanceRequests()
        self.capacity_bytes = parse_size(settings.capacity or "0", key="shared.capacity")
        self.threads = FileThreads("shared-call", CALL_THREADS)
        objects = open_backend(settings.url, state_dir)
        if settings.keep_hours and isinstance(objects, Rewritable):
            objects.renew_s = min(objects.renew_s, RENEW_SHARE * settings.keep_hours * 3600.0)
        self.read_only = settings.write == "none"
        self.store = SharedStore(
            objects,
            block_bytes=store.block_bytes,
            bounded=self.capacity_bytes > 0,
            read_only=self.read_only,
            present=present,
            is_new=is_new,
            threads=settings.threads,
            on_writing=on_writing,
            on_written=on_written,
            on_deleted=lambda namespace, keys: announcements.deleted(index_keys(namespace, keys)),
            on_missing=self._on_missing,
            may_renew=lambda: not self.demotion.suspended,
            is_fenced=store.is_fenced,
        )
        if self.read_only:
            order = None
        elif self.store.renewals is not None:
            order = TierOrder(
                placement.prompts, self.store.renewals.add, REORDER_S, store.layouts, beginnings_first=True
            )
        else:
            order = TierOrder(placement.prompts, touch, REORDER_S, store.layouts)
        self._read_watchers: list[OnRead] = [order.on_used] if order else []
        self._reader = SharedReader(self.store, arena.view(0, arena.capacity_bytes), settings.threads)
        self.transport = TierTransport(
            "shared",
            self.store,
            self._reader,
            io,
            on_clear=on_clear,
            on_read=self._on_read,
        )
        self.demotion = Demotion(
            store,
            arena,
            self.store,
            placement.writes_to(self.store, settings.write, capacity_bytes=self.capacity_bytes),
            stop_s=settings.stop_s,
            writers=Writers(self.store.write_concurrency.limits.blocks_max, self._write_limit),
            exact=False,
            order=order,
            on_written=on_batch_written,
        )
        self.leader: int | None = None
        """The node ID of the shared-storage leader, or None until this node has joined the cell."""
        self._network = network
        self._ownership = ownership
        self._listed = self._listed_in_metadata = False
        self._knows_contents = False  # whether a listing, by any node, has reached this node's index
        self._seq_by_tick: list[int] = []  # from the first listing until the node metadata announces it
        self._keep_s = settings.keep_hours * 3600.0
        self._on_changes = on_changes
        self._loop = asyncio.get_running_loop()
        self._misses = MissReports(self.store, network, index, self.on_vanished)
        self._schedule = ListingSchedule()
        self._marker_thread = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-marker")
        self._marking: asyncio.Future[None] | None = None
        self._check_task: asyncio.Task[None] | None = None
        self._joined = self._vanished = self._stopping = False
        self._check_at = self._mark_at = self._relist_at = self._probe_at = self._verify_at = 0.0
        self._last: tuple[float, int] | None = None  # when the last listing ended, and the bytes in use after it
        self._growth_rate = 0.0  # the storage's growth in bytes per second
        self._is_full = self._too_many = False

    @property
    def is_leader(self) -> bool:
        """Whether this node is the shared-storage leader."""
        return self.leader == self._network.card.node

    @property
    def health(self) -> list[TierHealth]:
        """The health of the shared storage, as a single-element list to match the disk tier's interface."""
        return [self.store.backoff.health]

    @property
    def paused(self) -> bool:
        """Whether the storage is out of use after consecutive errors."""
        return self.store.paused

    @property
    def is_full(self) -> bool:
        """Whether the latest scan of the shared storage found too little free space to accept new KV blocks. Only the
        leader node scans the storage, so the value is always False on other nodes.
        """
        return self.is_leader and self._is_full

    @property
    def has_too_many_blocks(self) -> bool:
        """Whether the latest scan of the shared storage found more KV blocks than the maximum number that can be
        announced to peers. Only the leader node scans the storage, so the value is always False on other nodes.
        """
        return self.is_leader and self._too_many

    def has(self, keys: bytes) -> bytes:
        """Return one flag per KV block, which is true if this node announces the block to its peers as present in
        shared storage. ``keys`` holds the blocks' 8-byte index keys, concatenated.
        """
        return self._announcements.has(keys)

    def can_read(self, chain: Chain) -> bytes:
        """Return the result of :meth:`has` for a chain."""
        return self.has(chain.keys)

    def take_changes(self) -> tuple[Sequence[int], Sequence[int], Sequence[int]]:
        """Return a bounded batch of the index keys that were removed and added since the last call."""
        return *self._announcements.take_changes(), ()

    async def join(self, timeout_s: float) -> None:
        """Join the shared-storage leader election. Then wait at most ``timeout_s`` seconds until this node or a peer
        has enumerated the KV blocks in the storage.
        """
        self._joined = True
        self.tick()
        until = time.monotonic() + timeout_s
        while not (self._listed or sharing(self._network).listed):
            if time.monotonic() >= until:
                log.warning(
                    "the shared storage was not scanned within %.0f s; its blocks are cache misses until it is",
                    timeout_s,
                )
                return
            await asyncio.sleep(READY_POLL_S)
        self._knows_contents = True

    def watch(self, on_writing: OnWriting, on_read: OnRead) -> None:
        """Register callbacks for the blocks whose writes begin, and for those that were read. Both run on the loop."""
        self._write_watchers.append(on_writing)
        self._read_watchers.append(on_read)

    def _write_limit(self, block_bytes: int) -> int:
        """Return how many blocks may be written at once. Writes yield to slow reads, for which engines are waiting."""
        writes = self.store.write_concurrency
        if self._reader.concurrency.is_congested:
            return writes.limits.blocks_min
        return writes.limit(block_bytes)

    def _on_read(self, namespace: int, keys: Sequence[bytes]) -> None:
        for watcher in self._read_watchers:
            watcher(namespace, keys)

    async def list_caches(self) -> tuple[set[int], list[Layout]]:
        """Return the storage's namespaces and layouts. After a failure, which is recorded, either may be empty."""
        namespaces: set[int] = set()
        layouts: list[Layout] = []
        try:
            namespaces = await self.threads.run(stored_namespaces, self.store.objects)
            layouts += await self.threads.run(stored_layouts, self.store.objects)
        except OSError as error:
            self.store.backoff.record_failure("list", error)
        return namespaces, layouts

    async def list_blocks(self, namespace: int, limit: int | None = None) -> list[bytes]:
        """Return the hashes of a namespace's blocks."""
        return await self.threads.run(self.store.keys, namespace, limit)

    async def erase(
        self, namespace: int, keys: Sequence[bytes], *, wait_s: float | None = None, is_listed: bool = False
    ) -> list[bytes]:
        """Delete blocks, including those that are being written, and return the hashes of those that existed."""
        await self.demotion.wait_for_writes(namespace, keys, WRITE_WAIT_S if wait_s is None else wait_s)
        delete = self.store.delete_listed if is_listed else self.store.delete
        return await self.threads.run(delete, namespace, keys)

    def report_deleted(self, namespace: int, keys: Iterable[bytes]) -> None:
        """Report blocks deleted from shared storage to the peers that announce them, so that those peers withdraw their
        announcements.
        """
        for key in keys:
            self._misses.add(namespace, key)
        self._misses.flush()

    def _on_missing(self, namespace: int, key: bytes) -> None:
        """Handle a block that a read did not find in shared storage, by notifying the nodes that announce the block.
        Called from the reader thread.
        """
        self._misses.add(namespace, key)
        if (
            self._check_task is not None or self._announcements.has(index_keys(namespace, [key]))[0]
        ):  # a listing may be stale
            self._vanished = True
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            self._loop.call_soon_threadsafe(self._misses.flush)

    def on_vanished(self) -> None:
        """Check this node's announcements soon, because blocks were deleted from the storage."""
        self._vanished = True
        self._on_changes()

    def tick(self) -> None:
        """Run periodic shared-storage maintenance. Called about once a second.

        When due, this method updates the marker that tells the leader node that the storage has changed. On the leader,
        it also rescans the stored KV blocks if necessary.
        """
        if not self._joined or self._stopping:
            return
        now, cell, kept = time.monotonic(), sharing(self._network), self.is_leader
        self._knows_contents = self._listed or cell.listed
        self.store.backoff.check_hangs()
        self._mark(now, cell.nodes)
        self._update_metadata()
        first, self.leader = self.leader is None, cell.leader
        if first or self.is_leader != kept:
            self._check_at = now if self.is_leader else now + FORGET_S
            self._schedule.invalidate()
            log.info("%s is the shared-storage leader", "this node" if self.is_leader else "another node")
        self._request_allowance(cell.leader, now)
        if self._check_task is not None:
            return
        if (
            not self.is_leader and self._listed and cell.leader_listed
        ):  # nothing keeps a former leader's listing current
            self._check_at = now
        if self.is_leader and self._vanished:  # blocks rarely vanish alone
            self._vanished = False
            self._schedule.invalidate()
            self._check_at = min(self._check_at, self._relist_at)
        if now >= self._check_at:
            self._check_at = now + (CHECK_INTERVAL_S if self.is_leader else FORGET_S)
            work = self._check(cell) if self.is_leader else self._forget()
        elif not self.is_leader and now >= self._probe_at and self.store.backoff.health.reads and not self.store.paused:
            self._probe_at = now + PAUSE_S
            work = self._probe()
        elif not self.is_leader and self._recent and (self._vanished or now >= self._verify_at):
            self._vanished, self._verify_at = False, now + CHECK_INTERVAL_S
            work = self._verify()
        else:
            return
        self._check_task = self._loop.create_task(work)
        self._check_task.add_done_callback(self._on_check_done)

    def _request_allowance(self, leader: int, now: float) -> None:
        """Ask the leader node to rescan the shared storage early if a write was rejected because this node has used up
        its write quota. The leader grants new write quotas after each scan.
        """
        refusal = self.store.take_rejected_write()
        if refusal and self._allowance.on_refused(refusal.note, self.store.counters.written_blocks, now):
            self._vanished = True
            if not self.is_leader:
                self._misses.request_listing(NodeId(leader), refusal.namespace, refusal.key)

    async def _verify(self) -> None:
        """Check this node's recent writes to shared storage, and stop announcing the blocks that no longer exist."""
        await self.threads.run(self._recent.verify, self.store)
        self._on_changes()

    def _mark(self, now: float, nodes: int) -> None:
        idle = self._marking is None or self._marking.done()
        if idle and self.store.changed and now >= self._mark_at and not self.store.backoff.writes_paused:
            self._mark_at = now + min(MARK_S * nodes, MARK_S_MAX)
            self._marking = self._loop.run_in_executor(self._marker_thread, self.store.mark_changed)

    async def _probe(self) -> None:
        """Probe the shared storage after read failures, to detect when the storage recovers. Without the probe, an idle
        node would perform no I/O and would never notice the recovery.
        """
        if await self.threads.run(self.store.read_signals, 0) is not None:
            self.store.backoff.record_success()

    def _update_metadata(self) -> None:
        """Update the node metadata flag that says this node has listed the shared storage and announced its blocks. New
        peers wait for this flag before they report ready.
        """
        if self._listed == self._listed_in_metadata:
            return
        card, seqs = self._network.card, self._seq_by_tick
        features = [each for each in card.features if not each.startswith(LISTED)]
        if self._listed:
            seqs.append(seq := self._ownership.seq)
            if seqs.count(seq) < 2 and len(seqs) < SETTLE_TICKS_MAX:
                return
            features.append(f"{LISTED}{seq}")
        seqs.clear()
        self._listed_in_metadata = self._listed
        self._network.set_card(msgspec.structs.replace(card, features=features))

    def _on_check_done(self, task: asyncio.Task[None]) -> None:
        self._check_task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("checking the shared storage failed: %r", error)

    async def _check(self, cell: Sharing) -> None:
        """Enumerate the KV blocks in shared storage, unless the storage is known to be unchanged since the previous
        scan.
        """
        began = time.monotonic()
        self._check_at = began + CHECK_INTERVAL_S_MIN  # if it fails
        if not self.store.paused and (signals := await self.threads.run(self.store.read_signals, cell.nodes)):
            if self._schedule.is_due(signals, began):
                await self._list(signals, began)
            else:
                self.store.backoff.record_success()
                self._announcements.begin()
                self._check_at = began + self._idle_check_s(began)
        self._listed = True

    def _idle_check_s(self, now: float) -> float:
        """Return the delay in seconds until the next check of the shared storage, after a check that found no change.

        The delay grows gradually instead of jumping to the maximum. Nodes signal their writes with some lag, so a
        storage that looks unchanged may already contain new blocks.
        """
        assert self._last is not None  # an unchanged storage has been listed
        return min(CHECK_INTERVAL_S, max(CHECK_INTERVAL_S_MIN, now - self._last[0]))

    async def _list(self, signals: ChangeSignals, began: float) -> None:
        self._announcements.begin()
        self._schedule.invalidate()
        nodes = signals.nodes
        try:
            found = await self.threads.run(self.store.list_and_evict, self.capacity_bytes, self._keep_s, nodes=nodes)
        except OSError as error:
            self.store.backoff.record_failure("list", error)
            return
        now = time.monotonic()
        self._check_at = now + self._next_check_s(found, now, took_s=now - began)
        self._relist_at = now + max(RELIST_S, RELIST_FACTOR * (now - began))
        self._schedule.on_listed(
            signals,
            now,
            blocks=found.blocks,
            noted_bytes=None if found.allowance_bytes is None else found.bytes,
            keep_s=self._keep_s,
            oldest_s=found.oldest_s,
        )
        self._warn_if_full(found, nodes)
        if (too_many := found.blocks > ANNOUNCED_BLOCKS_MAX) and not self._too_many:
            log.warning(
                "the shared storage has %d blocks, but only the %d most recently used are announced to the cell; "
                "lower shared.capacity, or use larger blocks",
                found.blocks,
                ANNOUNCED_BLOCKS_MAX,
            )
        self._too_many = too_many
        await self._announce(found.keys)

    def _next_check_s(self, found: SharedListing, now: float, took_s: float) -> float:
        """Return the seconds until the leader next checks the shared storage. The interval is chosen so that several
        checks happen before the storage fills up.
        """
        before, self._last = self._last, (now, found.bytes)
        if not self.capacity_bytes:
            return CHECK_INTERVAL_S
        least = max(CHECK_INTERVAL_S_MIN, took_s)
        if before is None:
            return least
        rate = max(1.0, found.bytes + found.evicted_bytes - before[1]) / max(0.001, now - before[0])
        self._growth_rate = max(
            rate, self._growth_rate / 4
        )  # decay slowly: writers that ran out of allowance will resume
        return max(
            least, min(CHECK_INTERVAL_S, (self.capacity_bytes - found.bytes) / self._growth_rate / CHECKS_UNTIL_FULL)
        )

    def _warn_if_full(self, found: SharedListing, nodes: int) -> None:
        """Log a warning when the shared storage has too little free space to grant each node a write quota. The warning
        is not repeated while the storage stays full.
        """
        if (full := found.allowance_bytes == 0) and not self._is_full:
            used, most = found.bytes >> 20, self.capacity_bytes >> 20
            log.warning(
                "the shared storage has no room for new blocks: %d MiB of %d MiB are used, and %d nodes write to it; "
                "raise shared.capacity, or delete files there that do not belong to p2pkv",
                used,
                most,
                nodes,
            )
        self._is_full = full

    async def _forget(self) -> None:
        """Withdraw this node's announcements of the KV blocks in shared storage. Blocks that this node has written
        since the previous call stay announced.
        """
        self._listed = False
        await self._announce(pack_keys(self._announcements.begin()))

    async def _announce(self, keys: bytes) -> None:
        """Replace the set of announced shared-storage keys with ``keys`` plus any keys written concurrently. The
        changes are published in batches to keep the event loop responsive.
        """
        self._announcements.adopt(await asyncio.to_thread(self._announcements.compare, keys))
        while self._announcements.waiting:
            self._on_changes()
            await asyncio.sleep(ANNOUNCE_PAUSE_S)

    async def flush(self) -> None:
        """Write the blocks in memory, most recently used first, until ``shared.stop_s`` expires. Then write no more."""
        self._stopping = True
        if self._check_task is not None:
            self._check_task.cancel()
        if self._announcements.waiting:  # the latest writes would otherwise be repeated
            self._on_changes()
        if self.store.renewals is not None:
            self.store.renewals.stop()
        self.store.end_quota_pause()  # the quota may have been renewed, and a paused tier is not flushed
        await self.demotion.stop()

    async def stop(self) -> None:
        """Flush, unless that is done, and close the storage."""
        await self.flush()
        if self.store.changed and not self.store.backoff.writes_paused:
            self._marking = self._loop.run_in_executor(self._marker_thread, self.store.mark_changed)
        await asyncio.gather(self.transport.stop(), self._misses.stop(), self._finish_marking())
        self.threads.close()
        await asyncio.to_thread(self.store.objects.close)

    async def _finish_marking(self) -> None:
        if self._marking is not None:
            await asyncio.wait([self._marking], timeout=SHUTDOWN_TIMEOUT_S)
        self._marker_thread.shutdown(wait=False, cancel_futures=True)
