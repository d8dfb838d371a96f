"""Looks up and fetches the pages of requests on one rank, in background threads."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from sglang.srt.mem_cache.hicache_storage import PoolHitPolicy, PoolTransfer

from p2pkv.connectors.link.store import log
from p2pkv.connectors.sglang.pinned_blocks import TIMEOUTS_MAX, PinnedBlocks
from p2pkv.connectors.sglang.pools import RankPools, restorable

INDEX_THREADS: Final = 2
FETCH_THREADS: Final = 8

Lengths = npt.NDArray[np.bool_]
"""A set of prefix lengths, as a mask whose index is the length in pages."""


class Query(NamedTuple):
    """The pages of a prompt that follow its hit in GPU memory.

    Attributes:
        prefix: the keys of the pages before them.
        pools: one transfer per pool. That of a window or a state has only the keys that a full hit would need.
    """

    keys: list[str]
    prefix: list[str]
    pools: list[PoolTransfer]


class Found(NamedTuple):
    """The prefixes that are pinned, and those that are cached somewhere and have not failed to arrive."""

    pinned: Lengths
    available: Lengths


def longest(lengths: Lengths) -> int:
    """Return the greatest length in a set, or 0 if it is empty."""
    return int(np.flatnonzero(lengths).max(initial=0))


class Fetch:
    """One rank's work on one query. Its methods wait for the agent."""

    def __init__(self, cell: RankPools, query: Query, pinned: PinnedBlocks) -> None:
        self.query = query
        self.pinned = pinned
        self.is_cancelled = False
        self._cell = cell
        self._present: dict[str, list[bool]] = {}

    def match(self, *, repeated: bool) -> int:
        """Ask the index, and return the length of the longest prefix that it lists."""
        keys, prefix, pools = self.query
        for pool in pools:
            self._present[pool.name] = self._cell.present(pool.name, keys, prefix, repeated=repeated)
        return longest(self._restorable(self._present))

    def pin(self, end: int, expires_at: float) -> None:
        """Pin what the prefix of ``end`` pages needs."""
        # States and windows come first: the index may be stale, and attention pages are useless without them.
        trailing = [pool for pool in self.query.pools if pool.hit_policy == PoolHitPolicy.TRAILING_PAGES]
        for pool in trailing:
            first = max(0, end - len(pool.keys))
            if not self._pin_pages(pool.name, slice(first, end), expires_at):
                return
        for pool in self.query.pools:
            if pool.hit_policy != PoolHitPolicy.TRAILING_PAGES:
                self._pin_pages(pool.name, slice(end), expires_at)

    def found(self) -> Found:
        """Return the result so far."""
        pinned = {pool.name: self.pinned.has(pool.name, self.query.keys) for pool in self.query.pools}
        return Found(self._restorable(pinned), self._restorable(self._present))

    def nothing(self) -> Found:
        """Return the result of a miss."""
        empty = np.zeros(len(self.query.keys) + 1, np.bool_)
        return Found(empty, empty)

    def _pin_pages(self, name: str, pages: slice, expires_at: float) -> bool:
        keys = self.query.keys[pages]
        if not self.is_cancelled:
            self.pinned.pin(name, keys, expires_at)
        arrived = self.pinned.has(name, keys)
        self._present[name][pages] = arrived
        return all(arrived)

    def _restorable(self, present: Mapping[str, list[bool]]) -> Lengths:
        common = set.intersection(*(restorable(pool, present[pool.name]) for pool in self.query.pools))
        lengths = np.zeros(len(self.query.keys) + 1, np.bool_)
        lengths[list(common)] = True
        return lengths


class FetchThreads:
    """Runs fetches. The index has its own threads, so that a miss does not wait for another request's slow peer.

    The returned futures never fail: an error is a miss.
    """

    def __init__(self, deadline_s: float) -> None:
        self._timeout_s = TIMEOUTS_MAX * deadline_s
        self._index = ThreadPoolExecutor(INDEX_THREADS, thread_name_prefix="p2pkv-lookup")
        self._fetch = ThreadPoolExecutor(FETCH_THREADS, thread_name_prefix="p2pkv-fetch")

    def look_up(self, fetch: Fetch, *, pins: bool, repeated: bool) -> Future[Found]:
        """Ask the index. If ``pins`` is set, also pin the longest prefix that it lists."""
        result: Future[Found] = Future()

        def match() -> None:
            end = 0 if fetch.is_cancelled else fetch.match(repeated=repeated)
            if not end:
                result.set_result(fetch.nothing())
            elif pins:
                self._start_pinning(fetch, end, result)
            else:
                result.set_result(fetch.found())

        self._index.submit(_miss_on_error, match, fetch, result)
        return result

    def pin(self, fetch: Fetch, end: int) -> Future[Found]:
        """Pin another prefix, after :meth:`look_up` has found it."""
        result: Future[Found] = Future()
        self._start_pinning(fetch, end, result)
        return result

    def release(self, pinned: PinnedBlocks, running: Future[Found] | None) -> None:
        """Unpin blocks in the background, once ``running`` no longer uses them."""
        if running is None or running.done():
            self._index.submit(pinned.release)
        else:
            running.add_done_callback(lambda _: pinned.release())

    def close(self) -> None:
        """Wait for the running work, and stop the threads."""
        self._index.shutdown()
        self._fetch.shutdown()

    def _start_pinning(self, fetch: Fetch, end: int, result: Future[Found]) -> None:
        expires_at = time.monotonic() + self._timeout_s

        def pin() -> None:
            fetch.pin(end, expires_at)
            result.set_result(fetch.found())

        self._fetch.submit(_miss_on_error, pin, fetch, result)


def _miss_on_error(work: Callable[[], None], fetch: Fetch, result: Future[Found]) -> None:
    try:
        work()
    except Exception:  # the request would otherwise wait forever
        log.exception("p2pkv: looking up KV pages for SGLang failed")
        result.set_result(fetch.nothing())
