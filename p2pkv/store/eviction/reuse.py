"""The reuse-aware eviction policy, which evicts the block with the fewest expected hits per second spent in the cache.

A block is useful only while its whole prefix is cached. The policy therefore evicts only leaves (blocks without a
cached successor), so cached prompts shrink from the end. To estimate hit rates, it groups blocks into classes and
records the age at which blocks of each class are reused, including blocks that were already evicted. While LRU would
have had more hits recently, it evicts in LRU order. The implementation is in ``p2pkv/store/core/leaf_policy.hpp`` and
``shadow.hpp``.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from p2pkv._native import LeafPolicy, ShadowCaches
from p2pkv.index.hashing import KEY_BYTES, pack_keys
from p2pkv.store.eviction.policy import Key, Policy
from p2pkv.wire.pool import Usage

KNOWN: Final = 16
"""Size of the eviction policy's key history, as a multiple of the cache's capacity in blocks.

The history includes evicted blocks. Each key takes 30 to 60 bytes.
"""
KNOWN_MIN: Final = 1 << 16
LONG_AGO_S: Final = 1e9
SNAPSHOT_STEP_BYTES: Final = 128 << 10
"""Bytes of a snapshot that are collected at once, in under a millisecond."""


class Snapshot(msgspec.Struct, array_like=True, tag=0):
    """The history of the cached blocks at one time, and the reuse counts."""

    at: float
    runs: bytes
    observations: bytes


class Use(msgspec.Struct, array_like=True, tag=1):
    """A request for a prompt's packed keys, or, with ``usage``, the history that they were given."""

    at: float
    keys: bytes
    usage: list[Usage] | None = None


class Growth(msgspec.Struct, array_like=True, tag=2):
    """Packed keys that a store appended to the block ``last``."""

    at: float
    last: int
    keys: bytes


Change = Use | Growth
History = Snapshot | Change


class LeafLru(Policy):
    """The agent's default policy, ``lru``: evicts the least recently used leaf block.

    Args:
        on_use: callback invoked with each change that :meth:`restore` needs beyond the last :meth:`snapshot`.

    Attributes:
        leaves: the native policy, which also values prompts for moves between nodes.
    """

    def __init__(self, capacity: int, on_use: Callable[[Change], None] | None = None, known_max: int = 0) -> None:
        self._on_use = on_use
        self.leaves = LeafPolicy(known_max or max(KNOWN_MIN, 2 * capacity))
        self.leaves.follow_lru(True)

    def use(self, chain: Sequence[Key], now: float) -> None:
        """Record that a request used the KV blocks of a prompt."""
        self.leaves.use(keys := pack_keys(chain), now)
        if self._on_use is not None:
            self._on_use(Use(now, keys))

    def extend(self, chain: Sequence[Key], first: int, now: float) -> None:
        """Append blocks to a prompt without counting a use of its earlier blocks."""
        # Of two histories, a block keeps the more recent.
        head, tail = (first, 1, first, 0, 0.0, LONG_AGO_S, False), _appended(len(chain) - first)
        self.adopt(chain, [head, tail] if first else [tail], now)

    def grow(self, last: Key, keys: bytes, now: float) -> bool:
        """Append packed keys to the block ``last``. Return False if that takes :meth:`extend` with the whole prompt."""
        grown = self.leaves.grow(last, keys, _appended(len(keys) // KEY_BYTES), now)
        if grown and self._on_use is not None:
            self._on_use(Growth(now, last, keys))
        return grown

    def adopt(self, chain: Sequence[Key], usage: Sequence[Usage], now: float) -> None:
        """Cache a prompt with a given history, which must cover it exactly."""
        self.leaves.adopt(keys := pack_keys(chain), usage, now)
        if self._on_use is not None:
            self._on_use(Use(now, keys, list(usage)))

    def snapshot(self, now: float) -> Iterator[bytes]:
        """Return the MessagePack encoding of a :class:`Snapshot` of this moment, in parts.

        The policy may be used between parts. An empty part follows each step of work that has no output yet.
        """
        self.leaves.begin_snapshot()
        return self._encode_snapshot(now, self.leaves.observations())

    def _encode_snapshot(self, now: float, observations: bytes) -> Iterator[bytes]:
        runs = deque[bytes]()
        while (part := self.leaves.read_snapshot(SNAPSHOT_STEP_BYTES)) is not None:
            runs.append(part)
            yield b""
        # An array of four, the tag, the time, and the header of a binary string.
        yield b"\x94\x00" + msgspec.msgpack.encode(now) + b"\xc6" + sum(map(len, runs)).to_bytes(4, "big")
        while runs:
            yield runs.popleft()
        yield msgspec.msgpack.encode(observations)

    def restore(self, history: Sequence[History], now: float) -> None:
        """Replay a history into a new policy. The history omits evictions, so call ``leaves.reconcile`` next."""
        for each in history:
            at = min(each.at, now)
            if isinstance(each, Snapshot):
                self.leaves.restore(each.runs, each.observations, at)
            elif isinstance(each, Growth):
                self.leaves.grow(each.last, each.keys, _appended(len(each.keys) // KEY_BYTES), at)
            elif each.usage is None:
                self.leaves.use(each.keys, at)
            else:
                self.leaves.adopt(each.keys, each.usage, at)

    def evict(self, count: int, now: float) -> Sequence[Key]:
        """Remove and return up to ``count`` leaf blocks."""
        return array("Q", self.leaves.evict(count, now))


class ReuseAware(LeafLru):
    """The policy ``reuse`` (also named ``ours``): evicts the leaf block least likely to be reused.

    Attributes:
        shadows: the simulated caches that compare the learned order with LRU.
    """

    def __init__(self, capacity: int, on_use: Callable[[Change], None] | None = None) -> None:
        super().__init__(capacity, on_use, known_max := max(KNOWN_MIN, KNOWN * capacity))
        self.shadows = ShadowCaches(capacity, known_max)
        self.leaves.follow_lru(False)

    def use(self, chain: Sequence[Key], now: float) -> None:
        """Record that a request used the KV blocks of a prompt, and choose between the learned order and LRU."""
        super().use(chain, now)
        self.shadows.use(pack_keys(chain), now)
        self.leaves.follow_lru(self.shadows.lead < 0)

    def evict(self, count: int, now: float) -> Sequence[Key]:
        """Remove and return up to ``count`` leaf blocks with the lowest expected hit rate."""
        victims = super().evict(count, now)
        self.shadows.shrink(self.leaves.cached, now)
        return victims


def _appended(blocks: int) -> Usage:
    """Return the history of blocks that a store appends. Generation 0 gives them a class of their own."""
    return blocks, 1, blocks, 0, 0.0, 0.0, False
