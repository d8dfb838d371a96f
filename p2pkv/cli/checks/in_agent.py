"""Lets ``p2pkv doctor`` have its checks run by a child process of the running agent.

The child inherits all that a shell lacks: the agent's settings, user, limits, cgroup, sandbox, environment and
packages. The agent listens on an abstract Unix socket, answers only root and its own user, and reads no input.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Final

import msgspec

from p2pkv.agent.engine.tenants import credentials_of
from p2pkv.cli.checks.base import Check, run_checks
from p2pkv.cli.checks.local import local_checks
from p2pkv.config import Config
from p2pkv.errors import P2PKVError
from p2pkv.store.shared.urls import without_password

log = logging.getLogger("p2pkv.agent")

CHECKS_S: Final = 60.0
CONNECT_S: Final = 5.0
ACCEPT_PAUSE_S: Final = 1.0
REPORT_BYTES_MAX: Final = 1 << 20


class Report(msgspec.Struct, frozen=True):
    """The agent's settings, without passwords, and the results of its checks."""

    settings: Config
    checks: list[Check]


def masked(config: Config) -> Config:
    """Return the settings without the password of the shared storage."""
    shared = msgspec.structs.replace(config.shared, url=without_password(config.shared.url))
    return msgspec.structs.replace(config, shared=shared)


def ask(pid: int) -> Report:
    """Return the report of the agent with this process ID.

    Raises:
        OSError: the agent is unreachable, or does not answer this user.
        msgspec.DecodeError: the agent could not run the checks.
    """
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(CHECKS_S + CONNECT_S)
        sock.connect(_address(pid))
        listener, user = credentials_of(sock)
        if listener != pid or os.geteuid() not in (0, user):  # any process may bind an abstract address
            raise PermissionError("permission denied")
        with sock.makefile("rb") as answer:
            return msgspec.json.decode(answer.read(REPORT_BYTES_MAX), type=Report)


@contextlib.contextmanager
def answering_doctor(config: Config) -> Iterator[None]:
    """Answer :func:`ask` on a background thread, one request at a time."""
    with socket.socket(socket.AF_UNIX) as listener, contextlib.ExitStack() as stop:
        try:
            listener.bind(_address(os.getpid()))
            listener.listen(4)
        except OSError as error:
            log.warning("cannot listen for `p2pkv doctor`, so it will check only the host: %s", error)
        else:
            stop.callback(listener.shutdown, socket.SHUT_RDWR)  # ends accept()
            threading.Thread(target=_serve, args=(listener, config), name="p2pkv-doctor", daemon=True).start()
        yield


def _address(pid: int) -> str:
    return f"\0p2pkv-doctor-{os.stat('/proc/self/ns/pid').st_ino}-{pid}"


def _serve(listener: socket.socket, config: Config) -> None:
    while listener.fileno() >= 0:
        try:
            with listener.accept()[0] as sock:
                if credentials_of(sock)[1] in (0, os.geteuid()):
                    _answer(sock, config)
        except OSError:  # out of descriptors, or stopping
            time.sleep(ACCEPT_PAUSE_S)


def _answer(sock: socket.socket, config: Config) -> None:
    command = [sys.executable, "-P", "-m", __name__]
    try:
        subprocess.run(command, input=msgspec.json.encode(config), stdout=sock.fileno(), timeout=CHECKS_S, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        log.warning("cannot run the checks of `p2pkv doctor`: %s", error)


def _arena_bytes(path: str) -> int:
    """Return the size of the agent's arena, or 0 if unknown. A percentage would give another size by now."""
    from p2pkv.client.connection import Connection

    try:
        with contextlib.closing(Connection(path, name="p2pkv doctor", deadline=time.monotonic() + CONNECT_S)) as agent:
            return agent.ready.arena_bytes
    except P2PKVError:
        return 0


def _main() -> None:
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("1000")  # in a full cgroup, the kernel must not choose the agent
    config = msgspec.json.decode(sys.stdin.buffer.read(), type=Config)
    with contextlib.suppress(ConnectionError), open(os.dup(1), "wb") as doctor:
        os.dup2(2, 1)  # libraries may print
        checks = local_checks(config, running=config.socket_path, arena=_arena_bytes(config.socket_path))
        doctor.write(msgspec.json.encode(Report(masked(config), run_checks(checks))))


if __name__ == "__main__":
    _main()
