"""Which blocks this node tells the cell to be in shared storage: what it wrote lately, or all that it found there.

The cell's keeper looks at the whole storage now and then, and tells of all of it. The others tell of what they wrote
until the keeper has surely seen it.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from p2pkv.index.hashing import pack_keys, unpack_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.shared.listing import index_of, without
from p2pkv.types import Tier

TOLD_AT_ONCE: Final = 5_000
"""Keys per call: some milliseconds of the event loop."""
_SELF: Final = 0


class Compared(NamedTuple):
    """What was found, against what was told."""

    found: PrefixIndex
    gone: array[int]
    came: array[int]


class SharedClaims:
    """On the event loop's thread, but for :meth:`wrote`, :meth:`deleted` and :meth:`compare`."""

    def __init__(self) -> None:
        self._told = PrefixIndex(max_nodes=1)
        self._news: deque[tuple[bytes, Tier]] = deque()  # packed keys that were written (SHARED) or deleted (GONE)
        self._since: set[int] = set()  # written since `begin`
        self._gone = array("Q")  # these two are in no order: `_told` decides when a key is taken
        self._came = array("Q")

    def has(self, keys: bytes) -> Sequence[int]:
        """For each packed key whether this node tells of it."""
        return self._told.contains_any(keys)

    def wrote(self, keys: bytes) -> None:
        """These are there from now on. On any thread."""
        self._news.append((keys, Tier.SHARED))

    def deleted(self, keys: bytes) -> None:
        """These are not there any more. On any thread."""
        self._news.append((keys, Tier.GONE))

    def take_changes(self) -> tuple[list[int], list[int]]:
        """Keys of which it is told no more, and that are new, since the last call; of many a few."""
        if not self.waiting:
            return [], []
        for _ in range(min(len(self._news), TOLD_AT_ONCE)):
            packed, tier = self._news.popleft()
            keys = unpack_keys(packed).tolist()
            self._told.apply(_SELF, packed, tier)
            if tier == Tier.GONE:
                self._since.difference_update(keys)
                self._gone.extend(keys)
            else:
                self._since.update(keys)
                self._came.extend(keys)
        gone, came = _pop_some(self._gone), _pop_some(self._came)
        return (
            [key for key, told in zip(gone, self._told.contains_any(gone), strict=True) if not told],
            [key for key, told in zip(came, self._told.contains_any(came), strict=True) if told],
        )

    @property
    def waiting(self) -> bool:
        """There is more to take."""
        return bool(self._news or self._gone or self._came)

    def begin(self) -> set[int]:
        """From now on the whole storage is looked at; returns what was written since the last time."""
        since, self._since = self._since, set()
        return since

    def compare(self, found: bytes) -> Compared:
        """What was found, packed, against what is told. In a thread."""
        there, told = array("Q", found), array("Q", b"".join(keys for _, keys in self._told.snapshot(_SELF)))
        index = index_of(there)
        return Compared(index, without(told, index), without(there, self._told))

    def adopt(self, compared: Compared) -> None:
        """Tell of what was found from now on, and of what was written since :meth:`begin`."""
        self._told = compared.found
        if self._since:
            self._told.apply(_SELF, pack_keys(self._since), Tier.SHARED)
        self._gone.extend(compared.gone)
        self._came.extend(compared.came)


def _pop_some(keys: array[int]) -> array[int]:
    some = keys[-TOLD_AT_ONCE:]
    del keys[-TOLD_AT_ONCE:]
    return some
