"""Decides for how long a peer keeps a prefix that this node is about to load. This module performs no I/O.

Asking the peer to keep the prompt would count as a use there, and so prolong a duplicate.

The protection gains 2.6 points of hit rate if a partial load is useless, as with recurrent state, and otherwise 0.5
(agentic trace at four times its speed, loads that wait for a second on average).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.store.dram import DramStore

PROTECT_ARENA_S: Final = 8.0
"""Time in which lookups may protect one arena of blocks, a quarter at once. More would crowd out new blocks."""
PROTECT_MS: Final = 100
LATE_LOAD_S: Final = 0.02
LATE_PROTECT_MS: Final = 2_000
"""Time for which a looked-up prefix waits for its load. A busy engine takes a few steps."""


class Protection(NamedTuple):
    """A prefix that a peer evicts last for ``ttl_ms``, and for ``late_ttl_ms`` if its load is late."""

    holder: int
    keys: bytes
    is_loading: Callable[[], bool]
    ttl_ms: int = PROTECT_MS
    late_after_s: float = LATE_LOAD_S
    late_ttl_ms: int = LATE_PROTECT_MS


class LoadProtection:
    """Limits the rate at which this node's lookups protect peers' blocks."""

    def __init__(self, store: DramStore) -> None:
        self._store = store
        self._due_at = 0.0

    def request(self, holder: int, prefix: Chain, capacity: int, now: float) -> Protection | None:
        """Return the protection of a prefix, or None if the arena has it or the limit is reached.

        Args:
            capacity: the number of such blocks that fit into the arena.
        """
        due_at = max(now, self._due_at) + PROTECT_ARENA_S * len(prefix) / max(1, capacity)
        if due_at - now > PROTECT_ARENA_S / 4:
            return None
        first_missing = self._store.present(prefix.namespace, prefix.hashes).find(0)
        if first_missing < 0:
            return None
        self._due_at = due_at

        def is_loading() -> bool:
            return 1 in self._store.present(prefix.namespace, [prefix.hashes[first_missing]])

        return Protection(holder, prefix.keys, is_loading)
