"""Converts KV page numbers to the contiguous byte ranges to copy. This module performs no I/O.

A KV block has the same byte layout in all engines that share it, and each worker holds a shard of the block. Engines
with different tensor-parallel sizes can therefore read from each other: a worker reads from every peer rank whose shard
overlaps its own.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pkv.errors import LayoutMismatch
from p2pkv.wire.pages import PagePart

Pages: TypeAlias = Sequence[int] | npt.NDArray[np.int64]
Runs: TypeAlias = npt.NDArray[np.int64]
"""An array of byte ranges to copy. Each row is (address in this worker's KV pages, address in the peer or arena,
length).
"""


class Overlap(NamedTuple):
    """A byte range of a KV block that is present in two places: this worker's KV pages, and either a peer's KV pages or
    the agent's arena.

    For each place, the tuple holds the range's address in page 0 and the stride between pages. The address in page
    ``n`` is ``address + n * stride``.
    """

    length: int
    address: int
    stride: int
    other_address: int
    other_stride: int


def overlaps(
    local: Sequence[PagePart], remote: Sequence[Sequence[PagePart]], rank: int, ranks: int = 1
) -> dict[int, list[Overlap]]:
    """Return the byte ranges of a KV block that this worker must read from a peer engine, keyed by peer rank.

    This worker is one of ``ranks`` readers. Of several peer ranks with the same bytes, it uses those in the same
    fraction of their engine, and reads a run of layers from each. All their links then carry a share, and engines of
    equal size read from rank to rank, which stays on one rail.

    Raises:
        LayoutMismatch: this worker needs a byte range that no peer rank holds.
    """
    holders: defaultdict[int, list[tuple[int, PagePart]]] = defaultdict(list)
    for number, parts in enumerate(remote):
        for part in parts:
            holders[part.offset].append((number, part))
    offsets = sorted(holders)
    first = rank * len(remote) // ranks
    partners = range(first, max(first + 1, (rank + 1) * len(remote) // ranks))
    found: defaultdict[int, list[Overlap]] = defaultdict(list)
    for position, part in enumerate(local):
        at, end = part.offset, part.offset + part.length
        while at < end:
            before = bisect.bisect_right(offsets, at)
            candidates = holders[offsets[before - 1]] if before else [(0, PagePart(0, 0, 0, 0))]
            sources = [each for each in candidates if each[0] in partners] or [candidates[rank % len(candidates)]]
            number, other = sources[position * len(sources) // len(local)]
            length = min(end, other.offset + other.length) - at
            if length <= 0:
                raise LayoutMismatch(
                    "cannot read a block: no worker of the peer engine holds the required shard of it", offset=at
                )
            local_address, remote_address = part.address + at - part.offset, other.address + at - other.offset
            found[number].append(Overlap(length, local_address, part.stride, remote_address, other.stride))
            at += length
    return dict(found)


def runs_of(shared: Sequence[Overlap], pages: Pages, other_pages: Pages) -> Runs:
    """Return the byte ranges to copy between this worker's KV pages (``pages``) and the corresponding pages of a peer
    or the arena (``other_pages``).

    The ranges are sorted by local address. Ranges that are contiguous in both the source and the destination are
    merged.
    """
    if not shared or not len(pages):
        return np.empty((0, 3), np.int64)
    runs = _unmerged_runs(shared, pages, other_pages)
    if (runs[1:, 0] < runs[:-1, 0]).any():
        runs = runs[np.argsort(runs[:, 0], kind="stable")]
    local, remote, lengths = runs.T
    joined = local[:-1] + lengths[:-1] == local[1:]
    if joined.any():
        joined &= remote[:-1] + lengths[:-1] == remote[1:]
    if not joined.any():
        return runs
    starts = np.flatnonzero(np.concatenate(([True], ~joined)))
    return np.column_stack((local[starts], remote[starts], np.add.reduceat(lengths, starts)))


def _unmerged_runs(shared: Sequence[Overlap], pages: Pages, other_pages: Pages) -> Runs:
    """Return a byte range for each page and overlap. They need no sorting if each layer has a tensor of its own, or if
    the layers of a page are contiguous.
    """
    by_address = sorted(shared, key=attrgetter("address"))
    by_field = np.array(list(zip(*by_address, strict=True)), np.int64)
    length, address, stride, other_address, other_stride = by_field
    own = np.asarray(pages, np.int64)
    by_page = np.argsort(own, kind="stable")
    own = own[by_page, None]
    others = np.asarray(other_pages, np.int64)[by_page, None]
    columns = np.empty((3, len(pages) * len(shared)), np.int64)
    if address[-1] - address[0] < stride[0]:
        by_page_and_overlap = columns.reshape(3, len(pages), len(shared))
    else:
        by_page_and_overlap = columns.reshape(3, len(shared), len(pages)).swapaxes(1, 2)
    local, remote, lengths = by_page_and_overlap
    np.multiply(stride, own, out=local)
    local += address
    np.multiply(other_stride, others, out=remote)
    remote += other_address
    lengths[:] = length
    return columns.T
