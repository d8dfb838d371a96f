"""Measures raw TCP performance, as an upper bound for p2pkv's TCP transport.

Two Python processes share one connection. The receiver sends an 8-byte request, and the sender replies by calling
``sendall`` on a bytes object. The receiver reads directly into its buffers with ``recv_into``. There are no checksums
or leases. Every reply contains the same bytes, so the data stays in the sender's CPU cache.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
import threading
import time
from collections.abc import Sequence
from types import TracebackType
from typing import Final

from p2pkv.bench.harness.child import Child, answer, process_seconds, requests
from p2pkv.bench.harness.hosts import Hosts
from p2pkv.errors import Unavailable
from p2pkv.transport.tcp.congestion import avoid_bbr

REQUEST: Final = struct.Struct("<Q")
"""The wire format of a raw TCP benchmark request, whose only field is the number of bytes to send."""


class RawTcp:
    """The receiving side of the raw TCP benchmark. Starts the sending process and connects to it."""

    def __init__(self, bytes_max: int, hosts: Hosts) -> None:
        owner = hosts.owner
        self._child = Child("harness.raw_tcp", str(bytes_max), owner.address, prefix=owner.prefix)
        try:
            with hosts.reader.sockets():
                self._socket = socket.create_connection((owner.address, int(self._child.line())), timeout=30)
        except BaseException:
            self._child.__exit__(None, None, None)
            raise
        self._socket.settimeout(None)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def read(self, buffers: Sequence[memoryview]) -> float:
        """Request enough bytes from the sending process to fill the buffers. Return the time in seconds from sending
        the request to receiving the last byte.
        """
        began = time.perf_counter()
        self._socket.sendall(REQUEST.pack(sum(len(buffer) for buffer in buffers)))
        for buffer in buffers:
            got, length = 0, len(buffer)
            while got < length:
                count = self._socket.recv_into(buffer[got:])
                if not count:
                    raise Unavailable("the raw TCP owner process closed the connection")
                got += count
        return time.perf_counter() - began

    def cpu(self) -> dict[str, float]:
        """Return the CPU seconds used so far by the child processes of the sending ("owner") and receiving ("reader")
        side. The receiving side's value is 0, because that side runs in the benchmark process itself.
        """
        return {"owner": process_seconds(self._child.pid), "reader": 0.0}

    def __enter__(self) -> RawTcp:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._socket.close()
        self._child.__exit__(kind, error, at)


def serve(connection: socket.socket, data: bytes) -> None:
    """Answer requests until the reader disconnects."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    avoid_bbr(connection)  # as an agent does
    view = memoryview(data)
    while request := connection.recv(REQUEST.size, socket.MSG_WAITALL):
        connection.sendall(view[: REQUEST.unpack(request)[0]])


def main() -> None:
    """Run the sending process of the raw TCP benchmark. It takes a buffer size and an address as arguments, prints its
    port, and serves one reader until standard input closes.
    """
    data = b"\x5a" * int(sys.argv[1])
    with socket.create_server((sys.argv[2], 0)) as listener:
        answer(str(listener.getsockname()[1]))
        connection, _ = listener.accept()
    threading.Thread(target=serve, args=(connection, data), daemon=True).start()
    for _ in requests():
        pass
    os._exit(0)


if __name__ == "__main__":
    main()
