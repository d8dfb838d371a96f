"""The uvicorn server of the agent and the router."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import uvicorn


class EmbeddedServer(uvicorn.Server):
    """A uvicorn server that installs no signal handlers, because the agent and router handle SIGTERM themselves."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield
