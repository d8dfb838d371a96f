"""What became of pulls, counted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from p2pkv.transport.plan import Source
from p2pkv.types import Status


class Pulled(msgspec.Struct, frozen=True):
    """One request to one source, over. ``failed``: why each block that it was to give and did not give is missing."""

    source: Source
    transport: str
    took_s: float
    blocks: int
    bytes_moved: int
    failed: Sequence[Status]


class PullCounts(NamedTuple):
    """How a pull ended, in blocks; ``rejected`` and ``missed`` are part of ``failed``."""

    pulled: int
    failed: int
    rejected: int
    missed: int


class FetchStats(msgspec.Struct):
    """Counters since the start."""

    blocks_pulled: int = 0
    bytes_pulled: int = 0
    blocks_rejected: int = 0
    blocks_missed_at_holder: int = 0
    blocks_failed: int = 0
    pulls: int = 0
    pulls_failed: int = 0
    pulls_taken_over: int = 0
    blocks_overtaken: int = 0
    flights_joined: int = 0
