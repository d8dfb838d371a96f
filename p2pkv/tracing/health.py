"""Counts exported spans, and turns the OpenTelemetry SDK's warnings into a rate-limited log and a status."""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Sequence
from typing import Final

from p2pkv.gossip.limited_log import REPEAT_INTERVAL_S, LimitedLog

_EXPORT_LOGGERS: Final = ("opentelemetry.exporter", "opentelemetry.sdk._shared_internal")
_SHORT_CHARS: Final = 6
"""Shorter header values, such as a tenant's number, are redacted only as whole words, so addresses stay readable."""


class ExportHealth(logging.Handler):
    """The handler of the SDK's loggers. The event loop and the SDK's export thread both call it.

    Attributes:
        failing: whether the SDK has had a problem since the last successful export.
        hint: the text to append to a report of failed exports.
    """

    def __init__(self, secrets: Sequence[str] = (), hint: str = "") -> None:
        super().__init__(logging.WARNING)
        self.spans = dict.fromkeys(("recorded", "exported", "failed"), 0)
        self.failing = False
        self.hint = f" ({hint})" if hint else ""
        self._secrets = sorted(secrets, key=len, reverse=True)
        self._warned_at = -math.inf
        self._log = LimitedLog(logging.getLogger("p2pkv.tracing"))

    @property
    def degraded(self) -> bool:
        """Whether exports are failing, or have recently failed or fallen behind."""
        return self.failing or time.monotonic() - self._warned_at < REPEAT_INTERVAL_S

    def on_exported(self, spans: int, *, succeeded: bool, rejected: int = 0) -> None:
        """Record the result of exporting a batch. A collector may reject some spans of a successful export."""
        failed = max(0, min(spans, rejected)) if succeeded else spans
        self.spans["exported"] += spans - failed
        self.spans["failed"] += failed
        if succeeded and failed:
            self._warn("rejected", f"the collector rejected {failed} of {spans}")
        self.failing = not succeeded

    def redact(self, text: str) -> str:
        """Remove the exporter's credentials, which a library's or the collector's message may quote."""
        for secret in self._secrets:
            pattern = re.escape(secret)
            text = re.sub(rf"(?<![\w.]){pattern}(?!\.?\w)" if len(secret) < _SHORT_CHARS else pattern, "***", text)
        return text

    def emit(self, record: logging.LogRecord) -> None:
        """Log at most one line per minute for each part of the SDK."""
        if record.name.startswith(_EXPORT_LOGGERS):
            cause = f" {record.exc_info[1]!r}" if record.exc_info else ""
            self._warn(record.name, self.redact(record.getMessage() + cause))
            return
        # The other parts quote their input, which may be a client's header.
        what = "a client's invalid tracestate" if record.name == "opentelemetry.trace.span" else "an unusable value"
        self._log.emit("sdk", record.name, f"{record.name} ignored {what}", logging.WARNING)

    def _warn(self, subject: str, cause: str) -> None:
        self.failing, self._warned_at = True, time.monotonic()
        self._log.emit("sdk", subject, f"cannot export spans{self.hint}: {cause}", logging.WARNING)
