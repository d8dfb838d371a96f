"""Tables by index key that are read and written a range of blocks at a time. This module performs no I/O.

Keys are packed (:func:`p2pkv.index.hashing.pack_keys`). A key takes 48 to 96 bytes, and no Python object.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

from p2pkv.index._core import KeyTags
from p2pkv.index.runs import combined

if TYPE_CHECKING:
    from typing_extensions import Buffer

T = TypeVar("T")


class KeyMap(Generic[T]):
    """Maps index keys to values that many keys share. Values are compared by identity. Not thread-safe."""

    def __init__(self) -> None:
        self._tags = KeyTags()
        self._values: dict[int, T] = {}  # by id, which is the tag
        self._counts: dict[int, int] = {}  # the number of keys with each tag

    def __len__(self) -> int:
        return len(self._tags)

    @property
    def value_count(self) -> int:
        """The number of distinct values."""
        return len(self._values)

    def has_value(self, value: T) -> bool:
        """Return whether any key has this value."""
        return id(value) in self._values

    def assign(self, keys: Buffer, value: T) -> None:
        """Set the value of the keys."""
        if replaced := self._tags.assign(keys, tag := id(value)):
            self._values[tag] = value
            self._counts[tag] = self._counts.get(tag, 0) + sum(count for count, _ in replaced)
            self._release(replaced)

    def discard(self, keys: Buffer, value: T | None = None) -> None:
        """Remove the keys, or only those that have a given value."""
        self._release(self._tags.discard(keys, 0 if value is None else id(value)))

    def get(self, key: int) -> T | None:
        """Return the value of one key, if it has any."""
        return self._values.get(self._tags.get(key))

    def has(self, keys: Buffer) -> bytes:
        """Return a byte per key: 1 if it has a value."""
        return self._tags.has(keys)

    def runs(self, keys: Buffer) -> list[tuple[range, T | None]]:
        """Return the indices of each run of keys that have the same value, and that value or None."""
        stop = 0
        return [(range(stop, stop := stop + count), self._values.get(tag)) for count, tag in self._tags.runs(keys)]

    def _release(self, runs: list[tuple[int, int]]) -> None:
        for count, tag in runs:
            if tag:
                self._counts[tag] -= count
                if not self._counts[tag]:
                    del self._counts[tag], self._values[tag]


class RecentKeys(Generic[T]):
    """A :class:`KeyMap` that keeps at least the last ``generation_keys`` keys, and about twice as many at most."""

    def __init__(self, generation_keys: int) -> None:
        self._generation_keys = generation_keys
        self._recent: KeyMap[T] = KeyMap()
        self._older: KeyMap[T] = KeyMap()

    def __bool__(self) -> bool:
        return bool(self._recent or self._older)

    def assign(self, keys: Buffer, value: T) -> None:
        """Set the value of the keys, and forget the older generation if the current one is full."""
        if len(self._recent) >= self._generation_keys:
            self._recent, self._older = KeyMap(), self._recent
        self._recent.assign(keys, value)

    def has(self, keys: Buffer) -> bytes:
        """Return a byte per key: 1 if it has a value."""
        flags = self._recent.has(keys)
        if not self._older or 0 not in flags:
            return flags
        return (int.from_bytes(flags) | int.from_bytes(self._older.has(keys))).to_bytes(len(flags))

    def runs(self, keys: Buffer) -> list[tuple[range, T | None]]:
        """Return the indices of each run of keys that have equal values, and the latest value or None."""
        return latest_runs(self._recent, self._older, keys)


def latest_runs(recent: KeyMap[T], older: KeyMap[T], keys: Buffer) -> list[tuple[range, T | None]]:
    """Return the runs of ``recent``, with the values of ``older`` for the keys that it lacks."""
    runs = recent.runs(keys)
    if not older or all(value is not None for _, value in runs):
        return runs
    return combined(runs, older.runs(keys), lambda new, old: old if new is None else new)
