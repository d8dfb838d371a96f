"""Logging for the agent and the router: text or JSON lines on standard error."""

from __future__ import annotations

import json
import logging
import os
import select
import time
from typing import Final

from p2pkv.agent.ops.log_format import SingleLineFormatter
from p2pkv.config import Log

STANDARD_ERROR: Final = 2
WAIT_MS: Final = 50
"""Maximum time in milliseconds to wait for standard error to become writable. The wait is short because logging blocks
the event loop, which serves all engines.
"""


class JsonFormatter(logging.Formatter):
    """Formats each log record as one JSON object on a single line."""

    def format(self, record: logging.LogRecord) -> str:
        """Return a JSON object with the time in seconds, level, logger, message and any traceback."""
        entry = {
            "time": round(record.created, 3),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        return json.dumps(entry)


class DroppingHandler(logging.Handler):
    """A log handler that drops lines while its output is not being read, and later logs the number of dropped lines."""

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd
        self._writable = select.poll()
        self._writable.register(fd, select.POLLOUT)
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write a log record, or drop it if the output does not become writable in time.

        After a write has timed out, later records are dropped immediately until the output is writable again.
        """
        try:
            if self._dropped:
                notice = "%d log lines were dropped because standard error was not being read"
                if self._write(logging.LogRecord(__name__, logging.WARNING, "", 0, notice, (self._dropped,), None), 0):
                    self._dropped = 0
            if self._dropped or not self._write(record, WAIT_MS):
                self._dropped += 1
        except OSError:
            self._dropped += 1
        except Exception:
            self.handleError(record)

    def _write(self, record: logging.LogRecord, wait_ms: int) -> bool:
        line = f"{self.format(record)}\n".encode(errors="backslashreplace")
        while line and self._writable.poll(wait_ms):
            line = line[os.write(self._fd, line[: select.PIPE_BUF]) :]  # a writable pipe takes PIPE_BUF bytes
        return not line


def set_up_logging(settings: Log) -> None:
    """Configure the root logger with the given level and format, replacing any existing handlers."""
    handler = DroppingHandler(STANDARD_ERROR)
    if settings.format == "json":
        handler.setFormatter(JsonFormatter())
    else:
        formatter = SingleLineFormatter("%(asctime)s.%(msecs)03d %(levelname).1s %(name)s: %(message)s", "%H:%M:%S")
        formatter.converter = time.gmtime
        handler.setFormatter(formatter)
    logging.basicConfig(level=settings.level.upper(), handlers=[handler], force=True)
