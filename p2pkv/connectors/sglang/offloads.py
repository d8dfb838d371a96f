"""Stores the pages of SGLang's radix tree nodes for the linker, in the background."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any

from sglang.srt.mem_cache.hicache_storage import PoolTransfer

from p2pkv import _native
from p2pkv.connectors.sglang.copy_thread import CopyThread
from p2pkv.connectors.sglang.device_pools import STAGING_BYTES, DevicePool
from p2pkv.connectors.sglang.pools import RankPools, keys_of
from p2pkv.connectors.store import log
from p2pkv.types import Status


class Offloads:
    """The offloads of one rank, which complete in the order in which they start.

    ``is_writer`` is false on the ranks whose pages are copies of another rank's.
    """

    def __init__(self, cell: RankPools, devices: Mapping[str, DevicePool], *, is_writer: bool) -> None:
        self._cell = cell
        self._devices = devices
        self._is_writer = is_writer
        self._started: deque[Future[bool]] = deque()
        self._thread = CopyThread("p2pkv-offload", next(iter(devices.values())).device)

    def start(self, pools: list[PoolTransfer], kv_keys: list[str], prefix: list[str], ready_events: list[Any]) -> None:
        """Start to store one node. ``kv_keys`` names all of its pages, and ``prefix`` the pages before it."""
        # SGLang pairs the offloads of all ranks, so a rank that stores nothing must complete one too.
        stored = pools if self._is_writer and self._cell.stores else []
        self._started.append(self._thread.submit(self._store, stored, kv_keys, prefix, ready_events))

    def _store(self, pools: list[PoolTransfer], kv_keys: list[str], prefix: list[str], ready_events: list[Any]) -> bool:
        with self._thread.copying_after(ready_events):
            for each in pools:
                pool = self._devices[each.name]
                rows = pool.rows(each.host_indices)
                batch = max(1, STAGING_BYTES // sum(pool.sizes))
                before = prefix if each.keys[:1] == kv_keys[:1] else []
                for at in range(0, len(rows), batch):
                    keys = each.keys[at : at + batch]
                    if not self._put(each.name, keys, pool.read(rows[at : at + batch]).numpy(), before):
                        return False
                    before = keys
        return True

    def _put(self, name: str, keys: list[str], blocks: Any, before: list[str]) -> bool:
        store, layout = self._cell.store, self._cell.layouts[name]
        statuses = store.put(layout, keys_of(keys), lambda at, to: _native.copy(to, blocks[at]), keys_of(before[-1:]))
        return set(statuses) == {Status.OK}

    def count_completed(self) -> int:
        """Return the number of offloads that have completed, counted from the oldest."""
        running = (position for position, offload in enumerate(self._started) if not offload.done())
        return next(running, len(self._started))

    def pop_completed(self) -> bool:
        """Remove the oldest completed offload, and return whether it succeeded."""
        oldest = self._started.popleft()
        error = oldest.exception()
        if error is not None:
            log.error("p2pkv: offloading KV pages from SGLang failed", exc_info=error)
        return error is None and oldest.result()

    def reset(self) -> None:
        """Wait for all offloads, and discard their results."""
        self._thread.submit(bool).result()
        self._started.clear()

    def close(self) -> None:
        """Wait for all offloads, and stop the thread."""
        self._thread.shutdown()
