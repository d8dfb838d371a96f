"""Keeps this node's deletion log in step with its peers, and applies each entry once.

A new entry goes to all live agents. One that misses it gets it from any other: at its start, in the sync that each
agent runs with a random peer every second, or when a peer wants to pull the deleted blocks from it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import time
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import filterfalse
from pathlib import Path
from typing import Final, Protocol

from p2pkv.agent.deletions.files import FORMAT, LogFile, Mark, Record
from p2pkv.agent.deletions.gate import PullGate
from p2pkv.agent.deletions.legacy import LegacyPeers
from p2pkv.agent.deletions.log import Change, DeletionLog, Gap, Stream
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
    LogSynced,
    Position,
    ReleaseLease,
    SyncLog,
)

log = logging.getLogger(__name__)

APPEND_S: Final = 1.0
"""Time in seconds that a deletion waits for a peer."""
APPLY_S: Final = 0.25
"""Maximum time in seconds that the response to a sync waits for blocks to be deleted."""
SYNC_S: Final = 3.0
SAVE_S: Final = 2.5
"""Additional time in seconds to wait for a write that no peer can make up for."""
YOUNG_S: Final = 10.0
"""Uptime in seconds until which a node that started empty skips older entries. Peers find a restarted seed by then."""
BATCH_BYTES: Final = 512 << 10
ROUNDS_MAX: Final = 256
"""Number of requests in one sync, which is enough for a full log."""
APPLYING_MAX: Final = 4_096
RESULTS_MAX: Final = 64
POLL_S: Final = 0.01
RECORD_DELAY_S: Final = 50e-6
"""Delay of recording a position, per origin and batch in flight. Recording then takes at most about 1 % of the loop."""


@dataclass(frozen=True, slots=True)
class Restored:
    """Memory, a disk or leases that an earlier run has left, with the position in the log that it had reached."""

    name: str
    stream: Stream
    mark: Mark
    is_empty: bool
    apply: Callable[[Sequence[Change]], Awaitable[object]]
    has_applied: Callable[[Change], bool] = lambda change: False  # although the change follows the position


class Target(Protocol):
    """This node's blocks and leases."""

    def apply(self, changes: Sequence[Change], *, late: bool) -> Awaitable[Appended]:
        """Apply changes in bounded time. If they arrive ``late``, other nodes may have stored the blocks again."""

    def record(self, mark: Mark) -> None:
        """Record in kept memory and on the disks that all entries up to a position are applied."""

    def not_stored(self, deletion: DeleteBlocks) -> DeleteBlocks:
        """Return a deletion without the blocks that this node has."""

    def problems(self) -> list[str]:
        """Describe the positions that cannot be recorded."""


