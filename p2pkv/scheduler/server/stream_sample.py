"""Decides which streamed responses the endpoint picker reads, and which bypass it. This module performs no I/O.

Every event that the picker reads costs a gRPC round trip. Envoy lets it give up a response's body only at the headers,
before the first token. So it reads a sample of each engine's streams, for their TTFT, error events and token usage.

For the other streams, the first token is predicted, so the router notices later that a prefill is overdue.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Final

from p2pkv.scheduler.engines.endpoint import Endpoint

PER_ENGINE: Final = 2
"""Number of concurrent streams of each engine or rank that are read. At 50 tokens/s, they take about 1 % of a core."""
STREAMS_MIN: Final = 4
"""Number of concurrent streams that are read whichever engines they come from."""
LONG_PREFILL_S: Final = 0.5
"""Prefill time from which a stream is read beyond the sample, because such prefills dominate an engine's queue."""
LONG_STREAMS_MAX: Final = 64
"""Number of streams being read, about 40 % of a core, at which long prefills bypass the picker too."""
CONNECTIONS_MAX: Final = 4_096


class StreamSample:
    """The streams that the picker is reading, and the gateway connections on which it has to read all of them."""

    def __init__(self) -> None:
        self._reading: Counter[Endpoint] = Counter()
        self._total = 0
        self._without_override: dict[str, None] = {}

    def includes(self, endpoint: Endpoint, prefill_s: float, connection: str, now: float) -> bool:
        """Return whether to read a new stream, whose predicted prefill time is ``prefill_s``."""
        return (
            self._total < STREAMS_MIN
            or self._reading[endpoint] < PER_ENGINE
            or (prefill_s >= LONG_PREFILL_S and self._total < LONG_STREAMS_MAX)
            or bool(endpoint.engine.health.problem(now))  # only a complete body shows that the engine has recovered
            or connection in self._without_override
        )

    @contextlib.contextmanager
    def reading(self, endpoint: Endpoint) -> Iterator[None]:
        """Count a stream as being read."""
        self._reading[endpoint] += 1
        self._total += 1
        try:
            yield
        finally:
            self._total -= 1
            self._reading[endpoint] -= 1
            if not self._reading[endpoint]:
                del self._reading[endpoint]

    def on_override_ignored(self, connection: str) -> None:
        """Record that a gateway has sent a body that the picker gave up. The protocol does not announce this."""
        self._without_override[connection] = None
        if len(self._without_override) > CONNECTIONS_MAX:
            del self._without_override[next(iter(self._without_override))]
