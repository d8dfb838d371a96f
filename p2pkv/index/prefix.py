"""The prefix index: for a chain of blocks, which nodes hold how much of it, and in which tier.

A thin typed face of the C++ core. Exact, holes included, and a *hint*: the owner's answer to a pin is the truth.

Words: a **chain** is the index keys of a prompt's blocks, in order. A node's **depth** is the length of the contiguous
run of the chain, from its beginning, that the node holds (in any tier): the first hole ends it. A **slot** is the small
integer by which the index knows a node; who hands out slots maps them to node ids, and may give a slot to another node
after :meth:`PrefixIndex.remove_node`.

Threads: readers run beside each other and beside a writer (the GIL is released); writers wait for each other. A reader
can see part of a batch that is being written.
"""

from __future__ import annotations

import functools
import itertools
import struct
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from p2pkv.index import _core
from p2pkv.types import Tier

if TYPE_CHECKING:
    from typing_extensions import Buffer

NODES_MAX: Final = 65_536
"""Slots of one index: 60 times a full cell. Bounds what a wrong slot number can make us allocate (1.5 MiB)."""

ENTRIES_MAX: Final = 1 << 28
"""(node, key) entries of one index: 10,000 nodes at 25,000 blocks each. A bound on memory, not a size to plan with."""

HOLDERS_MAX: Final = 16
"""Owners per key that :meth:`PrefixIndex.holders` gives by default: more than a pull is ever split over."""

_TIERS: Final = tuple(Tier)

T = TypeVar("T")
_ROW_WORDS: Final = 8
_WORD_BYTES: Final = 4
_OFFSETS: Final = struct.Struct("<II")
_ROW_BYTES: Final = _WORD_BYTES * _ROW_WORDS


class NodeMatch(NamedTuple):
    """What one node holds of a chain. Counts are blocks; positions count from 0.

    ``by_tier`` splits the prefix by where each block lies (its cheapest tier there): index 0 = HBM, 1 = DRAM,
    2 = SSD, 3 = SHARED; the four add up to ``depth``. ``held`` and ``resume`` say what lies behind the first hole, when
    that was asked for (``beyond=True``): ``held`` is the number of all positions that the node holds, ``resume`` the
    first one after the hole that it holds again, or the length of the chain. Otherwise they are ``depth`` and that
    length.
    """

    node: int
    depth: int
    by_tier: tuple[int, int, int, int]
    held: int
    resume: int


class Match:
    """The nodes that hold something of a chain, deepest first, then by slot. Rows are built when looked at.

    Owns its bytes; immutable; equal when the rows are.
    """

    __slots__ = ("chain", "packed")

    def __init__(self, packed: bytes, chain: int) -> None:
        self.packed = packed
        """Rows of eight little-endian u32: node, depth, blocks in HBM, DRAM, SSD, SHARED, held, resume."""
        self.chain = chain
        """Length of the chain that was asked for."""

    @property
    def _words(self) -> memoryview[int]:
        return memoryview(self.packed).cast("I")

    def __len__(self) -> int:
        return len(self.packed) // _ROW_BYTES

    def __getitem__(self, i: int) -> NodeMatch:
        n = len(self)
        if not -n <= i < n:
            raise IndexError(i)
        at = i % n * _ROW_WORDS
        node, depth, hbm, dram, ssd, shared, held, resume = self._words[at : at + _ROW_WORDS]
        return NodeMatch(node, depth, (hbm, dram, ssd, shared), held, resume)

    def __iter__(self) -> Iterator[NodeMatch]:
        return (self[i] for i in range(len(self)))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Match):
            return NotImplemented
        return self.packed == other.packed and self.chain == other.chain

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Match(chain={self.chain}, {list(self)})"

    @property
    def depth(self) -> int:
        """Depth of the deepest node; 0 when no node holds the first block."""
        return self._words[1] if self.packed else 0


class Holder(NamedTuple):
    """A node that holds a block, and the tier it holds it in."""

    node: int
    tier: Tier


@functools.lru_cache(maxsize=1024)
def _holders(entries: bytes) -> tuple[Holder, ...]:
    return tuple([Holder(entry >> 8, _TIERS[entry & 0xFF]) for entry in memoryview(entries).cast("I")])


