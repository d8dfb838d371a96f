"""Starts agents with shared storage, and reads their blocks."""

from __future__ import annotations

from p2pkv.client import Cache
from p2pkv.store.shared.blocks import NOTE
from p2pkv.store.shared.urls import open_backend
from p2pkv.types import Status
from tests.cluster.agents import AgentProcess, Cluster, eventually, make_layout
from tests.cluster.blocks import block_of

BLOCK = 1 << 20
LAYOUT = make_layout(BLOCK, model="shared")


def start(cluster: Cluster, url: str, *seeds: str, **settings: object) -> AgentProcess:
    """Start an agent and wait for the capacity note, which allows it to write."""
    shared = {"shared.url": url, "shared.write": "all"}
    agent = cluster.launch(capacity="32MiB", seeds=seeds, settings=shared | settings).ready()
    eventually(lambda: open_backend(url).exists(NOTE))
    return agent


def read(cache: Cache, keys: list[bytes]) -> int:
    """Read blocks, verify their bytes and return the number of hits."""
    out = [bytearray(BLOCK) for _ in keys]
    statuses = cache.get_statuses(keys, out, 10_000)
    for key, block, status in zip(keys, out, statuses, strict=True):
        assert status in (Status.OK, Status.MISS) and (status is Status.MISS or block == block_of(key, BLOCK))
    return statuses.count(Status.OK)


def written(agent: AgentProcess, blocks: int) -> None:
    """Wait until the agent has written at least ``blocks`` blocks to shared storage and has none queued."""
    eventually(lambda: agent.metric("p2pkv_shared_written_blocks_total") >= blocks, 20.0)
    eventually(lambda: agent.metric("p2pkv_shared_waiting_blocks") == 0, 20.0)
