"""Keeps a bounded sample of the arena's blocks, so that statistics need no scan of the store. Performs no I/O."""

from __future__ import annotations

from array import array
from collections import defaultdict
from itertools import compress
from typing import Final

from p2pkv.index._core import split_sample
from p2pkv.index.hashing import pack_keys, unpack_keys
from p2pkv.store.dram import DramStore, StoreChanges

SAMPLE_MAX: Final = 1_024
"""Maximum number of sampled blocks. Thinning keeps about half, so a fraction has a standard error of about 2 points."""
PRESELECT_FROM: Final = 16 * SAMPLE_MAX


class ArenaSample:
    """A sample of the stored blocks, in which a block's chance is proportional to its size.

    Blocks are selected by the rule with which nodes sample their announcements. A peer whose stride is no larger than a
    block's stride here therefore announces that block if it has it.
    """

    def __init__(self, store: DramStore) -> None:
        self._store = store
        self._block_bytes: dict[int, int] = {}  # by index key
        self._bytes_per_key = 0

    def on_changes(self, changes: StoreChanges) -> None:
        """Record the blocks that were added to and removed from the arena."""
        if removed := self._block_bytes.keys() & changes.gone:
            for key in removed:
                del self._block_bytes[key]
            if not self._block_bytes and self._store.stats().blocks_live <= len(changes.dram):
                self._bytes_per_key = 0  # the arena was emptied, so a finer sample misses no older block
        namespaces = set(changes.namespaces)
        if len(changes.dram) > PRESELECT_FROM and (sizes := set(map(self._store.block_bytes, namespaces)) - {0}):
            changes = self._preselect(changes, sizes)
        for namespace in namespaces:
            added = changes.dram.tobytes()
            if len(namespaces) > 1:
                added = pack_keys(compress(changes.dram, map(namespace.__eq__, changes.namespaces)))
            if size := self._store.block_bytes(namespace):
                self._add(added, size)
        while len(self._block_bytes) > SAMPLE_MAX:
            self._thin(min(self._block_bytes.values()))

    def _thin(self, size_min: int) -> None:
        by_size, self._block_bytes = self._by_size(), {}
        self._bytes_per_key = 2 * max(self._bytes_per_key, size_min)
        for size, keys in by_size.items():
            self._add(keys, size)

    def _preselect(self, changes: StoreChanges, sizes: set[int]) -> StoreChanges:
        """Return the changes without most of the added blocks that thinning would remove."""
        while len(changes.dram) > 2 * SAMPLE_MAX * self._stride(min(sizes)):
            self._thin(min(sizes))
        selected = set(unpack_keys(split_sample(changes.dram.tobytes(), self._stride(max(sizes)))[0]))
        flags = bytes(map(selected.__contains__, changes.dram))
        return StoreChanges(
            changes.gone, array("Q", compress(changes.dram, flags)), array("Q", compress(changes.namespaces, flags))
        )

    def weights(self, stride_min: float = 1.0) -> dict[int, float]:
        """Return the sampled index keys that ``stride_min`` also selects, with the bytes that each one stands for."""
        weights: dict[int, float] = {}
        for size, keys in self._by_size().items():
            stride = max(stride_min, self._stride(size))
            weights |= dict.fromkeys(unpack_keys(split_sample(keys, stride)[0]), size * stride)
        return weights

    def _stride(self, size: int) -> float:
        return max(1.0, self._bytes_per_key / size)

    def _add(self, keys: bytes, size: int) -> None:
        if selected := split_sample(keys, self._stride(size))[0]:
            self._block_bytes |= dict.fromkeys(unpack_keys(selected), size)

    def _by_size(self) -> dict[int, bytes]:
        by_size: defaultdict[int, list[int]] = defaultdict(list)
        for key, size in self._block_bytes.items():
            by_size[size].append(key)
        return {size: pack_keys(keys) for size, keys in by_size.items()}
