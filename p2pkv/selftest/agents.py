"""Temporary agents for the self-test. They listen on loopback only and never join the cluster that this node belongs
to.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pkv.bench.harness.processes import Child
from p2pkv.config import Config, Engine, Http, Peer, Store, Transport

START_S: Final = 600.0
"""Startup timeout in seconds for a temporary agent. Startup can be slow, because NIXL first registers the agent's whole
shared-memory arena with every RDMA port.
"""


class TemporaryAgent(NamedTuple):
    """A running temporary agent. Other agents connect to it at ``address``."""

    socket: str
    node: str
    address: str
    transports: list[str]


@contextlib.contextmanager
def temporary_agent(
    directory: Path, name: str, store: Store, transport: Transport, seeds: tuple[str, ...] = ()
) -> Iterator[TemporaryAgent]:
    """Run a temporary agent that has no disk tier, shared storage, HTTP server or persistent state. Agents that are
    started with the same ``directory`` belong to the same cluster.

    Raises:
        ProcessFailed: the agent did not start.
    """
    socket, file, ready = (directory / f"{name}.{suffix}" for suffix in ("sock", "json", "ready"))
    config = Config(
        state_dir=":memory:",
        engine=Engine(socket=str(socket)),
        store=store,
        transport=transport,
        peer=Peer(port=0, cell=directory.name, seeds=seeds),
        http=Http(enabled=False),
    )
    file.write_bytes(msgspec.json.encode(config))
    with ready.open("wb") as pipe:
        command = [sys.executable, "-m", "p2pkv.cli", "agent", "--config", str(file), "--ready-fd", str(pipe.fileno())]
        child = Child("the temporary agent", command, directory / f"{name}.log", pass_fds=[pipe.fileno()])
    try:
        child.wait_until(lambda: ready.read_bytes().endswith(b"\n"), START_S)
        info = json.loads(ready.read_bytes())
        yield TemporaryAgent(str(socket), info["node"], f"127.0.0.1:{info['peer_port']}", info["transports"])
    finally:
        child.stop()
