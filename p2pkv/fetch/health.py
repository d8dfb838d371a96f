"""Tracks the expected performance and the availability of each source of KV blocks.

Combines the throughput estimates with the per-peer circuit breakers, and supplies the clock for both. A peer whose
circuit breaker is open is probed in the background, so that no caller waits for the probe.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable

from p2pkv.fetch.breaker import Breakers, BreakerState, Fault
from p2pkv.fetch.estimates import Estimates, RateSample, SavedEstimate
from p2pkv.fetch.plan import Estimate, Source


class PeerHealth:
    """An agent's throughput estimates and circuit breakers for all sources of KV blocks. Runs on the event loop thread.

    Args:
        default_estimate: callback that returns the estimate to use for a source that has not been measured.
        heard_at: callback that returns the time, according to ``clock``, of the last message from a node. Responses to
            block requests do not count.
        on_open: callback that receives the id of a node whose circuit breaker has opened.
        setup_s: callback that returns the expected time in seconds to connect to a node, or 0 if already connected.
        load_bytes: callback that returns the number of bytes that a node reports it is serving to all readers,
            including this node.
        clock: function that returns monotonic time. Do not pass uvloop's clock, whose millisecond resolution is too
            coarse for fast responses.
    """

    def __init__(
        self,
        default_estimate: Callable[[Source], Estimate],
        *,
        heard_at: Callable[[int], float],
        on_open: Callable[[int], None] = lambda node: None,
        setup_s: Callable[[int], float] = lambda node: 0.0,
        load_bytes: Callable[[int], int] = lambda node: 0,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
    ) -> None:
        self.estimates = Estimates(default_estimate)
        self.breakers = Breakers(rng or random.Random())
        self._heard_at = heard_at
        self._on_open = on_open
        self._setup_s = setup_s
        self._load_bytes = load_bytes
        self._clock = clock
        self._received_at: dict[int, float] = {}  # by node

    def estimate(self, source: Source, *, include_own_pulls: bool = True) -> Estimate:
        """Return a source's estimated latency and throughput. If ``include_own_pulls`` is True, the queueing delay
        includes this node's own in-flight requests to the source.
        """
        measured = self.estimates.of(source, self._clock())
        # The source serves earlier requests first. Its reported load includes this node's own pulls.
        others_s = max(0.0, self._load_bytes(source.node) / measured.bytes_per_s - measured.busy_s)
        busy_s = others_s + (measured.busy_s if include_own_pulls else 0.0)
        setup_s = self._setup_s(source.node)
        return Estimate(measured.first_byte_s, measured.bytes_per_s, busy_s, measured.spread, setup_s, measured.failing)

    def age_s(self, source: Source) -> float:
        """Return the seconds since the source's throughput was last measured, or infinity if it has never been
        measured.
        """
        return self.estimates.age_s(source, self._clock())

    def last_received_at(self, node: int) -> float:
        """Return the monotonic time at which block data was last received from the node, or negative infinity if none
        has been received.
        """
        return self._received_at.get(node, float("-inf"))

    def usable(self, node: int) -> bool:
        """Return whether KV blocks may be requested from the node, which is the case only while the node's circuit
        breaker is closed.
        """
        return self.breakers.state(node, self._clock()) is BreakerState.CLOSED

    def should_probe(self, node: int) -> bool:
        """Return whether the node's circuit breaker allows a probe request now. The caller must report the probe's
        outcome with :meth:`record_success`, :meth:`record_timeout` or :meth:`record_failure`.
        """
        self.breakers.on_message(node, self._heard_at(node))
        return self.breakers.allows(node, self._clock())

    def snapshot(self) -> list[SavedEstimate]:
        """Return the throughput estimates of all measured KV block sources, for saving to disk."""
        return self.estimates.snapshot(self._clock())

    def restore(self, kept: Iterable[SavedEstimate]) -> int:
        """Load saved throughput estimates, and return the number of KV block sources whose estimates were restored."""
        return self.estimates.restore(kept, self._clock())

    # --- transfers

    def on_pull_started(self, source: Source, size: int) -> None:
        """Record the start of a request for ``size`` bytes of KV blocks from a source."""
        self.estimates.begin(source, size, self._clock())

    def on_bytes_received(self, source: Source, size: int) -> None:
        """Record that ``size`` bytes were received from the source."""
        self.estimates.on_bytes_received(source, size)
        self._received_at[source.node] = self._clock()

    def on_pull_ended(self, source: Source, size: int, moved: RateSample) -> None:
        """Update a source's throughput estimate after a block request has ended.

        ``size`` is the number of requested bytes that did not arrive. ``moved`` holds the transfer's duration, time to
        first byte and number of bytes received.
        """
        self.estimates.end(source, size, moved, self._clock())

    def record_block_results(self, source: Source, asked: int, failed: int) -> None:
        """Update the source's failure rate after a request. ``asked`` is the number of requested blocks, and ``failed``
        is the number of blocks that failed because of the source.
        """
        if asked:
            self.estimates.record_block_results(source, asked, failed, self._clock())

    # --- circuit breakers

    def record_success(self, node: int) -> None:
        """Record a successful block request or probe request, which closes the node's circuit breaker."""
        self.breakers.record_success(node)

    def record_timeout(self, node: int) -> None:
        """Record that the node sent no response before a timeout, which opens its circuit breaker."""
        self._record_fault(node, Fault.SILENT)

    def record_failure(self, node: int) -> None:
        """Record that the node refused or dropped a connection. Repeated failures open its circuit breaker."""
        self._record_fault(node, Fault.FAILED)

    def record_corruption(self, node: int) -> None:
        """Record a circuit breaker fault for a node whose response contained only blocks that failed checksum
        verification.
        """
        self._record_fault(node, Fault.WRONG)

    def forget(self, node: int) -> None:
        """Drop the estimates and the circuit breaker of a node that has left, restarted or become unreachable."""
        self.estimates.forget(node)
        self.breakers.forget(node)
        self._received_at.pop(node, None)

    def _record_fault(self, node: int, fault: Fault) -> None:
        if self.breakers.record_fault(node, fault, self._clock()):
            self._on_open(node)
