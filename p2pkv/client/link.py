"""What keeps an engine connected to its agent: connects lazily, reconnects, and collects what jobs have come to.

Caches and regions ask it for the connection, and are told of to each new agent. A child that the process forks has a
connection of its own from its first call on.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
import time
import weakref
from typing import Final, Protocol, Self

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.client.jobs import JobKind, JobResult, Jobs
from p2pkv.errors import AgentUnavailable, InvalidArgument, P2PKVError
from p2pkv.paths import find_socket
from p2pkv.wire.limits import NAME_CHARS_MAX

DEADLINE_MS: Final = 2_000
CONNECT_MS: Final = 2_000
SHORT_S: Final = 1.0
"""Whoever waits for less leaves connecting to a thread: it has to end some time, however busy the agent."""
BACKOFF_S: Final = (0.05, 2.0)
"""First and longest pause between attempts to reach an agent that is not there."""

WATCH_MS: Final = 60_000
"""Until the thread that watches for an agent's end looks whether its client is still there."""
LAST_WORDS_S: Final = 1.0
"""For reading what an agent had answered before it went."""

ABANDON_MS: Final = 5_000
"""A match or store unanswered so long after its own deadline is given up, with the connection: the agent is stuck.

Never a load: until the agent has answered, or is gone (which ends the connection), it may write into the engine's
slots, and a slot that the engine has reused would be overwritten. An agent that is stopped (SIGSTOP) holds up the loads
that it had begun until it is continued or killed; nothing else waits for it."""


class Announced(Protocol):
    """What an agent that was started again is told of."""

    def announce(self, connection: Connection, deadline: float) -> None: ...


class Held(Protocol):
    """Memory that goes with the link."""

    def forget(self) -> None: ...


class Mapped(Announced, Held, Protocol):
    """A region."""


