"""Handles engines' reports of expiring pages, and carries out what :mod:`p2pkv.agent.placement` decides.

A stopping engine reports all its pages as expiring, in the order in which they are to be saved.
"""

from __future__ import annotations

import asyncio
import time
from array import array
from collections import defaultdict
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.hbm.pools import Pool, Pools
from p2pkv.agent.hbm.save_queue import DroppedSaves, SaveQueue
from p2pkv.agent.placement import Lost, Placement
from p2pkv.agent.pool.claims import Claims
from p2pkv.agent.tiers.lower_tiers import LowerTiers
from p2pkv.errors import DeadlineExceeded, InvalidArgument
from p2pkv.fetch.plan import IN_PAGES, ON_DISK
from p2pkv.gossip.tasks import log_failure
from p2pkv.index.chain import Chain
from p2pkv.ranges import Ranges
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
RECHECK_S: Final = 60.0
"""Interval in seconds at which a node looks for resident blocks whose written copy is gone. Peers do not tell it."""


@dataclass(eq=False)
class _Engine:
    """An engine that can report its expiring pages."""

    pool: Pool
    queue: SaveQueue
    has_saved_late: bool = False
    is_stopping: bool = False
    reviews: int = 0  # in progress
    recheck_at: float = 0.0
    rechecking: asyncio.Task[None] | None = None


def _unpack(packed: bytes, pool: Pool) -> list[int]:
    pages = array("I")
    if len(packed) % pages.itemsize:
        raise InvalidArgument("the packed pages end within a value")
    pages.frombytes(packed)
    if max(pages, default=0) >= pool.spec.pages:
        raise InvalidArgument("the pool has no such page")
    return pages.tolist()


