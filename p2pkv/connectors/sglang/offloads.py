"""Stores the pages of SGLang's radix tree nodes for the linker, in the background."""

from __future__ import annotations

import functools
import itertools
import math
import time
from collections import deque
from collections.abc import Collection, Mapping
from concurrent.futures import Future
from typing import Any, Final, NamedTuple

from sglang.srt.mem_cache.hicache_storage import PoolName, PoolTransfer

from p2pkv.connectors.link.store import log
from p2pkv.connectors.sglang.copy_thread import CopyThread
from p2pkv.connectors.sglang.device_pools import DevicePool, Numbers
from p2pkv.connectors.sglang.equal_ranks import EqualRanks
from p2pkv.connectors.sglang.known_faults import storable_pages
from p2pkv.connectors.sglang.pools import RankPools, keys_of
from p2pkv.ranges import Ranges
from p2pkv.types import Status

LOADED_PAGES_MAX: Final = 1 << 16
"""Number of loaded pages that are remembered until SGLang offloads them. An aborted request's pages never are."""
STATE_SLOTS_SHARE: Final = 8
"""Offloads may lock this fraction of the slots for recurrent state, but at least ``LOCKED_STATES_MIN``.

SGLang admits requests without regard to those locks, and crashes if it finds no slot. About a fifth of them are spare.
"""
LOCKED_STATES_MIN: Final = 2
WARNING_INTERVAL_S: Final = 60.0
PREFIX_CHECK_INTERVAL_S: Final = 1.0
"""The prefix of a node that continues the previous offload is checked at most this often."""
RESTORE_PAUSE_RATIO: Final = 4
"""After lost pages are stored again, checks pause for so many times as long. A full cell may lose every prefix."""


class Node(NamedTuple):
    """A node of SGLang's radix tree.

    Attributes:
        pools: its pages in each pool.
        keys: the keys of all its pages.
        prefix: the keys of the pages before it.
        prefix_pools: those pages in each full-attention pool, if the cell should be checked for them.
    """

    pools: list[PoolTransfer]
    keys: list[str]
    prefix: list[str]
    prefix_pools: list[PoolTransfer]


class _Offload(NamedTuple):
    future: Future[bool]
    locks_state: bool
    first_key: str


