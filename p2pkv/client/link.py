"""Keep a client connected to its agent: lazy connection, reconnection with backoff, and job tracking.

:class:`Link` owns the current connection. After a reconnect, it registers the open caches and shared-memory regions
with the new agent. A forked child opens its own connection on its first call.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Final, Protocol, Self

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.client.descriptors import OutOfDescriptors
from p2pkv.client.jobs import JobKind, JobResult, Jobs
from p2pkv.errors import AgentUnavailable, InvalidArgument, P2PKVError
from p2pkv.paths import find_socket
from p2pkv.wire.limits import NAME_CHARS_MAX

DEADLINE_MS: Final = 2_000
CONNECT_MS: Final = 2_000
CONNECT_INLINE_MIN_S: Final = 1.0
"""Minimum number of seconds that must remain before a call's deadline for the client to connect on the caller's thread.

If less time remains, the client connects on a background thread. A slow handshake can then finish even after the call
has timed out.
"""
BACKOFF_S: Final = (0.05, 2.0)
"""Initial and maximum delay between attempts to reconnect to the agent."""
ABSENT_BACKOFF_S: Final = 0.25
"""Maximum delay while nothing listens on the socket. Such an attempt is cheap, and a restarted agent has hits ready."""

WATCH_MS: Final = 1_000
"""Interval in milliseconds at which the disconnect-monitoring thread checks for a disconnect that it has missed.

If another thread closes the socket and its descriptor number is reused at once, ``poll`` reports no hangup.
"""
FINAL_READ_S: Final = 1.0
"""Maximum number of seconds to spend reading buffered responses from the socket after the agent has disconnected."""

ABANDON_MS: Final = 5_000
"""Milliseconds that the client waits for the agent's response after a job's deadline has passed. After this time, the
client closes the connection.

