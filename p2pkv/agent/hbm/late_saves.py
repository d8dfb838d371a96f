"""Late saves: while memory is short, the arena does not repeat what the GPUs hold.

A block is *resident* while it is in a page that its engine has not reported as expiring. The arena's copy of a resident
block is marked as borrowed, so it is evicted before any last copy. When the page expires, that mark is removed, or the
block is saved. A mistake here can only cause a miss, because every save is checked against the page's generation.

A stopping engine reports all its pages as expiring, in the order in which they are to be saved.
"""

from __future__ import annotations

import asyncio
import time
from array import array
from collections import Counter, defaultdict
from collections.abc import Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress
from operator import not_
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.hbm.pools import Pool, Pools
from p2pkv.agent.hbm.save_queue import DroppedSaves, SaveQueue
from p2pkv.agent.hbm.shortage import MemoryShortage
from p2pkv.agent.pool.claims import Claims
from p2pkv.agent.tiers.disk_copies import STAGED_HOLD_S
from p2pkv.agent.tiers.eviction import Eviction
from p2pkv.agent.tiers.quotas import Quotas
from p2pkv.errors import DeadlineExceeded, InvalidArgument
from p2pkv.fetch.plan import IN_PAGES
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
from p2pkv.store.base import slot_bytes_for
from p2pkv.store.eviction.advisor import HEADROOM_FRACTION
from p2pkv.wire.pages import UPDATE_PAGES_MAX, AttachPool, ExpirePages, PagesExpired, UpdatePages

SAVE_WAIT_S: Final = 2.0
"""Maximum time in seconds for which the response to a report waits for its saves."""
RETURN_S: Final = 1.0
"""Time in seconds within which an engine attaches again after a weight update. It normally takes 0.05 s."""
STOP_STALL_S: Final = 5.0
"""Time in seconds without progress after which a stopping engine no longer waits for its saves. The first report may
take 1.5 s to arrive, and one batch 1 s if the arena is not registered with the GPU.
"""
STOP_CHECK_INTERVAL_S: Final = 0.01


@dataclass(eq=False)
class _Engine:
    """An engine that can report its expiring pages."""

    pool: Pool
    queue: SaveQueue
    saves_late: bool = False
    has_saved_late: bool = False
    is_stopping: bool = False
    stop_pages: int = 0  # reported for the stop so far
    reviews: int = 0  # in progress
    expiring: set[int] = field(default_factory=set)

    @property
    def has_resident_pages(self) -> bool:
        return self.saves_late and len(self.expiring) < self.pool.blocks

    @property
    def has_unsaved_pages(self) -> bool:
        return self.has_resident_pages or bool(self.reviews or self.queue.backlog)


def _unpack(packed: bytes, pool: Pool) -> list[int]:
    pages = array("I")
    if len(packed) % pages.itemsize:
        raise InvalidArgument("the packed pages end within a value")
    pages.frombytes(packed)
    if max(pages, default=0) >= pool.spec.pages:
        raise InvalidArgument("the pool has no such page")
    return pages.tolist()