class Offloads:
    """The offloads of one rank, which complete in the order in which they start."""

    def __init__(self, cell: RankPools, devices: Mapping[str, DevicePool], equal_ranks: EqualRanks) -> None:
        self._cell = cell
        self._devices = devices
        self._equal_ranks = equal_ranks
        self._started: deque[_Offload] = deque()
        state_slots = devices[PoolName.MAMBA].slots if PoolName.MAMBA in devices else 0
        self._locked_states_max = max(LOCKED_STATES_MIN, state_slots // STATE_SLOTS_SHARE)
        self._locked_states = 0  # equal on all ranks, because SGLang collects their offloads together
        self._warned_at = -math.inf
        self._previous_end: list[str] = []
        self._prefix_checked_at = -math.inf
        self._checks_resume_at = -math.inf
        self._loaded: dict[tuple[str, str], None] = {}  # by pool and key, oldest first; only the thread uses it
        self._thread = CopyThread("p2pkv-offload", next(iter(devices.values())).device)

    def prefix_to_check(self, prefix: list[str], keys: list[str]) -> list[str]:
        """Return the first pages of a node's prefix, among which its offload looks for lost ones. Call this once."""
        now = time.monotonic()
        continues_previous = prefix[-1:] == self._previous_end
        self._previous_end = keys[-1:]
        was_just_checked = continues_previous and now - self._prefix_checked_at < PREFIX_CHECK_INTERVAL_S
        if was_just_checked or now < self._checks_resume_at or not self._cell.stores:
            return []
        self._prefix_checked_at = now
        # An equal rank may still be storing the pages of an earlier offload.
        in_flight = {offload.first_key for offload in self._started}
        return list(itertools.takewhile(lambda key: key not in in_flight, prefix))

    def start(self, node: Node, ready_events: list[Any]) -> bool:
        """Start to store one node.

        Returns False if the node must not be locked. SGLang then offers it again when a request ends there or below.
        """
        locks_state = any(each.name == PoolName.MAMBA for each in node.pools)
        if locks_state and self._locked_states >= self._locked_states_max:
            self._warn_of_backlog()
            return False
        self._locked_states += locks_state
        own_pools = {each.name for each in node.pools if self._equal_ranks.take_turn(each.name, len(each.keys))}
        # One rank stores all lost pages, or several would find the same ones.
        prefix_pools = [each for each in node.prefix_pools if self._equal_ranks.is_first(each.name)]
        # SGLang pairs the offloads of all ranks, so a rank that stores nothing must complete one too.
        stored = node._replace(prefix_pools=prefix_pools) if self._cell.stores else Node([], [], [], [])
        future = self._thread.submit(self._store, stored, own_pools, ready_events)
        self._started.append(_Offload(future, locks_state, node.keys[0] if node.keys else ""))
        return True

    def _warn_of_backlog(self) -> None:
        now = time.monotonic()
        if now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            message = "p2pkv: %d checkpoints are waiting for the agent, so further ones are stored later or not at all"
            log.warning(message, self._locked_states)

    def on_loaded(self, pools: list[PoolTransfer]) -> None:
        """Note the pages of a load. SGLang offloads them later, as if the request had computed them."""
        self._thread.submit(self._note_loaded, pools)

    def _note_loaded(self, pools: list[PoolTransfer]) -> None:
        for each in pools:
            self._loaded |= dict.fromkeys((each.name, key) for key in each.keys)
        for page in list(itertools.islice(self._loaded, max(0, len(self._loaded) - LOADED_PAGES_MAX))):
            del self._loaded[page]

    def _store(self, node: Node, own_pools: Collection[str], ready_events: list[Any]) -> bool:
        path = node.prefix[-1:] + node.keys
        with self._thread.copying_after(ready_events):
            self._restore_prefix(node)
            for transfer in node.pools:
                were_loaded = self._take_loaded(transfer)
                if transfer.name not in own_pools or not transfer.keys:
                    continue
                before = path[: -len(transfer.keys)][-1:]  # each pool's pages end where the node ends
                if not self._store_pages(transfer, self._uncached(transfer, were_loaded), before):
                    return False
        return True

    def _restore_prefix(self, node: Node) -> None:
        """Store the earlier pages that the cell has lost, as by a restart. SGLang offloads each page only once."""
        started_at = time.monotonic()
        if started_at < self._checks_resume_at:
            return
        for transfer in node.prefix_pools:
            places = self._cell.store.locate(self._cell.layouts[transfer.name], keys_of(transfer.keys))
            lost = Ranges.where(bytearray(place is not None for place in places), 0)
            if lost:
                self._store_pages(transfer, lost, [])
                now = time.monotonic()
                self._checks_resume_at = now + RESTORE_PAUSE_RATIO * (now - started_at)

    def _store_pages(self, transfer: PoolTransfer, pages: Ranges, before: list[str]) -> bool:
        """Store some pages of one pool. ``before`` has the key that precedes the transfer's keys, if any."""
        layout, pool = self._cell.layouts[transfer.name], self._devices[transfer.name]
        keys = keys_of(transfer.keys)
        if self._cell.deletions.is_behind:
            return False
        if self._cell.deletions.withholds(keys):
            return True
        rows = pool.rows(transfer.host_indices)
        storable = storable_pages(transfer.keys)
        for whole_run in pages.runs:
            run = range(whole_run.start, min(whole_run.stop, storable))
            if not run:
                break
            previous = keys[run.start - 1 : run.start] if run.start else keys_of(before)
            copy = functools.partial(self._copy, pool, rows[run.start : run.stop])
            if set(self._cell.store.put_batches(layout, keys[run.start : run.stop], copy, previous)) != {Status.OK}:
                return False
        return True

    def _take_loaded(self, transfer: PoolTransfer) -> list[bool]:
        """Return whether each page has been loaded since its last offload, and forget that."""
        pages = [(transfer.name, key) for key in transfer.keys]
        were_loaded = [page in self._loaded for page in pages]
        for page in pages:
            self._loaded.pop(page, None)
        return were_loaded

    def _uncached(self, transfer: PoolTransfer, were_loaded: list[bool]) -> Ranges:
        """Return the indices of the pages to store.

        The index may be stale, and SGLang offloads a page only once. A copy outside the arena therefore counts only if
        this rank has just read it.
        """
        places = self._cell.store.locate(self._cell.layouts[transfer.name], keys_of(transfer.keys))
        is_cached = bytearray()
        for was_loaded, place in zip(were_loaded, places, strict=True):
            is_cached.append(place == "local" or (was_loaded and place is not None))
        return Ranges.where(is_cached, 0)

    def _copy(self, pool: DevicePool, rows: Numbers, first: int, blocks: list[memoryview]) -> None:
        """Copy pages into the buffers from which the agent stores them."""
        pool.read(rows[first : first + len(blocks)], blocks)

    def count_completed(self) -> int:
        """Return the number of offloads that have completed, counted from the oldest."""
        running = (position for position, offload in enumerate(self._started) if not offload.future.done())
        return next(running, len(self._started))

    def pop_completed(self) -> bool:
        """Remove the oldest completed offload, and return whether it succeeded."""
        oldest = self._started.popleft()
        self._locked_states -= oldest.locks_state
        error = oldest.future.exception()
        if error is not None:
            log.error("p2pkv: offloading KV pages from SGLang failed", exc_info=error)
        return error is None and oldest.future.result()

    def drain(self) -> None:
        """Wait until no offload reads GPU memory."""
        self._thread.submit(bool).result()

    def reset(self) -> None:
        """Wait for all offloads, and discard their results."""
        self.drain()
        self._started.clear()
        self._locked_states = 0

    def close(self) -> None:
        """Wait for all offloads, and stop the thread."""
        self._thread.shutdown()