class Deletions:
    """This node's replica of the deletion log. Load ``file``, then call :meth:`catch_up`. Used on the event loop.

    Attributes:
        emptied: how often this node's blocks or leases were dropped, because the log no longer had what they missed.
        unconfirmed: whether this node serves restored blocks, although none of its earlier peers has responded yet.
    """

    def __init__(
        self,
        network: PeerNetwork,
        roster: Roster,
        directory: Path | None,
        layout: Callable[[int], Layout | None],
        rng: random.Random,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.log = DeletionLog(rng)
        self.file = LogFile(directory, network.cell.name, self.log)
        self.gate = PullGate(layout, self.sync)
        self.emptied = Counter[Stream]()
        self.emptied_at: dict[str, float] = {}
        self.unconfirmed = False
        self._network = network
        self._roster = roster
        self._rng = rng
        self._clock = clock
        self._grown_at = clock()
        self._empty_at = -math.inf  # when this node had no blocks and no leases
        self._marked_peers = False
        self._is_saved = directory is not None
        self._recording: asyncio.TimerHandle | None = None
        self._legacy = LegacyPeers(network, roster, self.log, self.file)
        self._target: Target | None = None  # set once this node has caught up
        self._tasks = Tasks()
        self._syncs: dict[int, asyncio.Task[bool]] = {}
        self._applying: dict[asyncio.Task[Appended], Position] = {}  # each with the position before its entries
        self._results = OrderedDict[tuple[int, int], asyncio.Task[Appended]]()  # for an APPEND that a sync overtakes
        network.on(Append, lambda _, request: self._on_append(request))
        network.on(SyncLog, lambda _, request: self._on_sync(request))

    # --- startup

    async def catch_up(
        self, target: Target, restored: Sequence[Restored], keep_waiting: Callable[[bool, bool], bool]
    ) -> None:
        """Learn the log from a peer, and apply to each restored part what it has missed.

        The caller must not announce or serve blocks before this returns. Once ``keep_waiting`` returns False, the node
        continues with the entries that it has. Its arguments are whether the node had peers, and has restored state.
        """
        has_state = not all(each.is_empty for each in restored)
        had_peers = self._roster.had_peers or any(each.mark.had_peers for each in restored)
        self._empty_at = -math.inf if has_state else self._clock()
        if not await self._sync_with_any(lambda: keep_waiting(had_peers, has_state), caught_up=has_state):
            for each in (
                () if self._is_saved else restored
            ):  # the entries may be lost, so whatever lacks them is emptied
                self._merge(Batch(dropped=each.mark.position))
            self.unconfirmed = has_state and had_peers and self._network.is_alone()
            if self.unconfirmed:
                log.warning("no agent has responded: restored blocks are served, and may include deleted ones")
        position = self.log.position
        for each, later in [
            (each, self.log.changes_after(each.mark.position)) for each in restored if not each.is_empty
        ]:
            changes = list(filterfalse(each.has_applied, later))
            self._report_gap(changes, each.stream, each.name)
            await each.apply(changes)
        self._target = target
        self.gate.open(self.log.position)
        if has_state and (changes := self.log.changes_after(position)):
            await self._start_applying(changes, {origin: position.get(origin, 0) for origin in self.log.position})
        self._record()
        if self.file.is_missing:
            self.file.append(Record(Batch()))

    async def _sync_with_any(self, keep_waiting: Callable[[], bool], *, caught_up: bool) -> bool:
        """Sync with one peer. With ``caught_up``, one that is starting counts only if all known agents are."""
        tries, synced, earlier = Counter[int](), set[int](), {each.node for each in self._roster.agents}
        while keep_waiting():
            peers = [each for each in self._network.peers() if each.state is not PeerState.LEFT]
            if agents := [each for each in peers if FEATURE in each.card.features]:
                self._rng.shuffle(agents)  # a new node comes last, because it may not have the log either
                node = int(max(agents, key=lambda each: (-tries[each.node], each.alive, each.node in earlier)).node)
                tries[node] += 1
                with contextlib.suppress(P2PKVError):
                    if await self.sync(node) or not caught_up:
                        return True
                    synced.add(node)
                if earlier and synced >= earlier | {each.node for each in agents}:
                    break
            await asyncio.sleep(POLL_S)
        return False

    # --- new entries

    async def publish(self, deletion: Deletion) -> list[Appended | None]:
        """Log a deletion and apply it on all live agents. Return their results, with None for those that are late.

        Raises:
            Busy: this node is starting, too many deletions are in flight, or absent nodes may never get the entry.
        """
        if self._target is None:
            raise Busy("cannot delete while the agent is starting", hint="Retry when it is ready.")
        excess, entries = self.log.excess_origins(), []
        for content in (deletion,) if excess is None else (excess, deletion):
            entries.append(self.log.next_entry(content))
            self._merge(Batch(entries[-1:]), late=False)
        entry = entries[-1]
        here = asyncio.shield(self._results[entry.origin, entry.number])
        asked = asyncio.gather(
            here, *(self._send(int(each.node), entries) for each in self._network.live_with(FEATURE))
        )
        older = await self._legacy.send(entry, deletion, APPEND_S) if isinstance(deletion, DeleteBlocks) else []
        await self.file.writer.flush()
        results = await asked
        if not any(results[1:]) and not self._roster.is_empty and not await self.file.writer.flush(SAVE_S):
            hint = "Repair the file system of state_dir, and repeat the request."
            raise Busy("the deletion took effect here, but was neither saved nor received by a peer", hint=hint)
        return [*results, *older]

    async def publish_again(self, deletion: DeleteBlocks) -> None:
        """Delete blocks that an agent without the log may have spread, unless they were stored again on this node."""
        if self._target is not None and (left := self._target.not_stored(deletion)).keys:
            await self.publish(left)

    async def _send(self, node: int, entries: Sequence[Entry]) -> Appended | None:
        with contextlib.suppress(P2PKVError, TimeoutError):
            for request in map(Append, entries):
                if (response := await self._network.call(node, request, Appended, APPEND_S)).behind:
                    await asyncio.wait_for(self.sync(node), APPEND_S)
                    response = await self._network.call(node, request, Appended, APPEND_S)
            return None if response.behind else response
        return None

    def _on_append(self, request: Append) -> Awaitable[Appended] | Appended:
        self._merge(Batch([entry := request.entry]), late=False)
        if (applying := self._results.get((entry.origin, entry.number))) is not None:
            return asyncio.shield(applying)
        return Appended(behind=entry.number > self.log.last(entry.origin))

    # --- syncs

    async def sync(self, node: int) -> bool:
        """Exchange the missing entries with a peer, and return whether it has caught up. Raises P2PKVError."""
        if (running := self._syncs.get(node)) is None or running.done():
            running = self._syncs[node] = asyncio.create_task(self._sync(node), name="p2pkv-sync-deletions")
            running.add_done_callback(lambda task: task.cancelled() or task.exception())  # callers may have given up
        return await asyncio.shield(running)

    async def refresh(self) -> None:
        """Try to sync with one peer, before this node passes on blocks or leases that may have been deleted."""
        if peers := self._network.live_with(FEATURE):
            with contextlib.suppress(P2PKVError, TimeoutError):
                await asyncio.wait_for(self.sync(int(self._rng.choice(peers).node)), APPEND_S)

    async def _sync(self, node: int) -> bool:
        try:
            if (card := self._network.card_of(node)) is None or not card.transports:
                raise PeerUnavailable("the peer's metadata has not arrived")
            if FEATURE in card.features:
                applied = await self._exchange(node)
            else:
                await self._legacy.repeat(node, self.publish_again)
                applied = self.log.position
        finally:
            del self._syncs[node]
        if applied is not None and (peer := self._network.peer(node)) is not None and peer.alive:
            self.gate.on_synced(node, applied, self.log.position)
        self.unconfirmed = False
        return applied is not None

    async def _exchange(self, node: int) -> Position | None:
        """Sync until each side has what the other had at first, and return the position that the peer has applied."""
        batch, own, theirs = Batch(), self.log.position, None
        for _ in range(ROUNDS_MAX):
            request = SyncLog(self.log.position, batch, self._clock() - self._grown_at)
            response = await self._network.call(node, request, LogSynced, SYNC_S)
            self._merge(response.batch, age_s=response.age_s)
            theirs = response.position if theirs is None else theirs
            batch = self.log.after(response.position, BATCH_BYTES)
            has_sent = not batch or all(response.position.get(origin, 0) >= last for origin, last in own.items())
            if has_sent and all(self.log.last(origin) >= last for origin, last in theirs.items()):
                return response.applied
        raise Busy(f"the deletion logs still differ after {ROUNDS_MAX} requests")

    async def _on_sync(self, request: SyncLog) -> LogSynced:
        self._merge(request.batch, age_s=request.age_s)
        if self._applying and not self.log.after(request.position, 0):
            await asyncio.wait(self._applying, timeout=APPLY_S)
        applied = None if self._target is None else self._applied()
        batch = self.log.after(request.position, BATCH_BYTES)
        return LogSynced(self.log.position, batch, self._clock() - self._grown_at, applied)

    def on_peer_change(self, peer: PeerView) -> None:
        """Sync with a peer that may have been away, unless other syncs are running."""
        self.gate.forget(node := int(peer.node))
        if not self._marked_peers:
            self._record()
        if peer.alive and self._wants_syncs and not self._tasks and self._rng.random() * len(self._roster.agents) < 3:
            self._sync_later(node)  # about three agents do so, whatever the size of the cell

    def tick(self) -> None:
        """Sync with a random peer, and retry what has failed. Called about once a second."""
        self.file.writer.tick()
        if self._wants_syncs and (peers := self._network.live_with(FEATURE)):
            self._sync_later(int(self._rng.choice(peers).node))
        for node in self._legacy.behind():
            self._sync_later(node)

    @property
    def _wants_syncs(self) -> bool:
        """Whether this node starts syncs. A cell that has never deleted anything needs none."""
        return self._target is not None and (bool(self.log) or self.unconfirmed)

    def _sync_later(self, node: int) -> None:
        async def sync() -> None:
            try:
                await self.sync(node)
            except P2PKVError as error:
                log.debug("cannot sync the deletion log with node %s: %s", self._network.label(node), error)

        if node not in self._syncs:
            self._tasks.start(sync(), "p2pkv-sync-deletions")

    # --- applying

    def _merge(self, batch: Batch, *, late: bool = True, age_s: float = 0.0) -> None:
        if len(self._applying) >= APPLYING_MAX:
            raise Busy(f"{APPLYING_MAX} deletions are in flight on this node", hint="Check its tiers: p2pkv status.")
        before = {each: self.log.last(each) for each in (*batch.dropped, *(entry.origin for entry in batch.entries))}
        new, changes = self.log.merge(batch)
        if not new:
            return
        self.file.append(Record(new))
        self._grown_at = now = self._clock()
        if self._target is not None:
            self.gate.on_learned(new.entries, changes)
            if now - self._empty_at < min(age_s, YOUNG_S) and not self.gate.has_pulled_from_peers:
                changes = []  # all that this node has was stored after them
            applying = self._start_applying(changes, before, late=late)
            self._results.update(((each.origin, each.number), applying) for each in new.entries[-RESULTS_MAX:])
            while len(self._results) > RESULTS_MAX:
                self._results.popitem(last=False)

    def _start_applying(self, changes: Sequence[Change], before: Position, late: bool = True) -> asyncio.Task[Appended]:
        target = self._target
        assert target is not None
        self._report_gap(changes, Stream.BLOCKS, "this node's memory and disks")
        self._report_gap(changes, Stream.LEASES, "this node's retention leases")
        pulls, first = self.gate.pulls_of(changes), asyncio.ensure_future(target.apply(changes, late=late))

        async def finish() -> Appended:
            result = await first
            if running := pulls | self.gate.pulls_of(changes):
                await asyncio.wait(running)  # each has a deadline
                await target.apply([each for each in changes if not _ends_leases(each)], late=late)
            del self._applying[task]
            delay_s = RECORD_DELAY_S * (len(self.log) + len(self._applying))
            self._recording = self._recording or asyncio.get_running_loop().call_later(delay_s, self._record)
            return result

        self._applying[task := asyncio.create_task(finish(), name="p2pkv-apply-deletions")] = before
        task.add_done_callback(log_failure)  # its entries then stay unapplied until the next start
        return task

    def _record(self) -> None:
        if self._recording is not None:
            self._recording.cancel()
            self._recording = None
        if self._target is not None:
            self._marked_peers = not self._roster.is_empty
            self._target.record(Mark(FORMAT, self._network.cell.name, self._applied(), self._marked_peers))

    def _applied(self) -> Position:
        position = self.log.position
        for before in self._applying.values():
            position |= {origin: min(number, position.get(origin, number)) for origin, number in before.items()}
        return position

    def _report_gap(self, changes: Sequence[Change], stream: Stream, name: str) -> None:
        if Gap(stream) in changes:
            self.emptied[stream] += 1
            self.emptied_at[name] = self._clock()
            log.warning("emptying %s: the deletion log no longer has the entries that were missed", name)

    def problems(self) -> list[str]:
        """Describe the files that cannot be written."""
        return list(filter(None, [self.file.writer.problem, *(self._target.problems() if self._target else ())]))

    async def stop(self) -> None:
        """Cancel the work in flight, and save the log. The next start applies what this run has not."""
        await self._tasks.stop()
        for task in (running := [*self._syncs.values(), *self._applying]):
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        self._record()
        await self.file.writer.flush(SAVE_S)


def _ends_leases(change: Change) -> bool:
    return isinstance(change, ReleaseLease) or change == Gap(Stream.LEASES)
