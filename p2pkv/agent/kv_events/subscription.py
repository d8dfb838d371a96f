"""The ZeroMQ sockets that receive one engine's KV events and request replays.

Use a subscription only from the thread that created it: poll :attr:`Subscription.sockets`, then call
:meth:`Subscription.serve`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from p2pkv.agent.kv_events.format import END, SEQUENCE_BYTES
from p2pkv.agent.kv_events.sequence import MessageSequencer

if TYPE_CHECKING:
    import zmq

log = logging.getLogger(__name__)

REPLAY_TIMEOUT_S: Final = 5.0
"""Seconds without a replayed message after which a replay request times out."""
READ_BATCH: Final = 200
"""Maximum number of KV event messages read from one socket per polling round, so that other sockets are not starved."""
RECEIVE_QUEUE_MAX: Final = 10_000
MESSAGE_BYTES_MAX: Final = 64 << 20
RECONNECT_MAX_MS: Final = 5_000
"""Maximum milliseconds between attempts to reconnect to an engine."""


class Subscription:
    """A subscription to one engine's KV events. It connects and reconnects automatically.

    Args:
        endpoint: the address at which the engine publishes KV events.
        replay: the address of the engine's replay socket, or "" if there is none.
        apply: callback invoked with the payload of each message, in sequence order.
        forget: callback that discards all state built from the applied messages.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        endpoint: str,
        replay: str,
        apply: Callable[[bytes], None],
        forget: Callable[[], None],
    ) -> None:
        import zmq

        self._zmq = zmq
        self._context = context
        self.endpoint = endpoint
        self._replay = replay
        self.connected = False
        self.stream = MessageSequencer(apply, forget, self._request_replay if replay else None)
        self._sub = context.socket(zmq.SUB)
        self._sub.set_hwm(RECEIVE_QUEUE_MAX)
        self._sub.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        self._sub.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
        self._sub.subscribe(b"")
        self._monitor = self._sub.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED)
        self._sub.connect(endpoint)
        self._replay_socket: zmq.Socket[bytes] | None = None
        self._replay_deadline = 0.0

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        """The sockets that the caller must currently poll for input."""
        return [self._sub, self._monitor, *([self._replay_socket] if self._replay_socket is not None else [])]

    def serve(self) -> None:
        """Process a bounded batch of pending live messages, connection events and replayed messages."""
        # Drain the previous publisher's messages before handling its disconnect.
        for _ in range(READ_BATCH):
            if (frames := self._receive(self._sub)) is None:
                break
            if len(frames) == 3 and len(frames[1]) == SEQUENCE_BYTES:
                self.stream.live(int.from_bytes(frames[1], "big"), frames[2])
            else:
                log.debug("ignoring a malformed KV event message from %s with %d frames", self.endpoint, len(frames))
        else:
            return
        while (frames := self._receive(self._monitor)) is not None:
            self._on_connection_change(int.from_bytes(frames[0][:2], "little") == self._zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self._read_replay()

    def _receive(self, socket: zmq.Socket[bytes]) -> list[bytes] | None:
        try:
            return socket.recv_multipart(self._zmq.NOBLOCK)
        except self._zmq.Again:
            return None

    def _on_connection_change(self, connected: bool) -> None:
        log.info("KV event subscription to %s %s", self.endpoint, "connected" if connected else "disconnected")
        self.connected = connected
        if connected:
            self.stream.on_connected()
        else:
            self._close_replay()
            self.stream.on_disconnected()

    def _request_replay(self, first: int) -> None:
        """Request a replay from sequence number ``first`` on a new socket, abandoning any earlier replay."""
        self._close_replay()
        self._replay_socket = self._context.socket(self._zmq.DEALER)
        self._replay_socket.set_hwm(0)  # the publisher's buffer bounds the replay, and it is read promptly
        self._replay_socket.setsockopt(self._zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)
        self._replay_socket.connect(self._replay)
        self._replay_socket.send_multipart((b"", first.to_bytes(SEQUENCE_BYTES, "big")))
        self._replay_deadline = time.monotonic() + REPLAY_TIMEOUT_S

    def _read_replay(self) -> None:
        """Read a batch of replayed KV event messages. Each message consists of an empty delimiter frame, an optional
        topic, a sequence number and a payload.
        """
        for _ in range(READ_BATCH):
            if self._replay_socket is None:
                return
            if (frames := self._receive(self._replay_socket)) is None:
                if time.monotonic() > self._replay_deadline:
                    log.warning("KV event replay from %s timed out", self._replay)
                    self._close_replay()
                    self.stream.replay_ended()
                return
            self._replay_deadline = time.monotonic() + REPLAY_TIMEOUT_S
            if len(frames) < 3 or len(frames[-2]) != SEQUENCE_BYTES:
                continue
            if frames[-2] == END:
                self._close_replay()
                self.stream.replay_ended()
            else:
                self.stream.replayed(int.from_bytes(frames[-2], "big"), frames[-1])

    def _close_replay(self) -> None:
        if self._replay_socket is not None:
            self._replay_socket.close(linger=0)
            self._replay_socket = None

    def close(self) -> None:
        """Close all of the subscription's sockets."""
        self._close_replay()
        self._sub.disable_monitor()
        self._monitor.close(linger=0)
        self._sub.close(linger=0)
