"""A bounded table of earlier prompts, searched by the longest shared prefix. This module performs no I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Generic, NamedTuple, TypeVar

from p2pkv.scheduler.requests.outline import Outline

ENTRY_BYTES: Final = 1_024
"""Approximate memory of an entry's Python objects."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Entry(Generic[T]):
    value: T
    anchors: Sequence[int]
    prompt_bytes: int
    memory_bytes: int


class Shared(NamedTuple, Generic[T]):
    """An earlier prompt of ``prompt_bytes``, whose first ``size`` bytes and ``boundaries`` also begin a new prompt."""

    value: T
    prompt_bytes: int
    size: int
    boundaries: int

    @property
    def whole(self) -> bool:
        """Whether the new prompt starts with all of the earlier one."""
        return self.size == self.prompt_bytes


class PrefixTable(Generic[T]):
    """Maps prompts to values, and evicts the least recently used beyond ``capacity_bytes``. Not thread-safe."""

    def __init__(self, capacity_bytes: int) -> None:
        self._free_bytes = capacity_bytes
        self._entries: OrderedDict[int, _Entry[T]] = OrderedDict()  # by the digest of the whole prompt
        self._by_anchor: dict[int, _Entry[T]] = {}

    def add(self, outline: Outline, value: T, value_bytes: int = 0) -> None:
        """Store or replace the value for a prompt."""
        *earlier, digest = outline.anchors
        self._remove(digest)
        self._entries[digest] = entry = _Entry(value, outline.anchors, outline.size, ENTRY_BYTES + value_bytes)
        self._by_anchor.update(dict.fromkeys(earlier, entry))
        self._free_bytes -= entry.memory_bytes
        while self._free_bytes < 0:
            self._remove(next(iter(self._entries)))

    def longest(self, outline: Outline, usable: Callable[[T], bool] = lambda _: True) -> Shared[T] | None:
        """Return the usable entry that shares the longest prefix with a prompt, or None."""
        for at in reversed(range(len(outline.digests))):
            entry = self._entries.get(outline.digests[at]) or self._by_anchor.get(outline.digests[at])
            if entry is not None and usable(entry.value):
                digest, size = entry.anchors[-1], entry.prompt_bytes
                self._entries.move_to_end(digest)
                shared = size if outline.extends(at, digest, size) else outline.sizes[at]
                return Shared(entry.value, size, shared, at + 1)
        return None

    def _remove(self, digest: int) -> None:
        if (entry := self._entries.pop(digest, None)) is not None:
            self._free_bytes += entry.memory_bytes
            for anchor in entry.anchors:
                if self._by_anchor.get(anchor) is entry:
                    del self._by_anchor[anchor]
