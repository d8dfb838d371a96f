"""Runs real agents for benchmarks, each in its own process, with ports chosen by the kernel."""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from p2pkv.client import AgentClient, Cache
from p2pkv.errors import DeadlineExceeded, P2PKVError
from p2pkv.launch.agent import LOOPBACK, LocalAgent, agent_arguments
from p2pkv.types import Layout

WAIT_TIMEOUT_S: Final = 30.0
OVER_TCP: Final = {"transport.kind": "tcp"}
"""The override of a benchmark whose agents must not use this host's RDMA devices, which ``auto`` would choose."""


class Fleet:
    """Starts and tracks the agent processes and client connections of one benchmark cell. Created by :func:`fleet`."""

    def __init__(self, directory: Path, exits: contextlib.ExitStack) -> None:
        self._directory = directory
        self._exits = exits
        self._addresses: dict[LocalAgent, str] = {}

    def start(
        self,
        name: str,
        *,
        capacity_bytes: int,
        transport: str,
        http: bool = True,
        settings: Mapping[str, str] = {},
        host: str = LOOPBACK,
        prefix: Sequence[str] = (),
    ) -> LocalAgent:
        """Start an agent, using the agents that are already running as its seeds.

        ``host`` is the address on which it listens for peers. ``prefix`` is prepended to its command, to run it in
        another network namespace. The benchmark must list ``settings`` in its report's ``overrides``.

        Raises:
            ProcessFailed: the agent did not start. The error includes the end of its log.
        """
        seeds = [address for agent, address in self._addresses.items() if agent.child.alive]
        merged = {"http.enabled": None if http else "false", **settings}
        arguments = agent_arguments(
            capacity=capacity_bytes, transport=transport, host=host, seeds=seeds, settings=merged
        )
        agent = self._exits.enter_context(LocalAgent(name, self._directory, arguments, prefix))
        self._addresses[agent] = f"{host}:{agent.wait_started().peer_port}"
        return agent

    def open(self, agent: LocalAgent, layout: Layout) -> tuple[AgentClient, Cache]:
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
