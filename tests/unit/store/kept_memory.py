"""Kept memory without a keeper: an arena and its files, which successive stores adopt."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import xxhash

from p2pkv import memfd
from p2pkv.store.arena import Arena
from p2pkv.store.base import Block, Reservation
from p2pkv.store.slot_table import FILES, SlotTable
from p2pkv.types import Layout
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
SLOTS = 16
SMALL = Layout(model="small", revision="r", kv_dtype="uint8", block_tokens=16, block_bytes=PAGE)
LARGE = Layout(model="large", revision="r", kv_dtype="uint8", block_tokens=16, block_bytes=2 * PAGE - 8)


def key(number: int) -> bytes:
    return number.to_bytes(8, "little")


def content(block_key: bytes, length: int = PAGE) -> bytes:
    return block_key * (length // 8)


class Kept:
    """An arena of four extents. A store writes nothing when it ends, so replacing it is like killing its agent."""

    def __init__(self) -> None:
        self.arena = Arena.create(2 << 20)
        self.files = {name: memfd.create(name, sealable=True) for name in FILES}
        self.run = 0
        self.restart()

    def restart(self, layouts: Sequence[Layout] = (SMALL, LARGE), *, directory: bool = True, **sizes: Any) -> None:
        if self.run:
            self.table.close()
        self.run += 1
        self.store = SingleBlockStore(
            **{"capacity_bytes": SLOTS * PAGE, "extent_bytes": 4 * PAGE, **sizes}, copy=self._copy
        )
        for layout in layouts:
            self.store.register(layout)
        self.table: SlotTable = SlotTable(
            self.store, self.arena.fd, self.run, self.files.__getitem__, directory=directory
        )
        self.store.check_integrity()

    def replace(self, name: str, contents: bytes) -> None:
        os.close(self.files[name])
        self.files[name] = memfd.create(name, sealable=True)
        os.write(self.files[name], contents)

    def read(self, name: str) -> bytes:
        return os.pread(self.files[name], 1 << 20, 0)

    def view(self, block: Block) -> memoryview:
        return self.arena.view(block.offset, block.length)

    def _copy(self, block: Block, slot: Reservation) -> None:
        self.view(slot)[:] = self.view(block)

    def reserve(self, number: int, layout: Layout = SMALL) -> Reservation:
        slot = self.store.reserve(layout.namespace, key(number), 1.0)
        assert isinstance(slot, Reservation), slot
        return slot

    def put(self, number: int, layout: Layout = SMALL) -> Block:
        return self.write(self.reserve(number, layout))

    def write(self, slot: Reservation) -> Block:
        self.view(slot)[:] = content(slot.key, slot.length)
        self.store.commit(slot, xxhash.xxh3_128_digest(self.view(slot)), 1.0)
        return slot

    def verify(self) -> None:
        while self.store.core.verify_next(self.arena.base_address, PAGE):
            pass
        self.store.check_integrity()

    def order(self, layout: Layout = SMALL) -> list[int]:
        """Return the numbers of a layout's blocks in eviction order."""
        return [int.from_bytes(place[8:], "little") for place in self.store.core.next(layout.namespace, SLOTS, True)[1]]

    def close(self) -> None:
        self.table.close()
        for descriptor in self.files.values():
            os.close(descriptor)
        self.arena.close()
