"""Estimates the GPU memory that an engine's requests hold, and a new request's wait for it. This module performs no I/O.

An engine starts a request only when its whole prompt fits beside the running ones. Its metrics are too old to place a
burst, so the router counts its own requests, and each scrape corrects that count. Sizes are in tokens.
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
DURATION_WEIGHT: Final = 0.05
SCALE_MIN: Final = 0.05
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
    """

    memory: GpuMemory
    footprint: Footprint
    added_tokens: int
    sent_at: float
    prefilled_at: float


class GpuMemory:
    """The KV cache pages of one engine or data-parallel rank.

    Attributes:
        capacity_tokens: 0 unless the last scrape has reported it. Every request then fits.
        admitted_at: the last time at which the engine is known to have taken a request of any client.
    """

    def __init__(self) -> None:
        self.capacity_tokens = 0.0
        self.admitted_at = -math.inf
        self._reservations: dict[Reservation, None] = {}  # oldest first
        self._references: Counter[int] = Counter()
        self._own_tokens = 0
        self._sent_at_sum = 0.0
        self._duration_s = 0.0
        # The engine's gauges may date from any moment since the previous scrape.
        self._scraped_at = -math.inf
        self._peak_tokens = 0
        self._peak_requests = 0
        self._foreign_requests = 0.0
        self._scale = 1.0  # below 1 if prompts take less than their length, as with sliding windows
        self._overhead_tokens = 0.0  # per request: its answer, windows and recurrent state
        self._other_tokens = 0.0  # reported beyond that, mostly for other clients and routers

    @property
    def used_tokens(self) -> float:
        """The memory that the engine's requests hold or wait for."""
        return self._size(self._own_tokens, len(self._reservations)) + self._other_tokens

    @property
    def overcommitted(self) -> bool:
        """Whether one of this router's requests already waits for pages inside the engine."""
        return bool(self._reservations) and 0 < self.capacity_tokens < self.used_tokens

    def lacking_tokens(self, footprint: Footprint) -> float:
        """Return how much memory must be freed before a request can start."""
        usable_tokens = USABLE_SHARE * self.capacity_tokens
        used_tokens = self.used_tokens
        if not usable_tokens or used_tokens + self._size(footprint.tokens, 1) <= usable_tokens:
            return 0.0
        needed_tokens = self._size(self._unshared_tokens(footprint), 1)
        return min(used_tokens, max(0.0, used_tokens + needed_tokens - usable_tokens))

    def wait_s(self, footprint: Footprint, now: float) -> float:
        """Return the predicted time until a request fits. Answers have unknown lengths, so each running request is
        assumed to be equally likely to end at any moment.
        """
        lacking_tokens = self.lacking_tokens(footprint)
        if not lacking_tokens:
            return 0.0
        own_requests = len(self._reservations)
        mean_age_s = now - self._sent_at_sum / own_requests if own_requests else 0.0
        duration_s = max(self._duration_s or FIRST_DURATION_S, mean_age_s)
        one_request_tokens = self.used_tokens / max(1.0, own_requests + self._foreign_requests)
        return duration_s * max(lacking_tokens, one_request_tokens) / min(self.used_tokens, self.capacity_tokens)

    def reserve(self, footprint: Footprint, now: float, ttft_s: float) -> Reservation:
        """Count a request until :meth:`release`."""
        added_tokens = self._unshared_tokens(footprint)
        reservation = Reservation(self, footprint, added_tokens, now, now + ttft_s)
        self._reservations[reservation] = None
        self._references.update(footprint.keys)
        self._own_tokens += added_tokens
        self._sent_at_sum += now
        self._peak_tokens = max(self._peak_tokens, self._own_tokens)
        self._peak_requests = max(self._peak_requests, len(self._reservations))
        self.admitted_at = now
        return reservation

    def release(self, reservation: Reservation, now: float, *, served: bool) -> None:
        """Stop counting a request. Only one that was ``served`` shows how long requests take."""
        del self._reservations[reservation]
        for key in reservation.footprint.keys:
            self._references[key] -= 1
            if not self._references[key]:
                del self._references[key]
        self._own_tokens -= self._unshared_tokens(reservation.footprint)
        self._sent_at_sum -= reservation.sent_at
        if served:
            duration_s = now - reservation.sent_at
            known_s = self._duration_s or duration_s
            self._duration_s = known_s + DURATION_WEIGHT * (duration_s - known_s)

    def on_metrics(self, load: EngineLoad, now: float) -> None:
        """Correct the estimate by the usage that the engine reports."""
        self.capacity_tokens = load.kv_capacity_tokens
        foreign_requests = max(0.0, load.running + load.waiting - self._peak_requests)
        if foreign_requests > self._foreign_requests:
            self.admitted_at = now
        self._foreign_requests = foreign_requests
        if not self.capacity_tokens or not load.running + load.waiting:  # an idle engine may not update its gauge
            self._other_tokens = 0.0
        elif foreign_requests:
            self._other_tokens = max(0.0, load.kv_used_tokens - self._started_size(int(load.waiting)))
        else:
            self._calibrate(load)
            self._other_tokens = max(0.0, load.kv_used_tokens - self._size(self._peak_tokens, self._peak_requests))
        self._scraped_at = now
        self._peak_tokens = self._own_tokens
        self._peak_requests = len(self._reservations)

    def _calibrate(self, load: EngineLoad) -> None:
        """Learn what requests take, from an engine that has only this router's.

        An excess counts per request and a shortfall per token, so that short prompts never make a long one look larger.
        """
        overhead_tokens = max(0.0, load.kv_used_tokens - self._peak_tokens) / self._peak_requests
        self._overhead_tokens += SAMPLE_WEIGHT * (overhead_tokens - self._overhead_tokens)
        unsettled = (request for request in self._reservations if request.prefilled_at > self._scraped_at)
        settled_tokens = self._own_tokens - sum(request.added_tokens for request in unsettled)
        scale = min(1.0, max(SCALE_MIN, load.kv_used_tokens / settled_tokens)) if settled_tokens > 0 else 1.0
        if scale > self._scale or not load.waiting:  # a waiting request may hold no pages
            self._scale += SAMPLE_WEIGHT * (scale - self._scale)

    def _started_size(self, waiting: int) -> float:
        """Return the size of this router's requests, without the newest that may be among the ``waiting`` ones."""
        newest = itertools.islice(reversed(self._reservations), min(waiting, len(self._reservations)))
        unstarted = [request.added_tokens for request in newest if request.prefilled_at > self._scraped_at]
        return self._size(self._own_tokens - sum(unstarted), len(self._reservations) - len(unstarted))

    def _size(self, tokens: int, requests: int) -> float:
        return self._scale * tokens + self._overhead_tokens * requests

    def _unshared_tokens(self, footprint: Footprint) -> int:
        # A key covers its whole prefix, so the shared segments come first.
        shared = bisect.bisect_left(footprint.keys, True, key=lambda key: key not in self._references)
        return footprint.tokens - shared * footprint.segment_tokens
