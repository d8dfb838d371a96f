"""The memory of a simulated host."""

from __future__ import annotations

from typing import Final
from unittest.mock import patch

from p2pkv.store import memory

MEMORY_BYTES: Final = 3 << 40


def simulate_memory() -> None:
    """Make this process see a GPU node's memory, and no cgroup limit."""
    available = memory.AvailableMemory(MEMORY_BYTES, "MemAvailable", MEMORY_BYTES)
    patch.object(memory, "host_memory", lambda *root: available).start()
    patch.object(memory, "_left_in_cgroups", lambda root: ()).start()
