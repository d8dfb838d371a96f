"""A ZeroMQ PUB socket for KV events and a ROUTER socket that replays them, compatible with vLLM's publisher.

The publisher never waits for a consumer. A slow consumer misses messages, sees the gap in the sequence numbers, and
requests a replay. Use a publisher only from the thread that created it.

A new consumer requests a replay from sequence number 0. If the first messages are no longer buffered, the consumer gets
a snapshot of the current state instead. Consumers disagree on how a snapshot must be numbered:

* Dynamo ignores any sequence number that is not above the highest one it has seen, so sequence numbers must never
  decrease. By default, a snapshot therefore reuses the sequence numbers of the most recent messages.
* llm-d rejects a replay that has a gap or does not start at the requested number, and treats a decreasing number as a
  restart. For llm-d topics, the publisher therefore restarts the sequence at 0, beginning with the snapshot.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pkv.agent.engine.server import set_permissions
from p2pkv.agent.kv_events.format import END, SEQUENCE_BYTES, encode
from p2pkv.errors import ConfigError, HostNotReady
from p2pkv.extras import install_hint

if TYPE_CHECKING:
    import zmq

log = logging.getLogger(__name__)

KEPT_BATCHES: Final = 10_000
"""Maximum number of messages in the KV event replay buffer (vLLM's default). The limit also applies to a snapshot."""
KEPT_BYTES: Final = 64 << 20
"""Maximum total payload size of the KV event replay buffer, in bytes. The limit also applies to a snapshot."""
BEHIND_MAX: Final = 1_000
"""Maximum number of KV event messages queued for one consumer. Further messages to that consumer are dropped."""
YIELD_EVERY: Final = 32
"""Number of messages that the KV events thread replays before it yields the GIL to the event loop thread."""
LINGER_MS: Final = 200
"""Milliseconds to spend flushing the last messages when the agent stops."""
LLM_D_TOPIC: Final = b"kv@"
"""The prefix of the topics that llm-d subscribes to."""

Everything = Callable[[], Iterable[tuple[str, bytes]]]


class _Message(NamedTuple):
    number: int
    topic: bytes
    payload: bytes


def context() -> zmq.Context[zmq.Socket[bytes]]:
    """Create a ZeroMQ context.

    Raises:
        ConfigError: pyzmq is not installed.
    """
    try:
        import zmq
    except ImportError as error:
        raise ConfigError("KV events need pyzmq", hint=install_hint("events")) from error
    return zmq.Context()


class Publisher:
    """Publishes KV events over ZeroMQ and serves replay requests. The constructor binds the sockets.

    Args:
        endpoint: the address of the PUB socket, as ``tcp://host:port`` or ``ipc://path``. Port 0 selects a free port.
        replay: the address of the replay socket in the same format, or "" to disable replay.
        everything: callback that returns a snapshot of the current state as (topic, payload) pairs. Applying the
            snapshot must be equivalent to applying all messages published so far.

    Raises:
        ConfigError: an address cannot be bound.
    """

    def __init__(
        self, made: zmq.Context[zmq.Socket[bytes]], endpoint: str, replay: str, everything: Everything = lambda: ()
    ) -> None:
        import zmq

        self._zmq = zmq
        self._everything = everything
        self._next = 0
        self.published = 0
        """Number of KV event messages published so far."""
        self._initial: list[_Message] = []  # the snapshot that the sequence was restarted with
        self._buffer: deque[_Message] = deque()
        self._buffer_bytes = 0
        self._pub = made.socket(zmq.PUB)
        self._pub.set_hwm(BEHIND_MAX)
        self.replay = made.socket(zmq.ROUTER)
        """The replay socket. Poll it, and call :meth:`serve` when it is readable."""
        self.replay.set_hwm(2 * KEPT_BATCHES + 2)  # one whole replay per consumer: snapshot, buffer and end
        try:
            self.endpoint = _bind(self._pub, endpoint, "events.publish")
            self.replay_endpoint = _bind(self.replay, replay, "events.replay") if replay else ""
        except ConfigError:
            self.close()
            raise

    def share(self, group: int, mode: int) -> None:
        """Set the file group and mode of the publish and replay endpoints that are Unix sockets.

        Raises:
            ConfigError: the agent's user is not a member of the group.
        """
        for endpoint in (self.endpoint, self.replay_endpoint):
            if endpoint.startswith("ipc://") and not endpoint.startswith("ipc://@"):  # abstract sockets have no file
                set_permissions(endpoint.removeprefix("ipc://"), group, mode)

    def publish(self, topic: str, payload: bytes) -> None:
        """Send the next message and add it to the replay buffer."""
        message = _Message(self._next, topic.encode(), payload)
        self._send(message)
        self._next += 1
        self.published += 1
        self._buffer.append(message)
        self._buffer_bytes += len(payload)
        while len(self._buffer) > KEPT_BATCHES or self._buffer_bytes > KEPT_BYTES:
            self._buffer_bytes -= len(self._buffer.popleft().payload)
            self._initial = []  # no longer contiguous with the buffer

    def serve(self) -> None:
        """Serve one pending KV event replay request: send all messages starting at the requested sequence number,
        followed by an end marker.
        """
        try:
            frames = self.replay.recv_multipart(self._zmq.NOBLOCK)
        except self._zmq.Again:
            return
        if len(frames) != 3 or len(frames[2]) != SEQUENCE_BYTES:
            log.debug("ignoring a malformed KV event replay request with %d frames", len(frames))
            return
        consumer, first = frames[0], int.from_bytes(frames[2], "big")
        for number, topic, payload in self._replayable(first):
            if number >= first:
                self._answer(consumer, topic, number.to_bytes(SEQUENCE_BYTES, "big"), payload)
                if not number % YIELD_EVERY:
                    time.sleep(0)
        self._answer(consumer, b"", END, b"")

    def _replayable(self, first: int) -> Iterable[_Message]:
        """Return the KV event messages for a replay. A replay from sequence number 0 gets a snapshot of the current
        state if message 0 is no longer buffered.
        """
        if first or not self._buffer or self._buffer[0].number == len(self._initial):
            return chain(self._initial, self._buffer)
        if (topic := self._buffer[-1].topic).startswith(LLM_D_TOPIC):
            self._restart_sequence(topic)
            return self._initial
        snapshot = self._snapshot(min(KEPT_BATCHES, self._next))
        numbered = enumerate(snapshot, self._next - len(snapshot))
        return [_Message(number, *each) for number, each in numbered] or self._buffer

    def _restart_sequence(self, topic: bytes) -> None:
        """Restart the KV event sequence numbers at 0, beginning with a snapshot, and signal the restart to current
        subscribers.

        llm-d detects a restart only when a live message has a lower sequence number than the previous live message. A
        subscriber may not have received any live message yet, so two empty event batches are published. The first
        continues the old sequence, and the second has number 0. The snapshot itself is sent only in response to a
        replay request.
        """
        empty = encode(time.time(), [])
        snapshot = [(topic, empty), *self._snapshot(KEPT_BATCHES)]
        self._initial = [_Message(number, *each) for number, each in enumerate(snapshot)]
        self._send(_Message(self._next, topic, empty))
        self._send(self._initial[0])
        self._next = len(self._initial)
        self._buffer.clear()
        self._buffer_bytes = 0
        log.info("restarted the sequence of KV events at 0 for a new consumer (snapshot: %d messages)", self._next)

    def _snapshot(self, messages_max: int) -> list[tuple[bytes, bytes]]:
        """Return a snapshot of the published KV blocks as (topic, payload) messages, truncated to ``messages_max``
        messages and to the replay buffer's size limit.
        """
        found: list[tuple[bytes, bytes]] = []
        size = 0
        for topic, payload in self._everything():
            size += len(payload)
            if size > KEPT_BYTES or len(found) == messages_max:
                log.warning("KV event snapshot truncated at %d messages; the consumer will miss blocks", len(found))
                break
            found.append((topic.encode(), payload))
            time.sleep(0)
        return found

    def _send(self, message: _Message) -> None:
        self._pub.send_multipart((message.topic, message.number.to_bytes(SEQUENCE_BYTES, "big"), message.payload))

    def _answer(self, consumer: bytes, *frames: bytes) -> None:
        """Send one message of a replay, or drop it if the consumer is slow or has disconnected."""
        with contextlib.suppress(self._zmq.Again):
            self.replay.send_multipart((consumer, b"", *frames), self._zmq.NOBLOCK)

    def close(self) -> None:
        """Close the sockets, flushing the last published messages."""
        self._pub.close(linger=LINGER_MS)
        self.replay.close(linger=0)


def _bind(socket: zmq.Socket[bytes], endpoint: str, setting: str) -> str:
    """Bind a socket and return its address."""
    import zmq

    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        kind = ConfigError if error.errno in (zmq.EINVAL, zmq.EPROTONOSUPPORT) else HostNotReady
        raise kind(f"cannot publish KV events at {setting}", address=endpoint, reason=str(error)) from error
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)
