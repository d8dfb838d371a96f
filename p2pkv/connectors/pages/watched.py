"""A connection to the agent whose requests fail early if the agent hangs.

A load may take up to its timeout, which is long unless the engine's prefill rate limits it. A healthy agent answers
other requests meanwhile, so a waiting thread sends *probes* to tell a slow load from a hung agent.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.errors import Busy, DeadlineExceeded, P2PKVError
from p2pkv.wire.pages import AskFabric

T = TypeVar("T")

PROBE_INTERVAL_S: Final = 0.25
"""The time that a request waits before each probe. Most requests finish earlier, and cause none."""


class WatchedConnection(Connection):
    """A connection on which no request waits for an agent that has left a probe unanswered for ``hang_timeout_s``.

    The connection stays open, because closing it would end the leases of blocks that other threads are still copying.
    """

    def __init__(self, path: str, *, name: str, deadline: float, hang_timeout_s: float) -> None:
        super().__init__(path, name=name, deadline=deadline)
        self._hang_timeout_s = hang_timeout_s
        self._unanswered_since: float | None = None
        self._probe_in_flight = False

    def agent_hangs(self) -> bool:
        """Return whether a probe is overdue. Never blocks."""
        if self._unanswered_since is None:
            return False
        self._probe()  # the socket may have been full
        self.pump()
        return (since := self._unanswered_since) is not None and time.monotonic() - since > self._hang_timeout_s

    def _send(self, data: bytes, fds: tuple[int, ...], *, deadline: float) -> None:
        if deadline <= time.monotonic():  # the caller does not wait, and may be sending a probe
            return super()._send(data, fds, deadline=deadline)
        return self._while_probing(partial(super()._send, data, fds), Busy, deadline)

    def _wait(self, inbox: deque[msgspec.Struct], deadline: float) -> msgspec.Struct:
        return self._while_probing(partial(super()._wait, inbox), DeadlineExceeded, deadline)

    def _while_probing(self, wait: Callable[..., T], timed_out: type[P2PKVError], deadline: float) -> T:
        """Repeat ``wait`` with short timeouts. Raise ``timed_out`` at the deadline, or once the agent hangs."""
        while True:
            if self.agent_hangs():
                deadline = 0.0
            until = min(deadline, time.monotonic() + PROBE_INTERVAL_S)
            try:
                return wait(deadline=until)
            except timed_out:
                if until >= deadline:
                    raise
            self._probe()

    def _probe(self) -> None:
        """Send a probe unless one is in flight. Threads that race here only send a redundant one."""
        if self._probe_in_flight:
            return
        self._probe_in_flight = True
        self._unanswered_since = self._unanswered_since or time.monotonic()
        try:
            self.submit(AskFabric(), self._on_response)
        except P2PKVError:  # the agent is gone or does not read its socket; either way the probe stays unanswered
            self._probe_in_flight = False

    def _on_response(self, response: object) -> None:
        self._unanswered_since, self._probe_in_flight = None, False
