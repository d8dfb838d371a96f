"""Decides from the standard ``OTEL_*`` variables whether a process traces, and starts its spans."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from p2pkv.extras import install_hint
from p2pkv.tracing.health import ExportHealth
from p2pkv.tracing.variables import exporter_names, prepare_environment, read_settings

if TYPE_CHECKING:
    from p2pkv.tracing.sdk import Pipeline, Span

log = logging.getLogger("p2pkv.tracing")

FLUSH_S: Final = 1.0
"""Maximum time that a stopping process waits for its last export. It does not wait for a collector that has failed."""
FLUSH_POLL_S: Final = 0.005
SPANS_HELP: Final = "OpenTelemetry spans that were recorded, exported, or lost in a failed export."


class Tracer:
    """A process's source of spans. It is disabled until :meth:`configure` finds an exporter."""

    def __init__(self) -> None:
        self.health = ExportHealth()
        self._pipeline: Pipeline | None = None
        self._setup_problem = ""

    @property
    def enabled(self) -> bool:
        """Whether spans are exported."""
        return self._pipeline is not None

    @property
    def problem(self) -> str:
        """Why spans that the operator has asked for may be missing, or ""."""
        lagging = "spans may be lost: the OpenTelemetry collector is unreachable, too slow, or rejects them"
        return self._setup_problem or (lagging + self.health.hint if self.health.degraded else "")

    def configure(self, service: str) -> None:
        """Start exporting if the environment asks for it. Unusable settings cause a warning, never a failed start.

        Importing the SDK blocks, so call this before anything depends on the event loop.
        """
        if not (exporters := exporter_names()):
            return
        prepare_environment()
        try:
            settings = read_settings()
            self.health = ExportHealth(settings.secrets, settings.hint)
            from p2pkv.tracing.sdk import Pipeline

            self._pipeline = Pipeline(service, exporters, settings, self.health)
        except ImportError as error:
            cause = f"the OpenTelemetry SDK is not installed ({error}). Run: {install_hint('tracing')}"
        except Exception as error:  # the SDK has no common type for invalid settings
            cause = f"one of them is invalid: {self.health.redact(str(error))}"
        else:
            log.info(
                "exporting traces to %s", " and ".join(exporters).replace("otlp", f"OTLP over {settings.protocol}")
            )
            return
        self._setup_problem = f"tracing is disabled: OTEL_* variables ask for it, but {cause}"
        log.warning("%s", self._setup_problem)

    def start(self, name: str, headers: Mapping[str, str], at: float | None = None) -> Span | None:
        """Start the span of an incoming request, under the trace context in ``headers``. Return None if disabled."""
        return None if self._pipeline is None else self._pipeline.start(name, headers, at)

    async def stop(self) -> None:
        """Export the remaining spans, within :data:`FLUSH_S`."""
        pipeline, self._pipeline = self._pipeline, None
        if pipeline is None:
            return
        # Not in an executor, whose threads the interpreter waits for at exit.
        flushing = threading.Thread(target=pipeline.shutdown, name="p2pkv-trace-flush", daemon=True)
        flushing.start()
        until = time.monotonic() + FLUSH_S
        while flushing.is_alive() and not self.health.failing and time.monotonic() < until:
            await asyncio.sleep(FLUSH_POLL_S)
