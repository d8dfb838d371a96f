"""A block store API for connectors. After startup, failures are reported as per-block statuses, never raised."""

from __future__ import annotations

import ctypes
import hashlib
import itertools
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, Final, TypeVar

from p2pkv import _native
from p2pkv.client import AgentClient, Cache, Hold
from p2pkv.connectors.link.agent_metric import AgentMetric
from p2pkv.connectors.link.options import StoreOptions
from p2pkv.connectors.link.saved_reports import SavedReports
from p2pkv.errors import DeadlineExceeded, InvalidArgument, LayoutMismatch, P2PKVError
from p2pkv.index.key_recipe import KeyRecipe
from p2pkv.types import Layout, Status
from p2pkv.wire.limits import KEYS_MAX

log = logging.getLogger("p2pkv.connectors")

HOLD_BYTES: Final = 128 << 20
"""Maximum total size of the KV blocks stored or loaded in one request to the agent."""

Segments = Sequence[tuple[int, int]]
"""The location of a block in host memory: the address and length of each of its segments."""
Completion = Callable[[Layout], Layout]
"""Adds the model's identity to a layout that was built before the weights were hashed."""
T = TypeVar("T")


def key_of(name: str | bytes) -> bytes:
    """Hash an engine's cache key of any length to a 32-byte block key."""
    return hashlib.blake2b(name.encode() if isinstance(name, str) else name, digest_size=32).digest()


