"""Drains a node before shutdown. The node stops storing new KV blocks, and replicates to peers the hot blocks that
exist nowhere else.

The node keeps serving engines and peers until it is stopped. It offers blocks to peers with REPLICATE requests, most
recently used first. Blocks in the arena are offered before blocks on disk. Peers fetch the accepted blocks in the
background, and the node watches the block index to see which transfers have completed. Finally, the agent counts the
blocks in each storage tier that still exist only on this node.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.ops.drain_copies import STEP_BLOCKS, OtherCopies
from p2pkv.agent.ops.types import DrainRequest, DrainState
from p2pkv.agent.prefetch.hot_keys import FEATURE, HotKeysServer, next_page
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.state import NodeState
from p2pkv.errors import Busy, InvalidArgument
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.types import Layout, mix64
from p2pkv.wire.engine import Warm
from p2pkv.wire.peer import HOT_MAX

log = logging.getLogger(__name__)

TOP_SHARE: Final = 0.25
"""Default amount of KV data that a draining node copies to peers, as a fraction of its arena size.

Only the most recently used blocks are copied. Copying colder blocks would evict more valuable blocks from the peers'
caches.
"""
OFFER_BYTES: Final = 1 << 30
PENDING_BYTES: Final = 4 << 30
"""Maximum number of bytes that one peer may have accepted from a draining node but not yet fetched.

A completed transfer appears in the block index only after about 0.3 s. The limit equals a few seconds of transfer on a
fast link, so the peer does not run out of work during that delay.
"""
PENDING_BLOCKS: Final = 2 * HOT_MAX
"""Maximum number of KV blocks that one peer may have accepted from a draining node but not yet fetched. The limit
bounds the cost of polling the block index for their arrival.
"""
PEERS_MAX: Final = 16
"""Maximum number of peers that receive a draining node's KV blocks concurrently. A peer that runs out of space is
replaced by another peer.
"""
POLL_INTERVAL_S: Final = 0.1
STALL_S: Final = 10.0
"""Stall timeout in seconds for a node drain. The drain is considered stalled if no peer has received a KV block for
this long.
"""
RESTARTS_MAX: Final = 8
"""Maximum number of times that a drain restarts its scan of the most recently used KV blocks. The scan restarts when
the block at its cursor has been evicted.
"""
PASSES_MAX: Final = 3
"""Maximum number of passes in which a draining node copies its KV blocks to peers.

