"""Rate-limited, sanitized logging of events that remote hosts can trigger, so that they cannot flood the log."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

REPEAT_INTERVAL_S: Final = 60.0
"""Minimum interval in seconds between two log lines about the same kind of event (the topic) and the same subject, such
as a remote host.
"""
LINES_MAX: Final = 20
"""Maximum number of log lines in a burst. The limit applies to all senders together, because the source address of a
datagram can be spoofed.
"""
LINE_EVERY_S: Final = 5.0
KNOWN_MAX: Final = 1_024
TEXT_MAX: Final = 1_000

log = logging.getLogger("p2pkv.gossip")


class LimitedLog:
    """A rate-limited logger. It logs at most one line per minute for each combination of event kind (topic) and
    subject, such as a remote host. A token bucket also limits the total rate of lines.
    """

    def __init__(self, to: logging.Logger = log) -> None:
        self._log = to
        self._logged_at: dict[tuple[str, str], float] = {}
        self._tokens = float(LINES_MAX)
        self._refilled_at = monotonic()
        self._suppressed = 0

    def emit(self, topic: str, subject: str, text: str, level: int) -> None:
        """Log ``text`` unless the rate limit suppresses it. Untrusted text is safe: it is truncated and sanitized."""
        now = monotonic()
        if now - self._logged_at.get((topic, subject), float("-inf")) < REPEAT_INTERVAL_S or not self._log.isEnabledFor(
            level
        ):
            return
        self._tokens = min(LINES_MAX, self._tokens + (now - self._refilled_at) / LINE_EVERY_S)
        self._refilled_at = now
        if self._tokens < 1.0:
            self._suppressed += 1
            return
        self._tokens -= 1.0
        if len(self._logged_at) >= KNOWN_MAX:
            self._logged_at.clear()
        self._logged_at[topic, subject] = now
        text = "".join(c if c.isprintable() else "?" for c in text[:TEXT_MAX])
        if self._suppressed:
            text += f" ({self._suppressed} earlier lines were suppressed by the rate limit)"
            self._suppressed = 0
        self._log.log(level, "%s", text)
