"""A store that can move blocks, with a stand-in for its arena."""

from p2pkv.types import Status
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
PAGES = 256


class Pages:
    """An empty store of 32 extents. Each page records the key of the block that was written to it."""

    def __init__(self):
        self.pages, self.now, self.after_copy = [b""] * PAGES, 0.0, lambda block: None
        self.store = SingleBlockStore(PAGES * PAGE, extent_bytes=8 * PAGE, copy=self.copy)

    def span(self, block):
        return slice(block.offset // PAGE, (block.offset + block.length) // PAGE)

    def copy(self, block, slot):
        self.pages[self.span(slot)] = self.pages[self.span(block)]
        self.after_copy(block)

    def put(self, namespace, key):
        self.now += 1
        if isinstance(slot := self.store.reserve(namespace, key, self.now), Status):
            return False
        self.pages[self.span(slot)] = [key] * (slot.length // PAGE)
        return self.store.commit(slot, bytes(16), self.now)

    def has(self, namespace, key):
        block = self.store.lookup(namespace, key)
        return block is not None and set(self.pages[self.span(block)]) == {key}
