"""Starts ``p2pkv agent`` processes that are independent of any agent installed on this machine."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, Self

import msgspec

from p2pkv.errors import AgentUnavailable
from p2pkv.launch.child import Child, LineReader
from p2pkv.launch.metrics import scrape
from p2pkv.launch.queries import query_agent, responds_ok

AGENT_S: Final = 60.0
"""Startup timeout in seconds. An agent needs 1 s on an idle machine and 5 s (10 s with NIXL) on a busy one."""
LOOPBACK: Final = "127.0.0.1"
PROGRAM: Final = ("-m", "p2pkv.cli", "agent")


def agent_arguments(
    *,
    capacity: int | str | None = None,
    transport: str | None = None,
    host: str = LOOPBACK,
    peer_port: int = 0,
    http_port: int = 0,
    seeds: Sequence[str] = (),
    settings: Mapping[str, object] = {},
) -> list[str]:
    """Return the arguments of an agent that has a temporary identity, and the default for all that is None or omitted.

    Args:
        host: the address for peers. They are not authenticated, so it must be on loopback or in a private namespace.
        peer_port, http_port: 0 lets the kernel choose.
        settings: values by ``SECTION.FIELD``.
    """
    flags = {"--capacity": capacity, "--transport": transport, "--peer-port": peer_port, "--http-port": http_port}
    return [
        *(word for flag, value in flags.items() if value is not None for word in (flag, str(value))),
        *_set({"state_dir": ":memory:", **settings}),
        *cell_arguments(host, seeds),
    ]


def cell_arguments(host: str, seeds: Sequence[str]) -> list[str]:
    """Return the arguments with which an agent or router at ``host`` joins a cell without authentication."""
    listen = {} if host == LOOPBACK else {"peer.host": host, "peer.insecure": "true"}
    return [*_set(listen), *(word for seed in seeds for word in ("--seed", seed))]


def _set(settings: Mapping[str, object]) -> list[str]:
    return [word for key, value in settings.items() if value is not None for word in ("--set", f"{key}={value}")]


def agent_command(socket: str, arguments: Sequence[str], program: Sequence[str] = PROGRAM) -> list[str]:
    """Return the command that runs an agent in this interpreter's environment."""
    return [sys.executable, *program, "--socket", socket, *arguments]


class Ready(msgspec.Struct, frozen=True):
    """The message that an agent writes to ``--ready-fd`` once it listens."""

    node: str
    pid: int
    peer_port: int
    http_port: int
    transports: list[str]


class ReadyPipe:
    """The pipe behind ``--ready-fd``. Start the agent inside the context, which yields the descriptor to pass."""

    def __enter__(self) -> int:
        read_fd, self._write_fd = os.pipe()
        self._pipe = os.fdopen(read_fd, "rb", buffering=0)
        return self._write_fd

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        os.close(self._write_fd)  # so that the agent's exit ends the read
        if kind is not None:
            self.close()

    def read(self, timeout_s: float, name: str, log_tail: Callable[[], str]) -> Ready:
        """Wait for the agent's message, and close the pipe.

        Raises:
            ProcessFailed: the agent exited or did not start in time. The error includes ``name`` and the log's tail.
        """
        with self._pipe:
            return msgspec.json.decode(LineReader(self._pipe.fileno()).read(timeout_s, name, log_tail), type=Ready)

    def close(self) -> None:
        """Close the pipe without reading it."""
        self._pipe.close()


class LocalAgent:
    """An agent process on this machine. As a context manager, it stops the agent on exit.

    The constructor does not wait, so that several agents can start at once. Reading the agent's addresses does.

    Args:
        directory: the directory for the socket and, unless ``logs`` names another, the log. An older log is replaced.
        arguments: the result of :func:`agent_arguments`.
        prefix: a command that execs the agent's, for example in another network namespace.
    """

    def __init__(
        self, name: str, directory: Path, arguments: Sequence[str], prefix: Sequence[str] = (), logs: Path | None = None
    ) -> None:
        self.name = name
        self.socket = str(directory / (name.replace(" ", "") + ".sock"))
        self.command = [*prefix, *agent_command(self.socket, arguments)]
        self._log = (logs or directory) / (name.replace(" ", "-") + ".log")
        self._log.unlink(missing_ok=True)
        self._start()

    def _start(self) -> None:
        self._ready: Ready | None = None
        self._pipe = ReadyPipe()
        with self._pipe as fd:
            command = [*self.command, "--ready-fd", str(fd)]
            self.child = Child(self.name, command, self._log, may_be_stopped=True, pass_fds=[fd])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def wait_started(self, timeout_s: float = AGENT_S) -> Ready:
        """Wait until the agent listens, and return its identity and ports.

        Raises:
            ProcessFailed: the agent exited or did not start in time. The error includes the end of its log.
        """
        if self._ready is None:
            self._ready = self._pipe.read(timeout_s, self.name, self.child.tail)
        return self._ready

    def wait_for_peers(self, count: int) -> None:
        """Wait until the agent passes its readiness check and lists at least ``count`` live peers."""

        def joined() -> bool:
            if not responds_ok(f"{self.http}/readyz"):
                return False
            peers = query_agent(self.http, "/v1/nodes")["peers"]
            return len([peer for peer in peers if peer["state"] == "alive"]) >= count

        self.child.wait_until(joined, AGENT_S)

    @property
    def ready(self) -> Ready:
        """The agent's identity and ports."""
        return self.wait_started()

    @property
    def node(self) -> str:
        """The agent's node ID."""
        return self.ready.node

    @property
    def peer_port(self) -> int:
        """The port on which the agent listens for peers."""
        return self.ready.peer_port

    @property
    def http(self) -> str:
        """The URL of the agent's HTTP API, within its network namespace."""
        return f"http://{LOOPBACK}:{self.ready.http_port}"

    @property
    def process(self) -> subprocess.Popen[bytes]:
        """The agent's own process. Use :attr:`child` to signal its descendants too."""
        return self.child.process

    def metrics(self, prefix: str = "") -> dict[str, float]:
        """Return the agent's Prometheus samples that start with ``prefix``.

        Raises:
            AgentUnavailable: the agent does not respond.
        """
        try:
            return scrape(self.http, prefix)
        except OSError as error:
            raise AgentUnavailable("cannot read an agent's metrics", agent=self.name, reason=error) from error

    def log(self) -> str:
        """Return the agent's log, including the part before any restart."""
        return self._log.read_text(errors="replace")

    def kill(self) -> None:
        """Send SIGKILL to the agent without waiting for it to exit."""
        self.process.kill()

    def stop(self) -> None:
        """Stop the agent with SIGTERM, then with SIGKILL if it does not exit in time."""
        self._pipe.close()
        self.child.stop()

    def restart(self) -> None:
        """Stop the agent if it is running, and run :attr:`command` again. Ports that the kernel chose change."""
        self.stop()
        self._start()
