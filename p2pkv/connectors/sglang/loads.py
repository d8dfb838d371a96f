"""Copies pinned blocks into SGLang's GPU pools for the linker, one layer after another."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from sglang.srt.mem_cache.hicache_storage import PoolTransfer
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import LayerWiseLoadCounter

from p2pkv import _native
from p2pkv.connectors.link.store import log
from p2pkv.connectors.sglang.copy_thread import CopyThread
from p2pkv.connectors.sglang.device_pools import DevicePool, LayerLoad, addresses_of
from p2pkv.connectors.sglang.pinned_blocks import PinnedBlocks


class _Load(NamedTuple):
    pinned: PinnedBlocks
    pools: list[PoolTransfer]


class Loads:
    """The loads of one rank. The forward pass waits for each layer at ``counter``."""

    def __init__(self, devices: Mapping[str, DevicePool], layers: int) -> None:
        self.counter = LayerWiseLoadCounter(layers)
        self._devices = devices
        self._layers = layers
        self._queued: dict[str, _Load] = {}
        self._thread = CopyThread("p2pkv-load", next(iter(devices.values())).device)

    @property
    def are_queued(self) -> bool:
        """Whether :meth:`start` has anything to do."""
        return bool(self._queued)

    def queue(self, rid: str, pinned: PinnedBlocks, pools: list[PoolTransfer]) -> None:
        """Add a request's load to the next batch. Its blocks are released when the load ends."""
        self._queued[rid] = _Load(pinned, pools)

    def cancel(self, rid: str) -> bool:
        """Cancel a load that has not started, and return whether there was one."""
        load = self._queued.pop(rid, None)
        if load is not None:
            self._thread.submit(load.pinned.release)
        return load is not None

    def start(self, ready_events: list[Any]) -> int:
        """Start the queued loads in the background, and return their index in ``counter``."""
        index: int = self.counter.update_producer()
        self._thread.submit(self._load, index, list(self._queued.values()), ready_events)
        self._queued.clear()
        return index

    def _load(self, index: int, loads: list[_Load], ready_events: list[Any]) -> None:
        try:
            with self._thread.copying_after(ready_events):
                layer_loads = self._prepare(loads)
                for layer in range(self._layers):
                    for load_layer in layer_loads:
                        load_layer(layer)
                    self._thread.synchronize()
                    self.counter.complete(index, layer)
        except Exception as error:  # the forward pass must be notified of every failure
            log.exception("p2pkv: loading KV pages into SGLang failed")
            self.counter.fail(index, error)
        finally:
            for load in loads:
                load.pinned.release()

    def _prepare(self, loads: list[_Load]) -> list[LayerLoad]:
        """Merge the pages of all requests, so that each layer takes one copy per pool and connection."""
        connections = {connection for load in loads for connection in load.pinned.connections}
        layer_loads = []
        for name, pool in self._devices.items():
            blocks: list[memoryview] = []
            rows_by_transfer = [np.empty(0, np.int64)]
            for load in loads:
                for transfer in load.pools:
                    if transfer.name == name:
                        blocks += load.pinned.views(name, transfer.keys)
                        rows_by_transfer.append(pool.rows(transfer.host_indices))
            rows = np.concatenate(rows_by_transfer)
            addresses = addresses_of(blocks)
            is_prepared = np.zeros(len(blocks), np.bool_)
            # Blocks that were pinned before a reconnect are in an earlier mapping, maybe of an earlier arena.
            for connection in connections:
                offsets = addresses - _native.address_of(connection.arena)
                is_mapped = (offsets >= 0) & (offsets < len(connection.arena))
                if is_mapped.any():
                    layer_loads.append(pool.prepare_load(rows[is_mapped], addresses[is_mapped], connection))
                is_prepared |= is_mapped
            if not is_prepared.all():
                raise RuntimeError("a pinned block lies outside the arena")
        return layer_loads

    def reset(self) -> None:
        """Cancel the queued loads, and wait for the running ones."""
        for rid in list(self._queued):
            self.cancel(rid)
        self._thread.submit(bool).result()
        self.counter.reset()

    def close(self) -> None:
        """Wait for the running loads, and stop the thread."""
        self._thread.shutdown()
