"""Counts the sequences of this router's requests at an engine. This module performs no I/O.

An engine's metrics count each sample of each prompt as a request. The router sees only the end of the whole request, by
which time most of its sequences may be long gone.
"""

from __future__ import annotations

from p2pkv.scheduler.engines.load import EngineLoad


class ExtraSequences:
    """The sequences beyond the first of each request, at one engine.

    The estimate errs on the low side. A sequence that it omits counts as another client's, which at worst stops the
    router from holding requests. One that it wrongly includes could hide other clients that starve those requests.

    Attributes:
        at_scrape: the number that the engine's last metrics may include.
        since_scrape: the number that were sent after those metrics, in requests that have not ended.
    """

    def __init__(self) -> None:
        self.at_scrape = 0.0
        self.since_scrape = 0
        self._in_open_requests = 0
        self._unfinished = 0.0
        self._peak_unfinished = 0.0  # the engine's gauges may date from any moment since the previous scrape
        self._finished_total = 0.0

    def begin(self, sequences: int) -> None:
        """Count a request that is being sent."""
        extra = sequences - 1
        self.since_scrape += extra
        self._in_open_requests += extra
        self._unfinished += extra
        self._peak_unfinished = max(self._peak_unfinished, self._unfinished)

    def end(self, sequences: int) -> None:
        """Stop counting a request."""
        extra = sequences - 1
        self.since_scrape = max(0, self.since_scrape - extra)
        self._in_open_requests -= extra
        self._unfinished = min(self._unfinished, self._in_open_requests)

    def on_scrape(self, load: EngineLoad) -> None:
        """Correct the estimate by the engine's metrics. Any sequence that it has finished may be one of these."""
        finished = max(0.0, load.prefills.requests - self._finished_total)
        self._finished_total = load.prefills.requests
        earlier = max(0.0, self._unfinished - self.since_scrape)  # the engine may still be tokenizing the others
        earlier = min(max(0.0, earlier - finished), load.running + load.waiting)
        self.at_scrape = self._peak_unfinished
        self._unfinished = min(earlier + self.since_scrape, self._in_open_requests)
        self._peak_unfinished = self._unfinished
        self.since_scrape = 0
