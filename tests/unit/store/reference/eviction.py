"""Eviction policies of the reference store: least recently used, and none."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator
from typing import Generic, TypeVar

T = TypeVar("T")


class EvictionPolicy(ABC, Generic[T]):
    """Orders the LIVE blocks of one slot size for eviction. The store, not the policy, removes victims.

    Not thread-safe, and no method may block. All methods but ``check_integrity`` are amortized O(1).
    """

    @abstractmethod
    def insert(self, block: T) -> None:
        """Add a newly committed block."""

    @abstractmethod
    def access(self, block: T) -> None:
        """Record a use of a block."""

    @abstractmethod
    def remove(self, block: T) -> None:
        """Remove a block that is being evicted or deleted."""

    @abstractmethod
    def victims(self, held: Callable[[T], bool]) -> Iterator[T]:
        """Yield the blocks that are not held, in eviction order.

        Any other call on the policy ends the iteration: take what is needed, drop the iterator, then evict.
        """

    def victim(self, held: Callable[[T], bool]) -> T | None:
        """Return the first of ``victims``, or None. Every eviction calls this, so policies may optimize it."""
        return next(self.victims(held), None)

    @abstractmethod
    def check_integrity(self, live: Collection[T]) -> None:
        """Raise AssertionError unless the policy could offer exactly these blocks. For tests."""


class Lru(EvictionPolicy[T]):
    """Evicts the least recently used block first.

    A leased block found at the cold end is being read, so it moves to the hot end. A long lease on many cold blocks is
    therefore scanned once per pass through the list, not once per eviction.
    """

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: OrderedDict[T, None] = OrderedDict()

    def insert(self, block: T) -> None:
        self._order[block] = None

    def access(self, block: T) -> None:
        self._order.move_to_end(block)

    def remove(self, block: T) -> None:
        del self._order[block]

    def victims(self, held: Callable[[T], bool]) -> Iterator[T]:
        in_use: list[T] = []
        try:
            for block in self._order:
                if held(block):
                    in_use.append(block)
                else:
                    yield block
        finally:
            # Runs when the caller drops the iterator, which is before it may change the policy.
            for block in in_use:
                self._order.move_to_end(block)

    def victim(self, held: Callable[[T], bool]) -> T | None:
        order = self._order
        for _ in range(len(order)):
            block = next(iter(order))
            if not held(block):
                return block
            order.move_to_end(block)
        return None

    def check_integrity(self, live: Collection[T]) -> None:
        if len(self._order) != len(live) or any(block not in self._order for block in live):
            raise AssertionError(f"LRU tracks {len(self._order)} blocks, {len(live)} are live, or not the same ones")


class NoEviction(Lru[T]):
    """Tracks the LRU order but offers no victims, so a full store returns NO_SPACE."""

    __slots__ = ()

    def victim(self, held: Callable[[T], bool]) -> T | None:
        return None
