"""Temporary agents for the self-test. They listen on loopback only and never join the cluster that this node belongs
to.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.config import Config, Http, Peer, Store, Transport
from p2pkv.launch.agent import LOOPBACK, LocalAgent, agent_arguments

START_S: Final = 600.0
"""Startup timeout in seconds for a temporary agent. Startup can be slow, because NIXL first registers the agent's whole
shared-memory arena with every RDMA port.
"""


@contextlib.contextmanager
def temporary_agent(
    directory: Path, name: str, store: Store, transport: Transport, seeds: Sequence[LocalAgent] = ()
) -> Iterator[LocalAgent]:
    """Run a temporary agent that has no disk tier, shared storage, HTTP server or persistent state. Agents that are
    started with the same ``directory`` belong to the same cluster.

    Raises:
        ProcessFailed: the agent did not start.
    """
    file = directory / f"{name}.json"
    config = Config(store=store, transport=transport, peer=Peer(cell=directory.name), http=Http(enabled=False))
    file.write_bytes(msgspec.json.encode(config))
    arguments = agent_arguments(seeds=[f"{LOOPBACK}:{seed.peer_port}" for seed in seeds])
    with LocalAgent(f"temporary {name}", directory, ["--config", str(file), *arguments]) as agent:
        agent.wait_started(START_S)
        yield agent
