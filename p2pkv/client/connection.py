"""A client's connection to its agent: the handshake and the read-only mapping of the arena."""

from __future__ import annotations

import contextlib
import functools
import io
import logging
import os
import socket
import time
import weakref
from typing import Final

from p2pkv import _native, fence
from p2pkv.client.channel import Channel
from p2pkv.client.connect_errors import LOG_HINT, PATH_HINT, VERSION_HINT, explain
from p2pkv.client.descriptors import opening_descriptors, receive_descriptors
from p2pkv.errors import AgentUnavailable, RemoteProtocolError
from p2pkv.wire.engine import CODEC, Attach, EngineError, Ready
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN
from p2pkv.wire.frame import FrameDecoder
from p2pkv.wire.pages import STOP_SAVES
from p2pkv.wire.releases import UPGRADE_HINT, too_old

log = logging.getLogger("p2pkv.client")

SEND_BYTES: Final = 1 << 20
"""Size in bytes of the socket's send buffer. The buffer is large because one engine step may submit hundreds of
requests before the agent reads any of them. The kernel caps the size at ``net.core.wmem_max``.
"""
LATE_RELEASES_MAX: Final = 1_024
"""Maximum number of releases that a broken connection reports through locks, which the kernel keeps in one list."""


class Connection(Channel):
    """A thread-safe channel to the agent after a successful handshake, with the agent's arena mapped read-only.

    The mapping is this connection's fence (:mod:`p2pkv.fence`). It lasts while this object or any view of
    :attr:`arena` is referenced, and until then no later agent reuses a slot that was granted on this connection.
    """

    _kept_arena: io.FileIO | None = None  # the mapping's description, if a later agent may adopt the arena
    _late_releases = 0

    def __init__(self, path: str, *, name: str, deadline: float) -> None:
        """Connect to the agent, perform the handshake and map the agent's arena. ``deadline`` is a ``time.monotonic()``
        timestamp.

        Raises:
            AgentUnavailable: no agent is listening on the socket, the agent did not respond before the deadline, or it
                is too old.
        """
        self._path, self._name = path, name
        with opening_descriptors():
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        try:
            self.ready, descriptors = _handshake(sock, path, name, deadline)
            try:
                self.arena_id = file_id(descriptors[0])
                self.arena = memoryview(_native.Mapping(descriptors[0], self.ready.arena_bytes, False))
                self.directory = _directory(descriptors[1:], self.arena)
                """Reader for the shared-memory index of the arena's blocks. If None, every read requires a request to
                the agent.
                """
                if fence.is_kept(descriptors[0]):
                    self._kept_arena = io.FileIO(descriptors.pop(0))
                    _kept_arenas.add(self._kept_arena)
                    weakref.finalize(self, self._kept_arena.close)
            finally:
                for descriptor in descriptors:
                    os.close(descriptor)
        except OSError as error:
            sock.close()
            limit = "SELinux or AppArmor policy" if isinstance(error, PermissionError) else "address space (ulimit -v)"
            raise AgentUnavailable(
                "the agent's arena cannot be mapped",
                arena_bytes=self.ready.arena_bytes,
                reason=error.strerror,
                hint=f"Check this process's {limit}.",
            ) from error
        except BaseException:
            sock.close()
            raise
        super().__init__(sock)

    def release(self, lease: int) -> None:
        """Release a lease. After a disconnect, tell the next agent, because other holds may keep the fence up."""
        super().release(lease)
        arena = self._kept_arena
        if self.broken is not None and arena and not arena.closed and self._late_releases < LATE_RELEASES_MAX:
            self._late_releases += 1
            fence.mark_released(arena.fileno(), lease)

    def open_arena(self, deadline: float) -> int:
        """Return a new read-only descriptor of the current agent's arena, whose locks are not this connection's.

        This takes a second handshake, because a process of another user cannot reopen the file.

        Raises:
            AgentUnavailable: no agent responded before the deadline.
        """
        with opening_descriptors(), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            _, (arena, *others) = _handshake(sock, self._path, self._name, deadline)
        for descriptor in others:
            os.close(descriptor)
        return arena

    def leave_to_parent(self) -> None:
        """Close a forked child's copy of the socket, so that the agent can detect when the parent exits.

        The child must never use or destroy this connection afterwards, because threads of the parent may have held its
        locks at the time of the fork.
        """
        _native.never_free(self)
        if self._sock.fileno() >= 0:  # otherwise already closed, and the number may have been reused
            os.close(self._sock.fileno())


