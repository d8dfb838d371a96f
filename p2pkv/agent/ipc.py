"""The Unix socket that engines connect to: who is let in. What they ask is :mod:`.engine_connection`'s business."""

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

from p2pkv.agent.deletes import Deletes
from p2pkv.agent.engine_connection import EngineConnection
from p2pkv.agent.engine_tenants import Tenants
from p2pkv.agent.hbm.tier import HbmTier
from p2pkv.agent.service import CacheService
from p2pkv.agent.warm import Ahead
from p2pkv.errors import ConfigError
from p2pkv.store.directory import DirectoryFiles
from p2pkv.wire.engine import CODEC, EngineError

log = logging.getLogger(__name__)

ACCEPT_PAUSE_S: Final = 0.1
"""After a failed accept (out of descriptors): trying again at once would spin."""


def group_id(name: str) -> int:
    """The number of a group, given by name or number; -1 for none.

    Raises:
        ConfigError: there is no such group.
    """
    if not name or name.isdigit():
        return int(name or -1)
    try:
        return grp.getgrnam(name).gr_gid
    except KeyError as error:
        hint = f"groupadd --system {name}, or give the group's number."
        raise ConfigError("engine.socket_group is no group of this host", group=name, hint=hint) from error


def give(path: str | Path, group: int, mode: int) -> None:
    """Set group (-1: leave it) and mode.

    Raises:
        ConfigError: this user is not in the group.
    """
    try:
        os.chown(path, -1, group)
    except OSError as error:
        hint = "Add the agent's user to it (SupplementaryGroups= in systemd)."
        raise ConfigError("the engine socket cannot be given to the group", group=group, hint=hint) from error
    os.chmod(path, mode)


class EngineServer:
    """Listens on the Unix socket. ``start`` and ``stop`` once each, on the event loop."""

    def __init__(
        self,
        service: CacheService,
        *,
        hbm: HbmTier,
        deletes: Deletes,
        path: str,
        epoch: int,
        connections_max: int,
        in_flight_max: int,
        regions_max: int,
        deadline_ms: int,
        mode: int = 0o600,
        group: str = "",
        directory: DirectoryFiles | None = None,
        ahead: Ahead | None = None,
        tenants: Tenants | None = None,
    ) -> None:
        self.tenants = tenants or Tenants()
        self.ahead = ahead
        self.hbm = hbm
        self.deletes = deletes
        self.directory = directory
        self.service = service
        self.path = path
        self._mode = mode
        self._group = group
        self.epoch = epoch
        self.in_flight_max = in_flight_max
        self.regions_max = regions_max
        self.deadline_ms = deadline_ms
        self.draining = False
        self.connections: set[EngineConnection] = set()
        self.refused = 0
        self.protocol_errors = 0
        self._connections_max = connections_max
        self._listener: socket.socket | None = None
        self._said = ""  # of why it cannot be made anew

    async def start(self) -> None:
        """Bind the socket and listen.

        Raises:
            ConfigError: another agent listens there, the path cannot be used, or the group is none of this user's.
        """
        self._listen()

    def tick(self) -> None:
        """Make the socket anew where it was deleted, as cleaners of temporary files do: no engine could come."""
        if self._listener is None or os.path.lexists(self.path):
            return
        try:
            self._listen()
            log.warning("the engine socket %s was deleted, and is made anew", self.path)
            self._said = ""
        except ConfigError as error:
            if self._said != (said := str(error)):
                log.error("the engine socket was deleted, and no new engine can connect: %s", said)
            self._said = said

    def _listen(self) -> None:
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
                give(self.path, group, self._mode)
                listener.listen(128)  # only now can anybody connect
                undo.pop_all()
        except OSError as error:
            raise ConfigError(
                "cannot listen for engines",
                socket=self.path,
                reason=error.strerror or error,
                hint="Set engine.socket (or P2PKV_SOCKET) to a path of at most 107 bytes that this user may create.",
            ) from error
        self._stop_listening()
        self._listener = listener
        self._accept_more()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _make_directory(self, directory: Path, group: int) -> None:
        """Make it where it is missing, open to whoever may connect; say so where it is there and shuts them out."""
        search = (self._mode & 0o044) >> 2  # who may connect must be able to pass
        if not directory.exists():
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            give(directory, group, 0o700 | search)
            return
        status = directory.stat()
        of_group = status.st_gid == (os.getegid() if group < 0 else group)
        by_group = status.st_mode & 0o010 and of_group and self._mode == 0o660
        if search and not status.st_mode & 0o001 and not by_group:
            log.warning("engines of other users cannot reach the socket: chmod a+x %s", directory)

    @staticmethod
    def _remove_stale(path: Path) -> None:
        """Remove a socket that nobody listens on any more; leave everything else alone."""
        try:
            if not stat.S_ISSOCK(path.lstat().st_mode):
                raise ConfigError("the engine socket's path is taken by something that is not a socket", path=path)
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
            hint="Give each agent an engine.socket of its own.",
        )

    def _accept_more(self) -> None:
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
            loop.call_later(ACCEPT_PAUSE_S, self._accept_more)
            return
        sock.setblocking(False)
        if len(self.connections) >= self._connections_max:
            self.refused += 1
            text = f"this agent serves {self._connections_max} engines and no more (engine.connections_max)"
            with contextlib.suppress(OSError):
                sock.send(CODEC.encode(EngineError("busy", text, []), 0), socket.MSG_NOSIGNAL)
            sock.close()
            return
        connection = EngineConnection(self, sock, self.connections.discard)
        self.connections.add(connection)
        connection.start()

    async def stop(self) -> None:
        """Stop listening, disconnect everybody, wait until no job uses an engine's memory."""
        if self._listener is not None:
            self._stop_listening()
            Path(self.path).unlink(missing_ok=True)
        connections = list(self.connections)
        for connection in connections:
            connection.close()
        await asyncio.gather(*(connection.closed() for connection in connections))

    @property
    def in_flight(self) -> int:
        """Requests being worked on, over all connections."""
        return sum(connection.in_flight for connection in self.connections)
