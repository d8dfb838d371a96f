"""The journal of accesses narrows a fence only if it accounts for every process that holds it."""

import contextlib
import math
import os
import struct

import pytest

from p2pkv import fence, memfd
from p2pkv.agent.kept.accesses import Accesses, AccessRecord
from p2pkv.agent.kept.journal import Journal


class Memory(contextlib.ExitStack):
    def __init__(self):
        super().__init__()
        self.arena, self.file = (self.own(memfd.create(name)).fileno() for name in ("arena", "accesses"))

    def own(self, fd):
        return self.enter_context(open(fd, "rb"))

    def start(self, run):
        return Accesses(Journal("accesses", self.file, list[AccessRecord], lambda problem: None), self.arena, run)

    def connect(self, run, writable=False):
        return self.own(fence.open_for(self.arena, run, writable))


@pytest.mark.parametrize("other", ["worker", "writer", "unrecorded run"])
def test_process_with_unknown_slots_keeps_the_whole_fence(other):
    with Memory() as memory:
        first, holder = memory.start(1), fence.tag(memory.connect(1).fileno())
        for lease in 1, 2:
            first.add_lease(holder, lease, struct.pack("Q", 4096 * lease), math.inf)
        first.release(holder, 2)
        with memory.connect(2 if other == "unrecorded run" else 1, other == "writer") as process:
            if other == "worker":
                first.add_worker(fence.tag(process.fileno()))
            memory.start(3)
            assert (last := memory.start(4)).earlier_offsets() is None
        assert last.earlier_offsets() == [4096]


def test_damaged_journal_keeps_the_whole_fence():
    with Memory() as memory:
        memory.start(1)
        memory.connect(1)
        os.ftruncate(memory.file, 1)
        assert [memory.start(run).earlier_offsets() for run in (2, 3)] == [None, None]
