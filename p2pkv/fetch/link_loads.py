"""Predicts how much of a node's network link its engines' KV loads occupy. This module performs no I/O.

A lookup gives a load's engine and size, because the fetcher sees only one batch at a time, and no direct reads of
peers' GPU pages. The load counts only from its first read. Until then, its request may wait for GPU pages, be aborted,
or load on another node.

Loads share the link equally, at its nominal speed. Real loads are no faster, so the prediction errs toward fetching.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.key_map import KeyMap
from p2pkv.ranges import Ranges

LOADS_MAX: Final = 256
"""Maximum number of running loads that are tracked. Further ones are left out of the prediction."""
EXPECTED_KEYS_MAX: Final = 1 << 17
"""Maximum number of blocks in the loads that have not started. The oldest loads are forgotten first."""


@dataclass(eq=False)
class _Load:
    engine: int
    keys: bytes
    block_bytes: int
    link_share: float
    left_bytes: float = 0.0


class LinkLoads:
    """The expected and the running loads on a link. A block belongs to one running load, because engines that load it
    share its transfer. Keys are packed index keys.
    """

    def __init__(self) -> None:
        self._expected: deque[_Load] = deque()
        self._expected_keys = 0
        self._expected_by_key: KeyMap[_Load] = KeyMap()  # the latest lookup's
        self._running: list[_Load] = []
        self._running_by_key: KeyMap[_Load] = KeyMap()
        self._updated_at = 0.0

    def advance(self, bytes_per_s: float, now: float) -> None:
        """Subtract the bytes that the link has carried since the last call, and forget the finished loads."""
        if now <= self._updated_at:
            return
        carried_bytes = bytes_per_s * (now - self._updated_at)
        self._updated_at = now
        smallest_first = sorted(self._running, key=attrgetter("left_bytes"))
        for index, load in enumerate(smallest_first):
            # A load that finishes leaves the rest of its share to the larger ones.
            received_bytes = min(load.left_bytes, carried_bytes / (len(smallest_first) - index))
            load.left_bytes -= received_bytes
            carried_bytes -= received_bytes
            if load.left_bytes <= 0:
                self._running_by_key.discard(load.keys, load)
        self._running = [load for load in self._running if load.left_bytes > 0]

    def not_in_flight(self, keys: bytes) -> bytes:
        """Return the keys that no running load transfers."""
        return Ranges.where(self._running_by_key.has(keys), 0).pick_bytes(keys, KEY_BYTES)

    def expect(self, engine: int, keys: bytes, block_bytes: int, link_share: float = 1.0) -> None:
        """Record that an engine may load blocks. ``link_share`` is the fraction of the link that their sources can
        fill.
        """
        if not keys:
            return
        load = _Load(engine, keys, block_bytes, link_share)
        self._expected.append(load)
        self._expected_keys += len(keys) // KEY_BYTES
        self._expected_by_key.assign(keys, load)
        while self._expected_keys > EXPECTED_KEYS_MAX:
            oldest = self._expected.popleft()
            self._expected_keys -= len(oldest.keys) // KEY_BYTES
            self._expected_by_key.discard(oldest.keys, oldest)

    def start(self, keys: bytes) -> None:
        """Count the expected loads that include any of these blocks as running."""
        for load in dict.fromkeys(load for _, load in self._expected_by_key.runs(keys) if load is not None):
            self._expected_by_key.discard(load.keys, load)
            own_keys = self.not_in_flight(load.keys)
            if own_keys and len(self._running) < LOADS_MAX:
                load.left_bytes = len(own_keys) // KEY_BYTES * load.block_bytes
                self._running.append(load)
                self._running_by_key.assign(own_keys, load)

    def competing_bytes(self, engine: int, size_bytes: int) -> float:
        """Return the bytes that other engines would receive while an engine loads ``size_bytes``.

        An engine counts once, however many loads it has. A link that is much faster than the prefill of all engines
        together is therefore always used.
        """
        left_by_engine = defaultdict[int, float](float)
        for load in self._running:
            left_by_engine[load.engine] += min(load.left_bytes, load.link_share * size_bytes)
        left_by_engine.pop(engine, None)
        return sum(min(left_bytes, size_bytes) for left_bytes in left_by_engine.values())
