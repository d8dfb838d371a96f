"""Keeps the agent's recent log lines in memory for support bundles. The agent does not know where its log output is
stored, so it cannot read the lines back later.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from typing import Final

from p2pkv.agent.ops.log_format import SingleLineFormatter

LINES_MAX: Final = 1_000
HALF_CHARS_MAX: Final = 2_000
"""Number of characters kept from both the start and the end of a long log entry. The end is kept because the last line
of a traceback names the error.
"""
LOGGERS: Final = ("p2pkv", "uvicorn", "asyncio", "zeroconf")
"""Names of the loggers whose records are buffered for support bundles. The list includes third-party libraries that log
errors on the agent's behalf.

The buffering handler is not attached to the root logger, because configuring logging resets the root logger's handlers.
"""


class RecentLog(logging.Handler):
    """A log handler that buffers the latest records of :data:`LOGGERS`, until :meth:`close` is called."""

    def __init__(self) -> None:
        super().__init__()
        line = "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
        formatter = SingleLineFormatter(line, "%Y-%m-%dT%H:%M:%S")
        formatter.converter = time.gmtime
        self.setFormatter(formatter)
        self._lines: deque[str] = deque(maxlen=LINES_MAX)
        for name in LOGGERS:
            logging.getLogger(name).addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Format and buffer a log record, truncating its middle if it is long."""
        try:
            line = self.format(record)
            if len(line) > 2 * HALF_CHARS_MAX:
                line = f"{line[:HALF_CHARS_MAX]}\n...\n{line[-HALF_CHARS_MAX:]}"
            self._lines.append(line)
        except Exception:  # as in all logging handlers, a formatting error must not reach the caller
            self.handleError(record)

    def lines(self) -> list[str]:
        """Return the buffered log lines, oldest first."""
        return list(self._lines)

    def close(self) -> None:
        """Detach this handler from the loggers."""
        for name in LOGGERS:
            logging.getLogger(name).removeHandler(self)
        super().close()
