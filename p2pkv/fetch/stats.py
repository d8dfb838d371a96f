"""Data types for the results of block requests, and the fetcher's cumulative counters."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from p2pkv.fetch.plan import Source


class Pulled(msgspec.Struct, frozen=True):
    """The result of one finished KV block request to a source. ``failed`` holds the status of each block that did not
    arrive.
    """

    source: Source
    transport: str
    took_s: float
    blocks: int
    bytes_moved: int
    failed: bytes


class PullCounts(NamedTuple):
    """Block counts of one finished request to a source. ``failed`` includes the blocks that failed checksum
    verification (``rejected``) and the blocks that the source did not have (``missed``).
    """

    pulled: int
    failed: int
    rejected: int
    missed: int


class FetchStats(msgspec.Struct):
    """Cumulative fetch counters since the agent started."""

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
