"""Estimates an engine's used GPU memory, and a new request's wait for it. This module performs no I/O.

An engine starts a request only when its whole prompt fits beside the running ones. Its metrics are too old to place a
burst, so the router counts its own requests, and each scrape corrects that count. Sizes are in tokens.

The count has only each request's first prompt. Answers, recurrent state and the rest of a batch appear in the
correction. They are not charged to a new request, whose own needs they say little about.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from p2pkv.scheduler.engines.load import EngineLoad

SEGMENT_TOKENS: Final = 512
"""The granularity at which prefixes that running requests share are counted once."""
USABLE_SHARE: Final = 0.98
"""The share of the pages that requests may fill when they start. The rest is for their answers."""
SAMPLE_WEIGHT: Final = 0.2
"""Weight of the latest scrape in the moving average of what prompts take."""
DURATION_WEIGHT: Final = 0.05
"""Weight of the latest request in the moving average of the requests' durations."""
SCALE_MIN: Final = 0.05
"""The least memory that a prompt is assumed to take, as a share of its length."""
FIRST_DURATION_S: Final = 10.0
"""The assumed duration of a request until one has ended."""


class Footprint(NamedTuple):
    """A prompt's length, and the index key at the end of each of its known segments."""

    tokens: int
    keys: Sequence[int] = ()
    segment_tokens: int = SEGMENT_TOKENS


@dataclass(eq=False, slots=True)
class Reservation:
    """A request's part of an engine's memory.

    Attributes:
        added_tokens: the tokens that it did not share with another request when it was sent.
        prefilled_at: the predicted time from which it holds all its pages.
        expires: whether it ends at that time, because the router cannot see it end.
        started_at: the time from which it has had room, if any.
    """

    memory: GpuMemory
    footprint: Footprint
    added_tokens: int
    prefilled_at: float
    expires: bool
    started_at: float | None = None


