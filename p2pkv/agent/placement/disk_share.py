"""Decides how much of a disk is protected for prompts that have returned. This module performs no I/O.

Beside a batch job, the later turns of generated chats hit 100 % with this protection, and under 30 % without.
"""

from __future__ import annotations

from typing import Final

from p2pkv.agent.placement.arena_pressure import COLD_SHARE
from p2pkv.agent.placement.write_plan import LARGE_TIER_FACTOR

RETURNED_SHARE_MAX: Final = 0.75
"""Largest fraction of a disk in which returned prompts outlast newer ones. The rest gives new prompts their chance."""


def returned_share_max(disk_bytes: int, arena_bytes: int) -> float:
    """Return the largest share of the disk tier that returned prompts may get.

    The rest must keep a new block from its write until it leaves the arena. Otherwise it would be written twice.
    """
    is_written_early = disk_bytes >= LARGE_TIER_FACTOR * arena_bytes
    duplicate_bytes = arena_bytes if is_written_early else COLD_SHARE * arena_bytes
    return max(0.0, min(RETURNED_SHARE_MAX, 1 - duplicate_bytes / disk_bytes))
