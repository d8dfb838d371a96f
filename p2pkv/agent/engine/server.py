"""The Unix socket that engines connect to: binding, permissions and accepting. :mod:`.connection` handles requests."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import logging
import os
import socket
import stat
from pathlib import Path
from typing import Final

from p2pkv import file_checks
from p2pkv.agent.engine.census import engine_names
from p2pkv.agent.engine.connection import EngineConnection
from p2pkv.agent.engine.session import EngineContext
from p2pkv.errors import ConfigError, HostNotReady
from p2pkv.file_threads import FileThreads
from p2pkv.gossip.tasks import Tasks
from p2pkv.wire.engine import CODEC, EngineError, FailedCheck

log = logging.getLogger(__name__)

UNLINK_S: Final = 2.0
ACCEPT_PAUSE_S: Final = 0.1
"""Seconds to wait after accept() fails, usually for lack of file descriptors. An immediate retry would busy-loop."""


def group_id(name: str) -> int:
    """Return the id of a Unix group that is given by name or number, or -1 if ``name`` is empty.

    Raises:
        ConfigError: the group does not exist.
    """
    if not name or name.isdigit():
        return int(name or -1)
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError as error:
        hint = f"groupadd --system {name}, or give the group's number."
        raise HostNotReady("engine.socket_group is not a group on this host", group=name, hint=hint) from error


def set_permissions(path: str | Path, group: int, mode: int) -> None:
    """Set the group (unless it is -1) and the mode of a file.

    Raises:
        ConfigError: the agent's user is not a member of the group.
    """
    try:
        os.chown(path, -1, group)
    except OSError as error:
        hint = "Add the agent's user to the group (SupplementaryGroups= in systemd)."
        raise ConfigError("cannot change the group of the engine socket", group=group, hint=hint) from error
    os.chmod(path, mode)


class EngineServer:
    """Accepts engine connections on the agent's Unix socket. ``start`` and ``stop`` must each be called exactly once,
    on the event loop thread.
    """

    def __init__(
        self, context: EngineContext, *, path: str, connections_max: int, mode: int = 0o600, group: str = ""
    ) -> None:
        self.context = context
        self.path = path
        self._mode = mode
        self._group = group
        self.connections: set[EngineConnection] = set()
        self.refused = 0
        self.protocol_errors = 0
        self._connections_max = connections_max
        self._listener: socket.socket | None = None
        self._last_error = ""  # the last logged error from recreating the socket
        self._thread = FileThreads("socket")
        self._checks = Tasks()

    async def start(self) -> None:
        """Bind the Unix socket and start accepting engine connections.

        Raises:
            ConfigError: another agent is listening on the socket path, the path is unusable, or the agent's user is not
                a member of the configured socket group.
        """
        self._listen(self._bind())

    def tick(self) -> None:
        """Recreate the socket file if it was deleted, for example by a temporary-file cleaner."""
        if self._listener is not None and not self._checks:
            self._checks.start(self._recreate_if_deleted(), "p2pkv-engine-socket")

    async def _recreate_if_deleted(self) -> None:
        if await self._thread.run(os.path.lexists, self.path):
            return
        try:
            self._listen(await self._thread.run(self._bind))
            log.warning("the engine socket %s was deleted and has been recreated", self.path)
            self._last_error = ""
        except ConfigError as error:
            if self._last_error != (message := str(error)):
                log.error("the engine socket was deleted, and no new engine can connect: %s", message)
            self._last_error = message

    def _bind(self) -> socket.socket:
        path = Path(self.path)
        group = group_id(self._group)
        try:
            self._make_directory(path.parent, group)
            self._remove_stale(path)
            listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
            with contextlib.ExitStack() as undo:
                undo.callback(listener.close)
                listener.bind(self.path)
                undo.callback(path.unlink)
                set_permissions(self.path, group, self._mode)
                listener.listen(128)  # no connection is possible before the permissions are set
                undo.pop_all()
        except OSError as error:
            raise ConfigError(
                "cannot listen for engines",
                socket=self.path,
                reason=error.strerror or error,
                hint="Set engine.socket (or P2PKV_SOCKET) to a path of at most 107 bytes that this user may create.",
            ) from error
        return listener

    def _listen(self, listener: socket.socket) -> None:
        self._stop_listening()
        self._listener = listener
        self._resume_accepting()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _make_directory(self, directory: Path, group: int) -> None:
        """Create the socket's parent directory if it is missing.

        Log a warning if an existing directory's permissions deny access to users who are allowed to connect to the
        socket.
        """
        search = (self._mode & 0o044) >> 2  # users who may connect need search permission
        if not file_checks.exists(directory):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            set_permissions(directory, group, 0o700 | search)
            return
        status = directory.stat()
        of_group = status.st_gid == (os.getegid() if group < 0 else group)
        by_group = status.st_mode & 0o010 and of_group and self._mode == 0o660
        if search and not status.st_mode & 0o001 and not by_group:
            log.warning("engines of other users cannot reach the socket: chmod a+x %s", directory)

    @staticmethod
    def _remove_stale(path: Path) -> None:
        """Remove a stale socket file. Raise ConfigError if the path is a live socket or another kind of file."""
        try:
            if not stat.S_ISSOCK(path.lstat().st_mode):
                raise ConfigError("the engine socket's path exists and is not a socket", path=path)
        except FileNotFoundError:
            return
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
            try:
                probe.connect(str(path))
            except ConnectionRefusedError:
                path.unlink()
                return
            except BlockingIOError:
                pass
        raise ConfigError(
            "another agent listens on the engine socket",
            socket=path,
            hint="Give each agent its own engine.socket.",
        )

    def _resume_accepting(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().add_reader(self._listener.fileno(), self._accept)

    def _accept(self) -> None:
        assert self._listener is not None
        try:
            sock, _ = self._listener.accept()
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            log.error("cannot accept an engine: %s", error)
            loop = asyncio.get_running_loop()
            loop.remove_reader(self._listener.fileno())
            loop.call_later(ACCEPT_PAUSE_S, self._resume_accepting)
            return
        sock.setblocking(False)
        if len(self.connections) >= self._connections_max:
            self.refused += 1
            text = f"the agent has reached its limit of {self._connections_max} engines (engine.connections_max)"
            with contextlib.suppress(OSError):
                sock.send(CODEC.encode(EngineError("busy", text, []), 0), socket.MSG_NOSIGNAL)
            sock.close()
            return
        connection = EngineConnection(
            self.context, sock, on_protocol_error=self._count_protocol_error, on_closed=self.connections.discard
        )
        self.connections.add(connection)
        connection.start()

    def _count_protocol_error(self) -> None:
        self.protocol_errors += 1

    async def stop(self) -> None:
        """Stop listening, disconnect all engines, and wait until no request uses an engine's memory."""
        await self._checks.stop()
        if self._listener is not None:
            self._stop_listening()
            try:
                await asyncio.wait_for(self._thread.run(Path(self.path).unlink, missing_ok=True), UNLINK_S)
            except OSError as error:  # includes the timeout
                log.warning("cannot remove the engine socket %s: %r", self.path, error)
        self._thread.close()
        connections = list(self.connections)
        for connection in connections:
            connection.close()
        await asyncio.gather(*(connection.closed() for connection in connections))

    def names(self) -> list[str]:
        """Return one name per connected engine, however many connections it has."""
        return engine_names(filter(None, (each.client for each in self.connections)))

    def failed_checks(self) -> list[FailedCheck]:
        """Return the reasons of the connected engines that serve without sharing, oldest first."""
        return [each.failed_check for each in sorted(self.connections, key=lambda each: each.id) if each.failed_check]

    @property
    def in_flight(self) -> int:
        """The number of requests in flight on all connections."""
        return sum(connection.in_flight for connection in self.connections)
