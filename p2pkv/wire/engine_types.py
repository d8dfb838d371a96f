"""Type numbers, protocol versions and small value types of the messages between an engine's client and its agent."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple


class EngineType(enum.IntEnum):
    """Frame type numbers of the messages between an engine's client and its agent."""

    ATTACH = 64
    READY = 65
    OPEN = 66
    OPENED = 67
    MAP_REGION = 68
    UNMAP_REGION = 69
    STORE = 70
    LOAD = 71
    DONE = 72
    RELEASE = 75
    MATCH = 76
    MATCHED = 77
    OK = 78
    PREFETCH = 80
    REPLICATE = 81
    REPLICATED = 82
    WARM = 83
    WARMING = 84
    DELETE = 85
    DELETED = 86
    RETAIN = 88
    RETAINED = 89
    END_RETENTION = 90
    RETENTION_ENDED = 91
    PIN = 92
    PINNED = 93
    REPORT_PREFILL = 94
    ERROR = 95
    ASK_FABRIC = 96
    FABRIC = 97
    ATTACH_WORKER = 98
    ATTACH_POOL = 99
    PAGES_CHANGED = 100
    DESCRIBE_POOL = 103
    POOL_DESCRIBED = 104
    RELEASE_PAGES = 105
    PAGES_RELEASED = 106
    LEASE_RUNS = 107
    RUNS_LEASED = 108
    UPDATE_PAGES = 109
    EXPIRE_PAGES = 111
    PAGES_EXPIRED = 112
    REPORT_READ = 110
    SYNC_CATALOG = 113
    CATALOG_CHANGES = 114
    FINISH_SAVES = 115
    WATCH_DELETIONS = 116
    DELETIONS_DUE = 117


RETIRED_READS: Final = frozenset({73, 87, 101})
"""The type numbers of the reads of clients up to 1.1.0, whose ATTACH is that of later ones."""
ENGINE_PROTOCOL_MIN: Final = 5
ENGINE_PROTOCOL_MAX: Final = 5
"""Newest version of the engine-to-agent protocol that this build supports.

The client's ATTACH request carries its supported range, and the agent's READY response carries the highest common
version.
"""


class PrefillRate(NamedTuple):
    """An engine's estimate of its prefill time, as sent to the agent. A ``block_us`` of 0 means unknown.

    The first block of a prompt takes ``block_us`` microseconds. Each later block takes ``more_ns`` nanoseconds longer
    than the previous block, because it attends to more tokens. ``overhead_us`` is the engine's fixed overhead per load,
    excluding the time spent waiting for the blocks.
    """

    block_us: int = 0
    more_ns: int = 0
    overhead_us: int = 0


class BlockOrigin(enum.IntEnum):
    """The origin of a block that an engine requested: none (a miss), this node, or a peer.

    Shared storage counts as a peer. This node's disk is a peer in MATCHED, and local in DONE.
    """

    NONE = 0
    LOCAL = 1
    PEER = 2
