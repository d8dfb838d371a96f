"""Looks up prompts of engines whose hits may end inside a block. This module performs no I/O.

With recurrent state and ``--prefix-match-unit``, vLLM has a hash for every *unit* of a prompt, and ``P2PKVConnector``
shares a prompt's last pages under the hash of its last unit. A :class:`UnitView` presents such a layout as one whose
blocks are units, so that all counts in blocks keep their meaning.
"""

from __future__ import annotations

from typing import Final

from p2pkv.index.hashing import KEY_BYTES
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.kv_groups import UnitView, every
from p2pkv.types import Tier

_GONE: Final = bytes([Tier.GONE])


def unit_presence(index: PrefixIndex, view: UnitView, keys: bytes, *, infer: bool) -> dict[int, int]:
    """Return for each node a bitmap of the units that its pages of a full-attention group cover."""
    block_units = view.block_units
    by_unit = index.presence(keys)
    by_block = index.presence(every(keys, block_units), infer=True) if infer else {}
    covered: dict[tuple[int, int], int] = {}  # most nodes hold the same common prefix
    present = {}
    for slot in by_unit.keys() | by_block.keys():
        held = by_unit.get(slot, 0), by_block.get(slot, 0)
        if held not in covered:
            covered[held] = _covered_units(*held, block_units)
        present[slot] = covered[held]
    return present


def _covered_units(units: int, blocks: int, block_units: int) -> int:
    """Return the units that pages cover, given bitmaps of the units and of the blocks at which pages end."""
    covered = int(f"{blocks:b}".replace("0", "0" * block_units).replace("1", "1" * block_units), 2)
    units &= ~covered
    while units:
        end = units.bit_length()
        start = (end - 1) // block_units * block_units
        covered |= (1 << end) - (1 << start)
        units &= (1 << start) - 1
    return covered


def unit_tiers(index: PrefixIndex, slot: int, view: UnitView, keys: bytes, units: int, *, infer: bool) -> bytes:
    """Return the tier in which a node has each of the first ``units`` units of a full-attention group."""
    block_units = view.block_units
    block_bytes = block_units * KEY_BYTES
    by_block = index.tiers(slot, every(keys, block_units), infer=infer)
    tiers = bytearray()
    for block in range(-(-units // block_units)):
        whole = by_block[block : block + 1].strip(_GONE)
        if whole:
            tiers += whole * block_units
            continue
        partial = index.tiers(slot, keys[block * block_bytes : (block + 1) * block_bytes]).rstrip(_GONE)
        tiers += (partial[-1:] * len(partial)).ljust(block_units, _GONE)
    return bytes(tiers[:units])
