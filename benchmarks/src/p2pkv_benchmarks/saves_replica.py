"""An emulated engine replica for ``p2pkv bench node``. It runs the vLLM connector's real page pool and workers,
without a model or a GPU.
"""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
import uuid
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple

from p2pkv.client.channel import Inbox
from p2pkv.client.connection import Connection
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.connectors.pages.groups import as_one_cache
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged.search import GroupBlocks, PrefixSearch
from p2pkv.connectors.vllm.paged.shards import Parallelism, Shard, WorkerInfo
from p2pkv.errors import AgentUnavailable, DeadlineExceeded
from p2pkv.query.kv_groups import needed_range
from p2pkv.types import Layout
from p2pkv.wire.engine import Matched, MatchKeys
from p2pkv.wire.engine_types import PrefillRate
from p2pkv.wire.pages import PagePart, WorkerPages
from p2pkv_benchmarks.harness.agents import wait_until
from p2pkv_benchmarks.harness.page_copies import HostDevice

KEY_BYTES: Final = 32
WAIT_S: Final = 120.0
PAGES_ADDRESS: Final = 1 << 40
"""The pages do not exist, because no device of this replica accesses memory."""
PREFILL: Final = PrefillRate(1_000_000)
"""With a rate, the agent runs its cost model. With one this slow, it decides to fetch on any link."""
STORES_HEADS_ONCE: Final = hasattr(Parallelism, "slices_held")
"""False for a baseline of up to 1.5.0, which knows only that all ranks are equal in latent attention."""


class Group(NamedTuple):
    """The shape of one KV cache group.

    Attributes:
        layer_bytes: the size of each layer's page on one rank.
        slices: the number of distinct parts of a layer. With more ranks, several hold the same part.
        window_tokens: 0 for full attention, and 1 for recurrent state.
    """

    block_tokens: int
    layer_bytes: Sequence[int]
    slices: int = 1
    window_tokens: int = 0

    @property
    def block_bytes(self) -> int:
        """The size of a block in the arena."""
        return self.slices * sum(self.layer_bytes)


