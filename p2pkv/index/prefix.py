"""The prefix index, which records which nodes hold each KV block of a prompt, and in which storage tier.

This module is a thin typed wrapper of the C++ implementation. The index tracks every block individually, so it also
knows when a node lacks a block in the middle of a prompt. The index can be stale: only a node's response to a block
request is authoritative.

A **chain** is the sequence of index keys of a prompt's blocks. A node's **depth** is the number of leading blocks of
the chain that the node holds in any tier, up to the first missing block. A **slot** is the small integer that
identifies a node in the index. The caller maps slots to node ids, and may reuse a slot after
:meth:`PrefixIndex.remove_node`. That call scans every page, because a list of pages per node would cost memory.

A node with more blocks than its share of the budget announces only a sample (:mod:`p2pkv.index.budget`). By default,
queries return only announced entries. With ``infer=True`` the keys must be in prompt order, and an announced key also
implies the keys before it that its node would not have announced. An inferred entry says where to ask for a block. It
is never evidence that a copy exists.

Readers run concurrently with each other and with one writer, without the GIL. Writers are serialized. A reader may see
a partially applied batch of updates.
"""

from __future__ import annotations

import functools
import itertools
import struct
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from p2pkv.index import _core
from p2pkv.index.runs import flags_of
from p2pkv.types import Layout, Tier

if TYPE_CHECKING:
    from typing_extensions import Buffer

NODES_MAX: Final = 65_536
"""Default maximum number of nodes in the prefix index, about 60 times the size of a full cluster. It limits the memory
that an invalid node number can allocate to 1.5 MiB.
"""

ENTRIES_MAX: Final = 1 << 28
"""Default maximum number of (node, key) entries in a prefix index without a budget. The limit only guards against
unbounded memory use.
"""

HOLDERS_MAX: Final = 16
"""Default maximum number of nodes that :meth:`PrefixIndex.holders` returns per block key. It exceeds the number of
source nodes that a fetch uses.
"""

_TIERS: Final = tuple(Tier)

T = TypeVar("T")
_ROW_WORDS: Final = 8
_WORD_BYTES: Final = 4
_RUN_HEADER: Final = struct.Struct("<II")
_ROW_BYTES: Final = _WORD_BYTES * _ROW_WORDS


def is_inferable(layout: Layout | None) -> bool:
    """Return whether a block of a layout implies the blocks before it. That is false for recurrent state, which is
    stored only at checkpoints.
    """
    return layout is None or layout.window_tokens != 1


class NodeMatch(NamedTuple):
    """The KV blocks of a queried prompt that one node holds. Counts are in blocks, and block positions start at 0.

    ``held`` and ``resume`` are computed only if the query set ``beyond=True``, which continues the lookup past missing
    blocks. Otherwise ``held`` equals ``depth``, and ``resume`` equals the number of queried blocks.

    Attributes:
        depth: the number of consecutive blocks that the node holds from the start of the prompt.
        by_tier: the number of those blocks in HBM, DRAM, SSD and SHARED. Each block counts toward its fastest tier.
        held: the number of blocks that the node holds anywhere in the prompt.
        resume: the position of the first block that the node holds after its first missing block. If there is no such
            block, the value is the number of queried blocks.
    """

    node: int
    depth: int
    by_tier: tuple[int, int, int, int]
    held: int
    resume: int


class IndexMatch:
    """The result of a prefix index lookup, with one row for each node that holds KV blocks of the queried prompt.

    Rows are sorted by descending length of the matched prefix, and then by the node's number in the index. They are
    decoded on access from a buffer that this immutable object owns. Two results are equal if they have the same rows
    and the same number of queried blocks.
    """

    __slots__ = ("chain", "packed")

    def __init__(self, packed: bytes, chain: int) -> None:
        self.packed = packed
        """The match results as packed rows, one per node. Each row has eight little-endian u32 values: the node slot,
        the prefix length, the block counts in HBM, DRAM, SSD and SHARED, and the ``held`` and ``resume`` fields of
        :class:`NodeMatch`.
        """
        self.chain = chain
        """The number of KV blocks in the queried prompt."""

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
        if not isinstance(other, IndexMatch):
            return NotImplemented
        return self.packed == other.packed and self.chain == other.chain

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Match(chain={self.chain}, {list(self)})"

    @property
    def depth(self) -> int:
        """The longest prefix that a single node holds, in blocks; 0 if no node holds the first block."""
        return self._words[1] if self.packed else 0


class Holder(NamedTuple):
    """A node that holds a KV block, and the storage tier in which the node stores the block."""

    node: int
    tier: Tier


@functools.lru_cache(maxsize=1024)
def _holders(entries: bytes) -> tuple[Holder, ...]:
    return tuple([Holder(entry >> 8, _TIERS[entry & 0xFF]) for entry in memoryview(entries).cast("I")])