_kept_arenas: weakref.WeakSet[io.FileIO] = weakref.WeakSet()


def _close_kept_arenas() -> None:
    """Keep a forked child from holding its parent's fences, and from releasing its parent's leases."""
    for arena in list(_kept_arenas):
        arena.close()


os.register_at_fork(after_in_child=_close_kept_arenas)


def file_id(fd: int) -> tuple[int, int]:
    """Return the device and inode number of an open file."""
    status = os.fstat(fd)
    return status.st_dev, status.st_ino


def _directory(descriptors: list[int], arena: memoryview) -> _native.DirectoryReader | None:
    """Map the shared-memory index of the arena's blocks, and return a reader for it.

    Returns None if the agent does not share the index or the index is unusable.
    """
    if not descriptors:
        return None
    try:
        table, marks = (
            _native.Mapping(descriptor, os.fstat(descriptor).st_size, writable)
            for descriptor, writable in zip(descriptors, (False, True), strict=True)
        )
        return _native.DirectoryReader(table, marks, arena)
    except (ValueError, OSError, RuntimeError) as error:
        _log_unusable(str(error))
        return None


@functools.cache
def _log_unusable(reason: str) -> None:
    """Log a warning that the shared-memory block index is unusable. Each distinct reason is logged only once."""
    log.warning("cannot use the shared-memory block index, so every get needs a request to the agent: %s", reason)


def _handshake(sock: socket.socket, path: str, name: str, deadline: float) -> tuple[Ready, list[int]]:
    """Perform the handshake with the agent, and return the agent's READY message and the file descriptors sent with it.

    The agent sends a descriptor for the arena. If the agent shares its block index, it also sends a descriptor for the
    index.
    """
    sock.settimeout(max(0.001, deadline - time.monotonic()))
    descriptors: list[int] = []
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BYTES)
        sock.connect(path)
        with contextlib.suppress(ConnectionError):  # the agent may have sent an error and closed
            sock.sendall(CODEC.encode(Attach(ENGINE_PROTOCOL_MIN, ENGINE_PROTOCOL_MAX, name, os.getpid()), 1))
        decoder = FrameDecoder()
        while True:
            sock.settimeout(max(0.001, deadline - time.monotonic()))
            data, fds = receive_descriptors(sock, 4096, 4)
            descriptors += fds
            if not data:
                raise AgentUnavailable(
                    "the agent closed the connection during the handshake", socket=path, hint=LOG_HINT
                )
            for frame in decoder.feed(data):
                answer = CODEC.decode(frame)
                if isinstance(answer, Ready):
                    if STOP_SAVES not in answer.features:  # the one feature that 1.5.0 added
                        reason = too_old("the agent", "1.4.0 or earlier", "client")
                        raise AgentUnavailable("the agent is too old", socket=path, reason=reason, hint=UPGRADE_HINT)
                    if len(descriptors) in (1, 3):
                        for descriptor in descriptors:
                            os.set_inheritable(descriptor, False)
                        given, descriptors = descriptors, []
                        return answer, given
                reason = answer.message if isinstance(answer, EngineError) else type(answer).__name__
                busy = isinstance(answer, EngineError) and answer.code == "busy"
                hint = "Raise that limit of the agent, or close other clients." if busy else VERSION_HINT
                raise AgentUnavailable("the agent rejected this client", socket=path, reason=reason, hint=hint)
    except RemoteProtocolError as error:
        raise AgentUnavailable(
            "the process on the socket is not a compatible agent", socket=path, reason=error.message, hint=PATH_HINT
        ) from error
    except OSError as error:
        raise explain(path, error) from error
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
