"""Estimates an engine's prefill rate and queueing delay. This module performs no I/O.

The estimated queue consists of the requests that this router has sent to the engine and that have not produced a first
token yet. Requests from other clients appear only in the engine's own count of waiting requests.

The router can observe the first token only in streamed responses. A non-streamed request is therefore assumed to finish
its prefill at the predicted time.

The prefill rate is learned from the engine's own prefill time metrics, and from streamed requests whose prefill did not
overlap with another prefill.
"""

from __future__ import annotations

import itertools
from typing import Final, NamedTuple

from p2pkv.scheduler.engines.load import Prefills

START_S: Final = 1e-4
"""Assumed prefill time per token until one has been measured (10,000 tokens per second)."""
SAMPLE_WEIGHT: Final = 0.2
"""Weight of the latest sample in the moving average of the prefill time."""
EQUAL_WITHIN_FACTOR: Final = 2.0
"""Tolerance factor for differences in prefill rate between engines. An engine whose measured rate is within this factor
of the median of all engines is assumed to have the median rate. Differences in prompt length and batching alone can
cause variation of this size.
"""
SAMPLES_MIN: Final = 10
"""Minimum number of prefill measurements before the router uses an engine's own prefill rate instead of the median rate
of all engines.
"""
SLOW_SAMPLE_TTL_S: Final = 60.0
"""Number of seconds for which a slow prefill measurement of an engine stays in effect. The measurement is ignored
afterwards, so that the engine receives traffic again.
"""
TOKENS_MIN: Final = 256
"""Minimum number of prefilled tokens for a request to be used in estimating the prefill rate. Timings of shorter
prefills are too noisy.
"""
STEP_S: Final = 0.05
"""Assumed overhead in seconds that a request's TTFT includes besides prefill: tokenization and waiting for the current
engine step.

On a GPU, this overhead exceeds the prefill time of a few hundred tokens, and would make the engine look slow. The
overhead is therefore subtracted from any measurement that is slower than the engine's current estimate.
"""
REST_TOKENS: Final = 16
"""Number of tokens at the end of a prompt that are assumed to need prefill even after a full cache hit."""


class _QueuedRequest(NamedTuple):
    at: float
    expected_s: float
    expires_at: float  # when the request is assumed to have left the queue
    read_s: float
    bypassed: bool = False  # a stream whose first token the router will not see


class _Totals(NamedTuple):
    """Sums over a queue that is not empty. They are read far more often than the queue changes."""

    behind_s: float  # the prefill time of all requests but the oldest
    streamed_s: float
    first_streamed_at: float
    first_expiry_at: float


