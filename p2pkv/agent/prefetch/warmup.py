"""Warm-up: fill a new node's free memory with the blocks that its peers used most recently."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import compress, repeat
from operator import eq
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.placement import Arrival
from p2pkv.agent.prefetch.hot_keys import HotKeysClient
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.agent.prefetch.warm_plan import plan_warm_up
from p2pkv.agent.tiers.intake import Intake
from p2pkv.errors import Busy, P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import is_replaced, layouts_in_use
from p2pkv.index.siblings import siblings_of
from p2pkv.query.shards import lookup_only
from p2pkv.types import DEFAULT_TENANT, Layout
from p2pkv.wire.engine import Warm, Warming

log = logging.getLogger(__name__)

SEEN_MAX: Final = 1 << 20
"""Maximum number of KV blocks that one cache warm-up considers for fetching."""
STEP_S: Final = 0.1
"""Target time in seconds between two updates of the progress. One step still arrives after a warm-up was stopped."""
STEP_BYTES_MIN: Final = 32 << 20
STEP_TIMEOUT_S: Final = 30.0
NO_FREE_MEMORY: Final = "there is no free memory left"


@dataclass
class _Progress:
    """The progress of one cache warm-up, which fetches the KV blocks that peers used most recently."""

    top_bytes: int
    began_at: float
    any_tenant: bool
    """Whether the node had no tenants when the warm-up began, so that it takes those of its peers."""
    ended_at: float | None = None
    step_bytes: int = 0
    """The bytes that arrive in :data:`STEP_S` at the previous step's rate."""
    peers: int = 0
    seen_bytes: int = 0
    present: int = 0
    pulled: int = 0
    failed: int = 0
    bytes_pulled: int = 0
    complete: bool = False
    reason: str = ""
    full_tenants: set[str] = field(default_factory=set)
    adopted_layouts: set[Layout] = field(default_factory=set)
    skipped_layouts: dict[Layout, str] = field(default_factory=dict)
    """The peers' KV-cache layouts that this node cannot store, each mapped to an error message."""


