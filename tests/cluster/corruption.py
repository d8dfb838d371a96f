"""Damages blocks in an agent's arena."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections.abc import Iterator
from typing import NamedTuple

from p2pkv.types import Layout
from tests.cluster.agents import (
    AgentProcess,
    Cluster,
)
from tests.cluster.blocks import UNIT_BYTES, block_of
from tests.cluster.transports import options

OVER_TCP = 'p2pkv_served_bytes_total{transport="tcp"}'
PULLED = "p2pkv_pulled_blocks_total"


class Pair(NamedTuple):
    """The agent that holds the blocks and the agent that reads them."""

    owner: AgentProcess
    reader: AgentProcess

    def counters(self) -> tuple[float, float]:
        """Return the reader's count of pulled blocks and the owner's count of bytes served over TCP."""
        return self.reader.metric(PULLED), self.owner.metric(OVER_TCP)


def start(cluster: Cluster, *, owner: str = "192MiB", reader: str = "192MiB", flush_ms: int = 5) -> Pair:
    """Start two connected agents with the given arena sizes. ``flush_ms`` delays the owner's index updates."""
    [first] = cluster.start(
        1,
        capacity=owner,
        **options("nixl", **{"peer.flush_ms": flush_ms, "store.eviction": "lru", "pool.enabled": "false"}),
    )
    # A whole large read may be quarantined at once; exceeding the limit would kill the NIXL process.
    [second] = cluster.start(
        1, capacity=reader, seeds=(first.address,), **options("nixl", **{"transport.quarantine": "90%"})
    )
    cluster.connected()
    return Pair(first, second)


@contextlib.contextmanager
def arena_of(agent: AgentProcess) -> Iterator[mmap.mmap]:
    """Map an agent's arena for writing, to simulate memory corruption."""
    for entry in os.listdir(f"/proc/{agent.pid}/fd"):
        path = f"/proc/{agent.pid}/fd/{entry}"
        if os.readlink(path).startswith("/memfd:p2pkv-arena"):
            os.chmod(path, 0o600)  # the agent makes the arena read-only for non-root users
            fd = os.open(path, os.O_RDWR)
            try:
                memory = mmap.mmap(fd, os.fstat(fd).st_size)
            finally:
                os.close(fd)
            with memory:
                yield memory
            return
    raise AssertionError("the agent has no arena")


def flip_a_bit(agent: AgentProcess, key: bytes, layout: Layout, at: int) -> None:
    """Flip a bit at byte offset ``at`` in the agent's only copy of a block."""
    with arena_of(agent) as memory:
        first = block_of(key, UNIT_BYTES)
        start = memory.find(first)
        assert start >= 0 and memory[start : start + layout.block_bytes] == block_of(key, layout.block_bytes)
        assert memory.find(first, start + layout.block_bytes) < 0
        memory[start + at] ^= 1 << 4
