"""Keeps this node's deletion log in step with its peers, and applies each entry once.

A new entry goes to all live agents. One that misses it gets it from any other: at its start, in the sync that each
agent runs with a random peer every second, or when a peer wants to pull the deleted blocks from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import math
import random
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from pathlib import Path
from typing import Final, Protocol

import msgspec

from p2pkv.agent.deletions.age_gossip import AgeGossip
from p2pkv.agent.deletions.ages import BlockAge
from p2pkv.agent.deletions.changes import Change, ends_leases
from p2pkv.agent.deletions.contact import Contact
from p2pkv.agent.deletions.engines import EngineDeletions
from p2pkv.agent.deletions.files import FORMAT, LogFile, Mark, Record
from p2pkv.agent.deletions.gate import PeersHolding, PullGate
from p2pkv.agent.deletions.late_uploads import TURN_S, LateUploads, LostWriters, Sweep, writes_to_shared
from p2pkv.agent.deletions.log import Dated, DeletionLog, changes_since
from p2pkv.agent.deletions.removals import Removals
from p2pkv.agent.deletions.shared_writes import SharedWrites
from p2pkv.clock import boot_s
from p2pkv.errors import Busy, P2PKVError, PeerUnavailable
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.roster import Roster
from p2pkv.gossip.tasks import Tasks, log_failure
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.types import Layout
from p2pkv.wire.deletions import (
    FEATURE,
    Append,
    Appended,
    Batch,
    DeleteBlocks,
    Deletion,
    Entry,
    EvictCaches,
    LogSynced,
    Position,
    SyncLog,
    UploadsSwept,
)

log = logging.getLogger(__name__)

APPEND_S: Final = 1.0
"""Time in seconds that a deletion waits for a peer."""
APPLY_S: Final = 0.25
"""Maximum time in seconds that the response to a sync waits for blocks to be deleted."""
ENGINES_S: Final = 0.25
"""Maximum time in seconds that applying an entry waits for this node's engines."""
SYNC_S: Final = 3.0
SAVE_S: Final = 2.5
"""Additional time in seconds to wait for a write that no peer can make up for."""
SAVE_AGES_S: Final = 600.0
"""Interval in seconds at which the log's file records the time. After a reboot, entries are as old as it last said."""
BATCH_BYTES: Final = 512 << 10
REFRESH_PEERS_MAX: Final = 2
ROUNDS_MAX: Final = 256
"""Number of requests in one sync, which is enough for a full log."""
APPLYING_MAX: Final = 4_096
RESULTS_MAX: Final = 64
POLL_S: Final = 0.01
RECORD_DELAY_S: Final = 50e-6
"""Delay of recording a position, per origin and batch in flight. Recording then takes at most about 1 % of the loop."""


@dataclass(frozen=True, slots=True)
class Restored:
    """Memory, a disk, leases or shared objects that an earlier run has left, with their position in the log."""

    mark: Mark
    caches: Collection[Layout]  # those of which it has anything
    apply: Callable[[Sequence[Change]], Awaitable[object]]
    is_served: bool = True  # whether this node serves it, and must therefore catch up first


class Arrival(enum.Enum):
    """How entries have reached a node. Unless they come directly, other nodes may have stored the blocks again."""

    DIRECT = enum.auto()
    RECENT = enum.auto()  # in a sync that may only have overtaken their APPEND
    MISSED = enum.auto()


class Target(Protocol):
    """This node's blocks and leases."""

    def apply(self, changes: Sequence[Change], arrival: Arrival) -> Awaitable[Appended]:
        """Apply changes in bounded time."""

    def record(self, mark: Mark) -> None:
        """Record in kept memory and on the disks that all entries up to a position are applied."""

    def not_stored(self, deletion: DeleteBlocks) -> DeleteBlocks:
        """Return a deletion without the blocks that this node has."""

    def has_lost_uploads(self) -> bool:
        """Return whether an upload that this run has given up may still land."""

    def sweep(self, changes: Sequence[Change]) -> Awaitable[bool]:
        """Delete all objects that these changes name, whichever node wrote them. Return whether that has succeeded."""

    def problems(self) -> list[str]:
        """Describe the positions that cannot be recorded."""