class WarmUp:
    """Warms up this node's cache by fetching the KV blocks that peers used most recently. Runs on the event loop
    thread, and allows one warm-up at a time.

    Args:
        usable: a function that takes a peer's node ID and returns True if the peer may be queried, meaning that its
            circuit breaker is closed.
    """

    def __init__(
        self,
        service: CacheService,
        network: PeerNetwork,
        prefetcher: Prefetcher,
        intake: Intake,
        *,
        usable: Callable[[int], bool],
    ) -> None:
        self._service = service
        self._network = network
        self._prefetcher = prefetcher
        self._intake = intake
        self._admission = intake.admission
        self._usable = usable
        self._run: _Progress | None = None
        self._warming: asyncio.Task[None] | None = None

    async def stop(self) -> None:
        """Cancel the warm-up in progress, if any."""
        if self._warming is not None:
            self._warming.cancel()
            await asyncio.gather(self._warming, return_exceptions=True)

    def warm(self, request: Warm) -> Warming:
        """Start or stop a warm-up according to ``request``, and return the warm-up's progress."""
        running = self._warming is not None and not self._warming.done()
        if request.stop and running:
            assert self._warming is not None and self._run is not None
            self._warming.cancel()
            self._run.reason, self._run.ended_at = "it was stopped", time.monotonic()
            running = False
        elif request.top_bytes:
            if running:
                raise Busy("this node is already warming up", hint="Wait for the warm-up to end, or stop it first.")
            self._admission.check_open()
            self._run = _Progress(request.top_bytes, time.monotonic(), self._service.blocks.layouts.unassigned)
            self._warming = asyncio.get_running_loop().create_task(self._warm(self._run, request.deadline_ms / 1000))
            running = True
        return self._status(running)

    def _status(self, running: bool) -> Warming:
        run = self._run
        if run is None:
            return Warming(False, False, 0, 0, 0, 0, 0, 0, 0, 0, "no warm-up has run")
        took_s = (time.monotonic() if run.ended_at is None else run.ended_at) - run.began_at
        counts = (run.present, run.pulled, run.failed, run.bytes_pulled)
        return Warming(
            running, run.complete, run.peers, run.top_bytes, run.seen_bytes, *counts, int(took_s * 1000), run.reason
        )

    async def _warm(self, run: _Progress, deadline_s: float) -> None:
        try:
            async with asyncio.timeout(deadline_s):
                run.reason = await self._warm_until(run)
                run.complete = bool(run.adopted_layouts) or not run.skipped_layouts
        except TimeoutError:
            run.reason = "the time limit was reached"
        except P2PKVError as error:
            run.reason = error.message
        except Exception as error:
            run.reason = f"internal error: {error!r}"
            log.exception("warm-up failed")
        finally:
            run.ended_at = time.monotonic()
            if run.full_tenants:
                run.reason += f"; store.quotas is used up for {', '.join(sorted(run.full_tenants)[:3])}"
            if run.skipped_layouts:
                first = next(iter(run.skipped_layouts.values()))
                run.reason += f"; {len(run.skipped_layouts)} of the peers' layouts cannot be kept here: {first}"
        log.info("warm-up ended with %d blocks fetched and %d already present: %s", run.pulled, run.present, run.reason)

    async def _warm_until(self, run: _Progress) -> str:
        """List and fetch the peers' most recently used blocks. Return the reason why the warm-up ended."""
        in_use = self._service.blocks.layouts.in_use
        cards = [peer.card for peer in self._network.peers() if peer.alive]
        remote = lookup_only(in_use, (card.layouts for card in cards))
        own = {layout for layout in in_use if layout not in remote or self._service.store.count(layout.namespace)}
        at_peers = {layout for card in cards for layout in layouts_in_use(card)}
        listings = [
            (layout, HotKeysClient(self._network, layout.namespace, self._usable, self._service.node))
            for layout in self._prefetcher.peer_layouts()
            if (layout in own if in_use else not is_replaced(layout, at_peers))
        ]
        listings = [(layout, peers) for layout, peers in listings if peers.peer_count]
        if not listings:
            return "no peer has blocks that this node's engines use" if in_use else "no peer has any blocks"
        run.peers = max(peers.peer_count for _, peers in listings)
        pages, reason = await self._list(run, listings)
        unannounced = {layout: peers.unannounced for layout, peers in listings}
        for layout, page in pages:
            for node in set(listed_by := list(map(unannounced[layout].get, page))):
                if node is not None:
                    listed = compress(page, map(eq, listed_by, repeat(node)))
                    self._service.holders.expect(node, layout.namespace, list(listed))
            if not await self._warm_page(run, layout, page):
                return NO_FREE_MEMORY
        return reason

    async def _list(
        self, run: _Progress, listings: list[tuple[Layout, HotKeysClient]]
    ) -> tuple[list[tuple[Layout, list[bytes]]], str]:
        """Query peers for the hashes of their most recently used KV blocks. Return the result pages, and a message that
        explains why pagination ended.

        All pages are collected before any block is fetched. Fetching a block moves the block to the front of the peer's
        LRU order, which would restart the pagination.
        """
        capacity_bytes = self._service.store.stats().capacity_bytes
        budget_bytes = min(run.top_bytes, capacity_bytes)
        listed: dict[Layout, dict[bytes, None]] = {layout: {} for layout, _ in listings}
        reason = "peers have no more blocks in memory; disks and shared storage are read on demand"
        lead_bytes = 0  # a page of a windowed group can span far more prompts than the budget does
        while listings and lead_bytes < budget_bytes:
            if sum(map(len, listed.values())) > SEEN_MAX:
                reason = "the limit of blocks per warm-up was reached"
                break
            listings = [(layout, peers) for layout, peers in listings if peers.left and self._adopt(run, layout)]
            for layout, peers in listings:
                leads = siblings_of(layout.namespace, listed).leads
                lead_tokens = max(lane.block_tokens for lane in leads.values())
                known = len(listed[layout])
                for _ in range(-(-lead_tokens // layout.block_tokens)):  # smaller blocks need more pages to keep up
                    listed[layout] |= dict.fromkeys(await peers.page())
                if layout.namespace in leads:
                    lead_bytes += (len(listed[layout]) - known) * layout.block_bytes
        if sum(len(hashes) * layout.block_bytes for layout, hashes in listed.items()) >= budget_bytes:
            reason = "the requested size was reached" if run.top_bytes <= capacity_bytes else NO_FREE_MEMORY
        in_order = {layout: list(hashes) for layout, hashes in listed.items()}
        return await asyncio.to_thread(plan_warm_up, in_order, budget_bytes), reason

    def _adopt(self, run: _Progress, layout: Layout) -> bool:
        """Register a peer's layout on this node. Return False if this node cannot store its blocks."""
        try:
            if run.any_tenant:
                self._service.blocks.layouts.adopt(layout)
            self._admission.accept(layout)
        except P2PKVError as error:
            run.skipped_layouts[layout] = error.message
            return False
        run.adopted_layouts.add(layout)
        return True

    async def _warm_page(self, run: _Progress, layout: Layout, page: list[bytes]) -> bool:
        """Fetch the KV blocks in one page of the peers' most-recently-used lists, in batches. Return False if free
        memory ran out, and True otherwise.
        """
        block_bytes = layout.block_bytes
        first = 0
        while first < len(page):
            if not self._adopt(run, layout):  # an engine of another tenant has started meanwhile
                break
            step_blocks = max(1, max(STEP_BYTES_MIN, run.step_bytes) // block_bytes)
            began = time.monotonic()
            admitted = self._admission.admit(layout, page[first : first + step_blocks], Arrival.SPECULATIVE)
            fetched = await self._intake.pull(admitted, STEP_TIMEOUT_S)
            took_s = max(1e-6, time.monotonic() - began)
            run.step_bytes = int(fetched * block_bytes * STEP_S / took_s)
            first += step_blocks
            self._prefetcher.stats.warmed += fetched
            run.seen_bytes += (admitted.present + len(admitted.hashes)) * block_bytes
            run.present += admitted.present
            run.pulled += fetched
            run.bytes_pulled += fetched * block_bytes
            run.failed += len(admitted.hashes) - fetched
            if admitted.refused:
                if self._admission.within_quota(layout, len(admitted.refused)):
                    return False
                run.full_tenants.add(layout.tenant or DEFAULT_TENANT)
                break
        return True