class PrefillEstimator:
    """The estimated prefill rate and queue of one engine."""

    def __init__(self) -> None:
        self.token_s = 0.0
        """The average prefill time per token, in seconds; 0 if it has not been measured."""
        self.sent = 0
        """The number of this router's requests at the engine that have no first token yet."""
        self.sent_peak = 0
        """The highest value of ``sent`` since the last metrics scrape."""
        self.unstreamed_s = 0.0
        """The predicted prefill time of the unstreamed requests that were sent since the last metrics scrape."""
        self._queue: dict[int, _QueuedRequest] = {}
        self._cached_totals: _Totals | None = None
        self._numbers = itertools.count()
        self._ended_at = float("-inf")
        self._sampled_at = float("-inf")
        self._samples = 0
        self._reported = Prefills()

    def expected_s(self, usual_s: float, now: float) -> float:
        """Return the engine's expected prefill time per token, in seconds.

        The result is ``usual_s``, the median of all engines, unless enough measurements show that this engine is
        significantly faster or slower.
        """
        faster = 0.0 < self.token_s * EQUAL_WITHIN_FACTOR < usual_s
        slower = self.token_s > usual_s * EQUAL_WITHIN_FACTOR and now - self._sampled_at < SLOW_SAMPLE_TTL_S
        return self.token_s if self._samples >= SAMPLES_MIN and (faster or slower) else usual_s

    def on_metrics(self, sums: Prefills, now: float) -> None:
        """Update the prefill rate from the cumulative prefill metrics that the engine reports."""
        requests, seconds, tokens = (new - old for new, old in zip(sums, self._reported, strict=True))
        self._reported = sums
        if requests > 0 and seconds > 0 and tokens >= requests * TOKENS_MIN:
            self._add_sample(seconds / requests, tokens / requests, now)

    def queue_s(self, now: float) -> float:
        """Return the expected number of seconds until the engine has prefilled all requests that this router has sent
        to it.

        The result is the remaining prefill time of the oldest request plus the full expected prefill time of each later
        request. If the oldest request is overdue by t seconds, its remaining time is assumed to be t seconds. This
        keeps a hung engine from appearing idle.
        """
        if self._queue:
            if self._totals().first_expiry_at <= now:
                for number in [number for number, each in self._queue.items() if each.expires_at <= now]:
                    self._dequeue(number, self._queue[number].expires_at)
            self._expire_bypassed(now)
        if not self._queue:
            return 0.0
        oldest = next(iter(self._queue.values()))
        begun = max(oldest.at, self._ended_at)  # prefills are assumed to run sequentially
        return abs(oldest.expected_s - (now - begun)) + self._totals().behind_s

    def streamed_backlog_s(self, now: float) -> float:
        """Return the predicted prefill or read time that remains of the streamed requests without a first token.

        Unlike in :meth:`queue_s`, an overdue request adds nothing. It may wait for something else, such as a grammar.
        """
        self._expire_bypassed(now)
        if not self._queue or not (totals := self._totals()).streamed_s:
            return 0.0
        return max(0.0, totals.streamed_s - (now - max(totals.first_streamed_at, self._ended_at)))

    def _totals(self) -> _Totals:
        if self._cached_totals is None:
            queued = list(self._queue.values())
            streamed = [each for each in queued if each.expires_at == float("inf")]
            self._cached_totals = _Totals(
                sum(each.expected_s for each in queued[1:]),
                max(sum(each.expected_s for each in streamed), sum(each.read_s for each in streamed)),
                streamed[0].at if streamed else 0.0,
                min(each.expires_at for each in queued),
            )
        return self._cached_totals

    def begin(self, now: float, expected_s: float, *, streams: bool = True, read_s: float = 0.0) -> int:
        """Add a request to the engine's estimated prefill queue, and return an id to pass to :meth:`end`.

        ``streams`` is True if the router will observe the request's first token. ``read_s`` is the time to read its
        cached blocks, during which the engine prefills other requests.
        """
        number = next(self._numbers)
        expires_at = float("inf") if streams else now + self.queue_s(now) + expected_s
        self._queue[number] = _QueuedRequest(now, expected_s, expires_at, read_s)
        self.sent, self._cached_totals = len(self._queue), None
        self.sent_peak = max(self.sent_peak, self.sent)
        self.unstreamed_s += 0.0 if streams else expected_s
        return number

    def is_queued(self, number: int, now: float) -> bool:
        """Return whether a request still awaits its first token, as observed or else as predicted."""
        self.queue_s(now)  # removes the unobserved requests that are due
        return number in self._queue

    def stop_observing(self, number: int) -> None:
        """Record that the router will not see a stream's first token.

        The request keeps its place, so that an overdue prefill delays it. It leaves the queue once it has been the
        oldest for its predicted time, or when a later request has its first token or ends.
        """
        if (sent := self._queue.get(number)) is not None:
            self._queue[number] = sent._replace(bypassed=True)

    def _expire_bypassed(self, now: float) -> None:
        while self._queue:
            number, oldest = next(iter(self._queue.items()))
            if not oldest.bypassed or (due_at := max(oldest.at, self._ended_at) + oldest.expected_s) > now:
                return
            self._dequeue(number, due_at)

    def end(self, number: int, now: float, tokens: int) -> None:
        """Remove a request from the engine's estimated prefill queue when its first token arrives.

        ``tokens`` is the number of tokens prefilled, which is used to update the prefill rate. Pass 0 to skip the
        update.
        """
        sent = self._queue.get(number)
        if sent is None:
            return
        alone = len(self._queue) == 1 and sent.at >= self._ended_at  # overlapping prefills cannot be timed separately
        for earlier in [n for n, each in self._queue.items() if n < number and each.bypassed]:
            self._dequeue(earlier, now)
        self._dequeue(number, now)
        if alone and tokens >= TOKENS_MIN and sent.expires_at == float("inf"):
            self._add_sample(now - sent.at, tokens, now)

    def _add_sample(self, seconds: float, tokens: float, now: float) -> None:
        token_s = seconds / tokens
        if token_s > self.token_s > 0.0:
            token_s = max(self.token_s, (seconds - STEP_S) / tokens)
        # Each prompt of a batch counts the whole batch's time, so slow samples are less reliable than fast ones.
        known_s = self.token_s or token_s
        self.token_s = known_s + SAMPLE_WEIGHT * (min(token_s, EQUAL_WITHIN_FACTOR * known_s) - known_s)
        self._sampled_at = now
        self._samples += 1

    def _dequeue(self, number: int, now: float) -> None:
        del self._queue[number]
        self.sent, self._cached_totals = len(self._queue), None
        self._ended_at = max(self._ended_at, now)
