"""The engine's side of EXPIRE_PAGES: the pages to report, and the saves that the agent has not confirmed yet.

This module performs no I/O. The pool's publisher sends the messages, and its lock guards all calls.
"""

from __future__ import annotations

import itertools
import math
import struct
from array import array
from collections.abc import Container, Iterable, Set
from dataclasses import dataclass
from typing import Final

from p2pkv.wire.pages import UPDATE_PAGES_MAX, ExpirePages, PagesExpired

ASK_INTERVAL_S: Final = 0.5
"""The interval at which an engine with nothing to report asks whether memory is short."""
IN_FLIGHT_MAX: Final = 4
"""Maximum number of unanswered reports. Four full ones cover a prompt of 260,000 tokens in blocks of 16."""
SAVE_S_MAX: Final = 1.5
"""The time after which a report is overdue. One GPU copies about 35 GB meanwhile. It is less than the agent's own
timeout, whose response looks like a success.
"""
BACKOFF_S: Final = 3.0
"""The time after an overdue report during which no request waits for saves."""


@dataclass(eq=False)
class Report:
    """One message to the agent, and its response once that has arrived."""

    message: ExpirePages
    pages: list[int]
    sent_at: float
    response: object = None

    def deliver(self, response: object) -> None:
        """Store the response. Any thread may call this without the lock."""
        self.response = response


def _take(queue: dict[int, None]) -> list[int]:
    """Remove and return as many of the oldest pages as fit into a message."""
    pages = list(itertools.islice(queue, UPDATE_PAGES_MAX))
    for page in pages:
        del queue[page]
    return pages


def _pack(pages: list[int]) -> bytes:
    return struct.pack(f"<{len(pages)}I", *pages)


