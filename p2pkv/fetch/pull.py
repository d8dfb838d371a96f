"""One block request to one source: its progress, and what its result says about the source."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from p2pkv._native import BlockRange
from p2pkv.fetch.context import FetchContext
from p2pkv.fetch.estimates import RateSample
from p2pkv.fetch.stats import PullCounts
from p2pkv.fetch.window import Batch
from p2pkv.ranges import EMPTY, Ranges
from p2pkv.transport.base import STATUSES, CancelToken, PullResult
from p2pkv.types import Status

_AS_FAILURE: Final = bytes([Status.LOST, *(STATUSES.get(byte, Status.INVALID) for byte in range(1, 256))])
"""Translates the status byte of an undelivered block. A peer may send any byte."""

_FAULTS: Final = frozenset({Status.TIMEOUT, Status.UNREACHABLE, Status.REJECTED})
"""Block statuses that count toward a source's failure rate. A miss or a busy response does not count."""

_NO_FAILURE: Final = frozenset({Status.MISS, Status.BUSY})
"""Block statuses that the circuit breaker tolerates. A request that delivered some blocks counts as a success if all of
its other blocks have one of these statuses.
"""


class Pull:
    """State of one in-flight KV block request to a source: the requested blocks, the block store slots reserved for
    those blocks, and the transfer's progress.
    """

    def __init__(
        self, batch: Batch, keys: Sequence[bytes], slots: BlockRange, size: int, background: bool, now: float
    ) -> None:
        self.batch = batch
        self.via = batch.source  # the source whose transport is used
        self.background = background  # its priority at admission
        self.keys, self.slots = keys, slots  # in the order of batch.positions
        self.unsettled = len(keys)
        self.arrived = self.placed = EMPTY  # indices of the verified blocks that await delivery, and of those placed
        self.size = size
        self.received_bytes = 0
        self.task: asyncio.Task[None] | None = None
        self.progress_at = self.arrived_at = now
        self.node_progress_at = now  # the last progress of any request to its node
        self.was_queued = False  # earlier requests to its source were in flight when it started
        self.silent = False
        self.node_responsive = False  # the node responded on another connection while this pull was stalled
        self.lost = False  # aborted after stalling for too long
        self.cancel = CancelToken()


def failures_of(batch: Batch, result: PullResult | None) -> dict[Status, Ranges]:
    """Group the blocks that an ended request has not delivered by their status."""
    if not batch.left:
        return {}
    if result is None:
        return {Status.LOST: batch.left}
    groups = batch.positions.split(result.statuses.translate(_AS_FAILURE))
    return {Status(status): failed for positions, status in groups if (failed := positions & batch.left)}


def rate_source(
    fetcher: FetchContext,
    pull: Pull,
    result: PullResult | None,
    failures: dict[Status, Ranges],
    took_s: float,
    *,
    in_time: bool,
) -> None:
    """Update a source's estimate, circuit breaker and failure counters after a request has ended.

    ``in_time`` is False if the caller's deadline has passed, in which case a timeout is not the source's fault.
    """
    batch, peers = pull.batch, fetcher.peers
    node, missing = batch.source.node, sum(map(len, failures.values()))
    waited_s = result.waited_s if result is not None else 0.0
    lost_bytes = pull.size - pull.received_bytes
    transfer_s = took_s - (result.setup_s if result is not None else 0.0)
    sample = RateSample(waited_s, transfer_s, pull.received_bytes, pull.received_bytes, pull.was_queued)
    if pull.cancel.cancelled:
        if pull.lost and missing:
            counts = PullCounts(len(batch.positions) - missing, missing, 0, 0)
            fetcher.count_failures(node, counts, "the transfer stalled")
        if not pull.received_bytes:  # the only information is that no block arrived in this time
            estimate, assumed_bytes = peers.estimate(batch.source), pull.size // len(pull.keys) // 2
            slower = transfer_s > estimate.first_byte_s + assumed_bytes / estimate.bytes_per_s
            sample = RateSample(0.0, transfer_s, assumed_bytes if slower else 0, was_queued=pull.was_queued)
        peers.on_pull_ended(batch.source, lost_bytes, sample)
        return
    peers.on_pull_ended(batch.source, lost_bytes, sample)
    if not missing:
        peers.record_block_results(batch.source, len(batch.positions), 0)
        fetcher.record_success(node)
        return
    silent = not pull.received_bytes and Status.TIMEOUT in failures
    if not silent:  # a stall opens the breaker instead; the failure rate describes a responsive source
        counted = _FAULTS if in_time else _FAULTS - {Status.TIMEOUT}
        faults = sum(len(positions) for status, positions in failures.items() if status in counted)
        peers.record_block_results(batch.source, len(batch.positions), faults)
    if missing < len(batch.positions) and _NO_FAILURE.issuperset(failures):
        fetcher.record_success(node)
    if in_time and silent:
        peers.record_timeout(node)
    elif in_time and Status.UNREACHABLE in failures:
        peers.record_failure(node)
    rejected, missed = failures.get(Status.REJECTED, EMPTY), failures.get(Status.MISS, EMPTY)
    counts = PullCounts(len(batch.positions) - missing, missing, len(rejected), len(missed))
    only_busy = set(failures) == {Status.BUSY}  # retried several times per second, so not logged
    fetcher.count_failures(node, counts, "" if result is None or only_busy else result.reason)
