"""A background thread that keeps an engine process connected to the node's agent, across agent restarts."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Final

from p2pkv.connectors.pages.watched import WatchedConnection
from p2pkv.errors import InvalidArgument, P2PKVError
from p2pkv.paths import find_socket

log = logging.getLogger("vllm.p2pkv")

REQUEST_TIMEOUT_S: Final = 10.0
RETRY_S: Final = (0.1, 5.0)
"""The initial and maximum delay between attempts to connect to the agent, in seconds."""
POLL_INTERVAL_S: Final = 0.25
"""Interval in seconds at which the background thread that maintains the agent connection checks for shutdown while
idle.
"""
START_S: Final = 120.0
"""Maximum number of seconds to wait at startup for the first attempt to connect to the agent. During that attempt, an
engine worker also starts NIXL and registers its KV pages.
"""


def request_deadline() -> float:
    """Return the monotonic deadline for a request that is sent to the agent now."""
    return time.monotonic() + REQUEST_TIMEOUT_S


class ReconnectThread:
    """A thread that connects to the agent, and reconnects with exponential backoff whenever the connection ends.

    Args:
        serve: a callback that receives each new connection. The callback must call :meth:`ready` once it has set up the
            connection. It must return or raise when the connection is no longer usable.
        hang_timeout_s: the time after which requests stop waiting for an agent that answers nothing.
    """

    def __init__(
        self,
        socket: str | None,
        name: str,
        serve: Callable[[WatchedConnection], None],
        hang_timeout_s: float = math.inf,
    ) -> None:
        self._hang_timeout_s = hang_timeout_s
        self._socket = socket
        self._name = name
        self._serve = serve
        self._attempted = threading.Event()
        self._failure: Exception | None = None
        self._delay_s = RETRY_S[0]
        self._thread = threading.Thread(target=self._run, name="p2pkv-attached", daemon=True)
        self.closed = threading.Event()

    def start(self) -> None:
        """Start the connection thread and wait for its first attempt to connect. An unreachable agent is not an error.

        Nor is a conflicting layout: in a rolling update, the engine that has it exits only once this one is ready.

        Raises:
            InvalidArgument: the agent rejects this engine's configuration, so retrying cannot succeed.
        """
        self._thread.start()
        self._attempted.wait(START_S)
        if isinstance(failure := self._failure, InvalidArgument):
            self.close()
            raise failure

    def ready(self) -> None:
        """Report that the connection is set up, which unblocks :meth:`start` and resets the backoff."""
        self._failure, self._delay_s = None, RETRY_S[0]
        self._attempted.set()

    def close(self) -> None:
        """Disconnect from the agent and stop the thread."""
        self.closed.set()
        self._thread.join(REQUEST_TIMEOUT_S)

    def _run(self) -> None:
        while not self.closed.is_set():
            try:
                self._connect_and_serve()
            except Exception as error:  # device errors have no common base class
                if str(error) != str(self._failure):
                    expected = isinstance(error, P2PKVError | OSError)
                    log.warning("p2pkv: %s continues without an agent: %s", self._name, error, exc_info=not expected)
                error.__cause__ = error.__context__ = None  # their frames would keep the old agent's arena mapped
                self._failure = error.with_traceback(None)
            self._attempted.set()
            self.closed.wait(self._delay_s)
            self._delay_s = min(2 * self._delay_s, RETRY_S[1])

    def _connect_and_serve(self) -> None:
        connection = WatchedConnection(
            self._socket or find_socket(),
            name=self._name,
            deadline=request_deadline(),
            hang_timeout_s=self._hang_timeout_s,
        )
        try:
            self._serve(connection)
        finally:
            connection.close()