As an exception, the connection stays open while any load job is in flight. The agent may write to a load job's
destination memory until it responds or disconnects, so the engine must not reuse that memory earlier. If the agent is
suspended with SIGSTOP, load jobs therefore stay pending until the agent is resumed or killed. All other calls time out.
"""


def retry_delays_s() -> Iterator[float]:
    """Yield the delay after each consecutive failure to connect to the agent."""
    delay_s, delay_max_s = BACKOFF_S
    while True:
        yield delay_s
        delay_s = min(2 * delay_s, delay_max_s)


def next_delay_s(delays_s: Iterator[float], error: Exception) -> float:
    """Return the next of :func:`retry_delays_s`, shortened if ``error`` shows that no agent is running."""
    absent = isinstance(error.__cause__, FileNotFoundError | ConnectionRefusedError)
    return min(next(delays_s), ABSENT_BACKOFF_S if absent else math.inf)


class Announceable(Protocol):
    """An object that must be registered with the agent again after a reconnect."""

    def announce(self, connection: Connection, deadline: float) -> None: ...


class Releasable(Protocol):
    """Protocol for a shared-memory object that the client releases when it is closed."""

    def forget(self) -> None: ...


class MappedRegion(Announceable, Releasable, Protocol):
    """Protocol for a shared-memory region that the client registers again after a reconnect and releases on close."""


class Link:
    """A thread-safe connection to the local agent that survives agent restarts."""

    def __init__(self, socket_path: str | os.PathLike[str] | None, name: str) -> None:
        self._given_path = os.fspath(socket_path) if socket_path is not None else None
        self._path = self._given_path or find_socket()
        self._name = str(name)[:NAME_CHARS_MAX]
        self._caches: weakref.WeakValueDictionary[int, Announceable] = weakref.WeakValueDictionary()
        self._regions: dict[int, MappedRegion] = {}
        self._next_region = 1
        self._hang_timeout_s = math.inf
        self._prepare: Callable[[Connection, float], None] = lambda connection, deadline: None
        self._closed = False
        self._reset()
        _links.add(self)

    def _reset(self) -> None:
        """Reset the client to the disconnected state, with no jobs in flight."""
        self._lock = threading.RLock()
        self._connection: Connection | None = None
        self._retry_at = 0.0
        self._lacks_descriptors = False  # whether the last attempt to connect failed for that reason
        self._failure: dict[str, str] = {}  # the reason and the hint of that attempt, if it failed
        self._timing_out_since: float | None = None  # the first of consecutive attempts to connect that timed out
        self._delays_s = retry_delays_s()
        self._connecting: threading.Thread | None = None
        self.staging: dict[int, Releasable] = {}
        """The shared-memory staging buffers for put requests, keyed by the page-aligned block size."""
        self.jobs = Jobs()
        self._job_deadlines: dict[int, float] = {}
        self._loads: set[int] = set()

    def _reset_after_fork(self) -> None:
        """Reset the client in a forked child process.

        The child drops the parent's connection, jobs and staging buffers, and keeps the shared-memory regions.
        """
        connection, staging = self._connection, self.staging
        self._reset()
        if connection is not None:
            connection.leave_to_parent()
        for each in staging.values():
            each.forget()  # the parent still uses this buffer for its puts

    def poll(self, timeout_ms: float = 0) -> list[JobResult]:
        """Return the results of the jobs that completed since the last call. If jobs are running but none has
        completed, wait up to ``timeout_ms`` milliseconds for a result.
        """
        deadline = time.monotonic() + timeout_ms / 1000
        while True:
            if not self.jobs.running and (results := self.jobs.take()):
                return results  # no jobs in flight, so skip the socket
            connection, left = self._connection, deadline - time.monotonic()
            if connection is not None:
                if left <= 0 or not self.jobs.running:
                    connection.pump()  # otherwise wait_readable() reads the pending data
                if self._job_deadlines:
                    self._abandon_if_stuck(connection)
                if connection.broken is not None:
                    self._collect_lost(connection)
            running = self.jobs.running  # read before take(): another thread may be finishing the last job
            results = self.jobs.take()
            if results or left <= 0 or not running or connection is None:
                return results
            connection.wait_readable(left, unless=lambda: self.jobs.finished)

    @property
    def jobs_running(self) -> int:
        """The number of submitted jobs whose results :meth:`poll` has not returned yet."""
        return self.jobs.running + len(self.jobs.finished)

    @property
    def connected(self) -> bool:
        """Whether the client has a connection to the agent that is not known to be broken."""
        connection = self._connection
        return connection is not None and connection.broken is None

    def close(self) -> None:
        """Disconnect from the agent. The agent unmaps all regions, and in-flight jobs complete as lost."""
        with self._lock:
            self._closed = True
            if self._connection is not None:
                self._connection.close()
                self._collect_lost(self._connection)
                self._connection = None  # its descriptors close when the last thread drops its reference
            self._caches.clear()
            self.staging.clear()
            for region in list(self._regions.values()):
                region.forget()
            self._regions.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- for connectors ---

    def watch(self, hang_timeout_s: float) -> None:
        """Apply :meth:`Connection.watch` to every later connection."""
        self._hang_timeout_s = hang_timeout_s

    def prepare_connections(self, prepare: Callable[[Connection, float], None]) -> None:
        """Pass every later connection and a deadline to a callback, before any other call can use that connection."""
        self._prepare = prepare

    def silent_s(self) -> float:
        """Return :meth:`Connection.silent_s` of the current connection. Never blocks.

        After :meth:`watch`, attempts to connect that time out also count as silence, and go on in the background.
        """
        if (connection := self._connection) is not None:
            return connection.silent_s()
        if (since := self._timing_out_since) is None or self._hang_timeout_s == math.inf:
            return 0.0
        self._connect_later()
        return time.monotonic() - since

    def probe(self, waiting_since: float) -> None:
        """Call :meth:`Connection.probe` on the current connection, if there is one."""
        if (connection := self._connection) is not None:
            connection.probe(waiting_since)

    # --- for Cache and Region ---

    @property
    def live(self) -> Connection | None:
        """The current connection to the agent, or None if there is no connection. The connection may be broken. Reading
        this property never opens a connection.
        """
        return self._connection

    @property
    def node(self) -> int:
        """The agent's node ID, or 0 while disconnected."""
        connection = self._connection
        return connection.ready.node if connection is not None and connection.broken is None else 0

    def connection(self, deadline: float) -> Connection:
        """Return a live connection for a blocking call, connecting first if necessary."""
        connection = self._connection
        if connection is not None and connection.broken is None:
            return connection
        left_s = deadline - time.monotonic()
        if left_s < CONNECT_INLINE_MIN_S:
            return self._connection_soon(left_s)
        if not self._lock.acquire(timeout=left_s):
            raise self._not_connected()
        try:
            connection = self._connection
            if connection is not None and connection.broken is None:
                return connection
            return self._connect(min(deadline, time.monotonic() + CONNECT_MS / 1000))
        finally:
            self._lock.release()

    def connection_now(self) -> Connection:
        """Return the connection to the agent without blocking.

        Raises:
            AgentUnavailable: the client is not connected. A reconnect is started in the background.
        """
        connection = self._connection
        if connection is not None and connection.broken is None:
            return connection
        self._connect_later()
        raise self._not_connected()

    def _connection_soon(self, left_s: float) -> Connection:
        """Connect to the agent in a background thread, and wait up to ``left_s`` seconds for the connection.

        After a timeout, the thread keeps connecting so that later calls can use the connection.
        """
        self._connect_later()
        connecting, left_s = self._connecting, max(0.0, left_s)
        if connecting is not None and connecting.is_alive():
            connecting.join(left_s)
        elif self._lock.acquire(timeout=left_s):  # another call is connecting
            self._lock.release()
        connection = self._connection
        if connection is None or connection.broken is not None:
            raise self._not_connected()
        return connection

    def _connect_later(self) -> None:
        """Start connecting to the agent in a background thread, unless an attempt is in progress or the retry backoff
        is active.
        """
        if not self._lock.acquire(blocking=False):
            return
        try:
            if (self._connecting is None or not self._connecting.is_alive()) and time.monotonic() >= self._retry_at:
                self._connecting = threading.Thread(target=self._connect_quietly, name="p2pkv-connect", daemon=True)
                with contextlib.suppress(RuntimeError):  # thread limit reached; the next call retries
                    self._connecting.start()
        finally:
            self._lock.release()

    def submit(self, message: msgspec.Struct, kind: JobKind, keys: int, deadline_ms: int) -> int:
        """Send the request for an asynchronous job to the agent, and return the job ID. :meth:`poll` later returns the
        job's result.
        """
        connection = self.connection_now()
        job_id = self.jobs.begin()

        def on_answer(answer: msgspec.Struct | P2PKVError) -> None:
            self._job_deadlines.pop(job_id, None)
            self._loads.discard(job_id)
            self.jobs.finish(job_id, kind, keys, answer)

        if kind == "load":
            self._loads.add(job_id)
        else:
            self._job_deadlines[job_id] = time.monotonic() + (deadline_ms + ABANDON_MS) / 1000
        try:
            connection.submit(message, on_answer)
        except BaseException:
            self._job_deadlines.pop(job_id, None)
            self._loads.discard(job_id)
            self.jobs.forget()
            raise
        return job_id

    @property
    def deadline_ms(self) -> int:
        """The default timeout for reading blocks, in milliseconds: the agent's configured value, or 2,000 if not
        connected.
        """
        connection = self._connection
        return DEADLINE_MS if connection is None else connection.ready.deadline_ms

    def give_up(self, connection: Connection, reason: str) -> None:
        """Close the connection to an unresponsive agent.

        Does nothing while load jobs are in flight, because the agent may still write to their destination memory.
        """
        if not self._loads:
            connection.close(reason)

    def add_region(self, region: MappedRegion) -> int:
        """Track a shared-memory region so that it is registered again after a reconnect, and return its new ID."""
        with self._lock:
            number = self._next_region
            self._next_region += 1
            self._regions[number] = region
            return number

    def drop_region(self, number: int) -> None:
        """Stop tracking a region, so that it is not registered again after a reconnect."""
        with self._lock:
            self._regions.pop(number, None)

    # --- internals ---

    def _not_connected(self, message: str = "not connected to the agent") -> AgentUnavailable:
        if self._lacks_descriptors:
            return OutOfDescriptors()
        return AgentUnavailable(message, socket=self._path, **self._failure)

    def _connect_quietly(self) -> None:
        try:
            self.connection(time.monotonic() + CONNECT_MS / 1000)
        except P2PKVError:
            pass  # retried after the backoff; until then, callers get AgentUnavailable

    def _connect(self, deadline: float) -> Connection:
        if self._closed:
            raise AgentUnavailable("this client is closed")
        if (last := self._connection) is not None:
            last.pump()
            if self._loads and not last.ended:
                self._retry_at = time.monotonic() + BACKOFF_S[0]
                raise AgentUnavailable("cannot reconnect yet: the previous connection still has loads in flight")
            last.close()
            self._collect_lost(last)
            self._connection = None
        now = time.monotonic()
        if now < self._retry_at:
            raise self._not_connected("the agent is unreachable; waiting before the next attempt")
        connection: Connection | None = None
        try:
            self._path = self._given_path or find_socket()  # a new agent may listen at another path
            connection = Connection(self._path, name=self._name or f"pid {os.getpid()}", deadline=deadline)
            self._prepare(connection, deadline)
            for cache in list(self._caches.values()):
                cache.announce(connection, deadline)
            for region in list(self._regions.values()):
                try:
                    region.announce(connection, deadline)
                except InvalidArgument:
                    pass  # the engine truncated the file; the agent rejects only the jobs for this region
        except P2PKVError as error:
            if connection is not None:
                connection.close("registering the open layouts and regions failed")
            self._lacks_descriptors = isinstance(error, OutOfDescriptors)
            self._failure = {"reason": str(error.context.get("reason", error.message)), "hint": error.hint}
            self._timing_out_since = (self._timing_out_since or now) if time.monotonic() >= deadline else None
            self._retry_at = time.monotonic() + next_delay_s(self._delays_s, error)
            raise
        self._delays_s, self._timing_out_since, self._lacks_descriptors = retry_delays_s(), None, False
        self._failure = {}
        connection.watch(self._hang_timeout_s)
        self._connection = connection
        watcher = threading.Thread(
            target=_watch, args=(weakref.ref(self), connection.hangup), name="p2pkv-watch", daemon=True
        )
        try:
            watcher.start()
        except RuntimeError:  # no watcher: send all gets to the agent, so that a disconnect is noticed
            connection.directory = None
        return connection

    def _on_hangup(self, hangup: select.poll) -> None:
        """Handle the agent's disconnect and unmap its arena, even if the client is idle."""
        if self._closed or (connection := self._connection) is None or connection.hangup is not hangup:
            return
        until = time.monotonic() + FINAL_READ_S
        while not connection.ended and time.monotonic() < until:
            connection.wait_readable(FINAL_READ_S)
        connection.close("closed by the agent")
        with self._lock:
            if self._connection is connection:
                self._collect_lost(connection)
                self._connection = None

    def _abandon_if_stuck(self, connection: Connection) -> None:
        now = time.monotonic()
        if any(now > deadline for deadline in list(self._job_deadlines.values())):
            self.give_up(connection, "the agent did not respond to a job long after its deadline")

    def _collect_lost(self, connection: Connection) -> None:
        for on_answer in connection.take_lost():
            on_answer(connection.broken or AgentUnavailable("the connection to the agent was lost"))


def _watch(client: weakref.ref[Link], hangup: select.poll) -> None:
    def is_open() -> bool:
        connection = None if (link := client()) is None else link.live
        return connection is not None and connection.hangup is hangup and not connection.ended

    while not hangup.poll(WATCH_MS) and is_open():
        pass
    if (found := client()) is not None:
        found._on_hangup(hangup)


_links: weakref.WeakSet[Link] = weakref.WeakSet()


def _reset_after_fork() -> None:
    for link in list(_links):
        link._reset_after_fork()


os.register_at_fork(after_in_child=_reset_after_fork)
