"""Predicts how much of a node's network link its engines' KV loads occupy. This module performs no I/O.

The prediction follows the lookups, because the fetcher sees only a part of the loads. It does not see those that an
engine has yet to start, the later batches of a running load, or direct reads of peers' GPU pages.

Loads share the link equally, at its nominal speed. Real loads are no faster, so the prediction errs toward fetching.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

LOADS_MAX: Final = 256
"""Maximum number of unfinished loads that are tracked. Further ones are left out of the prediction."""


@dataclass
class _Load:
    engine: int
    left_bytes: float
    link_share: float


class LinkLoads:
    """The unfinished loads on a link. Each is named by the hash of its first block, because engines that load the same
    beginning share its transfer.
    """

    def __init__(self) -> None:
        self._loads: dict[bytes, _Load] = {}
        self._updated_at = 0.0

    def advance(self, bytes_per_s: float, now: float) -> None:
        """Subtract the bytes that the link has carried since the last call, and forget the finished loads."""
        if now <= self._updated_at:
            return
        carried_bytes = bytes_per_s * (now - self._updated_at)
        self._updated_at = now
        smallest_first = sorted(self._loads.values(), key=attrgetter("left_bytes"))
        for index, load in enumerate(smallest_first):
            # A load that finishes leaves the rest of its share to the larger ones.
            received_bytes = min(load.left_bytes, carried_bytes / (len(smallest_first) - index))
            load.left_bytes -= received_bytes
            carried_bytes -= received_bytes
        self._loads = {first_hash: load for first_hash, load in self._loads.items() if load.left_bytes > 0}

    def add(self, engine: int, first_hash: bytes, size_bytes: int, link_share: float = 1.0) -> None:
        """Record that an engine is about to load blocks, unless the first of them is already being loaded.

        ``link_share`` is the fraction of the link that their sources can fill.
        """
        if len(self._loads) < LOADS_MAX:
            self._loads.setdefault(first_hash, _Load(engine, size_bytes, link_share))

    def competing_bytes(self, engine: int, first_hash: bytes, size_bytes: int) -> float:
        """Return the bytes that other engines would receive while an engine loads a prefix.

        An engine counts once, however many loads it has. A link that is much faster than the prefill of all engines
        together is therefore always used.
        """
        if first_hash in self._loads:
            return 0.0
        left_by_engine = defaultdict[int, float](float)
        for load in self._loads.values():
            left_by_engine[load.engine] += min(load.left_bytes, load.link_share * size_bytes)
        left_by_engine.pop(engine, None)
        return sum(min(left_bytes, size_bytes) for left_bytes in left_by_engine.values())
