"""A client's connection to its agent: the introduction, and the agent's memory mapped read-only."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import socket
import time
from typing import Final

from p2pkv import _native
from p2pkv.client.channel import Channel
from p2pkv.errors import AgentUnavailable, RemoteProtocolError
from p2pkv.wire.engine import CODEC, Attach, EngineError, Ready
from p2pkv.wire.engine_types import ENGINE_PROTOCOL_MAX, ENGINE_PROTOCOL_MIN
from p2pkv.wire.frame import FrameDecoder

log = logging.getLogger("p2pkv.client")

SEND_BYTES: Final = 1 << 20
"""Room for requests that the agent has not read yet: one step of an engine may submit hundreds, and never waits. The
kernel gives ``net.core.wmem_max`` at most."""


class Connection(Channel):
    """A connected, introduced socket and the agent's arena mapped read-only. Thread-safe."""

    def __init__(self, path: str, *, name: str, deadline: float) -> None:
        """Connect and introduce ourselves.

        Raises:
            AgentUnavailable: nobody listens there, or it does not answer by ``deadline`` (``time.monotonic()``).
        """
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        try:
            self.ready, descriptors = _introduce(sock, path, name, deadline)
            try:
                self.arena = memoryview(_native.Mapping(descriptors[0], self.ready.arena_bytes, False))
                self.directory = _directory(descriptors[1:], self.arena)
                """What the arena holds. None: the agent is asked for everything."""
            finally:
                for descriptor in descriptors:
                    os.close(descriptor)
        except OSError as error:
            sock.close()
            raise AgentUnavailable(
                "the agent's arena cannot be mapped",
                arena_bytes=self.ready.arena_bytes,
                reason=error.strerror,
                hint="Is the address space of this process limited (ulimit -v)?",
            ) from error
        except BaseException:
            sock.close()
            raise
        super().__init__(sock)

    def leave_to_parent(self) -> None:
        """In a child that this process has forked: close our end, so that the parent's tells when it has gone.

        The rest is never touched again, nor destroyed: threads that are not here may have held its locks.
        """
        _native.never_free(self)
        if self._sock.fileno() >= 0:  # else it has ended, and its number may be another's
            os.close(self._sock.fileno())


def _directory(descriptors: list[int], arena: memoryview) -> _native.DirectoryReader | None:
    """The arena's directory (its table, and the marks that we may write), if the agent gave one that can be used."""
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
    """Once per reason, however often a client reconnects."""
    log.warning("the directory of the agent's arena is not used: %s", reason)


def _introduce(sock: socket.socket, path: str, name: str, deadline: float) -> tuple[Ready, list[int]]:
    """Attach. Returns what the agent says, and its descriptors: the arena's, and perhaps those of the arena's directory
    (table, marks)."""
    sock.settimeout(max(0.001, deadline - time.monotonic()))
    descriptors: list[int] = []
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BYTES)
        sock.connect(path)
        with contextlib.suppress(ConnectionError):  # it may have said why, and gone
            sock.sendall(CODEC.encode(Attach(ENGINE_PROTOCOL_MIN, ENGINE_PROTOCOL_MAX, name, os.getpid()), 1))
        decoder = FrameDecoder()
        while True:
            sock.settimeout(max(0.001, deadline - time.monotonic()))
            data, fds, _, _ = socket.recv_fds(sock, 4096, 4)
            descriptors += fds
            if not data:
                raise AgentUnavailable("the agent closed the connection at once", socket=path)
            for frame in decoder.feed(data):
                answer = CODEC.decode(frame)
                if isinstance(answer, Ready):
                    if answer.protocol < ENGINE_PROTOCOL_MAX and len(descriptors) > 1:
                        os.close(descriptors.pop(1))
                    if len(descriptors) in (1, 3):
                        for descriptor in descriptors:
                            os.set_inheritable(descriptor, False)
                        given, descriptors = descriptors, []
                        return answer, given
                reason = answer.message if isinstance(answer, EngineError) else type(answer).__name__
                raise AgentUnavailable("the agent refuses this client", socket=path, reason=reason)
    except TimeoutError as error:
        raise AgentUnavailable("the agent does not answer", socket=path) from error
    except RemoteProtocolError as error:
        raise AgentUnavailable(
            "what listens on the socket is no agent of this version", socket=path, reason=error.message
        ) from error
    except PermissionError as error:
        hint = "It is another user's: set the agent's engine.socket_mode and engine.socket_group."
        raise AgentUnavailable("this user may not connect to the agent", socket=path, hint=hint) from error
    except OSError as error:
        raise AgentUnavailable(
            "no agent listens on the socket",
            socket=path,
            reason=error.strerror or str(error),
            hint="Start one with `p2pkv agent`, or set P2PKV_SOCKET.",
        ) from error
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
