"""Estimates the time to first byte, throughput, uncertainty and failure rate of each source of KV blocks.

An unmeasured peer gets a default estimate based on the network topology (:func:`default_peer_estimate`). Later
estimates come from real transfers. The mean and variance are exponentially weighted (West, 1979, "Updating mean and
variance estimates"). Transfers are weighted by size, because the throughput of a small transfer is mostly noise. As an
estimate ages, its uncertainty grows back to the default, so that a stale estimate is checked before large transfers
rely on it.

Does no I/O and is not thread-safe. ``now`` is monotonic time in seconds.
"""

from __future__ import annotations

import math
import statistics
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from p2pkv.fetch.plan import Estimate, Source
from p2pkv.types import Tier

SOURCES_MAX: Final = 8_192
WEIGHT_BYTES: Final = 4 << 20
"""Size constant, in bytes, of the moving average of a source's throughput. A transfer of this size gets a weight of ``1
- 1/e``, and smaller transfers get less weight.
"""
FIRST_BYTE_WEIGHT: Final = 0.2
DEFAULT_SPREAD: Final = 0.5
"""Relative standard deviation that is assumed for a source with no recent throughput measurement."""
STALE_S: Final = 300.0
"""Time in seconds without a transfer after which a source's throughput estimate is treated as being as uncertain as the
default estimate.
"""
WEIGHT_S: Final = 0.1
"""Time constant in seconds of the moving average of a source's throughput. A transfer of this duration gets a weight of
at least ``1 - 1/e`` regardless of its size, so the estimate adapts quickly to a slow link.
"""
OUTLIER_FACTOR_MAX: Final = 32.0
"""Maximum factor by which a throughput sample may differ from the current estimate. Samples are clamped to this range,
because a stall on this node may have distorted them.
"""
RECOVERED_FACTOR: Final = 4.0
"""A stall has ended once a transfer is this many times faster than the estimate."""
STREAM_BYTES_PER_S: Final = 3e9
SHORT_S: Final = 0.01
"""Minimum duration in seconds that a transfer must have to update the throughput estimate of a fast source.

A source counts as fast if its estimated throughput exceeds that of a single stream (``STREAM_BYTES_PER_S``). Shorter
transfers would underestimate such a source, because they use too few parallel streams and are dominated by fixed
overhead.
"""
OVERLAP_SAMPLE_S: Final = 0.05
"""Minimum seconds in a sample that begins or ends while transfers are running. They report their bytes up to 25 ms
late, so a shorter interval would be credited with too many or too few.
"""
LATENCY_BOUND_S: Final = 0.5
"""A shorter read of a disk or shared storage shows its latency, and only a lower bound of its throughput."""
STORAGE_HISTORY_S: Final = 2.0
"""Time over which their throughput is averaged, so that a hit's last, slowest blocks do not decide it."""
STORAGE_SLOWDOWN_MAX: Final = 2.0
"""Maximum factor by which ``LATENCY_BOUND_S`` of slow reading lowers that throughput."""
TYPICAL_PEERS: Final = 9
"""Number of most recently measured peers over which the median peer throughput is computed."""
SECONDS_MIN: Final = 1e-6
WEIGHT_BLOCKS: Final = 8.0
"""Smoothing constant, in blocks, of the moving average of a source's failure rate. A request for ``n`` blocks gets a
weight of ``1 - exp(-n / WEIGHT_BLOCKS)``.
"""
FAILING_MAX: Final = 0.9
"""Upper limit of a source's estimated failure rate. The circuit breaker handles sources that fail more often."""

SAME_HOST_BYTES_PER_S: Final = 3e9
"""Default throughput estimate, in bytes per second, for a peer on the same host. One CPU core achieves this throughput
over loopback TCP or with one-sided reads.
"""
AGENT_BYTES_PER_S: Final = 50e9
"""Assumed maximum throughput, in bytes per second, at which one agent can receive and verify blocks, regardless of how
many network ports its host has.
"""
SAME_HOST_FIRST_BYTE_S: Final = 0.0003
SAME_RACK_FIRST_BYTE_S: Final = 0.0005
ELSEWHERE_FIRST_BYTE_S: Final = 0.001
OVERSUBSCRIBED: Final = 2.0
"""Factor by which the default throughput estimate is reduced for a peer in another rack. In many networks, rack uplinks
are oversubscribed by a factor of 2 to 4.
"""


