"""Adopts the blocks in kept memory, and frees the slots that earlier runs of the agent were using.

The C++ store maintains the slot table (``core/slot_table.hpp``). ``docs/memory-format.md`` specifies it.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv import fence, memfd
from p2pkv.errors import ConfigError, P2PKVError
from p2pkv.store.directory import DirectoryFiles
from p2pkv.store.dram import DramStore

FILES: Final = ("slots", "directory", "marks")
"""The names of the kept files: the slot table, and the two files of the block directory."""

SETTLE_S: Final = 2.0
"""Time for which slots stay in quarantine after their fence was released. DMA may outlast a killed process."""


class UnreadableTable(P2PKVError):
    """Kept memory cannot be adopted. Discard the arena too, because it is unknown which slots are still in use."""


class SlotTable:
    """The slot table of a block store. Construction adopts its blocks, which takes about a second per million.

    Args:
        store: an empty store. The blocks of layouts that are not registered in it are deleted.
        arena_fd: the agent's descriptor of the arena.
        run: this agent's run, which is greater than that of every earlier owner of the arena.
        file: function that returns the descriptor of a kept file, which is empty if it is new. It keeps ownership.
        directory: whether to maintain a block directory. An earlier run's is invalidated in any case.

    Raises:
        UnreadableTable: the table is damaged, or has another version, capacity or extent size. ``store`` is unusable.
        ConfigError: a new table cannot be allocated.
    """

    def __init__(
        self, store: DramStore, arena_fd: int, run: int, file: Callable[[str], int], *, directory: bool
    ) -> None:
        self._core, self._arena_fd, self._run = store.core, arena_fd, run
        self.directory: DirectoryFiles | None = None
        slots, entries, marks = map(file, FILES)
        if not os.fstat(slots).st_size and fence.is_active(arena_fd, 1, run - 1):
            raise UnreadableTable("the slot table is missing, and engines still use the arena")
        try:
            if directory or os.fstat(entries).st_size:
                self.directory = DirectoryFiles(store, store.stats().capacity_bytes, (entries, marks))
            self.adopted_blocks, self.dropped_blocks, fences = self._core.adopt(slots, run, directory, time.monotonic())
            memfd.add_seals(slots, memfd.Seal.SHRINK)
        except ValueError as error:
            self.close()
            raise UnreadableTable(str(error)) from error
        except (OSError, ConfigError) as error:
            self.close()
            raise (UnreadableTable if run > 1 else ConfigError)(f"cannot open the slot table: {error}") from error
        if not directory:
            self.close()
        # By each fence's first run: when it may be lifted, and the offsets that must stay behind it.
        self._lifts: dict[int, tuple[float, Sequence[int] | None]] = dict.fromkeys(fences, (math.inf, None))

    @property
    def fenced_slots(self) -> int:
        """The number of slots that are not reused, because a process of an earlier run may still access them."""
        return self._core.fenced_slots()

    def tick(self, now: float, accessible: Sequence[int] | None = None) -> None:
        """End the quarantine of the slots that no process can access any more. Call this about once a second.

        ``accessible`` has the offsets of all slots that processes of earlier runs may still access, if they are known.
        """
        for since, (due_at, kept) in list(self._lifts.items()):
            if kept is not None and now >= due_at:
                self._core.lift_fence(since, kept)
                if kept:
                    self._lifts[since] = math.inf, kept
                else:
                    del self._lifts[since]
            elif due_at == math.inf:
                needed = accessible if fence.is_active(self._arena_fd, since, self._run - 1) else ()
                if needed is not None and needed is not kept:
                    self._lifts[since] = now + SETTLE_S, needed

    def prepare_exit(self) -> None:
        """Fence every slot whose lease or write ends from now on. Call this before closing engines' connections.

        Closing a connection ends its leases, but the engine may go on reading those blocks.
        """
        self._core.prepare_exit()

    def close(self) -> None:
        """Close the agent's descriptors of the block directory. The kept files do not change."""
        if self.directory is not None:
            self.directory.close()
            self.directory = None
