"""Runs one KV block fetch, until every block has a result and every reserved slot of the block store is committed or
released.

A fetch has no asyncio task of its own. Instead, each event schedules a call of :meth:`FetchRequest._step` on the event
loop. Each block request to a source runs as a separate task.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from array import array
from collections.abc import Callable, Hashable
from functools import partial, reduce
from operator import or_
from typing import Final

from p2pkv.fetch.context import FetchContext
from p2pkv.fetch.destination import HoldersOf, OnFetched
from p2pkv.fetch.plan import IN_SHARED, ON_DISK, Source
from p2pkv.fetch.pull import Pull, failures_of, rate_source
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.single_flight import SingleFlight
from p2pkv.fetch.stalls import Stalls
from p2pkv.fetch.stats import Pulled
from p2pkv.fetch.window import Batch, SourceUse
from p2pkv.index.chain import Chain
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.transport.base import PullRequest, PullResult, Transport
from p2pkv.types import Status, Tier

log = logging.getLogger(__name__)

EARLY_S: Final = 0.005
"""Tolerance in seconds for deciding whether a fetch's deadline has been reached. A timeout may fire slightly early,
because the event loop's clock has millisecond resolution.
"""
OVERRUN_GRACE_S: Final = 0.05
"""Time in seconds that a transport may spend on cleanup after a block request's deadline. If the transport takes
longer, a warning is logged.
"""
CHECK_DELAY_S: Final = 0.002
"""Minimum delay in seconds of a fetch's timer. A shorter timer may fire early, again and again."""
DELIVERY_DELAY_S: Final = 0.1
"""Maximum time in seconds that received blocks wait for the rest of their request. Each delivery costs a lease, a reply
to every rank and an announcement, so the number of deliveries must not follow the number of bytes.
"""
EARLY_DELIVERY_BYTES: Final = 128 << 20
EARLY_DELIVERY_INTERVAL_S: Final = 0.005
"""Received blocks of ``EARLY_DELIVERY_BYTES``, which a GPU takes milliseconds to copy, are delivered at most this
often. The caller's copies thus overlap the transfer, and the last copy is short.
"""
RECENT_S: Final = 15.0
"""Seconds for which a measured throughput is trusted to size a long batch."""


