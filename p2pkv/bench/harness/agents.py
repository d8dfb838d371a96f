"""Runs real agents for benchmarks, each in its own process, with ports chosen by the kernel."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.bench.harness.child import die_with_parent, environment, stop
from p2pkv.client import AgentClient, Cache
from p2pkv.errors import AgentUnavailable, DeadlineExceeded, P2PKVError
from p2pkv.types import Layout

START_TIMEOUT_S: Final = 60.0
WAIT_TIMEOUT_S: Final = 30.0
LOG_TAIL_LINES: Final = 8


class ReadyMessage(msgspec.Struct):
    """The fields of an agent's ``--ready-fd`` message that the benchmarks use."""

    pid: int
    peer_port: int
    http_port: int
    transports: list[str]


class AgentProcess:
    """A ``p2pkv agent`` process with a temporary node identity. Created by :meth:`Fleet.start`."""

    def __init__(self, name: str, directory: Path, arguments: Sequence[str], prefix: Sequence[str] = ()) -> None:
        self.name = name
        self.host = "127.0.0.1"
        self.socket = str(directory / f"{name}.sock")
        self._log = directory / f"{name}.log"
        read_fd, write_fd = os.pipe()
        command = [*prefix, sys.executable, "-m", "p2pkv.cli", "agent", "--socket", self.socket]
        command += ["--ready-fd", str(write_fd)]
        try:
            with self._log.open("wb") as log:
                self.process = subprocess.Popen(
                    [*command, *arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=log,
                    pass_fds=(write_fd,),
                    env=environment(),
                    preexec_fn=die_with_parent,
                )
        except BaseException:
            os.close(read_fd)
            raise
        finally:
            os.close(write_fd)
        try:
            self.ready = self._wait_ready(read_fd)
        except BaseException:
            self.stop()
            raise
        finally:
            os.close(read_fd)

    def _wait_ready(self, descriptor: int) -> ReadyMessage:
        deadline = time.monotonic() + START_TIMEOUT_S
        data = b""
        while b"\n" not in data:
            if not select.select([descriptor], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise DeadlineExceeded("an agent did not start in time", seconds=START_TIMEOUT_S, log=self._log_tail())
            part = os.read(descriptor, 4096)
            if not part:
                raise AgentUnavailable("an agent exited during startup", log=self._log_tail())
            data += part
        return msgspec.json.decode(data, type=ReadyMessage)

    def log(self) -> str:
        """Return the agent's log. Starting another agent with the same name replaces it."""
        return self._log.read_text(errors="replace")

    def _log_tail(self) -> str:
        return " | ".join(self.log().splitlines()[-LOG_TAIL_LINES:])

    def kill(self) -> None:
        """Send SIGKILL to the agent without waiting for it to exit."""
        self.process.kill()

    def stop(self) -> None:
        """Stop the agent with SIGTERM, then with SIGKILL if it does not exit in time."""
        stop(self.process, number=signal.SIGTERM)

    def metrics(self) -> dict[str, float]:
        """Return the agent's Prometheus samples, keyed by metric name with labels.

        Raises:
            AgentUnavailable: the agent does not respond.
        """
        url = f"http://127.0.0.1:{self.ready.http_port}/metrics"
        try:
            with urllib.request.urlopen(url, timeout=10) as response:
                text = response.read().decode()
        except OSError as error:
            raise AgentUnavailable("cannot read an agent's metrics", reason=error) from error
        samples = (line.rpartition(" ") for line in text.splitlines() if not line.startswith("#"))
        return {name: float(value) for name, _, value in samples}


class Fleet:
    """Starts and tracks the agent processes and client connections of one benchmark cell. Created by :func:`fleet`."""

    def __init__(self, directory: Path, exits: contextlib.ExitStack) -> None:
        self._directory = directory
        self._exits = exits
        self._agents: list[AgentProcess] = []

    def start(
        self,
        name: str,
        *,
        capacity_bytes: int,
        transport: str,
        http: bool = False,
        settings: Mapping[str, str] = {},
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
    ) -> AgentProcess:
        """Start an agent, using the agents that are already running as its seeds.

        ``host`` is the address on which it listens for peers. ``prefix`` is prepended to its command, to run it in
        another network namespace.

        Raises:
            AgentUnavailable, DeadlineExceeded: the agent did not start. The error includes the end of its log.
        """
        seeds = [f"{agent.host}:{agent.ready.peer_port}" for agent in self._agents if agent.process.poll() is None]
        merged = {"state_dir": ":memory:", "http.enabled": "true" if http else "false"}
        merged["store.eviction"] = "lru"  # the benchmarks rely on LRU eviction order
        if host != "127.0.0.1":
            merged |= {"peer.host": host, "peer.insecure": "true"}
        merged |= settings
        arguments = [
            "--capacity",
            str(capacity_bytes),
            "--peer-port",
            "0",
            "--http-port",
            "0",
            "--transport",
            transport,
        ]
        for seed in seeds:
            arguments += ["--seed", seed]
        for key, value in merged.items():
            arguments += ["--set", f"{key}={value}"]
        agent = AgentProcess(name, self._directory, arguments, prefix)
        agent.host = host
        self._exits.callback(agent.stop)
        self._agents.append(agent)
        return agent

    def open(self, agent: AgentProcess, layout: Layout) -> tuple[AgentClient, Cache]:
        """Connect a client to an agent, and open a cache with the given layout."""
        client = self._exits.enter_context(AgentClient(agent.socket, name="p2pkv bench"))
        return client, client.open(layout)


@contextlib.contextmanager
def fleet() -> Iterator[Fleet]:
    """Yield an empty :class:`Fleet` for starting benchmark agents. On exit, stop the agents and remove their files."""
    with contextlib.ExitStack() as exits:
        directory = Path(exits.enter_context(tempfile.TemporaryDirectory(prefix="p2pkv-bench-")))
        yield Fleet(directory, exits)


def layout_of(block_bytes: int, name: str = "bench") -> Layout:
    """Return a synthetic KV-cache layout with the given block size in bytes."""
    return Layout(model=name, revision="0", kv_dtype="uint8", block_tokens=256, block_bytes=block_bytes, engine="bench")


def wait_until(what: str, condition: Callable[[], bool], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Poll ``condition`` every 10 ms until it is true. ``what`` describes the condition in the timeout error.

    Raises:
        DeadlineExceeded: the condition is still false after ``timeout_s``.
    """
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise DeadlineExceeded(f"timed out waiting for {what}", seconds=timeout_s)
        time.sleep(0.01)


def put_all(cache: Cache, keys: Sequence[bytes], blocks: Sequence[bytes | memoryview]) -> None:
    """Store blocks, and fail unless every one was stored.

    Raises:
        P2PKVError: some blocks were not stored.
    """
    stored = cache.put(keys, blocks, deadline_ms=30_000)
    if not all(stored):
        raise P2PKVError("the agent did not store all blocks", stored=sum(stored), of=len(stored))


def wait_remote(cache: Cache, keys: Sequence[bytes]) -> None:
    """Wait until the agent that ``cache`` is connected to knows where to find every KV block in ``keys``."""
    wait_until(
        "the reader to discover the owner's blocks",
        lambda: all(present is not None for present in cache.match(keys).present),
    )
