"""What is logged because of others: so seldom that no stranger can fill the log, and in lines of our own."""

from __future__ import annotations

import logging
from time import monotonic
from typing import Final

AGAIN_S: Final = 60.0
"""Between two lines that say the same of the same."""
LINES_MAX: Final = 20
"""At once, whomever they are about: a datagram may claim to come from anywhere."""
LINE_EVERY_S: Final = 5.0
KNOWN_MAX: Final = 1_024
TEXT_MAX: Final = 1_000

log = logging.getLogger("p2pkv.gossip")


class LimitedLog:
    """Each thing once a minute per whom; and :data:`LINES_MAX` lines at once, then one every :data:`LINE_EVERY_S`."""

    def __init__(self, to: logging.Logger = log) -> None:
        self._log = to
        self._said: dict[tuple[str, str], float] = {}
        self._lines = float(LINES_MAX)
        self._at = monotonic()
        self._left_out = 0

    def say(self, what: str, whom: str, text: str, level: int) -> None:
        """Log ``text``, unless the same was said of them just now, or too much of all. It may quote a stranger."""
        now = monotonic()
        if now - self._said.get((what, whom), float("-inf")) < AGAIN_S or not self._log.isEnabledFor(level):
            return
        self._lines = min(LINES_MAX, self._lines + (now - self._at) / LINE_EVERY_S)
        self._at = now
        if self._lines < 1.0:
            self._left_out += 1
            return
        self._lines -= 1.0
        if len(self._said) >= KNOWN_MAX:
            self._said.clear()
        self._said[what, whom] = now
        text = "".join(c if c.isprintable() else "?" for c in text[:TEXT_MAX])
        if self._left_out:
            text += f" ({self._left_out} more lines like it were left out)"
            self._left_out = 0
        self._log.log(level, "%s", text)
