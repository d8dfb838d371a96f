"""An emulated engine replica for ``p2pkv bench saves``. It runs the vLLM connector's real page pool and workers,
without a model or a GPU.
"""

from __future__ import annotations

import itertools
import os
import threading
import uuid
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.bench.harness.agents import wait_until
from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.device import HostDevice
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.runs import Runs
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.errors import AgentUnavailable, DeadlineExceeded
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.pages import PagePart, WorkerPages

BLOCK_TOKENS: Final = 16
KEY_BYTES: Final = 32
WAIT_S: Final = 30.0


class Model(NamedTuple):
    """The shape of a model's KV cache. ``gpu_pages`` is the number of pages that one replica has on H200 GPUs."""

    name: str
    layers: int
    block_bytes: int
    ranks: int
    gpu_pages: int

    @property
    def layout(self) -> Layout:
        """The layout of the model's KV blocks."""
        return Layout(
            model=self.name,
            revision="0",
            kv_dtype="bfloat16",
            block_tokens=BLOCK_TOKENS,
            block_bytes=self.block_bytes,
            engine="bench",
        )


def new_keys(count: int) -> list[bytes]:
    """Return ``count`` new random block hashes."""
    drawn = os.urandom(count * KEY_BYTES)
    return [drawn[at : at + KEY_BYTES] for at in range(0, len(drawn), KEY_BYTES)]


class CountingDevice(HostDevice):
    """A stub GPU device that counts the bytes it is asked to copy, without copying any data."""

    def __init__(self) -> None:
        self.orders = 0
        self._bytes = 0
        self._changed = threading.Condition()

    def copy(self, runs: Runs) -> None:
        """Count one copy request and its bytes."""
        with self._changed:
            self.orders += 1
            self._bytes += int(runs[:, 2].sum())
            self._changed.notify()

    def wait_for(self, total_bytes: int) -> None:
        """Wait until the agent has requested copies totaling at least ``total_bytes`` bytes since this device was
        created.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: self._bytes >= total_bytes, WAIT_S):
                raise DeadlineExceeded("the agent did not save all pages", missing_bytes=total_bytes - self._bytes)


class Replica:
    """An emulated engine replica that reuses its KV pages in round-robin order. vLLM reuses pages in the same order
    when there are no prefix cache hits.
    """

    def __init__(self, socket: str, model: Model, *, pages: int, save: bool = True) -> None:
        self.device = CountingDevice()
        self.filled = 0
        self._layout = model.layout
        self._pages = itertools.cycle(range(pages))
        self._workers = []
        names = [uuid.uuid4().hex for _ in range(model.ranks)]
        size = model.block_bytes // model.layers // model.ranks
        for rank, name in enumerate(names):
            parts = [
                [PagePart((n * model.ranks + rank) * size, size, n * pages * size, size) for n in range(model.layers)]
            ]
            own = WorkerPages(name, rank, pages, "DRAM", 0, parts)
            self._workers.append(PageWorker(socket, "bench worker", self.device, own, saved=parts, allocations=()))
        self._pool = SharedPool(socket, "bench scheduler", [self._layout], names, pages=pages, save=save)

    def look_up(self, keys: list[bytes]) -> None:
        """Send the agent a prefix lookup for a new prompt, as the vLLM scheduler does. The agent also passes the lookup
        to its eviction policy.
        """
        self._connection().request(MatchKeys(self._layout.namespace, keys, False), Matched, deadline=request_deadline())

    def step(self, keys: Sequence[bytes]) -> None:
        """Emulate one engine step by freeing the oldest KV pages and assigning them to the blocks in ``keys``."""
        pages = list(itertools.islice(self._pages, len(keys)))
        for page in pages:
            self._pool.empty(page)
        self._pool.fill((page, 0, key) for page, key in zip(pages, keys, strict=True))
        self.filled += len(keys)

    def wait_until_copied(self, *, except_last: int = 0) -> None:
        """Wait until all filled KV pages have been copied to the arena, except for the ``except_last`` most recent
        pages.
        """
        self.device.wait_for((self.filled - except_last) * self._layout.block_bytes)

    def wait_until_saved(self, key: bytes) -> None:
        """Wait until the given block is stored in the arena. The check reads shared memory directly, so it adds no load
        to the agent.
        """
        directory, size = self._connection().directory, self._layout.block_bytes
        assert directory is not None  # the benchmark's agent has default settings
        buffers = [bytearray(size)]
        wait_until(
            "a block to be saved", lambda: directory.copy_local(self._layout.namespace, [key], buffers, size) == [True]
        )

    def _connection(self) -> Connection:
        if (connection := self._pool.connection) is None:
            raise AgentUnavailable("a benchmark replica lost its connection to the agent")
        return connection

    def close(self) -> None:
        """Disconnect from the agent."""
        self._pool.close()
        for worker in self._workers:
            worker.close()