class ExpiryReports:
    """The published pages that the engine will reuse next. Each table has at most one entry per page."""

    def __init__(self) -> None:
        self.is_short = False
        """Whether the agent's latest response says that memory is short."""
        self.is_reporting = False
        """Whether the agent may rely on reports. It ends by itself when memory is no longer short."""
        self.is_stopping = False
        """Whether the engine is stopping, so that all its pages expire. A worker's stop is learned from the agent."""
        self.unconfirmed: dict[int, Report | None] = {}
        """The expiring pages that may not be saved yet, each with its report if that was sent."""
        self.unneeded: dict[int, int] = {}
        """The generations of the pages that the agent wants reused first. The caller removes those that it handles."""
        self.update_sent_at = math.inf
        """When the publisher sent the UPDATE_PAGES that it is waiting for. It cannot report meanwhile."""
        self._expiring: dict[int, None] = {}  # in the order of reuse
        self._unsent: dict[int, None] = {}
        self._renewed: dict[int, None] = {}
        self._remaining: list[int] | None = None  # of a stopping engine, least recently used first
        self._in_use: Set[int] = frozenset()  # those of them that running requests had
        self._in_flight: list[Report] = []
        self._has_switched = False  # since the last report
        self._ask_at = math.inf
        self._newest_answered_at = -math.inf  # when that report was sent
        self._backoff_until = -math.inf

    @property
    def has_unsent(self) -> bool:
        """Whether any page, or a change of :attr:`is_reporting`, has yet to be reported."""
        return bool(self._unsent or self._renewed or self._remaining or self._has_switched)

    @property
    def needs_all_pages(self) -> bool:
        """Whether the caller must call :meth:`expire_all`."""
        return self.is_stopping and self.is_reporting and self._remaining is None

    @property
    def is_settled(self) -> bool:
        """Whether the agent has answered the reports of all expiring pages."""
        return not (self.needs_all_pages or self.has_unsent or self.unconfirmed)

    @property
    def is_window_full(self) -> bool:
        """Whether the next report must wait for a response."""
        return len(self._in_flight) >= IN_FLIGHT_MAX

    @property
    def can_send(self) -> bool:
        """Whether :meth:`take` would report a change now."""
        return self.has_unsent and not self.is_window_full

    def keeps_up(self, now: float) -> bool:
        """Return whether the agent has recently answered in time, so that waiting for it is worthwhile."""
        return now >= self._backoff_until

    def _unanswered_s(self, now: float) -> float:
        """Return the age of the oldest unanswered report or update, or 0."""
        report_sent_at = self._in_flight[0].sent_at if self._in_flight else now
        return now - min(report_sent_at, self.update_sent_at)

    def on_attached(self, *, saves_late: bool) -> None:
        """Start over with an agent that knows no page. Without ``saves_late``, it is sent nothing."""
        self._in_flight.clear()
        self.update_sent_at = math.inf
        self._has_switched = False
        self._renewed.clear()
        self._unsent = dict(self._expiring)
        self.unconfirmed = dict.fromkeys(self._expiring)
        self._backoff_until = -math.inf
        self._ask_at = -math.inf if saves_late else math.inf
        if not (saves_late and self.is_reporting):
            self._stop()

    def start(self) -> None:
        """Begin to report, if memory is still short."""
        if self.is_short and not self.is_stopping:
            self.is_reporting = True
            self._has_switched = True

    def update(self, expiring: Iterable[int], renewed: Iterable[int]) -> None:
        """Queue the pages that requests have hit again, and then the pages that newly expire."""
        if not self.is_reporting:
            return
        hits = [] if self.is_stopping else [page for page in renewed if page in self._expiring]
        self.forget(hits)
        self._renewed.update(dict.fromkeys(hits))
        new = dict.fromkeys(expiring)
        self._expiring.update(new)
        self._unsent.update(new)
        self.unconfirmed.update(new)

    def expire_all(self, pages: list[int], in_use: Set[int] = frozenset()) -> None:
        """Queue a stopping engine's pages, given in the order of their reuse, to be reported from the end.

        Pages that are passed to :meth:`update` later go first.
        """
        if self.is_reporting:
            self._remaining = pages
            self._in_use = in_use

    def forget(self, pages: Iterable[int]) -> None:
        """Drop the state of pages that no longer expire."""
        for page in self._expiring.keys() & pages:
            del self._expiring[page]
            self._unsent.pop(page, None)
            self.unconfirmed.pop(page, None)

    def take(self, now: float, published: Container[int] = ()) -> Report | None:
        """Return the report to send now, if any. All expiring pages must be published before it is sent.

        Of the pages given to :meth:`expire_all`, only those that are still ``published`` are reported.
        """
        should_ask = now >= self._ask_at and not self._in_flight
        if not (self.can_send or should_ask):
            return None
        for_stop = False
        if self._remaining and not (self._unsent or self._renewed):
            for_stop = True
            # The agent saves each report from its end, so it takes the most recently used prompt from its beginning.
            newest = self._remaining[-UPDATE_PAGES_MAX:]
            del self._remaining[-UPDATE_PAGES_MAX:]
            self.update(filter(published.__contains__, newest), ())
        renewed = _take(self._renewed)
        # A page may be in both queues, and a later message must not renew it after it has expired again.
        expiring = [] if self._renewed else _take(self._unsent)
        in_use = sum(map(self._in_use.__contains__, expiring)) if for_stop else 0
        message = ExpirePages(self.is_reporting, _pack(expiring), _pack(renewed), for_stop, in_use)
        report = Report(message, expiring, now)
        self.unconfirmed.update(dict.fromkeys(expiring, report))
        self._in_flight.append(report)
        self._has_switched = False
        self._ask_at = now + ASK_INTERVAL_S
        return report

    def settle(self, now: float) -> None:
        """Process the responses that have arrived."""
        for report in [report for report in self._in_flight if report.response is not None]:
            self._in_flight.remove(report)
            self._on_answered(report, now)
        if self._unanswered_s(now) >= SAVE_S_MAX:
            self._backoff_until = now + BACKOFF_S

    def _on_answered(self, report: Report, now: float) -> None:
        for page in report.pages:
            if self.unconfirmed.get(page) is report:  # otherwise the page was reused or renewed meanwhile
                del self.unconfirmed[page]
        if not isinstance(report.response, PagesExpired):
            self._backoff_until = now + BACKOFF_S
            return
        pages = array("I", report.response.unneeded)
        generations = array("Q", report.response.generations)
        self.unneeded.update(zip(pages, generations, strict=False))
        if report.sent_at >= self._newest_answered_at:
            self._newest_answered_at = report.sent_at
            self.is_short = report.response.is_short
            self.is_stopping |= report.response.is_stopping
            if self.is_reporting and not self.is_short:
                self._stop()
                self._has_switched = True  # the agent must learn at once that it cannot rely on reports

    def _stop(self) -> None:
        self.is_short = False
        self.is_reporting = False
        self._expiring.clear()
        self._unsent.clear()
        self._renewed.clear()
        self._remaining = None
        self.unconfirmed.clear()
        self.unneeded.clear()
