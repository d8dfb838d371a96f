"""Run real ``p2pkv agent`` processes for tests, on ephemeral ports.

Example::

    with Cluster() as cluster:
        a, b = cluster.start(2)
        cluster.connected()
        a.kill()

On exit, every agent and its NIXL child is killed by PID, whatever state the test left it in.
To wait for a condition, use :func:`eventually`, which polls with a deadline, instead of sleeping.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import p2pkv
from p2pkv.client import AgentClient, Layout
from p2pkv.client.cache import Cache
from p2pkv.launch import metrics
from p2pkv.launch.agent import AGENT_S, PROGRAM, ReadyPipe, agent_arguments, agent_command
from p2pkv.launch.child import clean_environment
from p2pkv.types import Tier
from tests.cluster import switched_agent
from tests.cluster.forked import Forked
from tests.cluster.keepers import KeeperProcess

SLOWDOWN = float(os.environ.get("TEST_SLOWDOWN", 1))
"""Multiplies the time that a test waits for an agent to start or a condition to hold. Emulation sets it."""
READY_S = AGENT_S * SLOWDOWN
EXIT_S = 90.0
"""Even a killed process exits only after its disk I/O, which may wait behind that of other tests."""
FOREVER_MS = 600_000
"""A timeout in milliseconds that is far longer than any test, so a test that finishes did not wait for it."""
POLL_S = 0.005
POLL_S_MAX = 0.1
COMMAND = list(PROGRAM)
"""A ``program`` value that runs the agent in a fresh interpreter instead of forking it."""

T = TypeVar("T")


def eventually(what: Callable[[], T], deadline_s: float = 10.0, *, why: str = "", poll_s_max: float = POLL_S_MAX) -> T:
    """Poll ``what`` until it returns a truthy value, and return that value. Fail after ``deadline_s`` seconds."""
    started = time.monotonic()
    while True:
        if found := what():
            return found
        if (waited_s := time.monotonic() - started) > deadline_s * SLOWDOWN:
            raise AssertionError(f"timed out after {deadline_s} s waiting for: {why or what} (last result: {found!r})")
        time.sleep(min(POLL_S + waited_s / 10, poll_s_max))  # back off to leave CPU for the agents


async def until(condition: Callable[[], object], deadline_s: float = 60.0) -> None:
    """Poll ``condition`` on the event loop until it is truthy. Raise TimeoutError after ``deadline_s`` seconds."""
    async with asyncio.timeout(deadline_s * SLOWDOWN):
        while not condition():
            await asyncio.sleep(0.002)


def make_layout(block_bytes: int = 65_536, **changes: Any) -> Layout:
    """Build a test layout. Each block size gets its own model name, so that layouts do not conflict."""
    fields: dict[str, Any] = {"model": f"m{block_bytes}", "revision": "r", "kv_dtype": "float32", "block_tokens": 16}
    return Layout(block_bytes=block_bytes, **(fields | changes))


class AgentProcess:
    """An agent process created by :meth:`Cluster.start`. Its node ID and ports are set by :meth:`ready`."""

    def __init__(
        self,
        directory: Path,
        name: str,
        arguments: list[str],
        program: list[str] | None = None,
        prefix: list[str] | None = None,
    ) -> None:
        self.name = name
        self.socket = str(directory / f"{name}.sock")
        self.log_path = directory / f"{name}.log"
        self.arguments = arguments
        self.keeper: KeeperProcess | None = None
        self.node = ""
        self.peer_port = 0
        self.http_port = 0
        self.transports: list[str] = []
        self._prefix = prefix or []  # command prefix, which must exec the rest
        self.program = program
        self._clients: list[AgentClient] = []
        self._ready = ReadyPipe()
        self.launch()

    # --- lifecycle

    def launch(self) -> None:
        """Start the agent process, or restart it after it has exited. Do not wait for readiness."""
        environment = clean_environment()
        root = str(Path(p2pkv.__file__).parents[1])
        environment["PYTHONPATH"] = os.pathsep.join([root, *filter(None, [os.environ.get("PYTHONPATH")])])
        self.process: Forked | subprocess.Popen[bytes]
        is_switched = self.program == switched_agent.PROGRAM
        has_own_program = self.program and not is_switched
        with self._ready as fd:
            if has_own_program or self._prefix or "LD_PRELOAD" in environment:
                # Not a Child, which would exit with the thread that started it: tests restart agents from threads.
                command = agent_command(self.socket, [*self.arguments, "--ready-fd", str(fd)], self.program or PROGRAM)
                with open(self.log_path, "ab") as log:
                    self.process = subprocess.Popen(
                        self._prefix + command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                        pass_fds=(fd,),
                    )  # fmt: skip
            else:
                arguments = ["agent", "--socket", self.socket, *self.arguments]
                prepare = partial(switched_agent.follow_switch, self.socket) if is_switched else None
                self.process = Forked(arguments, environment, self.log_path, fd, prepare)

    def ready(self) -> AgentProcess:
        """Wait until the agent has reported its node ID and ports."""
        ready = self._ready.read(READY_S, f"agent {self.name}", self.log)
        self.node, self.peer_port, self.http_port = ready.node, ready.peer_port, ready.http_port
        self.transports = ready.transports
        return self

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def address(self) -> str:
        """The address at which peers reach this agent."""
        return f"127.0.0.1:{self.peer_port}"

    def children(self) -> list[int]:
        """Return the PIDs of the agent's child processes, such as the NIXL process."""
        try:
            return [int(pid) for pid in Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()]
        except OSError:
            return []

    def signal(self, number: int) -> None:
        """Send a signal to the agent but not to its children."""
        self.process.send_signal(number)

    def stop_tree(self) -> None:
        """Send SIGSTOP to the agent and its children, and wait until all of them have stopped."""
        pids = [self.pid, *self.children()]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        for pid in pids:
            eventually(lambda pid=pid: state_of(pid) in "TtZ", why=f"pid {pid} stops")  # type: ignore[misc]

    def continue_tree(self) -> None:
        """Resume the processes that :meth:`stop_tree` stopped."""
        for pid in [self.pid, *self.children()]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL to the agent, reap it, and kill any remaining children."""
        children = self.children()
        self.process.kill()
        self.process.wait(EXIT_S)
        for pid in children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._ready.close()

    def terminate(self, deadline_s: float = EXIT_S) -> int:
        """Send SIGTERM, wait for the agent to exit, and return its exit status."""
        self.process.terminate()
        return self.wait(deadline_s)

    def wait(self, deadline_s: float = EXIT_S) -> int:
        """Wait for the agent to exit, and return its exit status."""
        return self.process.wait(deadline_s)

    @property
    def alive(self) -> bool:
        return self.process.poll() is None

    def end(self) -> None:
        """Close the agent's clients and readiness pipe, and kill the agent if it is still running."""
        for client in self._clients:
            client.close()
        self._clients.clear()
        if self.alive:
            self.kill()
        self._ready.close()

    # --- requests

    def client(self, name: str = "test") -> AgentClient:
        """Create a client that is closed when the agent is cleaned up."""
        client = AgentClient(self.socket, name=name)
        self._clients.append(client)
        return client

    def open(self, layout: Layout | None = None) -> Cache:
        """Open a cache on a new client."""
        return self.client().open(layout or make_layout(), deadline_ms=10_000)

    def http(
        self, path: str, *, body: bytes | None = None, token: str = "", timeout_s: float = 10.0
    ) -> tuple[int, bytes]:
        """Send an HTTP request (a POST if there is a body), and return the status and response body."""
        connection = http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=timeout_s)
        try:
            headers = {"content-type": "application/json"} if body is not None else {}
            if token:
                headers["authorization"] = f"Bearer {token}"
            connection.request("GET" if body is None else "POST", path, body, headers)
            answer = connection.getresponse()
            return answer.status, answer.read()
        finally:
            connection.close()

    def nodes(self) -> dict[str, Any]:
        """Return the parsed response of ``/v1/nodes``."""
        status, body = self.http("/v1/nodes")
        assert status == 200, body
        answer: dict[str, Any] = json.loads(body)
        return answer

    def metric(self, name: str) -> float:
        """Return a metric's value, or 0 if it is absent. ``name`` includes the labels, as in ``/metrics``."""
        status, body = self.http("/metrics")
        assert status == 200, body
        return metrics.parse(body.decode(), name).get(name, 0.0)

    def pulls(self) -> float:
        """Wait until no pull is in flight, and return how many this agent has made."""
        eventually(lambda: self.metric("p2pkv_pulls_in_flight_blocks") == 0, 30.0, why="no pull is in flight")
        return sum(self.metric(f'p2pkv_pulls_total{{result="{result}"}}') for result in ("complete", "incomplete"))

    def wait_for_counter(self, name: str, value: float) -> None:
        """Wait until a counter reaches ``value``, and assert that it is exactly that value.

        Native code updates its counters after it responds, so they can lag behind a request.
        """
        eventually(lambda: self.metric(name) >= value, why=f"{self.name} counts {value} of {name}")
        assert self.metric(name) == value, name

    def log(self) -> str:
        """Return the tail of the agent's log."""
        try:
            return self.log_path.read_text(errors="replace")[-6_000:]
        except OSError:
            return ""


