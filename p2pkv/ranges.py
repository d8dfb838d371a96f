"""Sets of block positions, and runs in per-block results. This module performs no I/O.

A prompt has thousands of blocks, but neighboring blocks almost always share their fate. These operations run Python
code once per run of consecutive positions, and visit single blocks only in C.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import chain
from typing import Final, TypeVar, overload

T = TypeVar("T")

_ONES: Final = re.compile("1+")


@cache
def _repeats(value: int) -> re.Pattern[bytes]:
    return re.compile(re.escape(bytes([value])) + b"+")


@cache
def _digits(value: int) -> bytes:
    return b"0" * value + b"1" + b"0" * (255 - value)


def equal_runs(values: bytes | bytearray) -> Iterator[tuple[range, int]]:
    """Yield the indices and the value of each run of equal bytes."""
    start = 0
    while start < len(values) and (run := _repeats(values[start]).match(values, start)):
        yield range(start, run.end()), values[start]
        start = run.end()


class Ranges(Sequence[int]):
    """An immutable set of block positions, which is also their ascending sequence.

    It supports ``|``, ``&``, ``-``, ``len`` and slicing. Iterating visits every block, so prefer :attr:`runs`. The set
    is a bit mask: its size follows the largest position, whatever the fragmentation.
    """

    __slots__ = ("_mask", "_runs")

    def __init__(self, mask: int = 0, runs: tuple[range, ...] | None = None) -> None:
        """Create the empty set. The arguments are internal: use :meth:`of`, :meth:`span` or :meth:`where`."""
        self._mask = mask
        self._runs = runs

    @staticmethod
    def span(start: int, stop: int) -> Ranges:
        """Return the positions from ``start`` up to, but excluding, ``stop``."""
        return Ranges((1 << stop) - (1 << start), (range(start, stop),)) if start < stop else EMPTY

    @staticmethod
    def of(positions: Iterable[int]) -> Ranges:
        """Return a set of the positions. Anything but a ``range`` or a ``Ranges`` is read block by block."""
        if type(positions) is Ranges:
            return positions
        if type(positions) is range and positions.step == 1:
            return Ranges.span(positions.start, positions.stop)
        return Ranges.join(range(position, position + 1) for position in positions)

    @staticmethod
    def join(runs: Iterable[range]) -> Ranges:
        """Return the union of ranges with step 1, which may overlap and come in any order."""
        mask = 0
        for run in runs:
            mask |= (1 << len(run)) - 1 << run.start
        return Ranges(mask)

    @staticmethod
    def where(values: bytes | bytearray, value: int = 1) -> Ranges:
        """Return the indices at which ``values`` has ``value``."""
        start, stop = values.find(value), values.rfind(value) + 1
        if start < 0:
            return EMPTY
        if values.startswith(bytes([value]) * (stop - start), start):
            return Ranges.span(start, stop)
        return Ranges(int(values[start:stop].translate(_digits(value))[::-1], 2) << start)

    @property
    def runs(self) -> tuple[range, ...]:
        """The maximal runs of consecutive positions, in ascending order."""
        if self._runs is None:
            start, stop = self.start, self.stop
            if len(self) == stop - start:
                self._runs = (range(start, stop),) if stop else ()
            else:
                self._runs = tuple([range(*run.span()) for run in _ONES.finditer(bin(self._mask)[:1:-1])])
        return self._runs

    @property
    def start(self) -> int:
        """The first position, or 0 if the set is empty."""
        return (self._mask ^ self._mask - 1).bit_length() - 1

    @property
    def stop(self) -> int:
        """The position after the last, or 0 if the set is empty."""
        return self._mask.bit_length()

    def shift(self, by: int) -> Ranges:
        """Add ``by`` to every position, and drop those that become negative."""
        if not by:
            return self
        return Ranges(self._mask << by if by >= 0 else self._mask >> -by)

    def at(self, indices: Ranges) -> Ranges:
        """Return ``self[i]`` for each ``i`` in ``indices``. This maps results for :meth:`pick` back to positions."""
        if not indices._mask:
            return EMPTY
        count = self._mask.bit_count()
        if indices._mask.bit_length() > count:
            raise IndexError("position index out of range")
        if indices._mask.bit_count() == count:
            return self
        mask, rest = 0, indices._mask
        for run in self.runs:
            mask |= (rest & (1 << len(run)) - 1) << run.start
            if not (rest := rest >> len(run)):
                break
        return Ranges(mask)

    def having(self, values: bytes | bytearray, value: int = 1) -> Ranges:
        """Return the positions whose byte is ``value``. ``values`` has one byte for each position in this set."""
        return self.at(Ranges.where(values, value))

    def split(self, values: bytes | bytearray) -> Iterator[tuple[Ranges, int]]:
        """Yield the result of :meth:`having`, and the value, for each distinct byte in order of first appearance."""
        if values and values == values[:1] * len(self):
            yield self, values[0]
            return
        rest = bytes(values)
        while rest:
            yield self.having(values, rest[0]), rest[0]
            rest = rest.translate(None, rest[:1])

    def pick(self, items: Sequence[T]) -> Sequence[T]:
        """Return the items at these positions. The result may be ``items`` itself."""
        runs = self.runs
        if len(runs) == 1:
            return items if runs[0] == range(len(items)) else items[runs[0].start : runs[0].stop]
        picked: list[T] = []
        for run in runs:
            picked += items[run.start : run.stop]
        return picked

    def pick_bytes(self, packed: bytes | bytearray | memoryview, width: int = 1) -> bytes:
        """Return the concatenated records at these positions. Each record of ``packed`` has ``width`` items."""
        return b"".join([packed[run.start * width : run.stop * width] for run in self.runs])

    def pick_words(self, words: array[int]) -> array[int]:
        """Return the numbers at these positions. An empty array gives an empty array."""
        return array(words.typecode, self.pick_bytes(memoryview(words)))

    def fill(self, values: bytearray, value: int) -> None:
        """Set the bytes at these positions to ``value``."""
        for run in self.runs:
            values[run.start : run.stop] = bytes([value]) * len(run)

    def flags(self, length: int) -> bytes:
        """Return ``length`` bytes: 1 at these positions, and 0 elsewhere. Reverses :meth:`where`."""
        self.fill(flags := bytearray(length), 1)
        return bytes(flags)

    def scatter(self, target: bytearray, packed: bytes | bytearray, width: int = 1) -> None:
        """Write one record of ``packed`` to each of these positions of ``target``. Reverses :meth:`pick_bytes`."""
        view, offset = memoryview(target), 0  # a view raises an error where a bytearray would change its length
        for run in self.runs:
            view[run.start * width : run.stop * width] = packed[offset : offset + len(run) * width]
            offset += len(run) * width

    def __or__(self, other: Ranges) -> Ranges:
        return self._or_operand(self._mask | other._mask, other)

    def __and__(self, other: Ranges) -> Ranges:
        return self._or_operand(self._mask & other._mask, other)

    def __sub__(self, other: Ranges) -> Ranges:
        return self._or_operand(self._mask ^ self._mask & other._mask, EMPTY)

    def _or_operand(self, mask: int, other: Ranges) -> Ranges:
        """Return a set for a mask, reusing an equal operand and its cached runs."""
        return self if mask == self._mask else other if mask == other._mask else Ranges(mask) if mask else EMPTY

    def __bool__(self) -> bool:
        return self._mask != 0

    def __len__(self) -> int:
        return self._mask.bit_count()

    def __contains__(self, position: object) -> bool:
        return isinstance(position, int) and position >= 0 and bool(self._mask >> position & 1)

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self.runs)

    @overload
    def __getitem__(self, index: int) -> int: ...
    @overload
    def __getitem__(self, index: slice) -> Ranges: ...
    def __getitem__(self, index: int | slice) -> int | Ranges:
        whole = range(self._mask.bit_count())
        if isinstance(index, slice):
            return self if whole[index] == whole else self.at(Ranges.of(whole[index]))
        return self.at(Ranges(1 << whole[index])).start

    def __eq__(self, other: object) -> bool:
        return type(other) is Ranges and self._mask == other._mask

    def __hash__(self) -> int:
        return hash(self._mask)

    def __repr__(self) -> str:
        return f"Ranges({', '.join(f'{run.start}:{run.stop}' for run in self.runs)})"


EMPTY: Final = Ranges(0, ())
