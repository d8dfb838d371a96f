"""The reference model of the slot allocator. It only computes offsets and never accesses memory.

The arena is divided into *units* of ``extent_bytes``. An *extent* is a run of adjacent units that holds slots of one
size, shared by all layouts with that slot size. When its last slot is freed, an extent returns to the pool, where any
size may take it. (This is the slab allocator of Bonwick 1994, with pages that move between classes as in memcached.)

Invariants:

1. Allocated slots never overlap. A slot lies within one extent, and an extent within the arena.
2. Slots are reused while cache-warm: within an extent, the most recently freed first and never-used ones last.
3. A single counter numbers every ``take``, so a slot's generation increases at each reuse, across size changes too.

Memory: 8 bytes per slot that was ever used since its extent was assigned, 40 more while it is free.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Final, Generic, TypeVar

from p2pkv.errors import InvalidArgument, LocalProtocolError, OutOfSpace
from p2pkv.store.base import PAGE_BYTES

T = TypeVar("T")

UNITS_TRIED: Final = 16
"""How many extent lengths above the shortest possible one are compared for a slot size that packs badly into units."""
COST_PER_UNIT: Final = 1 / 128
"""An extent is one unit longer only if that saves this share of it."""
COST_PER_UNIT_OF_LARGE_SLOTS: Final = 1 / 256
"""The same for slots of more than half a unit."""
COST_OF_ARENA: Final = 1 / 4
"""In an arena of few units, an extent that takes all of them must save this share."""
UNITS_SEARCHED: Final = 8
"""How many units above the preferred length are compared for a run of whole extents."""
LONGEST_ONE_IN: Final = 16
"""To save a slot, an extent may take one in this many of the arena's units."""


class _Extent(Generic[T]):
    """A run of units holding slots of one size. A None occupant is a free slot; later slots were never used."""

    __slots__ = ("base", "free", "occupants", "slot_bytes", "slots", "unit", "units")

    def __init__(self, unit: int, units: int, extent_bytes: int, slot_bytes: int) -> None:
        self.unit = unit
        self.units = units
        self.base = unit * extent_bytes
        self.slot_bytes = slot_bytes
        self.slots = units * extent_bytes // slot_bytes
        self.free: list[int] = []
        self.occupants: list[T | None] = []


class _SlotSize(Generic[T]):
    """A slot size, with its preferred extent length and its extents that have a free slot (the last is used first)."""

    __slots__ = ("partial", "units", "units_min")

    def __init__(self, units: int, units_min: int) -> None:
        self.units = units
        self.units_min = units_min
        self.partial: dict[_Extent[T], None] = {}