class Cluster:
    """A context manager that starts agents and kills all of them on exit."""

    def __init__(self) -> None:
        # pytest's tmp_path can exceed the 107-byte limit on Unix socket paths.
        self.directory = Path(tempfile.mkdtemp(prefix="p2pkv-test-"))
        self.agents: list[AgentProcess] = []
        self.keepers: list[KeeperProcess] = []

    def launch(
        self,
        *,
        transport: str = "tcp",
        capacity: str = "64MiB",
        seeds: tuple[str, ...] = (),
        http_on: bool = True,
        program: list[str] | None = None,
        settings: Mapping[str, object] | None = None,
        keeper: bool | KeeperProcess = False,
    ) -> AgentProcess:
        """Start one agent without waiting for it. Settings whose value is None are omitted.

        With ``keeper=True``, the agent gets a new keeper of its own.
        """
        if keeper is True:
            keeper = self.launch_keeper()
        if keeper:
            settings = {"store.keeper": keeper.socket, **(settings or {})}
        # Publish stored blocks to peers within milliseconds; the default of 0.3 s would dominate test time.
        # Disable prefaulting, because its short-lived child process confuses tests that inspect children.
        fast_defaults = {"peer.flush_ms": 5, "peer.hold_ms": 0, "store.prefault": 0}
        pairs = {"http.enabled": str(http_on).lower(), **fast_defaults, **(settings or {})}
        arguments = agent_arguments(capacity=capacity, transport=transport, seeds=seeds, settings=pairs)
        agent = AgentProcess(self.directory, f"a{len(self.agents)}", arguments, program)
        agent.keeper = keeper or None
        self.agents.append(agent)
        return agent

    def launch_keeper(self, name: str = "") -> KeeperProcess:
        """Start a keeper without waiting for it. Keepers of the same name share a socket path and a log."""
        self.keepers.append(KeeperProcess(self.directory, name or f"k{len(self.keepers)}"))
        return self.keepers[-1]

    def start(self, count: int = 1, **options: Any) -> list[AgentProcess]:
        """Start ``count`` agents and wait until they are ready. The first agent is the seed of the others."""
        seeds = options.pop("seeds", ())
        first = self.launch(seeds=seeds, **options).ready()
        others = [self.launch(seeds=(*seeds, first.address), **options) for _ in range(count - 1)]
        return [first, *(agent.ready() for agent in others)]

    def connected(self, *agents: AgentProcess, deadline_s: float = 20.0) -> None:
        """Wait until these agents (default: all) see each other alive."""
        group = agents or tuple(agent for agent in self.agents if agent.alive)
        for agent in group:
            others = {other.node for other in group} - {agent.node}
            eventually(lambda a=agent, o=others: o <= alive_peers(a), deadline_s, why=f"{agent.name} sees its peers")  # type: ignore[misc]

    def logs(self) -> Iterator[tuple[str, str]]:
        """Yield a title and the log tail for each agent and keeper."""
        for agent in self.agents:
            yield f"agent {agent.name} (pid {agent.pid}, exit {agent.process.poll()})", agent.log()
        for keeper in self.keepers:
            yield f"keeper at {keeper.socket} (exit {keeper.process.poll()})", keeper.log()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        for agent in self.agents:
            agent.end()
        for keeper in self.keepers:
            keeper.kill()
        shutil.rmtree(self.directory, ignore_errors=True)


