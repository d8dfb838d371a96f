"""The message with which a draining node hands blocks to a peer that advertises :data:`FEATURE`."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.types import Layout
from p2pkv.wire.fields import U32, Hashes
from p2pkv.wire.limits import KEYS_MAX

FEATURE: Final = "hand-over"


class HandOver(msgspec.Struct, frozen=True, array_like=True):
    """Request to pull blocks from the sender's arena or disk.

    With a timeout of 0, the receiver only reports them, and marks those that it has as used.
    """

    layout: Layout
    hashes: Hashes
    timeout_ms: U32 = 0
    on_disk: bool = False


class HandedOver(msgspec.Struct, frozen=True, array_like=True):
    """Response to HAND_OVER, sent when the pull has ended.

    It has a status per block: OK if the responder has the block, NO_SPACE if it has no room for it, TIMEOUT if the time
    ran out, and MISS otherwise.
    """

    statuses: Annotated[bytes, Meta(max_length=KEYS_MAX)]
