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
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Generic

from p2pkv.fetch.context import FetchContext
from p2pkv.fetch.destination import HoldersOf, OnFetched, P
from p2pkv.fetch.estimates import RateSample
from p2pkv.fetch.schedule import Batch, Schedule
from p2pkv.fetch.single_flight import SingleFlight
from p2pkv.fetch.stats import PullCounts, Pulled
from p2pkv.transport.base import CancelToken, PullRequest, PullResult, Transport
from p2pkv.types import Status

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
"""Delay in seconds before a fetch checks for slow or stalled block requests. The delay lets one check cover several
state changes, and lets a fast fetch finish without any check.
"""
DEAD_CONNECTION_FACTOR: Final = 6
"""Multiplier for the stall timeout of a KV block request whose peer still responds on other connections. The request is
aborted only after it has made no progress for at least the multiplied timeout.

The timeout is generous for two reasons. Aborting discards partly received blocks, and NIXL reports no progress until a
whole transfer of up to 64 MiB has arrived.
"""


class Pull(Generic[P]):
    """State of one in-flight KV block request to a source: the requested blocks, the block store slots reserved for
    those blocks, and the transfer's progress.
    """

    def __init__(
        self, batch: Batch, keys: list[bytes], slots: list[P], size: int, background: bool, now: float
    ) -> None:
        self.batch = batch
        self.background = background  # its priority at admission
        self.keys, self.slots = keys, slots  # in the order of batch.positions
        self.open = set(range(len(slots)))  # indices of the slots that the transport has not settled yet
        self.size = size
        self.received_bytes = 0
        self.task: asyncio.Task[None] | None = None
        self.progress_at = now
        self.silent = False
        self.node_responsive = False  # the node responded on another connection while this pull was stalled
        self.lost = False  # aborted after stalling for too long
        self.cancel = CancelToken()


