"""A thread that stays attached to the node's agent, whichever process that is now."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Final

from p2pkv.client.connection import Connection
from p2pkv.errors import InvalidArgument, LayoutMismatch, P2PKVError
from p2pkv.paths import find_socket

log = logging.getLogger("vllm.p2pkv")

ANSWER_S: Final = 10.0
RETRY_S: Final = (0.1, 5.0)
"""First and longest pause between attempts."""
LOOK_S: Final = 0.25
"""How often an idle thread looks whether it is to end."""
START_S: Final = 120.0
"""Longest wait for the first attempt, in which a worker starts NIXL and registers its pages with every rail."""


def soon() -> float:
    """The deadline of a request that is sent now."""
    return time.monotonic() + ANSWER_S


class Attached:
    """``stay`` gets each new connection, calls :meth:`ready`, and returns or raises when it is of no more use."""

    def __init__(self, socket: str | None, name: str, stay: Callable[[Connection], None]) -> None:
        self._socket = socket
        self._name = name
        self._stay = stay
        self._tried = threading.Event()
        self._failure: Exception | None = None
        self._pause_s = RETRY_S[0]
        self._thread = threading.Thread(target=self._run, name="p2pkv-attached", daemon=True)
        self.closed = threading.Event()

    def start(self) -> None:
        """Wait for the first attempt. Without an agent the engine starts all the same.

        Raises:
            LayoutMismatch, InvalidArgument: the agent can never serve this engine as it is configured.
        """
        self._thread.start()
        self._tried.wait(START_S)
        if isinstance(failure := self._failure, LayoutMismatch | InvalidArgument):
            self.close()
            raise failure

    def ready(self) -> None:
        """The agent has taken everything up."""
        self._failure, self._pause_s = None, RETRY_S[0]
        self._tried.set()

    def close(self) -> None:
        """Leave the agent."""
        self.closed.set()
        self._thread.join(ANSWER_S)

    def _run(self) -> None:
        while not self.closed.is_set():
            try:
                self._once()
            except Exception as error:  # a device's have no common base
                if str(error) != str(self._failure):
                    expected = isinstance(error, P2PKVError | OSError)
                    log.warning("p2pkv: %s goes on without an agent: %s", self._name, error, exc_info=not expected)
                error.__cause__ = error.__context__ = None  # their frames would keep the old agent's arena
                self._failure = error.with_traceback(None)
            self._tried.set()
            self.closed.wait(self._pause_s)
            self._pause_s = min(2 * self._pause_s, RETRY_S[1])

    def _once(self) -> None:
        connection = Connection(self._socket or find_socket(), name=self._name, deadline=soon())
        try:
            self._stay(connection)
        finally:
            connection.close()