def alive_peers(agent: AgentProcess) -> set[str]:
    """Return the node IDs of the peers that this agent considers alive."""
    return {peer["node"] for peer in agent.nodes()["peers"] if peer["state"] == "alive"}


def visible(cache: Cache, keys: list[bytes], deadline_s: float = 20.0) -> None:
    """Wait until the agent's index lists a holder for every key. The holder may be the agent itself."""
    eventually(lambda: cache.match(keys).anywhere == len(keys), deadline_s, why="blocks become visible")


def in_arena(cache: Cache, keys: list[bytes]) -> list[bool]:
    """Return which blocks the agent has itself. Unlike a prompt's lookup, this counts as no use."""
    return [bool(cache.match([key], before=None).local) for key in keys]


def wait_for_holder(cache: Cache, keys: list[bytes], holder: AgentProcess, deadline_s: float = 20.0) -> None:
    """Wait until the agent's index lists ``holder`` as a holder of every key."""

    def known() -> bool:
        depths = cache.match(keys).nodes.get(holder.node)
        return depths is not None and depths[Tier.GONE] == len(keys)

    eventually(known, deadline_s, why=f"the index lists {holder.name} for every key")


def thread_of(pid: int, name: str, deadline_s: float = 20.0) -> int:
    """Return the ID of a process's thread by name, waiting because a new thread is not named immediately."""

    def find() -> int:
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # the thread may have exited
                if (task / "comm").read_text() == f"{name}\n":
                    return int(task.name)
        return 0

    return eventually(find, deadline_s, why=f"process {pid} has a thread {name}")


def wait_for_holders(cache: Cache, keys: list[bytes], count: int, deadline_s: float = 20.0) -> None:
    """Wait until the agent's index lists exactly ``count`` nodes, possibly including itself, with every key."""

    def known() -> bool:
        depths = [depths[Tier.GONE] for depths in cache.match(keys).nodes.values()]
        return depths == [len(keys)] * count

    eventually(known, deadline_s, why=f"the index lists {count} holders of every key")


def state_of(pid: int) -> str:
    """Return a process's state letter, such as R, S or T (stopped). Z means a zombie or no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "Z"