class NodeLocation(NamedTuple):
    """A node's host, rack and link speed. An empty ``rack`` or a ``bytes_per_s`` of 0 means unknown."""

    host_id: str
    rack: str
    bytes_per_s: float


def default_peer_estimate(ours: NodeLocation, theirs: NodeLocation | None, *, rtt_s: float) -> Estimate:
    """Return the default latency and throughput estimate for a peer that has not been measured, based on the locations
    and link speeds of this node and the peer.

    ``ours`` is this node's location and must include the link speed. ``theirs`` is the peer's location, or None if
    unknown. ``rtt_s`` is the round-trip time to the peer in seconds, or 0 if unknown.
    """
    if theirs is not None and theirs.host_id == ours.host_id:
        return Estimate(SAME_HOST_FIRST_BYTE_S, SAME_HOST_BYTES_PER_S, spread=DEFAULT_SPREAD)
    bytes_per_s, first_byte_s = min(ours.bytes_per_s, AGENT_BYTES_PER_S), ELSEWHERE_FIRST_BYTE_S
    if theirs is not None:
        bytes_per_s = min(bytes_per_s, theirs.bytes_per_s or bytes_per_s)
        if ours.rack and theirs.rack:
            if ours.rack == theirs.rack:
                first_byte_s = SAME_RACK_FIRST_BYTE_S
            else:
                bytes_per_s /= OVERSUBSCRIBED
    return Estimate(max(first_byte_s, 2.0 * rtt_s), bytes_per_s, spread=DEFAULT_SPREAD)


class RateSample(msgspec.Struct, frozen=True):
    """The timing and size of one transfer, used to update its source's throughput estimate."""

    first_byte_s: float
    seconds: float  # from the request until the last byte
    bytes_moved: int
    landed: int = 0  # the part of bytes_moved that was already reported through Estimates.on_bytes_received
    was_queued: bool = False  # earlier transfers from the source were running when this one began


class SavedEstimate(NamedTuple):
    """The saved throughput estimate of one source. ``pace_s`` is the transfer time in seconds per byte, and ``age_s``
    is the number of seconds since the last measured transfer.
    """

    node: int
    tier: int
    first_byte_s: float
    pace_s: float
    variance: float
    age_s: float
    failing: float = 0.0  # failure rate at the time of the last transfer


