"""A bounded set of the index keys of recent blocks."""

from __future__ import annotations

from typing import Final

from p2pkv.index.prefix import PrefixIndex
from p2pkv.ranges import Ranges
from p2pkv.types import Tier

GENERATION_KEYS: Final = 1_000_000
"""Number of keys in each of the two generations of a :class:`RecentBlocks`, at about 17 bytes each."""


class RecentBlocks:
    """A set of packed index keys in two generations. The older one is discarded when the newer one is full."""

    def __init__(self) -> None:
        self._keys = PrefixIndex(max_nodes=2)
        self._generation = 0

    def add(self, keys: bytes) -> None:
        """Add keys to the newer generation."""
        if self._keys.count(self._generation) >= GENERATION_KEYS:
            self.begin_generation()
        self._keys.apply(self._generation, keys, Tier.DRAM)

    def begin_generation(self) -> None:
        """Discard the older generation."""
        self._generation = 1 - self._generation
        self._keys.remove_node(self._generation)

    def among(self, keys: bytes) -> Ranges:
        """Return the indices of the keys that are in the set."""
        return Ranges.where(self._keys.contains_any(keys))
