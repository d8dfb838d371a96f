"""Runs this node's part of a cell-wide eviction, which :mod:`.evict_cell` coordinates.

From the first step to the last, the selected caches are *fenced*: the arena accepts none of their blocks. Every block
reaches a disk or shared storage through the arena, so a peer that has not evicted yet cannot refill any tier.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import xxhash

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.ops.evict import OperatorEviction
from p2pkv.agent.ops.evict_absent import missing_nodes
from p2pkv.errors import Busy, InvalidArgument, P2PKVError
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.tasks import Tasks
from p2pkv.store.shared.urls import without_password
from p2pkv.wire.eviction import CELL_CACHES_MAX, FEATURE, MISSING_MAX, NOTES_MAX, ROWS_MAX, Evict, EvictProgress, Step
from p2pkv.wire.limits import TEXT_CHARS_MAX

log = logging.getLogger(__name__)

JOBS_MAX: Final = 16
RESPONSE_S: Final = 1.0
"""Maximum time in seconds that a response waits for its step to finish."""
ABANDON_S: Final = 30.0
"""Time in seconds without a request after which a job ends, so that a coordinator's death leaves no cache fenced."""


@dataclass(slots=True)
class _Job:
    eviction: OperatorEviction
    step: Step | None = None
    task: asyncio.Task[None] | None = None
    timer: asyncio.TimerHandle | None = None
    error: str = ""


class EvictionSteps:
    """Handles EVICT requests. Runs on the event loop thread.

    Args:
        on_evicted: callback invoked with a job's ID once this node's memory and disks have none of its blocks.
    """

    def __init__(self, plane: DataPlane, roster: Roster, on_evicted: Callable[[int], None]) -> None:
        self._on_evicted = on_evicted
        self._plane = plane
        self._roster = roster
        self._jobs: dict[int, _Job] = {}
        self._tasks = Tasks()
        plane.network.on(Evict, lambda link, request: self.handle(int(link.node_id), request))

    async def handle(self, sender: int, request: Evict) -> EvictProgress:
        """Start a step unless it has been started, and return its progress.

        Raises:
            InvalidArgument: the sender is not an agent.
            Busy: too many evictions are running, or this node does not have the job any more.
        """
        job = self._jobs.get(request.job) or self._begin(sender, request)
        if job.timer is not None:
            job.timer.cancel()
        job.timer = asyncio.get_running_loop().call_later(ABANDON_S, self._abandon, request.job)
        if job.task is None or (job.task.done() and request.step > (job.step or 0)):
            job.step, job.task = request.step, self._tasks.start(self._run(job, request), "p2pkv-evict-step")
        await asyncio.wait([job.task], timeout=RESPONSE_S)
        if not job.task.done():
            return EvictProgress(False)
        if job.task.cancelled() or job.task.exception() is not None:
            job.error = "the eviction was interrupted; see the node's log"
        if job.step is not Step.FINISH:
            url, write = self._plane.config.shared.url, self._plane.config.shared.write
            storage = xxhash.xxh3_64_intdigest(without_password(url).encode()) if url else 0
            caches = [layout.namespace for layout in job.eviction.layouts] if job.step is Step.LOCAL else []
            return EvictProgress(True, storage=storage, read_only=write == "none", caches=caches[:CELL_CACHES_MAX])
        self._end(request.job)
        evicted = job.eviction.rows()[:ROWS_MAX]
        rows = [(int(row.namespace, 16), row.model, row.blocks, row.bytes) for row in evicted]
        tenants = [(int(row.namespace, 16), row.tenant[:TEXT_CHARS_MAX]) for row in evicted if row.tenant]
        layouts = []
        if request.selection.prompt == []:
            unadvertised = set(job.eviction.layouts).difference(self._plane.network.card.layouts)
            layouts = [each for each in unadvertised if each.tenant == request.selection.tenant]
            if len(layouts) > ROWS_MAX:
                job.error = f"it has more than {ROWS_MAX} caches of this tenant; evict the whole model"
        return EvictProgress(
            True,
            job.error[:TEXT_CHARS_MAX],
            rows,
            job.eviction.notes[:NOTES_MAX],
            missing=missing_nodes(self._plane.network, self._roster, request)[:MISSING_MAX],
            layouts=layouts[:ROWS_MAX],
            tenants=tenants,
            spared=[cache[:TEXT_CHARS_MAX] for cache in job.eviction.spared()[:ROWS_MAX]],
            in_engines=job.eviction.in_engines,
        )

    async def stop(self) -> None:
        """Cancel all jobs."""
        for number in list(self._jobs):
            self._end(number)
        await self._tasks.stop()

    def _begin(self, sender: int, request: Evict) -> _Job:
        network = self._plane.network
        card = network.card if sender == self._plane.node else network.card_of(sender)
        if card is None or FEATURE not in card.features:
            raise InvalidArgument("only an agent of the cell may request an eviction")
        if not request.first:
            raise Busy("the node has restarted, or lost contact during the eviction")
        if len(self._jobs) >= JOBS_MAX:
            raise Busy(f"the node already runs {JOBS_MAX} evictions")
        if not request.dry_run:
            log.info("%r began the cell-wide eviction %016x at %s", request.user, request.job, network.label(sender))
            self._plane.store.fences[request.job] = request.selection.matches
        self._jobs[request.job] = job = _Job(OperatorEviction(self._plane, dry_run=request.dry_run))
        return job

    def _abandon(self, number: int) -> None:
        log.warning("abandoned the cell-wide eviction %016x: its coordinator sent nothing for %g s", number, ABANDON_S)
        self._end(number)

    def _end(self, number: int) -> None:
        self._plane.store.fences.pop(number, None)
        if (job := self._jobs.pop(number, None)) is not None:
            for pending in job.timer, job.task:
                if pending is not None:
                    pending.cancel()

    async def _wait_for_engines(self, job: _Job, request: Evict) -> None:
        """Keep the caches fenced until the engines, which learn of the eviction from the log, have applied it."""
        if not self._plane.deletions.engines.has_passed_on(request.job):  # its entry is late, or was not logged
            self._plane.deletions.engines.evict(request.selection)
        try:
            await job.eviction.wait_for_engines(request.selection)
        except Busy as error:
            job.error = job.error or error.message

    async def _run(self, job: _Job, request: Evict) -> None:
        """Run a step. The last one repeats the first, for pages that engines have loaded from each other meanwhile."""
        if request.step is Step.FINISH and not request.dry_run:
            await self._wait_for_engines(job, request)
        try:
            if not request.dry_run and request.selection.prompt is None:
                await job.eviction.withdraw_pages(request.selection)
            await job.eviction.find_layouts(with_shared=request.step is Step.SHARED)
            if request.step is Step.SHARED and request.cell_caches is not None:
                await job.eviction.spare_unused(request.cell_caches)
            await job.eviction.evict(request.selection)
            await job.eviction.raise_if_unattributed(request.selection)
            job.eviction.raise_if_failed()
            if request.step is Step.LOCAL and not request.dry_run:
                self._on_evicted(request.job)
        except P2PKVError as error:
            job.error = job.error or error.message
        shared = self._plane.tiers.lower.shared
        if request.step is Step.FINISH and not request.dry_run and shared is not None:
            shared.on_vanished()
