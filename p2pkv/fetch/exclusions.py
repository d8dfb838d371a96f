"""Temporarily avoids requesting a KV block from a peer after the peer's copy has failed checksum verification.

The receiving node reports the block to the peer (the SUSPECT message in docs/protocol.md), and the peer verifies its
copy. A corrupt copy is dropped and removed from the block index. If the copy is intact, the data was corrupted in
transit and the block may be requested from the peer again.

Does no I/O and is not thread-safe. ``now`` is monotonic time in seconds.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

from p2pkv.ranges import Ranges

TTL_S: Final = 60.0
BLOCKS_MAX: Final = 4_096


class Exclusions:
    """The (node, block) pairs that an agent currently avoids because of checksum failures."""

    def __init__(self) -> None:
        self._until: OrderedDict[tuple[int, int, bytes], float] = OrderedDict()  # the oldest first
        self._keys: dict[tuple[int, int], set[bytes]] = {}  # the same entries, by node and namespace

    def __len__(self) -> int:
        return len(self._until)

    def add(self, node: int, namespace: int, key: bytes, now: float) -> None:
        """Temporarily exclude a node as a source of the given KV block. If the table of exclusions is full, the oldest
        exclusion is dropped.
        """
        self.lift(node, namespace, key)
        if len(self._until) >= BLOCKS_MAX:
            self.lift(*next(iter(self._until)))
        self._until[node, namespace, key] = now + TTL_S
        self._keys.setdefault((node, namespace), set()).add(key)

    def among(self, node: int, namespace: int, hashes: Sequence[bytes]) -> Ranges:
        """Return the indices of the blocks for which the node is excluded."""
        keys = self._keys.get((node, namespace))
        return Ranges.where(bytes(map(keys.__contains__, hashes)) if keys else b"")

    def lift(self, node: int, namespace: int, key: bytes) -> None:
        """Allow the node as a source of this block again. Does nothing if it was not excluded."""
        if self._until.pop((node, namespace, key), None) is not None:
            self._keys[node, namespace].remove(key)
            if not self._keys[node, namespace]:
                del self._keys[node, namespace]

    def expire(self, now: float) -> None:
        """Remove expired entries from the table of (node, block) pairs that are avoided after checksum failures."""
        while self._until and next(iter(self._until.values())) <= now:
            self.lift(*next(iter(self._until)))
