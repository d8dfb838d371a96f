"""Tracks whether an engine completes its requests, which its probes do not show. This module performs no I/O."""

from __future__ import annotations

import math
from enum import StrEnum
from typing import Final

BACKOFF_MIN_S: Final = 2.0
BACKOFF_MAX_S: Final = 60.0
"""Bounds of the time for which an engine is ranked last after a failure. It doubles with each failed trial request."""
WIDESPREAD_S: Final = 30.0
"""Seconds for which a failure at one engine suggests that failures at other engines are caused by the requests."""
REPORT_S: Final = 600.0
"""Seconds after which an engine's last failure is forgotten, even if the engine has completed no request since."""


class Failure(StrEnum):
    """The way in which an engine failed a request. The values are metric labels."""

    CONNECTION = "connection"
    STATUS = "status"
    TIMEOUT = "timeout"
    MID_RESPONSE = "mid_response"
    GATEWAY_RETRY = "gateway_retry"


class RequestHealth:
    """The inference requests that an engine has failed since it last completed one.

    Attributes:
        in_a_row: the number of these requests.
        failed_at: the time of the last failure. A completed request does not reset it.
    """

    def __init__(self) -> None:
        self.in_a_row = 0
        self.failed_at = -math.inf
        self._detail = ""
        self._backoff_s = 0.0
        self._trial_at = -math.inf

    def failed(self, detail: str, now: float, *, widespread: bool) -> None:
        """Record a failed request. If failures are ``widespread`` among the engines, the requests are the likely cause,
        so the backoff returns to its minimum.
        """
        if now - self.failed_at >= REPORT_S:
            self.reset()
        self.in_a_row, self.failed_at, self._detail = self.in_a_row + 1, now, detail
        if widespread or not self._backoff_s:
            self._backoff_s = BACKOFF_MIN_S
        elif now >= self._trial_at:  # a burst of failures counts once
            self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)
        self._trial_at = now + self._backoff_s

    def reset(self) -> None:
        """Forget the failures, because the engine has completed a request or is restarting."""
        self.in_a_row, self._backoff_s, self._trial_at = 0, 0.0, -math.inf

    def failing(self, now: float) -> bool:
        """Return whether the engine has also failed a trial request, while most other engines failed none."""
        return self._backoff_s > BACKOFF_MIN_S and now - self.failed_at < REPORT_S

    def ranked_last(self, now: float, active: int) -> bool:
        """Return whether the engine is ranked last, given its number of requests in flight. After its backoff, a
        failing engine gets one trial request at a time.
        """
        return now < self._trial_at or (active > 0 and self.failing(now))

    def problem(self, now: float) -> str:
        """Describe the engine's recent failures, or return "" if there are none."""
        if not self.in_a_row or now - self.failed_at >= REPORT_S:
            return ""
        requests = "request" if self.in_a_row == 1 else f"{self.in_a_row} requests"
        rank = ", so it is the last choice" if self.failing(now) else ""
        return f"failed its last {requests} ({self._detail}){rank}"
