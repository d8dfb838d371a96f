"""Keeps a bounded sample of the arena's blocks, so that statistics need no scan of the store. Performs no I/O."""

from __future__ import annotations

from typing import Final

from p2pkv._native import group_keys
from p2pkv.index._core import split_sample
from p2pkv.index.hashing import KEY_BYTES, pack_keys, unpack_keys
from p2pkv.store.dram import DramStore, StoreChanges

SAMPLE_MAX: Final = 1_024
"""Maximum number of sampled blocks. Thinning keeps about half, so a fraction has a standard error of about 2 points."""
THIN_FIRST_FROM: Final = 16 * SAMPLE_MAX


class ArenaSample:
    """A sample of the stored blocks, in which a block's chance is proportional to its size.

    Blocks are selected by the rule with which nodes sample their announcements. A peer whose stride is no larger than a
    block's stride here therefore announces that block if it has it.
    """

    def __init__(self, store: DramStore) -> None:
        self._store = store
        self._block_bytes: dict[int, int] = {}  # by index key
        self._bytes_per_key = 0
        self._size_max = 1

    def on_changes(self, changes: StoreChanges) -> None:
        """Record the blocks that were added to and removed from the arena."""
        candidates, _ = split_sample(changes.gone.tobytes(), self._stride(self._size_max))
        if removed := self._block_bytes.keys() & unpack_keys(candidates):
            for key in removed:
                del self._block_bytes[key]
            if not self._block_bytes and self._store.stats().blocks_live <= len(changes.dram):
                self._bytes_per_key = 0  # the arena was emptied, so a finer sample misses no older block
        for namespace, added in group_keys(changes.dram, changes.namespaces).items():
            if size := self._store.block_bytes(namespace):
                while len(added) > KEY_BYTES * THIN_FIRST_FROM * self._stride(size):  # after an adoption
                    self._thin(size)
                self._size_max = max(self._size_max, size)
                self._add(added, size)
        while len(self._block_bytes) > SAMPLE_MAX:
            self._thin(min(self._block_bytes.values()))

    def _thin(self, size_min: int) -> None:
        by_size, self._block_bytes = self._by_size(), {}
        self._bytes_per_key = 2 * max(self._bytes_per_key, size_min)
        for size, keys in by_size.items():
            self._add(keys, size)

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
        return group_keys(pack_keys(self._block_bytes), pack_keys(self._block_bytes.values()))
