"""Opens the arena for writing, which an agent grants only to an attached worker."""

from __future__ import annotations

import contextlib
import socket
import uuid

from p2pkv.client.connection import Connection
from p2pkv.client.descriptors import receive_descriptors
from p2pkv.connectors.pages.attached import REQUEST_TIMEOUT_S, request_deadline
from p2pkv.errors import AgentUnavailable
from p2pkv.paths import find_socket
from p2pkv.wire.engine import Ok
from p2pkv.wire.pages import AttachWorker, WorkerPages


def attach_worker(connection: Connection, attach: AttachWorker) -> tuple[socket.socket, int]:
    """Attach a worker. Return the socket for commands, and the arena's descriptor. The caller owns both."""
    orders, agent_end = socket.socketpair()
    try:
        with agent_end:
            connection.request(attach, Ok, deadline=request_deadline(), fds=(agent_end.fileno(),))
        orders.settimeout(REQUEST_TIMEOUT_S)
        _, descriptors = receive_descriptors(orders, 1, 1)
        if not descriptors:
            raise AgentUnavailable("the agent did not send the arena's file descriptor")
    except BaseException:
        orders.close()
        raise
    return orders, descriptors[0]


def open_writable_arena(socket_path: str | None, name: str) -> int:
    """Return a writable descriptor of the arena, by attaching a worker without pages for a moment."""
    connection = Connection(socket_path or find_socket(), name=name, deadline=request_deadline())
    with contextlib.closing(connection):
        orders, arena_fd = attach_worker(connection, AttachWorker(WorkerPages(uuid.uuid4().hex, 0, 0, "DRAM", 0, [])))
    orders.close()
    return arena_fd
