"""A simulated cell whose misses are counted."""

from __future__ import annotations

import random

from p2pkv.agent.misses.counter import MissCounter
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier


class Cell:
    def __init__(self, records=1 << 16):
        self.now, self.rng, self.index = 500.0, random.Random(1), PrefixIndex()
        self.counter = MissCounter(self.index, lambda: self.now, records)

    def keys(self, count):
        return self.rng.randbytes(8 * count)

    def stored(self, count, *nodes):
        keys = self.keys(count)
        for node in nodes:
            self.index.apply(node, keys, Tier.DRAM)
        return keys

    def evicted(self, count):
        self.index.apply(1, keys := self.stored(count, 1), Tier.GONE)
        return keys

    def wait(self, seconds):
        self.now += seconds
        self.counter.tick()

    def computed(self):
        return {cause: tokens for cause, tokens in self.counter.totals().computed.items() if tokens}