class LateSaves:
    """Follows the engines that can report their expiring pages. Runs on the event loop thread.

    Attributes:
        expired_pages: the number of pages that engines have reported as expiring.
    """

    def __init__(
        self,
        pools: Pools,
        service: CacheService,
        placement: Placement,
        lower: LowerTiers,
        claims: Claims,
        dropped: DroppedSaves,
    ) -> None:
        self.expired_pages = 0
        self._rules = placement.late_saves
        self._shortage = placement.shortage
        self._late_pages = placement.pages
        self._lower = lower
        self._pools = pools
        self._service = service
        self._store = service.store
        self._eviction = placement.eviction
        self._stop_order = placement.stop_order
        self._stop_saves = placement.stop_saves
        self._heads = placement.heads
        self._claims = claims
        self._dropped = dropped
        self._engines: dict[Pool, _Engine] = {}

    @property
    def is_memory_short(self) -> bool:
        """Whether memory is short. Only the reports of connected engines keep the evidence up to date."""
        return bool(self._engines) and self._shortage.is_short

    def applies_to(self, pool: Pool) -> bool:
        """Return whether an engine's pages are now saved late."""
        return self._late_pages.is_late(pool.number)

    def on_report(
        self, pool: Pool, queue: SaveQueue, report: ExpirePages
    ) -> PagesExpired | Coroutine[None, None, PagesExpired]:
        """Apply an engine's report, and return the response or a coroutine that produces it."""
        expiring = _unpack(report.expiring, pool)
        renewed = _unpack(report.renewed, pool)
        if not all(map(self._rules.is_possible, pool.spec.namespaces)):
            return PagesExpired(is_short=False)
        if pool not in self._engines:
            self._engines[pool] = _Engine(pool, queue)
            self._late_pages.on_first_report(pool.number)
            if report.reporting:
                self._shortage.resume()
        self._shortage.update()

        engine = self._engines[pool]
        saves_late = report.reporting and self._wants_reports()
        has_switched = saves_late != self.applies_to(pool)
        if has_switched:
            self._switch(engine, saves_late=saves_late)
        if saves_late:
            self.expired_pages += len(expiring)
            self._late_pages.on_report(pool.number, expiring, renewed)
            self._review(engine, renewed)
            pages = expiring[::-1]  # vLLM reuses a prompt's pages from its end
            if report.for_stop:
                engine.is_stopping = True
                self._queue(engine, self._stop_saves.on_report(pool, pages, report.in_use, self._held_by_others))
            else:
                self._save(engine, pages)
            self._recheck_if_due(engine)
        if has_switched or expiring:
            return self._respond_when_saved(engine, has_switched=has_switched)
        return self._response(engine)

    def _response(self, engine: _Engine) -> PagesExpired:
        unneeded = self._late_pages.take_unneeded(engine.pool.number)
        pages = array("I", unneeded)
        generations = array("Q", unneeded.values())
        return PagesExpired(self._wants_reports(), engine.is_stopping, pages.tobytes(), generations.tobytes())

    def _save_in_use(self, engine: _Engine, blocks: Chain) -> None:
        self._queue(engine, self._stop_saves.on_used(engine.pool, blocks, self._held_by_others))

    def select_for_save(self, blocks: Chain) -> Chain:
        """Return those of a queue's next blocks that are still to be saved, and count the last copies that are not."""
        blocks = self._late_pages.not_deleted(blocks)
        too_old = self._stop_order.before_save(blocks)
        if not too_old:
            return blocks
        self._dropped.add("no_space", self._rules.count_unsaved(blocks.pick(too_old)).entirely)
        return blocks.pick(Ranges.span(0, len(blocks)) - too_old)

    def _wants_reports(self) -> bool:
        return self._shortage.is_short and not self._service.state.draining

    def _switch(self, engine: _Engine, *, saves_late: bool) -> None:
        engine.has_saved_late |= saves_late
        engine.recheck_at = time.monotonic() + RECHECK_S
        self._late_pages.set_late(engine.pool.number, is_late=saves_late)

    def _has_unsaved_pages(self, engine: _Engine) -> bool:
        pool = engine.pool
        has_resident_pages = self.applies_to(pool) and self._late_pages.expiring_pages(pool.number) < pool.blocks
        return has_resident_pages or bool(engine.reviews or engine.queue.backlog)

    async def _respond_when_saved(self, engine: _Engine, *, has_switched: bool) -> PagesExpired:
        if has_switched:
            await self._review_pages(engine)
        await engine.queue.wait_until_saved(SAVE_WAIT_S)
        return self._response(engine)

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
        expiring_pages = self._late_pages.expiring_pages(pool.number)
        progressed_at = time.monotonic()
        while pool in self._engines and self._has_unsaved_pages(engine):
            # Pages that need no copy make no batch. Behind a backlog, further reports are no progress.
            has_reported = self._late_pages.expiring_pages(pool.number) != expiring_pages
            has_skipped_pages = has_reported and not engine.queue.backlog
            if has_skipped_pages or engine.queue.handled_batches != handled_batches:
                progressed_at = time.monotonic()
            elif time.monotonic() - progressed_at > STOP_STALL_S:
                raise DeadlineExceeded("the saves of a stopping engine make no progress", seconds=STOP_STALL_S)
            handled_batches = engine.queue.handled_batches
            expiring_pages = self._late_pages.expiring_pages(pool.number)
            await asyncio.sleep(STOP_CHECK_INTERVAL_S)

    def would_lose_blocks(self, pool: Pool) -> bool:
        """Return whether an engine's pages may hold last copies whose saves were postponed."""
        return self.applies_to(pool) and self._has_unsaved_pages(self._engines[pool])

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
        if self.applies_to(pool):
            self._late_pages.on_report(pool.number, self._pools.table.filled_pages(pool.number))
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
                self._review(engine, part)
                self._save(engine, part)
                await asyncio.sleep(0)
        finally:
            engine.reviews -= 1

    def _recheck_if_due(self, engine: _Engine) -> None:
        is_running = engine.rechecking is not None and not engine.rechecking.done()
        if self._lower and time.monotonic() >= engine.recheck_at and not is_running:
            engine.recheck_at = time.monotonic() + RECHECK_S
            engine.rechecking = asyncio.get_running_loop().create_task(self.recheck(engine.pool))
            engine.rechecking.add_done_callback(log_failure)

    async def recheck(self, pool: Pool) -> None:
        """Save and write those resident blocks again whose written copy is gone."""
        pages = self._pools.table.filled_pages(pool.number) if pool in self._engines else []
        for start in range(0, len(pages), UPDATE_PAGES_MAX):
            if pool not in self._engines:
                return
            for blocks in self._late_pages.contents(pool, pages[start : start + UPDATE_PAGES_MAX]):
                at_risk = self._rules.at_risk(blocks, self._eviction.pooled(blocks.namespace))
                self._on_resident(self._engines[pool], at_risk)
            await asyncio.sleep(0)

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
        unreported = self._late_pages.on_reused(pool.number, _unpack(update.emptied + update.pages, pool))
        self._dropped.add("page_reused", self.on_lost(pool, unreported).entirely)

    def on_filled(self, pool: Pool, blocks: Chain) -> None:
        """Handle new blocks in the pages of an engine that saves late."""
        engine = self._engines[pool]
        if engine.is_stopping:
            # A request may have been admitted after the engine listed its pages, with a hit that was old by then.
            for prompt in self._heads.prompts_of(blocks.namespace, blocks.hashes):
                self._save_in_use(engine, prompt)
            self._save_in_use(engine, blocks)
            return
        growing = self._dropped.growing(blocks)
        if growing:  # the engine cannot tell when their hashes will be replaced, so they expire at once
            self._save(engine, self._late_pages.expire(pool.number, growing))
        self._on_resident(engine, blocks)

    def on_prefix_hit(self, pool: Pool, namespace: int, hashes: Sequence[bytes]) -> None:
        """Handle a hit in those pages. A lower tier may take the blocks only now, or may have lost them."""
        engine = self._engines[pool]
        if engine.is_stopping:
            self._save_in_use(engine, Chain.of(namespace, hashes))
        elif self._lower:
            self._on_resident(engine, self._rules.at_risk(Chain.of(namespace, hashes)))

    def on_claimed(self, prompt: Chain) -> None:
        """Save and write what the former homes of a claimed prompt do not have on disk."""
        for pool, engine in self._engines.items():
            if self.applies_to(pool) and pool.holding(prompt.namespace, prompt.hashes[-1:]):
                self._on_resident(engine, prompt)
                return

    def on_saved(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Handle blocks that a background save has copied into the arena."""
        if hashes and self._late_pages.is_saved_late(namespace):
            blocks = Chain.of(namespace, hashes)
            self._stop_order.on_saved(blocks)
            resident = self._rules.review(blocks)
            self._lower.write_ahead(resident.unwritten)

    def remove(self, pool: Pool) -> None:
        """Forget a disconnected engine."""
        self._engines.pop(pool, None)
        self._stop_saves.forget(pool)

    def on_lost(self, pool: Pool, pages: Sequence[int]) -> Lost:
        """Keep the copies that the arena still has of lost pages. Return the numbers of the other last copies."""
        total = Lost()
        for blocks in self._late_pages.contents(pool, pages):
            total += self._rules.on_lost(blocks, self._eviction.pooled(blocks.namespace), self._held_by_others)
        return total

    def on_engine_gone(self, pool: Pool, lost: Lost) -> None:
        """Count the blocks that a disconnected engine has not saved, and have their former homes keep their copies."""
        # A stopping agent disconnects its engines itself. They keep their pages for the next agent.
        if lost.from_memory and not self._service.state.stopping:
            asyncio.get_running_loop().call_later(RETURN_S, self._count_unless_updated, pool.spec, lost.entirely)
            self._claims.on_pages_lost()

    def _count_unless_updated(self, gone: AttachPool, unsaved_blocks: int) -> None:
        has_new_weights = any(
            pool.spec.workers == gone.workers and pool.spec.namespaces != gone.namespaces for pool in self._pools.all
        )
        if not has_new_weights:
            self._dropped.add("engine_gone", unsaved_blocks)

    def _held_by_others(self, blocks: Chain) -> Ranges:
        runs = self._service.holders.sources(blocks)
        return Ranges.join(run for run, sources in runs if set(sources) - {IN_PAGES, ON_DISK})

    def _review(self, engine: _Engine, pages: Sequence[int]) -> None:
        for blocks in self._late_pages.contents(engine.pool, pages):
            self._on_resident(engine, blocks)

    def _on_resident(self, engine: _Engine, blocks: Chain) -> None:
        resident = self._rules.review(blocks)
        if resident.only_in_pages:
            self._eviction.on_blocks_stored(resident.only_in_pages.unpacked)  # so that it makes no room for them
        if resident.unwritten:
            engine.queue.add(blocks.namespace, resident.unwritten.hashes)
            self._lower.write_ahead(resident.unwritten)
        self._claims.on_resident(resident.blocks)

    def _save(self, engine: _Engine, pages: Sequence[int]) -> None:
        for blocks in self._late_pages.contents(engine.pool, pages):
            needed = self._rules.on_expiring(blocks, self._eviction.pooled(blocks.namespace), self._held_by_others)
            self._queue(engine, [needed])

    def _queue(self, engine: _Engine, saves: Sequence[Chain]) -> None:
        for blocks in saves:
            engine.queue.add(blocks.namespace, blocks.hashes)
            self._eviction.schedule_step()  # to replace the victims that were taken back
