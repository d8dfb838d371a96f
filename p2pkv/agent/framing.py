"""Framed I/O on an engine's Unix socket: receives frames and file descriptors, and sends frames through a bounded
queue.

File descriptors arrive with their frame as SCM_RIGHTS ancillary data. Descriptors that no request handler claims are
closed.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import select
import socket
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.errors import RemoteProtocolError
from p2pkv.wire.frame import Frame, FrameDecoder
from p2pkv.wire.limits import REGION_FILES_MAX

RECV_BYTES: Final = 256 << 10
"""Size of a connection's receive buffer, which holds the keys of a 100,000-token prompt. Unused pages cost nothing."""
FD_BYTES: Final = 4
ANCILLARY_BYTES: Final = socket.CMSG_LEN(REGION_FILES_MAX * FD_BYTES)
"""The ancillary buffer size: enough for the maximum number of file descriptors in one request."""
TRUNCATED: Final = int(socket.MSG_CTRUNC)
SEND_QUEUE_BYTES_MAX: Final = 16 << 20
"""Maximum total size of the responses queued for one engine. The engine is disconnected if its unread responses exceed
this size.
"""


class EngineWire:
    """Reads and writes frames on a connected, non-blocking socket. Takes ownership of the socket, and runs on the event
    loop.

    Args:
        on_frame: callback invoked with each received frame. It may raise RemoteProtocolError, and may call
            :meth:`stop`.
        on_end: callback invoked once when the connection ends. It receives an error message, or "" if the engine closed
            the connection.
        on_bad_frame: callback invoked with a protocol error, before ``on_end``. It may still call :meth:`send`.
    """

    def __init__(
        self,
        sock: socket.socket,
        *,
        on_frame: Callable[[Frame], None],
        on_end: Callable[[str], None],
        on_bad_frame: Callable[[RemoteProtocolError], None],
    ) -> None:
        self._sock = sock
        self._on_frame = on_frame
        self._on_end = on_end
        self._on_bad_frame = on_bad_frame
        self._loop = asyncio.get_running_loop()
        self._decoder = FrameDecoder()
        self._received = memoryview(mmap.mmap(-1, RECV_BYTES, mmap.MAP_PRIVATE))
        self._fds: deque[int] = deque()
        self._out = bytearray()
        self._stopped = False
        self._hangup = select.poll()
        self._hangup.register(sock, select.POLLRDHUP | select.POLLHUP)
        self.fds_lost = False
        """Whether file descriptors sent with the current frame were dropped because the agent had reached its open file
        limit.
        """

    def start(self) -> None:
        """Start reading frames."""
        self._loop.add_reader(self._sock.fileno(), self._on_readable)

    def is_connected(self) -> bool:
        """Return whether the engine is still connected. The socket is polled, so a hangup is detected even if unread
        data remains.
        """
        return not self._stopped and not self._hangup.poll(0)

    def stop(self) -> None:
        """Stop reading and writing. The socket stays open until :meth:`close`."""
        if self._stopped:
            return
        self._stopped = True
        self._loop.remove_reader(self._sock.fileno())
        self._loop.remove_writer(self._sock.fileno())
        while self._fds:
            os.close(self._fds.popleft())

    def close(self) -> None:
        """Close the socket, which signals to the engine that the agent has finished all work for it."""
        self.stop()
        self._sock.close()

    # --- receive

    def take_fds(self, count: int) -> list[int]:
        """Return up to ``count`` of the oldest received file descriptors. The caller must close them."""
        return [self._fds.popleft() for _ in range(min(count, len(self._fds)))]

    def _on_readable(self) -> None:
        try:
            size, ancillary, flags, _ = self._sock.recvmsg_into(
                [self._received], ANCILLARY_BYTES, socket.MSG_CMSG_CLOEXEC
            )
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            size, ancillary, flags = 0, [], 0
        for level, kind, fds in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                self._fds.extend(memoryview(fds)[: len(fds) // FD_BYTES * FD_BYTES].cast("i"))
        if flags & TRUNCATED:
            self.fds_lost = True
        if not size:
            self._on_end("")
            return
        try:
            for frame in self._decoder.feed(self._received[:size]):
                self._on_frame(frame)
                if self._stopped:
                    return
        except RemoteProtocolError as error:
            self._on_bad_frame(error)
            self._on_end(str(error))
            return
        if not (pending := self._decoder.pending_bytes):
            self.fds_lost = False
        # Close descriptors that no request took. Keep those that may belong to a partly received frame.
        while len(self._fds) > (REGION_FILES_MAX if pending else 0):
            os.close(self._fds.popleft())

    # --- send

    def send(self, data: bytes) -> None:
        """Send a frame, or queue it if the socket's buffer is full."""
        if self._stopped:
            return
        if not self._out:
            try:
                sent = self._sock.send(data, socket.MSG_NOSIGNAL)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError:
                self._on_end("")
                return
            if sent == len(data):
                return
            data = data[sent:]
            self._loop.add_writer(self._sock.fileno(), self._on_writable)
        self._out += data
        if len(self._out) > SEND_QUEUE_BYTES_MAX:
            self._on_end("the engine is not reading its responses")

    def send_fds(self, data: bytes, descriptors: Sequence[int]) -> None:
        """Send the connection's first frame with file descriptors. The caller keeps ownership of the descriptors.

        Raises:
            OSError: the engine has disconnected.
        """
        socket.send_fds(self._sock, [data], list(descriptors))

    def _on_writable(self) -> None:
        try:
            sent = self._sock.send(self._out, socket.MSG_NOSIGNAL)
        except (BlockingIOError, InterruptedError):
            return
        except OSError:
            self._on_end("")
            return
        del self._out[:sent]
        if not self._out:
            self._loop.remove_writer(self._sock.fileno())