class LateSaves:
    """Decides when the pages of this node's engines are saved. Runs on the event loop thread.

    Attributes:
        expired_pages: the number of pages that engines have reported as expiring.
    """

    def __init__(
        self,
        pools: Pools,
        service: CacheService,
        eviction: Eviction,
        claims: Claims,
        shortage: MemoryShortage,
        quotas: Quotas,
        dropped: DroppedSaves,
    ) -> None:
        self.expired_pages = 0
        self._shortage = shortage
        self._quotas = quotas
        self._late_pages = service.blocks.late_pages
        self._pools = pools
        self._service = service
        self._store = service.store
        self._eviction = eviction
        self._claims = claims
        self._dropped = dropped
        self._engines: dict[Pool, _Engine] = {}

    @property
    def is_memory_short(self) -> bool:
        """Whether memory is short. Only the reports of connected engines keep the evidence up to date."""
        return bool(self._engines) and self._shortage.is_short

    def applies_to(self, pool: Pool) -> bool:
        """Return whether an engine's pages are now saved late."""
        return pool in self._engines and self._engines[pool].saves_late

    def added_bytes(self) -> int:
        """Return the size of the pages that add to the arena when memory is short."""
        engines = self._engines.values()
        return sum((engine.pool.spec.pages - len(engine.expiring)) * engine.pool.spec.page_bytes for engine in engines)

    def on_report(
        self, pool: Pool, queue: SaveQueue, report: ExpirePages
    ) -> PagesExpired | Coroutine[None, None, PagesExpired]:
        """Apply an engine's report, and return the response or a coroutine that produces it."""
        expiring = _unpack(report.expiring, pool)
        renewed = _unpack(report.renewed, pool)
        # A lower tier dwarfs the GPUs, and is written from the arena's own copies.
        if self._service.blocks.below or not self._store.evicts:
            return PagesExpired(is_short=False)
        if pool not in self._engines:
            self._engines[pool] = _Engine(pool, queue)
            if report.reporting:
                self._shortage.resume()
        self._shortage.update()

        engine = self._engines[pool]
        saves_late = report.reporting and self._wants_reports()
        has_switched = saves_late != engine.saves_late
        if has_switched:
            self._switch(engine, saves_late=saves_late)
        if saves_late:
            self.expired_pages += len(expiring)
            engine.expiring.difference_update(renewed)
            engine.expiring.update(expiring)
            self._mark_pages(pool, renewed)
            pages = expiring[::-1]  # vLLM reuses a prompt's pages from its end
            if report.for_stop:
                self._save_for_stop(engine, pages)
            else:
                self._save(engine, pages)
        if has_switched or expiring:
            return self._respond_when_saved(engine, has_switched=has_switched)
        return PagesExpired(self._wants_reports(), engine.is_stopping)

    def _save_for_stop(self, engine: _Engine, pages: Sequence[int]) -> None:
        """Save a stopping engine's next pages, except those that would evict its more recently used ones."""
        engine.is_stopping = True
        fitting_share = self._fitting_share(engine)
        fitting = len(pages)
        if fitting_share < 1:
            fitting = max(0, int(fitting_share * engine.pool.blocks) - engine.stop_pages)
        engine.stop_pages += len(pages)
        self._save(engine, pages[:fitting])
        self._dropped.add("no_space", self.on_lost(engine.pool, pages[fitting:]))

    def _fitting_share(self, engine: _Engine) -> float:
        """Return the share of the stopping engines' pages that fits into the arena and into this engine's quota."""
        bytes_by_tenant: Counter[str] = Counter()
        for other in self._engines.values():
            if other.is_stopping:
                slot_bytes = slot_bytes_for(other.pool.spec.page_bytes)
                bytes_by_tenant[self._tenant_of(other)] += other.pool.blocks * slot_bytes
        share = self._service.blocks.arena.capacity_bytes / max(1, bytes_by_tenant.total())
        tenant = self._tenant_of(engine)
        quota_bytes = self._quotas.limit(tenant)
        if quota_bytes is not None:
            share = min(share, quota_bytes / max(1, bytes_by_tenant[tenant]))
        return share * (1 - HEADROOM_FRACTION)

    def _tenant_of(self, engine: _Engine) -> str:
        layout = self._store.layout(engine.pool.spec.namespaces[0])
        return "" if layout is None else layout.tenant

    def _wants_reports(self) -> bool:
        return self._shortage.is_short and not self._service.state.draining

    def _switch(self, engine: _Engine, *, saves_late: bool) -> None:
        engine.saves_late = saves_late
        engine.has_saved_late |= saves_late
        engine.expiring.clear()
        self._update_late_pools()

    async def _respond_when_saved(self, engine: _Engine, *, has_switched: bool) -> PagesExpired:
        if has_switched:
            await self._review_pages(engine)
        await engine.queue.wait_until_saved(SAVE_WAIT_S)
        return PagesExpired(self._wants_reports(), engine.is_stopping)

    async def finish_saves(self, pool: Pool) -> None:
        """Ask a stopping engine to report all its pages, and wait until they are saved or the engine has disconnected.

        Raises:
            DeadlineExceeded: the saves make no progress, because the scheduler or a worker is stuck.
        """
        engine = self._engines.get(pool)
        if engine is None or not engine.has_saved_late:
            return
        engine.is_stopping = True
        handled_batches = engine.queue.handled_batches
        expiring_pages = len(engine.expiring)
        progressed_at = time.monotonic()
        while pool in self._engines and engine.has_unsaved_pages:
            # Pages that need no copy make no batch. Behind a backlog, further reports are no progress.
            has_skipped_pages = len(engine.expiring) != expiring_pages and not engine.queue.backlog
            if has_skipped_pages or engine.queue.handled_batches != handled_batches:
                progressed_at = time.monotonic()
            elif time.monotonic() - progressed_at > STOP_STALL_S:
                raise DeadlineExceeded("the saves of a stopping engine make no progress", seconds=STOP_STALL_S)
            handled_batches = engine.queue.handled_batches
            expiring_pages = len(engine.expiring)
            await asyncio.sleep(STOP_CHECK_INTERVAL_S)

    def would_lose_blocks(self, pool: Pool) -> bool:
        """Return whether an engine's pages may hold last copies whose saves were postponed."""
        return self.applies_to(pool) and self._engines[pool].has_unsaved_pages

    async def save_for_drain(self, timeout_s: float) -> None:
        """Save all last copies in the pages of a draining node, because a drain hands over what the arena holds."""
        engines = [engine for engine in self._engines.values() if engine.has_saved_late]
        for engine in engines:  # all at first, so that none relies on another's pages
            self._switch(engine, saves_late=False)
        await asyncio.gather(*(self._save_for_drain(engine, timeout_s) for engine in engines))

    async def _save_for_drain(self, engine: _Engine, timeout_s: float) -> None:
        engine.queue.serves_drain = True
        try:
            await self._review_pages(engine)
            await engine.queue.wait_until_saved(timeout_s)
        finally:
            engine.queue.serves_drain = False

    async def expire_all(self, pool: Pool) -> None:
        """Queue all last copies in an engine's pages for saving, because it is about to lose them."""
        engine = self._engines.get(pool)
        if engine is None or not engine.has_saved_late:
            return
        if engine.saves_late:
            engine.expiring.update(self._pools.table.filled_pages(pool.number))
        await self._review_pages(engine)  # the review at the end of a shortage may not have queued all pages yet

    async def _review_pages(self, engine: _Engine) -> None:
        """Apply the rule to all of an engine's pages, in steps that keep the event loop responsive."""
        engine.reviews += 1
        try:
            # A prompt's pages are filled from its beginning, so saves that run out of time still leave usable prefixes.
            pages = await self._pages_in_fill_order(engine.pool)
            for start in range(0, len(pages), UPDATE_PAGES_MAX):
                if engine.pool not in self._engines:
                    return
                part = pages[start : start + UPDATE_PAGES_MAX]
                self._mark_pages(engine.pool, part)
                self._save(engine, part)
                await asyncio.sleep(0)
        finally:
            engine.reviews -= 1

    async def _pages_in_fill_order(self, pool: Pool) -> list[int]:
        """List a pool's filled pages, oldest first. Sorting a million at once would block the event loop for 0.3 s."""
        pages = self._pools.table.filled_pages(pool.number) if pool in self._engines else []
        by_generation: defaultdict[int, list[int]] = defaultdict(list)
        for start in range(0, len(pages), UPDATE_PAGES_MAX):
            for page in pages[start : start + UPDATE_PAGES_MAX]:
                by_generation[pool.generations[page]].append(page)
            await asyncio.sleep(0)
        return list(chain.from_iterable(by_generation[generation] for generation in sorted(by_generation)))

    def before_update(self, pool: Pool, update: UpdatePages) -> None:
        """Handle the pages that an engine has reused, while their former blocks are still known."""
        if not self.applies_to(pool):
            return
        expiring = self._engines[pool].expiring
        reused = _unpack(update.emptied + update.pages, pool)
        unreported = [page for page in reused if page not in expiring]
        expiring.difference_update(reused)
        self._dropped.add("page_reused", self.on_lost(pool, unreported))

    def on_filled(self, blocks: Chain) -> None:
        """Handle new blocks in the pages of an engine that saves late."""
        self._mark_second_copies(blocks)

    def on_use(self, prompt: Chain) -> None:
        """Handle a prompt after the eviction policy has seen its lookup, which removes the marks of its blocks."""
        layout = self._store.layout(prompt.namespace)
        if layout is None or prompt.namespace not in self._claims.namespaces:
            return
        self._shortage.on_lookup(prompt, layout, self.added_bytes())
        self._mark_second_copies(prompt)

    def on_staged(self, blocks: Chain) -> None:
        """Handle blocks that were copied into the arena only for a peer to read them."""
        if blocks.namespace in self._claims.namespaces:
            asyncio.get_running_loop().call_later(STAGED_HOLD_S, self._mark_second_copies, blocks)

    def remove(self, pool: Pool) -> None:
        """Forget a disconnected engine."""
        self._engines.pop(pool, None)
        self._update_late_pools()

    def on_lost(self, pool: Pool, pages: Sequence[int]) -> int:
        """Keep the copies that the arena still has of lost pages, and return the number of the other last copies."""
        unsaved_blocks = 0
        for blocks in self._contents(pool, pages):
            needed = self._keep_last_copies(blocks)
            unsaved_blocks += self._store.present(needed.namespace, needed.hashes).count(0)
        return unsaved_blocks

    def on_engine_gone(self, pool: Pool, unsaved_blocks: int) -> None:
        """Count the blocks that a disconnected engine has not saved, and have their former homes keep their copies."""
        # A stopping agent disconnects its engines itself. They keep their pages for the next agent.
        if unsaved_blocks and not self._service.state.stopping:
            asyncio.get_running_loop().call_later(RETURN_S, self._count_unless_updated, pool.spec, unsaved_blocks)
            self._claims.on_pages_lost()

    def _count_unless_updated(self, gone: AttachPool, unsaved_blocks: int) -> None:
        has_new_weights = any(
            pool.spec.workers == gone.workers and pool.spec.namespaces != gone.namespaces for pool in self._pools.all
        )
        if not has_new_weights:
            self._dropped.add("engine_gone", unsaved_blocks)

    def _update_late_pools(self) -> None:
        late_pools = list(filter(self.applies_to, self._engines))
        self._late_pages.late_pools = [pool.number for pool in late_pools]
        self._claims.namespaces = {namespace for pool in late_pools for namespace in pool.groups}

    def _contents(self, pool: Pool, pages: Sequence[int]) -> Iterator[Chain]:
        hashes_by_group = self._pools.table.contents(pool.number, pages)
        for namespace, hashes in zip(pool.spec.namespaces, hashes_by_group, strict=True):
            blocks = self._late_pages.not_deleted(Chain.of(namespace, hashes))
            if blocks:
                yield blocks

    def _resident(self, blocks: Chain) -> Ranges:
        resident: set[int] = set()
        for pool, engine in self._engines.items():
            if not engine.saves_late or blocks.namespace not in pool.groups:
                continue
            for _, positions, pages, _ in self._pools.table.find([pool.number], blocks.namespace, blocks.hashes):
                stays = map(not_, map(engine.expiring.__contains__, pages))
                resident.update(compress(positions, stays))
        return Ranges.where(bytes(map(resident.__contains__, range(len(blocks)))))

    def _given_up(self, blocks: Chain) -> Ranges:
        """Return the indices of the blocks that the eviction policy no longer keeps, and that a peer still has."""
        advisor = self._eviction.pooled(blocks.namespace)
        untracked = Ranges() if advisor is None else Ranges.where(advisor.tracks(blocks), 0)
        if not untracked:
            return untracked
        runs = self._service.holders.sources(blocks)
        return untracked & Ranges.join(run for run, sources in runs if set(sources) - {IN_PAGES})

    def _mark_pages(self, pool: Pool, pages: Sequence[int]) -> None:
        for blocks in self._contents(pool, pages):
            self._mark_second_copies(blocks)

    def _mark_second_copies(self, blocks: Chain) -> None:
        """Have the other copies of resident blocks evicted first, in this arena and at their former homes."""
        resident = self._late_pages.not_deleted(blocks.pick(self._resident(blocks)))
        if resident:
            self._store.core.borrow(resident.namespace, resident.hashes)
            self._eviction.on_blocks_stored(resident.unpacked)  # so that the policy makes no room for them
            self._claims.on_resident(resident)

    def _keep_last_copies(self, blocks: Chain) -> Chain:
        """Return the blocks that neither a page nor a peer will keep, and take them out of the eviction queues."""
        kept_elsewhere = self._resident(blocks) | self._given_up(blocks)
        needed = blocks.pick(Ranges.span(0, len(blocks)) - kept_elsewhere)
        self._store.core.spare(needed.namespace, needed.hashes)
        return needed

    def _save(self, engine: _Engine, pages: Sequence[int]) -> None:
        for blocks in self._contents(engine.pool, pages):
            needed = self._keep_last_copies(blocks)
            engine.queue.add(needed.namespace, needed.hashes)
            self._eviction.schedule_step()  # to replace the victims that were taken back