class _Measurements:
    """The running transfer statistics of one block source. ``pace`` stores the inverse of the throughput, in seconds
    per byte, because the fetch planner sums transfer times.
    """

    __slots__ = (
        "answered_at",
        "at",
        "failing",
        "first_byte_s",
        "in_flight",
        "pace",
        "received",
        "shared",
        "since",
        "since_begin",
        "stalled",
        "transfers",
        "unmeasured",
        "variance",
    )  # fmt: skip

    def __init__(self, first_byte_s: float, pace: float, at: float) -> None:
        self.first_byte_s = first_byte_s
        self.pace = pace
        self.variance = (DEFAULT_SPREAD * pace) ** 2
        self.at = at
        self.failing = 0.0  # fraction of requested blocks that failed, as of `answered_at`
        self.answered_at = at
        self.since = at  # start of the current sample: the last transfer's end, or the first start after being idle
        self.since_begin = True  # whether `since` is the start of a transfer
        self.received = 0  # bytes received after `since`
        self.unmeasured = True
        self.in_flight = 0  # bytes
        self.transfers = 0
        self.shared = False  # whether some of the running transfers have overlapped
        self.stalled = False  # whether the estimate includes a transfer that was an outlier

    def track_stall(self, moved: RateSample) -> None:
        """Restart the estimate from the first clearly faster transfer after a stall.

        A source that seems slow gets only small, rare probes, which could take an hour to outweigh one stall.
        """
        expected_s = self.first_byte_s + moved.bytes_moved * self.pace
        if moved.seconds > expected_s * OUTLIER_FACTOR_MAX:
            self.stalled = True
        elif self.stalled and moved.seconds < expected_s / RECOVERED_FACTOR:
            self.stalled, self.first_byte_s = False, min(self.first_byte_s, moved.first_byte_s)
            self.pace = min(self.pace, max(SECONDS_MIN, moved.seconds) / moved.bytes_moved)
            self.variance = (DEFAULT_SPREAD * self.pace) ** 2

    def measure_storage(self, tier: Tier, moved: RateSample, now: float) -> None:
        """Update the estimate of a disk or shared storage, whose throughput grows with the number of blocks in flight.

        A short read mostly waits, for example behind a disk's writes and other readers. If that lowered the throughput,
        long hits would seem slower to fetch than to recompute.
        """
        busy_s = max(SECONDS_MIN, now - self.since, min(moved.seconds, STORAGE_HISTORY_S))
        if tier is Tier.SHARED:
            is_latency_bound = moved.seconds < LATENCY_BOUND_S
            observed_s = LATENCY_BOUND_S  # single objects are often slow, however long they take
        else:  # a disk's long reads consist of short batches
            is_latency_bound = busy_s < LATENCY_BOUND_S and moved.seconds - moved.first_byte_s < WEIGHT_S
            observed_s = min(busy_s, STORAGE_HISTORY_S)
            busy_s = max(busy_s, SHORT_S)  # a drive's cache or burst allowance can serve a shorter read
        if not moved.was_queued:
            unexplained_s = max(0.0, moved.seconds - moved.bytes_moved * self.pace)
            latency_s = unexplained_s if is_latency_bound else min(unexplained_s, moved.first_byte_s)
            self.first_byte_s += FIRST_BYTE_WEIGHT * (latency_s - self.first_byte_s)
        self.received += moved.bytes_moved - moved.landed
        pace = busy_s / max(1, self.received)
        if busy_s > STORAGE_HISTORY_S:
            self.since = now - STORAGE_HISTORY_S
            self.received = int(STORAGE_HISTORY_S / pace)
        if is_latency_bound and pace > self.pace:
            if pace < STORAGE_SLOWDOWN_MAX * self.pace:  # close enough to confirm the estimate
                self.unmeasured = False
                self.at = now
            return
        # One stall ends all reads of a window together, and must count only once.
        periods = min(observed_s, now - self.at) / LATENCY_BOUND_S
        self.pace = min(pace, self.pace * STORAGE_SLOWDOWN_MAX**periods)
        self.variance = min(pace - self.pace, DEFAULT_SPREAD * self.pace) ** 2
        self.unmeasured = False
        self.at = now

    def failing_at(self, now: float) -> float:
        """Return the fraction of requested blocks that the source fails to deliver. The value decays linearly to zero
        in the ``STALE_S`` seconds after the source's last request ended.
        """
        return self.failing * max(0.0, 1.0 - max(0.0, now - self.answered_at) / STALE_S)


