"""Carries the calls between a vLLM scheduler and its workers over Unix sockets. Runs in vLLM's environment.

vLLM's own queue busy-waits, which would take a CPU for each process. It would also cross the link between the hosts,
which is scaled down for the KV, although these messages have their real size.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import select
import socket
import threading
import time
import uuid
from collections.abc import Sized
from multiprocessing.connection import Connection
from typing import Any

from vllm.distributed.device_communicators.shm_broadcast import Handle, MessageQueue


class SocketQueue(MessageQueue):  # type: ignore[misc]
    """The writer of a queue, which sends each message to all readers."""

    def __init__(
        self, n_reader: int, n_local_reader: int, local_reader_ranks: list[int] | None = None, **_sizes: Any
    ) -> None:
        path = os.path.join(os.environ["VLLM_RPC_BASE_PATH"], uuid.uuid4().hex)
        self._reader_count = n_reader
        self._readers: list[Connection] = []
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(path)
        self._listener.listen(n_reader)
        # The executor tells from these fields on which hosts a queue has readers.
        self.handle = Handle(
            local_reader_ranks=local_reader_ranks or list(range(n_local_reader)),
            local_subscribe_addr=path if n_local_reader else None,
            remote_subscribe_addr=path if n_reader > n_local_reader else None,
        )

    @staticmethod
    def create_from_handle(handle: Handle, _rank: int) -> Any:
        """Return a reader of the queue with this handle."""
        return _Reader(handle)

    def wait_until_ready(self) -> None:
        """Wait until all readers have connected."""
        with self._listener:
            for _ in range(self._reader_count):
                reader, _ = self._listener.accept()
                self._readers.append(Connection(reader.detach()))

    def enqueue(self, message: object, timeout: float | None = None) -> None:
        """Send a message. As with vLLM's queue, it is no error that a reader has exited."""
        pickled = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
        for reader in self._readers:
            with contextlib.suppress(ConnectionError):
                reader.send_bytes(pickled)

    def broadcast_object(self, message: object = None) -> object:
        """Send a message, and return it."""
        self.enqueue(message)
        return message

    def shutdown(self) -> None:
        """Do nothing, because only readers wait."""


class _Reader:
    """A reader, with the methods of ``MessageQueue`` that vLLM calls on one."""

    def __init__(self, handle: Handle) -> None:
        self._handle = handle
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(handle.local_subscribe_addr or handle.remote_subscribe_addr)
        self._connection = Connection(os.dup(self._socket.fileno()))
        self._poller = select.poll()
        self._poller.register(self._socket, select.POLLIN)
        self._cancelled = threading.Event()

    @property
    def shutting_down(self) -> bool:
        return self._cancelled.is_set()

    def export_handle(self) -> Handle:
        return self._handle

    def wait_until_ready(self) -> None:
        pass

    def readable(self) -> bool:
        return self._wait(0.0)

    def spin_until_readable(self, _pending: Sized, deadline: float) -> None:
        self._wait(deadline - time.monotonic())

    def dequeue(self, timeout: float | None = None, indefinite: bool = False) -> Any:
        if timeout is not None and not self._wait(timeout):
            raise TimeoutError
        try:
            pickled = self._connection.recv_bytes()
        except (EOFError, ConnectionError):
            # As with vLLM's queue, a worker outlives a scheduler on another host until it is stopped too.
            if not self._cancelled.wait(timeout):
                raise TimeoutError from None
            raise RuntimeError("cancelled") from None
        # vLLM's messages are Python objects. The socket is in a directory that only the benchmark's user can enter.
        return pickle.loads(pickled)  # noqa: S301, TID251

    def broadcast_object(self, _message: object = None) -> Any:
        return self.dequeue()

    def shutdown(self) -> None:
        self._cancelled.set()
        self._socket.shutdown(socket.SHUT_RDWR)

    def _wait(self, timeout_s: float) -> bool:
        return bool(self._poller.poll(max(0.0, timeout_s) * 1_000))
