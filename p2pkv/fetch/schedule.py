"""Schedules the KV block requests of one running fetch: decides which source is asked for which blocks next, and when
to switch sources.

:mod:`.plan` assigns all blocks to sources based on throughput estimates. The estimates can be wrong, so each source is
asked for only a :mod:`.window` of its blocks at a time. When a source has no assigned blocks left, the unrequested
blocks are reassigned using the latest estimates.

Once all blocks have been requested, a slow batch is cancelled and its blocks are reassigned to idle sources. This
resembles MapReduce's backup tasks (Dean and Ghemawat, 2004). However, the work is moved instead of duplicated, because
a block's destination buffer can have only one writer.

A source that failed to deliver a block is not asked for that block again. A source that was too slow is asked again
only as a last resort. A source that disconnected or timed out is not used for the rest of the fetch. A busy source is
retried with exponential backoff.

This module performs no I/O and is not thread-safe. ``now`` is monotonic time in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import reduce
from operator import or_
from typing import Final

from p2pkv.fetch.plan import Estimate, Source, plan
from p2pkv.fetch.window import BATCH_S, Batch, SourceUse, Window
from p2pkv.ranges import EMPTY, Ranges

HORIZON_BLOCKS: Final = 8_192
"""Maximum number of a fetch's unrequested blocks that are assigned to sources in one planning pass, in prompt order.
This also bounds a batch, whose slots take about 2 ms to reserve.
"""
HORIZON_RUNS: Final = 1_024
"""Maximum number of ranges that one planning pass divides among several sources. Each takes a few microseconds."""
TRIES_MAX: Final = 4
"""Maximum number of failed attempts to transfer one KV block before the fetch gives up on that block."""
TAKEOVERS_MAX: Final = 3
"""Maximum number of times that a block is reassigned because its source was too slow. These reassignments do not count
as failed attempts.
"""
BUSY_PAUSE_S: Final = 0.01
BUSY_PAUSE_MAX_S: Final = 0.32
"""Maximum backoff in seconds before retrying a source that responded as busy. A busy source is never excluded, because
it may be busy with this node's own requests.
"""
REPORT_LAG_S: Final = 0.025
"""Seconds that a transport may take to report a received block. Until then, the block is not overdue."""
LATE_FACTOR: Final = 1.5
LATE_GRACE_S: Final = 0.01
"""Safety margin in seconds for reassigning a slow batch of KV blocks to idle sources. A batch is reassigned if
``remaining time > 1.5 * time that the idle sources would need + margin``.
"""


class _NodeState:
    """Tracks whether a fetch may send block requests to a node, or whether the node is excluded, paused or in
    backoff."""

    __slots__ = ("busy_s", "down", "not_before", "paused")

    def __init__(self) -> None:
        self.down = False
        self.paused = False
        self.busy_s = BUSY_PAUSE_S  # backoff after its next busy response
        self.not_before = -math.inf

    def ready(self, now: float) -> bool:
        return not self.down and not self.paused and self.not_before <= now


class _Attempts:
    """A counter per block that stops at a limit."""

    def __init__(self, limit: int) -> None:
        self._above = [EMPTY] * limit  # entry n has the blocks that were counted more than n times

    def add(self, positions: Ranges) -> None:
        for n, counted in enumerate(self._above):
            self._above[n], positions = counted | positions, counted & positions

    @property
    def at_limit(self) -> Ranges:
        return self._above[-1]


_Sources = tuple[Source, ...]


class Schedule:
    """Assigns the KV blocks of one fetch to sources in batches, and reassigns blocks after failures or delays.

    Args:
        estimate: callback that returns the current performance estimate of a source.
        block_bytes: size of each block in bytes.
        batch_bytes_max: callback that returns the current maximum size of a batch in bytes. A batch always has at least
            one block.
        use_of: callback that returns how a source is being used, for sizing its window.
        window: the number of blocks in flight that the sources in use share, or None for no limit.
        salt: per-node seed for breaking ties between equally fast sources.
    """

    def __init__(
        self,
        estimate: Callable[[Source], Estimate],
        *,
        block_bytes: int,
        batch_bytes_max: Callable[[], int],
        use_of: Callable[[Source], SourceUse] = lambda source: SourceUse(),
        window: int | None = None,
        salt: int = 0,
    ) -> None:
        self._estimate = estimate
        self._block_bytes = max(1, block_bytes)
        self._batch_bytes_max = batch_bytes_max
        self._use_of = use_of
        self._blocks_max = window
        self._salt = salt
        self._groups: dict[_Sources, Ranges] = {}  # the offered blocks, by their remaining candidate sources
        self._late: dict[Source, Ranges] = {}  # the blocks for which a source was late; it is their last resort
        self._failed: dict[int, Ranges] = {}  # by node, the blocks that it did not deliver
        self._wanted = EMPTY  # offered and not withdrawn
        self._unrequested = EMPTY
        self._tries = _Attempts(TRIES_MAX)
        self._takeovers = _Attempts(TAKEOVERS_MAX)
        self._nodes: dict[int, _NodeState] = {}
        self._windows: dict[Source, Window] = {}
        self._in_flight: dict[Source, Window] = {}  # the windows that are not empty
        self._runs: dict[Source, Ranges] = {}  # assigned but not yet requested
        self._offered: set[Source] = set()  # all sources that are not excluded
        self._stale = True  # something has changed, so reassigning may give a different result

    def offer(self, positions: Ranges, sources: Iterable[Source]) -> None:
        """Add new KV blocks to the fetch's schedule, together with the sources that hold those blocks."""
        left = self._not_excluded(sources)
        self._offered.update(left)
        self._groups[left] = self._groups.get(left, EMPTY) | positions
        self._wanted |= positions
        self._unrequested |= positions
        self._stale = True

    def withdraw(self, positions: Ranges) -> None:
        """Remove KV blocks from the fetch's schedule after they have been received or abandoned."""
        self._wanted -= positions
        if self._unrequested & positions:
            self._unrequested -= positions
            self._stale = True  # blocks beyond the horizon may now be within it

    def exclude(self, node: int) -> None:
        """Stop using the node for the rest of this fetch."""
        self._node(node).down = True
        self._offered = {source for source in self._offered if source.node != node}
        self.avoid(node, self._wanted)

    def avoid(self, node: int, positions: Ranges) -> None:
        """Remove a node from the candidate sources of some blocks."""
        self._regroup(positions, lambda sources: tuple(source for source in sources if source.node != node))

    def pause(self, node: int) -> None:
        """Stop assigning KV blocks to a node until :meth:`resume` is called. Meanwhile, the blocks are assigned to
        other nodes that hold them.
        """
        self._node(node).paused = self._stale = True

    def resume(self, node: int) -> None:
        """Allow blocks to be assigned to a paused node again."""
        self._node(node).paused = False
        self._stale = True

    # --- requesting

    def window(self, source: Source) -> Window:
        """Return the fetch's window for a source."""
        if source not in self._windows:
            self._windows[source] = Window(source, self._block_bytes)
        return self._windows[source]

    def exhausted(self) -> Ranges:
        """Return the positions of the blocks that cannot be fetched, because no source remains or the retry limit was
        reached. Call this before :meth:`next`, and pass the result to :meth:`withdraw`.
        """
        if sourceless := self._sourceless():
            for source, late in self._late.items():
                self._add_sources(late & sourceless, [source])
                self._late[source] = late - sourceless
        return self._sourceless() | self._tries.at_limit & self._unrequested

    def next(self, now: float) -> Batch | None:
        """Return the next batch of KV blocks to request, or None if no batch is ready. The caller must then call
        :meth:`requested` if it sends the request, or :meth:`put_back` if it does not.
        """
        if not self._unrequested:
            return None
        for attempt in (False, True):
            for source in self._runs:
                if not self._node(source.node).ready(now):
                    continue
                positions = self._take(source)
                if positions:
                    return Batch(source, positions, now)
            if attempt or not self._assign(now):
                break
        return None

    def requested(self, batch: Batch) -> None:
        """Record that the request for a batch of KV blocks has been started."""
        window = self.window(batch.source)
        window.add(batch)
        self._in_flight[batch.source] = window
        self._unrequested -= batch.positions

    def put_back(self, batch: Batch) -> None:
        """Requeue a batch of blocks whose request could not be sent, so that :meth:`next` returns the batch again."""
        self._runs[batch.source] |= batch.positions

    def wake_at(self, now: float) -> float:
        """Return the next time at which the fetch must re-evaluate its schedule even if no event occurs, in order to
        detect a slow batch or the end of a backoff.
        """
        pauses = [node.not_before for node in self._nodes.values() if not node.down and node.not_before > now]
        watch = now + BATCH_S / 2 if self._in_flight and len(self._in_flight) < len(self._offered) else math.inf
        return min(pauses + [watch]) if self._unrequested else watch

    # --- results

    def received(self, batch: Batch, positions: Ranges, now: float) -> None:
        """Record that some blocks of a batch were received. The caller must then remove those blocks from the schedule
        with :meth:`withdraw`.
        """
        window = self.window(batch.source)
        window.settle(batch, positions)
        window.on_received(len(positions), now)
        self._node(batch.source.node).busy_s = BUSY_PAUSE_S

    def failed(self, batch: Batch, positions: Ranges) -> None:
        """Record that the batch's source failed to deliver blocks, and reschedule them on their other sources."""
        self._tries.add(positions)
        self._failed[batch.source.node] = self._failed.get(batch.source.node, EMPTY) | positions
        self.avoid(batch.source.node, positions)
        self._requeue(batch, positions)

    def offer_again(self, positions: Ranges, sources: Iterable[Source]) -> None:
        """Add the current sources of exhausted blocks, except for the nodes that have failed to deliver them."""
        for source in sources:
            self._add_sources(positions - self._failed.get(source.node, EMPTY), [source])

    def fall_back(self, positions: Ranges, sources: Iterable[Source]) -> None:
        """Add fallback sources for those of the blocks whose sources from the block index have all failed."""
        self._add_sources(positions & self._sourceless(), sources)

    def cancelled(self, batch: Batch, positions: Ranges) -> None:
        """Reschedule blocks of a cancelled batch, preferring another node for those that one holds."""
        elsewhere = EMPTY
        for sources, group in self._groups.items():
            if len({source.node for source in sources}) > 1:
                elsewhere |= group & positions
        self._late[batch.source] = self._late.get(batch.source, EMPTY) | elsewhere
        self.avoid(batch.source.node, elsewhere)
        self._requeue(batch, positions)
        self._takeovers.add(positions)

    def lost(self, batch: Batch, positions: Ranges) -> None:
        """Reschedule blocks that were lost to a local transport failure. The same source may be retried immediately."""
        self._tries.add(positions)
        self._requeue(batch, positions)

    def retry(self, batch: Batch, positions: Ranges) -> None:
        """Take blocks out of an ended batch, and request them again as if they had not been in it."""
        batch.positions -= positions
        self._requeue(batch, positions)

    def busy(self, batch: Batch, positions: Ranges, now: float) -> None:
        """Reschedule blocks that their source rejected as busy, and back off from that node."""
        self._requeue(batch, positions)
        node = self._node(batch.source.node)
        if node.not_before <= now:
            node.not_before = now + node.busy_s
            node.busy_s = min(2.0 * node.busy_s, BUSY_PAUSE_MAX_S)

    def _requeue(self, batch: Batch, positions: Ranges) -> None:
        """Remove blocks from their batch, and queue those that are still needed to be requested again."""
        self.window(batch.source).settle(batch, positions)
        self._unrequested |= positions & self._wanted

    def ended(self, batch: Batch) -> None:
        """Record that the request for a batch of blocks has ended. The caller must first record the result of every
        block in the batch.
        """
        window = self._in_flight[batch.source]
        window.batches.remove(batch)
        if not window.batches:
            del self._in_flight[batch.source]
        self._stale = True

    def late(self, now: float) -> list[Batch]:
        """Return the in-flight batches whose remaining blocks could be fetched sooner from idle sources. The caller
        must cancel these batches.

        First call :meth:`next` until it returns None, so that only sources without pending work count as idle.
        """
        late = []
        for source, window in self._in_flight.items():
            free = {other for other in self._offered if other.node != source.node and self._is_idle(other, now)}
            if not free:
                continue
            wanted = (window.left & self._wanted) - self._takeovers.at_limit
            idle: set[Source] = set()
            movable = EMPTY
            for sources, group in self._groups.items():
                held = group & wanted
                if held and not free.isdisjoint(sources):
                    idle |= free.intersection(sources)
                    movable |= held
            if (
                movable
                and self._remaining_s(source, now) > LATE_FACTOR * self._takeover_s(movable, idle) + LATE_GRACE_S
            ):
                cancellable = [batch for batch in window.batches if not batch.left & self._takeovers.at_limit]
                late += [batch for batch in cancellable if batch.left & movable]
        return late

    def _is_idle(self, source: Source, now: float) -> bool:
        return source not in self._in_flight and self._node(source.node).ready(now)

    def _takeover_s(self, positions: Ranges, sources: set[Source]) -> float:
        """Estimate the seconds that idle sources would need together to deliver blocks."""
        estimates = [self._estimate(source) for source in sources]
        start_s = min(estimate.start_s for estimate in estimates)
        bytes_per_s = sum(estimate.bytes_per_s * (1.0 - estimate.failing) for estimate in estimates)
        return start_s + len(positions) * self._block_bytes / bytes_per_s

    def _remaining_s(self, source: Source, now: float) -> float:
        """Estimate the seconds until a source has delivered its window. A block that is overdue by t seconds is assumed
        to need another t seconds.
        """
        window = self._in_flight[source]
        estimate = self._estimate(source)
        block_s = self._block_bytes / estimate.bytes_per_s
        begun_s = now - window.progress_at
        expected_s = block_s if window.is_flowing else block_s + estimate.setup_s + estimate.first_byte_s
        overdue_s = begun_s - expected_s - REPORT_LAG_S
        return max(0.0, expected_s - begun_s, overdue_s) + (len(window.left) - 1) * max(block_s, overdue_s)

    # --- candidate sources

    def _not_excluded(self, sources: Iterable[Source]) -> _Sources:
        return tuple([source for source in sources if not self._node(source.node).down])

    def _sourceless(self) -> Ranges:
        return self._groups.get((), EMPTY) & self._unrequested

    def _add_sources(self, positions: Ranges, sources: Iterable[Source]) -> None:
        if positions and (added := self._not_excluded(sources)):
            self._offered.update(added)
            self._regroup(positions, lambda known: known + added)

    def _regroup(self, positions: Ranges, change: Callable[[_Sources], _Sources]) -> None:
        """Apply ``change`` to the candidate sources of some blocks, and forget the withdrawn blocks."""
        groups: dict[_Sources, Ranges] = {}
        moving, staying = self._wanted & positions, self._wanted - positions
        for sources, group in self._groups.items():
            if part := group & staying:
                groups[sources] = groups.get(sources, EMPTY) | part
            if part := group & moving:
                changed = change(sources)
                groups[changed] = groups.get(changed, EMPTY) | part
        self._groups, self._stale = groups, True

    # --- assigning

    def _node(self, node: int) -> _NodeState:
        found = self._nodes.get(node)
        if found is None:
            found = self._nodes[node] = _NodeState()
        return found

    def _take(self, source: Source) -> Ranges:
        """Dequeue the next batch of blocks that are assigned to a source, if it fits in the source's window."""
        assigned = self._runs[source] & self._unrequested
        always_fits = len(assigned) == 1 and source not in self._in_flight
        positions = assigned if always_fits or not assigned else assigned[: self._batch_blocks(source)]
        self._runs[source] = assigned - positions
        return positions

    def _batch_blocks(self, source: Source) -> int:
        bytes_max = math.inf
        if self._blocks_max is not None:
            sources_in_use = len(self._runs.keys() | self._in_flight)
            bytes_max = self._blocks_max // sources_in_use * self._block_bytes
        return self.window(source).next_batch_blocks(
            self._estimate(source),
            self._use_of(source),
            is_only_source=len(self._offered) == 1,
            bytes_max=bytes_max,
            batch_bytes_max=self._batch_bytes_max(),
        )

    def _assign(self, now: float) -> bool:
        """Reassign the unrequested blocks to sources if the schedule has changed since the last assignment. Return
        whether any block was assigned.
        """
        if not self._stale:
            return False
        self._stale = False
        groups: list[tuple[Ranges, list[Source]]] = []
        horizon = EMPTY
        for candidates, group in self._groups.items():
            if waiting := group & self._unrequested:
                ready = [source for source in candidates if self._nodes[source.node].ready(now)]
                self._stale |= len(ready) < len(candidates)  # reassign once the pause or backoff has ended
                if ready:
                    groups.append((waiting, ready))
                    horizon |= waiting
        horizon = horizon[:HORIZON_BLOCKS]
        self._runs = {}
        if any(len(ready) > 1 for _, ready in groups):
            self._divide(horizon, groups)
        else:
            for waiting, (source,) in sorted(groups, key=lambda group: group[0].start):
                self._runs[source] = self._runs.get(source, EMPTY) | waiting & horizon
        return bool(groups)

    def _divide(self, horizon: Ranges, groups: list[tuple[Ranges, list[Source]]]) -> None:
        """Assign the first blocks of ``horizon`` by a plan. ``groups`` has their ready sources."""
        run_starts = reduce(or_, (group - group.shift(1) for group, _ in groups))
        while len(run_starts & horizon) > HORIZON_RUNS:  # before listing the runs, because each batch causes a pass
            horizon &= Ranges.span(0, (horizon.start + horizon.stop) // 2)
        runs = sorted((run.start, len(run), ready) for group, ready in groups for run in (group & horizon).runs)
        sources: list[tuple[range, list[Source]]] = []  # by index in the horizon, because a plan has no gaps
        stop = 0
        for _, count, ready in runs:
            start = sources.pop()[0].start if sources and sources[-1][1] is ready else stop
            stop += count
            sources.append((range(start, stop), ready))
        planned = plan(sources, self._estimate, block_bytes=self._block_bytes, deadline_s=math.inf, salt=self._salt)
        self._runs = {run.source: horizon.at(run.positions) for run in planned.runs}
