"""The limits that can keep the pool from moving prompts in time, and their remedies."""

from __future__ import annotations

import enum


class Limit(enum.Enum):
    """A limit on the rate of moves. If several apply, the first one here is the tightest."""

    READS = (
        "pool.bandwidth is auto, and moves yield to engines' reads",
        "Route by prefix to reduce remote reads, or set pool.bandwidth to a rate, which does not yield.",
    )
    SETTING = (
        "the configured pool.bandwidth is used up",
        "Raise pool.bandwidth, or set it to auto. A percentage assumes 10 Gb/s if the link reports no speed.",
    )
    LINK = (
        "the part of the link that pool.bandwidth allows is too slow",
        "Spread prefills over more nodes, use a faster network, or set pool.bandwidth to the link's full rate.",
    )

    def __init__(self, cause: str, todo: str) -> None:
        self.cause = cause
        self.todo = todo