class Holders:
    """For each key of a chain, in order, who holds it. A lazy view; owns its bytes; immutable."""

    __slots__ = ("_entries", "_keys", "packed")

    def __init__(self, packed: bytes, keys: int) -> None:
        self.packed = packed
        """``keys + 1`` little-endian u32 offsets into the entries that follow; an entry is ``node << 8 | tier``."""
        self._keys = keys
        self._entries = packed[(keys + 1) * _WORD_BYTES :]

    def __len__(self) -> int:
        return self._keys

    def __getitem__(self, i: int) -> tuple[Holder, ...]:
        if not -self._keys <= i < self._keys:
            raise IndexError(i)
        first, last = _OFFSETS.unpack_from(self.packed, i % self._keys * _WORD_BYTES)
        return _holders(self._entries[first * _WORD_BYTES : last * _WORD_BYTES])

    def __iter__(self) -> Iterator[tuple[Holder, ...]]:
        return iter(self.map(lambda holders: holders))

    def map(self, make: Callable[[tuple[Holder, ...]], T]) -> list[T]:
        """What ``make`` makes of each key's holders. Most of a chain has the same few: they share one."""
        entries, count = self._entries, self._keys
        if not count:
            return []
        # No key has a holder twice: where all entries repeat those of the first key, each key has just these.
        if entries == (first := entries[: _OFFSETS.unpack_from(self.packed)[1] * _WORD_BYTES]) * count:
            return [make(_holders(first))] * count
        offsets = memoryview(self.packed).cast("I")[: count + 1]
        each = [entries[begin * _WORD_BYTES : end * _WORD_BYTES] for begin, end in pairwise(offsets)]
        made = {some: make(_holders(some)) for some in set(each)}
        return [made[some] for some in each]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Holders):
            return NotImplemented
        return self.packed == other.packed

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Holders({list(self)})"


class IndexStats(NamedTuple):
    """Size of an index. ``nodes`` hold at least one entry; ``pages`` have 64 keys at most each."""

    nodes: int
    hidden_nodes: int
    keys: int
    entries: int
    pages: int
    capacity_keys: int
    memory_bytes: int


class PrefixIndex(_core.PrefixIndex):
    """The index. Keys are packed u64 (see :func:`p2pkv.index.hashing.pack_keys`); ``_core.pyi`` has the other methods.

    Args:
        max_nodes: slots are 0..max_nodes - 1.
        max_entries: bound on (node, key) entries of all nodes together.
    """

    def __init__(self, max_nodes: int = NODES_MAX, max_entries: int = ENTRIES_MAX) -> None:
        super().__init__(max_nodes, max_entries)
        self._turn = itertools.count()

    def match(self, keys: Buffer, *, beyond: bool = False) -> Match:
        """Who holds how much of this chain. See :class:`NodeMatch`.

        Without ``beyond`` the walk ends where the last node drops out, and only nodes that hold the first block have a
        row. With it the whole chain is read, and every visible node that holds any of it has one.
        """
        return Match(*self.packed_match(keys, beyond))

    def holders(self, keys: Buffer, *, limit: int = HOLDERS_MAX, start: int | None = None) -> Holders:
        """Who holds each key, at most ``limit`` (1..256) each, in ring order of slots from ``start`` upwards.

        One start for the whole chain, so that adjacent keys name the same owners and runs stay long. Without
        ``start`` each call begins at the next slot, so that no owner of a hot block is asked more than the others.
        """
        if start is None:
            start = next(self._turn) % max(1, self.top)
        return Holders(*self.packed_holders(keys, limit, start))

    def presence(self, keys: Buffer) -> dict[int, int]:
        """Which keys each visible node has: bit i is key number i. Nodes that have none are left out."""
        return {node: int.from_bytes(bits, "little") for node, bits in self.packed_presence(keys)}

    def snapshot(self, node: int) -> list[tuple[Tier, bytes]]:
        """All that ``node`` has (hidden or not), grouped by tier, in no particular order of keys."""
        return [(Tier(tier), keys) for tier, keys in self.packed_snapshot(node)]

    def stats(self) -> IndexStats:
        """Sizes, for metrics. ``memory_bytes`` is what the core asked the allocator for."""
        return IndexStats(**self.sizes())
