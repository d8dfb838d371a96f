"""Replays a trace through the agent's real store and an eviction policy, without copying any block data."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.bench.trace import Request
from p2pkv.index.chain import Chain
from p2pkv.store.base import PAGE_BYTES
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import STORE_BATCH_BLOCKS, EvictionAdvisor
from p2pkv.store.eviction.policy import Policy
from p2pkv.types import CHECKSUM_BYTES, Layout

LAYOUT: Final = Layout(model="trace", revision="1", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE_BYTES)


class StoreReplay:
    """A real block store with capacity for ``blocks`` KV blocks, used to replay a request trace. If ``policy`` is None,
    the block store uses its built-in LRU eviction.
    """

    def __init__(self, policy: Callable[[int], Policy] | None, blocks: int) -> None:
        self.store = DramStore(blocks * PAGE_BYTES, extent_bytes=blocks * PAGE_BYTES)
        self._namespace = self.store.register(LAYOUT)
        self._advisor = None if policy is None else EvictionAdvisor(self.store, self._namespace, policy)

    def serve(self, request: Request) -> int:
        """Replay one request: load the cached prefix and store the rest. Return the number of block hits."""
        store, namespace, now = self.store, self._namespace, request.at_s
        keys = [key.to_bytes(8, "little") for key in request.chain]
        if self._advisor is not None:
            self._advisor.use(Chain.of(namespace, keys), now)
            while self._advisor.select_victims(now):
                pass
        found = (store.present(namespace, keys) + b"\0").index(0)
        store.release(store.pin_range(namespace, keys[:found], 1.0, now, 1).lease_id, now)
        for begin in range(found, len(keys), STORE_BATCH_BLOCKS):
            slots, _ = store.reserve_range(namespace, keys[begin : begin + STORE_BATCH_BLOCKS], now)
            store.commit_range(slots, bytes(CHECKSUM_BYTES * len(slots)), now)
            changes = store.take_changes()
            if self._advisor is not None and changes is not None:
                self._advisor.on_blocks_stored(changes.dram)
                self._advisor.select_victims(now)
        store.touch(namespace, keys[found:], now)
        return found


def hits(
    trace: Sequence[Request], policy: Callable[[int], Policy] | None, size: int, first: int, tick: Callable[[int], None]
) -> int:
    """Count the block hits in a store of ``size`` blocks, from request number ``first`` onwards."""
    replay, found = StoreReplay(policy, size), 0
    for number, request in enumerate(trace):
        here = replay.serve(request)
        found += here if number >= first else 0
        if not number % 256:
            tick(number)
    return found
