"""Attaches a page pool or a worker to the node's agent, on a connection of its own."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from p2pkv.client.connection import Connection
from p2pkv.connectors.link.reconnect import ReconnectThread
from p2pkv.paths import find_socket

log = logging.getLogger("vllm.p2pkv")

REQUEST_TIMEOUT_S: Final = 10.0


def request_deadline() -> float:
    """Return the monotonic deadline for a request that is sent to the agent now."""
    return time.monotonic() + REQUEST_TIMEOUT_S


def keep_attached(
    socket: str | None,
    name: str,
    serve: Callable[[Connection], None],
    hang_timeout_s: float = math.inf,
    before_attempt: Callable[[], None] = lambda: None,
) -> ReconnectThread:
    """Return an unstarted thread that passes each new connection to ``serve``, and closes the connection afterwards.

    The thread calls ``before_attempt`` before each attempt to connect.
    """

    def attach() -> None:
        before_attempt()
        connection = Connection(socket or find_socket(), name=name, deadline=request_deadline())
        with contextlib.closing(connection):
            connection.watch(hang_timeout_s)
            serve(connection)

    return ReconnectThread(f"{name} continues without an agent", attach)
