"""A minimal engine that loads blocks."""

from __future__ import annotations

import mmap
import os

from p2pkv import memfd
from p2pkv.client import AgentClient
from p2pkv.client.cache import Cache, Region
from p2pkv.client.jobs import JobResult
from p2pkv.types import Layout
from tests.cluster.agents import AgentProcess

SLOTS = 16


class Engine:
    """A client with a region of one layout."""

    def __init__(self, agent: AgentProcess, layout: Layout) -> None:
        self.client: AgentClient = agent.client()
        self.layout = layout
        self.cache: Cache = self.client.open(layout)
        self.fd = memfd.create("test-engine")
        os.ftruncate(self.fd, SLOTS * layout.block_bytes)
        self.map = mmap.mmap(self.fd, SLOTS * layout.block_bytes)
        self.region: Region = self.cache.map_region(self.fd, slots=SLOTS)

    def load(self, keys: list[bytes], slots: list[int] | None = None) -> JobResult:
        job = self.cache.load(keys, self.region, slots or list(range(len(keys))), deadline_ms=5_000)
        [result] = self.client.poll(10_000)
        assert result.job_id == job
        return result

    def slot(self, slot: int) -> bytes:
        size = self.layout.block_bytes
        return self.map[slot * size : (slot + 1) * size]

    def close(self) -> None:
        self.client.close()
        self.map.close()
        os.close(self.fd)
