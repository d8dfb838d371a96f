"""Counts exported spans, and turns the OpenTelemetry SDK's warnings into a rate-limited log and a status."""

from __future__ import annotations

import logging
import math
import time
from typing import Final

from p2pkv.gossip.limited_log import REPEAT_INTERVAL_S, LimitedLog

_EXPORT_LOGGERS: Final = ("opentelemetry.exporter", "opentelemetry.sdk._shared_internal")


class ExportHealth(logging.Handler):
    """The handler of the SDK's loggers. The event loop and the SDK's export thread both call it.

    Attributes:
        failing: whether the SDK has had a problem since the last successful export.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.spans = dict.fromkeys(("recorded", "exported", "failed"), 0)
        self.failing = False
        self._warned_at = -math.inf
        self._log = LimitedLog(logging.getLogger("p2pkv.tracing"))

    @property
    def degraded(self) -> bool:
        """Whether exports are failing, or have recently failed or fallen behind."""
        return self.failing or time.monotonic() - self._warned_at < REPEAT_INTERVAL_S

    def on_exported(self, spans: int, *, succeeded: bool) -> None:
        """Record the result of exporting a batch."""
        self.spans["exported" if succeeded else "failed"] += spans
        self.failing = not succeeded

    def emit(self, record: logging.LogRecord) -> None:
        """Log at most one line per minute for each part of the SDK."""
        if record.name.startswith(_EXPORT_LOGGERS):
            self.failing, self._warned_at = True, time.monotonic()
            cause = f" {record.exc_info[1]!r}" if record.exc_info else ""
            text = f"cannot export spans: {record.getMessage()}{cause}"
        elif record.name == "opentelemetry.util.re":  # its message quotes the header, which may be a credential
            text = "ignoring a malformed entry of OTEL_EXPORTER_OTLP_HEADERS; use URL-encoded name=value pairs"
        else:
            text = f"OpenTelemetry: {record.getMessage()}"
        self._log.emit("sdk", record.name, text, logging.WARNING)
