"""An owner of blocks, and a reader whose get runs while a test breaks that owner."""

from __future__ import annotations

import threading

from p2pkv.client.cache import Cache
from p2pkv.types import Status
from tests.cluster.agents import (
    AgentProcess,
    Cluster,
    make_layout,
)
from tests.cluster.blocks import block_of, blocks_of, new_keys
from tests.cluster.transports import options

MIB = make_layout(1 << 20)
SMALL = make_layout(65_536)
COUNT = 40


class Read:
    """A get that runs on a background thread."""

    def __init__(self, cache: Cache, keys: list[bytes], deadline_ms: int) -> None:
        self.keys = keys
        self.statuses: list[Status] = []
        self._out = [bytearray(cache.layout.block_bytes) for _ in keys]
        self._thread = threading.Thread(target=self._run, args=(cache, deadline_ms), daemon=True)
        self._thread.start()

    def _run(self, cache: Cache, deadline_ms: int) -> None:
        self.statuses = cache.get_statuses(self.keys, self._out, deadline_ms)

    @property
    def over(self) -> bool:
        return not self._thread.is_alive()

    def end(self) -> int:
        """Wait for the get, verify the received blocks, and return their count."""
        self._thread.join(60.0)
        assert self.over, "the get is still waiting"
        good = 0
        for key, status, content in zip(self.keys, self.statuses, self._out, strict=True):
            if status is Status.OK:
                assert content == block_of(key, len(content)), "WRONG BYTES"
                good += 1
        return good


def owner_and_reader(cluster: Cluster, kind: str, **settings: object) -> tuple[AgentProcess, AgentProcess]:
    owner, reader = cluster.start(2, capacity="128MiB", **options(kind, **settings))
    cluster.connected()
    return owner, reader


def put(agent: AgentProcess, layout: object, count: int) -> list[bytes]:
    keys = new_keys(count)
    cache = agent.open(layout)  # type: ignore[arg-type]
    assert all(cache.put(keys, blocks_of(keys, cache.layout.block_bytes), deadline_ms=10_000))
    return keys