class FetchRequest(Generic[P]):
    """The state of one running :meth:`Fetcher.fetch` call, including its in-flight block requests and their timeouts.

    The future ``done`` completes when the fetch has ended. An unexpected exception is set on that future.
    """

    def __init__(
        self,
        fetcher: FetchContext[P],
        namespace: int,
        hashes: Sequence[bytes],
        positions: Sequence[int],
        deadline: float,
        on_fetched: OnFetched,
        *,
        places: Sequence[int],
        background: bool,
        until: Callable[[int], float] | None,
        holders: HoldersOf,
    ) -> None:
        self._fetcher = fetcher
        self.namespace = namespace
        self._hashes = hashes
        self._deadline = deadline
        self._places = places
        self._until = until
        self._pulls: dict[Batch, Pull[P]] = {}
        self._loop = asyncio.get_running_loop()
        self.done: asyncio.Future[None] = self._loop.create_future()
        self._ending = False
        self._error: Exception | None = None
        self._next: asyncio.Handle | None = None
        self._timer: asyncio.Handle | None = None
        self._watching: asyncio.Handle | None = None
        self._last_step = 0.0, True  # its time, and whether admission control let all batches start
        self._recompute = False
        self._cancelled = False
        self._last_status: dict[int, Status] = {}  # by position, the status from the last source that was tried
        self._block_bytes = max(1, fetcher.destination.block_bytes(namespace))
        self.schedule = Schedule(
            fetcher.estimate,
            block_bytes=self._block_bytes,
            batch_bytes_max=fetcher.batch_bytes_max,
            salt=fetcher.salt,
        )
        self._claims = SingleFlight(
            fetcher,
            namespace,
            hashes,
            positions,
            self.schedule,
            holders=holders,
            on_fetched=on_fetched,
            background=background,
            schedule_step=self._schedule_step,
        )
        self._departed: dict[int, float] = {}  # departed node -> stall timeout of its remaining pulls, in seconds
        self._paused: dict[int, float] = {}  # stalled node -> when it was paused
        self._reconnected: set[int] = set()  # nodes that have had their one retry after a dead connection

    def cancel(self) -> None:
        """Cancel the fetch and its in-flight block requests. Other fetches that were waiting for the cancelled blocks
        request those blocks themselves.
        """
        self._cancelled = True
        self._schedule_step()

    def on_peer_recovered(self, node: int) -> None:
        """Resume requesting blocks from a stalled node that has started responding again."""
        self._paused.pop(node, None)
        self.schedule.resume(node)
        for pull in self._pulls.values():
            if pull.silent and pull.batch.source.node == node:
                pull.silent, pull.node_responsive, pull.progress_at = False, True, time.monotonic()
        self._schedule_step()

    def on_peer_gone(self, node: int, timeout_s: float) -> None:
        """Stop sending block requests to a node that has left or become unreachable. In-flight requests to the node are
        aborted once they make no progress for ``timeout_s`` seconds.
        """
        self._departed[node] = timeout_s
        self.schedule.exclude(node)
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
        for handle in (self._next, self._timer):
            if handle is not None:
                handle.cancel()
        self._next = self._timer = None
        if not self._ending:
            try:
                if self._advance(time.monotonic()):
                    return
            except Exception as error:
                self._error = error
            self._ending = True
            if self._watching is not None:
                self._watching.cancel()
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
            self._recompute = True
            self._fetcher.stats.blocks_overtaken += len(self._claims.left)
            return False
        self._claims.claim()
        for position in self.schedule.exhausted():
            # A pull that hits the deadline excludes its source, whose other blocks are then timeouts and not misses.
            unasked = Status.MISS if now < self._deadline - EARLY_S else Status.TIMEOUT
            self._claims.abandon([position], self._last_status.get(position, unasked))
        self._last_step = now, self._start_pulls(now)
        self._claims.flush_reports()
        if self._claims.new:
            self._schedule_step()  # yield to the event loop before claiming more
        if not self._claims.left:
            return False
        if self._watching is None:
            self._watching = self._loop.call_later(min(CHECK_DELAY_S, self._deadline - now), self._watch)
        return True

    def _watch(self) -> None:
        """Cancel slow block requests that idle sources could serve sooner, check for stalled requests, and set the
        timer for the next check.
        """
        self._watching = None
        now, has_capacity = (
            self._last_step
        )  # not the current time: a pause that has ended since must still wake the fetch
        try:
            for batch in self.schedule.late(now) if has_capacity else ():
                self._pulls[batch].cancel()
            until = min(
                self._deadline, self.schedule.wake_at(now), self._recompute_deadline(), self._check_timeouts(now)
            )
        except Exception as error:
            self._error, self._cancelled, until = error, True, now
        self._timer = self._loop.call_at(until, self._step)

    def _finish(self) -> None:
        """End the fetch by reporting a final status for every block that has not arrived. In-flight block requests are
        cancelled if the fetch was cancelled or has fallen back to recomputation.
        """
        self._fetcher.admission.leave(self._claims)
        in_flight = {position for batch in self._pulls for position in batch.left}
        for position in list(self._claims.left):
            status = Status.RECOMPUTE if self._recompute else self._last_status.get(position, Status.TIMEOUT)
            if position in in_flight:  # keep the claim: waiting fetches cannot pull the block until its slot is free
                self._claims.report([position], status)
            else:
                self._claims.abandon([position], status)
        self._claims.flush_reports()
        if self._recompute or self._cancelled:
            for pull in list(self._pulls.values()):
                pull.cancel()

    def _recompute_deadline(self) -> float:
        """Return the time at which the fetch stops waiting for its first missing block and falls back to recomputation,
        or infinity if no such deadline applies.
        """
        return self._until(next(iter(self._claims.left))) if self._until is not None and self._claims.left else math.inf

    # --- timeouts

    def _check_timeouts(self, now: float) -> float:
        """Suspend new block requests to stalled nodes, abort requests that have stalled for too long, and return the
        time of the next check.

        Suspending a node does not abort its in-flight requests, because the node may hold the only copy of a block and
        may recover from a brief stall.
        """
        fetcher, next_check_at = self._fetcher, math.inf
        for pull in self._pulls.values():
            if pull.cancel.cancelled:
                continue
            node = pull.batch.source.node
            # A node that delivers to other pulls is not stalled: this pull is queued behind them.
            paused_at = max(pull.progress_at, fetcher.peers.last_received_at(node)) + fetcher.stall_s
            if now >= paused_at and not pull.silent and not pull.node_responsive:
                pull.silent = True
                self._pause(node, now)
                fetcher.peers.record_timeout(node)
            lost_at = pull.progress_at + self._timeout_s(pull)
            if now >= lost_at:
                if (pull.node_responsive or now < paused_at) and node not in self._reconnected:  # dead connection
                    self._reconnected.add(node)
                else:
                    self.schedule.exclude(node)
                pull.lost = True
                pull.cancel()
                continue
            next_check_at = min(next_check_at, lost_at, math.inf if pull.silent or pull.node_responsive else paused_at)
        asked = {pull.batch.source.node for pull in self._pulls.values()}
        for node in self._paused.keys() - asked:  # this fetch has no pull that would notice their recovery
            lost_at = self._paused[node] + fetcher.lost_s
            if now >= lost_at:
                del self._paused[node]
                self.schedule.exclude(node)
                self._schedule_step()
            else:
                next_check_at = min(next_check_at, lost_at)
        return next_check_at

    def _pause(self, node: int, now: float) -> None:
        """Stop sending new KV block requests to a stalled node until the node responds again."""
        self._paused.setdefault(node, now)
        self.schedule.pause(node)

    def _timeout_s(self, pull: Pull[P]) -> float:
        """Return the number of seconds that a block request may go without progress before it is aborted."""
        fetcher, departed_s = self._fetcher, self._departed.get(pull.batch.source.node)
        if departed_s is not None:
            return departed_s
        return max(fetcher.lost_s, fetcher.stall_s * (DEAD_CONNECTION_FACTOR if pull.node_responsive else 1))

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
                self._pause(node, now)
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
            pull.task = self._loop.create_task(self._pull(pull, size))
        fetcher.admission.leave(self._claims)
        return True

    def _reserve(self, batch: Batch, background: bool, now: float) -> Pull[P] | None:
        """Reserve slots in the local block store for a batch of blocks, and return the request that will fill them.
        Return None if no slot was reserved.

        A block that gets no slot is reported to the caller immediately. Its status is OK if the block is already
        stored, and otherwise the block store's error status.
        """
        keys = [self._hashes[position] for position in batch.positions]
        slots, statuses = self._fetcher.destination.reserve_all(self.namespace, keys)
        if len(slots) < len(keys):
            without_slot = {position: Status(s) for position, s in zip(batch.positions, statuses, strict=True) if s}
            for position, status in without_slot.items():
                self._claims.abandon([position], Status.OK if status is Status.EXISTS else status)
            batch.positions = [position for position in batch.positions if position not in without_slot]
            batch.left = set(batch.positions)
            keys = [self._hashes[position] for position in batch.positions]
        return Pull(batch, keys, slots, len(slots) * self._block_bytes, background, now) if slots else None

    async def _pull(self, pull: Pull[P], admitted: int) -> None:
        """Send one block request to its source and wait for the transfer to end, then schedule the next batches of the
        fetch.
        """
        try:
            fetcher, batch = self._fetcher, pull.batch
            transport, started = fetcher.transport(batch.source), time.monotonic()
            request = PullRequest(
                batch.source.node,
                self.namespace,
                pull.keys,
                pull.slots,
                max(0.001, self._deadline - started),
                partial(self._on_progress, pull),
                pull.cancel,
                list(map(self._places.__getitem__, batch.positions)) if self._places else (),
            )
            fetcher.peers.on_pull_started(batch.source, pull.size)
            result: PullResult | None = None
            try:
                result = await transport.pull(request)
            finally:
                self._finish_pull(pull, admitted, transport, result, time.monotonic() - started)
        except Exception as error:
            self._error = error
        finally:
            self._pulls.pop(pull.batch, None)
            self._step()

    def _finish_pull(
        self, pull: Pull[P], admitted: int, transport: Transport, result: PullResult | None, took_s: float
    ) -> None:
        """Clean up after a block request has ended, and record its result.

        Unfilled slots in the block store are freed, or quarantined if the transport may still write to them. The
        request's bytes are released from the in-flight limit.
        """
        fetcher, batch = self._fetcher, pull.batch
        for i in pull.open:
            if result is not None and i in result.unsafe:
                fetcher.destination.quarantine(pull.slots[i], (transport.name, result.token))
            else:
                fetcher.destination.abort(pull.slots[i])
        fetcher.admission.release(admitted, background=pull.background)
        missing = [i for i, position in enumerate(batch.positions) if position in batch.left] if batch.left else []
        # After a local failure the same source may work over another transport, such as TCP while NIXL restarts.
        retry_source = bool(missing) and fetcher.transport(batch.source) is not transport
        self._record_result(pull, result, missing, took_s, retry_source)
        if pull.cancel.cancelled:  # the pull was late, stalled or no longer needed
            failed = [Status.TIMEOUT] * len(missing) if pull.lost else []
        else:
            failed = [result.statuses[i] for i in missing] if missing and result is not None else []
        received = len(batch.positions) - len(missing)
        fetcher.on_pulled(Pulled(batch.source, transport.name, took_s, received, pull.received_bytes, failed))
        if pull.open:
            fetcher.destination.publish()  # announces the evictions that made space for these slots
        if time.monotonic() > self._deadline + OVERRUN_GRACE_S:
            log.warning("%s pull from node %s overran its deadline", transport.name, fetcher.label(batch.source.node))

    def _on_progress(
        self, pull: Pull[P], indices: Sequence[int], statuses: bytes, placed: bytes, moved_bytes: int
    ) -> None:
        """Handle a transport's progress report: deliver the verified blocks and update the byte counts."""
        fetcher, batch, now = self._fetcher, pull.batch, time.monotonic()
        ok = Status.OK
        pull.open.difference_update(indices)
        landed, own = [], batch.source.node == 0
        if statuses.count(ok) == len(indices) and placed.count(1) in (0, len(placed)):  # one outcome for all
            positions = batch.positions
            landed = positions if len(indices) == len(positions) else [positions[i] for i in indices]
            self._claims.report(landed, ok, 1 in placed, own=own)
        else:
            for i, status, was_placed in zip(indices, statuses, placed, strict=True):
                if status == ok:
                    landed.append(batch.positions[i])
                    self._claims.report(landed[-1:], ok, bool(was_placed), own=own)
        self._claims.flush_reports()  # before the bookkeeping, because the caller is waiting
        if landed:
            self.schedule.received(batch, landed, now)
            self._claims.release(landed, ok)
            fetcher.destination.publish()
            fetcher.stats.blocks_pulled += len(landed)
            fetcher.stats.bytes_pulled += len(landed) * self._block_bytes
        if moved_bytes > pull.received_bytes:
            fetcher.peers.on_bytes_received(batch.source, moved_bytes - pull.received_bytes)
            pull.received_bytes, pull.progress_at, pull.node_responsive = moved_bytes, now, False
            if pull.silent and not pull.cancel.cancelled:  # an aborted pull reports bytes from before the stall
                pull.silent = False
                fetcher.on_peer_recovered(batch.source.node)

    def _record_result(
        self, pull: Pull[P], result: PullResult | None, missing: list[int], took_s: float, retry_source: bool
    ) -> None:
        """Update a source's performance estimate and circuit breaker after a block request, and reschedule the blocks
        that did not arrive.

        If ``retry_source`` is True, blocks that were lost to a transport failure on this node may be requested from
        that source again.
        """
        self._fetcher.stats.pulls += 1
        batch, peers, now = pull.batch, self._fetcher.peers, time.monotonic()
        node = batch.source.node
        in_time = now < self._deadline - EARLY_S  # a short caller deadline is not the node's fault
        statuses = [result.statuses[i] if result is not None else Status.LOST for i in missing]
        lower = self._fetcher.lower_sources(batch.source) if Status.MISS in statuses else ()
        for i, status in zip(missing, statuses, strict=True):
            position = batch.positions[i]
            self._last_status[position] = status
            if pull.cancel.cancelled:
                self.schedule.cancelled(batch, position)
            elif status is Status.BUSY:
                self.schedule.busy(batch, position, now)
            elif status is Status.LOST and retry_source:
                self.schedule.lost(batch, position)
            else:
                self.schedule.failed(batch, position)
                if status is Status.MISS and (usable := [each for each in lower if peers.usable(each.node)]):
                    self.schedule.fall_back(position, usable)
            if position not in self._claims.left:
                self._claims.release([position], status)
        self.schedule.ended(batch)
        waited_s = result.waited_s if result is not None else 0.0
        lost_bytes = pull.size - pull.received_bytes
        transfer_s = took_s - (result.setup_s if result is not None else 0.0)
        sample = RateSample(waited_s, transfer_s, pull.received_bytes, pull.received_bytes)
        if pull.cancel.cancelled:
            self._fetcher.stats.pulls_taken_over += not (self._recompute or self._cancelled or pull.lost)
            if pull.lost and missing:
                counts = PullCounts(len(batch.positions) - len(missing), len(missing), 0, 0)
                self._fetcher.count_failures(node, counts, "the transfer stalled")
            if not pull.received_bytes:  # the only information is that no block arrived in this time
                estimate, assumed_bytes = peers.estimate(batch.source), self._block_bytes // 2
                slower = transfer_s > estimate.first_byte_s + assumed_bytes / estimate.bytes_per_s
                sample = RateSample(0.0, transfer_s, assumed_bytes if slower else 0)
            peers.on_pull_ended(batch.source, lost_bytes, sample)
            return
        peers.on_pull_ended(batch.source, lost_bytes, sample)
        if not missing:
            peers.record_block_results(batch.source, len(batch.positions), 0)
            self._fetcher.record_success(node)
            return
        silent = not pull.received_bytes and Status.TIMEOUT in statuses
        if not silent:  # a stall opens the breaker instead; the failure rate describes a responsive source
            faults = sum(status in _FAULTS and (in_time or status is not Status.TIMEOUT) for status in statuses)
            peers.record_block_results(batch.source, len(batch.positions), faults)
        if len(missing) < len(batch.positions) and _NO_FAILURE.issuperset(statuses):
            self._fetcher.record_success(node)
        if any(status in _BROKEN and not (retry_source and status is Status.LOST) for status in statuses):
            self.schedule.exclude(node)
        if in_time and silent:
            peers.record_timeout(node)
        elif in_time and Status.UNREACHABLE in statuses:
            peers.record_failure(node)
        rejected = statuses.count(Status.REJECTED)
        if rejected:
            corrupt = [i for i, status in zip(missing, statuses, strict=True) if status is Status.REJECTED]
            self._fetcher.on_rejected(node, self.namespace, [pull.keys[i] for i in corrupt])
        counts = PullCounts(len(batch.positions) - len(missing), len(missing), rejected, statuses.count(Status.MISS))
        only_busy = set(statuses) == {Status.BUSY}  # retried several times per second, so not logged
        self._fetcher.count_failures(node, counts, "" if result is None or only_busy else result.reason)


_FAULTS: Final = frozenset({Status.TIMEOUT, Status.UNREACHABLE, Status.REJECTED})
"""Block statuses that count toward a source's failure rate. A miss or a busy response does not count."""

_NO_FAILURE: Final = frozenset({Status.MISS, Status.BUSY})
"""Block statuses that the circuit breaker tolerates. A request that delivered some blocks counts as a success if all of
its other blocks have one of these statuses.
"""

_BROKEN: Final = frozenset({Status.TIMEOUT, Status.UNREACHABLE, Status.LOST})
"""Block statuses that indicate a broken connection. After a node returns one of these statuses, the current fetch sends
that node no more requests.
"""