class Estimates:
    """An agent's latency, throughput and failure rate estimates for all sources of KV blocks.

    Args:
        default_estimate: callback that returns the estimate to use for a source that has not been measured.
    """

    def __init__(self, default_estimate: Callable[[Source], Estimate]) -> None:
        self._default_estimate = default_estimate
        self._known: OrderedDict[Source, _Measurements] = OrderedDict()  # least recently measured first
        self._recent: dict[int, float] = {}  # bytes per second of peers' arenas, by node, the latest last

    def of(self, source: Source, now: float) -> Estimate:
        """Return the current latency and throughput estimate of a KV block source, or the default estimate if the
        source has never been used.
        """
        known = self._known.get(source)
        if known is None:
            return self._default_estimate(source)
        spread = math.sqrt(known.variance) / known.pace
        stale = min(1.0, max(0.0, now - known.at) / STALE_S)
        return Estimate(
            first_byte_s=known.first_byte_s,
            bytes_per_s=1.0 / known.pace,
            busy_s=known.in_flight * known.pace,
            spread=spread + stale * max(0.0, DEFAULT_SPREAD - spread),
            failing=min(FAILING_MAX, known.failing_at(now)),
        )

    def typical_bytes_per_s(self) -> float:
        """Return the median throughput, in bytes per second, of the DRAM caches of recently measured peers, or 0 if no
        peer has been measured.
        """
        return statistics.median_low(self._recent.values()) if self._recent else 0.0

    def age_s(self, source: Source, now: float) -> float:
        """Return the seconds since the source's throughput was last measured, or infinity if it never was."""
        known = self._known.get(source)
        return math.inf if known is None or known.unmeasured else max(0.0, now - known.at)

    def begin(self, source: Source, size: int, now: float) -> None:
        """Record the start of a transfer of ``size`` bytes. Each call must be followed by a call of :meth:`end`."""
        known = self._get_or_create(source, now)
        if known.transfers == 0:
            known.since, known.since_begin, known.received = now, True, 0
        known.in_flight += size
        known.shared |= known.transfers > 0
        known.transfers += 1

    def on_bytes_received(self, source: Source, size: int) -> None:
        """Record that ``size`` of the bytes in flight from the source were received."""
        known = self._known.get(source)
        if known is not None:
            known.in_flight = max(0, known.in_flight - size)
            known.received += size

    def end(self, source: Source, size: int, moved: RateSample | None, now: float) -> None:
        """Record the end of a transfer from a KV block source, and update the source's throughput estimate.

        If transfers from one source overlap, the update uses all bytes received since the previous transfer ended. The
        estimate therefore reflects the source's total throughput.

        Args:
            size: number of the transfer's bytes that were not reported through :meth:`on_bytes_received`.
            moved: the transfer's measured timing and size. If None, the throughput estimate is not updated.
        """
        known = self._get_or_create(source, now)
        known.in_flight = max(0, known.in_flight - size)
        known.transfers = max(0, known.transfers - 1)
        shared, known.shared = known.shared, known.shared and known.transfers > 0
        if moved is None or moved.bytes_moved <= 0:
            return
        known.track_stall(moved)
        if source.tier in (Tier.SSD, Tier.SHARED):
            known.measure_storage(source.tier, moved, now)
            self._known.move_to_end(source)
            return
        is_staged = source.is_peer and source.tier is not Tier.DRAM
        if is_staged or moved.was_queued:
            # The wait for the first byte includes staging or earlier transfers, so it grows with their size.
            moved = msgspec.structs.replace(moved, first_byte_s=min(moved.first_byte_s, known.first_byte_s))
        known.first_byte_s += FIRST_BYTE_WEIGHT * (moved.first_byte_s - known.first_byte_s)
        seconds, size = moved.seconds - moved.first_byte_s, moved.bytes_moved
        if known.pace < 1.0 / STREAM_BYTES_PER_S and max(seconds, size * known.pace) < SHORT_S:
            return
        if shared:
            seconds, size = self._overlapping_sample(known, moved, now)
            whole = known.since_begin and not known.transfers  # no bytes are unreported at either end of the interval
            if size == 0 or (seconds < OVERLAP_SAMPLE_S and not whole):
                known.received = size
                return  # this interval becomes part of the next sample
        known.since, known.since_begin, known.received = now, False, 0
        pace = max(SECONDS_MIN, seconds) / size
        weight = 1.0 - math.exp(-max(size / WEIGHT_BYTES, seconds / WEIGHT_S))
        if seconds < WEIGHT_S and (source.tier is Tier.HBM or not known.unmeasured):
            # A brief delay, such as a busy holder's, does not grow with the size. Extrapolated from one block, it would
            # make a long prefix seem slower to fetch than to recompute.
            pace = min(pace, known.pace * (1.0 + seconds / SHORT_S))
        if known.unmeasured:  # any measurement is better than the default
            known.unmeasured = False
            weight = max(weight, 0.5)
        else:
            pace = min(max(pace, known.pace / OUTLIER_FACTOR_MAX), known.pace * OUTLIER_FACTOR_MAX)
        deviation = pace - known.pace
        known.pace += weight * deviation
        known.variance = (1.0 - weight) * (known.variance + weight * deviation * deviation)
        known.at = now
        self._known.move_to_end(source)
        if source.is_peer and source.tier is Tier.DRAM:
            self._recent.pop(source.node, None)
            self._recent[source.node] = 1.0 / known.pace
            if len(self._recent) > TYPICAL_PEERS:
                del self._recent[next(iter(self._recent))]

    def record_block_results(self, source: Source, asked: int, failed: int, now: float) -> None:
        """Update the source's failure rate after a request. ``asked`` is the number of requested blocks and must be at
        least 1. ``failed`` is the number of blocks that failed because of the source.
        """
        known = self._get_or_create(source, now)
        was = known.failing_at(now)
        known.failing = was + (1.0 - math.exp(-asked / WEIGHT_BLOCKS)) * (failed / asked - was)
        known.answered_at = now

    @staticmethod
    def _overlapping_sample(known: _Measurements, moved: RateSample, now: float) -> tuple[float, int]:
        """Return a throughput sample for overlapping transfers from one source: the seconds elapsed since the current
        sampling interval began, and the bytes received in that time.
        """
        seconds = now - known.since
        unreported = moved.bytes_moved - moved.landed  # assumed to have arrived evenly over the transfer
        size = known.received + int(unreported * min(1.0, seconds / max(SECONDS_MIN, moved.seconds)))
        waited_s = min(moved.first_byte_s, seconds / 2) if known.since_begin else 0.0
        return seconds - waited_s, size

    def forget(self, node: int) -> None:
        """Drop a departed node's estimates, because a different machine may rejoin under the same id."""
        for source in [source for source in self._known if source.node == node]:
            del self._known[source]

    def snapshot(self, now: float) -> list[SavedEstimate]:
        """Return the throughput estimates of all measured KV block sources, for saving to disk."""
        return [
            SavedEstimate(
                source.node,
                source.tier,
                known.first_byte_s,
                known.pace,
                known.variance,
                max(0.0, now - known.at),
                known.failing,
            )
            for source, known in self._known.items()
            if not known.unmeasured
        ]

    def restore(self, kept: Iterable[SavedEstimate], now: float) -> int:
        """Load saved throughput estimates, skipping invalid entries, and return the number of estimates loaded."""
        count = 0
        for one in kept:
            numbers = (one.first_byte_s, one.pace_s, one.variance, one.age_s)
            if not all(math.isfinite(number) and number >= 0 for number in numbers) or one.pace_s == 0:
                continue
            if not 0 <= one.failing <= 1:
                continue
            try:
                tier = Tier(one.tier)
            except ValueError:
                continue
            known = self._get_or_create(Source(one.node, tier), now)
            known.first_byte_s, known.pace, known.variance = one.first_byte_s, one.pace_s, one.variance
            known.at = now - one.age_s
            known.failing, known.answered_at = one.failing, known.at
            known.unmeasured = False
            count += 1
        return count

    def _get_or_create(self, source: Source, now: float) -> _Measurements:
        known = self._known.get(source)
        if known is None:
            self._evict_idle()
            default = self._default_estimate(source)
            known = self._known[source] = _Measurements(default.first_byte_s, 1.0 / default.bytes_per_s, now)
        return known

    def _evict_idle(self) -> None:
        """Evict the least recently measured idle sources until the table of estimates has a free entry."""
        while len(self._known) >= SOURCES_MAX:
            idle = next((source for source, known in self._known.items() if known.in_flight == 0), None)
            if idle is None:
                return  # the number of concurrent pulls is bounded elsewhere
            del self._known[idle]