class FetchRequest:
    """The state of one running :meth:`Fetcher.fetch` call, including its in-flight block requests and their timeouts.

    The future ``done`` completes when the fetch has ended. An unexpected exception is set on that future.
    """

    def __init__(
        self,
        fetcher: FetchContext,
        chain: Chain,
        positions: Ranges,
        deadline: float,
        on_fetched: OnFetched,
        *,
        places: array[int],
        background: bool,
        until: Callable[[int], float] | None,
        window: int | None,
        holders: HoldersOf,
        on_pulled: Callable[[Pulled], None] | None,
    ) -> None:
        self._fetcher = fetcher
        self.namespace = chain.namespace
        self._hashes = chain.hashes
        self._deadline = deadline
        self._places = places
        self._until = until
        self._on_pulled = on_pulled
        self._pulls: dict[Batch, Pull] = {}
        self._loop = asyncio.get_running_loop()
        self.done: asyncio.Future[None] = self._loop.create_future()
        self._ending = False
        self._error: Exception | None = None
        self._next: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        self._delivery: asyncio.Handle | None = None
        self._delivered_at = -math.inf
        self._recompute = False
        self._cancelled = False
        self._last_status = bytearray(len(chain))  # by position, the failure at the last source; 0 if none
        self._block_bytes = max(1, fetcher.destination.block_bytes(chain.namespace))
        self.schedule = Schedule(
            fetcher.estimate,
            block_bytes=self._block_bytes,
            batch_bytes_max=fetcher.batch_bytes_max,
            use_of=partial(_use_of, fetcher, self.done, is_urgent=until is not None),
            window=window,
            salt=fetcher.salt,
        )
        self._claims = SingleFlight(
            fetcher,
            chain,
            positions,
            self.schedule,
            holders=holders,
            on_fetched=on_fetched,
            background=background,
            schedule_step=self._schedule_step,
        )
        self._stalls = Stalls(fetcher, self.schedule, self._pulls)

    def cancel(self) -> None:
        """Cancel the fetch and its in-flight block requests. Other fetches that were waiting for the cancelled blocks
        request those blocks themselves.
        """
        self._cancelled = True
        self._schedule_step()

    def on_peer_recovered(self, node: int) -> None:
        """See :meth:`Stalls.on_peer_recovered`."""
        self._stalls.on_peer_recovered(node)
        self._schedule_step()

    def on_peer_gone(self, node: int, timeout_s: float) -> None:
        """See :meth:`Stalls.on_peer_gone`."""
        self._stalls.on_peer_gone(node, timeout_s)
        self._schedule_step()

    def start(self) -> None:
        """Start the fetch. The first block requests are created immediately, without waiting for the next event loop
        iteration.
        """
        self._step()

    # --- steps

    def _schedule_step(self) -> None:
        """Schedule a run of the fetch's state machine on the event loop, unless a run is already pending."""
        if self._next is None:
            self._next = self._loop.call_soon(self._step)

    def _step(self) -> None:
        """Run the fetch's state machine once. Complete the fetch's future when every block has a result and all block
        requests have ended.
        """
        for handle in (self._next, self._timer, self._delivery):
            if handle is not None:
                handle.cancel()
        self._next = self._timer = self._delivery = None
        self.deliver()  # first, so that no deadline applies to a block that has arrived
        if not self._ending:
            try:
                if self._advance(time.monotonic()):
                    return
            except Exception as error:
                self._error = error
            self._ending = True
            try:
                self._finish()
            except Exception as error:
                self._error = error
        if self._pulls or self.done.done():
            return  # running pulls may still write to slots and places; they end by the deadline
        self._claims.schedule_step = lambda: None  # break the reference cycle
        if self._error is None:
            self.done.set_result(None)
        else:
            self.done.set_exception(self._error)

    def _advance(self, now: float) -> bool:
        """Schedule the next blocks of the fetch, send the block requests that are ready, and deliver results to the
        caller. Return False if the fetch is complete, cancelled or past a deadline.
        """
        if not self._claims.left or self._cancelled or now >= self._deadline:
            return False
        if now >= self._recompute_deadline():
            self._fetcher.deliver_received()  # the progress of the engine's other loads extends this deadline
        if now >= self._recompute_deadline():
            self._recompute = True
            self._fetcher.stats.blocks_overtaken += len(self._claims.left)
            return False
        self._claims.claim()
        if exhausted := self.schedule.exhausted():
            self._claims.find_moved(exhausted & Ranges.where(self._last_status, Status.MISS))
            # A pull that hits the deadline excludes its source, whose other blocks are then timeouts and not misses.
            unasked = Status.MISS if now < self._deadline - EARLY_S else Status.TIMEOUT
            for positions, status in self._by_last_status(self.schedule.exhausted(), unasked):
                self._claims.abandon(positions, status)
        has_capacity = self._start_pulls(now)
        self._claims.flush_reports()
        if not self._claims.left:
            return False
        self._timer = self._loop.call_soon(self._watch, now, has_capacity)  # after the new requests have been sent
        return True

    def _watch(self, now: float, has_capacity: bool) -> None:
        """Cancel slow block requests that idle sources could serve sooner, check for stalled requests, and set the
        timer for the next check.

        ``now`` is the time of the last step, so that a pause that has ended since still wakes the fetch.
        """
        try:
            for batch in self.schedule.late(now) if has_capacity else ():
                self._pulls[batch].cancel()
            until = min(self._deadline, self.schedule.wake_at(now), self._recompute_deadline(), self._stalls.check(now))
        except Exception as error:
            self._error, self._cancelled, until = error, True, now
        self._timer = self._loop.call_at(max(until, now + CHECK_DELAY_S), self._step)

    def _finish(self) -> None:
        """End the fetch by reporting a final status for every block that has not arrived. In-flight block requests are
        cancelled if the fetch was cancelled or has fallen back to recomputation.
        """
        self._fetcher.admission.leave(self._claims)
        if left := self._claims.left:
            in_flight = reduce(or_, (batch.left for batch in self._pulls), EMPTY)
            results = [(left, Status.RECOMPUTE)] if self._recompute else self._by_last_status(left, Status.TIMEOUT)
            for positions, status in results:
                self._claims.release(positions - in_flight, status)  # others cannot pull it until its slot is free
                self._claims.report(positions, status)
        self._claims.flush_reports()
        if self._recompute or self._cancelled:
            for pull in list(self._pulls.values()):
                pull.cancel()

    def _by_last_status(self, positions: Ranges, unasked: Status) -> list[tuple[Ranges, Status]]:
        """Group blocks by their last failure. Those that have not failed yet get the status ``unasked``."""
        groups = positions.split(positions.pick_bytes(self._last_status))
        return [(group, Status(status) if status else unasked) for group, status in groups]

    def _recompute_deadline(self) -> float:
        """Return the time at which the fetch stops waiting for its first missing block and falls back to recomputation,
        or infinity if no such deadline applies.
        """
        return self._until(self._claims.left.start) if self._until is not None and self._claims.left else math.inf

    # --- pulls

    def _start_pulls(self, now: float) -> bool:
        """Send a request for every batch of blocks that is ready. Return False if the limit on bytes in flight
        prevented a request from being sent.
        """
        fetcher = self._fetcher
        while (batch := self.schedule.next(now)) is not None:
            node = batch.source.node
            if not fetcher.peers.usable(node):
                self.schedule.put_back(batch)
                self._stalls.pause(node, now)
                continue
            size = len(batch.positions) * self._block_bytes
            background = self._claims.background
            if not fetcher.admission.take(self._claims, size, self._schedule_step, background=background):
                self.schedule.put_back(batch)
                return False
            pull = self._reserve(batch, background, now)
            if pull is None:
                fetcher.admission.release(size, background=background)
                continue
            self.schedule.requested(batch)
            self._pulls[batch] = pull
            pull.was_queued = fetcher.queues.add(batch.source, pull, self.done)
            pull.task = self._loop.create_task(self._pull(pull, size))
        fetcher.admission.leave(self._claims)
        return True

    def _reserve(self, batch: Batch, background: bool, now: float) -> Pull | None:
        """Reserve slots in the local block store for a batch of blocks, and return the request that will fill them.
        Return None if no slot was reserved.

        A block that gets no slot is reported to the caller immediately. Its status is OK if the block is already
        stored, and otherwise the block store's error status.
        """
        keys = batch.positions.pick(self._hashes)
        self._fetcher.make_room(batch.source, self.namespace, len(keys))
        slots, statuses = self._fetcher.destination.reserve_range(self.namespace, keys)
        for positions, status in batch.positions.split(statuses):
            if status != Status.OK:
                self._claims.abandon(positions, Status.OK if status == Status.EXISTS else Status(status))
                batch.left -= positions
        if batch.left != batch.positions:
            batch.positions, keys, slots = batch.left, batch.left.pick(self._hashes), slots.compact()
        return Pull(batch, keys, slots, len(keys) * self._block_bytes, background, now) if keys else None

    async def _pull(self, pull: Pull, admitted: int) -> None:
        """Send one block request to its source and wait for the transfer to end, then schedule the next batches of the
        fetch.
        """
        try:
            fetcher, batch = self._fetcher, pull.batch
            in_peer_pages = batch.source.is_peer and batch.source.tier is Tier.HBM
            if in_peer_pages and not self.schedule.window(batch.source).is_staged:
                pull.via = Source(batch.source.node, Tier.DRAM)  # the index lists only a node's fastest tier
            transport, started = fetcher.transport(pull.via), time.monotonic()
            request = PullRequest(
                batch.source.node,
                self.namespace,
                pull.keys,
                pull.slots,
                max(0.001, self._deadline - started),
                partial(self._on_progress, pull),
                pull.cancel,
                self._places and batch.positions.pick_words(self._places),
                pull.background,
            )
            fetcher.peers.on_pull_started(batch.source, pull.size)
            result: PullResult | None = None
            try:
                result = await fetcher.pull(transport, request)
            finally:
                self._finish_pull(pull, admitted, transport, result, time.monotonic() - started)
        except Exception as error:
            self._error = error
        finally:
            self._pulls.pop(pull.batch, None)
            self._fetcher.queues.remove(pull.batch.source, pull)
            self._step()

    def _finish_pull(
        self, pull: Pull, admitted: int, transport: Transport, result: PullResult | None, took_s: float
    ) -> None:
        """Clean up after a block request has ended, and record its result.

        Unfilled slots in the block store are freed, or quarantined if the transport may still write to them. The
        request's bytes are released from the in-flight limit.
        """
        fetcher, batch = self._fetcher, pull.batch
        self.deliver()
        if pull.unsettled:
            if result is not None and result.unsafe:
                unsafe = pull.slots.select(result.unsafe.flags(len(pull.keys)))
                fetcher.destination.quarantine_range(unsafe, (transport.name, result.token))
            fetcher.destination.abort_range(pull.slots)
        fetcher.admission.release(admitted, background=pull.background)
        failures = failures_of(batch, result)
        if pull.via != batch.source and (unsaved := failures.pop(Status.MISS, EMPTY)):
            self.schedule.window(batch.source).is_staged = True
            self.schedule.retry(batch, unsaved)
            self._claims.release(unsaved - self._claims.left, Status.MISS)
        missing = len(batch.left)
        # After a local failure the same source may work over another transport, such as TCP while NIXL restarts.
        retry_source = bool(missing) and fetcher.transport(pull.via) is not transport
        self._record_result(pull, result, failures, took_s, retry_source)
        if pull.cancel.cancelled:  # the pull was late, stalled or no longer needed
            failed = bytes([Status.TIMEOUT]) * missing if pull.lost else b""
        else:
            failed = b"".join(bytes([status]) * len(positions) for status, positions in failures.items() if result)
        received = len(batch.positions) - missing
        pulled = Pulled(batch.source, transport.name, took_s, received, pull.received_bytes, failed)
        fetcher.on_pulled(pulled)
        if self._on_pulled is not None:
            self._on_pulled(pulled)
        if received < len(pull.keys):
            fetcher.destination.publish()  # announces the evictions that made space for these slots
        if time.monotonic() > self._deadline + OVERRUN_GRACE_S:
            log.warning("%s pull from node %s overran its deadline", transport.name, fetcher.label(batch.source.node))

    def deliver(self) -> None:
        """Report the blocks that were received since the last call, and announce them to peers."""
        fetcher, arrived = self._fetcher, EMPTY
        for batch, pull in self._pulls.items():
            if pull.arrived:
                positions, own = batch.positions.at(pull.arrived), batch.source.node == 0
                self._claims.report(batch.positions.at(pull.placed), Status.OK, True, own=own)
                self._claims.report(positions, Status.OK, own=own)
                self.schedule.received(batch, positions, pull.arrived_at)
                arrived |= positions
                pull.arrived = pull.placed = EMPTY
        if not arrived:
            return
        self._delivered_at = time.monotonic()
        fetcher.stats.blocks_pulled += len(arrived)
        fetcher.stats.bytes_pulled += len(arrived) * self._block_bytes
        try:
            try:
                self._claims.flush_reports()  # before the work per block, because the caller is waiting
            finally:
                self._claims.release(arrived, Status.OK)
                fetcher.destination.publish()
        except Exception as error:  # the request must still end, and free its slots
            self._error = error

    def _on_progress(self, pull: Pull, indices: Ranges, statuses: bytes, placed: bytes, moved_bytes: int) -> None:
        """Handle a transport's progress report: collect the verified blocks and update the byte counts."""
        fetcher, batch, now = self._fetcher, pull.batch, time.monotonic()
        pull.unsettled -= len(statuses)
        if verified := indices.having(statuses, Status.OK):
            pull.arrived |= verified
            pull.placed |= indices.having(placed) & verified
            pull.arrived_at = now
            if not pull.unsettled or self._ending:
                self.deliver()
            elif self._is_worth_delivering(now):
                self._schedule_step()
            elif self._delivery is None:
                self._delivery = self._loop.call_later(DELIVERY_DELAY_S, self._step)
        new_bytes = max(0, moved_bytes - pull.received_bytes)
        is_still_arriving = batch.source == IN_SHARED and not statuses
        if new_bytes or is_still_arriving:
            fetcher.peers.on_bytes_received(batch.source, new_bytes)
            fetcher.queues.on_progress(batch.source, pull, now)
            pull.received_bytes += new_bytes
            pull.node_responsive = False
            if pull.silent and not pull.cancel.cancelled:  # an aborted pull reports bytes from before the stall
                pull.silent = False
                fetcher.on_peer_recovered(batch.source.node)

    def _is_worth_delivering(self, now: float) -> bool:
        if now - self._delivered_at < EARLY_DELIVERY_INTERVAL_S:
            return False
        waiting = sum(len(pull.arrived) for pull in self._pulls.values())
        return waiting * self._block_bytes >= EARLY_DELIVERY_BYTES

    def _record_result(
        self, pull: Pull, result: PullResult | None, failures: dict[Status, Ranges], took_s: float, retry_source: bool
    ) -> None:
        """Update a source's performance estimate and circuit breaker after a block request, and reschedule the blocks
        that did not arrive.

        If ``retry_source`` is True, blocks that were lost to a transport failure on this node may be requested from
        that source again.
        """
        self._fetcher.stats.pulls += 1
        batch, peers, now = pull.batch, self._fetcher.peers, time.monotonic()
        for status, positions in failures.items():
            positions.fill(self._last_status, status)
            if pull.cancel.cancelled:
                self.schedule.cancelled(batch, positions)
            elif status is Status.BUSY:
                self.schedule.busy(batch, positions, now)
            elif status is Status.LOST and retry_source:
                self.schedule.lost(batch, positions)
            else:
                self.schedule.failed(batch, positions)
                if status is Status.MISS:
                    lower = self._fetcher.lower_sources(batch.source)
                    self.schedule.fall_back(positions, [each for each in lower if peers.usable(each.node)])
            self._claims.release(positions - self._claims.left, status)
        self.schedule.ended(batch)
        rate_source(self._fetcher, pull, result, failures, took_s, in_time=now < self._deadline - EARLY_S)
        if pull.cancel.cancelled:
            self._fetcher.stats.pulls_taken_over += not (self._recompute or self._cancelled or pull.lost)
        elif failures:
            if any(status in _BROKEN and not (retry_source and status is Status.LOST) for status in failures):
                self.schedule.exclude(batch.source.node)
            if rejected := failures.get(Status.REJECTED):
                self._fetcher.on_rejected(batch.source.node, self.namespace, list(rejected.pick(self._hashes)))


def _use_of(fetcher: FetchContext, fetch: Hashable, source: Source, *, is_urgent: bool) -> SourceUse:
    """Return how a source is being used, as seen by the fetch that has the key ``fetch`` in the source's queue."""
    reports_progress = source.tier is Tier.DRAM or source == ON_DISK  # a peer is silent while it stages blocks
    return SourceUse(
        other_readers=fetcher.queues.other_readers(source, fetch),
        is_predictable=reports_progress and fetcher.peers.age_s(source) < RECENT_S,
        is_urgent=is_urgent,
    )


_BROKEN: Final = frozenset({Status.TIMEOUT, Status.UNREACHABLE, Status.LOST})
"""Block statuses that indicate a broken connection. After a node returns one of these statuses, the current fetch sends
that node no more requests.
"""
