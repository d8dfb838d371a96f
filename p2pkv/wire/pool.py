"""Messages with which agents share their memory as one pool. See ``docs/placement.md``.

They are sent only to nodes that advertise :data:`FEATURE`. A *value* is a block's expected number of reuses per second.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pkv.wire.fields import U32, U64, Hashes
from p2pkv.wire.limits import KEYS_MAX

FEATURE: Final = "pool"
CLAIMS_FEATURE: Final = "claims"

Flags = Annotated[bytes, Meta(max_length=KEYS_MAX)]
Amount = Annotated[float, Meta(ge=0, le=1e9)]
Usage = tuple[U32, U32, U32, U32, Amount, Amount, bool]
"""The history of consecutive blocks of a prompt: their number, their uses, the number of blocks that were added with
them, how many requests had extended the prompt, the time between their last two uses, the time since the last use, and
whether they ended that prompt.
"""


class Keep(msgspec.Struct, frozen=True, array_like=True):
    """Request to count a use of a whole prompt and to keep it, if the receiver owns its first ``depth_min`` blocks."""

    namespace: U64
    hashes: Hashes
    depth_min: U32


class Kept(msgspec.Struct, frozen=True, array_like=True):
    """Response to KEEP: a byte per block that is 1 if the responder owns it, or no bytes if it declines."""

    owned: Flags


class AskPrice(msgspec.Struct, frozen=True, array_like=True):
    """Request for the value of the blocks that the receiver would evict for ``blocks`` more. See PRICE."""

    namespace: U64
    with_observations: bool = False  # unused
    blocks: Annotated[int, Meta(ge=0, le=KEYS_MAX)] = 0


class Price(msgspec.Struct, frozen=True, array_like=True):
    """Response to ASK_PRICE. The value is 0 if the responder has free memory."""

    value: Amount
    lead: Annotated[float, Meta(ge=-1e15, le=1e15)] = 0.0  # unused
    observations: Annotated[bytes, Meta(max_length=12 << 14)] = b""  # unused
    is_reading: bool = False  # engines' reads need the responder's link


class Offer(msgspec.Struct, frozen=True, array_like=True):
    """Request to take over a prompt that the sender is about to evict. ``usage`` covers ``hashes`` exactly."""

    namespace: U64
    hashes: Hashes
    usage: Annotated[list[Usage], Meta(min_length=1, max_length=KEYS_MAX)]


class Offered(msgspec.Struct, frozen=True, array_like=True):
    """Response to OFFER, with the value of the blocks that the responder would evict next."""

    accepted: bool
    price: Amount


class Collect(msgspec.Struct, frozen=True, array_like=True):
    """Request to pull blocks from the sender, after the receiver has accepted their prompt in KEPT or OFFERED.

    ``reused`` is empty, or has a byte per block that is 1 if the block is due to be written to a lower tier. With
    ``yields``, the receiver first waits for its link.
    """

    namespace: U64
    hashes: Hashes
    reused: Flags = b""
    yields: bool = False


class Turn(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of a batch's wait for a node's link."""

    granted: bool = True
    delayed: bool = False
    yielded: bool = False  # engines' reads caused the delay


class Collected(msgspec.Struct, frozen=True, array_like=True):
    """Response to COLLECT, sent when the pull has ended: a byte per block that is 1 if the responder now owns it.

    The other fields are set only if the request had ``yields``.
    """

    owned: Flags
    turn: Turn = Turn()
    pulled_bytes: U64 = 0  # without the blocks that the responder already had
    pull_us: U64 = 0


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """Notice that the sender has become the home of a prompt, so the receiver's copy is a second one."""

    namespace: U64
    hashes: Hashes


class Claimed(msgspec.Struct, frozen=True, array_like=True):
    """Response to CLAIM. ``on_disk`` is empty, or has a byte per block: 1 if the responder's disk has it."""

    on_disk: Flags = b""


class Withdraw(msgspec.Struct, frozen=True, array_like=True):
    """Notice that the sender is about to stop, so the receiver must not rely on it to keep blocks."""


class Withdrawn(msgspec.Struct, frozen=True, array_like=True):
    """Response to WITHDRAW."""
