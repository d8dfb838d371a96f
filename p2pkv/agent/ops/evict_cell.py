"""Coordinates an operator's eviction across the cell, and reports the nodes that did not confirm it."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.ops.evict import REMAINS
from p2pkv.agent.ops.evict_absent import missing_nodes
from p2pkv.agent.ops.evict_steps import ABANDON_S, JOBS_MAX, RESPONSE_S, EvictionSteps
from p2pkv.agent.ops.types import Evicted, EvictedNamespace, UnconfirmedNode
from p2pkv.agent.tiers.shared import FEATURE as SHARED
from p2pkv.errors import Busy, InvalidArgument, P2PKVError
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.roster import KnownAgent, Roster
from p2pkv.gossip.tasks import Tasks
from p2pkv.types import Layout
from p2pkv.wire.deletions import FEATURE as LOG
from p2pkv.wire.deletions import EvictCaches
from p2pkv.wire.eviction import CELL_CACHES_MAX, FEATURE, NOTES_MAX, Evict, EvictProgress, MissingNode, Selection, Step

log = logging.getLogger(__name__)

CALL_S: Final = RESPONSE_S + 4.0
CALLS_MAX: Final = 256
"""Number of concurrent requests. A round over 1,000 hung nodes then takes less than ``ABANDON_S``."""
STEP_S: Final = 3_600.0
"""Time in seconds after which a node that still works on a step counts as unconfirmed."""
RESULTS_MAX: Final = 64


class CellEvictions:
    """The cell-wide evictions that operators have started on this node. Runs on the event loop thread."""

    def __init__(self, plane: DataPlane, roster: Roster, on_evicted: Callable[[int], None]) -> None:
        self._plane = plane
        self._roster = roster
        self._steps = EvictionSteps(plane, roster, on_evicted)
        self._tasks = Tasks(JOBS_MAX)
        self._jobs: dict[str, tuple[_Coordinator, asyncio.Task[None]]] = {}

    def start(self, selection: Selection, user: str, *, dry_run: bool, unsearched: Sequence[MissingNode] = ()) -> str:
        """Start an eviction, and return its job ID. It continues if the operator disconnects.

        The ``unsearched`` nodes, from :meth:`find_layouts`, count as unconfirmed.

        Raises:
            Busy: too many evictions are running, or this node may not know its peers yet.
        """
        if self._plane.state.label == "starting":
            raise Busy("cannot evict from the cell while this node is joining it", hint="Retry when it is ready.")
        request = Evict(secrets.randbits(64), Step.LOCAL, True, selection, dry_run, user, logged=True)
        coordinator = _Coordinator(self._plane, self._roster, self._steps, request, unsearched)
        self._jobs[job := f"{request.job:016x}"] = coordinator, self._tasks.start(coordinator.run(), "p2pkv-evict")
        if len(self._jobs) > RESULTS_MAX:
            del self._jobs[next(each for each, (_, task) in self._jobs.items() if task.done())]
        return job

    async def find_layouts(self, tenant: str, user: str, wait_s: float) -> tuple[list[Layout], list[MissingNode]]:
        """Return a tenant's caches in all nodes' tiers that gossip does not show, and the nodes that may have more.

        Raises:
            Busy: as for :meth:`start`, or the search takes more than ``wait_s`` seconds.
        """
        job = self.start(Selection(tenant, prompt=[]), user, dry_run=True)
        coordinator, _ = self._jobs[job]
        if (await self.result(job, wait_s)).state == "running":
            raise Busy(f"cannot list the cell's caches within {wait_s:g} s", hint="Retry, or evict the whole model.")
        return coordinator.layouts(), coordinator.unconfirmed()

    async def result(self, job: str, wait_s: float) -> Evicted:
        """Wait up to ``wait_s`` seconds for an eviction to end, and return its state.

        Raises:
            InvalidArgument: the job is unknown.
        """
        if job not in self._jobs:
            hint = f"An agent remembers its last {RESULTS_MAX} evictions until it restarts. Evict again."
            raise InvalidArgument("this node does not know that eviction", hint=hint)
        coordinator, task = self._jobs[job]
        await asyncio.wait([task], timeout=wait_s)
        if task.done():
            task.result()
        return coordinator.result

    async def stop(self) -> None:
        """Cancel all evictions."""
        await self._tasks.stop()
        await self._steps.stop()


class _Coordinator:
    """Leads all agents through the steps of one eviction."""

    def __init__(
        self, plane: DataPlane, roster: Roster, steps: EvictionSteps, request: Evict, unsearched: Sequence[MissingNode]
    ) -> None:
        self._plane = plane
        self._roster = roster
        self._steps = steps
        self._request = request
        self._unsearched = unsearched
        self._calls = asyncio.Semaphore(CALLS_MAX)
        self._progress: dict[int, EvictProgress] = {}
        self._asked: dict[int, tuple[Step, float]] = {}  # each node's latest request
        self._failures: dict[int, str] = {}
        self._storage_missed: set[int] = set()  # the nodes whose shared storage may keep blocks
        job = f"{request.job:016x}"
        self.result = Evicted(blocks=0, size=0, dry_run=request.dry_run, namespaces=[], state="running", job=job)

    async def run(self) -> None:
        """Evict, and set ``result``."""
        agents = [each.node for each in self._agents() if each.absent_since is None and FEATURE in each.features]
        await self._run_step(Step.LOCAL, agents)
        if not self._request.dry_run:
            await self._add_to_log()
        selects_everything = self._request.selection == Selection()
        if selects_everything:  # other cells may use the same shared storage
            self._request = msgspec.structs.replace(self._request, cell_caches=self._cell_caches())
        ranked = sorted(self._progress.items(), key=lambda each: (not each[1].read_only, each[0] == self._plane.node))
        for node in {progress.storage: node for node, progress in ranked if progress.storage}.values():
            await self._run_step(Step.SHARED, [node])  # in turn, because two URLs may name the same storage
            if node in self._failures:
                self._storage_missed.add(node)
        if not any(progress.storage for _, progress in ranked):
            users = [each.node for each in self._agents() if SHARED in each.features]
            self._storage_missed.update(users)
            self._failures = dict.fromkeys(users, "no responding node uses its shared storage") | self._failures
        absent = [each.node for each in self._agents() if each.absent_since is not None]
        self._request = msgspec.structs.replace(self._request, asked=agents, absent=absent, cell_caches=None)
        await self._run_step(Step.FINISH, list(self._progress))
        self.result = result = self._summary()
        if not result.dry_run:
            log.log(
                logging.WARNING if result.unconfirmed else logging.INFO,
                "the cell-wide eviction %s removed %d blocks; %d nodes confirmed it, and %d did not",
                result.job, result.blocks, result.confirmed, len(result.unconfirmed),
            )  # fmt: skip

    async def _add_to_log(self) -> None:
        """Log the eviction for the nodes and disks that are away. If that fails, absent nodes count as unconfirmed."""
        try:
            await self._plane.deletions.publish(EvictCaches(self._request.job, self._request.selection))
        except (Busy, InvalidArgument) as error:
            log.warning("cannot add the cell-wide eviction %s to the deletion log: %s", self.result.job, error.message)
            self._request = msgspec.structs.replace(self._request, logged=False)

    def _cell_caches(self) -> list[int]:
        """Return the namespaces that the nodes have reported or advertise. Those beyond the limit are spared."""
        reported = {namespace for each in self._progress.values() for namespace in each.caches}
        advertised = {layout.namespace for peer in self._plane.network.peers() for layout in peer.card.layouts}
        return list(reported | advertised)[:CELL_CACHES_MAX]

    def _agents(self) -> list[KnownAgent]:
        card = self._plane.network.card
        own = KnownAgent(card.node, card.name, format_address(card.address), card.features, None, False)
        return [own, *self._roster.update(self._plane.network.peers())]

    async def _run_step(self, step: Step, nodes: Collection[int]) -> None:
        """Poll the nodes until each has finished a step or failed. Meanwhile, keep the other nodes' jobs alive."""
        working, until = set(nodes) - self._failures.keys(), time.monotonic() + STEP_S
        while working and (now := time.monotonic()) < until:
            idle = {n: last for n, (last, at) in self._asked.items() if last < Step.FINISH and now - at > ABANDON_S / 6}
            await asyncio.gather(*(self._ask(*each) for each in (idle | dict.fromkeys(working, step)).items()))
            working = {node for node in working if node in self._progress and not self._progress[node].done}
        for node in working:
            self._fail(node, f"it did not finish within {STEP_S:g} s")

    async def _ask(self, node: int, step: Step) -> None:
        request = msgspec.structs.replace(self._request, step=step, first=node not in self._asked)
        async with self._calls:
            self._asked[node] = step, time.monotonic()
            try:
                if node == self._plane.node:
                    self._progress[node] = await self._steps.handle(node, request)
                else:
                    self._progress[node] = await self._plane.network.call(node, request, EvictProgress, CALL_S)
            except P2PKVError as error:
                self._fail(node, error.message + ("; shared storage may keep blocks" if step is Step.SHARED else ""))

    def _fail(self, node: int, reason: str) -> None:
        self._failures[node] = reason
        self._progress.pop(node, None)
        del self._asked[node]

    def layouts(self) -> list[Layout]:
        """Return the layouts that the nodes have reported."""
        return list(dict.fromkeys(layout for each in self._progress.values() for layout in each.layouts))

    def unconfirmed(self) -> list[MissingNode]:
        """Return the nodes that may still have selected blocks."""
        agents, errors = self._agents(), {node: each.error for node, each in self._progress.items()} | self._failures
        found = [
            MissingNode(each.node, each.name, each.address, errors[each.node])
            for each in agents
            if errors.get(each.node)
        ]
        including_absent = msgspec.structs.replace(self._request, absent=[])
        found += missing_nodes(self._plane.network, self._roster, including_absent)
        found += (node for each in self._progress.values() for node in each.missing)
        found += self._unsearched
        identified = {each.address for each in agents} | {each.address for each in found if each.node}
        distinct: dict[int | str, MissingNode] = {}
        for node in found:
            if node.node or node.address not in identified:
                distinct.setdefault(node.node or node.address, node)
        return list(distinct.values())

    def _catching_up(self) -> set[int]:
        """Return the nodes for which the deletion log completes the eviction."""
        readers = {each.node for each in self._agents() if self._request.logged and LOG in each.features}
        with_errors = {node for node, progress in self._progress.items() if progress.error}
        return readers - with_errors - self._storage_missed

    def _summary(self) -> Evicted:
        rows: dict[int, EvictedNamespace] = {}
        tenants = {namespace: tenant for each in self._progress.values() for namespace, tenant in each.tenants}
        for progress in self._progress.values():
            for namespace, model, blocks, size in progress.rows:
                empty_row = EvictedNamespace(f"{namespace:016x}", model, 0, 0, tenants.get(namespace))
                row = rows.setdefault(namespace, empty_row)
                row.blocks, row.bytes = row.blocks + blocks, row.bytes + size
        missing = self.unconfirmed()
        catching_up = self._catching_up()
        unconfirmed = [
            UnconfirmedNode(f"{each.node:016x}", each.name, each.address, each.reason, each.node in catching_up)
            for each in missing
        ]
        notes = list(dict.fromkeys(note for each in self._progress.values() for note in each.notes))
        if self._roster.is_empty:
            notes.insert(0, "this node knows no other agent, so any others keep their copies until they join it")
        elif {each.node for each in self._agents() if each.absent_since is not None} - {each.node for each in missing}:
            notes.insert(0, "nodes that have stopped or were purged evict their copies only when they rejoin the cell")
        return msgspec.structs.replace(
            self.result,
            blocks=sum(row.blocks for row in rows.values()),
            size=sum(row.bytes for row in rows.values()),
            namespaces=list(rows.values()),
            state="incomplete" if unconfirmed else "complete",
            confirmed=len(self._progress.keys() - {each.node for each in missing}),
            unconfirmed=unconfirmed,
            in_engines=any(each.in_engines for each in self._progress.values()),
            spared=sorted({cache for each in self._progress.values() for cache in each.spared}),
            remains=[] if self._request.dry_run else [*notes[:NOTES_MAX], *REMAINS],
        )
