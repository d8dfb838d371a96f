"""An emulated engine replica for ``p2pkv bench node``. It runs the vLLM connector's real page pool and workers,
without a model or a GPU.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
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
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.pages import PagePart, WorkerPages

KEY_BYTES: Final = 32
WAIT_S: Final = 120.0
PAGES_ADDRESS: Final = 1 << 40
"""The pages do not exist, because no device of this replica accesses memory."""
PREFILL: Final = PrefillRate(1_000_000)
"""With a rate, the agent runs its cost model. With one this slow, it decides to fetch on any link."""


class Model(NamedTuple):
    """The shape of a model's KV cache, which has one group."""

    name: str
    layers: int
    block_bytes: int
    ranks: int
    window_tokens: int = 0
    block_tokens: int = 16

    @property
    def layout(self) -> Layout:
        """The layout of the model's blocks."""
        return Layout(
            model=self.name,
            revision="0",
            kv_dtype="bfloat16",
            block_tokens=self.block_tokens,
            block_bytes=self.block_bytes,
            engine="bench",
            window_tokens=self.window_tokens,
        )


def new_keys(count: int) -> list[bytes]:
    """Return ``count`` new random block hashes."""
    drawn = os.urandom(count * KEY_BYTES)
    return [drawn[at : at + KEY_BYTES] for at in range(0, len(drawn), KEY_BYTES)]


class CountingDevice(HostDevice):
    """A stub GPU device that counts the copies it is asked for, without copying any data."""

    def __init__(self) -> None:
        self.orders = self.copied_bytes = 0
        self._lock = threading.Lock()

    def copy(self, runs: Runs) -> None:
        """Count one copy request and its bytes."""
        with self._lock:
            self.orders += 1
            self.copied_bytes += int(runs[:, 2].sum())


class Replica:
    """An emulated engine replica that reuses its KV pages in round-robin order. vLLM reuses pages in the same order
    when there are no prefix cache hits.

    Args:
        gpus: a simulated GPU for each rank. With them, the pages are registered with NIXL, which must be simulated too.
            Without them, all ranks use :attr:`device`.
    """

    def __init__(
        self, socket: str, model: Model, *, pages: int, save: bool = True, gpus: Sequence[CountingDevice] = ()
    ) -> None:
        self.device = CountingDevice()
        self._devices = gpus or [self.device]
        self._due_bytes = 0
        self._layout = model.layout
        self._pages = itertools.cycle(range(pages))
        self._workers: list[PageWorker] = []
        self._ranks = ThreadPoolExecutor(model.ranks)
        names = [uuid.uuid4().hex for _ in range(model.ranks)]
        size = model.block_bytes // model.layers // model.ranks
        allocations = [(PAGES_ADDRESS, model.layers * pages * size)] if gpus else []
        for rank, name in enumerate(names):
            parts = [
                PagePart((layer * model.ranks + rank) * size, size, PAGES_ADDRESS + layer * pages * size, size)
                for layer in range(model.layers)
            ]
            own = WorkerPages(name, rank, pages, "DRAM", 0, [parts])
            device = gpus[rank] if gpus else self.device
            self._workers.append(
                PageWorker(socket, "bench worker", device, own, saved=[parts], allocations=allocations)
            )
        self._pool = SharedPool(socket, "bench scheduler", [self._layout], names, pages=pages, save=save)

    def look_up(self, keys: list[bytes]) -> int:
        """Look up a request's prompt, and return the length of its cached prefix in blocks."""
        query = MatchKeys(self._layout.namespace, keys, False, *PREFILL, 0)
        return self._connection().request(query, Matched, deadline=request_deadline()).anywhere

    def find(self, keys: list[bytes]) -> Matched:
        """Look up blocks, unseen by the statistics and the eviction policy."""
        query = MatchKeys(self._layout.namespace, keys, False, for_peer=True)
        return self._connection().request(query, Matched, deadline=request_deadline())

    def load(self, keys: list[bytes]) -> bool:
        """Load a prefix on all ranks at once, and share the loaded pages. Return whether every rank succeeded."""
        pages = self._allocate(len(keys))
        deadline = time.monotonic() + WAIT_S
        loaded = list(self._ranks.map(lambda worker: worker.load(self._layout, keys, pages, deadline), self._workers))
        if all(loaded):
            self._share(pages, keys)
        return all(loaded)

    def prefill(self, keys: list[bytes]) -> None:
        """Look up a new prompt, compute it in one step, and wait until all of it is in the arena."""
        self.look_up(keys)
        self.step(keys)
        self.wait_until_saved(keys[-1])

    def step(self, keys: Sequence[bytes]) -> None:
        """Emulate one engine step by freeing the oldest KV pages and assigning them to the blocks in ``keys``."""
        self._due_bytes = self._copied_bytes() + len(keys) * self._layout.block_bytes
        self._share(self._allocate(len(keys)), keys)

    def _allocate(self, count: int) -> list[int]:
        pages = list(itertools.islice(self._pages, count))
        self._pool.empty(*pages)
        return pages

    def _share(self, pages: Sequence[int], keys: Sequence[bytes]) -> None:
        self._pool.fill([(page, self._layout.group, key) for page, key in zip(pages, keys, strict=True)])

    def wait_until_saved(self, key: bytes) -> None:
        """Wait until the last step's blocks are in the arena. ``key`` is the last of them, and all must be new."""
        # A lookup costs event loop time, so the copies are awaited first, and the lookups back off.
        wait_until("the pages to be copied", lambda: self._copied_bytes() >= self._due_bytes)
        pause_s = 0.01
        while not self.find([key]).local:
            if pause_s > WAIT_S / 2:
                raise DeadlineExceeded("timed out waiting for the pages to be saved")
            time.sleep(pause_s)
            pause_s *= 2

    def _copied_bytes(self) -> int:
        return sum(device.copied_bytes for device in self._devices)

    def wait_until_known(self, keys: list[bytes]) -> None:
        """Wait until the agent knows a holder of every block. A backlog is announced newest first."""
        wait_until("a prompt to be announced", lambda: self.find(keys).anywhere == len(keys))

    def _connection(self) -> Connection:
        if (connection := self._pool.connection) is None:
            raise AgentUnavailable("a benchmark replica lost its connection to the agent")
        return connection

    def close(self) -> None:
        """Disconnect from the agent."""
        self._ranks.shutdown()
        self._pool.close()
        for worker in self._workers:
            worker.close()
