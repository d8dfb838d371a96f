"""Logging for the agent and the router: text or JSON lines on standard error."""

from __future__ import annotations

import json
import logging
import os
import queue
import select
import stat
import threading
import time
from typing import Final

from p2pkv.agent.ops.log_format import SingleLineFormatter
from p2pkv.config import Log

STANDARD_ERROR: Final = 2
WAIT_MS: Final = 50
"""Maximum time in milliseconds to wait for standard error to become writable. The wait is short because logging blocks
the event loop, which serves all engines.
"""
QUEUED_LINES_MAX: Final = 1_024
FLUSH_S: Final = 1.0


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
                notice = "%d log lines were dropped because standard error was blocked"
                if self._write(logging.LogRecord(__name__, logging.WARNING, "", 0, notice, (self._dropped,), None), 0):
                    self._dropped = 0
            if self._dropped or not self._write(record, WAIT_MS):
                self._dropped += 1
        except OSError:
            self._dropped += 1
        except Exception:
            self.handleError(record)

    def _write(self, record: logging.LogRecord, wait_ms: int) -> bool:
        return self._write_line(f"{self.format(record)}\n".encode(errors="backslashreplace"), wait_ms)

    def _write_line(self, line: bytes, wait_ms: int) -> bool:
        while line and self._writable.poll(wait_ms):
            line = line[os.write(self._fd, line[: select.PIPE_BUF]) :]  # a writable pipe takes PIPE_BUF bytes
        return not line


class FileHandler(DroppingHandler):
    """A log handler for a regular file, which ``poll`` reports as writable even if its file system hangs.

    A thread writes the lines. Unless that thread is behind, the caller waits briefly, so that a crash loses no line.
    """

    def __init__(self, fd: int) -> None:
        super().__init__(fd)
        self._lines: queue.SimpleQueue[tuple[bytes, threading.Event] | None] = queue.SimpleQueue()
        self._written = threading.Event()  # of the latest line
        self._written.set()
        self._failed = self._failed_seen = 0
        threading.Thread(target=self._write_lines, name="p2pkv-log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Write a log record, after a notice about any lines that the thread could not write."""
        failed = self._failed
        self._dropped += failed - self._failed_seen
        self._failed_seen = failed
        super().emit(record)

    def _write_line(self, line: bytes, wait_ms: int) -> bool:
        if self._lines.qsize() >= QUEUED_LINES_MAX:
            return False
        idle, self._written = self._written.is_set(), threading.Event()
        self._lines.put((line, self._written))
        if idle:
            self._written.wait(wait_ms / 1000)
        return True

    def _write_lines(self) -> None:
        failed = 0
        while queued := self._lines.get():
            line, written = queued
            try:
                while line:
                    line = line[os.write(self._fd, line) :]
                self._failed = failed  # only now can a notice be written
            except OSError:
                failed += 1
            written.set()

    def flush(self) -> None:
        """Wait at most :data:`FLUSH_S` for the queued lines."""
        self._written.wait(FLUSH_S)

    def close(self) -> None:
        """End the thread after the queued lines."""
        self._lines.put(None)
        super().close()


def _is_file(fd: int) -> bool:
    try:
        return stat.S_ISREG(os.fstat(fd).st_mode)
    except OSError:
        return False


def _relabel_http_record(record: logging.LogRecord) -> bool:
    """Drop uvicorn's startup and shutdown lines, and rename its logger, which is ``uvicorn.error`` at every level."""
    record.name = "p2pkv.http"
    return record.levelno >= logging.WARNING


def set_up_logging(settings: Log) -> None:
    """Configure the root logger with the given level and format, replacing any existing handlers."""
    handler = (FileHandler if _is_file(STANDARD_ERROR) else DroppingHandler)(STANDARD_ERROR)
    if settings.format == "json":
        handler.setFormatter(JsonFormatter())
    else:
        formatter = SingleLineFormatter("%(asctime)s.%(msecs)03d %(levelname).1s %(name)s: %(message)s", "%H:%M:%S")
        formatter.converter = time.gmtime
        handler.setFormatter(formatter)
    logging.basicConfig(level=settings.level.upper(), handlers=[handler], force=True)
    logging.getLogger("uvicorn.error").addFilter(_relabel_http_record)
