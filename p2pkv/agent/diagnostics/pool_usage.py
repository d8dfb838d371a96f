"""Measures this node's part of the cell's distinct bytes, and the rate at which it hands blocks to peers.

A block that is in the arenas of N nodes counts for 1/N of its size on each, so the nodes' parts add up to the distinct
bytes. Only peers that report their own part count as holders.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from operator import add
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.history import History
from p2pkv.agent.diagnostics.pool_limits import is_throttled
from p2pkv.agent.tiers.announcer import SELF_SLOT
from p2pkv.index.hashing import pack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.monitor.pool_summary import FEATURE
from p2pkv.types import Tier
from p2pkv.wire.peer import PoolUsage

INTERVAL_MIN_S: Final = 2.0
INTERVAL_MAX_S: Final = 60.0
TIME_FRACTION: Final = 0.005
"""Target fraction of the event loop's time to spend on measurements. It sets the interval in a large cell."""
RATE_WINDOW_S: Final = 30.0

_FLAG: Final = {tier: bytes(other == tier for other in range(256)) for tier in (Tier.HBM, Tier.DRAM)}


async def distinct_fraction(index: PrefixIndex, weights: Mapping[int, float], slots: Iterable[int]) -> float:
    """Return the fraction of this node's stored bytes that is its part of the distinct bytes.

    A node announces a block as being in HBM whether or not its arena has a copy. Such holders therefore count only for
    a block that no node announces in DRAM.

    Args:
        weights: a sample of the arena's index keys, with the bytes that each one stands for.
        slots: the index slots of the peers that may hold these blocks. The event loop runs after each one.
    """
    keys = pack_keys(weights)
    holders = {tier: [0] * len(weights) for tier in _FLAG}
    own = index.tiers(SELF_SLOT, keys)
    for slot in slots:
        tiers = index.tiers(slot, keys)
        for tier, counts in holders.items():
            if tier in tiers:
                counts[:] = map(add, counts, tiers.translate(_FLAG[tier]))
        await asyncio.sleep(0)
    distinct = 0.0
    alike = Counter(zip(weights.values(), own, holders[Tier.DRAM], holders[Tier.HBM], strict=True))
    for (weight, own_tier, in_dram, in_hbm), blocks in alike.items():
        if own_tier != Tier.HBM:
            distinct += blocks * weight / (1 + in_dram)
        elif not in_dram:
            distinct += blocks * weight / (1 + in_hbm)
    return distinct / sum(weights.values()) if weights else 1.0


class PoolMeter:
    """This node's latest :class:`PoolUsage`. The caller must run :meth:`watch` as a task."""

    def __init__(self, plane: DataPlane, history: History) -> None:
        self._history = history
        self._plane = plane
        self._fraction = 1.0
        self._moved = deque([(time.monotonic(), 0)])  # the time and the total moved bytes of recent measurements

    def now(self) -> PoolUsage:
        """Return the current counters, with the distinct bytes as of the latest measurement."""
        stored, stats = self._plane.store.stats().live_bytes, self._plane.pool.stats
        (began, before), (ended, after) = self._moved[0], self._moved[-1]
        return PoolUsage(
            stored_bytes=stored,
            distinct_bytes=round(stored * self._fraction),
            forwarded_bytes=stats.forwarded_bytes,
            returned_bytes=stats.returned_bytes,
            moved_bytes_per_s=round((after - before) / max(INTERVAL_MIN_S, ended - began)),
            is_throttled=is_throttled(self._history.last_hour().faults),
        )

    async def watch(self) -> None:
        """Measure periodically, until cancelled."""
        took_s = 0.0
        while True:
            await asyncio.sleep(min(max(INTERVAL_MIN_S, took_s / TIME_FRACTION), INTERVAL_MAX_S))
            began, stats = time.monotonic(), self._plane.pool.stats
            self._moved.append((began, stats.forwarded_bytes + stats.returned_bytes))
            while began - self._moved[1][0] >= RATE_WINDOW_S:
                self._moved.popleft()
            began_cpu_s = time.thread_time()
            self._fraction = await self._measure()
            took_s = time.thread_time() - began_cpu_s

    async def _measure(self) -> float:
        plane = self._plane
        if not (peers := plane.network.live_with(FEATURE)):
            return 1.0
        stride = max((peer.card.index_stride for peer in peers if peer.card.samples_memory), default=1.0)
        weights = plane.tiers.blocks.sample.weights(stride)
        holding = plane.index.presence(pack_keys(weights))
        return await distinct_fraction(plane.index, weights, [peer.slot for peer in peers if peer.slot in holding])
