"""The log of an agent or a router: standard error, as text or JSON."""

from __future__ import annotations

import json
import logging
import os
import select
import time
from typing import Final

from p2pkv.config import Log

STANDARD_ERROR: Final = 2
WAIT_MS: Final = 50
"""For a reader that has fallen behind. Whoever logs is mostly the event loop, on which all engines of the node wait."""


class JsonFormatter(logging.Formatter):
    """One JSON object per line."""

    def format(self, record: logging.LogRecord) -> str:
        """Time in seconds, level, logger, message, and the traceback where there is one."""
        entry = {
            "time": round(record.created, 3),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            entry["traceback"] = self.formatException(record.exc_info)
        return json.dumps(entry)


class Lossy(logging.Handler):
    """Writes to a descriptor while somebody reads it. Lines that nobody takes are lost, and counted in the next one."""

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd
        self._room = select.poll()
        self._room.register(fd, select.POLLOUT)
        self._lost = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Never waits twice for a reader that stands still."""
        try:
            if self._lost:
                said = "%d lines of this log were lost: nobody read it"
                if self._write(logging.LogRecord(__name__, logging.WARNING, "", 0, said, (self._lost,), None), 0):
                    self._lost = 0
            if self._lost or not self._write(record, WAIT_MS):
                self._lost += 1
        except OSError:
            self._lost += 1
        except Exception:
            self.handleError(record)

    def _write(self, record: logging.LogRecord, wait_ms: int) -> bool:
        line = f"{self.format(record)}\n".encode(errors="backslashreplace")
        while line and self._room.poll(wait_ms):
            line = line[os.write(self._fd, line[: select.PIPE_BUF]) :]  # so much fits where there is any room
        return not line


def set_up_logging(settings: Log) -> None:
    """From now on."""
    handler = Lossy(STANDARD_ERROR)
    if settings.format == "json":
        handler.setFormatter(JsonFormatter())
    else:
        formatter = logging.Formatter("%(asctime)s.%(msecs)03d %(levelname).1s %(name)s: %(message)s", "%H:%M:%S")
        formatter.converter = time.gmtime
        handler.setFormatter(formatter)
    logging.basicConfig(level=settings.level.upper(), handlers=[handler], force=True)