class LazyKeys(Sequence[bytes]):
    """A view of an engine's cache keys as block keys. Of ``before``, a continued lookup hashes only the last one."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names

    def __len__(self) -> int:
        return len(self._names)

    def __iter__(self) -> Iterator[bytes]:
        return map(key_of, self._names)

    def __getitem__(self, at: int | slice) -> Any:
        return LazyKeys(self._names[at]) if isinstance(at, slice) else key_of(self._names[at])


def count_leading(flags: Iterable[object]) -> int:
    """Return the number of consecutive true values at the start of ``flags``."""
    return sum(1 for _ in itertools.takewhile(bool, flags))


def memory_at(address: int, length: int) -> Any:
    """Return a buffer over raw memory. The caller must keep the memory alive."""
    return (ctypes.c_char * length).from_address(address)


def gather(segments: Segments, block: memoryview) -> None:
    """Copy memory segments, one after another, to the start of a block."""
    for address, length in segments:
        _native.copy(block[:length], memory_at(address, length))
        block = block[length:]


def scatter(block: memoryview, segments: Segments) -> None:
    """Copy the start of a block into memory segments, one after another."""
    for address, length in segments:
        _native.copy(memory_at(address, length), block[:length])
        block = block[length:]


class Store:
    """A thread-safe interface through which connectors store and load blocks in the distributed cache.

    Errors are reported as per-block statuses: ``LOST`` if the agent is unreachable, and ``INVALID`` if the agent
    rejects the block layout.

    Args:
        completion: is applied to all layouts. Until it is known, and if it fails, every block is a miss, and stored
            blocks are dropped.
    """

    def __init__(
        self,
        options: StoreOptions,
        name: str,
        metric: AgentMetric | None = None,
        completion: Future[Completion] | None = None,
    ) -> None:
        self.client = AgentClient(options.socket, name=name)
        self.client.watch(options.deadline_ms / 1000)
        self._deadline_ms = options.deadline_ms
        self._caches: dict[Layout, Cache] = {}
        self._opened: list[Layout] = []  # at startup
        self._recipes: dict[Layout, KeyRecipe] = {}
        self._sent_recipes: dict[Layout, Cache | None] = {}
        self._metric = metric
        self._reports: SavedReports | None = None
        self._healthy = True
        self._is_withdrawn = False
        self._completion = completion
        self._report_lock = threading.Lock()
        if completion is not None:
            completion.add_done_callback(lambda _: self._open_completed())

    @property
    def is_identified(self) -> bool:
        """Whether the model's identity is known, so that blocks can be shared."""
        completion = self._completion
        return completion is None or (completion.done() and completion.exception() is None)

    @property
    def layouts(self) -> list[Layout]:
        """The layouts that were opened at startup, with the model's identity once that is known."""
        return [self._completed(layout) if self.is_identified else layout for layout in self._opened]

    def close(self) -> None:
        """Disconnect from the agent."""
        self._opened = []
        self.client.close()

    def open(self, layout: Layout) -> Layout:
        """Register a block layout with the agent at engine startup, and return the layout. An unreachable agent is not
        an error.

        Raises:
            InvalidArgument: the agent rejects this engine's configuration, so retrying cannot succeed.
        """
        self._opened.append(layout)
        self._report_layouts()
        if not self.is_identified:
            return layout
        try:
            self._cache(layout)
        except InvalidArgument:
            self.close()
            raise
        except P2PKVError as error:
            self._on_failure(error)
        return layout

    def forget(self, layout: Layout) -> None:
        """Stop publishing a layout that the engine has replaced before using it."""
        self._opened = [each for each in self._opened if each != layout]
        for table in (self._recipes, self._sent_recipes, self._caches):
            table.pop(layout, None)

    def _open_completed(self) -> None:
        """Register the layouts that have waited for the model's identity, so that routers find an idle engine."""
        if not self.is_identified:
            return
        self._report_layouts()
        try:
            for layout in list(self._opened):
                self._cache(layout)
        except P2PKVError as error:
            self._on_failure(error)

    def _completed(self, layout: Layout) -> Layout:
        return layout if self._completion is None else self._completion.result()(layout)

    def _report_layouts(self) -> None:
        with self._report_lock:
            loads = self.is_identified and not self._is_withdrawn
            if self._metric is not None:
                self._metric.publish_layouts([self._completed(layout) for layout in self._opened if loads])

    def start_reports(self) -> SavedReports:
        """Tell the agent from now on that the engine reports its prompts, and return the reports to fill in."""
        self._reports = SavedReports(self.client)
        return self._reports

    def withdraw(self) -> None:
        """Tell routers that the engine no longer loads blocks."""
        self._is_withdrawn = True
        self._report_layouts()

    def describe(self, layout: Layout, recipe: KeyRecipe) -> None:
        """Record how the engine hashes tokens into cache keys for a layout, so that routers can compute the keys.

        The description is sent to the agent along with the next request.
        """
        if recipe.problem and layout not in self._recipes:
            log.warning("p2pkv: routers cannot look up this engine's blocks: %s", recipe.problem)
        self._recipes[layout] = recipe

    def present(
        self,
        layout: Layout,
        keys: Sequence[bytes],
        *,
        before: Sequence[bytes] | None = (),
        more: bool = False,
        attributed: bool = True,
    ) -> list[bool]:
        """Return, for each key, whether any node has cached the block, according to the agent's block index.

        The keyword arguments are those of :meth:`Cache.match`.
        """

        def match(cache: Cache, batch: Sequence[bytes], first: int) -> list[bool]:
            if self._reports is not None:  # a connection's lookups count as unreported until its first report
                self.client.connection(time.monotonic() + self._deadline_ms / 1000)
                self._reports.send()
            known, unfinished = keys[:first] or before, more or first + len(batch) < len(keys)
            found = cache.match(
                batch, deadline_ms=self._deadline_ms, before=known, more=unfinished, attributed=attributed
            )
            return [where is not None for where in found.present]

        return self._in_batches(layout, keys, KEYS_MAX, match, lambda status: False)

    def locate(self, layout: Layout, keys: Sequence[bytes]) -> list[str | None]:
        """Return the result of :meth:`Cache.locate`. If the agent is unreachable, no block is reported as cached."""

        def locate(cache: Cache, batch: Sequence[bytes], first: int) -> list[str | None]:
            return cache.locate(batch, deadline_ms=self._deadline_ms)

        return self._in_batches(layout, keys, KEYS_MAX, locate, lambda status: None)

    def put(
        self,
        layout: Layout,
        keys: Sequence[bytes],
        write: Callable[[int, memoryview], object],
        before: Sequence[bytes] = (),
    ) -> list[Status]:
        """Store KV blocks, and return one status per key. Blocks that already exist are reported as ``OK``.

        The callback ``write(position, block)`` must fill the buffer of each new block. ``position`` is the block's
        index in ``keys``. ``before`` has the key that precedes ``keys`` in their prompt, if it is known.
        """

        def write_each(first: int, blocks: list[memoryview]) -> None:
            for position, block in enumerate(blocks, first):
                write(position, block)

        return self.put_batches(layout, keys, write_each, before)

    def put_batches(
        self,
        layout: Layout,
        keys: Sequence[bytes],
        write: Callable[[int, list[memoryview]], object],
        before: Sequence[bytes] = (),
    ) -> list[Status]:
        """Like :meth:`put`, but ``write(first, blocks)`` must fill the consecutive blocks from position ``first``."""

        def put(cache: Cache, batch: Sequence[bytes], first: int) -> list[Status]:
            known = keys[first - 1 : first] if first else before
            statuses = cache.put_batches(
                batch, lambda at, blocks: write(first + at, blocks), deadline_ms=self._deadline_ms, before=known
            )
            return [Status.OK if status is Status.EXISTS else status for status in statuses]

        if not self.is_identified:
            return [Status.OK] * len(keys)  # engines log each store that fails
        return self._in_batches(layout, keys, _batch_size(layout), put, lambda status: status)

    def get(self, layout: Layout, keys: Sequence[bytes], read: Callable[[int, memoryview], object]) -> list[Status]:
        """Load KV blocks, and return one status per key. After the first timeout, no further blocks are requested.

        The callback ``read(position, block)`` is called for each block that is found. ``position`` is the block's index
        in ``keys``.
        """
        statuses: list[Status] = []
        while (first := len(statuses)) < len(keys) and Status.TIMEOUT not in statuses:
            with self.hold(layout, keys[first : first + _batch_size(layout)]) as held:
                for at, block in enumerate(held.blocks, first):
                    if block is not None:
                        read(at, block)
            completed = count_leading(
                status is not Status.BUSY for status in held.statuses
            )  # a small arena holds fewer
            statuses += held.statuses[: completed or None]
        return statuses + [Status.TIMEOUT] * (len(keys) - len(statuses))

    def hold(self, layout: Layout, keys: Sequence[bytes]) -> Hold:
        """Fetch KV blocks into the arena and pin them. Return a :class:`Hold`, which unpins the blocks when
        released."""
        if not self.is_identified:
            return Hold(len(keys), Status.MISS)
        try:
            return self._cache(layout).hold(keys, deadline_ms=self._deadline_ms)
        except P2PKVError as error:
            return Hold(len(keys), self._on_failure(error))

    def delete(self, layout: Layout, keys: Sequence[bytes]) -> list[Status]:
        """Delete blocks from every node. The status is ``OK`` for those that existed, and ``MISS`` for the others."""

        def delete(cache: Cache, batch: Sequence[bytes], first: int) -> list[Status]:
            return [
                Status.OK if deleted else Status.MISS for deleted in cache.delete(batch, deadline_ms=self._deadline_ms)
            ]

        return self._in_batches(layout, keys, KEYS_MAX, delete, lambda status: status)

    def delete_before_store(self, layout: Layout, keys: Sequence[bytes]) -> None:
        """Delete any earlier values of keys that seem to be new, without filling the deletion log."""

        def delete(cache: Cache, batch: Sequence[bytes], first: int) -> list[Status]:
            cache.delete_before_store(batch, deadline_ms=self._deadline_ms)
            return [Status.OK] * len(batch)

        self._in_batches(layout, keys, KEYS_MAX, delete, lambda status: status)

    def prefetch(self, layout: Layout, keys: Sequence[bytes]) -> None:
        """Ask the agent to fetch blocks in the background."""
        if not self.is_identified:
            return
        try:
            self.client.poll()
            self._cache(layout).submit_prefetch(keys[:KEYS_MAX])
        except P2PKVError as error:
            self._on_failure(error)

    def _cache(self, layout: Layout) -> Cache:
        # Some engines call on their scheduler thread, so only one call may wait for a hung agent. Probes start at a
        # quarter of the timeout at the latest, so that call leaves the agent silent for more than half of it.
        if self.client.silent_s() > self._deadline_ms / 1000 / 2:
            raise DeadlineExceeded("the agent is not responding, and is skipped until it does")
        if (cache := self._caches.get(layout)) is None:
            cache = self._caches[layout] = self.client.open(self._completed(layout), deadline_ms=self._deadline_ms)
        for described in self._recipes.copy().keys() - self._sent_recipes.copy().keys():
            self._send_recipe(described)
        if self._metric is not None:
            self._metric.publish(self.client.node)
        return cache

    def _send_recipe(self, layout: Layout) -> None:
        encoded = self._recipes[layout].as_layout(self._completed(layout))
        try:
            # The client reopens a layout after a reconnection only while its cache is referenced.
            self._sent_recipes[layout] = self.client.open(encoded, deadline_ms=self._deadline_ms)
        except (LayoutMismatch, InvalidArgument) as error:
            log.warning("p2pkv: routers cannot look up this engine's blocks: %s", error)
            self._sent_recipes[layout] = None

    def _in_batches(
        self,
        layout: Layout,
        keys: Sequence[bytes],
        batch_size: int,
        call: Callable[[Cache, Sequence[bytes], int], list[T]],
        on_error: Callable[[Status], T],
    ) -> list[T]:
        if not self.is_identified:
            return [on_error(Status.MISS)] * len(keys)
        results: list[T] = []
        try:
            for first in range(0, len(keys), batch_size):
                results += call(self._cache(layout), keys[first : first + batch_size], first)
                if results[-1] is Status.TIMEOUT:
                    raise DeadlineExceeded("the agent did not answer in time")
                self._healthy = True
        except P2PKVError as error:
            results += [on_error(self._on_failure(error))] * (len(keys) - len(results))
        return results

    def _on_failure(self, error: P2PKVError) -> Status:
        if self._healthy:
            log.warning("p2pkv: continuing without the agent: %s", error)
        self._healthy = False
        if isinstance(error, DeadlineExceeded):
            return Status.TIMEOUT
        return Status.INVALID if isinstance(error, LayoutMismatch | InvalidArgument) else Status.LOST


def _batch_size(layout: Layout) -> int:
    return max(1, min(KEYS_MAX, HOLD_BYTES // layout.block_bytes))
