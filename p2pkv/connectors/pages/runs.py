"""From page numbers to runs of bytes. Pure.

A block has one layout for all engines of its namespace, and each worker has some *parts* of it. So ranks of different
tensor parallelism read from each other wherever their parts overlap.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from p2pkv.errors import LayoutMismatch
from p2pkv.wire.pages import Part

Runs: TypeAlias = npt.NDArray[np.int64]
"""A row for each run: its address in this worker's pages, its address on the other side, its length."""


class Overlap(NamedTuple):
    """The same bytes of a block, here and on the other side."""

    length: int
    address: int
    stride: int
    other_address: int
    other_stride: int


def overlaps(ours: Sequence[Part], theirs: Sequence[Sequence[Part]], rank: int) -> dict[int, list[Overlap]]:
    """What we read from each of their ranks. Of ranks that have the same bytes, ``rank`` picks one.

    Raises:
        LayoutMismatch: none of them has some byte of ours.
    """
    holders: defaultdict[int, list[tuple[int, Part]]] = defaultdict(list)
    for number, parts in enumerate(theirs):
        for part in parts:
            holders[part.offset].append((number, part))
    offsets = sorted(holders)
    found: defaultdict[int, list[Overlap]] = defaultdict(list)
    for part in ours:
        at, end = part.offset, part.offset + part.length
        while at < end:
            before = bisect.bisect_right(offsets, at)
            same = holders[offsets[before - 1]] if before else [(0, Part(0, 0, 0, 0))]
            number, other = same[rank % len(same)]
            length = min(end, other.offset + other.length) - at
            if length <= 0:
                raise LayoutMismatch("the holder's workers lack a part of the block", offset=at)
            here, there = part.address + at - part.offset, other.address + at - other.offset
            found[number].append(Overlap(length, here, part.stride, there, other.stride))
            at += length
    return dict(found)


def in_arena(parts: Sequence[Part], base: int) -> list[Overlap]:
    """With whole blocks in an arena at ``base``, whose offsets stand for page numbers."""
    return [Overlap(part.length, part.address, part.stride, base + part.offset, 1) for part in parts]


def split(runs: Runs, column: int, base: int, chunk_bytes: int) -> Runs:
    """Cut runs wherever their address in this column crosses a multiple of ``chunk_bytes``, counted from ``base``."""
    finished = []
    while (crossing := runs[:, 2] > (room := chunk_bytes - (runs[:, column] - base) % chunk_bytes)).any():
        finished.append(np.column_stack((runs[:, :2], np.minimum(runs[:, 2], room))))
        runs = runs[crossing] + room[crossing, None] * (1, 1, -1)
    return np.concatenate([*finished, runs]) if finished else runs


def runs_of(shared: Sequence[Overlap], pages: Sequence[int], other_pages: Sequence[int]) -> Runs:
    """For these pages, in the order of our memory. What is adjacent on both sides is one run."""
    if not shared or not pages:
        return np.empty((0, 3), np.int64)
    length, address, stride, other_address, other_stride = np.array(shared, np.int64).T[:, :, None]
    ours = (address + stride * np.array(pages, np.int64)).ravel()
    theirs = (other_address + other_stride * np.array(other_pages, np.int64)).ravel()
    order = np.argsort(ours, kind="stable")
    ours, theirs, lengths = ours[order], theirs[order], np.repeat(length, len(pages))[order]
    joined = (np.diff(ours) == lengths[:-1]) & (np.diff(theirs) == lengths[:-1])
    starts = np.flatnonzero(np.concatenate(([True], ~joined)))
    return np.column_stack((ours[starts], theirs[starts], np.add.reduceat(lengths, starts)))
