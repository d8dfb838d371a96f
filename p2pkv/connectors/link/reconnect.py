"""The background thread that keeps a part of a connector connected to the node's agent, across agent restarts."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

from p2pkv.client.link import next_delay_s, retry_delays_s
from p2pkv.errors import InvalidArgument, P2PKVError

log = logging.getLogger("vllm.p2pkv")  # vLLM formats only its own loggers; elsewhere this reaches the root logger

POLL_INTERVAL_S: Final = 0.25
"""Interval in seconds at which an idle callback checks its connection, and whether the thread was closed."""
START_S: Final = 120.0
"""Maximum number of seconds to wait at startup for the first attempt to connect to the agent. During that attempt, an
engine worker also starts NIXL and registers its KV pages.
"""
CLOSE_S: Final = 10.0
CAUSES_MAX: Final = 8
"""The number of causes of failure that are remembered, so that each is logged once per outage."""


class ReconnectThread:
    """A thread that calls ``serve``, and calls it again with exponential backoff whenever it ends.

    Args:
        consequence: what a failure means to the user, for the log.
        serve: a callback that connects to the agent, and calls :meth:`ready` once it has set up the connection. It must
            return or raise when the connection is no longer usable, or when :attr:`closed` is set.
    """

    def __init__(self, consequence: str, serve: Callable[[], None]) -> None:
        self._consequence = consequence
        self._serve = serve
        self._attempted = threading.Event()
        self._rejection: InvalidArgument | None = None
        self._logged: deque[str] = deque(maxlen=CAUSES_MAX)
        self._delays_s = retry_delays_s()
        self._thread: threading.Thread | None = None
        self.changed = threading.Event()
        """Set by :meth:`wake` and :meth:`close`, and cleared before each call of ``serve``."""
        self.closed = threading.Event()

    def start(self) -> None:
        """Start the thread and wait for its first attempt to connect. An unreachable agent is not an error.

        Raises:
            InvalidArgument: the agent rejects this engine's configuration, so retrying cannot succeed.
        """
        self.wake()
        self._attempted.wait(START_S)
        if (rejection := self._rejection) is not None:
            self.close()
            raise rejection

    def wake(self) -> None:
        """Report that ``serve`` has new work: start the thread, or end its backoff. Calls must not overlap."""
        self.changed.set()
        if self._thread is None or not self._thread.is_alive():  # a forked child inherits no threads
            thread = threading.Thread(target=self._run, name="p2pkv-reconnect", daemon=True)
            thread.start()
            self._thread = thread

    def ready(self) -> None:
        """Report that the connection is set up, which unblocks :meth:`start` and resets the backoff."""
        self._rejection, self._delays_s = None, retry_delays_s()
        self._logged.clear()
        self._attempted.set()

    def close(self, timeout_s: float = CLOSE_S) -> None:
        """Stop the thread, and wait up to ``timeout_s`` for ``serve`` to return."""
        self.closed.set()
        self.changed.set()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while True:
            self.changed.clear()
            if self.closed.is_set():
                return
            try:
                self._serve()
                delay_s = next(self._delays_s)
            except Exception as error:  # device errors have no common base class
                delay_s = next_delay_s(self._delays_s, error)
                self._on_failure(error)
            self._attempted.set()
            self.changed.wait(delay_s)

    def _on_failure(self, error: Exception) -> None:
        if (cause := str(error)) not in self._logged and not self.closed.is_set():
            self._logged.append(cause)
            log.warning("p2pkv: %s: %s", self._consequence, cause, exc_info=not isinstance(error, P2PKVError | OSError))
        error.__traceback__ = error.__cause__ = error.__context__ = None  # their frames keep the old arena mapped
        self._rejection = error if isinstance(error, InvalidArgument) else None
