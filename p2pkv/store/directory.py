"""Manage the block directory: two memfds that let engines look up blocks in the arena without a request to the agent.

``store/core/directory_layout.hpp`` defines the file contents. The file sizes are sealed, so that an engine cannot crash
the agent with SIGBUS by truncating a file. Engines get read-only access to the lookup table.
"""

from __future__ import annotations

import os
from typing import Final

from p2pkv import memfd
from p2pkv.errors import ConfigError
from p2pkv.store.dram import DramStore

BYTES_PER_ENTRY: Final = 16 << 10
"""Number of arena bytes per entry of the block directory, the shared-memory table in which engines look up KV blocks.
This ratio determines the directory's size.

If the arena is filled with blocks smaller than this, some blocks get no entry, and engines must request those blocks
from the agent.

An entry takes 112 bytes, plus 16 to 32 bytes in the hash table. Unused entries take no memory.
"""
ENTRIES_MIN: Final = 1 << 10
ENTRIES_MAX: Final = 1 << 24


class DirectoryFiles:
    """The two memfds of the block directory: a lookup table, and a file in which engines mark the blocks they read."""

    def __init__(self, store: DramStore, arena_bytes: int, kept: tuple[int, int] | None = None) -> None:
        """Create the block directory's memfds. ``store`` updates them as blocks are added and removed.

        ``kept`` has the descriptors of kept files to use instead; see :class:`p2pkv.store.slot_table.SlotTable`.

        Raises:
            ConfigError: the system does not support memfds or is out of memory.
        """
        entries = min(max(arena_bytes // BYTES_PER_ENTRY, ENTRIES_MIN), ENTRIES_MAX)
        self._files: list[int] = []
        try:
            for i, name in enumerate(("p2pkv-directory", "p2pkv-marks")):
                self._files.append(os.dup(kept[i]) if kept else memfd.create(name, sealable=True))
            self._table, self._marks = self._files
            store.core.publish(self._table, self._marks, entries)
            os.fchmod(self._table, 0o400)  # a read-only descriptor cannot be reopened for writing by accident
            for descriptor in self._files:
                if memfd.Seal.SEAL not in memfd.get_seals(descriptor):
                    memfd.add_seals(descriptor, memfd.Seal.SHRINK | memfd.Seal.GROW | memfd.Seal.SEAL)
        except OSError as error:
            self.close()
            raise ConfigError("cannot allocate the arena's block directory", reason=error.strerror) from error

    def descriptors(self) -> tuple[int, int]:
        """Open new file descriptors for the block lookup table (read-only) and the usage marks file, to pass to an
        engine.

        The caller must close both descriptors.
        """
        table = os.open(f"/proc/self/fd/{self._table}", os.O_RDONLY | os.O_CLOEXEC)
        try:
            return table, os.dup(self._marks)
        except OSError:
            os.close(table)
            raise

    def close(self) -> None:
        """Close the agent's descriptors of the directory files. Existing mappings stay valid. Idempotent."""
        while self._files:
            os.close(self._files.pop())
