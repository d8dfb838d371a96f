"""Where the KV of an engine's prompt tokens came from. The hit rate is the share of all sources but ``COMPUTED``."""

from __future__ import annotations

import enum
from typing import Annotated, Final

from msgspec import Meta

from p2pkv.wire.fields import U64, Name


class TokenSource(enum.StrEnum):
    """The source of a prompt token's KV. The values are metric labels, and part of the engine protocol."""

    ENGINE = "engine"  # the engine's own prefix cache
    MEMORY = "memory"  # this node's arena, or the GPU pages of another of its engines
    PEER = "peer"  # any tier of another node
    DISK = "disk"  # of this node
    SHARED = "shared"
    ANY_TIER = "any_tier"  # p2pkv, through a connector that does not learn the tier
    OTHER = "other"  # vLLM's CPU pool, HiCache's host pool, or another connector
    COMPUTED = "computed"


SOURCE_BY_CODE: Final = (
    TokenSource.ANY_TIER,
    TokenSource.MEMORY,
    TokenSource.PEER,
    TokenSource.DISK,
    TokenSource.SHARED,
)
"""The meaning of each byte of ``sources`` in MATCHED. A missing block has the code 0."""

TokensBySource = Annotated[dict[Name, U64], Meta(max_length=32)]
"""Prompt tokens by :class:`TokenSource`. A newer version may have more sources."""