class Link:
    """The connection to one agent, whichever process that is now. Thread-safe."""

    def __init__(self, socket_path: str | os.PathLike[str] | None, name: str) -> None:
        self._given_path = os.fspath(socket_path) if socket_path is not None else None
        self._path = self._given_path or find_socket()
        self._name = str(name)[:NAME_CHARS_MAX]
        self._caches: weakref.WeakValueDictionary[int, Announced] = weakref.WeakValueDictionary()
        self._regions: dict[int, Mapped] = {}
        self._next_region = 1
        self._closed = False
        self._begin()
        _links.add(self)

    def _begin(self) -> None:
        """Without a connection, and with nothing under way."""
        self._lock = threading.RLock()
        self._connection: Connection | None = None
        self._retry_at = 0.0
        self._backoff_s = BACKOFF_S[0]
        self._connecting: threading.Thread | None = None
        self.staging: dict[int, Held] = {}
        """What blocks are put through, by the size of its slots."""
        self.jobs = Jobs()
        self._job_deadlines: dict[int, float] = {}
        self._loads: set[int] = set()

    def _begin_in_child(self) -> None:
        """In a child that this process has forked: have nothing in common with the parent but regions' memory."""
        connection, staging = self._connection, self.staging
        self._begin()
        if connection is not None:
            connection.leave_to_parent()
        for each in staging.values():
            each.forget()  # what the parent puts is copied through it

    def poll(self, timeout_ms: float = 0) -> list[JobResult]:
        """Results of jobs that have ended since the last call; waits at most ``timeout_ms`` for the first one."""
        deadline = time.monotonic() + timeout_ms / 1000
        while True:
            if not self.jobs.running and (results := self.jobs.take()):
                return results  # nothing else is under way: no need to look at the socket
            connection, left = self._connection, deadline - time.monotonic()
            if connection is not None:
                if left <= 0 or not self.jobs.running:
                    connection.pump()  # else waiting takes in what is there already
                if self._job_deadlines:
                    self._give_up_stuck(connection)
                if connection.broken is not None:
                    self._collect_lost(connection)
            running = self.jobs.running  # before the results are taken: another thread may be reading the last one
            results = self.jobs.take()
            if results or left <= 0 or not running or connection is None:
                return results
            connection.wait_readable(left, unless=lambda: self.jobs.finished)

    @property
    def jobs_running(self) -> int:
        """Submitted jobs whose results have not been seen by :meth:`poll` yet."""
        return self.jobs.running + len(self.jobs.finished)

    @property
    def connected(self) -> bool:
        """Whether the agent was there when last looked."""
        connection = self._connection
        return connection is not None and connection.broken is None

    def close(self) -> None:
        """Leave the agent. Regions are unmapped on its side; running jobs are lost."""
        with self._lock:
            self._closed = True
            if self._connection is not None:
                self._connection.close()
                self._collect_lost(self._connection)
                self._connection = None  # its descriptors close with the last thread that is still in it
            self._caches.clear()
            self.staging.clear()
            for region in list(self._regions.values()):
                region.forget()
            self._regions.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- for Cache and Region ---

    @property
    def live(self) -> Connection | None:
        """The connection if there is one; what it is asked may find it broken."""
        return self._connection

    @property
    def node(self) -> int:
        """The agent's node id, while there is a connection; 0: there is none."""
        connection = self._connection
        return connection.ready.node if connection is not None and connection.broken is None else 0

    def connection(self, deadline: float) -> Connection:
        """A live connection, made now if need be; for blocking calls."""
        connection = self._connection
        if connection is not None and connection.broken is None:
            return connection
        left_s = deadline - time.monotonic()
        if left_s < SHORT_S:
            return self._connection_soon(left_s)
        if not self._lock.acquire(timeout=left_s):
            raise AgentUnavailable("not connected to the agent", socket=self._path)
        try:
            connection = self._connection
            if connection is not None and connection.broken is None:
                return connection
            return self._connect(min(deadline, time.monotonic() + CONNECT_MS / 1000))
        finally:
            self._lock.release()

    def connection_now(self) -> Connection:
        """A live connection if there is one; otherwise starts to make one in the background and raises. Never waits."""
        connection = self._connection
        if connection is not None and connection.broken is None:
            return connection
        self._connect_later()
        raise AgentUnavailable("not connected to the agent", socket=self._path)

    def _connection_soon(self, left_s: float) -> Connection:
        """For whom connecting may take longer than it waits: then it goes on all the same, for the next call."""
        self._connect_later()
        connecting, left_s = self._connecting, max(0.0, left_s)
        if connecting is not None and connecting.is_alive():
            connecting.join(left_s)
        elif self._lock.acquire(timeout=left_s):  # another call is at it
            self._lock.release()
        connection = self._connection
        if connection is None or connection.broken is not None:
            raise AgentUnavailable("not connected to the agent", socket=self._path)
        return connection

    def _connect_later(self) -> None:
        """Have a thread connect, unless somebody is at it (who has the lock), or has just tried. Never waits."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            if (self._connecting is None or not self._connecting.is_alive()) and time.monotonic() >= self._retry_at:
                self._connecting = threading.Thread(target=self._connect_quietly, name="p2pkv-connect", daemon=True)
                with contextlib.suppress(RuntimeError):  # no more threads to be had: the next call tries again
                    self._connecting.start()
        finally:
            self._lock.release()

    def submit(self, message: msgspec.Struct, kind: JobKind, keys: int, deadline_ms: int) -> int:
        """Send a job's request; the result comes out of :meth:`poll`."""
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
        """Of gets and loads whose caller names none: as the agent has it, where there is one."""
        connection = self._connection
        return DEADLINE_MS if connection is None else connection.ready.deadline_ms

    def give_up(self, connection: Connection, reason: str) -> None:
        """End a connection to an agent that may be there, unless it has loads: see :data:`ABANDON_MS`."""
        if not self._loads:
            connection.close(reason)

    def add_region(self, region: Mapped) -> int:
        """Number a region and remember it for reconnects."""
        with self._lock:
            number = self._next_region
            self._next_region += 1
            self._regions[number] = region
            return number

    def drop_region(self, number: int) -> None:
        """Forget a region."""
        with self._lock:
            self._regions.pop(number, None)

    # --- inside ---

    def _connect_quietly(self) -> None:
        try:
            self.connection(time.monotonic() + CONNECT_MS / 1000)
        except P2PKVError:
            pass  # the backoff says when to try again; whoever asks meanwhile gets AgentUnavailable

    def _connect(self, deadline: float) -> Connection:
        if self._closed:
            raise AgentUnavailable("this client is closed")
        if (last := self._connection) is not None:
            last.pump()
            if self._loads and not last.ended:
                self._retry_at = time.monotonic() + BACKOFF_S[0]
                raise AgentUnavailable("the agent has not ended the loads of a broken connection yet")
            last.close()
            self._collect_lost(last)
            self._connection = None
        now = time.monotonic()
        if now < self._retry_at:
            raise AgentUnavailable("the agent was not there a moment ago", socket=self._path)
        connection: Connection | None = None
        try:
            self._path = self._given_path or find_socket()  # the agent may have come since, at another place
            connection = Connection(self._path, name=self._name or f"pid {os.getpid()}", deadline=deadline)
            for cache in list(self._caches.values()):
                cache.announce(connection, deadline)
            for region in list(self._regions.values()):
                try:
                    region.announce(connection, deadline)
                except InvalidArgument:
                    pass  # the engine has cut its file off: the agent refuses the jobs that name it, and only these
        except P2PKVError:
            if connection is not None:
                connection.close("the agent did not take up what is in use here")
            self._retry_at = time.monotonic() + self._backoff_s
            self._backoff_s = min(self._backoff_s * 2, BACKOFF_S[1])
            raise
        self._backoff_s = BACKOFF_S[0]
        self._connection = connection
        watcher = threading.Thread(
            target=_watch, args=(weakref.ref(self), connection.hangup), name="p2pkv-watch", daemon=True
        )
        try:
            watcher.start()
        except RuntimeError:  # no more threads to be had: who always asks the agent notices its end
            connection.directory = None
        return connection

    def _notice_end(self, hangup: select.poll) -> None:
        """The agent has gone, perhaps while nobody here asks it anything: let go of its memory."""
        if self._closed or (connection := self._connection) is None or connection.hangup is not hangup:
            return
        until = time.monotonic() + LAST_WORDS_S
        while not connection.ended and time.monotonic() < until:
            connection.wait_readable(LAST_WORDS_S)
        connection.close("the agent closed it")
        with self._lock:
            if self._connection is connection:
                self._collect_lost(connection)
                self._connection = None

    def _give_up_stuck(self, connection: Connection) -> None:
        now = time.monotonic()
        if any(now > deadline for deadline in list(self._job_deadlines.values())):
            self.give_up(connection, "a job was not answered long after its deadline")

    def _collect_lost(self, connection: Connection) -> None:
        for on_answer in connection.take_lost():
            on_answer(connection.broken or AgentUnavailable("gone"))


def _watch(client: weakref.ref[Link], hangup: select.poll) -> None:
    while not hangup.poll(WATCH_MS):
        if client() is None:
            return
    if (found := client()) is not None:
        found._notice_end(hangup)


_links: weakref.WeakSet[Link] = weakref.WeakSet()


def _begin_in_child() -> None:
    for link in list(_links):
        link._begin_in_child()


os.register_at_fork(after_in_child=_begin_in_child)
