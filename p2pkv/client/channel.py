"""Multiplexes requests from several threads over one stream socket to the agent, without a dedicated reader thread.

Waiting threads use the leader/followers pattern. The leader polls the socket without holding the lock, and dispatches
each response to the request that it answers. When the leader's own response arrives, another waiting thread becomes the
leader. With a single thread, this reduces to a plain send and receive. No call waits beyond its deadline.

A connection shuts down in two steps. First, :attr:`~Channel.broken` is set: requests fail and the client closes its
write side. Then :attr:`~Channel.ended` is set: the agent has closed its side too and no longer accesses the engine's
memory.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

import msgspec

from p2pkv.client.silence import PROBE_ID, PROBE_INTERVAL_S, Silence
from p2pkv.errors import (
    AgentUnavailable,
    Busy,
    DeadlineExceeded,
    InvalidArgument,
    LayoutMismatch,
    P2PKVError,
    RemoteProtocolError,
)
from p2pkv.wire.engine import CODEC, EngineError, MatchKeys, Pinned, ReleaseLease, UnmapRegion
from p2pkv.wire.frame import FrameDecoder

RECV_BYTES: Final = 64 << 10
"""Maximum number of bytes read per ``recv`` call. The value is small because CPython allocates a buffer of this size on
every call, and a large allocation would require an mmap system call.
"""
IN_FLIGHT_MAX: Final = 256
"""Maximum number of in-flight requests per connection. Matches the agent's default ``engine.in_flight_max``."""
SEND_RETRY_S: Final = 0.01
"""Seconds between attempts to send the rest of a partially sent frame, while another thread is reading the socket."""
RELEASE_S: Final = 0.05
"""Timeout in seconds for sending the message that releases a read lease. Unreleased leases eventually expire."""
PROBE: Final = CODEC.encode(UnmapRegion(0), PROBE_ID)
"""A request that agents of every version answer, and that has no effect because region IDs start at 1."""

A = TypeVar("A", bound=msgspec.Struct)

OnAnswer = Callable[[msgspec.Struct | P2PKVError], None]
"""Callback invoked once with a request's response or error. It must not call methods of the :class:`Channel`."""


class Inbox:
    """One thread's blocking requests, and their unread responses in the order of arrival."""

    __slots__ = ("answers", "request_ids")

    def __init__(self) -> None:
        self.request_ids: set[int] = set()
        self.answers: deque[tuple[int, msgspec.Struct]] = deque()