class Deletions:
    """This node's replica of the deletion log. Used on the event loop.

    Call :meth:`load`, then :meth:`restore` before the network starts, and then :meth:`catch_up`.

    Args:
        clock: a monotonic clock that all runs with the same ``boot_id`` share.

    Attributes:
        unconfirmed: whether this node serves restored blocks, although none of its earlier peers has responded yet.
    """

    def __init__(
        self,
        network: PeerNetwork,
        roster: Roster,
        directory: Path | None,
        layout: Callable[[int], Layout | None],
        rng: random.Random,
        boot_id: str,
        clock: Callable[[], float] = boot_s,
        peers_holding: PeersHolding = lambda keys: (),
    ) -> None:
        self.log = DeletionLog(rng, clock)
        self.file = LogFile(directory, network.cell.name, self.log, boot_id)
        self.shared_writes = SharedWrites(directory, network.cell.name, clock)
        self._age = BlockAge(rng, clock)
        self.age_gossip = AgeGossip(self._age, network, clock, self._record, self._sync_later)
        self.engines = EngineDeletions(self.log, rng, self.age_gossip.on_engine)
        self.late_uploads = LateUploads(clock)
        self.gate = PullGate(layout, self.sync, self.age_gossip.receive_from, peers_holding, self.late_uploads)
        self.removals = Removals()
        self.contact = Contact(network, roster, clock)
        self.unconfirmed = False
        self._network = network
        self._roster = roster
        self._rng = rng
        self._clock = clock
        self._ages_saved_at = clock()
        self._boot_id = boot_id
        self._layout = layout
        self._mark_rows = 0
        self._marked_peers = False
        self._is_saved = directory is not None
        self._recording: asyncio.TimerHandle | None = None
        self._target: Target | None = None  # set once this node has caught up
        self._tasks = Tasks()
        self._lost_writers = LostWriters(roster, clock)
        self._sweeping = Tasks()
        self._sweep_at = -math.inf
        self._syncs: dict[int, asyncio.Task[bool]] = {}
        self._applying: dict[asyncio.Task[Appended], Position] = {}  # each with the position before its entries
        self._results = OrderedDict[tuple[int, int], asyncio.Task[Appended]]()  # for an APPEND that a sync overtakes
        network.on(Append, lambda _, request: self._on_append(request))
        network.on(SyncLog, lambda _, request: self._on_sync(request))

    # --- startup

    def load(self) -> None:
        """Read the files in the state directory. Blocks."""
        self.file.load()
        self.shared_writes.load()
        self.late_uploads.on_logged(self.log.snapshot().entries)
        if self.shared_writes:
            self._lost_writers.on_crash()

    def restore(self, restored: Sequence[Restored]) -> None:
        """Take over the age of what earlier runs have left, and advertise it."""
        for part in restored:
            if part.caches:
                same_boot = bool(self._boot_id) and part.mark.boot_id == self._boot_id
                self._age.restore(part.mark.starts, same_boot=same_boot)
                self.age_gossip.add_older_caches(part.caches)
        self.age_gossip.publish()

    async def catch_up(
        self, target: Target, restored: Sequence[Restored], keep_waiting: Callable[[bool, bool], bool]
    ) -> None:
        """Learn the log from a peer, and apply to each restored part what it has missed.

        The caller must not announce or serve blocks before this returns. Once ``keep_waiting`` returns False, the node
        continues with the entries that it has. Its arguments are whether the node had peers, and has restored state.
        """
        parts = [part for part in restored if part.caches]
        is_served = any(part.is_served for part in parts)
        had_peers = self._roster.had_peers or any(part.mark.had_peers for part in restored)
        has_synced = await self._sync_with_any(lambda: keep_waiting(had_peers, is_served), caught_up=is_served)
        if not has_synced:
            if not self._is_saved:  # the entries may be lost, so they become a gap for the tiers that lack them
                for part in restored:
                    self._merge(Batch(dropped=part.mark.position, summary=part.mark.summary))
            self.unconfirmed = is_served and had_peers and self._network.is_alone()
            if self.unconfirmed:
                log.warning("no agent has responded: restored blocks are served, and may include deleted ones")

        position = self.log.position
        missed = [self._missed_by(part) for part in parts]  # at once, because entries arrive while they are applied
        for part, changes in zip(parts, missed, strict=True):
            await part.apply(changes)
        self.removals.report()
        self._target = target
        self.gate.open(self.log.position)

        arrived = self.log.dated_changes_after(position)
        if parts and arrived:
            before = {origin: position.get(origin, 0) for origin in self.log.position}
            await self._start_applying(arrived, before, Arrival.MISSED)
        self._record()
        if self.file.is_missing:  # after a rollback, 1.5.0 would ignore gaps without the file
            self.file.append(Record(Batch()))

    def _missed_by(self, part: Restored) -> list[Change]:
        stored_since = self._age.stored_since([start.id for start in part.mark.starts])
        return self.log.changes_after(part.mark.position, stored_since)

    async def _sync_with_any(self, keep_waiting: Callable[[], bool], *, caught_up: bool) -> bool:
        """Sync with one peer. With ``caught_up``, one that is starting counts only if all known agents are."""
        tries = Counter[int]()
        synced = set[int]()
        earlier = {agent.node for agent in self._roster.agents}

        def preference(peer: PeerView) -> tuple[int, ...]:
            # A new node may not have the log either.
            return -tries[peer.node], peer.alive, peer.node in earlier

        while keep_waiting():
            peers = (peer for peer in self._network.peers() if peer.state is not PeerState.LEFT)
            agents = [peer for peer in peers if FEATURE in peer.card.features]
            if agents:
                self._rng.shuffle(agents)
                node = int(max(agents, key=preference).node)
                tries[node] += 1
                with contextlib.suppress(P2PKVError):
                    if await self.sync(node) or not caught_up:
                        # A cell then agrees on its oldest start, so that pulls change no metadata.
                        self.age_gossip.receive_from(node)
                        return True
                    synced.add(node)
                if earlier and synced >= earlier | {agent.node for agent in agents}:
                    break
            await asyncio.sleep(POLL_S)
        return False

    # --- new entries

    async def publish(self, deletion: Deletion, extra_s: Mapping[int, float] = {}) -> dict[int, Appended | None]:
        """Log a deletion and apply it on all live agents. Return the results by node, with None for late ones.

        Args:
            extra_s: the time to wait for some peers, besides ``APPEND_S``.

        Raises:
            Busy: this node is starting, too many deletions are in flight, or absent nodes may never get the entry.
            InvalidArgument: the deletion exceeds the limits of an entry.
        """
        if not isinstance(deletion, DeleteBlocks | EvictCaches):
            return await self._publish(deletion, extra_s)
        with_late_uploads = msgspec.structs.replace(deletion, late_uploads=True)
        if self._knows_of_late_uploads():
            return await self._publish(with_late_uploads, extra_s)
        writers = {int(peer.node) for peer in self._live_writers()}
        results = await self._publish(deletion, extra_s)
        if _has_silent_writer(results, writers) or _reports_late_uploads(results):
            await self._publish(with_late_uploads, {})
        return results

    def _knows_of_late_uploads(self) -> bool:
        return self._lost_writers.exist() or (self._target is not None and self._target.has_lost_uploads())

    def _live_writers(self) -> list[PeerView]:
        return [peer for peer in self._network.live_with(FEATURE) if writes_to_shared(peer.card.features)]

    async def _publish(self, deletion: Deletion, extra_s: Mapping[int, float]) -> dict[int, Appended | None]:
        if self._target is None:
            raise Busy("cannot delete while the agent is starting", hint="Retry when it is ready.")
        layout = self._layout(deletion.namespace) if isinstance(deletion, DeleteBlocks) else None
        excess = self.log.excess_origins()
        entries = []
        for content in (deletion,) if excess is None else (excess, deletion):
            entries.append(self.log.next_entry(content, layout))
            self._merge(Batch(entries[-1:]), direct=True)
        entry = entries[-1]
        here = asyncio.shield(self._results[entry.origin, entry.number])
        peers = [int(peer.node) for peer in self._network.live_with(FEATURE)]
        sends = [self._send(node, entries, APPEND_S + extra_s.get(node, 0.0)) for node in peers]
        asked = asyncio.gather(here, *sends)
        await self.file.writer.flush()
        results = await asked
        if not any(results[1:]) and not self._roster.is_empty and not await self.file.writer.flush(SAVE_S):
            hint = "Repair the file system of state_dir, and repeat the request."
            raise Busy("the deletion took effect here, but was neither saved nor received by a peer", hint=hint)
        return dict(zip([self._network.card.node, *peers], results, strict=True))

    async def publish_again(self, deletion: DeleteBlocks) -> None:
        """Delete blocks that an agent without the log may have spread, unless they were stored again on this node."""
        if self._target is not None and (left := self._target.not_stored(deletion)).keys:
            await self.publish(left)

    async def _send(self, node: int, entries: Sequence[Entry], timeout_s: float) -> Appended | None:
        with contextlib.suppress(P2PKVError, TimeoutError):
            for request in map(Append, entries):
                response = await self._network.call(node, request, Appended, timeout_s)
                if response.behind:
                    await asyncio.wait_for(self.sync(node), APPEND_S)
                    response = await self._network.call(node, request, Appended, timeout_s)
            return None if response.behind else response
        return None

    def _on_append(self, request: Append) -> Awaitable[Appended] | Appended:
        entry = request.entry
        self._merge(Batch([entry]), direct=True)
        applying = self._results.get((entry.origin, entry.number))
        if applying is not None:
            return asyncio.shield(applying)
        return Appended(behind=entry.number > self.log.last(entry.origin), late_uploads=self._knows_of_late_uploads())

    # --- syncs

    async def sync(self, node: int) -> bool:
        """Exchange the missing entries with a peer, and return whether it has caught up. Raises P2PKVError."""
        if (running := self._syncs.get(node)) is None or running.done():
            running = self._syncs[node] = asyncio.create_task(self._sync(node), name="p2pkv-sync-deletions")
            running.add_done_callback(lambda task: task.cancelled() or task.exception())  # callers may have given up
        return await asyncio.shield(running)

    async def refresh(self) -> bool:
        """Try to sync with one peer, before this node passes on blocks or leases that may have been deleted.

        Return whether a peer has responded.
        """
        peers = self._network.live_with(FEATURE)
        for peer in self._rng.sample(peers, min(len(peers), REFRESH_PEERS_MAX)):
            with contextlib.suppress(P2PKVError, TimeoutError):
                await asyncio.wait_for(self.sync(int(peer.node)), APPEND_S)
                return True
        return False

    async def _sync(self, node: int) -> bool:
        began_at = self._clock()
        try:
            if (card := self._network.card_of(node)) is None or not card.transports:
                raise PeerUnavailable("the peer's metadata has not arrived")
            if FEATURE not in card.features:
                raise PeerUnavailable("the peer has no deletion log")
            applied = await self._exchange(node)
            if applied is not None:
                self.contact.on_synced(began_at)
        finally:
            del self._syncs[node]
        if applied is not None and (peer := self._network.peer(node)) is not None and peer.alive:
            self.gate.on_synced(node, applied, self.log.position)
        self.unconfirmed = False
        return applied is not None

    async def _exchange(self, node: int) -> Position | None:
        """Sync until each side has what the other had at first, and return the position that the peer has applied."""
        batch = Batch()
        own = self.log.position
        theirs = None
        for _ in range(ROUNDS_MAX):
            asked_at = self._clock()
            request = SyncLog(self.log.position, batch, 0.0, sorted(self._age.oldest))
            response = await self._network.call(node, request, LogSynced, SYNC_S)
            self.age_gossip.on_synced(response, asked_at)
            self._merge(response.batch)
            theirs = response.position if theirs is None else theirs
            batch = self.log.after(response.position, BATCH_BYTES)
            has_sent = not batch or all(response.position.get(origin, 0) >= last for origin, last in own.items())
            if has_sent and all(self.log.last(origin) >= last for origin, last in theirs.items()):
                return response.applied
        raise Busy(f"the deletion logs still differ after {ROUNDS_MAX} requests")

    async def _on_sync(self, request: SyncLog) -> LogSynced:
        self._merge(request.batch)
        if self._applying and not self.log.after(request.position, 0):
            await asyncio.wait(self._applying, timeout=APPLY_S)
        applied = None if self._target is None else self._applied()
        batch = self.log.after(request.position, BATCH_BYTES)
        starts = self._age.times_of(self._age.oldest.union(request.starts))
        now = self._clock()
        return LogSynced(self.log.position, batch, 0.0, applied, starts, now)

    def on_peer_change(self, peer: PeerView) -> None:
        """Sync with a peer that may have been away, unless other syncs are running."""
        node = int(peer.node)
        self.gate.forget(node)
        self.age_gossip.on_peer_change(peer)
        self.contact.on_peer_change(peer)
        self._lost_writers.on_peer_change(peer)
        if not self._marked_peers:
            self._record()
        if peer.alive and self._wants_syncs and not self._tasks and self._rng.random() * len(self._roster.agents) < 3:
            self._sync_later(node)  # about three agents do so, whatever the size of the cell

    def tick(self) -> None:
        """Sync with a random peer, and retry what has failed. Called about once a second."""
        self.file.writer.tick()
        self.shared_writes.writer.tick()
        self.age_gossip.tick()
        self.contact.tick()
        self.engines.tick()
        self._start_due_sweep()
        if self._clock() - self._ages_saved_at > SAVE_AGES_S:
            self._save_ages()
        if self._wants_syncs and (peers := self._network.live_with(FEATURE)):
            self._sync_later(int(self._rng.choice(peers).node))

    def _start_due_sweep(self) -> None:
        card = self._network.card
        may_sweep = self._target is not None and writes_to_shared(card.features)
        if not may_sweep or not self.late_uploads or self._sweeping or self._clock() < self._sweep_at:
            return
        turn = sum(peer.node < card.node for peer in self._live_writers())
        sweep = self.late_uploads.due_sweep(turn)
        if sweep is not None:
            self._sweeping.start(self._sweep(sweep), "p2pkv-sweep-uploads")

    async def _sweep(self, sweep: Sweep) -> None:
        """Delete the objects that late uploads may have created, and let the cell read those blocks again."""
        assert self._target is not None
        with contextlib.suppress(Busy):
            if await self._target.sweep(sweep.changes):
                await self.publish(UploadsSwept(sweep.until))
        self._sweep_at = self._clock() + TURN_S

    @property
    def _wants_syncs(self) -> bool:
        """Whether this node starts syncs. An idle cell that has never deleted anything needs none."""
        awaits_peers = self.unconfirmed or self.contact.was_paused or bool(self.shared_writes) or self._age.lacks_times
        return self._target is not None and (bool(self.log) or awaits_peers)

    def _sync_later(self, node: int) -> None:
        async def sync() -> None:
            try:
                await self.sync(node)
            except P2PKVError as error:
                log.debug("cannot sync the deletion log with node %s: %s", self._network.label(node), error)

        if node not in self._syncs:
            self._tasks.start(sync(), "p2pkv-sync-deletions")

    # --- applying

    def _merge(self, batch: Batch, *, direct: bool = False) -> None:
        """Add a batch to the log, and start to apply it."""
        if len(self._applying) >= APPLYING_MAX:
            raise Busy(f"{APPLYING_MAX} deletions are in flight on this node", hint="Check its tiers: p2pkv status.")
        origins = (*batch.dropped, *(entry.origin for entry in batch.entries))
        before = {origin: self.log.last(origin) for origin in origins}
        new, changes, dated = self.log.merge(batch)
        if not new:
            return
        self.file.append(Record(new))
        self.late_uploads.on_logged(new.entries)
        if self._target is None:
            self.engines.on_logged(dated)
            return
        self.gate.on_learned(new.entries, changes)
        if direct:
            arrival = Arrival.DIRECT
        elif all(entry.age_s < APPEND_S for entry in new.entries):
            arrival = Arrival.RECENT
        else:
            arrival = Arrival.MISSED
        applying = self._start_applying(dated, before, arrival)
        self.engines.on_logged(dated)  # only now, because an engine withdraws at once the pages that were just marked
        self._results.update(((entry.origin, entry.number), applying) for entry in new.entries[-RESULTS_MAX:])
        while len(self._results) > RESULTS_MAX:
            self._results.popitem(last=False)

    def _start_applying(self, dated: Sequence[Dated], before: Position, arrival: Arrival) -> asyncio.Task[Appended]:
        target = self._target
        assert target is not None
        changes = changes_since(dated, -math.inf)
        applicable = self.age_gossip.applicable(dated)
        if len(applicable) < len(changes):
            text = "skipped %d entries of the deletion log, which are older than what they name on this node"
            log.info(text, len(changes) - len(applicable))
        earlier_pulls = self.gate.pulls_of(changes)
        first_pass = asyncio.ensure_future(target.apply(applicable, arrival))
        self.gate.hold_own_pulls(applicable, until=first_pass)

        async def apply_again(again: Sequence[Change]) -> None:
            # What the earlier pulls delivered may have reached a lower tier, and be on its way back.
            own_pulls = self.gate.own_pulls_of(again)
            if own_pulls:
                await asyncio.wait(own_pulls)
            await target.apply(again, arrival)

        async def finish() -> Appended:
            result = await first_pass
            pulls = earlier_pulls | self.gate.pulls_of(changes)
            if pulls:
                # Nothing is held meanwhile, or two nodes that read each other's disks would wait for each other.
                await asyncio.wait(pulls)  # each has a deadline
                again = list(filterfalse(ends_leases, self.age_gossip.applicable(dated)))
                second_pass = asyncio.create_task(apply_again(again), name="p2pkv-apply-deletions")
                self.gate.hold_own_pulls(again, until=second_pass)
                await second_pass
            await self.engines.wait_for_confirmations(ENGINES_S, skip_overdue=True)
            self.removals.report()
            del self._applying[task]
            if self._recording is None:
                delay_s = RECORD_DELAY_S * (len(self.log) + self._mark_rows + len(self._applying))
                self._recording = asyncio.get_running_loop().call_later(delay_s, self._record)
            return msgspec.structs.replace(result, late_uploads=self._knows_of_late_uploads())

        task = asyncio.create_task(finish(), name="p2pkv-apply-deletions")
        self._applying[task] = before
        task.add_done_callback(log_failure)  # its entries then stay unapplied until the next start
        return task

    def _record(self) -> None:
        if self._recording is not None:
            self._recording.cancel()
            self._recording = None
        if self._target is None:
            return
        self._marked_peers = not self._roster.is_empty
        position = self._applied()
        starts = self._age.times_of(self._age.oldest)
        summary = None if self._is_saved else self.log.summary_until(position)
        self._mark_rows = len(summary or ())
        cell = self._network.cell.name
        self._target.record(Mark(FORMAT, cell, position, self._marked_peers, starts, self._boot_id, summary))

    def _applied(self) -> Position:
        position = self.log.position
        for before in self._applying.values():
            position |= {origin: min(number, position.get(origin, number)) for origin, number in before.items()}
        return position

    def _save_ages(self) -> None:
        self._ages_saved_at = self._clock()
        if self.log:
            self.file.append(Record(Batch()))

    def problems(self) -> list[str]:
        """Describe the files that cannot be written."""
        problems = [self.file.writer.problem, self.shared_writes.writer.problem]
        if self._target is not None:
            problems += self._target.problems()
        return list(filter(None, problems))

    async def stop(self) -> None:
        """Cancel the work in flight, and save the log. The next start applies what this run has not."""
        await self._tasks.stop()
        await self._sweeping.stop()
        for task in (running := [*self._syncs.values(), *self._applying]):
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        self._record()
        self._save_ages()
        await self.file.writer.flush(SAVE_S)


def _has_silent_writer(results: Mapping[int, Appended | None], writers: Collection[int]) -> bool:
    return any(result is None and node in writers for node, result in results.items())


def _reports_late_uploads(results: Mapping[int, Appended | None]) -> bool:
    return any(result is not None and result.late_uploads for result in results.values())