class Model(NamedTuple):
    """The shape of a model's KV cache.

    Attributes:
        is_packed: whether the layers of a page are contiguous. Otherwise, each layer has a tensor of its own.
        alignment_bytes: the multiple to which each layer's page is padded.
    """

    name: str
    groups: Sequence[Group]
    ranks: int
    is_packed: bool = False
    alignment_bytes: int = 1

    @staticmethod
    def dense(name: str, *, layers: int, block_bytes: int, ranks: int, block_tokens: int = 16) -> Model:
        """Return a model with one group, whose blocks are divided among all ranks."""
        layer_bytes = (block_bytes // layers // ranks,) * layers
        return Model(name, (Group(block_tokens, layer_bytes, slices=ranks),), ranks)

    @property
    def hash_tokens(self) -> int:
        """The number of a prompt's tokens per hash."""
        return math.gcd(*(group.block_tokens for group in self.groups))

    @property
    def layouts(self) -> list[Layout]:
        """The layout of each group's blocks."""
        layouts = [
            Layout(
                model=self.name,
                revision="0",
                kv_dtype="bfloat16",
                block_tokens=group.block_tokens,
                block_bytes=group.block_bytes,
                hash_block_tokens=self.hash_tokens,
                engine="bench",
                group=number,
                window_tokens=group.window_tokens,
            )
            for number, group in enumerate(self.groups)
        ]
        return as_one_cache(layouts)

    @property
    def page_bytes(self) -> int:
        """The GPU memory of one page on one rank. All groups share the pages."""
        return max(sum(map(self._padded, group.layer_bytes)) for group in self.groups)

    def parts(self, group: Group, rank: int, pages: int) -> list[PagePart]:
        """Return where a rank holds its part of a group's blocks."""
        own_slice, _ = Parallelism(self.ranks).slice_of(rank, group.slices)
        parts = []
        offset = 0
        address = PAGES_ADDRESS
        for size in group.layer_bytes:
            padded = self._padded(size)
            stride = self.page_bytes if self.is_packed else padded
            parts.append(PagePart(offset + own_slice * size, size, address, stride))
            offset += group.slices * size
            address += padded if self.is_packed else pages * padded
        return parts

    def as_stored(self) -> Model:
        """Return the model with the slices that the imported connector tells apart."""
        if STORES_HEADS_ONCE:
            return self
        groups = [group if group.slices == 1 else group._replace(slices=self.ranks) for group in self.groups]
        return self._replace(groups=groups)

    def saved_parts(self, rank: int, pages: int) -> list[list[PagePart]]:
        """Return the byte ranges that the connector makes a rank save, by group."""
        parts = [self.parts(group, rank, pages) for group in self.groups]
        if not STORES_HEADS_ONCE:
            return [parts[at] if group.slices > 1 or rank == 0 else [] for at, group in enumerate(self.groups)]
        from p2pkv.connectors.vllm.paged.division import BlockShape, GroupParts, divide

        groups = {
            at: GroupParts(BlockShape(group.block_bytes, ""), parts[at], [group.slices] * len(parts[at]), [])
            for at, group in enumerate(self.groups)
        }
        shard = Shard(0, [WorkerInfo(each, "", "", "", has_pages=True) for each in range(self.ranks)])
        return divide(groups, rank, shard, [shard], Parallelism(self.ranks)).saved

    def _padded(self, size_bytes: int) -> int:
        return size_bytes + -size_bytes % self.alignment_bytes


def _skipped_tokens(layout: Layout, tokens: int) -> int:
    return needed_range(layout, tokens).start * layout.block_tokens


def _keys_of(prompt: Sequence[bytes], layout: Layout, blocks: range) -> Sequence[bytes]:
    """Return the hashes that end some of a group's blocks."""
    step = layout.block_tokens // layout.hash_block_tokens
    return prompt[(blocks.start + 1) * step - 1 : blocks.stop * step : step]


def new_keys(count: int) -> list[bytes]:
    """Return ``count`` new random block hashes."""
    drawn = os.urandom(count * KEY_BYTES)
    return [drawn[at : at + KEY_BYTES] for at in range(0, len(drawn), KEY_BYTES)]


def bytes_of(copy: Any) -> int:
    """Return the size of a ``PageCopy``, or of the byte ranges that a baseline of 1.5.0 passes instead."""
    if hasattr(copy, "parts"):
        return len(copy.pages) * sum(int(part.length) for part in copy.parts)
    return int(copy[:, 2].sum())


class CountingDevice(HostDevice):
    """A stub GPU device that counts the copies it is asked for, without copying any data."""

    def __init__(self) -> None:
        self.orders = self.copied_bytes = 0
        self._lock = threading.Lock()

    def copy(self, copy: Any) -> None:
        """Count one copy request and its bytes."""
        with self._lock:
            self.orders += 1
            self.copied_bytes += bytes_of(copy)


class Replica:
    """An emulated engine replica that reuses its KV pages in round-robin order. vLLM reuses pages in the same order
    when there are no prefix cache hits.

    A prompt is a list of hashes that ends on a block boundary of every group. As in vLLM, its KV consists of all
    full-attention blocks, and the windows and states at its end.

    Args:
        gpus: a simulated GPU for each rank. With them, the pages are registered with NIXL, which must be simulated too.
            Without them, all ranks use :attr:`device`.
    """

    def __init__(
        self, socket: str, model: Model, *, pages: int, save: bool = True, gpus: Sequence[CountingDevice] = ()
    ) -> None:
        model = model.as_stored()
        self.device = CountingDevice()
        self._devices = gpus or [self.device]
        self._due_bytes = 0
        self._layouts = model.layouts
        self._hash_tokens = model.hash_tokens
        self._pages = itertools.cycle(range(pages))
        self._workers: list[PageWorker] = []
        self._ranks = ThreadPoolExecutor(model.ranks)
        names = [uuid.uuid4().hex for _ in range(model.ranks)]
        allocations = [(PAGES_ADDRESS, pages * model.page_bytes)] if gpus else []
        for rank, name in enumerate(names):
            parts = [model.parts(group, rank, pages) for group in model.groups]
            saved = model.saved_parts(rank, pages)
            own = WorkerPages(name, rank, pages, "DRAM", 0, parts)
            device = gpus[rank] if gpus else self.device
            self._workers.append(PageWorker(socket, "bench worker", device, own, saved=saved, allocations=allocations))
        self._pool = SharedPool(socket, "bench scheduler", self._layouts, names, pages=pages, save=save)

    def look_up(self, prompt: Sequence[bytes]) -> int:
        """Look up a request's prompt with the connector's search, and return the number of its cached hashes."""
        tokens = len(prompt) * self._hash_tokens
        groups = [
            GroupBlocks(
                tokens // each.block_tokens, each.block_tokens, bool(each.window_tokens), partial(_skipped_tokens, each)
            )
            for each in self._layouts
        ]
        search = PrefixSearch(groups)
        queries = search.advance(0)
        while queries:
            for group, present in self._match(prompt, queries).items():
                search.record(group, queries[group], present)
            queries = search.advance(0)
        return search.end // self._hash_tokens

    def _match(self, prompt: Sequence[bytes], queries: Mapping[int, list[range]]) -> dict[int, bytes]:
        """Send the queries of all groups at once, and return where each group's blocks are."""
        connection = self._connection()
        deadline = request_deadline()
        inbox = Inbox()
        group_by_request = {}
        for group, runs in queries.items():
            layout = self._layouts[group]
            keys = list(itertools.chain.from_iterable(_keys_of(prompt, layout, run) for run in runs))
            prefill = PrefillRate() if layout.window_tokens else PREFILL
            query = MatchKeys(layout.namespace, keys, False, *prefill, runs[0].start, reported=True)
            group_by_request[connection.send(query, inbox, deadline=deadline)] = group
        responses = dict(connection.receive(inbox, deadline=deadline) for _ in queries)
        connection.close_inbox(inbox)
        return {
            group_by_request[request]: response.present if isinstance(response, Matched) else b""
            for request, response in responses.items()
        }

    def find(self, keys: Sequence[bytes], group: int = 0) -> Matched:
        """Look up blocks, unseen by the statistics and the eviction policy."""
        query = MatchKeys(self._layouts[group].namespace, list(keys), False, for_peer=True)
        return self._connection().request(query, Matched, deadline=request_deadline())

    def load(self, prompt: Sequence[bytes]) -> bool:
        """Load a prefix on all ranks at once, and share the loaded pages. Return whether every rank succeeded."""
        groups = [(layout, keys, self._allocate(len(keys))) for layout, keys in self._blocks(prompt)]
        deadline = time.monotonic() + WAIT_S

        loaded = list(self._ranks.map(lambda worker: worker.load_groups(groups, deadline), self._workers))
        if all(loaded):
            for group in groups:
                self._share(*group)
        return all(loaded)

    def prefill(self, prompt: Sequence[bytes]) -> None:
        """Look up a new prompt, compute it in one step, and wait until all of it is in the arena."""
        self.look_up(prompt)
        self.step(prompt)
        self.wait_until_saved(prompt[-1])

    def step(self, prompt: Sequence[bytes], tokens: range | None = None) -> None:
        """Emulate an engine step that computes some of a prompt's tokens, by default all, into the oldest KV pages."""
        self._due_bytes = max(self._due_bytes, self._copied_bytes())
        for layout, keys in self._blocks(prompt, tokens):
            self._due_bytes += len(keys) * layout.block_bytes
            self._share(layout, keys, self._allocate(len(keys)))

    def _blocks(self, prompt: Sequence[bytes], tokens: range | None = None) -> list[tuple[Layout, Sequence[bytes]]]:
        """Return each group's blocks of a prompt's KV that end within ``tokens``, by default all."""
        prompt_tokens = len(prompt) * self._hash_tokens
        tokens = tokens or range(prompt_tokens)
        groups = []
        for layout in self._layouts:
            first = max(needed_range(layout, prompt_tokens).start, tokens.start // layout.block_tokens)
            groups.append((layout, _keys_of(prompt, layout, range(first, tokens.stop // layout.block_tokens))))
        return groups

    def _allocate(self, count: int) -> list[int]:
        pages = list(itertools.islice(self._pages, count))
        self._pool.empty(*pages)
        return pages

    def _share(self, layout: Layout, keys: Sequence[bytes], pages: Sequence[int]) -> None:
        if keys:
            self._pool.fill([(page, layout.group, key) for page, key in zip(pages, keys, strict=True)])

    def wait_until_copied(self) -> None:
        """Wait until the workers have copied the blocks of all steps, which must be new."""
        wait_until("the pages to be copied", lambda: self._copied_bytes() >= self._due_bytes)

    def wait_until_saved(self, key: bytes) -> None:
        """Wait until the blocks of all steps are in the arena. ``key`` ends the last prompt, and all must be new."""
        # A lookup costs event loop time, so the copies are awaited first, and the lookups back off.
        self.wait_until_copied()
        pause_s = 0.01
        while not all(self.find([key], layout.group).local for layout in self._layouts):
            if pause_s > WAIT_S / 2:
                raise DeadlineExceeded("timed out waiting for the pages to be saved")
            time.sleep(pause_s)
            pause_s *= 2

    def _copied_bytes(self) -> int:
        return sum(device.copied_bytes for device in self._devices)

    def wait_until_known(self, prompt: Sequence[bytes]) -> None:
        """Wait until the agent knows a holder of every block. A backlog is announced newest first."""

        def is_known() -> bool:
            return all(self.find(keys, layout.group).anywhere == len(keys) for layout, keys in self._blocks(prompt))

        wait_until("a prompt to be announced", is_known)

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