A pass skips blocks that already have a copy elsewhere. Another pass is needed if those copies become unreliable,
because the peer that holds them starts draining or because shared storage fails.
"""
COUNT_S: Final = 5.0
"""Timeout in seconds for counting the KV blocks that exist only on this node at the end of a drain. It is sufficient
for a few million blocks.
"""
COMPLETE: Final = "peers have all hot blocks"

_Pages = Callable[[int, bytes], Awaitable[list[bytes]]]
"""Async callback that lists a namespace's KV blocks in the arena or on one disk, most recently used first. It takes the
namespace and the last block hash of the previous batch, and returns the next batch of block hashes.
"""


@dataclass
class _DrainProgress:
    """The progress of one drain."""

    top_bytes: int
    began_at: float
    copies: OtherCopies
    ended_at: float | None = None
    why: str = ""
    asked: int = 0
    came: int = 0
    came_bytes: int = 0
    elsewhere: int = 0
    refused: int = 0
    progress_at: float = 0.0
    """Monotonic time at which a peer last accepted or finished fetching KV blocks during the drain."""
    pending: dict[int, list[tuple[int, list[bytes]]]] = field(default_factory=dict)
    """The KV blocks that each peer has accepted during the drain but not yet fetched, as (namespace, keys) pairs."""
    accepted: dict[int, set[bytes]] = field(default_factory=dict)
    """The KV blocks that peers have accepted in any pass, by namespace."""
    full: set[int] = field(default_factory=set)
    budget_bytes: int = 0
    """Number of bytes that may still be offered to peers in the current drain pass, out of the ``top_bytes`` limit."""
    seen: set[tuple[int, bytes]] = field(default_factory=set)
    left_behind: Counter[str] = field(default_factory=Counter)


class Drain:
    """Runs this node's drain and reports its progress. Runs on the event loop's thread.

    Args:
        withdraw: callback that tells peers to keep the copies that they have borrowed from this node.
    """

    def __init__(
        self,
        *,
        state: NodeState,
        service: CacheService,
        network: PeerNetwork,
        hot: HotKeysServer,
        prefetcher: Prefetcher,
        warmup: WarmUp,
        withdraw: Callable[[], Awaitable[None]],
        retention: Retention,
    ) -> None:
        self._retention = retention
        self._withdraw = withdraw
        self._state = state
        self._service = service
        self._network = network
        self._hot = hot
        self._prefetcher = prefetcher
        self._warmup = warmup
        self._run: _DrainProgress | None = None
        self._task: asyncio.Task[None] | None = None

    async def stop(self) -> None:
        """Cancel the drain task, if any, and wait for it to end."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def apply(self, request: DrainRequest) -> DrainState:
        """Start draining this node, or cancel the drain if ``request.undo`` is true. Return the drain's state.

        If a drain has already started, a repeated request does not change its options.

        Raises:
            Busy: the agent is shutting down.
        """
        if self._state.stopping:
            raise Busy("the agent is shutting down", hint="Retry after it has restarted.")
        if request.undo:
            self._undo()
        elif self._run is None:
            capacity = self._service.store.stats().capacity_bytes
            top_bytes = int(TOP_SHARE * capacity) if request.top_bytes is None else request.top_bytes
            self._run = _DrainProgress(top_bytes, time.monotonic(), OtherCopies(self._service, self._network))
            self._state.begin_drain()
            self._warmup.warm(Warm(0, 0, stop=True))
            self._task = asyncio.get_running_loop().create_task(self._drain(self._run, request.within_s))
        return self.progress()

    async def hand_over(self, within_s: float) -> None:
        """Start draining this node unless a drain has already started, and wait up to ``within_s`` seconds for the
        drain to finish.
        """
        self.apply(DrainRequest(within_s=within_s))
        assert self._task is not None
        await asyncio.wait([self._task], timeout=within_s + POLL_INTERVAL_S)  # the task has its own timeout

    def progress(self) -> DrainState:
        """Return the drain's current progress."""
        run = self._run
        if run is None:
            return DrainState(state="no", can_go=False, why="this node is not being drained", took_s=0.0)
        done = run.ended_at is not None
        return DrainState(
            state="done" if done else "handing over",
            can_go=done,
            why=run.why,
            took_s=round((run.ended_at or time.monotonic()) - run.began_at, 3),
            asked=run.asked,
            came=run.came,
            came_bytes=run.came_bytes,
            elsewhere=run.elsewhere,
            refused=run.refused,
            left_behind=dict(+run.left_behind) if done else {},
            leases_left=self._retention.leases_left() if done else 0,
        )

    def _undo(self) -> None:
        if self._run is not None:
            assert self._task is not None
            self._task.cancel()
            self._run = None
            self._state.undo_drain()
            self._retention.undo_hand_over()

    async def _drain(self, run: _DrainProgress, within_s: float) -> None:
        try:
            async with asyncio.timeout(within_s):
                run.why = await self._hand_over(run)
        except TimeoutError:
            self._update_pending(run)
            run.why = "timed out before peers had fetched all blocks"
        except Exception as error:  # whatever the cause, the drain must finish so that callers stop waiting
            run.why = f"internal error: {error!r}"
            log.exception("drain failed while handing blocks over to peers")
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COUNT_S):
                    await run.copies.count_left_behind(run.left_behind)
                    await self._recount(run)
        finally:
            run.ended_at = time.monotonic()
        left = ", ".join(f"{blocks} in {tier}" for tier, blocks in (+run.left_behind).items()) or "none"
        log.info(
            "drained: peers took %d of %d blocks: %s; blocks left without another copy: %s; retention leases left: %d",
            run.came,
            run.asked,
            run.why,
            left,
            self._retention.leases_left(),
        )

    async def _recount(self, run: _DrainProgress) -> None:
        """Count each accepted block once, and as handed over only if it still has another copy."""
        came = came_bytes = 0
        for namespace, accepted in run.accepted.items():
            keys = list(accepted)
            for first in range(0, len(keys), STEP_BLOCKS):
                batch = keys[first : first + STEP_BLOCKS]
                kept = len(batch) - len(run.copies.without_copy(namespace, batch))
                came += kept
                came_bytes += kept * self._service.store.block_bytes(namespace)
                await asyncio.sleep(0)
        run.asked, run.came, run.came_bytes = sum(map(len, run.accepted.values())), came, came_bytes
        if run.came < run.asked and run.why == COMPLETE:
            run.why = "peers did not keep all blocks that they had fetched"

    async def _hand_over(self, run: _DrainProgress) -> str:
        """Hand this draining node's hot KV blocks over to peers, and return a message that explains why the hand-over
        ended.
        """
        await self._withdraw()
        if not run.top_bytes:
            return "no blocks were to be handed over"
        await self._retention.hand_over()
        await run.copies.check_shared()
        for _ in range(PASSES_MAX):
            why = await self._hand_over_tiers(run)
            if not await run.copies.recheck():
                break
        return why

    async def _hand_over_tiers(self, run: _DrainProgress) -> str:
        """Offer peers the KV blocks in the arena, then the blocks on disk. Return a message that explains why the
        hand-over ended.

        Disk blocks are offered only after peers have fetched the arena's blocks. Disk reads are staged in the arena,
        and could otherwise evict blocks that have not been fetched yet.
        """
        run.budget_bytes, run.elsewhere, run.refused = run.top_bytes, 0, 0
        run.seen.clear()
        run.pending.clear()  # stalled offers of an earlier pass would end this one at once
        disk = self._service.blocks.disk
        disks: list[_Pages] = [partial(next_page, each) for each in disk.store.all if not each.paused] if disk else []
        arena: list[_Pages] = [self._hot.page]
        for stores in (arena, disks):
            offers = await self._list_offers(run, stores)
            for n, (layout, keys) in enumerate(offers):
                if not await self._offer(run, layout, keys):
                    run.refused += sum(len(others) for _, others in offers[n + 1 :])
                    await self._wait_for_pending(run)
                    return "no peer accepts more blocks" if run.asked else "no peer accepts blocks"
            await self._wait_for_pending(run)
            if run.pending:
                return "peers stalled before fetching all accepted blocks"
        return COMPLETE

    async def _list_offers(self, run: _DrainProgress, stores: list[_Pages]) -> list[tuple[Layout, list[bytes]]]:
        """Return batches of the most recently used KV blocks that exist only on this node, to be offered to peers
        during a drain.

        Blocks whose KV-cache layout is in use by a running engine come first. The whole list is built before any block
        is offered, because serving a block to a peer changes the LRU order.
        """
        restarts = 0
        offers: list[tuple[Layout, list[bytes]]] = []
        active, later = deque[tuple[Layout, _Pages, bytes]](), deque[tuple[Layout, _Pages, bytes]]()
        for layout in self._service.store.layouts():
            queue = active if layout in self._service.blocks.layouts.in_use else later
            queue.extend((layout, pages, b"") for pages in stores)
        while (active or later) and run.budget_bytes > 0:
            await asyncio.sleep(0)  # reading a page may not yield to the event loop
            if not active:
                active, later = later, active
            layout, pages, after = active.popleft()
            namespace = layout.namespace
            try:
                page = await pages(namespace, after)
            except (Busy, InvalidArgument):
                restarts += 1
                if restarts <= RESTARTS_MAX:
                    active.append((layout, pages, b""))
                continue
            if not page:
                continue
            new = [key for key in page if (namespace, key) not in run.seen]
            run.seen.update((namespace, key) for key in new)
            unique = await run.copies.verified_without_copy(namespace, new)
            run.elsewhere += len(new) - len(unique)
            unique = unique[: -(-run.budget_bytes // layout.block_bytes)]
            run.budget_bytes -= len(unique) * layout.block_bytes
            step = max(1, min(HOT_MAX, OFFER_BYTES // layout.block_bytes))
            offers += [(layout, unique[first : first + step]) for first in range(0, len(unique), step)]
            active.append((layout, pages, page[-1]))
        return offers

    async def _offer(self, run: _DrainProgress, layout: Layout, keys: list[bytes]) -> bool:
        """Offer KV blocks to peers until every block has been accepted. Return False if some blocks remain that no peer
        accepts.
        """
        namespace = layout.namespace
        while keys:
            peer = await self._next_peer(run, namespace)
            if peer is None:
                run.refused += len(keys)
                return False
            present, started, _ = await self._prefetcher.propose(peer, namespace, keys, leaving=True)
            run.asked += present + started
            if present + started:
                run.copies.accepted_by(peer)
            if present and present + started < len(keys):
                keys = await self._not_taken(run, layout, peer, keys, present + started)
                continue
            taken, keys = keys[: present + started], keys[present + started :]
            if taken:
                run.accepted.setdefault(namespace, set()).update(taken)
                run.pending.setdefault(peer, []).append((namespace, taken))
                run.progress_at = time.monotonic()
            elif not run.pending.get(peer):
                run.full.add(peer)
            if keys:
                await asyncio.sleep(POLL_INTERVAL_S)
        return True

    async def _not_taken(
        self, run: _DrainProgress, layout: Layout, peer: int, keys: list[bytes], taken: int
    ) -> list[bytes]:
        """Return the KV blocks that a peer did not accept from a replication request.

        The peer reports only how many blocks it accepted. To identify them, this method polls the block index and
        watches which blocks appear on other nodes.
        """
        left, progress_at = keys, time.monotonic()
        while len(keys) - len(left) < taken and time.monotonic() - progress_at < STALL_S:
            await asyncio.sleep(POLL_INTERVAL_S)
            unique = run.copies.without_copy(layout.namespace, left)
            if came := len(left) - len(unique):
                run.accepted.setdefault(layout.namespace, set()).update(set(left).difference(unique))
                run.came += came
                run.came_bytes += came * layout.block_bytes
                left, progress_at = unique, time.monotonic()
        if len(left) == len(keys):
            run.full.add(peer)
        run.progress_at = time.monotonic()
        return left

    async def _next_peer(self, run: _DrainProgress, namespace: int) -> int | None:
        """Wait until the least loaded peer can accept more KV blocks, and return its id. Return None if all peers are
        full or the transfers have stalled.
        """
        while True:
            await self._poll_pending(run)
            peers = self._peers(run, namespace)
            if not peers or (run.pending and time.monotonic() - run.progress_at > STALL_S):
                return None
            blocks, size, least = min((*self._pending(run, node), node) for node in peers)
            if blocks < PENDING_BLOCKS and size < PENDING_BYTES:
                return least
            await asyncio.sleep(POLL_INTERVAL_S)

    def _peers(self, run: _DrainProgress, namespace: int) -> list[int]:
        """Return the peers to which a draining node offers a namespace's KV blocks. Peers that already advertise the
        namespace's layout are preferred.
        """
        eligible = [
            peer
            for peer in self._network.peers()
            if peer.alive and FEATURE in peer.card.features and int(peer.node) not in run.full
        ]
        preferred = [peer for peer in eligible if any(layout.namespace == namespace for layout in peer.card.layouts)]
        nodes = [int(peer.node) for peer in preferred or eligible]
        return sorted(nodes, key=lambda node: mix64(node ^ self._service.node))[:PEERS_MAX]

    def _pending(self, run: _DrainProgress, node: int) -> tuple[int, int]:
        """Return the number and total size in bytes of the KV blocks that a peer has accepted from this draining node
        but not yet fetched.
        """
        block_bytes, offers = self._service.store.block_bytes, run.pending.get(node, ())
        return sum(len(keys) for _, keys in offers), sum(len(keys) * block_bytes(each) for each, keys in offers)

    async def _wait_for_pending(self, run: _DrainProgress) -> None:
        """Wait until peers have fetched all accepted blocks, or the hand-over stalls."""
        while run.pending and time.monotonic() - run.progress_at < STALL_S:
            await self._poll_pending(run)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll_pending(self, run: _DrainProgress) -> None:
        """Update the drain's progress, after asking the peers whose new blocks the block index does not show."""
        await asyncio.gather(*(run.copies.confirm(peer, offers) for peer, offers in run.pending.items()))
        self._update_pending(run)

    def _update_pending(self, run: _DrainProgress) -> None:
        """Update the drain's progress: KV blocks that the block index now shows on other nodes are no longer
        pending."""
        service = self._service
        for peer, offers in list(run.pending.items()):
            left = []
            for namespace, keys in offers:
                missing = run.copies.without_copy(namespace, keys)
                if came := len(keys) - len(missing):
                    run.came += came
                    run.came_bytes += came * service.store.block_bytes(namespace)
                    run.progress_at = time.monotonic()
                if missing:
                    left.append((namespace, missing))
            if left:
                run.pending[peer] = left
            else:
                del run.pending[peer]
