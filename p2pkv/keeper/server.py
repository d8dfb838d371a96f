"""The keeper's Unix socket and request loop."""

from __future__ import annotations

import contextlib
import logging
import os
import select
import socket
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.errors import ConfigError, InvalidArgument, P2PKVError
from p2pkv.keeper import protocol
from p2pkv.keeper.kept import KeptFiles
from p2pkv.keeper.locks import lock_file
from p2pkv.keeper.protocol import Create, Discard, Keep, KeeperUnavailable, Query, Refusal, Take

log = logging.getLogger("p2pkv.keeper")

TICK_MS: Final = 1_000
RETRY_S: Final = 0.05
TAKE_OVER_S: Final = 120.0
"""Seconds that a keeper waits for its predecessor on the same socket to exit."""
CONNECTIONS_MAX: Final = 32
BURST_MAX: Final = 1_024
"""Requests that are read from one connection before the next has its turn. A socket's default buffer holds fewer."""
REASON_CHARS_MAX: Final = 1_000


class Keeper:
    """A keeper on one socket path. Call :meth:`run` once."""

    def __init__(self, path: str) -> None:
        protocol.check_path(path)
        self._path = Path(path)
        self._files = KeptFiles()
        self._connections: list[socket.socket] = []
        self._listening = contextlib.ExitStack()
        self._stopping = False
        self._wake, self._woken = socket.socketpair()

    def run(self, on_ready: Callable[[], None] = lambda: None) -> None:
        """Serve requests until :meth:`stop` is called, and then close all files.

        Raises:
            ConfigError: the socket's path is unusable.
            KeeperUnavailable: another keeper uses the path.
        """
        try:
            self._listen(TAKE_OVER_S)
            if not self._stopping:
                log.info("the keeper listens at %s", self._path)
                on_ready()
            while not self._stopping:
                self._step()
        finally:
            self._listening.close()
            for sock in (*self._connections, self._wake, self._woken):
                sock.close()
            self._files.close()

    def stop(self) -> None:
        """Make :meth:`run` return. May be called from another thread or a signal handler."""
        self._stopping = True
        with contextlib.suppress(OSError):  # run() has returned
            self._wake.shutdown(socket.SHUT_WR)

    def _listen(self, wait_s: float) -> None:
        deadline, logged = time.monotonic() + wait_s, False
        while not self._stopping:
            try:
                self._bind()
                return
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    hint = "Stop it, or give each keeper its own socket."
                    raise KeeperUnavailable("another keeper uses the socket", socket=self._path, hint=hint) from None
            except OSError as error:
                hint = "Choose a path that is not in use, in a directory of this user."
                raise ConfigError(
                    "the keeper cannot listen", socket=self._path, reason=error.strerror, hint=hint
                ) from error
            if not logged:
                log.info("waiting for the other keeper at %s to exit", self._path)
                logged = True
            time.sleep(RETRY_S)

    def _bind(self) -> None:
        self._listening.close()
        self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
        self._listening.callback(os.close, lock_file(f"{self._path}.lock"))
        try:
            protocol.connect(str(self._path), any_user=True).close()
        except FileNotFoundError:
            pass
        except ConnectionRefusedError:
            if stat.S_ISSOCK(self._path.lstat().st_mode):  # left by a keeper that was killed
                self._path.unlink()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._listening.enter_context(self._listener)
        self._listener.bind(str(self._path))
        self._bound = self._path.lstat()
        self._listening.callback(self._unlink)
        self._path.chmod(0o600)
        self._listener.listen(CONNECTIONS_MAX)

    def _is_reachable(self) -> bool:
        try:
            return os.path.samestat(self._bound, self._path.lstat())
        except OSError:
            return False

    def _unlink(self) -> None:
        if self._is_reachable():
            self._path.unlink(missing_ok=True)

    def _step(self) -> None:
        poller = select.poll()
        for sock in (self._woken, self._listener, *self._connections):
            poller.register(sock, select.POLLIN)
        poller.poll(TICK_MS)
        self._accept()
        # Oldest first, so that a dead agent's last requests take effect before its successor's first.
        for sock in list(self._connections):
            if not self._serve(sock):
                self._connections.remove(sock)
                sock.close()
        self._files.tick()
        if not self._is_reachable():
            log.warning("the socket %s was deleted: recreating it", self._path)
            self._listen(0)

    def _accept(self) -> None:
        try:
            sock, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            log.error("cannot accept a connection: %s", error)
            time.sleep(TICK_MS / 1000)
            return
        if len(self._connections) >= CONNECTIONS_MAX or protocol.peer_uid(sock) not in (0, os.geteuid()):
            sock.close()
            return
        sock.setblocking(False)
        self._connections.append(sock)

    def _serve(self, sock: socket.socket) -> bool:
        """Answer a connection's queued requests. Return False if the connection has ended."""
        for _ in range(BURST_MAX):
            try:
                packet, fds = protocol.receive(sock)
            except BlockingIOError:
                break
            except ConnectionResetError:  # the agent left a reply unread; its remaining requests follow
                continue
            except OSError:
                return False
            reply, attached = self._answer(packet, fds, protocol.peer_uid(sock))
            try:
                protocol.send(sock, reply, attached)
            except OSError:  # end the connection, but only after the requests that it has already delivered
                sock.shutdown(socket.SHUT_RDWR)
        return True

    def _answer(self, packet: bytes, fds: list[int], uid: int) -> tuple[protocol.Message, list[int]]:
        try:
            request = protocol.REQUESTS.decode(packet)
            if request.version != protocol.VERSION:
                reason = f"it has protocol version {protocol.VERSION}, not {request.version}"
                raise InvalidArgument(reason, hint="Run the keeper of the agent's release.")
            if uid != os.geteuid() and not isinstance(request, Query):
                raise InvalidArgument(f"it serves only user {os.geteuid()}")
            self._files.tick()
            match request:
                case Create():
                    self._files.create(request)
                case Keep():
                    self._files.keep(request.manifest, fds)
                case Discard():
                    self._files.discard(fds)
            return self._files.status(), self._files.descriptors() if isinstance(request, Take) else []
        except P2PKVError as error:
            return Refusal(error.problem[:REASON_CHARS_MAX], error.hint), []
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            return Refusal(str(error)[:REASON_CHARS_MAX]), []
        finally:
            protocol.close_all(fds)
