"""A replica for ``p2pkv bench saves``: the connector's real pool and workers, without a model or a device."""

from __future__ import annotations

import itertools
import os
import threading
import uuid
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.bench.agents import wait_until
from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import soon
from p2pkv.connectors.pages.device import Host
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.runs import Runs
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.errors import AgentUnavailable, DeadlineExceeded
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.pages import Part, WorkerPages

BLOCK_TOKENS: Final = 16
KEY_BYTES: Final = 32
WAIT_S: Final = 30.0


class Model(NamedTuple):
    """The shape of a model's KV cache. ``gpu_pages``: what one replica has on H200s."""

    name: str
    layers: int
    block_bytes: int
    ranks: int
    gpu_pages: int

    @property
    def layout(self) -> Layout:
        """The layout of its blocks."""
        return Layout(
            model=self.name,
            revision="0",
            kv_dtype="bfloat16",
            block_tokens=BLOCK_TOKENS,
            block_bytes=self.block_bytes,
            engine="bench",
        )


def new_keys(count: int) -> list[bytes]:
    """Return hashes of blocks that were never seen before."""
    drawn = os.urandom(count * KEY_BYTES)
    return [drawn[at : at + KEY_BYTES] for at in range(0, len(drawn), KEY_BYTES)]


class CountingDevice(Host):
    """A device that counts the bytes it is asked to copy, and copies nothing."""

    def __init__(self) -> None:
        self.orders = 0
        self._bytes = 0
        self._changed = threading.Condition()

    def copy(self, runs: Runs) -> None:
        """Count one order."""
        with self._changed:
            self.orders += 1
            self._bytes += int(runs[:, 2].sum())
            self._changed.notify()

    def wait_for(self, total_bytes: int) -> None:
        """Wait until the agent has ordered this many bytes since the start."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._bytes >= total_bytes, WAIT_S):
                raise DeadlineExceeded("the agent did not save all pages", missing_bytes=total_bytes - self._bytes)


class Replica:
    """One engine. It reuses its ``pages`` in turn, as vLLM does with pages that are not hit again."""

    def __init__(self, socket: str, model: Model, *, pages: int, save: bool = True) -> None:
        self.device = CountingDevice()
        self.filled = 0
        self._layout = model.layout
        self._pages = itertools.cycle(range(pages))
        self._workers = []
        names = [uuid.uuid4().hex for _ in range(model.ranks)]
        size = model.block_bytes // model.layers // model.ranks
        for rank, name in enumerate(names):
            parts = [[Part((n * model.ranks + rank) * size, size, n * pages * size, size) for n in range(model.layers)]]
            own = WorkerPages(name, rank, pages, "DRAM", 0, parts)
            self._workers.append(PageWorker(socket, "bench worker", self.device, own, saved=parts, allocations=()))
        self._pool = SharedPool(socket, "bench scheduler", [self._layout], names, pages=pages, save=save)

    def look_up(self, keys: list[bytes]) -> None:
        """Ask the agent for a new prompt, as the scheduler does. This also feeds the eviction policy."""
        self._connection().request(MatchKeys(self._layout.namespace, keys, False), Matched, deadline=soon())

    def step(self, keys: Sequence[bytes]) -> None:
        """Empty the oldest pages, and fill them with these blocks."""
        pages = list(itertools.islice(self._pages, len(keys)))
        for page in pages:
            self._pool.empty(page)
        self._pool.fill((page, 0, key) for page, key in zip(pages, keys, strict=True))
        self.filled += len(keys)

    def wait_until_copied(self, *, except_last: int = 0) -> None:
        """Wait until the agent has had all filled pages copied, except for the newest ``except_last``."""
        self.device.wait_for((self.filled - except_last) * self._layout.block_bytes)

    def wait_until_saved(self, key: bytes) -> None:
        """Wait until the arena has a block. This reads the arena's directory, and so costs the agent nothing."""
        directory, size = self._connection().directory, self._layout.block_bytes
        assert directory is not None  # the benchmark's agent has default settings
        buffers = [bytearray(size)]
        wait_until("a save", lambda: directory.copy_here(self._layout.namespace, [key], buffers, size) == [True])

    def _connection(self) -> Connection:
        if (connection := self._pool.connection) is None:
            raise AgentUnavailable("a replica of the benchmark lost its agent")
        return connection

    def close(self) -> None:
        """Disconnect from the agent."""
        self._pool.close()
        for worker in self._workers:
            worker.close()
