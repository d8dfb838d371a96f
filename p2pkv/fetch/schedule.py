"""Schedules the KV block requests of one running fetch: decides which source is asked for which blocks next, and when
to switch sources.

:mod:`.plan` assigns all blocks to sources based on throughput estimates. The estimates can be wrong, so each source is
asked for only one *batch* of its blocks at a time. A batch is sized to take 0.1 s. When a source has no assigned blocks
left, the unrequested blocks are reassigned using the latest estimates.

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
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import groupby, islice
from typing import Final

from p2pkv.fetch.plan import Estimate, Source, plan

BATCH_S: Final = 0.1
"""Target transfer time in seconds for one batch of blocks. This is long compared to the overhead of a request (0.3 ms
plus a round trip), but shorter than a delay that users would notice.
"""
UNSURE_SPREAD: Final = 0.4
UNSURE_BYTES: Final = 8 << 20
UNSURE_GROWTH: Final = 4
"""Factor by which the batch size grows after each complete batch from a source with an uncertain estimate. The first
batch is small, and batches grow until they are long enough to measure the source."""
HORIZON_BLOCKS: Final = 1024
"""Maximum number of a fetch's unrequested blocks that are assigned to sources in one planning pass, in prompt order.
Assigning takes 1 to 2 microseconds per block.
"""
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
LATE_FACTOR: Final = 1.5
LATE_GRACE_S: Final = 0.01
"""Safety margin in seconds for reassigning a slow batch of KV blocks to idle sources. A batch is reassigned if
``remaining time > 1.5 * time that the idle sources would need + margin``.
"""


class Batch:
    """A batch of KV blocks that is requested from one source in a single request."""

    __slots__ = ("asked_at", "last_at", "left", "positions", "source")

    def __init__(self, source: Source, positions: list[int], now: float) -> None:
        self.source = source
        self.positions = positions
        self.left = set(positions)
        self.asked_at = now
        self.last_at = now  # when its latest block arrived, or else when it was requested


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


class Schedule:
    """Assigns the KV blocks of one fetch to sources in batches, and reassigns blocks after failures or delays.

    Args:
        estimate: callback that returns the current performance estimate of a source.
        block_bytes: size of each block in bytes.
        batch_bytes_max: callback that returns the current maximum size of a batch in bytes. A batch always has at least
            one block.
        salt: per-node seed for breaking ties between equally fast sources.
    """

    def __init__(
        self,
        estimate: Callable[[Source], Estimate],
        *,
        block_bytes: int,
        batch_bytes_max: Callable[[], int],
        salt: int = 0,
    ) -> None:
        self._estimate = estimate
        self._block_bytes = max(1, block_bytes)
        self._batch_bytes_max = batch_bytes_max
        self._salt = salt
        # Remaining candidate sources of each missing block. Blocks share these lists, so never mutate one.
        self._sources: dict[int, Sequence[Source]] = {}
        self._late: dict[int, list[Source]] = {}  # sources that were late for a block; used as a last resort
        self._unrequested: set[int] = set()
        self._to_recheck: set[int] = set()  # blocks that lost a source or an attempt since the last exhausted() call
        self._tries: dict[int, int] = {}  # failed attempts by position
        self._takeovers: dict[int, int] = {}
        self._nodes: dict[int, _NodeState] = {}
        self._in_flight: dict[Source, Batch] = {}
        self._runs: dict[Source, list[int]] = {}  # assigned but not yet requested, in reverse order
        self._uncertain_bytes: dict[Source, int] = {}  # size limit of the next batch while the estimate is uncertain
        self._offered: set[Source] = set()  # all sources that are not excluded
        self._stale = True  # something has changed, so reassigning may give a different result

    def offer(self, positions: Collection[int], sources: Iterable[Source]) -> None:
        """Add KV blocks to the fetch's schedule, together with the sources that hold those blocks."""
        left = [source for source in sources if not self._node(source.node).down]
        self._offered.update(left)
        self._sources.update(dict.fromkeys(positions, left))
        self._unrequested.update(positions)
        if not left:
            self._to_recheck.update(positions)
        self._stale = True

    def withdraw(self, positions: Collection[int]) -> None:
        """Remove KV blocks from the fetch's schedule after they have been received or abandoned."""
        sources = self._sources
        for position in positions:
            sources.pop(position, None)
        if self._unrequested and not self._unrequested.isdisjoint(positions):
            self._unrequested.difference_update(positions)
            self._stale = True  # blocks beyond the horizon may now be within it

    def exclude(self, node: int) -> None:
        """Stop using the node for the rest of this fetch."""
        self._node(node).down = True
        self._offered = {source for source in self._offered if source.node != node}
        lists = _distinct(self._sources.values())
        left = {id(sources): [source for source in sources if source.node != node] for sources in lists}
        self._sources = {position: left[id(sources)] for position, sources in self._sources.items()}
        self._to_recheck |= self._unrequested
        self._stale = True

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

    def exhausted(self) -> list[int]:
        """Return the positions of the blocks that cannot be fetched, because no source remains or the retry limit was
        reached. Call this before :meth:`next`, and pass the result to :meth:`withdraw`.
        """
        if not self._to_recheck:
            return []
        to_recheck, self._to_recheck = sorted(self._to_recheck & self._unrequested), set()
        for position in to_recheck:
            if not self._sources[position] and (late := self._late.pop(position, None)):
                self._sources[position] = [source for source in late if not self._node(source.node).down]
                self._stale = True
        return [
            position
            for position in to_recheck
            if not self._sources[position] or self._tries.get(position, 0) >= TRIES_MAX
        ]

    def next(self, now: float) -> Batch | None:
        """Return the next batch of KV blocks to request, or None if no batch is ready. The caller must then call
        :meth:`requested` if it sends the request, or :meth:`put_back` if it does not.
        """
        if not self._unrequested:
            return None
        for attempt in (False, True):
            for source in self._runs:
                if source in self._in_flight or not self._node(source.node).ready(now):
                    continue
                positions = self._take(source)
                if positions:
                    return Batch(source, positions, now)
            if attempt or not self._assign(now):
                break
        return None

    def requested(self, batch: Batch) -> None:
        """Record that the request for a batch of KV blocks has been started."""
        self._in_flight[batch.source] = batch
        self._unrequested.difference_update(batch.positions)

    def put_back(self, batch: Batch) -> None:
        """Requeue a batch of blocks whose request could not be sent, so that :meth:`next` returns the batch again."""
        self._runs[batch.source] += reversed(batch.positions)

    def wake_at(self, now: float) -> float:
        """Return the next time at which the fetch must re-evaluate its schedule even if no event occurs, in order to
        detect a slow batch or the end of a backoff.
        """
        pauses = [node.not_before for node in self._nodes.values() if not node.down and node.not_before > now]
        watch = now + BATCH_S / 2 if self._in_flight and len(self._in_flight) < len(self._offered) else math.inf
        return min(pauses + [watch]) if self._unrequested else watch

    # --- results

    def received(self, batch: Batch, positions: Collection[int], now: float) -> None:
        """Record that some blocks of a batch were received. The caller must then remove those blocks from the schedule
        with :meth:`withdraw`.
        """
        batch.left.difference_update(positions)
        batch.last_at = now
        if not batch.left:
            self._uncertain_bytes[batch.source] = UNSURE_GROWTH * len(batch.positions) * self._block_bytes
        self._node(batch.source.node).busy_s = BUSY_PAUSE_S

    def failed(self, batch: Batch, position: int) -> None:
        """Record that the batch's source failed to deliver a block, and reschedule the block on its other sources."""
        self._tries[position] = self._tries.get(position, 0) + 1
        self._drop_source(batch, position)
        self._requeue(batch, position)

    def fall_back(self, position: int, sources: Iterable[Source]) -> None:
        """Add fallback sources for a block whose sources from the block index have all failed. Does nothing if the
        block still has a source.
        """
        if position in self._sources and not self._sources[position]:
            self.offer([position], sources)

    def cancelled(self, batch: Batch, position: int) -> None:
        """Reschedule a block of a cancelled batch, preferring another node if one holds the block."""
        if len({source.node for source in self._sources.get(position, ())}) > 1:
            self._late.setdefault(position, []).append(batch.source)
            self._drop_source(batch, position)
        self._requeue(batch, position)
        if position in self._sources:
            self._takeovers[position] = self._takeovers.get(position, 0) + 1

    def lost(self, batch: Batch, position: int) -> None:
        """Reschedule a block that was lost to a local transport failure. The same source may be retried immediately."""
        self._tries[position] = self._tries.get(position, 0) + 1
        self._requeue(batch, position)

    def busy(self, batch: Batch, position: int, now: float) -> None:
        """Reschedule a block that its source rejected as busy, and back off from that node."""
        self._requeue(batch, position)
        node = self._node(batch.source.node)
        if node.not_before <= now:
            node.not_before = now + node.busy_s
            node.busy_s = min(2.0 * node.busy_s, BUSY_PAUSE_MAX_S)

    def _drop_source(self, batch: Batch, position: int) -> None:
        """Remove a node from a KV block's candidate sources. The removed node is the one from which ``batch`` was
        requested.
        """
        sources = self._sources.get(position, ())
        if sources:
            self._sources[position] = [source for source in sources if source.node != batch.source.node]

    def _requeue(self, batch: Batch, position: int) -> None:
        """Remove a block from its batch and, if the block is still needed, queue the block to be requested again."""
        batch.left.discard(position)
        if position in self._sources:
            self._unrequested.add(position)
            self._to_recheck.add(position)

    def ended(self, batch: Batch) -> None:
        """Record that the request for a batch of blocks has ended. The caller must first record the result of every
        block in the batch.
        """
        del self._in_flight[batch.source]
        self._stale = True

    def late(self, now: float) -> list[Batch]:
        """Return the in-flight batches whose remaining blocks could be fetched sooner from idle sources. The caller
        must cancel these batches.

        First call :meth:`next` until it returns None, so that only sources without pending work count as idle.
        """
        late = []
        for batch in self._in_flight.values():
            free = {source for source in self._offered if self._is_idle(source, batch, now)}
            if not free or any(self._takeovers.get(position, 0) >= TAKEOVERS_MAX for position in batch.left):
                continue
            idle: set[Source] = set()
            blocks = 0
            for position in batch.left:
                others = free.intersection(self._sources.get(position, ()))
                idle |= others
                blocks += bool(others)
            if not idle:
                continue
            estimates = [self._estimate(source) for source in idle]
            size = blocks * self._block_bytes
            elsewhere_s = min(estimate.start_s for estimate in estimates) + size / sum(
                estimate.bytes_per_s * (1.0 - estimate.failing) for estimate in estimates
            )
            if self._remaining_s(batch, now) > LATE_FACTOR * elsewhere_s + LATE_GRACE_S:
                late.append(batch)
        return late

    def _is_idle(self, source: Source, beside: Batch, now: float) -> bool:
        return (
            source not in self._in_flight and source.node != beside.source.node and self._node(source.node).ready(now)
        )

    def _remaining_s(self, batch: Batch, now: float) -> float:
        """Estimate the remaining transfer time of a batch of blocks, in seconds. A block that is overdue by t seconds
        is assumed to need another t seconds.
        """
        estimate = self._estimate(batch.source)
        block_s = self._block_bytes / estimate.bytes_per_s
        begun_s = now - batch.last_at
        expected_s = block_s + (estimate.setup_s + estimate.first_byte_s if batch.last_at == batch.asked_at else 0.0)
        next_s = expected_s - begun_s if begun_s <= expected_s else begun_s - expected_s
        return next_s + (len(batch.left) - 1) * max(block_s, begun_s - expected_s)

    # --- assigning

    def _node(self, node: int) -> _NodeState:
        found = self._nodes.get(node)
        if found is None:
            found = self._nodes[node] = _NodeState()
        return found

    def _take(self, source: Source) -> list[int]:
        """Dequeue the next batch of blocks that are assigned to a source, and return their positions."""
        run = self._runs[source]
        blocks = self._batch_blocks(source) if len(run) > 1 else 1
        positions: list[int] = []
        while run and not positions:
            positions = list(filter(self._unrequested.__contains__, reversed(run[-blocks:])))
            del run[-blocks:]
        return positions

    def _batch_blocks(self, source: Source) -> int:
        estimate = self._estimate(source)
        size = BATCH_S * estimate.bytes_per_s
        if estimate.spread >= UNSURE_SPREAD:
            size = min(size, max(UNSURE_BYTES, self._uncertain_bytes.get(source, 0)))
        return max(1, int(min(size, self._batch_bytes_max())) // self._block_bytes)

    def _assign(self, now: float) -> bool:
        """Reassign the unrequested blocks to sources if the schedule has changed since the last assignment. Return
        whether any block was assigned.
        """
        if not self._stale:
            return False
        self._stale = False
        all_ready: set[Source] = set()
        positions: list[int] = []
        sources: list[Sequence[Source]] = []
        for candidates, same in groupby(sorted(self._unrequested), self._sources.__getitem__):
            ready = [source for source in candidates if self._nodes[source.node].ready(now)]
            self._stale |= len(ready) < len(candidates)  # reassign once the pause or backoff has ended
            if ready:
                all_ready.update(ready)
                positions += islice(same, HORIZON_BLOCKS - len(positions))
                sources += [ready] * (len(positions) - len(sources))
                if len(positions) == HORIZON_BLOCKS:
                    break
        self._runs = {}
        if not positions:
            return False
        if len(all_ready) == 1:
            self._runs[all_ready.pop()] = positions[::-1]
            return True
        assigned = plan(sources, self._estimate, block_bytes=self._block_bytes, deadline_s=math.inf, salt=self._salt)
        for run in assigned.runs:
            self._runs[run.source] = [positions[i] for i in reversed(run.positions)]
        return True


def _distinct(lists: Iterable[Sequence[Source]]) -> Collection[Sequence[Source]]:
    """Deduplicate lists of block sources by object identity. Most blocks of a prompt share a single list object."""
    return {id(sources): sources for sources in lists}.values()
