"""Messages that move sliding windows and recurrent states to the home of their prompt. See ``docs/placement.md``.

They are sent only to nodes that advertise :data:`FEATURE`.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.wire.fields import U32, U64, BlockHash, Hashes

FEATURE: Final = "checkpoints"
CHECKPOINTS_MAX: Final = 32
GROUPS_MAX: Final = 256


class OfferedCheckpoint(msgspec.Struct, frozen=True, array_like=True):
    """The namespace and blocks of each windowed group at the end of the full-attention block ``anchor``.

    ``branches`` is the number of prompts that have continued from the checkpoint. The fifth position is reserved,
    because release 1.5.0 uses it.
    """

    namespace: U64
    anchor: BlockHash
    windows: Annotated[list[tuple[U64, Hashes]], Meta(max_length=GROUPS_MAX)]
    branches: U32


class Attach(msgspec.Struct, frozen=True, array_like=True):
    """Request to keep those checkpoints whose anchors the receiver keeps. COLLECT then moves their blocks."""

    checkpoints: Annotated[list[OfferedCheckpoint], Meta(max_length=CHECKPOINTS_MAX)]


class Attachment(enum.IntEnum):
    """The receiver's decision on one checkpoint."""

    DECLINED = 0  # it does not keep the anchor
    WANTED = 1  # it expects COLLECT
    OWNED = 2  # it already owns the blocks


class Attached(msgspec.Struct, frozen=True, array_like=True):
    """Response to ATTACH: an :class:`Attachment` byte per checkpoint."""

    outcomes: Annotated[bytes, Meta(max_length=CHECKPOINTS_MAX)]