class Holders:
    """The nodes that hold each block of a prompt, as runs of blocks with the same holders. Immutable."""

    __slots__ = ("_keys", "packed")

    def __init__(self, packed: bytes, keys: int) -> None:
        self.packed = packed
        """The runs in the format of ``core/holder_runs.hpp``."""
        self._keys = keys

    def __len__(self) -> int:
        return self._keys

    def __getitem__(self, i: int) -> tuple[Holder, ...]:
        position = range(self._keys)[i]
        return next(holders for blocks, holders in self.runs() if position in blocks)

    def __iter__(self) -> Iterator[tuple[Holder, ...]]:
        return iter(self.map(lambda holders: holders))

    def runs(self) -> list[tuple[range, tuple[Holder, ...]]]:
        """Return the indices and the holders of each run."""
        runs, start, end = [], 0, 0
        while end < len(self.packed):
            stop, count = _RUN_HEADER.unpack_from(self.packed, end)
            begin = end + _RUN_HEADER.size
            end = begin + count * _WORD_BYTES
            runs.append((range(start, stop), _holders(self.packed[begin:end])))
            start = stop
        return runs

    def map_runs(self, make: Callable[[tuple[Holder, ...]], T]) -> list[tuple[range, T]]:
        """Return the indices and ``make(holders)`` of each run. ``make`` is called once per distinct tuple."""
        runs = self.runs()
        results = {holders: make(holders) for holders in {holders for _, holders in runs}}
        return [(blocks, results[holders]) for blocks, holders in runs]

    def map(self, make: Callable[[tuple[Holder, ...]], T]) -> list[T]:
        """Return the result of :meth:`map_runs` with one item per block."""
        results: list[T] = []
        for blocks, result in self.map_runs(make):
            results += [result] * len(blocks)
        return results

    def flags(self, test: Callable[[tuple[Holder, ...]], object]) -> bytes:
        """Return a byte per block: 1 if its holders pass the test."""
        return flags_of(self.map_runs(test))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Holders):
            return NotImplemented
        return self.packed == other.packed

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"Holders({list(self)})"


class IndexStats(NamedTuple):
    """Size statistics of a prefix index. ``nodes`` counts the nodes with at least one entry. ``pages`` counts the
    index's internal pages, each of which holds up to 64 keys.
    """

    nodes: int
    hidden_nodes: int
    keys: int
    entries: int
    pages: int
    capacity_keys: int
    memory_bytes: int


class PrefixIndex(_core.PrefixIndex):
    """An index that maps KV block keys to the nodes that hold the blocks.

    Methods take keys as one buffer of concatenated 8-byte integers (:func:`p2pkv.index.hashing.pack_keys`). The methods
    that are inherited from the C++ base class are documented in ``_core.pyi``.

    Args:
        max_nodes: maximum number of nodes. Each node is identified by a slot number from 0 to ``max_nodes - 1``.
        max_entries: maximum number of (node, key) entries across all nodes. Ignored if there is a budget.
        budget_bytes: the memory above which gossip may add no entries through :attr:`entries`, or 0 for no budget.
    """

    def __init__(self, max_nodes: int = NODES_MAX, max_entries: int = ENTRIES_MAX, *, budget_bytes: int = 0) -> None:
        super().__init__(max_nodes, sys.maxsize if budget_bytes else max_entries, budget_bytes)
        self.budget_bytes = budget_bytes
        self._next_start = itertools.count()

    def match(self, keys: Buffer, *, beyond: bool = False, infer: bool = False) -> IndexMatch:
        """Look up a prompt's KV block keys, and return how many of the blocks each node holds, as :class:`NodeMatch`
        rows. Nodes that are hidden from lookups, such as unreachable peers, are omitted.

        By default, only nodes that hold the first block are listed, and the lookup stops at the end of the longest
        matching prefix. If ``beyond`` is True, all keys are looked up, and every node that holds any of the blocks is
        listed.
        """
        return IndexMatch(*self.packed_match(keys, beyond, infer))

    def holders(
        self, keys: Buffer, *, limit: int = HOLDERS_MAX, start: int | None = None, infer: bool = False
    ) -> Holders:
        """Return up to ``limit`` (1 to 256) nodes that hold each KV block key. Nodes are ordered by their slot number
        in the index, beginning at slot number ``start`` and wrapping around.

        All keys use the same ``start``, so adjacent blocks list the same nodes and can be fetched in long ranges. By
        default, ``start`` advances with each call, which spreads reads of a hot block across the nodes that hold it.
        """
        if start is None:
            start = next(self._next_start) % max(1, self.top)
        return Holders(*self.packed_holders(keys, limit, start, infer))

    def presence(self, keys: Buffer, *, infer: bool = False) -> dict[int, int]:
        """Return a bitmap for each node that shows which of the given KV block keys the node holds. Bit i is set if the
        node holds the i-th key.

        The result is keyed by the node's slot number in the index. Nodes that hold none of the keys, and nodes that are
        hidden from lookups, are omitted.
        """
        return {node: int.from_bytes(bits, "little") for node, bits in self.packed_presence(keys, infer)}

    def snapshot(self, node: int) -> list[tuple[Tier, bytes]]:
        """Return the keys of all KV blocks that the index lists for ``node``, even if the node is currently hidden from
        lookups. The keys are grouped by storage tier and are unordered within a tier.
        """
        return [(Tier(tier), keys) for tier, keys in self.packed_snapshot(node)]

    def stats(self) -> IndexStats:
        """Return size statistics of the prefix index, for metrics. ``memory_bytes`` is the memory allocated by the
        index's C++ implementation.
        """
        return IndexStats(**self.sizes())