class Channel:
    """A thread-safe request/response channel over a socket that is connected to the agent.

    After a connection failure, the channel is permanently unusable: :attr:`broken` holds the cause, and all waiting
    callers get :class:`AgentUnavailable`. Once the socket is fully closed, :meth:`take_lost` returns the callbacks of
    the unanswered requests.
    """

    def __init__(self, sock: socket.socket) -> None:
        """Take ownership of a connected socket."""
        sock.setblocking(False)
        self._sock = sock
        self._lock = threading.Lock()
        self._arrived = threading.Condition(self._lock)
        self._send_lock = threading.Lock()  # held only during non-blocking sends
        self._unsent = memoryview(b"")  # remainder of a partially sent frame; guarded by the send lock
        self._reading = False
        self._followers = 0  # threads waiting for the leader
        self._decoder: FrameDecoder | None = FrameDecoder()  # None once the stream is out of sync
        self._ids = itertools.count(1)
        self._inboxes: dict[int, Inbox] = {}  # of blocking requests
        self._callbacks: dict[int, OnAnswer] = {}
        self._orphan_leases: list[int] = []  # leases in responses that no caller waits for
        self._silence = Silence()  # guarded by the lock
        self._hang_timeout_s = math.inf
        self.broken: AgentUnavailable | None = None
        self.ended = False
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        self._poll_both = select.poll()
        self._poll_both.register(sock, select.POLLIN | select.POLLOUT)
        self.hangup = select.poll()
        """A ``select.poll`` object that reports when the socket closes. It lets a thread wait for a disconnect without
        holding a reference to the channel.
        """
        self.hangup.register(sock, 0)

    def __del__(self) -> None:
        if hasattr(self, "_sock"):  # missing if construction failed
            self._shut_down(socket.SHUT_RDWR)  # a thread that polls the socket would keep it open
            self._sock.close()

    def _shut_down(self, how: int) -> None:
        with contextlib.suppress(OSError):
            self._sock.shutdown(how)  # unlike close(), this wakes threads blocked in poll

    # --- requests ---

    @property
    def in_flight(self) -> int:
        """The number of requests whose responses have not been read."""
        return len(self._inboxes) + len(self._callbacks)

    def request(self, message: msgspec.Struct, kind: type[A], *, deadline: float, fds: tuple[int, ...] = ()) -> A:
        """Send a request and wait for its single response, which must be of type ``kind``.

        Raises:
            DeadlineExceeded: no response arrived in time; a late response is discarded.
            AgentUnavailable: the connection is broken.
            P2PKVError: the agent returned an error or an unexpected message.
        """
        inbox = Inbox()
        try:
            self.send(message, inbox, deadline=deadline, fds=fds)
            _, answer = self.receive(inbox, deadline=deadline)
        finally:
            self.close_inbox(inbox)
        if not isinstance(answer, kind):
            raise P2PKVError(
                "unexpected response from the agent", request=type(message).__name__, got=type(answer).__name__
            )
        return answer

    def send(self, message: msgspec.Struct, inbox: Inbox, *, deadline: float, fds: tuple[int, ...] = ()) -> int:
        """Send a request whose responses go to ``inbox``, and return its ID. The caller must close the inbox.

        Raises the same errors as :meth:`request`.
        """
        if self.in_flight >= IN_FLIGHT_MAX:
            self.pump()  # submitted requests may have been answered long ago
        with self._lock:
            request_id = self._new_id()
            inbox.request_ids.add(request_id)
            self._inboxes[request_id] = inbox
        self._send(CODEC.encode(message, request_id), fds, deadline=deadline)
        return request_id

    def receive(self, inbox: Inbox, *, deadline: float) -> tuple[int, msgspec.Struct]:
        """Wait for the next response to any of an inbox's requests, and return the request's ID and the response.

        Raises the same errors as :meth:`request`.
        """
        request_id, answer = self._wait(inbox, deadline)
        if isinstance(answer, EngineError):
            raise to_error(answer)
        return request_id, answer

    def end_request(self, inbox: Inbox, request_id: int) -> None:
        """Stop counting a request as in flight, after its last response."""
        with self._lock:
            self._inboxes.pop(request_id, None)
            inbox.request_ids.discard(request_id)

    def close_inbox(self, inbox: Inbox) -> None:
        """Abandon an inbox's requests, and release the leases in their unread and future responses."""
        with self._lock:
            for request_id in inbox.request_ids:
                self._inboxes.pop(request_id, None)
            self._orphan_leases += _leases(answer for _, answer in inbox.answers)
        self._release_orphans()

    def submit(self, message: msgspec.Struct, on_answer: OnAnswer) -> int:
        """Send a request to the agent without waiting for the response. The callback ``on_answer`` is later called by
        whichever thread reads the response, for example in :meth:`pump`.

        Raises:
            Busy: too many requests are in flight, or the socket's send buffer is full. Nothing was sent.
            AgentUnavailable: the connection is broken.
        """
        with self._lock:
            request_id = self._new_id()
            self._callbacks[request_id] = on_answer
            if isinstance(message, MatchKeys):
                self._silence.expect(request_id, time.monotonic())
        try:
            self._send(CODEC.encode(message, request_id), (), deadline=0.0)
        except BaseException as error:
            with self._lock:
                still_pending = self._callbacks.pop(request_id, None) is not None
                self._silence.discard(request_id)
            if not isinstance(error, P2PKVError):
                # A signal handler raised. The agent may have received the request while the caller reuses its memory,
                # so break the connection: the agent stores nothing for a disconnected engine.
                self.mark_broken("interrupted while sending a request")
                raise
            if still_pending:
                raise
            # Otherwise another thread saw the connection break, and reports this request as lost.
        return request_id

    def release(self, lease: int) -> None:
        """Release a read lease, which the agent granted to protect the blocks of a get request from eviction."""
        with contextlib.suppress(P2PKVError):
            self._send(CODEC.encode(ReleaseLease(lease)), (), deadline=time.monotonic() + RELEASE_S)

    def pump(self) -> None:
        """Read and dispatch any responses that have arrived, without blocking."""
        self._send_rest()
        with self._lock:
            if self._reading or self.ended:
                return
            self._reading = True
        self._read_once(0.0)

    def wait_readable(self, timeout_s: float, *, unless: Callable[[], object] = lambda: None) -> None:
        """Wait up to ``timeout_s`` seconds for responses from the agent. The responses are dispatched by whichever
        thread is reading the socket.

        Args:
            unless: a callback that is checked before waiting. If it returns a true value, this method returns
                immediately. Callers use it to detect that another thread has already received their response.
        """
        self._send_rest()
        with self._lock:
            if self.ended or unless():
                return
            if self._reading:
                self._follow(timeout_s)
                return
            self._reading = True
        self._read_once(timeout_s)

    def take_lost(self) -> list[OnAnswer]:
        """Remove and return the callbacks of unanswered requests. Returns an empty list while the socket is still
        open."""
        with self._lock:
            if not self.ended:
                return []
            lost = list(self._callbacks.values())
            self._callbacks.clear()
            return lost

    def mark_broken(self, reason: str) -> None:
        """Mark the connection as broken and shut down its write side.

        The socket stays open until the agent closes it, because until then the agent may write to the engine's memory.
        """
        with self._lock:
            self._break(reason)

    def close(self, reason: str = "closed") -> None:
        """Close the connection immediately."""
        with self._lock:
            self._end(reason)

    # --- hangs ---

    def silent_s(self) -> float:
        """Return how long the agent has been silent with a submitted lookup or a probe unanswered. Never blocks."""
        if self._silence.seconds(time.monotonic()):
            self.pump()  # an unread response is not the agent's fault
            self._send_probe()
        with self._lock:
            return 0.0 if self.ended else self._silence.seconds(time.monotonic())

    def probe(self, waiting_since: float) -> None:
        """Send a probe if one is due. Call this repeatedly while waiting for a submitted transfer. Never blocks."""
        with self._lock:
            self._silence.on_waiting(waiting_since, time.monotonic())
        self._send_probe()

    def watch(self, hang_timeout_s: float) -> None:
        """Make blocking requests send probes, and time out early once the agent has been silent for this long.

        The connection stays open, because closing it would end the leases of blocks that other threads are copying.
        """
        self._hang_timeout_s = hang_timeout_s
        self._silence.probe_interval_s = min(PROBE_INTERVAL_S, hang_timeout_s / 4)

    def agent_hangs(self) -> bool:
        """Return whether the agent has been silent for longer than :meth:`watch` allows. Never blocks."""
        return self.silent_s() > self._hang_timeout_s

    def _send_probe(self) -> None:
        with self._lock:
            due, self._silence.probe_unsent = self._silence.probe_unsent, False
        try:
            if due:
                self._send(PROBE, (), deadline=0.0)
        except BaseException as error:  # includes exceptions from signal handlers
            with self._lock:
                self._silence.probe_unsent = True
            if not isinstance(error, P2PKVError):
                raise

    def _next_wait_s(self, started: float, deadline: float) -> float:
        """Return how long a blocking call may sleep now, or at most 0 if it has timed out. Sends a probe if due."""
        left_s = deadline - time.monotonic()
        if left_s <= 0 or self._hang_timeout_s == math.inf:
            return left_s
        self.probe(started)
        return 0.0 if self.agent_hangs() else min(left_s, self._silence.probe_interval_s)

    # --- internals ---

    def _new_id(self) -> int:
        if self.broken is not None:
            raise self._unavailable()
        if self.in_flight >= IN_FLIGHT_MAX:
            raise Busy("too many requests to the agent are in flight", limit=IN_FLIGHT_MAX)
        while True:
            request_id = next(self._ids) % PROBE_ID
            if request_id and request_id not in self._inboxes and request_id not in self._callbacks:
                return request_id

    def _send(self, data: bytes, fds: tuple[int, ...], *, deadline: float) -> None:
        """Send a frame to the agent. If the socket accepts only part of the frame, :meth:`_send_rest` sends the
        remainder later. If the socket accepts nothing before the deadline, ``Busy`` is raised.

        A partial send must not close the connection. Closing would report all jobs as lost, so the engine would reuse
        their memory. A stalled agent could then resume its load jobs and overwrite that memory.
        """
        started = time.monotonic()
        while True:
            with self._send_lock:
                if self._flush():
                    self._unsent = memoryview(data)
                    try:
                        self._flush(fds)
                    finally:
                        begun = len(self._unsent) < len(data)
                        if not begun:
                            self._unsent = memoryview(b"")
                    if begun:
                        return
            if (left := self._next_wait_s(started, deadline)) <= 0:
                raise Busy("the socket is full: the agent is not reading requests")
            _wait_writable(self._sock, left)

    def _send_rest(self) -> None:
        """Continue sending a partially sent frame, without blocking."""
        if self._unsent and self.broken is None and self._send_lock.acquire(blocking=False):
            try:
                unsent_bytes = len(self._unsent)
                self._flush()
                if len(self._unsent) < unsent_bytes:  # the agent has made room, and could not answer any earlier
                    with self._lock:
                        self._silence.on_activity(time.monotonic())
            except AgentUnavailable:
                pass  # waiters will see that the channel is broken
            finally:
                self._send_lock.release()

    def _flush(self, fds: tuple[int, ...] = ()) -> bool:
        """Send as much pending data as the socket accepts, and return True if none remains.

        The caller must hold the send lock.
        """
        while self._unsent:
            try:
                if fds:
                    sent = socket.send_fds(self._sock, [self._unsent], fds)
                    fds = ()
                else:
                    sent = self._sock.send(self._unsent, socket.MSG_NOSIGNAL)
                self._unsent = self._unsent[sent:]
            except BlockingIOError:
                return False
            except OSError as error:
                self.mark_broken(f"send failed: {error.strerror}")
                raise self._unavailable() from error
        return True

    def _release_orphans(self) -> None:
        """Release the read leases granted in responses that arrived after the caller stopped waiting."""
        while self._orphan_leases and self.broken is None:
            with self._lock:
                leases, self._orphan_leases = self._orphan_leases, []
            for lease in leases:
                self.release(lease)

    def _wait(self, inbox: Inbox, deadline: float) -> tuple[int, msgspec.Struct]:
        started = time.monotonic()
        while True:
            self._send_rest()
            left = self._next_wait_s(started, deadline)
            with self._lock:
                if inbox.answers:
                    return inbox.answers.popleft()
                if self.broken is not None:
                    raise self._unavailable()
                if left <= 0:
                    raise DeadlineExceeded("the agent did not answer in time")
                if self._reading:
                    self._follow(left)
                    continue
                self._reading = True
            self._read_once(left)

    def _unavailable(self) -> AgentUnavailable:
        """Return a new exception that reports the broken connection.

        The exception stored in :attr:`broken` is never raised, because raising it would attach a traceback and create a
        reference cycle. The cycle would keep the disconnected agent's arena mapped until the next garbage collection.
        """
        reason = "closed" if self.broken is None else self.broken.context.get("reason")
        return AgentUnavailable("the connection to the agent was lost", reason=reason)

    def _break(self, reason: str) -> None:
        if self.broken is None:
            self.broken = AgentUnavailable("the connection to the agent was lost", reason=reason)
            self._shut_down(socket.SHUT_WR)
            self._arrived.notify_all()

    def _end(self, reason: str) -> None:
        self._break(reason)
        if not self.ended:
            self.ended = True
            self._shut_down(socket.SHUT_RDWR)
            self._sock.close()
            self._arrived.notify_all()

    def _follow(self, timeout_s: float) -> None:
        """Wait for the thread that is reading the socket to dispatch responses. The caller must hold the channel's
        lock.
        """
        self._followers += 1
        try:
            self._arrived.wait(min(timeout_s, SEND_RETRY_S) if self._unsent else timeout_s)
        finally:
            self._followers -= 1

    def _read_once(self, timeout_s: float) -> None:
        """Read from the socket once, dispatch the received frames, and let another thread take over reading.

        The caller must have marked itself as the only thread that reads the socket, and must not hold the channel's
        lock.
        """
        data: bytes | None = None
        lossy, reason = False, "closed by the agent"
        try:  # a signal handler may raise at any point, and leadership must still be released
            if timeout_s > 0:
                (self._poll_both if self._unsent and self.broken is None else self._poll).poll(timeout_s * 1000)
            lossy = True  # an exception from here on may discard received bytes
            data = self._sock.recv(RECV_BYTES)
            lossy = False
        except BlockingIOError:
            lossy = False
        except (OSError, ValueError) as error:
            lossy, data, reason = False, b"", str(error)
        finally:
            with self._lock:
                self._reading = False
                if lossy:
                    self._decoder = None
                    self._break("interrupted while reading a response")
                elif data == b"":
                    self._end(reason)
                elif data:
                    self._dispatch(data)
                if self._followers:
                    self._arrived.notify_all()
        self._release_orphans()

    def _dispatch(self, data: bytes) -> None:
        if self._decoder is None:
            return
        self._silence.on_activity(time.monotonic())
        try:
            for frame in self._decoder.feed(data):
                self._silence.discard(frame.request_id)
                message = CODEC.decode(frame)
                if (inbox := self._inboxes.get(frame.request_id)) is not None:
                    inbox.answers.append((frame.request_id, message))
                elif (on_answer := self._callbacks.pop(frame.request_id, None)) is not None:
                    on_answer(message)
                else:
                    self._orphan_leases += _leases([message])
        except RemoteProtocolError as error:
            self._decoder = None
            self._break(str(error))


def _leases(answers: Iterable[msgspec.Struct]) -> list[int]:
    return [answer.lease for answer in answers if isinstance(answer, Pinned) and answer.lease]


def to_error(error: EngineError) -> P2PKVError:
    """Convert an ERROR message from the agent to the corresponding exception."""
    if error.code == "layout":
        return LayoutMismatch(error.message, fields=tuple(error.fields))
    if error.code == "invalid":
        return InvalidArgument(error.message)
    if error.code in ("busy", "draining"):
        return Busy(error.message)
    return P2PKVError(error.message)


def _wait_writable(sock: socket.socket, timeout_s: float) -> None:
    poll = select.poll()
    try:
        poll.register(sock, select.POLLOUT)
    except ValueError:  # closed by another thread; the next send reports the error
        return
    poll.poll(timeout_s * 1000)