class GpuMemory:
    """The KV cache pages of one engine or data-parallel rank.

    Attributes:
        capacity_tokens: the size of the KV cache, or 0 if it is unknown. Every request then fits.
        admitted_at: the last time at which the engine may have taken a request of any client.
        duration_s: the average time for which a request holds its pages, or 0 until one has ended.
    """

    def __init__(self) -> None:
        self.capacity_tokens = 0.0
        self.admitted_at = -math.inf
        self.duration_s = 0.0
        self._last_started_at = -math.inf
        self._reservations: dict[Reservation, None] = {}  # oldest first
        self._references: Counter[int] = Counter()
        self._own_tokens = 0
        self._unstarted: dict[Reservation, None] = {}  # those that should still wait for pages, oldest first
        self._unstarted_tokens = 0
        self._started_at_sum = 0.0
        # The engine's gauges may date from any moment since the previous scrape.
        self._scraped_at = -math.inf
        self._peak_tokens = 0
        self._peak_requests = 0
        self._foreign_requests = 0.0
        self._reported_tokens = 0.0
        self._scale = 1.0  # below 1 if prompts take less than their length, as with sliding windows
        self._correction_tokens = 0.0  # reported beyond this router's prompts; may be negative

    @property
    def used_tokens(self) -> float:
        """The memory that the engine's requests hold or wait for."""
        return max(0.0, self._scale * self._own_tokens + self._correction_tokens)

    @property
    def mean_prompt_tokens(self) -> float:
        """The mean length of this router's prompts at the engine, with shared prefixes counted once, or 0."""
        return self._own_tokens / max(1, len(self._reservations))

    @property
    def overcommitted(self) -> bool:
        """Whether one of this router's requests already waits for pages inside the engine."""
        return bool(self._reservations) and 0 < self.capacity_tokens < self.used_tokens

    def lacking_tokens(self, footprint: Footprint) -> float:
        """Return how much memory must be freed before a request can start."""
        usable_tokens = USABLE_SHARE * self.capacity_tokens
        used_tokens = self.used_tokens
        if not usable_tokens or used_tokens + self._scale * footprint.tokens <= usable_tokens:
            return 0.0
        needed_tokens = self._scale * self._unshared_tokens(footprint)
        excess_tokens = max(0.0, used_tokens + needed_tokens - usable_tokens)
        return min(excess_tokens, used_tokens)  # an empty engine takes any request

    def may_fit(self, footprint: Footprint, in_pages_tokens: int) -> bool:
        """Return whether a request fits if other clients' requests hold the part that is in the engine's pages."""
        if not self._foreign_requests:
            return False
        return not self.lacking_tokens(Footprint(max(0, footprint.tokens - in_pages_tokens)))

    def wait_s(self, footprint: Footprint, now: float) -> float:
        """Return the predicted time until a request fits. Answers have unknown lengths, so each running request is
        assumed to be equally likely to end at any moment.
        """
        started_requests = len(self._reservations) - len(self._unstarted)
        mean_age_s = now - self._started_at_sum / started_requests if started_requests else 0.0
        return self._wait_s(footprint, max(self.duration_s or FIRST_DURATION_S, mean_age_s))

    def confirmed_wait_s(self, footprint: Footprint, now: float) -> float:
        """Return that prediction from measured durations alone, or 0 if the engine's own gauge shows room for the next
        request in line.
        """
        first_unstarted = next(iter(self._unstarted), None)
        next_tokens = first_unstarted.added_tokens if first_unstarted else self._unshared_tokens(footprint)
        if self._reported_tokens + self._scale * next_tokens <= USABLE_SHARE * self.capacity_tokens:
            return 0.0
        # A few long answers raise the mean age, although the other requests still free their memory quickly.
        has_started_requests = len(self._reservations) > len(self._unstarted)
        least_age_s = now - self._last_started_at if has_started_requests else 0.0
        return self._wait_s(footprint, max(self.duration_s, least_age_s))

    def _wait_s(self, footprint: Footprint, duration_s: float) -> float:
        lacking_tokens = self.lacking_tokens(footprint)
        if not lacking_tokens:
            return 0.0
        own_requests = len(self._reservations)
        one_request_tokens = self.used_tokens / max(1.0, own_requests + self._foreign_requests)
        freed_tokens = max(lacking_tokens, one_request_tokens)
        running_tokens = min(self.used_tokens, self.capacity_tokens)
        return duration_s * freed_tokens / running_tokens

    def reserve(self, footprint: Footprint, now: float, ttft_s: float, *, expires: bool = False) -> Reservation:
        """Count a request until :meth:`release`, or until its predicted first token if it ``expires``."""
        added_tokens = self._unshared_tokens(footprint)
        reservation = Reservation(self, footprint, added_tokens, now + ttft_s, expires)
        self._reservations[reservation] = None
        self._references.update(footprint.keys)
        self._own_tokens += added_tokens
        self._unstarted[reservation] = None
        self._unstarted_tokens += added_tokens
        self._start_fitting(now)
        self._peak_tokens = max(self._peak_tokens, self._own_tokens)
        self._peak_requests = max(self._peak_requests, len(self._reservations))
        self.admitted_at = now
        return reservation

    def release(self, reservation: Reservation, now: float, *, served: bool) -> None:
        """Stop counting a request, unless it has expired. Only a ``served`` one shows how long requests take."""
        if reservation not in self._reservations:
            return
        del self._reservations[reservation]
        for key in reservation.footprint.keys:
            self._references[key] -= 1
            if not self._references[key]:
                del self._references[key]
        freed_tokens = self._unshared_tokens(reservation.footprint)
        self._own_tokens -= freed_tokens
        if self._correction_tokens < 0:  # the last scrape has already discounted them
            self._correction_tokens = min(0.0, self._correction_tokens + self._scale * freed_tokens)
        if reservation.started_at is None:
            self._dequeue(reservation)
        else:
            self._started_at_sum -= reservation.started_at
            if served:
                duration_s = now - reservation.started_at
                known_s = self.duration_s or duration_s
                self.duration_s = known_s + DURATION_WEIGHT * (duration_s - known_s)
        self._start_fitting(now)

    def _start_fitting(self, now: float) -> None:
        """Start timing the requests that now have room. With their waits, durations would count the queue twice."""
        while self._unstarted:
            oldest = next(iter(self._unstarted))
            behind_size = self._scale * (self._unstarted_tokens - oldest.added_tokens)
            if 0 < self.capacity_tokens < self.used_tokens - behind_size:
                return
            self._dequeue(oldest)
            oldest.started_at = now
            self._started_at_sum += now
            self._last_started_at = now

    def _dequeue(self, reservation: Reservation) -> None:
        del self._unstarted[reservation]
        self._unstarted_tokens -= reservation.added_tokens

    def forget_metrics(self) -> None:
        """Discard what scrapes have shown. It is outdated, and another engine may take the address."""
        self.capacity_tokens = 0.0
        self._foreign_requests = 0.0
        self._reported_tokens = 0.0
        self._scale = 1.0
        self._correction_tokens = 0.0

    def on_metrics(self, load: EngineLoad, now: float, extra_sequences: float = 0.0) -> None:
        """Correct the estimate by the usage that the engine reports.

        Args:
            extra_sequences: the sequences of this router's requests that it counts besides the first of each.
        """
        expired = [request for request in self._reservations if request.expires and request.prefilled_at <= now]
        for request in expired:
            self.release(request, now, served=True)
        self.capacity_tokens = load.kv_capacity_tokens
        self._reported_tokens = load.kv_used_tokens
        self._foreign_requests = max(0.0, load.running + load.waiting - self._peak_requests - extra_sequences)
        if self._foreign_requests:  # an unchanged count does not show that they are the same requests
            self.admitted_at = now
        if self.capacity_tokens:
            self._calibrate(load)
            self._correction_tokens = self._correction(load)
        self._start_fitting(now)
        self._scraped_at = now
        self._peak_tokens = self._own_tokens
        self._peak_requests = len(self._reservations)

    def _calibrate(self, load: EngineLoad) -> None:
        """Learn which share of their length this router's prompts take."""
        if not load.running and not load.waiting:
            return
        settled_tokens = self._settled_tokens()
        scale = 1.0
        if settled_tokens > 0:  # other clients' requests can only make this too high
            scale = min(1.0, max(SCALE_MIN, load.kv_used_tokens / settled_tokens))
        if scale > self._scale or not load.waiting:  # a waiting request may hold no pages
            self._scale += SAMPLE_WEIGHT * (scale - self._scale)

    def _correction(self, load: EngineLoad) -> float:
        """Return the difference between the reported usage and this router's count, as far as it is certain."""
        if not load.running and not load.waiting:
            # An idle engine may not update its gauge. It has finished the responses that slow clients still read.
            return min(0.0, load.kv_used_tokens - self._scale * self._settled_tokens())
        own_tokens = self._started_tokens(int(load.waiting)) if self._foreign_requests else self._peak_tokens
        return max(0.0, load.kv_used_tokens - self._scale * own_tokens)

    def _settled_tokens(self) -> int:
        """Return the tokens of the requests that should have held their pages at the previous scrape."""
        unsettled = [request.added_tokens for request in self._reservations if request.prefilled_at > self._scraped_at]
        return max(0, self._own_tokens - sum(unsettled))

    def _started_tokens(self, waiting: int) -> int:
        """Return the tokens of this router's requests, without the newest that may be among the ``waiting`` ones."""
        newest = itertools.islice(reversed(self._reservations), min(waiting, len(self._reservations)))
        unstarted = [request.added_tokens for request in newest if request.prefilled_at > self._scraped_at]
        return self._own_tokens - sum(unstarted)

    def _unshared_tokens(self, footprint: Footprint) -> int:
        # A key covers its whole prefix, so the shared segments come first.
        shared = bisect.bisect_left(footprint.keys, True, key=lambda key: key not in self._references)
        return footprint.tokens - shared * footprint.segment_tokens
