"""Keeps the arena mapped and registered for DMA across agent restarts, for as long as a keeper keeps its memory.

This mapping is not behind any fence (:mod:`p2pkv.fence`), or it would keep slots in quarantine forever. Code that
accesses a slot through it must hold a reference to the :class:`Connection` on which the agent granted that slot.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from p2pkv import _native, fence
from p2pkv.client.connection import Connection, file_id
from p2pkv.connectors.gpu.device import Registration
from p2pkv.connectors.link.notice import SlowCopiesNotice
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S
from p2pkv.errors import AgentUnavailable

R = TypeVar("R", bound=Registration)


class RegisteredArena(Generic[R]):
    """A mapping of an arena, which is unregistered and then unmapped after the last reference to this object."""

    def __init__(self, mapping: _native.Mapping, registration: R) -> None:
        self.mapping = mapping
        self.registration = registration
        weakref.finalize(self, registration.release).atexit = False


class ArenaRegistrar(Generic[R]):
    """Registers each arena once, and drops it when it has neither a connected agent nor a keeper. Thread-safe.

    Args:
        register: starts the registration of a mapping, and holds a reference to it until it is unregistered.
        notice: tells the agent if a registration has stopped early. This object closes it.
    """

    def __init__(self, register: Callable[[_native.Mapping], R], notice: SlowCopiesNotice, *, writable: bool) -> None:
        self._register = register
        self._notice = notice
        self._writable = writable
        self._lock = threading.Lock()
        self._arena: RegisteredArena[R] | None = None
        self._fd = -1
        self._connection: Callable[[], Connection | None] = lambda: None  # weak, so that its fence can end
        self._dropped = threading.Event()
        self._closed = False
        _registrars.add(self)

    def get(self, connection: Connection, open_arena: Callable[[], int]) -> RegisteredArena[R]:
        """Return the arena of a connection's agent. If it is new, map the descriptor that ``open_arena`` hands over.

        Raises:
            AgentUnavailable: the descriptor belongs to another arena, or this object is closed.
            OSError: the arena cannot be mapped.
        """
        with self._lock:
            if self._closed:
                raise AgentUnavailable("cannot register the arena: the connector is closed")
            if self._arena is None or file_id(self._fd) != connection.arena_id:
                self._arena = self._replace(connection, open_arena())
            self._connection = weakref.ref(connection)
            return self._arena

    def close(self) -> None:
        """Drop the arena. Idempotent."""
        with self._lock:
            self._closed = True
            self._notice.close()
            self._drop()

    def _replace(self, connection: Connection, fd: int) -> RegisteredArena[R]:
        try:
            if file_id(fd) != connection.arena_id:
                raise AgentUnavailable("cannot register the arena: a new agent has replaced it")
            self._drop()
            fence.release(fd)
            mapping = _native.Mapping(fd, connection.ready.arena_bytes, self._writable)
            arena = RegisteredArena(mapping, self._register(mapping))
            self._dropped = threading.Event()
            threading.Thread(target=self._watch, args=(self._dropped,), name="p2pkv-arena", daemon=True).start()
        except BaseException:
            os.close(fd)
            raise
        self._fd = fd
        return arena

    def _watch(self, dropped: threading.Event) -> None:
        while not dropped.wait(POLL_INTERVAL_S):
            with self._lock:
                if not (dropped.is_set() or self._is_connected() or fence.is_kept(self._fd)):
                    self._drop()
                elif self._arena is not None:
                    self._notice.report(self._arena.registration.problem)

    def _is_connected(self) -> bool:
        return (connection := self._connection()) is not None and connection.broken is None

    def _drop(self) -> None:
        self._dropped.set()
        self._notice.report("")
        fd, self._fd, self._arena = self._fd, -1, None
        if fd >= 0:
            os.close(fd)

    def _leave_to_parent(self) -> None:
        """Close a forked child's descriptor, which would keep the memory allocated. The child has no mapping."""
        if self._arena is not None:
            _native.never_free(self._arena)
        self._lock, self._dropped = threading.Lock(), threading.Event()
        self._drop()


_registrars: weakref.WeakSet[ArenaRegistrar[Any]] = weakref.WeakSet()


def _after_fork() -> None:
    for registrar in list(_registrars):
        registrar._leave_to_parent()


os.register_at_fork(after_in_child=_after_fork)
