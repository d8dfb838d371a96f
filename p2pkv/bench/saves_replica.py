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
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from p2pkv.bench.harness.agents import wait_until
from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.device import HostDevice
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.runs import Runs
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged.search import GroupBlocks, PrefixSearch
from p2pkv.errors import AgentUnavailable, P2PKVError
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.pages import PagePart, WorkerPages

KEY_BYTES: Final = 32
WAIT_S: Final = 60.0
STEP_TOKENS: Final = 8_192
"""vLLM's default ``max_num_batched_tokens`` for a server on H100 or H200."""
PREFILL: Final = PrefillRate(1_000_000)
"""With a rate, the agent runs its cost model. With one this slow, it decides to fetch on any link."""


class Model(NamedTuple):
    """The shape of a model's KV cache. With ``window_tokens``, it has a second group, with that sliding window."""

    name: str
    layers: int
    block_bytes: int
    ranks: int
    window_tokens: int = 0
    block_tokens: int = 16

    @property
    def layout(self) -> Layout:
        """The layout of the full-attention blocks."""
        return self.layouts[0]

    @property
    def layouts(self) -> list[Layout]:
        """The layout of each KV cache group."""
        return [
            Layout(
                model=self.name,
                revision="0",
                kv_dtype="bfloat16",
                block_tokens=self.block_tokens,
                block_bytes=self.block_bytes,
                engine="bench",
                group=group,
                window_tokens=window,
            )
            for group, window in enumerate((0, self.window_tokens) if self.window_tokens else (0,))
        ]


def _skipped_tokens(layout: Layout, tokens: int) -> int:
    """Return the number of a prefix's tokens that are outside a group's window."""
    return max(0, tokens - layout.window_tokens) if layout.window_tokens else 0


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
    when there are no prefix cache hits. With ``direct``, the pages exist in host memory, and are registered with NIXL.
    """

    def __init__(self, socket: str, model: Model, *, pages: int, save: bool = True, direct: bool = False) -> None:
        self.device = CountingDevice()
        self._layouts = model.layouts
        self._pages = itertools.cycle(range(pages))
        self._due_bytes = 0
        self._workers = []
        self._ranks = ThreadPoolExecutor(model.ranks)
        names = [uuid.uuid4().hex for _ in range(model.ranks)]
        size = model.block_bytes // model.layers // model.ranks
        self._memory = np.zeros((model.ranks, model.layers * pages * size if direct else 0), np.uint8)
        for rank, (name, memory) in enumerate(zip(names, self._memory, strict=True)):
            base = memory.ctypes.data if direct else 0
            group = [
                PagePart((n * model.ranks + rank) * size, size, base + n * pages * size, size)
                for n in range(model.layers)
            ]
            parts, registered = [group] * len(self._layouts), [(base, memory.nbytes)] if direct else []
            own = WorkerPages(name, rank, pages, "DRAM", 0, parts)
            self._workers.append(
                PageWorker(socket, "bench worker", self.device, own, saved=parts, allocations=registered)
            )
        self._pool = SharedPool(socket, "bench scheduler", self._layouts, names, pages=pages, save=save)

    def look_up(self, keys: list[bytes]) -> int:
        """Search for a prompt's cached prefix, as the connector does, and return its length in blocks."""
        size = self._layouts[0].block_tokens
        search = PrefixSearch(
            [
                GroupBlocks(len(keys), size, bool(each.window_tokens), partial(_skipped_tokens, each))
                for each in self._layouts
            ]
        )
        while queries := search.advance(0):
            for group, runs in queries.items():
                layout, asked = self._layouts[group], [keys[at] for run in runs for at in run]
                rate = PrefillRate() if layout.window_tokens else PREFILL
                query = MatchKeys(layout.namespace, asked, False, *rate, runs[0].start)
                search.record(
                    group, runs, self._connection().request(query, Matched, deadline=request_deadline()).present
                )
        return search.end // size

    def load(self, keys: list[bytes]) -> int:
        """Load a prefix on all ranks at once, share the loaded pages, and return their number.

        Raises:
            P2PKVError: a rank's load failed.
        """
        size, deadline = self._layouts[0].block_tokens, time.monotonic() + WAIT_S
        needed = [(each, keys[_skipped_tokens(each, len(keys) * size) // size :]) for each in self._layouts]
        groups = [(layout, part, self._allocate(len(part))) for layout, part in needed]
        if not all(self._ranks.map(lambda worker: all(worker.load(*each, deadline) for each in groups), self._workers)):
            raise P2PKVError("a benchmark replica could not load a cached prefix")
        filled = [
            (page, each.group, key) for each, part, pages in groups for page, key in zip(pages, part, strict=True)
        ]
        self._pool.fill(filled)
        return len(filled)

    def prefill(self, keys: list[bytes], step_blocks: int = 0) -> None:
        """Look up a new prompt, and compute it in steps. Each step's pages are saved before the next step."""
        self.look_up(keys)
        step_blocks = step_blocks or STEP_TOKENS // self._layouts[0].block_tokens
        for first in range(0, len(keys), step_blocks):
            self.step(part := keys[first : first + step_blocks])
            self.wait_until_saved(part[-1])

    def step(self, keys: Sequence[bytes]) -> None:
        """Emulate one engine step by freeing the oldest KV pages and assigning them to the blocks in ``keys``."""
        self._due_bytes = self.device.copied_bytes + len(keys) * sum(each.block_bytes for each in self._layouts)
        self._pool.fill(
            [
                (page, each.group, key)
                for each in self._layouts
                for page, key in zip(self._allocate(len(keys)), keys, strict=True)
            ]
        )

    def _allocate(self, count: int) -> list[int]:
        pages = list(itertools.islice(self._pages, count))
        for page in pages:
            self._pool.empty(page)
        return pages

    def wait_until_saved(self, key: bytes) -> None:
        """Wait until the last step's blocks are in the arena. ``key`` is the last of them, and all must be new."""
        # A lookup costs event loop time, so the copies are awaited first.
        wait_until("the pages to be copied", lambda: self.device.copied_bytes >= self._due_bytes)
        pause_s, deadline = 0.01, time.monotonic() + WAIT_S
        while not self._find([key], deadline).local:
            time.sleep(pause_s := 2 * pause_s)

    def wait_until_known(self, keys: list[bytes]) -> None:
        """Wait until the agent knows a holder of every block. A backlog is announced newest first."""
        wait_until("a prompt to be announced", lambda: self._find(keys, request_deadline()).anywhere == len(keys))

    def _find(self, keys: list[bytes], deadline: float) -> Matched:
        """Look up blocks of the last group, unseen by the statistics and the eviction policy."""
        query = MatchKeys(self._layouts[-1].namespace, keys, False, for_peer=True)
        return self._connection().request(query, Matched, deadline=deadline)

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