class SlotAllocator(Generic[T]):
    """Allocates an arena's slots, which are identified by byte offset. Not thread-safe.

    Args:
        capacity_bytes: size of the arena; what remains beyond whole units is never used.
        extent_bytes: the unit in which memory moves between slot sizes; a multiple of 4096.
    """

    __slots__ = (
        "_by_unit",
        "_pool",
        "_pool_units",
        "_sizes",
        "extent_bytes",
        "free_slot_bytes",
        "generation",
        "units",
    )

    def __init__(self, capacity_bytes: int, extent_bytes: int) -> None:
        if extent_bytes < PAGE_BYTES or extent_bytes % PAGE_BYTES:
            raise InvalidArgument("extent_bytes must be a positive multiple of 4096", extent_bytes=extent_bytes)
        if capacity_bytes < extent_bytes:
            raise InvalidArgument(
                "the arena is smaller than one extent", capacity_bytes=capacity_bytes, extent_bytes=extent_bytes
            )
        self.extent_bytes = extent_bytes
        self.units = capacity_bytes // extent_bytes
        self.generation = 0
        """Generation of the slot that was taken last."""
        self.free_slot_bytes = 0
        """Bytes of free slots in extents that are assigned to a size."""
        self._by_unit: list[_Extent[T] | None] = [None] * self.units
        self._pool = bytearray(b"\x01") * self.units  # 1 = belongs to no size; bytes, so that runs are found by memmem
        self._pool_units = self.units
        self._sizes: dict[int, _SlotSize[T]] = {}

    @property
    def pool_bytes(self) -> int:
        """Bytes that are assigned to no slot size."""
        return self._pool_units * self.extent_bytes

    def open(self, slot_bytes: int) -> None:
        """Prepare for slots of this size (idempotent). Takes no memory yet.

        Raises:
            InvalidArgument: not a positive multiple of 4096.
            OutOfSpace: one such slot is larger than the whole arena.
        """
        if slot_bytes in self._sizes:
            return
        if slot_bytes < PAGE_BYTES or slot_bytes % PAGE_BYTES:
            raise InvalidArgument("slot_bytes must be a positive multiple of 4096", slot_bytes=slot_bytes)
        units_min = -(-slot_bytes // self.extent_bytes)
        if units_min > self.units:
            raise OutOfSpace(
                "a block of this layout does not fit into the arena",
                hint="Give the agent a larger arena, or the engine smaller blocks",
                slot_bytes=slot_bytes,
                arena_bytes=self.units * self.extent_bytes,
            )
        choices = range(units_min, min(units_min + UNITS_TRIED, self.units + 1))
        units = min(choices, key=lambda each: self._cost(each, slot_bytes))
        self._sizes[slot_bytes] = _SlotSize(units, units_min)

    def take(self, slot_bytes: int, occupant: T) -> int | None:
        """Allocate a slot for ``occupant``. Return its offset, or None if no slot is free.

        Its generation is in :attr:`generation`. The size must have been opened.
        """
        size = self._sizes[slot_bytes]
        partial = size.partial
        if partial:
            extent = next(reversed(partial))
        else:
            assigned = self._assign(slot_bytes, size)
            if assigned is None:
                return None
            extent = assigned
        if extent.free:
            index = extent.free.pop()
            extent.occupants[index] = occupant
        else:
            index = len(extent.occupants)
            extent.occupants.append(occupant)
        if not extent.free and len(extent.occupants) == extent.slots:
            del partial[extent]
        self.free_slot_bytes -= slot_bytes
        self.generation += 1
        return extent.base + index * slot_bytes

    def free(self, offset: int) -> None:
        """Free an allocated slot. Nothing may write to it afterwards.

        Raises:
            LocalProtocolError: no taken slot begins there (a double free).
        """
        unit = offset // self.extent_bytes
        extent = self._by_unit[unit] if 0 <= unit < self.units else None
        if extent is None:
            raise LocalProtocolError("freed a slot of an extent that is not in use", offset=offset)
        index, inside = divmod(offset - extent.base, extent.slot_bytes)
        occupants, free = extent.occupants, extent.free
        if inside or index >= len(occupants) or occupants[index] is None:
            raise LocalProtocolError("freed a slot that is not taken", offset=offset)
        occupants[index] = None
        free.append(index)
        self.free_slot_bytes += extent.slot_bytes
        partial = self._sizes[extent.slot_bytes].partial
        if len(free) == len(occupants):
            partial.pop(extent, None)
            self._unassign(extent)
        else:
            partial[extent] = None  # an extent that was full goes last, so that this warm slot is the next to be taken

    def window(self, offset: int, slot_bytes: int, may_evict: Callable[[T], bool]) -> list[T]:
        """Return the occupants of the best run of whole extents around ``offset`` for slots of ``slot_bytes``, if any.

        Once they are freed, ``take`` succeeds.
        """
        size = self._sizes[slot_bytes]

        def span(unit: int) -> tuple[int, int]:
            extent = self._by_unit[unit]
            return (unit, unit + 1) if extent is None else (extent.unit, extent.unit + extent.units)

        def is_available(unit: int) -> bool:
            return 0 <= unit < self.units and all(map(may_evict, self._occupants(unit, unit + 1)))

        def rank(run: tuple[int, int]) -> tuple[float, int]:
            return self._cost(run[1] - run[0], slot_bytes), run[0] % size.units

        first, end = span(offset // self.extent_bytes)
        if not is_available(first):
            return []
        reach = 1 if size.units == 1 else size.units + UNITS_SEARCHED
        firsts = [first]
        while end - firsts[-1] < reach and is_available(firsts[-1] - 1):
            firsts.append(span(firsts[-1] - 1)[0])
        ends = [end]
        while ends[-1] - first < reach and is_available(ends[-1]):
            ends.append(span(ends[-1])[1])
        runs = [run for run in itertools.product(firsts, ends) if run[1] - run[0] >= size.units_min]
        return list(self._occupants(*min(runs, key=rank))) if runs else []

    def _cost(self, units: int, slot_bytes: int) -> float:
        extent_bytes = units * self.extent_bytes
        units_min = -(-slot_bytes // self.extent_bytes)
        is_large = 2 * slot_bytes > self.extent_bytes
        cost_per_unit = max(COST_PER_UNIT_OF_LARGE_SLOTS if is_large else COST_PER_UNIT, COST_OF_ARENA / self.units)
        return extent_bytes % slot_bytes / extent_bytes + cost_per_unit * (units - units_min)

    def _units_to_assign(self, available: int, slot_bytes: int) -> int:
        """Return how many adjacent pool units an extent takes. If possible, the last few lose no slot."""
        preferred = self._sizes[slot_bytes].units
        if preferred == 1 or available >= preferred + UNITS_TRIED:
            return preferred
        slots = [units * self.extent_bytes // slot_bytes for units in range(available + 1)]
        shortest = min(preferred, available)
        longest = min(available, max(2 * preferred - 1, self.units // LONGEST_ONE_IN))
        lengths = range(shortest, longest + 1)
        return next((each for each in lengths if slots[each] + slots[available - each] == slots[available]), shortest)

    def occupants(self) -> Iterator[T]:
        """Yield all occupants in offset order."""
        return self._occupants(0, self.units)

    def _occupants(self, first: int, end: int) -> Iterator[T]:
        unit = first
        while unit < end:
            extent = self._by_unit[unit]
            if extent is None:
                unit += 1
                continue
            yield from (each for each in extent.occupants if each is not None)
            unit = extent.unit + extent.units

    def _assign(self, slot_bytes: int, size: _SlotSize[T]) -> _Extent[T] | None:
        """Assign a run of free units to this size. If the pool is fragmented, it may be shorter than preferred."""
        if self._pool_units < size.units_min:
            return None  # the common case in a full arena
        for units in range(size.units, size.units_min - 1, -1):
            at = self._pool.find(b"\x01" * units)
            if at >= 0:
                break
        else:
            return None
        end = (self._pool + b"\x00").find(0, at)
        units = self._units_to_assign(end - at, slot_bytes)
        extent: _Extent[T] = _Extent(at, units, self.extent_bytes, slot_bytes)
        self._pool[at : at + units] = bytes(units)
        self._pool_units -= units
        self._by_unit[at : at + units] = [extent] * units
        self.free_slot_bytes += extent.slots * slot_bytes
        size.partial[extent] = None
        return extent

    def _unassign(self, extent: _Extent[T]) -> None:
        self._pool[extent.unit : extent.unit + extent.units] = b"\x01" * extent.units
        self._pool_units += extent.units
        self._by_unit[extent.unit : extent.unit + extent.units] = [None] * extent.units
        self.free_slot_bytes -= extent.slots * extent.slot_bytes

    def check_integrity(self) -> None:
        """Raise AssertionError unless the rules at the top hold and all counts add up. For tests."""
        unit, free_slot_bytes = 0, 0
        partial: dict[int, set[_Extent[T]]] = {slot_bytes: set() for slot_bytes in self._sizes}
        while unit < self.units:
            extent = self._by_unit[unit]
            _require(self._pool[unit] == (extent is None), f"unit {unit} is assigned and in the pool, or neither")
            if extent is None:
                unit += 1
                continue
            run = self._by_unit[extent.unit : extent.unit + extent.units]
            _require(extent.unit == unit and run == [extent] * extent.units, f"extents overlap at unit {unit}")
            _require(not any(self._pool[unit : unit + extent.units]), f"extent at unit {unit} is partly in the pool")
            _require(extent.slots * extent.slot_bytes <= extent.units * self.extent_bytes, "slots exceed their extent")
            _require(len(extent.occupants) <= extent.slots, "an extent has more slots than fit")
            vacant = [index for index, occupant in enumerate(extent.occupants) if occupant is None]
            _require(sorted(extent.free) == vacant, f"free list of extent at unit {unit} is not its free slots")
            _require(len(vacant) < len(extent.occupants), f"extent at unit {unit} is empty but not in the pool")
            free = extent.slots - len(extent.occupants) + len(vacant)
            free_slot_bytes += free * extent.slot_bytes
            if free:
                partial[extent.slot_bytes].add(extent)
            unit += extent.units
        _require(self._pool_units == self._pool.count(1), "the pool does not add up")
        _require(free_slot_bytes == self.free_slot_bytes, "free slots do not add up")
        _require(partial == {n: set(size.partial) for n, size in self._sizes.items()}, "free slots cannot be found")


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise AssertionError(message)
